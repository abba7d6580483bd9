//! [`Fault::UndeterminedCommit`]: the request that decides a commit gets `StaleCommand`, as from a
//! leader that has stepped down during the write. Its retries get `FlashbackInProgress`, which a
//! client does not retry.
//!
//! An outage has the same effect on a call without a timeout, but only after 80 s. That would also
//! fail other calls and the time limits of tests, and with them the tests of correct programs.

use tikv_core::wire::{Command, Response};
use tikv_proto::kvrpcpb::{CommitRole, PrewriteRequest};

use super::state::{CommitEffect, DecidingStep};
use crate::by_key;
use crate::cluster::region::errors::{flashback_in_progress, stale_command};
use crate::request;
use crate::sim::client_id::ClientId;
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::SimState;
use crate::sim::trace::coverage::CoveragePoint;
use crate::sim::trace::describe::RequestRef;

/// The error for a request of a commit that is to end as undetermined.
pub(crate) enum InjectedError {
    /// The request is not executed.
    Refusal(Response),
    /// The request is executed, and this replaces its response.
    Replacement(Response),
}

impl SimState {
    /// The error for a request if the fault has hit its commit, or hits it now.
    pub(crate) fn error_for_commit(
        &mut self,
        client: ClientId,
        asked: RequestRef<'_>,
    ) -> Option<InjectedError> {
        let fault = Fault::UndeterminedCommit;
        self.config.faults.intensity(fault)?;
        let (step, primary) = match asked.command {
            Command::Prewrite(it) => (DecidingStep::Prewrite, &it.primary_lock),
            Command::Commit(it) if it.commit_role() == CommitRole::Primary => {
                (DecidingStep::CommitOfPrimary, &it.primary_key)
            }
            _ => return None,
        };
        let start_ts = asked.transaction()?;
        let reply = |error| request::region_error_reply(asked.command, error);
        if self.faults.refused_steps.contains(&(start_ts, step)) {
            let error = flashback_in_progress(asked.context?.region_id, start_ts);
            return reply(error).map(InjectedError::Refusal);
        }

        // If another request is still needed, the client knows that nothing is committed, and
        // would return the error of the flashback.
        let is_last = match asked.command {
            Command::Prewrite(prewrite) => self.would_commit(prewrite),
            _ => true,
        };
        if !is_last || by_key::commit_ts_of(&self.cluster, primary, start_ts).is_some() {
            return None;
        }
        let drawn = self.fault_events.draw(self.now, fault, |rng| rng.bool())?;
        let is_applied = match self.faults.forced_commit_effect {
            None => drawn,
            Some(CommitEffect::Applied) => true,
            Some(CommitEffect::NotApplied) => false,
            Some(CommitEffect::Unaffected) => return None,
        };

        self.faults.refused_steps.insert((start_ts, step));
        self.recorder.hit(CoveragePoint::CommitWithoutResult);
        let name = self.processes.name_of(client);
        let key = self.key_format().show(primary);
        let effect = if is_applied { "applied" } else { "not applied" };
        self.describing_fault("", |state| {
            state.log(|| format!("the commit of {key} by {name} is {effect}, and gets no result"));
        });
        let error = reply(stale_command())?;
        Some(if is_applied {
            InjectedError::Replacement(error)
        } else {
            InjectedError::Refusal(error)
        })
    }

    /// Whether a transaction is committed if this prewrite succeeds.
    fn would_commit(&self, prewrite: &PrewriteRequest) -> bool {
        if prewrite.try_one_pc || !prewrite.use_async_commit {
            return prewrite.try_one_pc;
        }
        let lock_of = |key: &[u8]| by_key::async_lock(&self.cluster, key, prewrite.start_version);
        let writes = |key: &[u8]| prewrite.mutations.iter().any(|it| it.key == key);
        let secondaries = match lock_of(&prewrite.primary_lock) {
            Some(primary) => &primary.secondaries,
            None if writes(&prewrite.primary_lock) => &prewrite.secondaries,
            None => return false,
        };
        let mut keys = secondaries.iter();
        keys.all(|key| writes(key) || lock_of(key).is_some())
    }
}
