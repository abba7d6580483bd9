//! RawGet, RawBatchGet and RawGetKeyTtl.

use tikv_proto::kvrpcpb::{
    KvPair, RawBatchGetRequest, RawBatchGetResponse, RawGetKeyTtlRequest, RawGetKeyTtlResponse,
    RawGetRequest, RawGetResponse,
};

use super::encoding::{answer, pairs};
use crate::cluster::ClusterState;
use crate::cluster::error::CommandError;
use crate::cluster::mvcc::error::MvccError;
use crate::cluster::types::StoreId;

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Reads one key.
    pub fn raw_get(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: RawGetRequest,
    ) -> RawGetResponse {
        answer(self.try_raw_get(now_ms, store, &request))
    }

    fn try_raw_get(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &RawGetRequest,
    ) -> Result<RawGetResponse, CommandError> {
        let context = request.context.clone().unwrap_or_default();
        self.raw_check(&context, "raw_get")
            .keys([request.key.as_ref()])?;
        self.read_index_for_raw(store, &context)?;
        let region = self.raw_region(store, &context)?;
        let format = self.raw_encoding();
        let cf = format.cf(&request.cf)?;
        let found = self.raw_live(now_ms, store, region, cf, &format.encode_key(&request.key))?;
        Ok(RawGetResponse {
            not_found: found.is_none(),
            value: found.map(|found| found.value.clone()).unwrap_or_default(),
            ..RawGetResponse::default()
        })
    }

    /// Reads several keys. Keys without a value are left out.
    pub fn raw_batch_get(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: RawBatchGetRequest,
    ) -> RawBatchGetResponse {
        let (region_error, pairs) = pairs(self.try_raw_batch_get(now_ms, store, &request));
        RawBatchGetResponse {
            region_error,
            pairs,
        }
    }

    fn try_raw_batch_get(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &RawBatchGetRequest,
    ) -> Result<Vec<KvPair>, CommandError> {
        let context = request.context.clone().unwrap_or_default();
        self.raw_check(&context, "raw_batch_get")
            .keys(request.keys.iter().map(AsRef::as_ref))?;
        self.read_index_for_raw(store, &context)?;
        let region = self.raw_region(store, &context)?;
        let format = self.raw_encoding();
        let cf = format.cf(&request.cf)?;
        let mut pairs = Vec::new();
        for key in &request.keys {
            match self.raw_live(now_ms, store, region, cf, &format.encode_key(key)) {
                Ok(None) => {}
                Ok(Some(found)) => pairs.push(KvPair {
                    key: key.clone(),
                    value: found.value.clone(),
                    ..KvPair::default()
                }),
                Err(failure) => {
                    let (_, error) = failure.split();
                    pairs.push(KvPair {
                        error,
                        ..KvPair::default()
                    });
                }
            }
        }
        Ok(pairs)
    }

    /// Returns the TTL of a key in seconds; 0 means that it does not expire.
    pub fn raw_get_key_ttl(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: RawGetKeyTtlRequest,
    ) -> RawGetKeyTtlResponse {
        answer(self.try_raw_ttl(now_ms, store, &request))
    }

    fn try_raw_ttl(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &RawGetKeyTtlRequest,
    ) -> Result<RawGetKeyTtlResponse, CommandError> {
        let context = request.context.clone().unwrap_or_default();
        self.raw_check(&context, "raw_get_key_ttl")
            .keys([request.key.as_ref()])?;
        self.read_index_for_raw(store, &context)?;
        let region = self.raw_region(store, &context)?;
        let format = self.raw_encoding();
        let cf = format.cf(&request.cf)?;
        if !format.has_ttl() {
            return Err(CommandError::Key(MvccError::would_panic(
                "a store without TTL was asked for one",
            )));
        }
        let stored = format.encode_key(&request.key);
        self.raw_live(now_ms, store, region, cf, &stored)?;
        let found = self.engine_of(store, &stored).raw(cf, &stored);
        let left = found.and_then(|value| match value.expires_at {
            // As in TiKV, a tombstone counts as a value without a TTL here.
            0 => Some(0),
            at => at.checked_sub(now_ms / 1000).filter(|&left| left > 0),
        });
        Ok(RawGetKeyTtlResponse {
            not_found: left.is_none(),
            ttl: left.unwrap_or_default(),
            ..RawGetKeyTtlResponse::default()
        })
    }
}
