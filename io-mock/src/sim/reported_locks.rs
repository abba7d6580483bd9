//! The locks that stores have reported to clients. An error that blames a lock must name one of
//! them.

use std::collections::BTreeMap;

use bytes::Bytes;
use tikv_core::driver::Instant;
use tikv_core::wire::Response;
use tikv_core::{Key, Timestamp};
use tikv_proto::kvrpcpb::write_conflict::Reason;
use tikv_proto::kvrpcpb::{KeyError, KvPair, LockInfo};

/// For each lock holder and stored key, the time of the last report.
#[derive(Debug, Default)]
pub(crate) struct ReportedLocks(BTreeMap<u64, BTreeMap<Bytes, Instant>>);

impl ReportedLocks {
    /// Notes the locks in a response that arrives at a client.
    pub(crate) fn on_response(&mut self, now: Instant, response: &Response) {
        let (errors, error, pairs): (&[KeyError], _, &[KvPair]) = match response {
            Response::Get(it) => (&[], it.error.as_deref(), &[]),
            Response::BatchGet(it) => (&[], it.error.as_deref(), &it.pairs),
            Response::BufferBatchGet(it) => (&[], it.error.as_deref(), &it.pairs),
            Response::Scan(it) => (&[], it.error.as_deref(), &it.pairs),
            Response::Prewrite(it) => (&it.errors, None, &[]),
            Response::PessimisticLock(it) => (&it.errors, None, &[]),
            Response::Flush(it) => (&it.errors, None, &[]),
            Response::ScanLock(it) => {
                return it.locks.iter().for_each(|lock| self.add(now, lock));
            }
            _ => return,
        };
        let of_pairs = pairs.iter().filter_map(|pair| pair.error.as_deref());
        for error in errors.iter().chain(error).chain(of_pairs) {
            if let Some(lock) = &error.locked {
                self.add(now, lock);
            }
            // A read that checks for newer versions gets a lock as a conflict. So does a lock
            // request that has waited, if the holder has rolled back.
            if let Some(conflict) = &error.conflict
                && matches!(
                    conflict.reason(),
                    Reason::RcCheckTs | Reason::PessimisticRetry
                )
                && conflict.conflict_commit_ts == 0
            {
                let keys = self.0.entry(conflict.conflict_ts).or_default();
                keys.insert(conflict.key.clone(), now);
            }
        }
    }

    fn add(&mut self, now: Instant, lock: &LockInfo) {
        for holder in lock.shared_lock_infos.iter().chain([lock]) {
            let keys = self.0.entry(holder.lock_version).or_default();
            keys.insert(lock.key.clone(), now);
        }
    }

    /// The time of the last report of a lock. `key` has no prefix of a keyspace.
    #[cfg_attr(not(feature = "workloads"), allow(dead_code))]
    pub(crate) fn last_report(&self, key: &Key, holder: Timestamp) -> Option<Instant> {
        let keys = self.0.get(&holder.as_u64())?.iter();
        let reports = keys.filter(|(stored, _)| stored.ends_with(key));
        reports.map(|(_, at)| *at).max()
    }
}
