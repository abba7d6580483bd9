//! The [planted bugs](crate::planted_bug) of the cluster that change a request or a response.
//!
//! In a build without planted bugs, these functions have no effect.

use tikv_core::Timestamp;
use tikv_core::driver::TransportError;
use tikv_core::wire::{Command, Response};
use tikv_proto::kvrpcpb::{self, IsolationLevel, prewrite_request::PessimisticAction};

use crate::cluster::lock_wait::CommandReply;
use crate::planted_bug::{Bug, active, planted};

/// The position of the physical part of a timestamp.
const PHYSICAL: u32 = 18;
/// Some bugs affect one in so many requests, chosen by timestamp.
const ONE_IN: u64 = 8;

fn is_affected(ts: u64) -> bool {
    (ts >> PHYSICAL).is_multiple_of(ONE_IN)
}

/// Runs `execute` with a changed request or changes its response, or fakes a response instead.
pub(super) fn execute(
    command: Command,
    execute: impl FnOnce(Command) -> Result<CommandReply<Response>, TransportError>,
) -> Result<CommandReply<Response>, TransportError> {
    if let Some(response) = fake_reply(&command) {
        return Ok(CommandReply::Ready(response));
    }
    Ok(match execute(corrupt_request(command))? {
        CommandReply::Ready(response) => CommandReply::Ready(corrupt_reply(response)),
        waiting => waiting,
    })
}

/// The response that replaces the execution of a request.
fn fake_reply(command: &Command) -> Option<Response> {
    match (active()?, command) {
        (Bug::LoseCommits, Command::Commit(commit)) if is_affected(commit.start_version) => {
            let response = kvrpcpb::CommitResponse {
                commit_version: commit.commit_version,
                ..Default::default()
            };
            Some(Response::Commit(response))
        }
        (Bug::LoseCommits, Command::Prewrite(prewrite))
            if prewrite.try_one_pc && is_affected(prewrite.start_version) =>
        {
            let response = kvrpcpb::PrewriteResponse {
                one_pc_commit_ts: prewrite.min_commit_ts,
                ..Default::default()
            };
            Some(Response::Prewrite(response))
        }
        (Bug::LoseRawDeletes, Command::RawDelete(_)) => {
            Some(Response::RawDelete(kvrpcpb::RawDeleteResponse::default()))
        }
        _ => None,
    }
}

/// Changes a request before it is executed.
fn corrupt_request(mut command: Command) -> Command {
    let Some(bug) = active() else {
        return command;
    };
    let back = 1_000 << PHYSICAL;
    match (bug, &mut command) {
        (Bug::IgnoreLocks, Command::Get(get)) => read_committed(&mut get.context),
        (Bug::IgnoreLocks, Command::BatchGet(get)) => read_committed(&mut get.context),
        (Bug::IgnoreLocks, Command::Scan(scan)) => read_committed(&mut scan.context),
        // A test read has the version 1.
        (Bug::ReadBehind, Command::Get(get)) => get.version = get.version.saturating_sub(back),
        (Bug::ReadBehind, Command::BatchGet(get)) => get.version -= back,
        (Bug::ReadBehind, Command::Scan(scan)) => scan.version -= back,
        (Bug::IgnoreConflicts, Command::Prewrite(prewrite)) => {
            prewrite.skip_constraint_check = true;
        }
        (Bug::PrewriteUnlocked, Command::Prewrite(prewrite)) => {
            let skip = PessimisticAction::SkipPessimisticCheck.into();
            prewrite.pessimistic_actions.fill(skip);
        }
        (Bug::CommitRolledBack, Command::ResolveLock(resolve)) if resolve.commit_version == 0 => {
            resolve.commit_version = resolve.start_version + 1;
        }
        _ => {}
    }
    command
}

fn read_committed(context: &mut Option<Box<kvrpcpb::Context>>) {
    if let Some(context) = context {
        context.isolation_level = IsolationLevel::Rc.into();
    }
}

/// Changes a response before it is sent.
fn corrupt_reply(mut response: Response) -> Response {
    match (active(), &mut response) {
        (Some(Bug::LoseLastRow), Response::Scan(scan)) if scan.pairs.len() > 1 => {
            scan.pairs.pop();
        }
        (Some(Bug::LoseLastFlushed), Response::BufferBatchGet(get)) if get.pairs.len() > 1 => {
            get.pairs.pop();
        }
        (Some(Bug::LoseRawReads), Response::RawGet(get))
            if get.value.last().is_some_and(|last| last.is_multiple_of(5)) =>
        {
            get.value = Default::default();
            get.not_found = true;
        }
        _ => {}
    }
    response
}

/// Changes a timestamp before it is sent.
pub(super) fn timestamp(client: u32, last: Timestamp) -> Timestamp {
    if planted(Bug::TimestampsBehind) && client.is_multiple_of(2) {
        return Timestamp::from_u64(last.as_u64() - (2_000 << PHYSICAL));
    }
    last
}
