//! Checks the cluster of a server before it gets a request whose cluster id PD does not check: over
//! HTTP, and for metadata, global configuration and resource groups.

use std::sync::Arc;

use super::PdClient;
use super::errors::error_from_header;
use crate::backoff::budget;
use crate::base::{Error, Result, Why};
use crate::call::Call;
use crate::wire::Command;

/// Whether a server must give its cluster id before it gets a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IdRequirement {
    Required,
    /// A server that does not give its id passes if it is still the route to the leader.
    Optional,
}

impl PdClient {
    /// Checks the cluster of the server that gets `command` for `leader`, unless PD checks the
    /// cluster id of that command itself.
    pub(super) async fn confirm_cluster_for(
        self: &Arc<Self>,
        call: &Call<'_>,
        leader: &Arc<str>,
        command: &Command,
    ) -> Result<()> {
        if !command.lacks_cluster_check() {
            return Ok(());
        }
        let via = self.forwarder_for(command);
        self.confirm_cluster(
            call,
            via.as_ref().unwrap_or(leader),
            IdRequirement::Required,
        )
        .await
    }

    /// Checks that the server at `url` belongs to the client's cluster. If the server fails the
    /// check, this looks up the leader again before it returns.
    pub(super) async fn confirm_cluster(
        self: &Arc<Self>,
        call: &Call<'_>,
        url: &Arc<str>,
        requirement: IdRequirement,
    ) -> Result<()> {
        if self.confirmation.holds_for(url, call.now()) {
            return Ok(());
        }

        let pd = self.clone();
        let server = url.clone();
        let queries = &self.confirmation.queries;
        let query = queries.join(call.io(), "confirm_cluster", url.clone(), async move |io| {
            let call = Call::new(&io, &pd.call_options, budget::UNLIMITED);
            pd.query_cluster(&call, &server).await?;
            pd.confirmation.record(server, io.began());
            Ok(())
        });
        // Two errors say nothing about the server, and are returned at once: the end of the call's
        // own time, and a shared query that was dropped without a result.
        let waited = call.wait(Why::MemberRefresh, query).await;
        let task_result = waited.map_err(|error| error.or_last(|| self.outage_cause()))?;
        let confirmed = task_result?;
        let Err(error) = confirmed else {
            return Ok(());
        };

        let is_refreshed = self.refresh_for(call).await.is_ok();
        let next_hop = self.forwarder().or_else(|| self.known_leader());
        let is_same_route = next_hop.as_ref() == Some(url);
        match error {
            // The next attempt has another route, so the mismatch must not end the call.
            Error::ClusterIdMismatch { .. } if is_refreshed && !is_same_route => {
                Err(as_not_leader(&error))
            }
            Error::ClusterIdMismatch { .. } => Err(error),
            _ if is_same_route && requirement == IdRequirement::Optional => Ok(()),
            _ => Err(error),
        }
    }

    /// Compares the cluster id of a server with the client's.
    pub(super) async fn query_cluster(&self, call: &Call<'_>, url: &Arc<str>) -> Result<()> {
        let reply = self.member_list(call, url, call.config().pd.timeout).await;
        let header = reply?.header.unwrap_or_default();
        match (self.cluster_id(), header.cluster_id) {
            (_, 0) => Err(error_from_header(
                "GetMembers",
                &header.error.unwrap_or_default(),
            )),
            (expected, got) if got == expected => Ok(()),
            (expected, got) => Err(Error::ClusterIdMismatch {
                expected,
                got,
                from: url.clone(),
            }),
        }
    }
}

/// Converts an error to one that is retried, as the refusal of a follower is.
/// `ServerText::NotLeader` recognizes it by the first words of its message.
fn as_not_leader(error: &Error) -> Error {
    Error::pd("GetMembers", format!("not leader: {error}"))
}
