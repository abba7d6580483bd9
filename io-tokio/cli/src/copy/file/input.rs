//! Reads an export file: compressed or not, in UTF-8 or after a byte order mark, with any line
//! ends.

use std::io::{self, BufRead, BufReader, Read};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;
use futures_util::{Stream, stream};
use tikv::{Error, KeyRange};

use super::format::{FileState, Header, Kind, read_bare_row};
use super::selection::Selection;
use crate::copy::batch::{Batch, Batcher, RESERVED, Row};
use crate::copy::blocking;
use crate::failure::Failure;
use crate::value_limit::RAW_BYTES_MAX;

pub(super) const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// More than a header has, and than a row has besides its key and value.
pub(super) const SYNTAX_BYTES: usize = 1 << 20;
/// The longest spelling of one byte: `\u003c`.
const ESCAPE_BYTES: usize = 6;
/// The longest time for which rows without a header wait for more rows of their producer.
pub(super) const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// The time to parse the rows that have already waited for that interval.
const OVERDUE_INTERVAL: Duration = Duration::from_millis(50);

/// The rows that a cluster accepts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) kind: Kind,
    pub(crate) key_bytes: usize,
    /// The limit of a key together with its value.
    pub(crate) entry_bytes: usize,
    pub(crate) has_ttl: bool,
}

pub(crate) struct Input {
    pub(crate) name: String,
    reader: Box<dyn BufRead + Send>,
    line: Vec<u8>,
    number: u64,
    /// `None` without a header.
    state: Option<FileState>,
    selection: Selection,
    has_selected_row: bool,
    /// The next row, if it has been read already.
    peeked: Option<Row>,
    /// The longest time for which the first batch waits for more rows.
    first_interval: Duration,
    /// The cluster's keys that the selected rows describe completely; `None` without a header.
    pub(crate) range: Option<KeyRange>,
}

impl Input {
    /// Reads the header, if the file must have one. `name` is for errors.
    pub(crate) fn open(
        name: &str,
        source: impl Read + Send + 'static,
        has_header: bool,
    ) -> Result<Self, Failure> {
        let mut input = Input {
            name: name.to_owned(),
            reader: decoded(source).map_err(|error| format!("can't read {name}: {error}"))?,
            line: Vec::new(),
            number: 0,
            state: None,
            selection: Selection::default(),
            range: None,
            has_selected_row: false,
            peeked: None,
            first_interval: FLUSH_INTERVAL,
        };
        if has_header {
            let state = match input.next_line(0) {
                Ok(true) => FileState::read_header(&input.line),
                Ok(false) => Err("the file is empty".into()),
                Err(_) if input.line.len() >= SYNTAX_BYTES => {
                    Err("the line is too long for a header; a row needs `--no-header`".into())
                }
                Err(cause) => Err(cause),
            };
            input.state = Some(state.map_err(|cause| input.error(cause))?);
        }
        input.select(Selection::default())
    }

    /// Leaves out the other rows, which are still checked.
    pub(crate) fn select(mut self, selection: Selection) -> Result<Self, Failure> {
        if let Some(Header { bounds, .. }) = self.header() {
            let outside = || {
                format!(
                    "{} has only {bounds}; check `--prefix` and `--rename`",
                    self.name
                )
            };
            self.range = Some(selection.range(&bounds.range()).ok_or_else(outside)?);
        }
        Ok(Input { selection, ..self })
    }

    /// Makes the first batch come soon, since its rows have waited for the end of their pipe.
    pub(crate) fn overdue(mut self) -> Self {
        self.first_interval = OVERDUE_INTERVAL;
        self
    }

    pub(crate) fn header(&self) -> Option<&Header> {
        self.state.as_ref().map(|state| &state.header)
    }

    /// Returns the next row, and leaves it for the batches.
    pub(crate) async fn peek(mut self, limits: Limits) -> Result<(Option<Row>, Self), Failure> {
        let reading = blocking::run(move || {
            self.peeked = self.next_row(limits).map_err(|cause| self.error(cause))?;
            Ok((self.peeked.clone(), self))
        });
        reading.await
    }

    /// The batches, each with the checksum of the file up to its end. One is read ahead. The last
    /// batch comes only from an intact file.
    pub(crate) fn batches(
        self,
        limits: Limits,
        batch_bytes: usize,
        batch_rows: Option<u32>,
    ) -> impl Stream<Item = Result<(Batch, u32), Failure>> {
        let mut batcher = Batcher::new(self.range.clone(), batch_bytes);
        batcher.rows_max = batch_rows;
        // The reading thread shares it, and may be blocked on a pipe.
        let (batcher, may_flush) = (Arc::new(Mutex::new(batcher)), self.range.is_none());
        let read = move |mut input: Input, batcher: Arc<Mutex<Batcher>>| {
            let shared = batcher.clone();
            let reading = blocking::run(move || {
                loop {
                    let row = input.next_row(limits).map_err(|cause| input.error(cause))?;
                    if let Some(batch) = lock(&shared).push(row) {
                        return Ok((batch, input));
                    }
                }
            });
            (Box::pin(reading), batcher)
        };
        let first = (self.first_interval, Some(read(self, batcher)));
        stream::try_unfold(first, move |(interval, next)| async move {
            let Some((mut reading, batcher)) = next else {
                return Ok(None);
            };
            let (batch, input) = tokio::select! {
                biased;
                read = &mut reading => read?,
                () = tokio::time::sleep(interval), if may_flush => {
                    let batch = lock(&batcher).flush();
                    return Ok(Some(((batch, 0), (FLUSH_INTERVAL, Some((reading, batcher))))));
                }
            };
            let checksum = input.state.as_ref().map_or(0, |state| state.checksum);
            let next = (!batch.is_last).then(|| read(input, batcher));
            Ok(Some(((batch, checksum), (FLUSH_INTERVAL, next))))
        })
    }

    fn next_row(&mut self, limits: Limits) -> Result<Option<Row>, String> {
        if self.peeked.is_some() {
            return Ok(self.peeked.take());
        }
        // The cluster need not accept the rows that are left out.
        let left_out_bytes = if self.selection.is_all() {
            0
        } else {
            RAW_BYTES_MAX
        };
        while self.next_line(limits.entry_bytes.max(left_out_bytes))? {
            let row = match &mut self.state {
                Some(state) => state.read(&self.line)?,
                None => read_bare_row(&self.line, limits.kind)?,
            };
            let row = row.filter(|row| !row.key.starts_with(RESERVED));
            let select = |row: Row| {
                Some(Row {
                    key: self.selection.key(row.key)?,
                    ..row
                })
            };
            let Some(row) = row.and_then(select) else {
                continue;
            };
            let (size, limit) = (row.key.len(), limits.key_bytes);
            if row.key.starts_with(RESERVED) {
                return Err(
                    "`--rename` gives the row a key that is reserved for checkpoints".into(),
                );
            } else if size > limit {
                return Err(Error::KeyTooLarge { size, limit }.to_string());
            } else if row.size() > limits.entry_bytes {
                return Err(too_large(limits.entry_bytes));
            } else if row.expires_at.is_some() && !limits.has_ttl {
                return Err(
                    "the row has a TTL, and the cluster has no `storage.enable-ttl`".into(),
                );
            }
            self.has_selected_row = true;
            return Ok(Some(row));
        }
        match &self.state {
            Some(state) if !state.is_complete => {
                Err("the file is cut short: the last line, with the checksum, is missing".into())
            }
            // With `--overwrite`, a mistyped prefix would only delete.
            _ if !self.has_selected_row && !self.selection.is_all() => {
                Err("no key of the file matches `--prefix` or OLD of `--rename`".into())
            }
            _ => Ok(None),
        }
    }

    /// Reads the next line that is not blank. Returns `false` at the end.
    fn next_line(&mut self, entry_bytes: usize) -> Result<bool, String> {
        loop {
            self.number += 1;
            read_line(&mut self.reader, &mut self.line, entry_bytes)?;
            if self.line.is_empty() || !self.line.trim_ascii().is_empty() {
                return Ok(!self.line.is_empty());
            }
        }
    }

    fn error(&self, cause: String) -> Failure {
        format!("{}, line {}: {cause}", self.name, self.number).into()
    }
}

fn lock(batcher: &Mutex<Batcher>) -> MutexGuard<'_, Batcher> {
    batcher.lock().unwrap_or_else(PoisonError::into_inner)
}

fn decoded(mut source: impl Read + Send + 'static) -> io::Result<Box<dyn BufRead + Send>> {
    let mut start = Vec::new();
    source.by_ref().take(2).read_to_end(&mut start)?;
    let is_gzip = start == GZIP_MAGIC;
    let source = io::Cursor::new(start).chain(source);
    let source: Box<dyn Read + Send> = match is_gzip {
        true => Box::new(MultiGzDecoder::new(source)),
        false => Box::new(source),
    };
    let mut builder = DecodeReaderBytesBuilder::new();
    let text = builder.utf8_passthru(true).strip_bom(true).build(source);
    Ok(Box::new(BufReader::with_capacity(1 << 18, text)))
}

/// Replaces `line` by the next one. Stops as soon as it is too long for an entry of this size.
pub(crate) fn read_line(
    reader: &mut impl BufRead,
    line: &mut Vec<u8>,
    entry_bytes: usize,
) -> Result<(), String> {
    line.clear();
    let mut escapes = 0;
    loop {
        let longest = entry_bytes.saturating_add(escapes.min(entry_bytes) * (ESCAPE_BYTES - 1));
        let (start, room) = (
            line.len(),
            longest.saturating_add(SYNTAX_BYTES) - line.len(),
        );
        if room == 0 {
            return Err(too_large(entry_bytes));
        }
        let read = reader.take(room as u64).read_until(b'\n', line);
        let read = read.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => "the compressed file is cut short".into(),
            _ => format!("can't read it: {error}"),
        })?;
        if read < room || line.ends_with(b"\n") {
            return Ok(());
        }
        escapes += line[start..].iter().filter(|byte| **byte == b'\\').count();
    }
}

fn too_large(limit: usize) -> String {
    format!(
        "the row is too large, the limit is {limit} bytes; raise `--max-value-bytes` if TiKV's \
         raftstore.raft-entry-max-size allows more"
    )
}
