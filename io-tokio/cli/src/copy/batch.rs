//! Rows, and their division into batches that cover a range.

use std::mem::take;
use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::stream::LocalBoxStream;
use futures_util::{Stream, TryStreamExt};
use tikv::{Key, KeyRange, Value};

/// The keys of [records](super::records). They belong to their cluster, so no command copies or
/// compares them.
pub(crate) const RESERVED: &[u8] = b"\xfftikv-mirror/";
/// Counted for each row of a batch, so that one limit bounds both rows and bytes.
pub(crate) const ROW_OVERHEAD: usize = 256;

/// A key with its new value, or with `None` for a deletion.
pub(crate) type Mutation = (Key, Option<Value>);
pub(crate) type Rows = LocalBoxStream<'static, tikv::Result<Row>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) key: Key,
    pub(crate) value: Value,
    /// The end of a raw value's TTL, in seconds since 1970.
    pub(crate) expires_at: Option<u64>,
}

impl Row {
    pub(crate) fn size(&self) -> usize {
        self.key.len() + self.value.len()
    }

    pub(crate) fn is_expired(&self, now: u64) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

/// The seconds since 1970. A raw client has no clock of the cluster.
pub(crate) fn unix_time() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}

#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// In key order, without duplicates.
    pub(crate) rows: Vec<Row>,
    /// The range that has exactly these rows; `None` for rows without a range.
    pub(crate) span: Option<KeyRange>,
    pub(crate) is_last: bool,
}

impl Batch {
    pub(crate) fn size(&self) -> usize {
        self.rows.iter().map(Row::size).sum()
    }
}

/// Collects rows into batches, whose spans cover the range without a gap.
pub(crate) struct Batcher {
    rest: Option<KeyRange>,
    limit: usize,
    pub(crate) rows_max: Option<u32>,
    rows: Vec<Row>,
    bytes: usize,
    is_finished: bool,
}

impl Batcher {
    /// Rows of a range must come in key order. Without one, the last row of a key wins.
    pub(crate) fn new(range: Option<KeyRange>, limit: usize) -> Self {
        Batcher {
            rest: range,
            limit,
            rows_max: None,
            rows: Vec::new(),
            bytes: 0,
            is_finished: false,
        }
    }

    /// Adds a row, or `None` after the last one. Returns a batch if it is full or the last.
    pub(crate) fn push(&mut self, row: Option<Row>) -> Option<Batch> {
        let Some(row) = row else {
            self.is_finished = true;
            let span = self.rest.take();
            return Some(self.take(span));
        };
        self.bytes += row.size() + ROW_OVERHEAD;
        let is_full = self.bytes >= self.limit || self.rows_max == Some(self.rows.len() as u32 + 1);
        let end = is_full.then(|| row.key.next());
        self.rows.push(row);
        let end = end?;
        let span = self.rest.as_mut().map(|rest| {
            let span = KeyRange::new(rest.start(), Some(end.clone()));
            *rest = KeyRange::new(end, rest.end().cloned());
            span
        });
        Some(self.take(span))
    }

    /// The rows so far, which may be none. Only for rows without a range.
    pub(crate) fn flush(&mut self) -> Batch {
        Batch {
            is_last: false,
            ..self.take(None)
        }
    }

    /// The next batch of a stream, or `None` after the last one.
    pub(crate) async fn next(
        &mut self,
        rows: &mut (impl Stream<Item = tikv::Result<Row>> + Unpin),
    ) -> tikv::Result<Option<Batch>> {
        while !self.is_finished {
            if let Some(batch) = self.push(rows.try_next().await?) {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    fn take(&mut self, span: Option<KeyRange>) -> Batch {
        let mut rows = take(&mut self.rows);
        self.bytes = 0;
        if span.is_none() {
            rows.reverse();
            rows.sort_by(|a, b| a.key.cmp(&b.key));
            rows.dedup_by(|a, b| a.key == b.key);
        }
        let is_last = self.is_finished;
        Batch {
            rows,
            span,
            is_last,
        }
    }
}
