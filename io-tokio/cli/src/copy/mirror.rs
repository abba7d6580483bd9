//! Keeps a range of another cluster equal to that of this one: the command, its output and its errors.

use std::io::{self, IsTerminal};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use humantime::format_duration;
use serde_json::json;
use tikv::{Error, TransactionClient};
use tokio::time::sleep;

use super::meter::Meter;
use super::mirror_state::{self, Location, MirrorState, OwnershipLost};
use super::replicator::Replicator;
use super::{CLEAN_UP_TIME, STOP_GRACE};
use crate::args::{Args, MirrorArgs};
use crate::failure::{Failure, Interrupted, note, of_target};
use crate::gc::{barrier_suffix, remove_barrier};
use crate::output::{Output, with_strings};
use crate::signal::stop_signal;

const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// A line of the output: its name, its text, and its JSON.
type Status = (&'static str, String, serde_json::Value);

pub(crate) async fn run(args: &Args, out: Output, mirror: &MirrorArgs) -> Result<(), Failure> {
    let target = args.target_client(&mirror.target).await;
    let target = target.map_err(of_target)?;
    let ended = match mirror.forget {
        true => forget(args, out, &target, mirror).await,
        false => follow(args, out, &target, mirror).await,
    };
    // A commit that has begun finishes, so that it leaves no locks.
    target.close(CLEAN_UP_TIME).await;
    ended
}

async fn follow(
    args: &Args,
    out: Output,
    target: &TransactionClient,
    mirror: &MirrorArgs,
) -> Result<(), Failure> {
    let source = args.feed_client().await?;
    // A terminal shows either the progress or the lines.
    let is_terminal = io::stdout().is_terminal();
    let meter = Meter::new("starting", mirror.limit.rate, !(is_terminal && out.json));
    let has_lines = !(is_terminal && meter.is_visible());
    let replicator = Replicator::new(&source, target, mirror, &meter).await;
    let replicator = replicator.map_err(explain)?;
    // An output that is blocked or closed loses lines, and does not stop the mirror.
    let (sender, lines) = sync_channel::<Status>(1);
    let print = move |(name, text, json): Status| out.line(name, text, &json);
    let printer = std::thread::spawn(move || lines.iter().try_for_each(print));
    let ended = tokio::select! {
        biased;
        () = stop_signal(STOP_GRACE)? => Err(Interrupted.into()),
        ended = replicator.run() => ended.map_err(explain),
        never = report(&replicator, &meter, has_lines.then_some(sender), args.timeout) => match never {},
    };
    meter.finish();
    let Some((state, lag)) = replicator.status() else {
        return ended;
    };
    let Err(failure) = ended else {
        let _ = printer.join();
        return Ok(print(status(&state, lag, &meter))?);
    };
    if failure.downcast_ref() == Some(&OwnershipLost::Forgotten) {
        // This process may have set it again after its removal.
        remove_barrier(source.clone(), &state.barrier_name()).await?;
    } else if failure.is::<Interrupted>() {
        let ttl = format_duration(mirror.barrier_ttl);
        let hint = "GC is held back until then, unless you `--forget` the mirror";
        note(format!(
            "to resume, repeat the command within {ttl}; {hint}"
        ));
        if !mirror.once && state.copy_from.is_none() {
            return Ok(());
        }
    }
    Err(failure)
}

/// Shows the status every second, and warns after each `timeout` without progress.
async fn report(
    replicator: &Replicator<'_>,
    meter: &Meter,
    lines: Option<SyncSender<Status>>,
    timeout: Duration,
) -> std::convert::Infallible {
    // An idle feed has a batch only about every second.
    let (limit, mut warnings) = (timeout.as_secs().max(5), 0);
    loop {
        sleep(STATUS_INTERVAL).await;
        let stalled = replicator.stalled_for().min(meter.since_pacing()).as_secs();
        if stalled / limit > std::mem::replace(&mut warnings, stalled / limit) {
            meter.warn(format!(
                "no progress for {stalled}s; `tikv stores` checks a cluster"
            ));
        }
        if let Some((state, lag)) = replicator.status() {
            let line = status(&state, lag, meter);
            meter.set_activity(format!("{}, lag {:.1}s", line.0, lag.as_secs_f64()));
            let _ = lines.as_ref().map(|lines| lines.try_send(line));
        }
    }
}

fn status(state: &MirrorState, lag: Duration, meter: &Meter) -> Status {
    let name = state.copy_from.as_ref().map_or("following", |_| "copying");
    let (at, rows) = (state.timestamp().as_u64(), meter.rows());
    let lag = lag.as_millis() as f64 / 1e3;
    let json = json!({ "state": name, "checkpoint": at, "lag_seconds": lag, "rows": rows });
    let text = format!("lag {lag:.1}s, {meter}, checkpoint {at}");
    (name, text, with_strings(json, &["checkpoint"]))
}

/// Removes the checkpoint, and then the barrier. In this order, it also works if the source is lost.
async fn forget(
    args: &Args,
    out: Output,
    target: &TransactionClient,
    mirror: &MirrorArgs,
) -> Result<(), Failure> {
    let range = mirror.range.nonempty_range()?;
    let state = mirror_state::forget(target, &range).await;
    let state = state.map_err(of_target)?;
    let (at, is_complete) = (state.timestamp(), state.copy_from.is_none());
    let json = json!({ "checkpoint": at.as_u64(), "complete": is_complete });
    let text = match is_complete {
        true => format!("the target has the source's data up to checkpoint {at}"),
        false => "the target has an incomplete first copy".into(),
    };
    let printed = out.line("forgotten", text, &with_strings(json, &["checkpoint"]));
    let name = state.barrier_name();
    let advice = || {
        let suffix = barrier_suffix(state.source.keyspace_id);
        let command = format!("`tikv gc --remove-barrier '{name}{suffix}'`");
        note(format!(
            "if the mirror's source still has its barrier, run {command} there"
        ));
    };
    let removed = async {
        let source = args.client().await?;
        if Location::of(&source) != state.source {
            return Err("`--pd` and `--keyspace` do not name the source of this mirror".into());
        }
        remove_barrier(source, &name).await
    };
    if !removed.await.inspect_err(|_| advice())? {
        advice();
    }
    Ok(printed?)
}

/// Adds the next step to an error of the source.
fn explain(failure: Failure) -> Failure {
    const START_AGAIN: &str =
        "to start again, repeat the command with `--forget`, and then with `--overwrite`";
    let message = match failure.downcast_ref() {
        Some(error @ Error::SnapshotTooOld { .. }) => format!(
            "GC has removed the backlog at the source ({error}); {START_AGAIN} and a longer \
             `--barrier-ttl`"
        ),
        Some(Error::ChangesTooLarge { commit_ts, limit }) => format!(
            "the changes committed at {commit_ts} exceed the limit of {limit} bytes; resume with \
             a higher `--max-bytes`"
        ),
        Some(error @ Error::Protocol { .. }) => {
            format!("{error}; the target may lack changes; {START_AGAIN}")
        }
        Some(Error::InvalidArgument { message }) if message.contains("is in the future") => {
            format!("the checkpoint is ahead of the source's clock; {START_AGAIN}")
        }
        _ => return failure,
    };
    message.into()
}
