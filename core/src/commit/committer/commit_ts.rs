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
    /// Fetches the timestamp for the commit of the primary, and runs the application's check. If a
    /// store has rejected an earlier timestamp, this backs off first, or fails if the commit
    /// validates its reads.
    pub(super) async fn next_commit_ts(
        &self,
        retries: &mut Call<'_>,
        above: Timestamp,
    ) -> Result<CommitEvent> {
        plant!(boxed(planted::next_commit_ts(self, retries, above)).await);
        // `above` is the start timestamp at first, and the lock's `min_commit_ts` after a
        // rejection.
        let was_rejected = above > self.start_ts;
        if was_rejected {
            if self.validation.is_some() {
                // The reads are valid only at the timestamp that was rejected.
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
            retries.back_off(BackoffKind::CommitTsLag, cause).await?;
        }

        let commit_ts = self.enter_second_phase(retries, above).await?;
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

    /// Records that only the primary can commit the transaction now, and fetches a timestamp.
    async fn enter_second_phase(&self, call: &Call<'_>, above: Timestamp) -> Result<Timestamp> {
        if !self.point.has_lost_prewrites() {
            self.point.decide_by_primary();
            return self.commit_ts(call, above).await;
        }

        // After GC, TiKV does not report that a lost prewrite has committed this transaction.
        let mut call = call.step(self.timestamp_budget_ms());
        let checked = self.input.safe_point_check().verify(&call).await;
        checked.map_err(|error| undetermined(self.start_ts, Timestamp::ZERO, error))?;
        // Only now is it certain that no prewrite has committed the transaction.
        self.point.decide_by_primary();
        self.timestamp_above(&mut call, above, None).await
    }

    /// Checks the safe point, and fetches a new timestamp above `above`.
    pub(super) async fn commit_ts(&self, call: &Call<'_>, above: Timestamp) -> Result<Timestamp> {
        let mut call = call.step(self.timestamp_budget_ms());

        // After GC, TiKV does not report a conflict with a newer commit, such as a deletion.
        let check = self.input.safe_point_check();
        let mut prefetched = None;
        if check.may_wait(call.now()) {
            prefetched = Some(check.verify_beside_timestamp(&mut call).await?);
        }
        self.timestamp_above(&mut call, above, prefetched).await
    }

    /// The backoff budget for a timestamp, which covers the allowed lag of PD's clock.
    fn timestamp_budget_ms(&self) -> u32 {
        let max_lag = self.input.commit_after.max_lag.as_millis();
        budget::TSO_MS.max(u32::try_from(max_lag).unwrap_or(u32::MAX))
    }

    /// Fetches timestamps until one is above `above`. Fails if the transaction is too old.
    ///
    /// If another client has read at a future version, a store may require a timestamp that PD has
    /// not reached yet. This then waits for PD's clock.
    async fn timestamp_above(
        &self,
        call: &mut Call<'_>,
        above: Timestamp,
        mut prefetched: Option<Timestamp>,
    ) -> Result<Timestamp> {
        let commit_after = self.input.commit_after;
        // The locks require a commit timestamp above `for_update_ts`, which may be ahead of PD.
        let above = above
            .max(commit_after.commit_ts)
            .max(self.input.for_update_ts);
        let mut lag = LagWait::new(call.io());
        loop {
            let ts = match prefetched.take() {
                Some(ts) => ts,
                None => self.input.cluster.oracle.timestamp(call).await?,
            };
            lag.on_timestamp(ts > above);
            commit_after.check_lag(ts)?;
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
            timer.stop(call, Measure::CommitTimestampLag);
            waited?;
        }
    }
}
