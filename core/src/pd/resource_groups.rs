//! Resource groups in PD: their settings, and the request units that it grants. (PD Go client:
//! `resource_manager_client.go`)

use std::sync::Arc;

use tikv_proto::resource_manager::{
    DeleteResourceGroupRequest, KeyspaceIdValue, ListResourceGroupsRequest,
    PutResourceGroupRequest, ResourceGroup, TokenBucketResponse, TokenBucketsRequest,
    keyspace_id_value,
};

use super::{PdClient, read};
use crate::base::Result;
use crate::base::error::server_text::ServerText;
use crate::call::Call;
use crate::wire::Command;

/// The group that always exists.
pub(crate) const DEFAULT_GROUP: &str = "default";

impl PdClient {
    /// The scope of the groups: each keyspace has its own, and so has the cluster without one.
    fn group_scope(&self) -> Option<KeyspaceIdValue> {
        self.keyspace.get().map(|found| KeyspaceIdValue {
            keyspace: Some(keyspace_id_value::Keyspace::Value(found.id)),
        })
    }

    /// All groups, with their settings.
    pub(crate) async fn resource_groups(
        self: &Arc<Self>,
        call: &mut Call<'_>,
    ) -> Result<Vec<ResourceGroup>> {
        Ok(self.request(call, self.list_request()).await?.groups)
    }

    /// As [`resource_groups`](Self::resource_groups), after a check of PD's cluster. The periodic
    /// refresh skips the check, since it would double its requests.
    pub(crate) async fn checked_resource_groups(
        self: &Arc<Self>,
        call: &mut Call<'_>,
    ) -> Result<Vec<ResourceGroup>> {
        let response = self.send_checked(call, self.list_request().into()).await?;
        Ok(read::<ListResourceGroupsRequest>(response)?.groups)
    }

    fn list_request(&self) -> ListResourceGroupsRequest {
        ListResourceGroupsRequest {
            keyspace_id: self.group_scope(),
            ..Default::default()
        }
    }

    /// Changes a group, or adds it.
    pub(crate) async fn put_resource_group(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        mut group: ResourceGroup,
    ) -> Result<()> {
        group.keyspace_id = self.group_scope();
        let request = PutResourceGroupRequest {
            group: Some(Box::new(group)),
        };
        // Adding a group that exists would reset its consumption.
        let modify = Command::ModifyResourceGroup(request.clone());
        match self.send_checked(call, modify).await {
            Err(error) if ServerText::GroupMissing.is_in_error(&error) => {
                let add = Command::AddResourceGroup(request);
                self.send_checked(call, add).await.map(drop)
            }
            modified => modified.map(drop),
        }
    }

    /// Deletes a group, if there is one of that name.
    pub(crate) async fn delete_resource_group(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        name: &str,
    ) -> Result<()> {
        let request = DeleteResourceGroupRequest {
            resource_group_name: name.to_owned(),
            keyspace_id: self.group_scope(),
        };
        match self.send_checked(call, request.into()).await {
            // PD reports `default` as missing, too, until a keyspace has other groups.
            Err(error) if ServerText::GroupMissing.is_in_error(&error) && name != DEFAULT_GROUP => {
                Ok(())
            }
            deleted => deleted.map(drop),
        }
    }

    /// Reports the consumption of groups, and gets tokens for them. One request, which is not
    /// repeated.
    pub(crate) async fn token_buckets(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        mut request: TokenBucketsRequest,
    ) -> Result<Vec<TokenBucketResponse>> {
        for wanted in &mut request.requests {
            wanted.keyspace_id = self.group_scope();
        }
        Ok(self.call_once(call, request).await?.responses)
    }
}
