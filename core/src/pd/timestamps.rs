//! New timestamps: from PD's leader, or from the timestamp microservice while PD uses that.
//!
//! PD reports which of the two applies, and a server of the microservice reports the primary of the
//! client's keyspace group. Both are queried while connecting, after each failure, and every few
//! seconds: PD forwards requests to the microservice, but only to the default group. (PD Go client:
//! `serviceModeKeeper`, `tsoServiceDiscovery`)

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tikv_proto::tsopb::{
    FindGroupByKeyspaceIdRequest, FindGroupByKeyspaceIdResponse, RequestHeader,
    find_group_by_keyspace_id_request, request_header,
};
use tikv_proto::{pdpb, tsopb};

use super::allocator::Allocator;
use super::client::MEMBER_TIMEOUT;
use super::gc::NULL_KEYSPACE;
use super::{PdClient, is_final, is_unimplemented};
use crate::backoff::{Service, budget};
use crate::base::{
    Advertiser, BackoffKind, Error, Instant, KeyMode, OnDrop, Result, Timestamp, TransportError,
    Why, boxed,
};
use crate::call::Call;
use crate::driver::perform::Reroute;
use crate::driver::{Event, Io, TsoGroup, TsoRequest};
use crate::wire::{Command, Response};

/// A timestamp that PD has granted.
#[derive(Clone, Copy)]
pub(crate) struct GrantedTimestamp {
    pub(crate) ts: Timestamp,
    /// The start of the request that got it.
    pub(crate) requested_at: Instant,
}

impl PdClient {
    /// Looks up the allocator in the background, which saves the first call a round trip. The
    /// client must have entered its keyspace.
    pub(crate) fn warm_up(self: &Arc<Self>, io: &Io<'_>) {
        if self.codec().mode() == KeyMode::Txn {
            // The lookup runs in a task, which continues after its future is dropped.
            drop(self.look_up_allocator(io));
        }
    }

    /// A new timestamp.
    pub(crate) async fn timestamp(
        self: &Arc<Self>,
        call: &mut Call<'_>,
    ) -> Result<GrantedTimestamp> {
        loop {
            let error = match self.timestamp_once(call).await {
                Ok(grant) => return Ok(grant),
                // A server that does not allocate timestamps any more does not know the method.
                Err(error) if is_final(&error) && !is_unimplemented(&error) => return Err(error),
                Err(error) => error,
            };
            // The members are not refreshed in two cases. If a primary of the microservice
            // allocates the timestamps, that primary may work while PD does not. And if the new
            // leader is known already, a refresh is not needed.
            if !self.allocator_cache.has_primary() && !self.has_left_old_leader(&error) {
                let refreshed = self.refresh_for(call).await;
                if let Err(mismatch @ Error::ClusterIdMismatch { .. }) = refreshed {
                    return Err(mismatch);
                }
            }
            // The lookup runs in a task, which continues after its future is dropped. Until the
            // lookup ends, attempts go to the cached allocator.
            drop(self.look_up_allocator(call.io()));
            call.back_off(BackoffKind::PdRpc, error).await?;
        }
    }

    /// Whether a request was not sent, and the leader that has replaced its server is known.
    fn has_left_old_leader(&self, error: &Error) -> bool {
        let Error::Transport(failure) = error else {
            return false;
        };
        let TransportError::Connect { address, .. } = &failure.error else {
            return false;
        };
        self.forwarder().is_none() && self.has_other_leader(address)
    }

    /// Reports an unusable timestamp, and returns the error for it.
    pub(crate) fn reject_timestamp(&self, call: &Call<'_>, message: String) -> Error {
        let error = Error::pd("Tso", message);
        if self.rejection_reports.claim(call.now()) {
            let cause = error.clone();
            call.io().report(&Event::TimestampRejected { cause });
        }
        error
    }

    /// Whether a timestamp may be above those that the stores get. The stores use the default
    /// keyspace group, and each group has a clock of its own.
    pub(crate) fn may_be_ahead_of_stores(&self, ts: Timestamp) -> bool {
        self.other_keyspace_group().is_some() && !self.allocator_cache.has_default_group_reached(ts)
    }

    /// The client's keyspace group, unless that is the default one.
    pub(crate) fn other_keyspace_group(&self) -> Option<u32> {
        self.allocator_cache.other_group()
    }

    /// Waits until the default keyspace group, to which PD's leader forwards, has reached a
    /// timestamp.
    pub(crate) async fn wait_for_default_group(
        self: &Arc<Self>,
        call: &Call<'_>,
        wanted: Timestamp,
    ) -> Result<()> {
        let mut call = call.step(budget::TSO_MS);
        while !self.allocator_cache.has_default_group_reached(wanted) {
            let cause = match self.timestamp_from(&mut call, Allocator::PdLeader).await {
                Ok(GrantedTimestamp { ts, .. }) => {
                    self.allocator_cache.on_default_group_reached(ts);
                    if ts >= wanted {
                        break;
                    }
                    let behind = format!(
                        "the clock of the default keyspace group is at {ts}, behind timestamp \
                         {wanted} of this client's group"
                    );
                    Error::pd("Tso", behind)
                }
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => {
                    // The error of the refresh is ignored: the next attempt then fails, too.
                    let _ = self.refresh_for(&call).await;
                    error
                }
            };
            call.back_off(BackoffKind::PdRpc, cause).await?;
        }
        Ok(())
    }

    async fn timestamp_once(self: &Arc<Self>, call: &mut Call<'_>) -> Result<GrantedTimestamp> {
        let allocator = self.allocator(call).await?;
        self.timestamp_from(call, allocator).await
    }

    /// Requests one timestamp from `allocator`. After a success, starts the periodic lookup of the
    /// allocator if that is due.
    async fn timestamp_from(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        allocator: Allocator,
    ) -> Result<GrantedTimestamp> {
        let (url, group) = match allocator {
            Allocator::PdLeader => (self.leader(call).await?, None),
            Allocator::Member(url) => (url, None),
            Allocator::Primary(url, group) => (url, Some(group)),
        };
        let now = call.now();
        let deadline = call.request_deadline(now, call.config().pd.timeout)?;
        let request = TsoRequest {
            url,
            cluster_id: self.cluster_id(),
            group,
            deadline,
        };
        let (via, advertiser) = match group {
            None => (self.forwarder(), Advertiser::Pd),
            Some(_) => (None, Advertiser::TsoService),
        };

        let search = self.leader_search(&request.url, now);
        let is_to_leader = via.is_none() && group.is_none();
        let reroute = is_to_leader.then_some::<&dyn Reroute>(&search);
        let io = call.io();
        // The guard runs only if this future is dropped while it waits for the timestamp.
        let if_dropped = OnDrop(|| self.on_timestamp_dropped(io, &request, now));
        let granted = call.timestamp(&request, via.as_ref(), reroute).await;
        std::mem::forget(if_dropped);
        let granted = granted.map_err(|error| match error {
            // A readable response whose timestamps went backwards also gives this error.
            TransportError::Decode { address, message } => {
                self.reject_timestamp(call, format!("unusable response from {address}: {message}"))
            }
            error => self.failure(error, &request.url, via.as_ref(), advertiser),
        })?;

        if group.is_none() {
            self.on_response(call, &request.url, via.is_some());
        } else {
            let recoveries = self.call_options.recoveries();
            recoveries.on_served(Service::Pd, call.ended_at());
        }
        if self.allocator_cache.is_lookup_due(call.ended_at()) {
            self.discovery
                .on_reached(via.as_ref().unwrap_or(&request.url));
            // The lookup continues in its task, so the caller does not wait for it.
            drop(self.look_up_allocator(call.io()));
        }
        Ok(GrantedTimestamp {
            ts: granted,
            requested_at: now,
        })
    }

    async fn allocator(self: &Arc<Self>, call: &Call<'_>) -> Result<Allocator> {
        let is_leader = |url: &Arc<str>| self.discovery.is_leader(url);
        if let Some(cached) = self.allocator_cache.allocator(|| call.now(), is_leader) {
            return Ok(cached);
        }
        let lookup = self.look_up_allocator(call.io());
        let found = boxed(call.wait(Why::MemberRefresh, lookup)).await;
        found.map_err(|error| error.or_last(|| self.outage_cause()))?
    }

    /// Looks up the allocator, once for all concurrent callers. Continues if the future is dropped;
    /// if it fails, the known allocator remains in use.
    pub(super) fn look_up_allocator(
        self: &Arc<Self>,
        io: &Io<'_>,
    ) -> impl Future<Output = Result<Allocator>> + Send + use<> {
        let now = io.now();
        self.allocator_cache.on_lookup_started(now);
        let pd = self.clone();
        let lookups = &self.allocator_lookups;
        let found = lookups.join(io, "timestamp_allocator", (), async move |io| {
            let found = pd
                .find_allocator(&mut Call::new(&io, &pd.call_options, budget::UNLIMITED))
                .await?;
            pd.allocator_cache.on_found(found.clone(), now);
            Ok(found)
        });
        async { found.await? }
    }

    async fn find_allocator(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Allocator> {
        let request = pdpb::GetClusterInfoRequest::default();
        let leader = self.leader(call).await?;
        let is_forwarded = self.forwarder().is_some();
        let info = self.call_once(call, request).await?;
        // PD can switch between its own allocator and the microservice by itself. Only the leader
        // then knows that the microservice is in use, so a follower may report that it is off. If
        // the client relied on that, the leader would forward its requests to the default group.
        let may_be_wrong =
            is_forwarded && self.codec().keyspace().is_some() && self.allocator_cache.has_primary();
        match info.service_modes().next() {
            Some(pdpb::ServiceMode::PdSvcMode) if may_be_wrong => Err(Error::pd(
                "GetClusterInfo",
                "only PD's leader can confirm that the timestamp microservice is off",
            )),
            Some(pdpb::ServiceMode::PdSvcMode) => {
                self.allocator_cache.on_microservice_off();
                Ok(match self.codec().keyspace() {
                    Some(_) => Allocator::Member(leader),
                    None => Allocator::PdLeader,
                })
            }
            Some(pdpb::ServiceMode::ApiSvcMode) => self.find_primary(call, &info.tso_urls).await,
            Some(pdpb::ServiceMode::UnknownSvcMode) | None => Err(Error::pd(
                "GetClusterInfo",
                "PD does not say whether it allocates timestamps",
            )),
        }
    }

    /// Queries the servers of the microservice for the primary of the client's group. A server
    /// outside the group does not know the primary.
    async fn find_primary(&self, call: &mut Call<'_>, servers: &[String]) -> Result<Allocator> {
        let mut last_error = no_primary("no server of the timestamp microservice is known");
        let full_timeout = call.config().pd.timeout;
        let first_query = |server: &String| {
            (
                self.discovery.with_scheme(server),
                full_timeout.min(MEMBER_TIMEOUT),
            )
        };
        let mut queries: VecDeque<_> = servers.iter().map(first_query).collect();
        while let Some((url, timeout)) = queries.pop_front() {
            match self.query_primary(call, &url, timeout).await {
                Err(Error::Closed) => return Err(Error::Closed),
                Err(error) => last_error = error,
                found => return found,
            }
            // The server may only be slow. It gets more time if no other one knows the primary.
            if last_error.is_response_timeout() && timeout < full_timeout {
                queries.push_back((url, full_timeout));
            }
        }
        Err(last_error)
    }

    async fn query_primary(
        &self,
        call: &mut Call<'_>,
        url: &Arc<str>,
        timeout: Duration,
    ) -> Result<Allocator> {
        let keyspace_id = self.codec().keyspace().unwrap_or(NULL_KEYSPACE);
        let request = FindGroupByKeyspaceIdRequest {
            header: Some(RequestHeader {
                cluster_id: self.cluster_id(),
                keyspace: Some(request_header::Keyspace::KeyspaceId(keyspace_id)),
                ..Default::default()
            }),
            keyspace: Some(find_group_by_keyspace_id_request::Keyspace::KeyspaceId(
                keyspace_id,
            )),
            mod_revision: self.allocator_cache.revision(),
        };

        let command = Command::FindGroupByKeyspaceId(request);
        let deadline = call.now() + timeout;
        let reply = match self.send(call, url, None, command, deadline).await? {
            Response::FindGroupByKeyspaceId(reply) => reply,
            other => {
                let message = format!("FindGroupByKeyspaceID was answered with {}", other.label());
                return Err(Error::protocol(message));
            }
        };
        let (address, id) = primary(&reply)?;
        self.allocator_cache.on_revision(reply.mod_revision);
        let url = self.discovery.with_scheme(address);
        Ok(Allocator::Primary(url, TsoGroup { id, keyspace_id }))
    }
}

/// The address of the primary, and the id of its group.
fn primary(reply: &FindGroupByKeyspaceIdResponse) -> Result<(&str, u32)> {
    let error = reply.header.as_ref().and_then(|it| it.error.as_ref());
    if let Some(error) = error.filter(|error| error.r#type != tsopb::ErrorType::Ok as i32) {
        return Err(no_primary(&error.message));
    }
    let group = reply.keyspace_group.as_ref();
    let group = group.ok_or_else(|| no_primary("the keyspace is in no group"))?;
    let primary = group.members.iter().find(|member| member.is_primary);
    let primary = primary.ok_or_else(|| no_primary("the keyspace group has no primary"))?;
    Ok((&primary.address, group.id))
}

fn no_primary(message: &str) -> Error {
    Error::pd("FindGroupByKeyspaceID", message)
}

#[cfg(test)]
mod tests {
    use tikv_proto::tsopb::{KeyspaceGroup, KeyspaceGroupMember, ResponseHeader};

    use super::*;

    #[test]
    fn only_a_group_with_a_primary_allocates_timestamps() {
        let refused = tsopb::Error {
            r#type: tsopb::ErrorType::InvalidValue.into(),
            message: "revision is stale".into(),
        };
        for (error, primaries, expected) in [
            (None, Some([false, true]), Ok(("b:1", 7))),
            (None, Some([false, false]), Err("has no primary")),
            (None, None, Err("in no group")),
            (Some(refused), Some([true, false]), Err("stale")),
        ] {
            let member = |(address, is_primary): (&str, bool)| KeyspaceGroupMember {
                address: address.into(),
                is_primary,
            };
            let group = primaries.map(|primaries| KeyspaceGroup {
                id: 7,
                members: ["a:1", "b:1"]
                    .into_iter()
                    .zip(primaries)
                    .map(member)
                    .collect(),
                ..Default::default()
            });
            let reply = FindGroupByKeyspaceIdResponse {
                header: Some(ResponseHeader {
                    error,
                    ..Default::default()
                }),
                keyspace_group: group,
                mod_revision: 1,
            };
            match (primary(&reply), expected) {
                (Ok(found), Ok(expected)) => assert_eq!(found, expected),
                (Err(error), Err(reason)) => assert!(error.to_string().contains(reason), "{error}"),
                (found, _) => panic!("{found:?}"),
            }
        }
    }
}
