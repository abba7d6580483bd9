//! Requests to PD for the addresses, labels and states of stores.

use std::sync::Arc;

use tikv_proto::{metapb, pdpb};

use super::{PdClient, is_final};
use crate::base::error::server_text::ServerText;
use crate::base::{Error, Result};
use crate::call::Call;

impl PdClient {
    /// A store, `None` if it was removed.
    pub(crate) async fn store(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        store_id: u64,
    ) -> Result<Option<metapb::Store>> {
        let request = pdpb::GetStoreRequest {
            store_id,
            ..Default::default()
        };
        let is_permanent =
            |error: &Error| is_final(error) || ServerText::StoreMissing.is_in_error(error);
        match self.request_until(call, request, is_permanent).await {
            Ok(reply) => Ok(reply.store.map(|store| *store)),
            Err(error) if ServerText::StoreMissing.is_in_error(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Every store that has not been removed.
    pub(crate) async fn stores(
        self: &Arc<Self>,
        call: &mut Call<'_>,
    ) -> Result<Vec<metapb::Store>> {
        Ok(self.request(call, all_stores()).await?.stores)
    }

    /// As [`stores`](Self::stores), with one request that is not repeated.
    pub(crate) async fn stores_once(
        self: &Arc<Self>,
        call: &mut Call<'_>,
    ) -> Result<Vec<metapb::Store>> {
        Ok(self.call_once(call, all_stores()).await?.stores)
    }
}

fn all_stores() -> pdpb::GetAllStoresRequest {
    pdpb::GetAllStoresRequest {
        exclude_tombstone_stores: true,
        ..Default::default()
    }
}
