//! ScanLock: lists the locks of a range.

use tikv_proto::kvrpcpb::{LockInfo, RequestOrigin, ScanLockRequest, ScanLockResponse};

use crate::cluster::ClusterState;
use crate::cluster::error::CommandError;
use crate::cluster::key;
use crate::cluster::key::Key;
use crate::cluster::mvcc::error::MvccError;
use crate::cluster::types::Access;
use crate::cluster::types::StoreId;
use crate::cluster::version::Feature;

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Lists the locks of a range with a start version up to `max_version`.
    pub fn kv_scan_lock(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: ScanLockRequest,
    ) -> ScanLockResponse {
        match self.try_scan_lock(now_ms, store, &request) {
            Ok(locks) => ScanLockResponse {
                locks,
                ..ScanLockResponse::default()
            },
            Err(failure) => {
                let (region_error, error) = failure.split();
                ScanLockResponse {
                    region_error,
                    error,
                    ..ScanLockResponse::default()
                }
            }
        }
    }

    fn try_scan_lock(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &ScanLockRequest,
    ) -> Result<Vec<LockInfo>, CommandError> {
        let context = request.context.clone().unwrap_or_default();
        let start = key::encode_bound(&request.start_key);
        let end = key::encode_bound(&request.end_key);
        self.refresh_max_ts(now_ms, store);
        if let Some(served) = self.stores.get_mut(&store) {
            if context.request_origin() == RequestOrigin::TiDb {
                served.max_ts.raise(request.max_version)?;
            } else {
                served.max_ts.raise_exact(request.max_version)?;
            }
            let from = Key::from_encoded(start.clone());
            for (key, lock) in served.memory_locks.range(from..) {
                if !end.is_empty() && *key.encoded() >= end {
                    break;
                }
                if lock.start_ts <= request.max_version {
                    return Err(MvccError::KeyIsLocked(Box::new(lock.info(key.decode()))).into());
                }
            }
        }
        let region = self.check_region(store, &context, Access::ReadLeader)?;
        if !start.is_empty() {
            self.reader(store, region).check_seek(&start)?;
        }
        let (locks, _) =
            self.reader(store, region)
                .scan_locks(&start, &end, request.limit as usize, |lock| {
                    lock.start_ts <= request.max_version
                });
        // A leader stores its in-memory locks before the region changes, and has both copies then.
        let is_changing = region.transferring || region.splitting || region.merging;
        let may_repeat = !self.store_has(store, Feature::UniqueScannedLocks);
        let mut listed = Vec::with_capacity(locks.len());
        for (key, lock) in locks {
            listed.push(lock.info(key.decode()));
            if may_repeat
                && let Some(copy) = region.memory_locks.get(&key)
                && copy.start_ts <= request.max_version
                && (is_changing || self.engine.lock(&key).is_some())
            {
                listed.push(copy.info(key.decode()));
            }
        }
        if request.limit > 0 {
            listed.truncate(request.limit as usize);
        }
        Ok(listed)
    }
}
