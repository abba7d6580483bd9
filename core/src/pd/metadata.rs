//! Single values of PD's metadata, for the client's own use.

use std::sync::Arc;

use bytes::Bytes;
use tikv_proto::meta_storagepb::{GetRequest, PutRequest};

use super::PdClient;
use crate::base::Result;
use crate::call::Call;

impl PdClient {
    /// A value of PD's metadata; empty if there is none.
    pub(crate) async fn metadata(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        key: impl Into<Bytes>,
    ) -> Result<Bytes> {
        let request = GetRequest {
            key: key.into(),
            ..Default::default()
        };
        let found = self.request(call, request).await?.kvs.into_iter().next();
        Ok(found.map(|it| it.value).unwrap_or_default())
    }

    /// Writes a value, and returns the one before it; empty if there was none. After a lost
    /// response, that may be the value itself.
    pub(crate) async fn replace_metadata(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        key: Bytes,
        value: Bytes,
    ) -> Result<Bytes> {
        let request = PutRequest {
            key,
            value,
            prev_kv: true,
            ..Default::default()
        };
        let replaced = self.request(call, request).await?.prev_kv;
        Ok(replaced.map(|it| it.value).unwrap_or_default())
    }
}
