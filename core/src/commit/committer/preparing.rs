//! The steps before the first prewrite: the choice of the commit mode, and of the timestamps and
//! the TTL that the locks carry.

use std::sync::atomic::Ordering::Release;
use std::time::Duration;

use super::Committer;
use crate::backoff::budget;
use crate::base::{Error, Feature, Instant, Result, Timestamp, boxed};
use crate::call::Call;
use crate::cluster::LookupKey;
use crate::cluster::TxnAge;
use crate::commit::mode::{AllowedModes, Exclusions};
use crate::commit::mutation::Mutations;
use crate::commit::prewrite::{PrewriteParams, check_age};
use crate::commit::validation;
use crate::dispatch::presplit;
use crate::telemetry::metrics::Measure;
use crate::txn::lock::heartbeat::PrimaryLock;
use crate::txn::lock::ttl::lock_ttl_ms;
use crate::wire::command::has_shared_lock;

/// The result of a commit's preparation.
pub(super) struct PrewritePlan {
    pub(super) params: PrewriteParams,
    /// The modes that the prewrites request.
    pub(super) modes: AllowedModes,
    /// The modes before the application's commit check. The result reports fallbacks from these.
    pub(super) chosen_modes: AllowedModes,
    made_at: Instant,
    /// The age of the transaction at `made_at`.
    txn_age: TxnAge,
}

/// The first heartbeat of a commit.
pub(super) struct FirstHeartbeat {
    /// The lock to keep alive.
    pub(super) primary: PrimaryLock,
    pub(super) due: Instant,
}

impl Committer {
    /// Runs all steps before the prewrites. It writes no locks.
    pub(super) async fn prepare(&self, call: &Call<'_>) -> Result<PrewritePlan> {
        let cluster = &self.input.cluster;
        let items = self.input.mutations.items();
        if has_shared_lock(items) {
            // Checked for the whole commit, so that it fails before any batch is sent.
            boxed(cluster.stores.require(call, Feature::SharedLocks)).await?;
        }
        if self.input.flushed.is_none() {
            presplit(cluster, call, items, |item| &item.key, Mutations::weight).await;
        }

        let modes = self.choose_modes(call).await;
        let min_commit_ts = self.min_commit_ts(call, modes).await?;

        // The plan is made after all waits, because they would otherwise use up the lock TTL and
        // the safe window.
        let mut plan = self.plan_prewrites(call, modes, min_commit_ts);
        if modes.by_prewrites() {
            self.allow_commit_by_prewrites(&mut plan, call.config().txn.safe_window)?;
        }
        Ok(plan)
    }

    /// The modes in which the prewrites may commit the transaction.
    async fn choose_modes(&self, call: &Call<'_>) -> AllowedModes {
        let mutations = &self.input.mutations;
        let config = &call.config().txn;
        let exclusions = Exclusions {
            is_pipelined: self.input.flushed.is_some(),
            has_refuted_assertion: self.refuted_assertion().is_some(),
            validates_reads: self.validation.is_some(),
            has_early_token: self.input.has_token && self.input.ignores_rollbacks(),
        };
        let mut modes = AllowedModes::of(mutations, self.input.modes, exclusions, config);
        if modes.one_phase
            && !modes.async_commit
            && let [first, .., last] = mutations.items()
        {
            // Several regions rule out one-phase commit, and its early timestamp would be wasted.
            let first_key = first.key.clone().into();
            let mut step = call.step(budget::PREWRITE_MS);
            let regions = &self.input.cluster.regions;
            let lookup = regions.locate(&mut step, LookupKey::At(&first_key));
            modes.one_phase = lookup.await.is_ok_and(|region| region.contains(&last.key));
        }
        modes
    }

    /// The `min_commit_ts` of the prewrites.
    async fn min_commit_ts(&self, call: &Call<'_>, modes: AllowedModes) -> Result<Timestamp> {
        let lowest = self.start_ts.max(self.input.for_update_ts).next();
        if modes.by_prewrites() {
            Ok(lowest.max(self.before_commit_by_prewrites(call).await?))
        } else if self.validation.is_some() {
            Ok(validation::min_commit_ts(lowest))
        } else if self.input.control.is_some() {
            // As in `tikv-client`, readers wait. One that pushed the commit would hide it from the
            // readers that began before it, and those could then overwrite the commit.
            Ok(Timestamp::ZERO)
        } else {
            Ok(lowest)
        }
    }

    /// Runs the checks that would be too late after the prewrites. Returns `min_commit_ts`.
    ///
    /// Unless causal consistency suffices, `min_commit_ts` comes from a new timestamp, so that
    /// every commit that was already visible or acknowledged is ordered before this one.
    async fn before_commit_by_prewrites(&self, call: &Call<'_>) -> Result<Timestamp> {
        let oracle = &self.input.cluster.oracle;
        let for_update_ts = self.input.for_update_ts;
        if !self.input.needs_timestamp() {
            self.input.safe_point_check().verify(call).await?;
            let age = oracle.min_age_of(self.start_ts, call.now());
            check_age(age.unwrap_or_default(), &call.config().txn)?;
            // `for_update_ts` may be a calculated commit timestamp. One above that is the next
            // spaced timestamp, at which a transaction may have begun: see `rollback_records`.
            return Ok(if for_update_ts > self.start_ts {
                oracle.newest().next()
            } else {
                self.start_ts.next()
            });
        }

        let timer = call.timer();
        let latest = self.commit_ts(call, self.start_ts.max(for_update_ts)).await;
        timer.stop(call, |time| {
            call.options()
                .update_stats(|it| it.commit.get_latest_ts += time);
            Measure::CommitTimestamp(time)
        });
        Ok(latest?.next())
    }

    fn plan_prewrites(
        &self,
        call: &Call<'_>,
        modes: AllowedModes,
        min_commit_ts: Timestamp,
    ) -> PrewritePlan {
        let input = &self.input;
        let now = call.io().now();
        let txn_age = input
            .cluster
            .oracle
            .txn_age(self.start_ts, input.began, now);
        let params = PrewriteParams {
            start_ts: self.start_ts,
            for_update_ts: input.for_update_ts,
            // TiKV counts a TTL from the start timestamp, so it includes the transaction's age.
            lock_ttl_ms: lock_ttl_ms(
                input.mutations.size(),
                txn_age.at_most,
                call.config().txn.lock_ttl,
            ),
            min_commit_ts,
            max_commit_ts: Timestamp::ZERO,
            assertion_level: input.assertion_level,
        };
        PrewritePlan {
            params,
            modes,
            chosen_modes: modes,
            made_at: now,
            txn_age,
        }
    }

    /// Lets the prewrites commit the transaction during the next `window`.
    ///
    /// TiKV calculates their commit timestamp, so the application can only check its upper bound.
    /// If the application rejects the bound, the plan falls back to two-phase commit, which checks
    /// the exact timestamp. Only a panic of the check is an error.
    fn allow_commit_by_prewrites(&self, plan: &mut PrewritePlan, window: Duration) -> Result<()> {
        let limited = plan
            .params
            .with_safe_window(self.age_for_safe_window(plan), window);
        match self.run_commit_check(limited.max_commit_ts) {
            Ok(()) => {
                plan.params = limited;
                self.max_commit_ts
                    .store(limited.max_commit_ts.as_u64(), Release);
                self.point.decide_by_prewrites(self.input.mutations.len());
            }
            Err(panicked @ Error::Panicked { .. }) => return Err(panicked),
            Err(_) => plan.modes = AllowedModes::NONE,
        }
        Ok(())
    }

    /// The age of the transaction at which its safe window begins.
    ///
    /// If a rollback record may not stop a prewrite, a forced rollback waits for one window by PD's
    /// clock instead. After an election, that clock stands still for seconds. So such a window begins
    /// at a timestamp that PD has granted, and not at an estimate.
    fn age_for_safe_window(&self, plan: &PrewritePlan) -> Duration {
        if !self.input.ignores_rollbacks() {
            return plan.txn_age.at_least;
        }
        let newest_ms = self.input.cluster.oracle.newest().physical_ms();
        Duration::from_millis(newest_ms.saturating_sub(self.start_ts.physical_ms()))
    }

    /// Plans the first heartbeat, so that it is sent before the primary lock can expire.
    pub(super) fn first_heartbeat(&self, call: &Call<'_>, plan: &PrewritePlan) -> FirstHeartbeat {
        let config = &call.config().txn;
        let is_flushed = self.input.flushed.is_some();
        let half_ttl = config.lock_ttl / 2;
        let ttl = Duration::from_millis(plan.params.lock_ttl_ms);
        let ttl_left = ttl.saturating_sub(plan.txn_age.at_most);
        let delay = if is_flushed {
            Duration::ZERO
        } else if self.input.is_pessimistic() {
            // Until its prewrite, the primary's pessimistic lock may have only half its TTL left.
            ttl_left.min(half_ttl) / 2
        } else {
            ttl_left / 2
        };

        let max_life = if is_flushed {
            config.max_pipelined_lock_ttl
        } else {
            config.max_lock_ttl
        };
        // When the heartbeat is due, a flushed lock has at least half its TTL left. Any other lock
        // has used half of its remaining time, so another `delay` is left.
        let margin = if is_flushed { half_ttl } else { delay };
        let primary = PrimaryLock {
            key: self.input.mutations.primary_key(),
            start_ts: self.start_ts,
            is_locked: is_flushed,
            raises_min_commit_ts: false,
            max_life,
            margin,
        };
        let due = plan.made_at + delay;
        FirstHeartbeat { primary, due }
    }
}
