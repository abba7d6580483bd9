//! Finds the keys that other transactions hold, so that a scan can skip them without a lock request
//! for each. The transactions that need a status check are checked together.
//!
//! `ScanLock` also lists the pessimistic locks that a leader keeps in memory. The list is only a
//! hint: it lacks transactions that began after its `max_version`, and a store refuses the request
//! while it writes an async or one-phase commit in the range.

use std::collections::BTreeSet;
use std::time::Duration;

use tikv_proto::kvrpcpb;

use super::batch::CALLER;
use super::locks::TxnLocks;
use crate::base::{Instant, Key, Mutex};
use crate::call::Call;
use crate::dispatch::{
    FanOutMetrics, FanOutPolicy, KeyWork, RequestKind, SendOptions, fan_out, key_of,
};
use crate::txn::lock::TxnLock;

/// The maximum number of locks per response. Keys without a row may have locks too.
const LOCKS_MAX: u32 = 1024;

impl TxnLocks {
    /// Adds the keys that other transactions hold to `held`. Searches the range from the first to
    /// the last of `keys`, which are sorted. Requests that fail add nothing.
    pub(crate) async fn list_held(
        &self,
        call: &mut Call<'_>,
        keys: &[Key],
        held: &Mutex<BTreeSet<Key>>,
    ) {
        // The store raises its `max_ts` to `max_version`, so that must come from PD.
        let Ok(max_version) = self.cluster().oracle.low_resolution(call).await else {
            return;
        };
        let io = call.io();
        let services = &self.services;
        let unchecked = Mutex::new(Vec::new());
        let work = KeyWork {
            items: keys,
            key: key_of,
            weight: |_| 0,
            options: SendOptions::new(RequestKind::Scan),
            request: |batch: Vec<&Key>| kvrpcpb::ScanLockRequest {
                max_version: max_version.as_u64(),
                start_key: batch[0].as_bytes().clone(),
                end_key: batch[batch.len() - 1].next().into_bytes(),
                limit: LOCKS_MAX,
                ..Default::default()
            },
            on_response: |_, response: kvrpcpb::ScanLockResponse| {
                for locks in response.locks.into_iter().map(TxnLock::expand) {
                    // A shared lock has several holders, all on the same key.
                    let lock = &locks[0];
                    let now = io.now();
                    // The scan waits for the lock of a recent async commit, so it is not listed.
                    let is_fresh = lock.use_async_commit && services.awaits(io, lock.min_commit_ts);
                    if self.is_held(lock, now) {
                        held.lock().insert(lock.key.clone());
                    } else if !is_fresh && locks.iter().all(|it| it.txn != self.start_ts) {
                        unchecked.lock().extend(locks);
                    }
                }
                Ok(())
            },
        };
        let mut policy = FanOutPolicy::new(usize::MAX, call.config().txn.commit_concurrency);
        policy.continue_on_error = true;
        policy.metrics = FanOutMetrics::Off;
        let items = (0..keys.len()).collect();
        let _ = fan_out(self.cluster(), call, &work, items, policy).await;

        let to_check = std::mem::take(&mut *unchecked.lock());
        let check = services.resolver.resolve(call, CALLER, to_check.clone());
        let live_txns = check.await.unwrap_or_default().live;
        let live_locks = to_check
            .into_iter()
            .filter(|lock| live_txns.contains(&lock.txn));
        held.lock().extend(live_locks.map(|lock| lock.key));
    }

    /// Whether a lock is another transaction's, and may be skipped without a status check.
    pub(super) fn is_held(&self, lock: &TxnLock, now: Instant) -> bool {
        let age = self.cluster().oracle.age_of(lock.txn, now);
        lock.txn != self.start_ts && is_presumed_alive(lock, age)
    }
}

/// Whether the holder of a lock, a transaction of this age, counts as running. Only an exclusive
/// pessimistic lock qualifies: the holder of a prewrite lock may have committed already, and a
/// shared lock may also be the caller's.
fn is_presumed_alive(lock: &TxnLock, age: Duration) -> bool {
    lock.op == kvrpcpb::Op::PessimisticLock && age < Duration::from_millis(lock.ttl_ms)
}

#[cfg(test)]
mod tests {
    use kvrpcpb::Op;

    use super::*;

    #[test]
    fn only_an_unexpired_exclusive_pessimistic_lock_needs_no_status_check() {
        for (op, lock_ttl, age_ms, expected) in [
            (Op::PessimisticLock, 100, 99, true),
            (Op::PessimisticLock, 100, 100, false),
            (Op::PessimisticLock, 0, 0, false),
            (Op::SharedPessimisticLock, 100, 0, false),
            (Op::SharedLock, 100, 0, false),
            (Op::Put, 100, 0, false),
            (Op::Lock, 100, 0, false),
        ] {
            let lock = TxnLock::from(kvrpcpb::LockInfo {
                lock_type: op.into(),
                lock_ttl,
                ..Default::default()
            });
            let found = is_presumed_alive(&lock, Duration::from_millis(age_ms));
            assert_eq!(found, expected, "{op:?} {lock_ttl} {age_ms}");
        }
    }
}
