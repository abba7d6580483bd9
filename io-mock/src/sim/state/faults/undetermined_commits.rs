//! [`Fault::UndeterminedCommit`]: each request of one commit gets `StaleCommand`, as from a leader
//! that has stepped down during the write.
//!
//! A call without a timeout retries for up to 80 s. An outage of that length would also fail all
//! other calls, and with them the tests of correct programs. So only the commit is affected, and
//! only until its call ends.

use std::time::Duration;

use tikv_core::driver::Instant;
use tikv_core::wire::{Command, Response};
use tikv_proto::kvrpcpb::CommitRole;

use super::state::{StuckCommit, StuckOutcome};
use crate::by_key;
use crate::cluster::region::errors::stale_command;
use crate::request;
use crate::sim::client_id::ClientId;
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::SimState;
use crate::sim::trace::coverage::CoveragePoint;

/// Longer than the backoff budget of a commit.
const STUCK_DURATION_MAX: Duration = Duration::from_secs(100);

/// The error for a request of a stuck commit.
pub(crate) enum StuckResponse {
    /// The request is not executed.
    Refusal(Response),
    /// The request is executed, and this replaces its response.
    Replacement(Response),
}

impl SimState {
    /// The error for a request if its commit is stuck, or gets stuck now.
    pub(crate) fn stuck_response(
        &mut self,
        client: ClientId,
        command: &Command,
    ) -> Option<StuckResponse> {
        let start_ts = match command {
            Command::Prewrite(request) => request.start_version,
            Command::Commit(request) => request.start_version,
            Command::TxnHeartBeat(request) => request.start_version,
            _ => return None,
        };
        let commit = match self.faults.stuck_commits.get(start_ts, self.now) {
            Some(commit) => commit,
            None => self.draw_stuck_commit(client, start_ts, command)?,
        };
        let error = request::region_error_reply(command, stale_command())?;
        // Without heartbeats its locks expire, so other transactions wait no longer than in an
        // outage.
        if commit.is_applied && !matches!(command, Command::TxnHeartBeat(_)) {
            Some(StuckResponse::Replacement(error))
        } else {
            Some(StuckResponse::Refusal(error))
        }
    }

    /// Draws whether a commit gets stuck, if this request may decide it.
    fn draw_stuck_commit(
        &mut self,
        client: ClientId,
        start_ts: u64,
        command: &Command,
    ) -> Option<StuckCommit> {
        let primary = match command {
            Command::Prewrite(it) if it.use_async_commit || it.try_one_pc => &it.primary_lock,
            Command::Commit(it) if it.commit_role() == CommitRole::Primary => &it.primary_key,
            _ => return None,
        };
        let fault = Fault::UndeterminedCommit;
        if self.config.faults.intensity(fault).is_none()
            || by_key::commit_ts_of(&self.cluster, primary, start_ts).is_some()
        {
            return None;
        }
        let drawn = self.fault_events.draw(self.now, fault, |rng| rng.bool())?;
        let is_applied = match self.faults.stuck_commits.forced {
            None => drawn,
            Some(StuckOutcome::Applied) => true,
            Some(StuckOutcome::NotApplied) => false,
            Some(StuckOutcome::NotStuck) => return None,
        };

        let commit = StuckCommit {
            is_applied,
            until: self.end_of_stuck_commit(start_ts),
        };
        self.faults.stuck_commits.insert(start_ts, commit);
        self.recorder.hit(CoveragePoint::CommitStuck);
        let name = self.processes.name_of(client);
        let key = self.key_format().show(primary);
        let effect = if is_applied { "applied" } else { "not applied" };
        self.describing_fault("", |state| {
            state.log(|| format!("the commit of {key} by {name} is {effect}, and gets no result"));
        });
        Some(commit)
    }

    /// The latest end of the fault. It outlasts the others only for a call whose end releases it.
    fn end_of_stuck_commit(&self, start_ts: u64) -> Instant {
        let log = self.call_log.as_ref();
        let is_awaited = log.is_some_and(|log| log.is_committing(start_ts));
        if self.faults.stuck_commits.may_outlast_fault_phase && is_awaited {
            return self.faults.phase_end.max(self.now + STUCK_DURATION_MAX);
        }
        self.faults.phase_end
    }
}
