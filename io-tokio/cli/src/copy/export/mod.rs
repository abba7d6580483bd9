//! Writes a range to a file.

mod start;

use std::io::{self, IsTerminal};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{FutureExt, select};
use humantime::{format_duration, format_rfc3339_seconds};
use same_file::Handle;
use serde_json::json;
use tikv::error::Escaped;
use tikv::{Snapshot, Timestamp};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::start::Started;
use super::batch::{Batch, Batcher, Row, Rows};
use super::client::{Client, rows_of};
use super::file::destination::Destination;
use super::file::format::{FileState, Kind};
use super::meter::Meter;
use super::{SILENCE_MAX, STOP_GRACE, blocking, warnings};
use crate::args::{Args, ExportArgs};
use crate::background::{self, note, warn};
use crate::failure::{Failure, Interrupted};
use crate::lease::Lease;
use crate::output::{Output, counted, with_strings};
use crate::signal::{hangup, stop_signal};
use crate::steps::StepRunner;

const BATCH_BYTES: usize = 1 << 20;
const EMPTY_RANGE_HINT: &str = "check it, `--at`, `--keyspace` and `--raw`";

pub(crate) async fn run(args: &Args, out: Output, options: &ExportArgs) -> Result<(), Failure> {
    let kind = if args.raw {
        Kind::Raw
    } else {
        Kind::Transactional
    };
    let client = Client::connect(args, kind, &options.range.nonempty_range()?).await?;
    match &client {
        Client::Transactional(client) => warnings::of_stores(client, "").await,
        Client::Raw { .. } => {
            warn("raw data has no snapshots: writes during the export may be partly included")
        }
    }
    let stop = || Ok(select(stop_signal(STOP_GRACE)?.boxed(), hangup()?.boxed()).map(drop));
    let exported = export(&client, options, args.copy_timeout(), stop).await;
    client
        .close(args, exported.and_then(|it| it.print(out)))
        .await
}

pub(super) struct Exported {
    rows: u64,
    pub(super) timestamp: Timestamp,
    as_of: Timestamp,
    is_file: bool,
}

impl Exported {
    fn print(self, out: Output) -> Result<(), Failure> {
        if self.rows == 0 {
            warn(format_args!("the range has no rows; {EMPTY_RANGE_HINT}"));
        }
        background::flush();
        let as_of = format_rfc3339_seconds(self.as_of.to_time()).to_string();
        let text = format!("{} as of {as_of}", counted(self.rows, "row"));
        let json = json!({ "rows": self.rows, "timestamp": self.timestamp.as_u64() });
        let json = [
            with_strings(json, &["timestamp"]),
            json!({ "as_of": as_of }),
        ];
        match self.is_file {
            true => out.joined_line("exported", text, &json)?,
            // The output may be standard output under any name.
            false => note(format!("exported {text}")),
        }
        Ok(())
    }
}

/// `timeout` is that of the reads of rows. `stop` begins to listen for the signals that end it.
pub(super) async fn export<F: Future<Output = ()>>(
    client: &Client,
    options: &ExportArgs,
    timeout: Duration,
    stop: impl FnOnce() -> io::Result<F>,
) -> Result<Exported, Failure> {
    let mut destination = Destination::open(&options.output, options.overwrite)?;
    let partial = destination.partial().map(|partial| partial.path.clone());
    let identity = || Handle::from_path(partial.as_ref()?).ok();
    let (own_file, earlier) = (identity(), destination.earlier_rows());
    // After the long read of the file, and before there is a barrier to remove.
    let stop = stop()?;
    let Started {
        state,
        lease,
        as_of,
    } = start::start(client, earlier, &mut destination, options).await?;
    let (timestamp, rest) = (state.header.timestamp(), state.remaining());
    let (rows, snapshot) = match client.with_timeout(timeout) {
        Client::Transactional(client) => {
            let snapshot = client.snapshot_at(timestamp);
            (rows_of(snapshot.clone(), rest), Some(snapshot))
        }
        raw => (raw.scan(rest, &StepRunner::default()).await?, None),
    };
    let is_on_terminal = partial.is_none() && io::stdout().is_terminal();
    let meter = Meter::new("exporting", options.limit.rate, !is_on_terminal);
    meter.add(state.rows as usize, 0);
    let pipeline = Pipeline {
        meter: &meter,
        snapshot,
        lease: lease.as_ref(),
        min_rows: options.min_rows,
        timeout,
    };
    let copied = pipeline.run(rows, state, destination, stop);
    let copied = match &lease {
        Some(lease) => lease.during(copied).await,
        None => copied.await,
    };
    meter.finish();
    // An empty file was deleted. On Windows, it may keep its name while it is open.
    let is_empty = |file: &Handle| file.as_file().metadata().is_ok_and(|it| it.len() == 0);
    let can_resume = own_file.as_ref().is_some_and(|it| !is_empty(it)) && identity() == own_file;
    if let Some(partial) = partial.as_ref().filter(|_| can_resume) {
        let (name, ttl) = (
            Escaped::new(partial.display()),
            format_duration(options.barrier_ttl),
        );
        note(format!(
            "{name} is incomplete; to resume, repeat the command within {ttl} of its last progress"
        ));
    } else if let Some(lease) = lease {
        lease.remove().await;
    }
    copied.map(|()| Exported {
        rows: meter.rows(),
        timestamp,
        as_of,
        is_file: partial.is_some(),
    })
}

/// Reads batches while earlier ones are written.
struct Pipeline<'a> {
    meter: &'a Meter,
    /// `None` for raw data.
    snapshot: Option<Snapshot>,
    lease: Option<&'a Lease>,
    min_rows: Option<u64>,
    timeout: Duration,
}

impl Pipeline<'_> {
    async fn run(
        &self,
        mut rows: Rows,
        state: FileState,
        destination: Destination,
        stop: impl Future<Output = ()>,
    ) -> Result<(), Failure> {
        let mut batcher =
            Batcher::new(Some(state.remaining()), self.meter.batch_bytes(BATCH_BYTES));
        // The queue has room for a page, so that the next one is read meanwhile.
        let (queue, batches) = mpsc::channel(6);
        let mut written = pin!(self.write(batches, state, destination));
        let read = async {
            let (mut last_row, mut last_read) = (None::<Row>, Instant::now());
            while let Some(batch) = batcher.next(&mut rows).await? {
                if last_read.elapsed() >= SILENCE_MAX
                    && let (Some(snapshot), Some(row)) = (&self.snapshot, &last_row)
                    && snapshot.get(&row.key).await?.as_deref() != Some(&*row.value)
                {
                    return Err("the snapshot has changed, as after a restore of the disks or a range deletion".into());
                }
                (last_row, last_read) = (batch.rows.last().cloned(), Instant::now());
                self.meter.pace(batch.size()).await;
                queue.send(batch).await?;
            }
            Ok::<_, Failure>(())
        };
        let failure = tokio::select! {
            biased;
            () = stop => Interrupted.into(),
            ended = &mut written => return ended,
            Err(failure) = read => failure,
            never = self.meter.warn_of_stalls(self.timeout) => match never {},
        };
        // The writer finishes its lines, unless it is blocked.
        drop(queue);
        match tokio::time::timeout(Duration::from_secs(1), written).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(failure),
        }
    }

    /// Succeeds only after the last batch.
    async fn write(
        &self,
        mut queue: mpsc::Receiver<Batch>,
        mut state: FileState,
        mut destination: Destination,
    ) -> Result<(), Failure> {
        let mut text = Vec::new();
        while let Some(batch) = queue.recv().await {
            let (rows, bytes, is_last) = (batch.rows.len(), batch.size(), batch.is_last);
            let (is_first, total) = (state.rows == 0, state.rows + rows as u64);
            if let Some(least) = self.min_rows.filter(|least| is_last && total < *least) {
                // The next run must read a new snapshot. A stream lacks its last line.
                destination.start_at(0)?;
                let rows = counted(total, "row");
                return Err(format!(
                    "the range has {rows}, fewer than `--min-rows {least}`; {EMPTY_RANGE_HINT}"
                )
                .into());
            }
            let written = blocking::run(move || {
                encode(&batch, &mut state, &mut text)?;
                let written = destination.write(&text, is_last);
                if written.is_err() && is_first {
                    // With nothing to resume, neither the file nor the barrier stays.
                    let _ = destination.start_at(0);
                }
                written.map(|()| (destination, state, text))
            });
            (destination, state, text) = written.await?;
            self.meter.add(rows, bytes);
            if is_last {
                return Ok(());
            } else if let Some(lease) = self.lease {
                lease.on_progress(state.header.timestamp());
            }
        }
        Err(Interrupted.into())
    }
}

fn encode(batch: &Batch, state: &mut FileState, text: &mut Vec<u8>) -> io::Result<()> {
    text.clear();
    if state.rows == 0 {
        state.write_header(text)?;
    }
    for row in &batch.rows {
        state.write_row(text, row)?;
    }
    if batch.is_last {
        state.write_end(text)?;
    }
    Ok(())
}
