//! Writes a range to a file.

use std::io::{self, IsTerminal};
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use humantime::{format_duration, format_rfc3339_seconds};
use serde_json::json;
use tikv::error::Escaped;
use tikv::gc::Barrier;
use tikv::{Error, Timestamp};
use tokio::sync::{mpsc, oneshot};

use super::STOP_GRACE;
use super::batch::{Batch, Batcher};
use super::destination::Destination;
use super::format::{Header, Kind, Lines};
use super::meter::Meter;
use super::store::{Rows, Store, rows_of};
use super::text::{Bounds, Digits};
use crate::args::{Args, ExportArgs};
use crate::failure::{Failure, Interrupted, note, warn};
use crate::output::{Output, with_strings};
use crate::signal::stop_signal;

const BATCH_BYTES: usize = 1 << 20;

pub(crate) async fn run(args: &Args, out: Output, export: &ExportArgs) -> Result<(), Failure> {
    let range = export.range.nonempty_range()?;
    let (store, kind, cluster_id, now) = if args.raw {
        let client = args.raw_client().await?;
        let (id, now) = (client.cluster_id(), Timestamp::from_time(SystemTime::now()));
        warn("raw data has no snapshots: writes during the export may be partly included");
        (Store::raw(client, &range).await?, Kind::Raw, id, now)
    } else {
        let client = args.client().await?;
        let (id, now) = (client.cluster_id(), client.current_timestamp().await?);
        (Store::Transactional(client), Kind::Transactional, id, now)
    };
    let header = Header {
        kind,
        bounds: Bounds::of(&range),
        timestamp: Digits(now.as_u64()),
        cluster_id: Digits(cluster_id),
        keyspace_id: store.codec().keyspace_id(),
    };
    let exported = export_to_file(&store, header, export, out).await;
    if let Store::Transactional(client) = store {
        // Waits for the removal of the barrier.
        client.close(args.timeout).await;
    }
    exported
}

async fn export_to_file(
    store: &Store,
    header: Header,
    export: &ExportArgs,
    out: Output,
) -> Result<(), Failure> {
    let mut destination = Destination::open(&export.output, export.overwrite)?;
    let partial = destination.partial().map(|partial| partial.path.clone());
    let earlier = destination.earlier_rows();
    let stop = stop_signal(STOP_GRACE)?;
    let (lines, position, barrier) = start(store, header, earlier, export).await?;
    destination.start_at(position)?;
    let (at, earlier_rows) = (lines.header.timestamp(), lines.rows);
    let rows = match store {
        Store::Transactional(client) => {
            rows_of(client.snapshot_at(at).scan(lines.remaining()).prefetch(1))
        }
        Store::Raw { .. } => store.scan(lines.remaining()).await?,
    };
    let is_on_terminal = partial.is_none() && io::stdout().is_terminal();
    let meter = Meter::new("exporting", export.limit, !is_on_terminal);
    meter.add(earlier_rows as usize, 0);
    let copied = copy(rows, lines, destination, &meter, stop).await;
    let (rows, _) = (meter.rows(), meter.finish());
    match (&copied, partial) {
        (Ok(()), partial) => {
            let text = format!("{rows} rows as of {}", format_rfc3339_seconds(at.to_time()));
            let json = json!({ "rows": rows, "timestamp": at.as_u64() });
            match partial {
                Some(_) => out.line("exported", text, &with_strings(json, &["timestamp"]))?,
                // The output may be standard output under any name.
                None => note(format_args!("exported {text}")),
            }
        }
        (Err(_), Some(partial)) if rows > 0 => {
            let time = barrier.map(|barrier| {
                barrier.leave();
                format!(" within {}", format_duration(export.barrier_ttl))
            });
            let (name, time) = (Escaped::new(partial.display()), time.unwrap_or_default());
            note(format_args!(
                "{name} is incomplete; to resume, repeat the command{time}"
            ));
        }
        (Err(_), _) => {}
    }
    copied
}

/// Resumes an earlier export if its snapshot still exists. Returns the position in the file, too.
async fn start(
    store: &Store,
    header: Header,
    earlier: Option<(Lines, u64)>,
    export: &ExportArgs,
) -> Result<(Lines, u64, Option<Barrier>), Failure> {
    let protect = async |at| {
        let Store::Transactional(client) = store else {
            return Ok(None);
        };
        let (name, ttl) = (format!("tikv export {at}"), export.barrier_ttl);
        client.gc().barrier(&name, at, ttl).await.map(Some)
    };
    if let Some((lines, position)) = earlier {
        let (mut expected, at) = (header.clone(), lines.header.timestamp());
        expected.timestamp = lines.header.timestamp;
        if lines.header != expected {
            let name = Escaped::new(export.output.display());
            return Err(format!(
                "{name}.partial is an interrupted export of another range, cluster, keyspace or \
                 kind of data; delete it, or choose another `--output`"
            )
            .into());
        }
        let (time, rows) = (format_rfc3339_seconds(at.to_time()), lines.rows);
        match protect(at).await {
            Ok(barrier) => {
                note(format_args!(
                    "resuming the export of {time} after {rows} rows"
                ));
                return Ok((lines, position, barrier));
            }
            Err(Error::SnapshotTooOld { .. }) => warn(format_args!(
                "GC has passed the interrupted export of {time}; starting again"
            )),
            Err(error) => return Err(error.into()),
        }
    }
    let barrier = protect(header.timestamp()).await?;
    Ok((Lines::new(header), 0, barrier))
}

/// Reads rows while a thread writes them, since a pipe may block for ever.
async fn copy(
    mut rows: Rows,
    lines: Lines,
    destination: Destination,
    meter: &Meter,
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let mut batcher = Batcher::new(Some(lines.remaining()), meter.batch_bytes(BATCH_BYTES));
    let ((sender, receiver), (done, written)) = (mpsc::channel(4), oneshot::channel());
    std::thread::spawn(move || done.send(write(receiver, lines, destination)));
    let read = async move {
        while let Some(batch) = batcher.next(&mut rows).await? {
            let (count, bytes) = (batch.rows.len(), batch.size());
            meter.pace(bytes).await;
            if sender.send(batch).await.is_err() {
                break;
            }
            meter.add(count, bytes);
        }
        Ok(())
    };
    let mut written = written.map(|result| result.map_err(Failure::from)?);
    tokio::select! {
        biased;
        () = stop => {}
        ended = async { read.await.and((&mut written).await) } => return ended,
    }
    // The writer finishes its lines, unless it is blocked.
    match tokio::time::timeout(Duration::from_secs(1), written).await {
        Ok(Ok(())) => Ok(()),
        _ => Err(Interrupted.into()),
    }
}

/// Succeeds only after the last batch.
fn write(
    mut batches: mpsc::Receiver<Batch>,
    mut lines: Lines,
    mut destination: Destination,
) -> Result<(), Failure> {
    let mut text = Vec::new();
    if lines.rows == 0 {
        lines.write_header(&mut text)?;
    }
    while let Some(batch) = batches.blocking_recv() {
        for row in &batch.rows {
            lines.write_row(&mut text, row)?;
        }
        if batch.is_last {
            lines.write_end(&mut text)?;
            return destination.write(&text, true);
        }
        destination.write(&text, false)?;
        text.clear();
    }
    Err(Interrupted.into())
}
