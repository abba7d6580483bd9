//! Checks that no call waits for a lock to expire, in runs without faults.
//!
//! There, a client keeps the locks of a running transaction alive and removes those of an ended
//! one. So no other transaction finds a lock expired, with two exceptions: a commit that waits for
//! another lock may let its own locks expire, and GC takes the locks of old transactions. The owner
//! must still clean up afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use tikv_core::driver::Instant;
use tikv_core::wire::{Command, Response};
use tikv_core::{Key, Timestamp};
use tikv_proto::kvrpcpb::{Action, KeyError};

use crate::check::{CheckResult, GroundTruth, Violation};
use crate::cluster::ClusterState;
use crate::sim::client_id::ClientId;

/// The transactions of a run, as the stores have seen them.
#[derive(Debug)]
pub(crate) struct LockExpiry {
    /// The longest time from a request that finds a lock to the one that asks for its status.
    margin: Duration,
    transactions: BTreeMap<u64, Locker>,
}

/// A transaction that has sent a request for locks.
#[derive(Debug)]
struct Locker {
    client: ClientId,
    last_request: Instant,
    /// Whether it may let its locks expire.
    may_expire: bool,
    /// When its primary lock was first found expired, although it had to be kept alive.
    expired: Option<Instant>,
    /// When another transaction last gave up waiting for it.
    given_up: Option<Instant>,
}

impl LockExpiry {
    #[cfg_attr(not(feature = "workloads"), allow(dead_code))]
    pub(crate) fn new(margin: Duration) -> Self {
        LockExpiry {
            margin,
            transactions: BTreeMap::new(),
        }
    }

    /// Notes a request that a store has executed. `response` is `None` while it waits for a lock.
    /// `has_lock` returns whether the transaction of a start timestamp has any lock left.
    pub(crate) fn on_served(
        &mut self,
        (now, now_ms): (Instant, u64),
        client: ClientId,
        command: &Command,
        response: Option<&Response>,
        has_lock: impl FnOnce(u64) -> bool,
    ) {
        if let (Command::CheckTxnStatus(check), Some(Response::CheckTxnStatus(status))) =
            (command, response)
            && let Some(locker) = self.transactions.get_mut(&check.lock_ts)
        {
            // Only GC ends a transaction before its locks expire.
            if check.current_ts == u64::MAX {
                locker.may_expire = true;
                return;
            }
            let expires_ms = (check.lock_ts >> 18).saturating_add(status.lock_ttl);
            let (is_expired, is_missing) = match status.action() {
                Action::TtlExpireRollback | Action::TtlExpirePessimisticRollback => (true, false),
                Action::LockNotExistRollback | Action::LockNotExistDoNothing => (false, true),
                // A store never rolls back an async commit by its primary lock.
                _ => (status.lock_ttl > 0 && expires_ms < now_ms, false),
            };
            if is_expired && !locker.may_expire {
                locker.expired.get_or_insert(now);
            }
            // A commit that has given way polls the status until the holder ends, without meeting
            // the lock again. So it can find the primary missing long after a complete rollback.
            if is_expired || (is_missing && has_lock(check.lock_ts)) {
                locker.given_up = Some(now);
            }
            return;
        }
        let (start_ts, takes_locks) = match command {
            Command::PessimisticLock(request) => (request.start_version, true),
            Command::Prewrite(request) => (request.start_version, true),
            Command::Flush(request) => (request.start_ts, true),
            Command::TxnHeartBeat(request) => (request.start_version, false),
            Command::Commit(request) => (request.start_version, false),
            Command::BatchRollback(request) => (request.start_version, false),
            Command::PessimisticRollback(request) => (request.start_version, false),
            Command::ResolveLock(request) => (request.start_version, false),
            _ => return,
        };
        if takes_locks {
            self.transactions.entry(start_ts).or_insert(Locker {
                client,
                last_request: now,
                may_expire: false,
                expired: None,
                given_up: None,
            });
        }
        let locker = self.transactions.get_mut(&start_ts);
        if let Some(locker) = locker.filter(|locker| locker.client == client) {
            locker.last_request = now;
            let is_lock = |error: &KeyError| error.locked.is_some();
            locker.may_expire |= matches!(response, Some(Response::Prewrite(reply))
                if reply.errors.iter().any(is_lock));
        }
    }

    /// The first violation. Call it when all transactions have ended.
    #[cfg_attr(not(feature = "workloads"), allow(dead_code))]
    pub(crate) fn result(&self) -> CheckResult {
        for (start_ts, locker) in &self.transactions {
            let is_abandoned = |at: &Instant| locker.last_request + self.margin < *at;
            if let Some(at) = locker.expired.or(locker.given_up.filter(is_abandoned)) {
                let detail = format!(
                    "a lock of transaction {start_ts} of {} was found expired at {} ms, in a run \
                     without faults; its last request came at {} ms",
                    locker.client,
                    at.as_millis(),
                    locker.last_request.as_millis()
                );
                return Err(Violation::new("waited for a lock to expire", detail));
            }
        }
        Ok(())
    }
}

/// The locked keys with the start timestamps of their transactions, also those in the memory of
/// leaders.
pub(crate) fn held_locks(cluster: &ClusterState) -> Vec<(Key, Timestamp)> {
    let stored = GroundTruth::locks_of(cluster).into_iter();
    let regions = cluster.regions().iter();
    let in_memory = regions.flat_map(|region| region.memory_locks.iter());
    let in_memory = in_memory.map(|(key, lock)| (key.decode().into(), lock.start_ts.into()));
    let stored = stored.map(|lock| (lock.key, lock.start_ts));
    stored.chain(in_memory).collect()
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb;

    use super::*;

    const START_TS: u64 = 1 << 18;

    /// The owner prewrites at 0 s, and another client checks the status at 10 s.
    fn passes(was_blocked: bool, action: Action, rollback_secs: Option<u64>) -> bool {
        let has_lock = |_| rollback_secs.is_none_or(|secs| secs > 10);
        let at = |secs: u64| (Instant::from_millis(secs * 1_000), secs * 1_000);
        let mut expiry = LockExpiry::new(Duration::from_secs(1));
        let prewrite = kvrpcpb::PrewriteRequest {
            start_version: START_TS,
            ..Default::default()
        };
        let locked = KeyError {
            locked: Some(Default::default()),
            ..Default::default()
        };
        let reply = Response::Prewrite(kvrpcpb::PrewriteResponse {
            errors: was_blocked.then_some(locked).into_iter().collect(),
            ..Default::default()
        });
        expiry.on_served(at(0), ClientId(1), &prewrite.into(), Some(&reply), has_lock);
        let check = kvrpcpb::CheckTxnStatusRequest {
            lock_ts: START_TS,
            ..Default::default()
        };
        let status = Response::CheckTxnStatus(kvrpcpb::CheckTxnStatusResponse {
            action: action.into(),
            ..Default::default()
        });
        expiry.on_served(at(10), ClientId(2), &check.into(), Some(&status), has_lock);
        if let Some(secs) = rollback_secs {
            let rollback = kvrpcpb::BatchRollbackRequest {
                start_version: START_TS,
                ..Default::default()
            };
            expiry.on_served(at(secs), ClientId(1), &rollback.into(), None, has_lock);
        }
        expiry.result().is_ok()
    }

    #[test]
    fn only_a_blocked_commit_that_cleans_up_may_let_its_lock_expire() {
        assert!(passes(false, Action::NoAction, None));
        assert!(!passes(false, Action::TtlExpireRollback, Some(11)));
        assert!(!passes(true, Action::TtlExpireRollback, None));
        assert!(passes(true, Action::TtlExpireRollback, Some(11)));
    }

    #[test]
    fn a_status_check_long_after_a_complete_rollback_is_no_violation() {
        assert!(passes(false, Action::LockNotExistDoNothing, Some(5)));
    }

    #[test]
    fn a_lock_without_its_primary_must_be_about_to_be_removed() {
        assert!(passes(false, Action::LockNotExistDoNothing, Some(11)));
        assert!(!passes(false, Action::LockNotExistDoNothing, None));
    }
}
