//! Writes a range to a file.

use std::io::{self, IsTerminal};
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use humantime::{format_duration, format_rfc3339_seconds};
use same_file::Handle;
use serde_json::json;
use tikv::error::Escaped;
use tikv::gc::Barrier;
use tikv::{Error, Timestamp};
use tokio::sync::{mpsc, oneshot};

use super::STOP_GRACE;
use super::batch::{Batch, Batcher};
use super::client::{Client, Rows, rows_of};
use super::destination::Destination;
use super::format::{FileState, Header, Kind};
use super::meter::Meter;
use super::partial::Partial;
use super::text::{Bounds, Digits};
use crate::args::{Args, ExportArgs};
use crate::background::{note, warn};
use crate::failure::{Failure, Interrupted};
use crate::output::{Output, with_strings};
use crate::signal::stop_signal;

const BATCH_BYTES: usize = 1 << 20;

pub(crate) async fn run(args: &Args, out: Output, export: &ExportArgs) -> Result<(), Failure> {
    let range = export.range.nonempty_range()?;
    let kind = if args.raw {
        Kind::Raw
    } else {
        Kind::Transactional
    };
    let client = Client::connect(args, kind, &range).await?;
    let (cluster_id, now) = match &client {
        Client::Transactional(client) => (client.cluster_id(), client.current_timestamp().await?),
        Client::Raw { client, .. } => {
            warn("raw data has no snapshots: writes during the export may be partly included");
            (client.cluster_id(), Timestamp::from_time(SystemTime::now()))
        }
    };
    let header = Header {
        kind,
        bounds: Bounds::of(&range),
        timestamp: Digits(now.as_u64()),
        cluster_id: Digits(cluster_id),
        keyspace_id: client.codec().keyspace_id(),
    };
    let ended = export_to_file(&client, header, export, out).await;
    client.close(args, ended).await
}

async fn export_to_file(
    client: &Client,
    header: Header,
    export: &ExportArgs,
    out: Output,
) -> Result<(), Failure> {
    let mut destination = Destination::open(&export.output, export.overwrite)?;
    let partial = destination.partial().map(|partial| partial.path.clone());
    let identity = || Handle::from_path(partial.as_ref()?).ok();
    let (own_file, earlier) = (identity(), destination.earlier_rows());
    // After the long read of the file, and before there is a barrier to remove.
    let stop = stop_signal(STOP_GRACE)?;
    let (state, barrier) = start(client, header, earlier, &mut destination, export).await?;
    let (at, rest) = (state.header.timestamp(), state.remaining());
    let rows = match client {
        Client::Transactional(client) => rows_of(client.snapshot_at(at).scan(rest).prefetch(1)),
        Client::Raw { .. } => client.scan(rest).await?,
    };
    let is_on_terminal = partial.is_none() && io::stdout().is_terminal();
    let meter = Meter::new("exporting", export.limit.rate, !is_on_terminal);
    meter.add(state.rows as usize, 0);
    let copied = copy(rows, state, destination, &meter, stop).await;
    meter.finish();
    if let Err(failure) = copied {
        let can_resume = own_file.is_some() && identity() == own_file;
        if let Some(partial) = partial.filter(|_| can_resume) {
            barrier.into_iter().for_each(Barrier::leave);
            let name = Escaped::new(partial.display());
            let ttl = format_duration(export.barrier_ttl);
            note(format!(
                "{name} is incomplete; to resume, repeat the command within {ttl}"
            ));
        } else if failure.is::<io::Error>() {
            warn("the export is incomplete, since its reader has closed the pipe");
        }
        return Err(failure);
    }
    if meter.rows() == 0 {
        warn("the range has no rows; check it, `--keyspace` and `--raw`");
    }
    let text = format!("{meter} as of {}", format_rfc3339_seconds(at.to_time()));
    let json = json!({ "rows": meter.rows(), "timestamp": at.as_u64() });
    match partial {
        Some(_) => out.line("exported", text, &with_strings(json, &["timestamp"]))?,
        // The output may be standard output under any name.
        None => note(format!("exported {text}")),
    }
    Ok(())
}

/// Resumes an earlier export if it is recent and its snapshot still exists, or starts a new one.
async fn start(
    client: &Client,
    header: Header,
    earlier: Option<(FileState, u64)>,
    destination: &mut Destination,
    export: &ExportArgs,
) -> Result<(FileState, Option<Barrier>), Failure> {
    let protect = async |at| {
        let Client::Transactional(client) = client else {
            return Ok(None);
        };
        let (name, ttl) = (format!("tikv export {at}"), export.barrier_ttl);
        client.gc().barrier(&name, at, ttl).await.map(Some)
    };
    // Otherwise a nightly job would finish the snapshot of the night before.
    let is_stale = destination.partial().and_then(Partial::idle_time) > Some(export.barrier_ttl);
    if let Some((state, position)) = earlier {
        let (mut expected, at) = (header.clone(), state.header.timestamp());
        expected.timestamp = state.header.timestamp;
        if state.header != expected {
            let name = Escaped::new(export.output.display());
            return Err(format!(
                "{name}.partial is an interrupted export of another range, cluster, keyspace or \
                 kind of data; delete it, or choose another `--output`"
            )
            .into());
        }
        let earlier = format!("the export of {}", format_rfc3339_seconds(at.to_time()));
        let reason = match protect(at).await {
            Ok(_) if is_stale => "it was interrupted more than `--barrier-ttl` ago",
            Err(Error::SnapshotTooOld { .. }) => "GC has passed it",
            Err(error) => return Err(error.into()),
            Ok(barrier) => {
                note(format!("resuming {earlier} after row {}", state.rows));
                destination.start_at(position)?;
                return Ok((state, barrier));
            }
        };
        warn(format!(
            "starting again instead of resuming {earlier}: {reason}"
        ));
    }
    destination.start_at(0)?;
    let barrier = protect(header.timestamp()).await?;
    Ok((FileState::new(header), barrier))
}

/// Reads rows while a thread writes them, since a pipe may block for ever.
async fn copy(
    mut rows: Rows,
    state: FileState,
    destination: Destination,
    meter: &Meter,
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let mut batcher = Batcher::new(Some(state.remaining()), meter.batch_bytes(BATCH_BYTES));
    let ((sender, receiver), (done, written)) = (mpsc::channel(4), oneshot::channel());
    std::thread::spawn(move || done.send(write(receiver, state, destination)));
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
    mut state: FileState,
    mut destination: Destination,
) -> Result<(), Failure> {
    let mut text = Vec::new();
    while let Some(batch) = batches.blocking_recv() {
        let is_first = state.rows == 0;
        if is_first {
            state.write_header(&mut text)?;
        }
        for row in &batch.rows {
            state.write_row(&mut text, row)?;
        }
        if batch.is_last {
            state.write_end(&mut text)?;
        }
        let written = destination.write(&text, batch.is_last);
        if written.is_err() && is_first {
            // With nothing to resume, neither the file nor the barrier stays.
            let _ = destination.start_at(0);
        }
        if written.is_err() || batch.is_last {
            return written;
        }
        text.clear();
    }
    Err(Interrupted.into())
}
