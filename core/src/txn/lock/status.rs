//! The status of a lock holder, and the cache of final statuses.
//! (client-go: `txnlock.TxnStatus`, `LockResolver.getResolved`)

use std::collections::VecDeque;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use tikv_proto::kvrpcpb::{Action, CheckTxnStatusResponse};

use super::TxnLock;
use crate::base::{Error, Result, Timestamp};

/// The status of the transaction that holds a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LockHolderStatus {
    /// Committed; final.
    Committed(Timestamp),
    /// Rolled back; final.
    RolledBack,
    /// Its primary holds a lock that has not expired.
    Alive {
        /// The TTL of the primary lock, in milliseconds.
        ttl_ms: u64,
        /// Whether it can only commit after the reader's timestamp, so that the reader may ignore
        /// its locks.
        pushed: bool,
        /// The lock on the primary.
        primary: Option<Box<TxnLock>>,
    },
    /// No outcome was found; never cached. Either the transaction's pessimistic primary lock is
    /// gone, and it may choose another primary. Or it is an async commit whose keys have neither
    /// locks nor records, which GC may have collected.
    Unknown,
}

impl LockHolderStatus {
    /// Interprets the action, TTL and commit version in the response of the primary's store.
    pub(crate) fn from_reply(reply: CheckTxnStatusResponse) -> Result<LockHolderStatus> {
        let action = Action::try_from(reply.action).map_err(|_| {
            Error::protocol(format!("unknown action {} of CheckTxnStatus", reply.action))
        })?;
        if reply.commit_version > 0 {
            return Ok(LockHolderStatus::Committed(reply.commit_version.into()));
        }
        Ok(match (action, reply.lock_ttl) {
            (Action::NoAction | Action::MinCommitTsPushed, ttl_ms) if ttl_ms > 0 => {
                LockHolderStatus::Alive {
                    ttl_ms,
                    pushed: action == Action::MinCommitTsPushed,
                    primary: reply.lock_info.map(|info| Box::new(TxnLock::from(*info))),
                }
            }
            (
                Action::NoAction
                | Action::MinCommitTsPushed
                | Action::LockNotExistRollback
                | Action::TtlExpireRollback,
                _,
            ) => LockHolderStatus::RolledBack,
            (Action::LockNotExistDoNothing | Action::TtlExpirePessimisticRollback, _) => {
                LockHolderStatus::Unknown
            }
        })
    }
}

/// The number of cached statuses (client-go: `resolvedCacheSize`).
const CACHE_SIZE: usize = 2048;

/// The statuses of ended transactions. The oldest is evicted first.
#[derive(Default)]
pub(crate) struct StatusCache {
    ended: HashMap<Timestamp, LockHolderStatus, FixedState>,
    order: VecDeque<Timestamp>,
}

impl StatusCache {
    pub(crate) fn get(&self, txn: Timestamp) -> Option<&LockHolderStatus> {
        self.ended.get(&txn)
    }

    /// Caches a status if it is final.
    ///
    /// # Errors
    ///
    /// A different outcome is cached. That violates the protocol, unless GC has removed a record.
    pub(crate) fn put(&mut self, txn: Timestamp, status: &LockHolderStatus) -> Result<()> {
        if let LockHolderStatus::Alive { .. } | LockHolderStatus::Unknown = status {
            return Ok(());
        }
        if let Some(cached) = self.ended.get(&txn) {
            if cached == status {
                return Ok(());
            }
            return Err(Error::protocol(format!(
                "TiKV reported transaction {txn} first as {cached:?}, then as {status:?}"
            )));
        }
        if self.order.len() == CACHE_SIZE
            && let Some(oldest) = self.order.pop_front()
        {
            self.ended.remove(&oldest);
        }
        self.order.push_back(txn);
        self.ended.insert(txn, status.clone());
        Ok(())
    }

    /// As [`put`](Self::put), for a transaction below the GC safe point. Returns its outcome.
    ///
    /// TiKV reports a rollback once GC has removed the commit record, so a commit overrules one.
    pub(crate) fn put_collected(
        &mut self,
        txn: Timestamp,
        status: LockHolderStatus,
    ) -> Result<LockHolderStatus> {
        match (self.ended.get_mut(&txn), &status) {
            (Some(cached), LockHolderStatus::RolledBack) => return Ok(cached.clone()),
            (Some(cached @ LockHolderStatus::RolledBack), LockHolderStatus::Committed(_)) => {
                *cached = status.clone();
            }
            _ => self.put(txn, &status)?,
        }
        Ok(status)
    }
}

#[cfg(test)]
mod tests {
    use super::LockHolderStatus::{Alive, Committed, RolledBack, Unknown};
    use super::*;
    use tikv_proto::kvrpcpb::LockInfo;

    #[test]
    fn each_check_txn_status_response_maps_to_a_status() {
        use Action::*;
        let alive = |pushed| Alive {
            ttl_ms: 9,
            pushed,
            primary: None,
        };
        for (action, ttl, commit, expected) in [
            (NoAction, 0, 7, Committed(7.into())),
            (NoAction, 0, 0, RolledBack),
            (NoAction, 9, 0, alive(false)),
            (MinCommitTsPushed, 9, 0, alive(true)),
            (TtlExpireRollback, 0, 0, RolledBack),
            (LockNotExistRollback, 0, 0, RolledBack),
            (LockNotExistDoNothing, 0, 0, Unknown),
            (TtlExpirePessimisticRollback, 0, 0, Unknown),
        ] {
            let reply = CheckTxnStatusResponse {
                action: action.into(),
                lock_ttl: ttl,
                commit_version: commit,
                ..Default::default()
            };
            assert_eq!(
                LockHolderStatus::from_reply(reply),
                Ok(expected),
                "{action:?} {ttl} {commit}"
            );
        }
        let reply = CheckTxnStatusResponse {
            action: 77,
            ..Default::default()
        };
        assert!(matches!(
            LockHolderStatus::from_reply(reply),
            Err(Error::Protocol { .. })
        ));
    }

    #[test]
    fn the_status_of_a_live_transaction_includes_its_primary_lock() {
        let reply = CheckTxnStatusResponse {
            lock_ttl: 9,
            lock_info: Some(Box::new(LockInfo {
                lock_version: 5,
                ..Default::default()
            })),
            ..Default::default()
        };
        let Ok(Alive { primary, .. }) = LockHolderStatus::from_reply(reply) else {
            panic!("not alive");
        };
        assert_eq!(primary.unwrap().txn, Timestamp::from(5));
    }

    #[test]
    fn the_cache_keeps_a_limited_number_of_final_statuses() {
        let mut cache = StatusCache::default();
        let committed = |ts: u64| Committed(ts.into());
        assert_eq!(cache.put(1.into(), &Unknown), Ok(()));
        assert_eq!(cache.get(1.into()), None);
        for n in 0..=CACHE_SIZE as u64 {
            assert_eq!(cache.put(n.into(), &committed(n + 1)), Ok(()));
            // Learning it again does not make it younger.
            assert_eq!(cache.put(0.into(), &committed(1)), Ok(()));
        }
        assert_eq!(cache.ended.len(), CACHE_SIZE);
        assert!(cache.get((CACHE_SIZE as u64).into()).is_some());
    }

    #[test]
    fn below_the_safe_point_a_commit_overrules_a_rollback() {
        let at = |ts: u64| Committed(ts.into());
        for (first, second, outcome) in [
            (at(9), RolledBack, Some(at(9))),
            (RolledBack, at(9), Some(at(9))),
            (at(9), at(8), None),
        ] {
            let mut cache = StatusCache::default();
            assert_eq!(cache.put(1.into(), &first), Ok(()));
            assert_eq!(cache.put_collected(1.into(), second).ok(), outcome);
            assert_eq!(cache.get(1.into()), Some(&at(9)));
        }
    }

    #[test]
    fn a_status_that_contradicts_the_cache_is_a_protocol_error() {
        let mut cache = StatusCache::default();
        let ended = Committed(9.into());
        assert_eq!(cache.put(1.into(), &ended), Ok(()));
        for other in [RolledBack, Committed(8.into())] {
            let refused = cache.put(1.into(), &other);
            assert!(matches!(refused, Err(Error::Protocol { .. })), "{other:?}");
        }
        assert_eq!(cache.get(1.into()), Some(&ended));
    }
}
