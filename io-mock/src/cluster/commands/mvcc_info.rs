//! MvccGetByKey and MvccGetByStartTs, which return all versions of a key for debugging.

use crate::cluster::ClusterState;
use crate::cluster::key::Key;
use crate::cluster::mvcc::mvcc_info;
use crate::cluster::types::Access;
use crate::cluster::types::StoreId;
use tikv_proto::kvrpcpb::{
    MvccGetByKeyRequest, MvccGetByKeyResponse, MvccGetByStartTsRequest, MvccGetByStartTsResponse,
};

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Returns the lock and all versions of a key.
    pub fn mvcc_get_by_key(
        &mut self,
        _now_ms: u64,
        store: StoreId,
        request: MvccGetByKeyRequest,
    ) -> MvccGetByKeyResponse {
        let context = request.context.clone().unwrap_or_default();
        let key = Key::encode(&request.key);
        let result = self
            .read_index_unversioned(store, &context)
            .and_then(|()| self.check_region(store, &context, Access::Read(None)))
            .map(|region| {
                let reader = self.reader(store, region);
                match reader.contains(key.encoded()) {
                    true => Ok(mvcc_info::info(&reader, &key)),
                    false => Err(reader.outside(key.encoded())),
                }
            });
        match result {
            Ok(Ok(info)) => MvccGetByKeyResponse {
                info: Some(Box::new(info)),
                ..MvccGetByKeyResponse::default()
            },
            Ok(Err(error)) => MvccGetByKeyResponse {
                error,
                ..MvccGetByKeyResponse::default()
            },
            Err(error) => MvccGetByKeyResponse {
                region_error: Some(error),
                ..MvccGetByKeyResponse::default()
            },
        }
    }

    /// Returns the first key of the region that a transaction has written.
    pub fn mvcc_get_by_start_ts(
        &mut self,
        _now_ms: u64,
        store: StoreId,
        request: MvccGetByStartTsRequest,
    ) -> MvccGetByStartTsResponse {
        let context = request.context.clone().unwrap_or_default();
        let ready = self.read_index_unversioned(store, &context);
        let access = Access::Read(None);
        let region = match ready.and_then(|()| self.check_region(store, &context, access)) {
            Ok(region) => region,
            Err(error) => {
                return MvccGetByStartTsResponse {
                    region_error: Some(error),
                    ..MvccGetByStartTsResponse::default()
                };
            }
        };
        let (start, end) = (&region.meta.start_key, &region.meta.end_key);
        let histories = self.engine_of(store, start).histories(start, end);
        let found = histories.into_iter().find(|(_, history)| {
            history
                .from(u64::MAX)
                .any(|(_, write)| write.start_ts == request.start_ts)
        });
        match found {
            Some((key, _)) => MvccGetByStartTsResponse {
                key: key.decode(),
                info: Some(Box::new(mvcc_info::info(&self.reader(store, region), key))),
                ..MvccGetByStartTsResponse::default()
            },
            None => MvccGetByStartTsResponse {
                info: Some(Default::default()),
                ..MvccGetByStartTsResponse::default()
            },
        }
    }
}
