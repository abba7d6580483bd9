//! The steps of a commit that waits for another transaction's lock. `lock_wait` has the rules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Committer;
use crate::backoff::budget;
use crate::base::{Instant, Key, Result};
use crate::call::Call;
use crate::commit::lock_wait::WaitingCommit;
use crate::commit::mode::AllowedModes;
use crate::driver::Endpoint;
use crate::plant;
use crate::task::join_all;
use crate::txn::lock::TxnLock;
use crate::txn::lock::status::LockHolderStatus;
use crate::txn::lock::verdict::LockCaller;
use crate::txn::unattended;

impl Committer {
    pub(super) fn waiter(&self, call: &Call<'_>, modes: AllowedModes) -> WaitingCommit {
        let timeout = unattended::progress_timeout(call.config());
        WaitingCommit {
            start_ts: self.start_ts,
            progress_timeout: self.abandoned.is_set().then_some(timeout),
            is_pessimistic: self.input.is_pessimistic(),
            blocks_readers: modes.async_commit || self.validation.is_some(),
            bytes: self.input.mutations.size(),
        }
    }

    /// Waits until the holder of a lock has ended. An earlier retry would only give up again.
    pub(super) async fn wait_until_gone(&self, call: &Call<'_>, lock: TxnLock) -> Result<()> {
        let (mut call, start_ts) = (call.step(budget::PREWRITE_MS), self.start_ts);
        let (resolver, caller) = (&self.input.resolver, LockCaller::Writer { start_ts });
        let mut cleared = Vec::new();
        loop {
            resolver
                .wait_for_locks(&mut call, caller, vec![lock.clone()], &mut cleared)
                .await?;
            if !cleared.is_empty() {
                return Ok(());
            }
            // A pessimistic rollback leaves no record, so the resolver would wait for the TTL.
            let status = resolver.current_status(&mut call, &lock).await?;
            if !matches!(
                status,
                LockHolderStatus::Alive {
                    primary: Some(_),
                    ..
                }
            ) {
                return Ok(());
            }
        }
    }

    /// Fails if the commit must not wait any longer for `lock`, which has blocked it `since` then.
    pub(super) async fn on_blocked(
        &self,
        call: &Call<'_>,
        modes: AllowedModes,
        lock: &TxnLock,
        since: Instant,
    ) -> Result<()> {
        let (commit, waits) = (self.waiter(call, modes), &self.lock_waits);
        let due = waits
            .lock()
            .begin_check_for_waiters(commit, lock.kind, since, call.now());
        if let Some(interval) = due
            && self.has_waiters(call, interval).await
        {
            waits.lock().may_be_in_cycle = true;
        }
        waits.lock().on_blocked(commit, lock, since, call.now())
    }

    /// Whether a store lists a transaction that waits for one of this commit's locks. Failures are
    /// ignored: the next check repeats the request, and at worst the locks expire.
    async fn has_waiters(&self, call: &Call<'_>, age_max: Duration) -> bool {
        plant!(IgnoreWaiters => false);
        let waiters = &self.input.cluster.lock_waiters;
        let has_waiter = |store| waiters.exist(call, store, self.start_ts, age_max);
        join_all(self.leaders().into_iter().map(has_waiter))
            .await
            .contains(&true)
    }

    /// The stores that lead the cached regions of the commit's keys, by their id.
    fn leaders(&self) -> BTreeMap<u64, Arc<Endpoint>> {
        let (mut rest, mut stores) = (self.input.mutations.items(), BTreeMap::new());
        while let [first, others @ ..] = rest {
            rest = others;
            if let Some(region) = self
                .input
                .cluster
                .regions
                .cached(&Key::from(first.key.clone()))
            {
                let store = &region.peers()[region.leader_index()].store;
                stores.extend(store.endpoint().map(|endpoint| (store.id(), endpoint)));
                rest = &rest[rest.partition_point(|it| region.contains(&it.key))..];
            }
        }
        stores
    }
}
