//! New timestamps: from PD's leader, or from the timestamp microservice while PD uses that.
//!
//! PD reports which of the two applies, and a server of the microservice reports the primary of the
//! client's keyspace group. Both are queried while connecting, after each failure, and every few
//! seconds: PD forwards requests to the microservice, but only to the default group. (PD Go client:
//! `serviceModeKeeper`, `tsoServiceDiscovery`)

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tikv_proto::tsopb::{
    FindGroupByKeyspaceIdRequest, FindGroupByKeyspaceIdResponse, RequestHeader,
    find_group_by_keyspace_id_request, request_header,
};
use tikv_proto::{pdpb, tsopb};

use super::allocator::Allocator;
use super::gc::NULL_KEYSPACE;
use super::{PdClient, is_final, is_unimplemented};
use crate::backoff::budget;
use crate::base::{
    Advertiser, BackoffKind, Error, Instant, KeyMode, Result, Timestamp, TransportError, Why, boxed,
};
use crate::call::Call;
use crate::driver::{Event, Io, TsoGroup, TsoRequest};
use crate::wire::{Command, Response};

/// The age at which the allocator is looked up again (PD Go client: `serviceModeUpdateInterval`).
const ALLOCATOR_MAX_AGE: Duration = Duration::from_secs(3);
/// The least time between two reports of rejected timestamps.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The keyspace group of all clients without a keyspace, and of the stores.
const DEFAULT_GROUP: u32 = 0;

impl PdClient {
    /// Looks up the allocator in the background, which saves the first call a round trip. The
    /// client must have entered its keyspace.
    pub(crate) fn warm_up(self: &Arc<Self>, io: &Io<'_>) {
        if self.codec().mode() == KeyMode::Txn {
            drop(self.look_up_allocator(io));
        }
    }

    /// A new timestamp.
    pub(crate) async fn timestamp(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Timestamp> {
        loop {
            let error = match self.timestamp_once(call).await {
                Ok(ts) => return Ok(ts),
                // A server that does not allocate timestamps any more does not know the method.
                Err(error) if is_final(&error) && !is_unimplemented(&error) => return Err(error),
                Err(error) => error,
            };
            // The microservice may work while PD does not.
            if !self.timestamps.has_primary() {
                let refreshed = self.refresh_for(call).await;
                if let Err(mismatch @ Error::ClusterIdMismatch { .. }) = refreshed {
                    return Err(mismatch);
                }
            }
            // The lookup continues without its future. Until it ends, attempts go to the same
            // server.
            drop(self.look_up_allocator(call.io()));
            call.back_off(BackoffKind::PdRpc, error).await?;
        }
    }

    /// Reports an unusable timestamp, and returns the error for it.
    pub(crate) fn reject_timestamp(&self, call: &Call<'_>, message: String) -> Error {
        let (error, now) = (Error::pd("Tso", message), call.now());
        let (due, next) = (&self.timestamps.next_report, now + REPORT_INTERVAL);
        let is_due = |at| at <= now.as_nanos();
        if is_due(due.load(Ordering::Relaxed))
            && is_due(due.swap(next.as_nanos(), Ordering::Relaxed))
        {
            let cause = error.clone();
            call.io().report(&Event::TimestampRejected { cause });
        }
        error
    }

    /// Whether a timestamp may be above those that the stores get. They use the default keyspace
    /// group, and each group has a clock of its own.
    pub(crate) fn may_be_ahead_of_stores(&self, ts: Timestamp) -> bool {
        let of_default_group = &self.timestamps.of_default_group;
        self.other_keyspace_group().is_some()
            && ts.as_u64() > of_default_group.load(Ordering::Relaxed)
    }

    /// The client's keyspace group, unless that is the default one.
    pub(crate) fn other_keyspace_group(&self) -> Option<u32> {
        match &*self.timestamps.allocator.read() {
            Some((Allocator::Primary(_, group), _)) if group.id != DEFAULT_GROUP => Some(group.id),
            _ => None,
        }
    }

    /// Waits until the default keyspace group, to which PD's leader forwards, has reached a
    /// timestamp.
    pub(crate) async fn wait_for_default_group(
        self: &Arc<Self>,
        call: &Call<'_>,
        wanted: Timestamp,
    ) -> Result<()> {
        let (mut call, newest) = (call.step(budget::TSO_MS), &self.timestamps.of_default_group);
        while newest.load(Ordering::Relaxed) < wanted.as_u64() {
            let cause = match self.timestamp_from(&mut call, Allocator::PdLeader).await {
                Ok(ts) => {
                    newest.fetch_max(ts.as_u64(), Ordering::Relaxed);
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
                    // If this fails, the next attempt does, too.
                    let _ = self.refresh_for(&call).await;
                    error
                }
            };
            call.back_off(BackoffKind::PdRpc, cause).await?;
        }
        Ok(())
    }

    async fn timestamp_once(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Timestamp> {
        let allocator = self.allocator(call).await?;
        self.timestamp_from(call, allocator).await
    }

    async fn timestamp_from(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        allocator: Allocator,
    ) -> Result<Timestamp> {
        let (url, group) = match allocator {
            Allocator::PdLeader => (self.leader(call).await?, None),
            Allocator::Member(url) => (url, None),
            Allocator::Primary(url, group) => (url, Some(group)),
        };
        let deadline = call.request_deadline(call.now(), call.config().pd.timeout)?;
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
        let granted = call.timestamp(&request, via.as_ref()).await;
        let route = (&request.url, via.as_ref());
        let granted = granted.map_err(|error| match error {
            // Also for a readable response with timestamps that went backwards.
            TransportError::Decode { address, message } => {
                self.reject_timestamp(call, format!("unusable response from {address}: {message}"))
            }
            error => self.failure(error, route, advertiser),
        })?;
        if group.is_none() {
            self.on_response(call, &request.url, via.is_some());
        }
        if self.is_allocator_old(call) {
            self.discovery
                .on_reached(via.as_ref().unwrap_or(&request.url));
            drop(self.look_up_allocator(call.io()));
        }
        Ok(granted)
    }

    async fn allocator(self: &Arc<Self>, call: &Call<'_>) -> Result<Allocator> {
        let known = self.timestamps.allocator.read().clone();
        if let Some((known, found_at)) = known {
            // By now, PD may forward to the microservice, whose default group does not have the
            // keyspace.
            let is_doubtful = match &known {
                Allocator::Member(url) => {
                    call.now() >= found_at + 2 * ALLOCATOR_MAX_AGE || !self.discovery.is_leader(url)
                }
                Allocator::PdLeader | Allocator::Primary(..) => false,
            };
            if !is_doubtful {
                return Ok(known);
            }
        }
        let lookup = self.look_up_allocator(call.io());
        let found = boxed(call.wait(Why::MemberRefresh, lookup)).await;
        found.map_err(|error| error.or_last(|| self.loss()))?
    }

    fn is_allocator_old(&self, call: &Call<'_>) -> bool {
        let queried_at = Instant::from_nanos(self.timestamps.queried_at.load(Ordering::Relaxed));
        call.ended_at() >= queried_at + ALLOCATOR_MAX_AGE
    }

    /// Looks up the allocator, once for all concurrent callers. Continues if the future is dropped;
    /// if it fails, the known allocator remains in use.
    pub(super) fn look_up_allocator(
        self: &Arc<Self>,
        io: &Io<'_>,
    ) -> impl Future<Output = Result<Allocator>> + Send + use<> {
        let now = io.now();
        let queried_at = &self.timestamps.queried_at;
        queried_at.store(now.as_nanos(), Ordering::Relaxed);
        let pd = self.clone();
        let lookups = &self.timestamps.lookups;
        let found = lookups.join(io, "timestamp_allocator", (), async move |io| {
            let found = pd
                .find_allocator(&mut Call::new(&io, &pd.call_options, budget::UNLIMITED))
                .await?;
            *pd.timestamps.allocator.write() = Some((found.clone(), now));
            Ok(found)
        });
        async { found.await? }
    }

    async fn find_allocator(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Allocator> {
        let request = pdpb::GetClusterInfoRequest::default();
        let leader = self.leader(call).await?;
        let is_forwarded = self.forwarder().is_some();
        let info = self.call_once(call, request).await?;
        // If PD switches between the two by itself, only the leader knows that the microservice is
        // in use. It would forward to the default group.
        let may_be_wrong =
            is_forwarded && self.codec().keyspace().is_some() && self.timestamps.has_primary();
        match info.service_modes().next() {
            Some(pdpb::ServiceMode::PdSvcMode) if may_be_wrong => Err(Error::pd(
                "GetClusterInfo",
                "only PD's leader can confirm that the timestamp microservice is off",
            )),
            Some(pdpb::ServiceMode::PdSvcMode) => {
                self.timestamps.revision.store(0, Ordering::Relaxed);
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

    /// Queries the servers of the microservice for the primary of the client's group. Those that
    /// are not in the group do not know it.
    async fn find_primary(&self, call: &mut Call<'_>, servers: &[String]) -> Result<Allocator> {
        let mut last = no_primary("no server of the timestamp microservice is known");
        for server in servers {
            let url = self.discovery.with_scheme(server);
            match self.query_primary(call, &url).await {
                Err(Error::Closed) => return Err(Error::Closed),
                Err(error) => last = error,
                found => return found,
            }
        }
        Err(last)
    }

    async fn query_primary(&self, call: &mut Call<'_>, url: &Arc<str>) -> Result<Allocator> {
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
            mod_revision: self.timestamps.revision.load(Ordering::Relaxed),
        };
        let command = Command::FindGroupByKeyspaceId(request);
        let reply = match self.send_to_member(call, url, command).await? {
            Response::FindGroupByKeyspaceId(reply) => reply,
            other => {
                let message = format!("FindGroupByKeyspaceID was answered with {}", other.label());
                return Err(Error::protocol(message));
            }
        };
        let (address, id) = primary(&reply)?;
        let revision = &self.timestamps.revision;
        revision.fetch_max(reply.mod_revision, Ordering::Relaxed);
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
