//! The planted bugs of the cluster that change a request before a node executes it, or its response.

use tikv_core::Timestamp;
use tikv_core::wire::{Command, Response};
use tikv_proto::kvrpcpb::{self, IsolationLevel, prewrite_request::PessimisticAction};

use crate::planted_bug::{Bug, active, planted};

/// The position of the physical part of a timestamp.
const PHYSICAL: u32 = 18;
/// Some bugs affect one in so many requests, chosen by timestamp.
const ONE_IN: u64 = 8;

fn now_and_then(ts: u64) -> bool {
    (ts >> PHYSICAL).is_multiple_of(ONE_IN)
}

/// The response that replaces the execution of a request.
pub(crate) fn fake_reply(command: &Command) -> Option<Response> {
    match (active()?, command) {
        (Bug::LoseCommits, Command::Commit(commit)) if now_and_then(commit.start_version) => {
            let answer = kvrpcpb::CommitResponse {
                commit_version: commit.commit_version,
                ..Default::default()
            };
            Some(Response::Commit(answer))
        }
        (Bug::LoseCommits, Command::Prewrite(prewrite))
            if prewrite.try_one_pc && now_and_then(prewrite.start_version) =>
        {
            let answer = kvrpcpb::PrewriteResponse {
                one_pc_commit_ts: prewrite.min_commit_ts,
                ..Default::default()
            };
            Some(Response::Prewrite(answer))
        }
        (Bug::LoseRawDeletes, Command::RawDelete(_)) => {
            Some(Response::RawDelete(kvrpcpb::RawDeleteResponse::default()))
        }
        _ => None,
    }
}

/// Changes a request before it is executed.
pub(crate) fn corrupt_request(mut command: Command) -> Command {
    let Some(bug) = active() else {
        return command;
    };
    let back = 1_000 << PHYSICAL;
    match (bug, &mut command) {
        (Bug::IgnoreLocks, Command::Get(get)) => read_committed(&mut get.context),
        (Bug::IgnoreLocks, Command::BatchGet(get)) => read_committed(&mut get.context),
        (Bug::IgnoreLocks, Command::Scan(scan)) => read_committed(&mut scan.context),
        (Bug::ReadBehind, Command::Get(get)) => get.version -= back,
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
pub(crate) fn corrupt_reply(mut response: Response) -> Response {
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
pub(crate) fn corrupt_timestamp(client: u32, last: Timestamp) -> Timestamp {
    if planted(Bug::TimestampsBehind) && client.is_multiple_of(2) {
        return Timestamp::from_u64(last.as_u64() - (2_000 << PHYSICAL));
    }
    last
}
