//! Keeps a range of another cluster equal to that of this one: the command, its output and its
//! errors.
//!
//! | file | what is there |
//! |---|---|
//! | `ownership` | the transactions on the checkpoint |
//! | `survey`, `link` | comparing the two clusters, and checking the source |
//! | `ended`, `admission` | the refusals at the start |
//! | `replicator`, `report` | the first copy, the feed and the retries; their output |
//! | `control` | `--status`, `--verify`, `--end` and `--forget` |

mod admission;
mod control;
mod ended;
pub(super) mod link;
pub(super) mod ownership;
pub(super) mod replicator;
mod report;
mod survey;

use std::io::{self, IsTerminal};
use std::sync::mpsc::sync_channel;

use humantime::format_duration;
use tikv::error::Escaped;
use tikv::{Error, Timestamp, TransactionClient};

use self::admission::Admission;
use self::link::{HistoryLost, Link};
use self::replicator::Replicator;
use self::report::{Status, report};
use super::meter::Meter;
use super::{CLEAN_UP_TIME, STOP_GRACE, warnings};
use crate::args::{Args, MirrorArgs, MirrorStep};
use crate::background::{note, warn};
use crate::failure::{AT_SOURCE, AT_TARGET, Failure, Interrupted, ignore_closed_pipe, of_target};
use crate::output::Output;
use crate::signal::stop_signal;

pub(crate) async fn run(args: &Args, out: Output, options: &MirrorArgs) -> Result<(), Failure> {
    let target = args.target_client(&options.target).await;
    let target = target.map_err(of_target)?;
    let run = async |step| match step {
        MirrorStep::End => control::end(args, out, &target, options).await,
        MirrorStep::Status => control::status(args, out, &target, options).await,
        MirrorStep::Copy | MirrorStep::Verify => {
            with_source(args, out, &target, options, step).await
        }
    };
    let steps = async {
        let (first, second) = options.steps();
        // A closed output counts as success, so it must not skip the second step.
        ignore_closed_pipe(Box::pin(run(first)).await)?;
        let Some(second) = second else {
            return Ok(());
        };
        // Since the copy has handled Ctrl-C, that does not end the process by itself any more.
        tokio::select! {
            ended = Box::pin(run(second)) => ended,
            () = stop_signal(STOP_GRACE)? => Err(Interrupted.into()),
        }
    };
    let ended = steps.await;
    // A commit that has begun finishes, so that it leaves no locks.
    target.close(CLEAN_UP_TIME).await;
    ended.map_err(explain)
}

async fn with_source(
    args: &Args,
    out: Output,
    target: &TransactionClient,
    options: &MirrorArgs,
    step: MirrorStep,
) -> Result<(), Failure> {
    let (range, source) = (options.range.nonempty_range()?, args.feed_client().await?);
    let meter = Meter::new(
        "checking",
        options.limit.rate,
        !(io::stdout().is_terminal() && out.json),
    );
    let link = Link {
        source: &source,
        target,
        range,
        meter: &meter,
    };
    let work = async {
        if step == MirrorStep::Verify {
            let [source, target] =
                &[&source, target].map(|it| it.with_timeout(args.copy_timeout()));
            return control::verify(
                &Link {
                    source,
                    target,
                    ..link
                },
                out,
            )
            .await;
        }
        if options.end && ended::is_finished(&link).await? {
            note("the mirror has ended before, and the target equals the source".into());
            return Ok(());
        }
        warn_at_start(&link, options).await;
        match options.guard.dry_run {
            true => dry_run(&link, out, options).await,
            false => follow(link, out, options).await,
        }
    };
    let ended = tokio::select! {
        ended = work => ended,
        never = meter.warn_of_stalls(args.timeout) => match never {},
    };
    meter.finish();
    source.close(CLEAN_UP_TIME).await;
    ended
}

async fn warn_at_start(link: &Link<'_>, options: &MirrorArgs) {
    tokio::join!(
        warnings::of_stores(link.source, AT_SOURCE),
        warnings::of_stores(link.target, AT_TARGET),
        warnings::of_gc(link.target),
    );
    if let (folder, 1..) = options.feed.spill.folder_and_limit()
        && let Err(error) = tempfile::tempfile_in(&folder)
    {
        warn(format_args!(
            "can't create a file in {} ({}), so a large backlog may never be caught up; change `--spill-dir`",
            Escaped::new(folder.display()),
            error.kind()
        ));
    }
}

async fn dry_run(link: &Link<'_>, out: Output, options: &MirrorArgs) -> Result<(), Failure> {
    link.check_possible().await?;
    let (tally, verdict) = match admission::admit(link, options, Timestamp::ZERO).await? {
        Admission::Start(claim, tally) if claim.is_new() => (tally, Ok(())),
        Admission::Start(claim, _) => {
            note("the mirror would resume; counting the changes since its checkpoint".into());
            (link.count_pending(&claim.state).await?, Ok(()))
        }
        Admission::Refuse(refusal, tally) => (tally, Err(refusal)),
    };
    link.meter.finish();
    tally.print_dry_run(out)?;
    verdict
}

async fn follow(link: Link<'_>, out: Output, options: &MirrorArgs) -> Result<(), Failure> {
    let meter = link.meter;
    // A terminal shows either the progress or the lines.
    let has_lines = !(io::stdout().is_terminal() && meter.is_visible());
    let replicator = Replicator::new(link, options).await?;
    // An output that is blocked or closed loses lines, and does not stop the mirror.
    let (sender, lines) = sync_channel::<Status>(1);
    let print = move |(name, text, json): Status| out.joined_line(name, text, &json);
    let printer = std::thread::spawn(move || lines.iter().try_for_each(print));
    let ended: Result<(), Failure> = tokio::select! {
        biased;
        () = stop_signal(STOP_GRACE)? => Err(Interrupted.into()),
        ended = replicator.run() => ended,
        never = report(&replicator, meter, has_lines.then_some(sender)) => match never {},
    };
    meter.finish();
    match (ended, replicator.status()) {
        (Ok(()), _) => {
            let _ = printer.join();
            Ok(report::status(&replicator, meter).map_or(Ok(()), print)?)
        }
        (Err(failure), Some((state, _))) if failure.is::<Interrupted>() => {
            let ttl = format_duration(options.barrier_ttl);
            let hint = "GC is held back until then, unless you `--end` or `--forget` the mirror";
            note(format!(
                "to resume, repeat the command within {ttl} of its last progress; {hint}"
            ));
            (!options.once && state.is_complete())
                .then_some(())
                .ok_or(failure)
        }
        (failed, _) => failed,
    }
}

/// Adds the next step to an error of the source.
fn explain(failure: Failure) -> Failure {
    const START_AGAIN: &str = "to start again, repeat the command with `--forget`, and then with `--overwrite` and `--once` (`--dry-run` counts its deletions)";
    let message = match failure.downcast_ref() {
        Some(error @ Error::SnapshotTooOld { .. }) => format!(
            "GC has removed the backlog at the source ({error}); {START_AGAIN}; consider a longer \
             `--barrier-ttl`"
        ),
        Some(Error::ChangesTooLarge { commit_ts, limit }) => format!(
            "the changes committed at {commit_ts} exceed the limit of {limit} bytes; resume with \
             a higher `--max-bytes`"
        ),
        Some(error @ Error::Protocol { .. }) => {
            format!("{error}; the target may lack changes; {START_AGAIN}")
        }
        _ if failure.is::<HistoryLost>() => format!(
            "{failure}; the target may be the better copy, so export it first; {START_AGAIN}"
        ),
        _ => return failure,
    };
    message.into()
}
