//! Single values of PD's metadata and global configuration, for the client's own use.

use std::sync::Arc;

use bytes::Bytes;
use tikv_proto::meta_storagepb::{GetRequest, PutRequest};
use tikv_proto::pdpb::{
    ErrorType, GlobalConfigItem, LoadGlobalConfigRequest, StoreGlobalConfigRequest,
};

use super::PdClient;
use crate::base::{Error, Result};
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

    /// The value of an item under the default path of the global configuration; empty if there is
    /// none.
    pub(crate) async fn config_item(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        name: &str,
    ) -> Result<Bytes> {
        let request = LoadGlobalConfigRequest {
            names: vec![name.to_owned()],
            ..Default::default()
        };
        let item = self.request(call, request).await?.items.pop();
        let item = item.unwrap_or_default();
        match item.error {
            Some(error) if error.r#type() == ErrorType::Unknown => {
                Err(Error::pd("LoadGlobalConfig", error.message))
            }
            _ => Ok(item.payload),
        }
    }

    /// Writes an item under the default path of the global configuration.
    pub(crate) async fn store_config_item(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        name: &str,
        value: Bytes,
    ) -> Result<()> {
        let item = GlobalConfigItem {
            name: name.to_owned(),
            payload: value,
            ..Default::default()
        };
        let request = StoreGlobalConfigRequest {
            changes: vec![item],
            ..Default::default()
        };
        self.request(call, request).await.map(drop)
    }
}
