//! Keeps a range of another cluster equal to that of this one: the command, its output and its errors.

use std::io::{self, IsTerminal};
use std::time::Duration;

use serde_json::json;
use tikv::{Error, KeyRange, TransactionClient};
use tokio::time::sleep;

use super::STOP_GRACE;
use super::checkpoint::{self, Checkpoint, Lost};
use super::replicator::Replicator;
use crate::args::{Args, MirrorArgs};
use crate::failure::{Failure, Interrupted, note, of_target};
use crate::output::{Output, with_strings};
use crate::signal::stop_signal;
use crate::watch::with_flags;

const STATUS_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(args: &Args, out: Output, mirror: &MirrorArgs) -> Result<(), Failure> {
    let range = mirror.range.nonempty_range()?;
    let target = args
        .target_client(&mirror.target)
        .await
        .map_err(of_target)?;
    let ended = match mirror.forget {
        true => forget(args, out, &target, &range).await,
        false => follow(args, out, &target, range, mirror).await,
    };
    // A commit that has begun finishes, so that it leaves no locks.
    target.close(STOP_GRACE / 2).await;
    ended
}

async fn follow(
    args: &Args,
    out: Output,
    target: &TransactionClient,
    range: KeyRange,
    mirror: &MirrorArgs,
) -> Result<(), Failure> {
    let source = args.feed_client().await?;
    let replicator = Replicator::new(&source, target, range, mirror).await;
    let replicator = replicator.map_err(explain)?;
    let report = async {
        loop {
            sleep(STATUS_INTERVAL).await;
            // The progress line has the same facts.
            let is_shown = !replicator.meter.bar.is_hidden() && io::stdout().is_terminal();
            print_status(&replicator, Some(out).filter(|out| out.json || !is_shown))?;
        }
    };
    let ended = tokio::select! {
        biased;
        () = stop_signal(STOP_GRACE)? => Err(Interrupted.into()),
        ended = report => ended,
        ended = replicator.run() => ended.map_err(explain),
    };
    replicator.meter.finish();
    let Some((state, _)) = replicator.status() else {
        return ended;
    };
    match ended {
        Ok(()) => Ok(print_status(&replicator, Some(out))?),
        Err(failure) if failure.is::<Interrupted>() => {
            let ttl = humantime::format_duration(mirror.barrier_ttl);
            note(format_args!(
                "to resume, repeat the command within {ttl}; until then GC is held back, unless you `--forget` the mirror"
            ));
            match mirror.once || state.copy_from.is_some() {
                true => Err(failure),
                false => Ok(()),
            }
        }
        Err(failure) if failure.downcast_ref() == Some(&Lost::Forgotten) => {
            // This process may have renewed it after its removal.
            remove_barrier(source.clone(), &state)
                .await
                .and(Err(failure))
        }
        Err(failure) => Err(failure),
    }
}

/// Updates the progress line, and prints a line if there is an output.
fn print_status(replicator: &Replicator<'_>, out: Option<Output>) -> io::Result<()> {
    let Some((state, lag)) = replicator.status() else {
        return Ok(());
    };
    let name = state.copy_from.as_ref().map_or("following", |_| "copying");
    let (at, rows, lag) = (
        state.timestamp(),
        replicator.meter.rows(),
        lag.as_millis() as f64 / 1e3,
    );
    let bar = &replicator.meter.bar;
    bar.set_prefix(format!("{name}, lag {lag:.1}s"));
    let json =
        json!({ "state": name, "checkpoint": at.as_u64(), "lag_seconds": lag, "rows": rows });
    let text = format_args!("lag {lag:.1}s, {rows} rows, checkpoint {at}").to_string();
    out.map_or(Ok(()), |out| {
        bar.suspend(|| out.line(name, text, &with_strings(json, &["checkpoint"])))
    })
}

/// The target comes first, since the source may be lost.
async fn forget(
    args: &Args,
    out: Output,
    target: &TransactionClient,
    range: &KeyRange,
) -> Result<(), Failure> {
    let state = checkpoint::forget(target, range).await.map_err(of_target)?;
    let (at, is_complete) = (state.timestamp(), state.copy_from.is_none());
    let json = json!({ "checkpoint": at.as_u64(), "complete": is_complete });
    let text = match is_complete {
        true => format!("the target has the source's data up to checkpoint {at}"),
        false => "the target has an incomplete first copy".into(),
    };
    let printed = out.line("forgotten", text, &with_strings(json, &["checkpoint"]));
    let removed = async { remove_barrier(args.client().await?, &state).await };
    removed
        .await
        .inspect_err(|_| note("the barrier stays at the source until it expires"))?;
    Ok(printed?)
}

async fn remove_barrier(source: TransactionClient, state: &Checkpoint) -> Result<(), Failure> {
    let (name, now) = (state.barrier_name(), source.current_timestamp().await?);
    drop(
        source
            .gc()
            .barrier(&name, now, Duration::from_secs(1))
            .await?,
    );
    source.close(STOP_GRACE).await;
    Ok(())
}

/// Adds the next step to an error of the source.
fn explain(failure: Failure) -> Failure {
    const START_AGAIN: &str =
        "to start again, repeat the command with `--forget`, and then with `--overwrite`";
    let error = match failure.downcast::<Error>() {
        Ok(error) => *error,
        Err(other) => return other,
    };
    match &error {
        Error::SnapshotTooOld { start_ts, safe_point } => format!(
            "the backlog is lost: the source's GC safe point {safe_point} has passed the checkpoint {start_ts}; \
             {START_AGAIN}, and raise `--barrier-ttl`"
        )
        .into(),
        Error::ChangesTooLarge { commit_ts, limit } => format!(
            "the changes committed at {commit_ts} exceed the limit of {limit} bytes; resume with a higher `--max-bytes`"
        )
        .into(),
        Error::Protocol { .. } => format!("{error}; the target may lack changes; {START_AGAIN}").into(),
        Error::InvalidArgument { message } if message.contains("is in the future") => {
            format!("the checkpoint is ahead of the source's clock; {START_AGAIN}").into()
        }
        _ => with_flags(error, None),
    }
}
