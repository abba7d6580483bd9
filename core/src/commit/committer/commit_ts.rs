//! Fetches a commit timestamp from PD, and checks that the transaction may commit at it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::{Committer, planted};
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Result, Timestamp, boxed};
use crate::call::Call;
use crate::commit::measure::LagWait;
use crate::commit::phase::{CommitEvent, undetermined};
use crate::commit::prewrite::check_age;
use crate::commit::validation;
use crate::plant;
use crate::telemetry::metrics::Measure;

impl Committer {
    /// As [`commit_ts`](Self::commit_ts), after a backoff if a store rejected an earlier one.
    pub(super) async fn next_commit_ts(
        &self,
        rounds: &mut Call<'_>,
        above: Timestamp,
    ) -> Result<CommitEvent> {
        plant!(boxed(planted::next_commit_ts(self, rounds, above)).await);
        let was_rejected = above > self.start_ts;
        if was_rejected {
            if self.validation.is_some() {
                // Its reads are valid only at the timestamp that was rejected.
                let primary = self.input.mutations.primary_key();
                return Err(validation::read_changed(
                    &self.input,
                    primary,
                    Timestamp::ZERO,
                ));
            }
            let message = format!("the commit timestamp must be above {above}");
            let cause = Error::Aborted {
                message: message.into(),
            };
            rounds.back_off(BackoffKind::CommitTsLag, cause).await?;
        }

        let commit_ts = self.commit_ts(rounds, above).await?;
        self.run_commit_check(commit_ts)?;
        Ok(match self.validation {
            Some(_) => CommitEvent::CommitTsToValidate(commit_ts),
            None => CommitEvent::CommitTs(commit_ts),
        })
    }

    /// Calls the application's check of the highest possible commit timestamp.
    pub(super) fn run_commit_check(&self, commit_ts: Timestamp) -> Result<()> {
        let check = self.input.check.as_ref();
        // A panic would end this task, and leave the locks until they expire.
        let checked = catch_unwind(AssertUnwindSafe(|| {
            check.map_or(Ok(()), |check| check(commit_ts))
        }));
        checked.unwrap_or_else(|payload| Err(Error::panicked(&*payload)))
    }

    /// A new timestamp above `above`, if the transaction is not too old for one.
    ///
    /// If another client has read at a future version, a store may require a timestamp that PD has
    /// not reached yet. This then waits for PD's clock.
    pub(super) async fn commit_ts(&self, call: &Call<'_>, above: Timestamp) -> Result<Timestamp> {
        let max_lag = self.input.commit_after.max_lag.as_millis();
        let max_lag = u32::try_from(max_lag).unwrap_or(u32::MAX);
        let mut call = call.step(budget::TSO_MS.max(max_lag));

        // After GC, TiKV reports neither a conflict with a newer commit, such as a deletion, nor
        // that a lost prewrite has committed this transaction.
        let check = self.input.safe_point_check();
        let has_lost_prewrites = self.point.has_lost_prewrites();
        if has_lost_prewrites {
            let checked = check.verify(&call).await;
            checked.map_err(|error| undetermined(self.start_ts, Timestamp::ZERO, error))?;
        }
        // Only now is it certain that no prewrite has committed the transaction.
        self.point.decide_by_primary();
        let mut prefetched = None;
        if !has_lost_prewrites && check.may_wait(call.now()) {
            prefetched = Some(check.verify_beside_timestamp(&mut call).await?);
        }

        let after = self.input.commit_after;
        // The locks require a commit timestamp above `for_update_ts`, which may be ahead of PD.
        let above = above.max(after.commit_ts).max(self.input.for_update_ts);
        let mut lag = LagWait::new(call.io());
        loop {
            let ts = match prefetched.take() {
                Some(ts) => ts,
                None => self.input.cluster.oracle.timestamp(&mut call).await?,
            };
            lag.on_timestamp(ts > above);
            after.check_lag(ts)?;
            let age_ms = ts.physical_ms().saturating_sub(self.start_ts.physical_ms());
            check_age(Duration::from_millis(age_ms), &call.config().txn)?;
            if ts > above {
                return Ok(ts);
            }

            call.options()
                .update_stats(|it| it.commit.note_lag(ts, above));
            let cause = Error::CommitTsLag {
                commit_ts: ts,
                wanted: above,
            };
            let timer = call.timer();
            let waited = call.back_off(BackoffKind::CommitTsLag, cause).await;
            timer.stop(&call, Measure::CommitTimestampLag);
            waited?;
        }
    }
}
