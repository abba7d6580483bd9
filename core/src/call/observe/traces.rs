//! Derives trace events from requests and responses.

use std::time::Duration;

use tikv_proto::kvrpcpb;

use crate::base::Instant;
use crate::driver::{Io, Rpc};
use crate::telemetry::trace::{TraceCategories, TraceEvent};
use crate::wire::{Command, Response};

/// Whether any event of this file is wanted.
pub(super) fn are_wanted(io: &Io<'_>) -> bool {
    io.traces(TraceCategories::COMMIT | TraceCategories::REQUEST | TraceCategories::EXECUTION)
}

/// Reports that a request is sent.
pub(super) fn on_sent(io: &Io<'_>, rpc: &Rpc<'_>, now: Instant) {
    let Some(store) = rpc.to.store_id() else {
        return;
    };
    let region = rpc.region().unwrap_or(0);
    match rpc.command {
        Command::Prewrite(batch) => io.trace(TraceCategories::COMMIT, || TraceEvent::BatchSent {
            start_ts: batch.start_version.into(),
            commit_ts: None,
            region,
            is_primary: batch
                .mutations
                .iter()
                .any(|it| it.key == batch.primary_lock),
            keys: batch.mutations.len(),
        }),
        Command::Commit(batch) => io.trace(TraceCategories::COMMIT, || TraceEvent::BatchSent {
            start_ts: batch.start_version.into(),
            commit_ts: Some(batch.commit_version.into()),
            region,
            is_primary: batch.keys.contains(&batch.primary_key),
            keys: batch.keys.len(),
        }),
        _ => {}
    }
    io.trace(TraceCategories::REQUEST, || {
        let epoch = rpc.context.and_then(|it| it.attempt.region_epoch);
        let epoch = epoch.unwrap_or_default();
        TraceEvent::RequestSent {
            command: rpc.command.label(),
            region,
            version: epoch.version,
            conf_version: epoch.conf_ver,
            store,
            address: rpc.to.address().clone(),
            timeout: rpc.deadline.since(now),
        }
    });
}

/// Reports that a request has ended. `failure` names its region error or transport error.
pub(super) fn on_ended(
    io: &Io<'_>,
    rpc: &Rpc<'_>,
    elapsed: Duration,
    failure: Option<&'static str>,
    response: Option<&Response>,
) {
    let Some(store) = rpc.to.store_id() else {
        return;
    };
    let region = rpc.region().unwrap_or(0);
    let command = rpc.command.label();
    io.trace(TraceCategories::REQUEST, || TraceEvent::RequestEnded {
        command,
        region,
        store,
        elapsed,
        failure,
    });
    if let Some(Response::Coprocessor(response)) = response
        && !response.other_error.is_empty()
    {
        io.trace(TraceCategories::REQUEST, || TraceEvent::CoprocessorFailed {
            region,
            store,
            error: response.other_error.clone(),
        });
    }

    let is_success = failure.is_none() && response.is_some_and(is_accepted_batch);
    match rpc.command {
        Command::Prewrite(batch) => io.trace(TraceCategories::COMMIT, || TraceEvent::BatchEnded {
            start_ts: batch.start_version.into(),
            commit_ts: None,
            region,
            is_success,
        }),
        Command::Commit(batch) => io.trace(TraceCategories::COMMIT, || TraceEvent::BatchEnded {
            start_ts: batch.start_version.into(),
            commit_ts: Some(batch.commit_version.into()),
            region,
            is_success,
        }),
        _ => {}
    }
}

/// Whether this is the response to a prewrite or a commit, and has no key error.
fn is_accepted_batch(response: &Response) -> bool {
    match response {
        Response::Prewrite(prewrite) => prewrite.errors.is_empty(),
        Response::Commit(commit) => commit.error.is_none(),
        _ => false,
    }
}

/// Reports the steps of a request inside TiKV.
pub(super) fn on_details(io: &Io<'_>, rpc: &Rpc<'_>, details: &kvrpcpb::ExecDetailsV2) {
    if !io.traces(TraceCategories::EXECUTION) {
        return;
    }
    let command = rpc.command.label();
    let store = rpc.to.store_id().unwrap_or(0);
    let mut report = |step: &TimedStep, position: StepPosition| {
        io.trace(TraceCategories::EXECUTION, || TraceEvent::ServerStep {
            command,
            store,
            name: step.name,
            parent: position.parent,
            start: Duration::from_nanos(position.start),
            time: Duration::from_nanos(step.time()),
            is_async: step.is_async,
        });
    };
    if let Some(request) = TimedStep::of_request(details) {
        request.lay_out(None, 0, &mut report);
    }
}

/// A step of a request inside TiKV. Times are in nanoseconds.
struct TimedStep {
    name: &'static str,
    /// Zero if TiKV has not measured it.
    measured: u64,
    is_async: bool,
    parts: Vec<TimedStep>,
}

/// The position of a step within its request.
#[derive(Clone, Copy)]
struct StepPosition {
    /// The name of the step that this one is a part of.
    parent: Option<&'static str>,
    /// The time from the arrival of the request, in nanoseconds.
    start: u64,
}

fn step(name: &'static str, measured: u64) -> TimedStep {
    TimedStep {
        name,
        measured,
        is_async: false,
        parts: Vec::new(),
    }
}

impl TimedStep {
    fn with(mut self, parts: impl IntoIterator<Item = TimedStep>) -> Self {
        self.parts.extend(parts);
        self
    }

    fn of_request(details: &kvrpcpb::ExecDetailsV2) -> Option<Self> {
        let time = details.time_detail_v2.as_ref()?;
        let scan = details.scan_detail_v2.as_ref();
        let write = details.write_detail.as_ref();
        let snapshot = scan.map(|scan| step("tikv.GetSnapshot", scan.get_snapshot_nanos));
        // A write reads its blocks outside of its processing time.
        let read_scan = if write.is_none() { scan } else { None };
        let read =
            read_scan.map(|scan| step("tikv.RocksDBBlockRead", scan.rocksdb_block_read_nanos));
        let request = step("tikv.RPC", time.total_rpc_wall_time_ns).with([
            step("tikv.Wait", time.wait_wall_time_ns).with(snapshot),
            step("tikv.Process", time.process_wall_time_ns).with(read),
            step("tikv.Suspend", time.process_suspend_wall_time_ns),
        ]);
        Some(request.with(write.map(TimedStep::of_write)))
    }

    fn of_write(write: &kvrpcpb::WriteDetail) -> Self {
        let mut persist = step("tikv.PersistLog", write.persist_log_nanos).with([
            step(
                "tikv.RaftDBWriteWait",
                write.raft_db_write_leader_wait_nanos,
            ),
            step("tikv.RaftDBWriteWAL", write.raft_db_sync_log_nanos),
            step(
                "tikv.RaftDBWriteMemtable",
                write.raft_db_write_memtable_nanos,
            ),
        ]);
        // The followers write their logs meanwhile.
        persist.is_async = true;
        step("tikv.AsyncWrite", 0).with([
            step("tikv.StoreBatchWait", write.store_batch_wait_nanos),
            step("tikv.ProposeSendWait", write.propose_send_wait_nanos),
            persist,
            step("tikv.CommitLog", write.commit_log_nanos),
            step("tikv.ApplyBatchWait", write.apply_batch_wait_nanos),
            step("tikv.ApplyLog", write.apply_log_nanos).with([
                step("tikv.ApplyMutexLock", write.apply_mutex_lock_nanos),
                step(
                    "tikv.ApplyWriteLeaderWait",
                    write.apply_write_leader_wait_nanos,
                ),
                step("tikv.ApplyWriteWAL", write.apply_write_wal_nanos),
                step("tikv.ApplyWriteMemtable", write.apply_write_memtable_nanos),
            ]),
        ])
    }

    /// The measured time, or else the total time of the synchronous parts.
    fn time(&self) -> u64 {
        let awaited = self.parts.iter().filter(|part| !part.is_async);
        match self.measured {
            0 => awaited.map(TimedStep::time).fold(0, u64::saturating_add),
            measured => measured,
        }
    }

    /// Reports the steps that took any time, each after its parts. Returns the start of the next
    /// step.
    fn lay_out(
        &self,
        parent: Option<&'static str>,
        start: u64,
        report: &mut impl FnMut(&TimedStep, StepPosition),
    ) -> u64 {
        let time = self.time();
        if time == 0 {
            return start;
        }
        let mut next = start;
        for part in &self.parts {
            next = part.lay_out(Some(self.name), next, report);
        }
        report(self, StepPosition { parent, start });
        if self.is_async {
            start
        } else {
            start.saturating_add(time)
        }
    }
}
