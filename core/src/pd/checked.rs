//! Sends the application's own requests to PD. Refuses those for which PD would report success,
//! although it ignores a field, misreads a name, or belongs to another cluster.

use std::sync::Arc;

use tikv_proto::resource_manager::{KeyspaceIdValue, ListResourceGroupsRequest};

use super::PdClient;
use super::path_names::{check_names, refusal_for_8_5};
use crate::base::{Feature, Result, boxed};
use crate::call::Call;
use crate::wire::support::unsupported_by_pd;
use crate::wire::{Command, Response};

impl PdClient {
    /// Sends any request to the leader, until it responds or the budget is used up.
    ///
    /// # Errors
    ///
    /// Also [`Error::Unsupported`](crate::Error::Unsupported), if the leader ignores a field of the
    /// request, and [`Error::InvalidArgument`](crate::Error::InvalidArgument) if it would misread a
    /// name.
    pub(crate) async fn send_checked(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        command: Command,
    ) -> Result<Response> {
        check_names(&command)?;
        if let Command::QueryRegion(query) = command {
            return boxed(self.query_region(call, query))
                .await
                .map(Response::QueryRegion);
        }
        retry_on_leader!(self, call, |leader| self.send_checked_at(
            call,
            &leader,
            command.clone()
        ))
    }

    async fn send_checked_at(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        leader: &Arc<str>,
        command: Command,
    ) -> Result<Response> {
        self.confirm_cluster_for(call, leader, &command).await?;
        // PD does not report its version, but 8.5 lacks this method.
        if let Some(refusal) = refusal_for_8_5(&command)
            && self.gc_state_if_supported(call, leader).await?.is_none()
        {
            return Err(refusal);
        }
        if let Some(keyspace) = keyspace_of_changed_group(&command) {
            // A PD with groups for each keyspace always lists the group `default`, with its
            // keyspace.
            let request = ListResourceGroupsRequest {
                keyspace_id: Some(keyspace),
                ..Default::default()
            };
            let groups = self.call_member(call, leader, request).await?.groups;
            if groups.iter().all(|group| group.keyspace_id.is_none()) {
                return Err(unsupported_by_pd(Feature::KeyspaceResourceGroups, leader));
            }
        }
        let wants_range = matches!(&command, Command::AllocId(request) if request.count > 1);
        match self.call_member(call, leader, command).await? {
            Response::AllocId(response) if wants_range && response.count == 0 => {
                Err(unsupported_by_pd(Feature::IdRanges, leader))
            }
            response => Ok(response),
        }
    }
}

fn keyspace_of_changed_group(command: &Command) -> Option<KeyspaceIdValue> {
    match command {
        Command::AddResourceGroup(request) | Command::ModifyResourceGroup(request) => {
            request.group.as_ref()?.keyspace_id
        }
        Command::DeleteResourceGroup(request) => request.keyspace_id,
        _ => None,
    }
}
