//! Derives metric events from the requests to regions and their responses, so that their senders
//! need no code for them. Also measures range tasks.

use std::sync::atomic::{AtomicUsize, Ordering};

use tikv_proto::kvrpcpb::KeyError;

use super::request::SendOutcome;
use crate::base::{Instant, Mutex, Result};
use crate::call::Call;
use crate::driver::Io;
use crate::telemetry::metrics::{AdminMeasure, TxnMeasure};
use crate::wire::{Command, Response};

/// Records a request that was sent to a region, with all its attempts.
pub(super) fn on_request(
    call: &Call<'_>,
    command: &Command,
    ended: &Result<SendOutcome<Response>>,
) {
    let resolver = |action| call.note(TxnMeasure::Resolver(action));
    match command {
        Command::CheckTxnStatus(_) => resolver("query_txn_status"),
        Command::CheckSecondaryLocks(_) => resolver("query_check_secondary_locks"),
        Command::ResolveLock(request) => {
            resolver("query_resolve_locks");
            if !request.keys.is_empty() {
                resolver("query_resolve_lock_lite");
            }
        }
        Command::BatchGet(_) => call.note(TxnMeasure::BatchGet(batch_get_result(ended))),
        _ => {}
    }

    let Ok(SendOutcome::Response(response)) = ended else {
        return;
    };
    let has_conflict = |errors: &[KeyError]| errors.iter().any(|error| error.conflict.is_some());
    match (command, response) {
        (_, Response::CheckTxnStatus(status)) if status.error.is_none() => {
            match (status.lock_ttl, status.commit_version) {
                (0, 0) => resolver("query_txn_status_rolled_back"),
                (0, _) => resolver("query_txn_status_committed"),
                _ => {}
            }
        }
        (Command::Prewrite(request), Response::Prewrite(response))
            if request.try_one_pc
                && response.errors.is_empty()
                && response.one_pc_commit_ts == 0 =>
        {
            call.note(TxnMeasure::OnePhaseFallback);
        }
        // A commit's conflict is counted when it ends, since the client detects some itself.
        (_, Response::PessimisticLock(response)) if has_conflict(&response.errors) => {
            call.note(TxnMeasure::WriteConflict);
        }
        (_, Response::Flush(response)) if has_conflict(&response.errors) => {
            call.note(TxnMeasure::WriteConflict);
        }
        _ => {}
    }
}

fn batch_get_result(ended: &Result<SendOutcome<Response>>) -> &'static str {
    match ended {
        Ok(SendOutcome::Response(Response::BatchGet(response))) => {
            let of_keys = response.pairs.iter().find_map(|pair| pair.error.as_ref());
            match response.error.as_ref().or(of_keys) {
                None => "ok",
                Some(error) if error.locked.is_some() => "lock_error",
                Some(_) => "other_error",
            }
        }
        Ok(SendOutcome::Relocate(_)) => "region_error",
        Ok(SendOutcome::Response(_)) | Err(_) => "other_error",
    }
}

/// Records the progress of a range task until it is dropped.
pub(super) struct RangeTaskMeter<'a> {
    io: &'a Io<'a>,
    task: &'static str,
    completed: AtomicUsize,
    /// The time at which the last part was started.
    started: Mutex<Option<Instant>>,
}

impl<'a> RangeTaskMeter<'a> {
    pub(super) fn new(io: &'a Io<'a>, task: &'static str) -> Self {
        RangeTaskMeter {
            io,
            task,
            completed: AtomicUsize::new(0),
            started: Mutex::new(None),
        }
    }

    /// Runs the lookup of the next part, and records the time since the previous lookup. That is
    /// the wait for a free slot: a part is looked up only while fewer than the limit are running.
    pub(super) async fn next_part<T>(&self, lookup: impl Future<Output = T>) -> T {
        let started = *self.started.lock();
        if let Some(started) = started {
            let task = self.task;
            let time = self.io.now().since(started);
            self.io.note(AdminMeasure::RangeTaskWait { task, time });
        }
        let part = lookup.await;
        *self.started.lock() = Some(self.io.now());
        part
    }

    /// Runs the work for a part with this number of regions.
    pub(super) async fn part(
        &self,
        regions: usize,
        work: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let ended = work.await;
        let failed = if ended.is_ok() { 0 } else { regions };
        let added = regions - failed;
        let completed = self.completed.fetch_add(added, Ordering::Relaxed) + added;
        self.note(completed, failed);
        ended
    }

    fn note(&self, completed: usize, failed: usize) {
        let task = self.task;
        self.io.note(AdminMeasure::RangeTask {
            task,
            completed,
            failed,
        });
    }
}

impl Drop for RangeTaskMeter<'_> {
    fn drop(&mut self) {
        self.note(0, 0);
    }
}
