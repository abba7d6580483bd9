//! The steps of a commit that waits for another transaction's lock. `lock_wait` has the rules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Committer;
use crate::backoff::budget;
use crate::base::{Instant, Key, Result, Why};
use crate::call::Call;
use crate::commit::lock_wait::WaitingCommit;
use crate::commit::mode::AllowedModes;
use crate::driver::Endpoint;
use crate::plant;
use crate::task::{join_all, until};
use crate::txn::lock::TxnLock;
use crate::txn::lock::status::LockHolderStatus;
use crate::txn::lock::verdict::LockCaller;
use crate::txn::unattended;

impl Committer {
    /// The properties of this commit that decide how it waits for locks.
    pub(super) fn as_waiting_commit(&self, call: &Call<'_>, modes: AllowedModes) -> WaitingCommit {
        let timeout = unattended::progress_timeout(call.config());
        WaitingCommit {
            start_ts: self.start_ts,
            progress_timeout: self.abandoned.is_set().then_some(timeout),
            is_pessimistic: self.input.is_pessimistic(),
            yields_to_locks: self.input.yields_to_locks,
            blocks_readers: modes.async_commit || self.validation.is_some(),
            bytes: self.input.mutations.size(),
        }
    }

    /// Waits until the holder of a lock has ended. If the transaction were retried earlier, its
    /// commit would meet the same lock and give up again.
    pub(super) async fn wait_until_gone(&self, call: &Call<'_>, lock: TxnLock) -> Result<()> {
        let mut call = call.step(budget::PREWRITE_MS);
        let start_ts = self.start_ts;
        let resolver = &self.input.resolver;
        let caller = LockCaller::Writer { start_ts };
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

    /// Fails if the commit must not wait any longer for `lock`, which has blocked it from the time
    /// `since`. May ask the stores for waiters, and may suspend the heartbeats.
    pub(super) async fn on_blocked(
        &self,
        call: &Call<'_>,
        modes: AllowedModes,
        lock: &TxnLock,
        since: Instant,
    ) -> Result<()> {
        let commit = self.as_waiting_commit(call, modes);
        let waits = &self.lock_waits;
        let check_interval =
            waits
                .lock()
                .begin_check_for_waiters(commit, lock.kind, since, call.now());
        if let Some(interval) = check_interval
            && self.has_waiters(call, interval, since).await
        {
            waits.lock().may_be_in_cycle = true;
        }
        waits.lock().on_blocked(commit, lock, since, call.now())
    }

    /// Whether a store lists a transaction that waits for one of this commit's locks. Failures are
    /// ignored: the next check repeats the request, and at worst the locks expire.
    async fn has_waiters(&self, call: &Call<'_>, age_max: Duration, since: Instant) -> bool {
        plant!(IgnoreWaiters => false);
        let waiters = &self.input.cluster.lock_waiters;
        let asks_followers = call.now() >= since + ASK_FOLLOWERS_AFTER;
        let has_waiter = async |(id, store): (u64, AskedStore)| {
            let deadline = (!store.is_leader).then(|| call.now() + FOLLOWER_WAIT_MAX);
            let lookup = waiters.exist(call, (id, store.endpoint), self.start_ts, age_max);
            until(call.io(), deadline, Why::Response, lookup).await == Ok(true)
        };
        let stores = self.stores_of_keys().into_iter();
        let asked = stores.filter(|(_, store)| store.is_leader || asks_followers);
        join_all(asked.map(has_waiter)).await.contains(&true)
    }

    /// The stores that have the cached regions of the commit's keys, by their id.
    fn stores_of_keys(&self) -> BTreeMap<u64, AskedStore> {
        let regions = &self.input.cluster.regions;
        let mut rest = self.input.mutations.items();
        let mut stores = BTreeMap::new();
        while let [first, others @ ..] = rest {
            rest = others;
            let Some(region) = regions.cached(&Key::from(first.key.clone())) else {
                continue;
            };
            for (index, peer) in region.peers().iter().enumerate() {
                let Some(endpoint) = peer.store.endpoint() else {
                    continue;
                };
                let store = stores.entry(peer.store.id()).or_insert(AskedStore {
                    endpoint,
                    is_leader: false,
                });
                store.is_leader |= index == region.leader_index();
            }
            rest = &rest[rest.partition_point(|item| region.contains(&item.key))..];
        }
        stores
    }
}

/// A store whose list of waiters may concern a commit.
struct AskedStore {
    endpoint: Arc<Endpoint>,
    /// Whether it is the cached leader of one of the commit's regions.
    is_leader: bool,
}

/// The wait after which a commit also asks the followers for their waiters. The commit sends
/// nothing to the regions that it has locked, so it does not learn that one of their leaders has
/// moved.
const ASK_FOLLOWERS_AFTER: Duration = Duration::from_millis(100);
/// The longest wait for the list of a follower, so that a silent one hardly delays the commit.
const FOLLOWER_WAIT_MAX: Duration = Duration::from_millis(100);
