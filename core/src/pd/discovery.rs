//! Finds PD's leader, and reports when PD becomes unavailable or available again.
//!
//! After a failed request the members are queried, once for all callers that failed. `members`
//! interprets the responses, and `forwarding` decides what to do about an unreachable leader.
//! (PD Go client: `service_discovery`)

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::pdpb;

use super::client::{MEMBER_TIMEOUT, NOT_LOST, PdClient, read};
use super::errors::is_not_pd;
use super::forwarding::{LeaderRoute, is_unreachable, leader_route};
use super::members::Members;
use crate::backoff::budget;
use crate::base::{Advertiser, Error, Instant, Result, TransportError, Why, boxed};
use crate::call::Call;
use crate::driver::Io;
use crate::telemetry::event::Event;
use crate::telemetry::metrics::Measure;

/// The age at which the member list is refreshed although nothing failed (PD Go client:
/// `MemberUpdateInterval`).
const MEMBERS_MAX_AGE: Duration = Duration::from_secs(60);
/// The same while requests are forwarded: the leader may be reachable again.
const FORWARDING_MAX_AGE: Duration = Duration::from_secs(2);

impl PdClient {
    /// Queries the members for the leader. Concurrent callers share one refresh.
    pub(crate) async fn refresh(self: &Arc<Self>, io: &Io<'_>) -> Result<()> {
        let pd = self.clone();
        self.refreshes
            .join(io, "pd_member_refresh", (), move |io| async move {
                let mut call = Call::new(&io, &pd.call_options, budget::UNLIMITED);
                let found = pd.query_members(&mut call).await;
                if let Err(cause) = &found {
                    pd.on_lost(&io, cause);
                }
                found
            })
            .await?
    }

    /// As [`PdClient::refresh`], but no longer than the caller waits.
    pub(super) fn refresh_for<'a>(
        self: &'a Arc<Self>,
        call: &'a Call<'_>,
    ) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let refresh = self.refresh(call.io());
            let refreshed = call.wait(Why::MemberRefresh, refresh).await;
            refreshed.map_err(|error| error.or_last(|| self.loss()))?
        })
    }

    /// The last error from the PD members, for calls whose deadline passed while they waited for
    /// PD.
    pub(crate) fn loss(&self) -> Error {
        let loss = self.loss.lock().clone();
        loss.unwrap_or_else(|| self.timeout_error().at(None))
    }

    /// Whether no member responds, or PD has no leader.
    pub(crate) fn is_lost(&self) -> bool {
        self.lost_since.load(Ordering::Relaxed) != NOT_LOST
    }

    /// Reports that PD is lost, the first time.
    fn on_lost(&self, io: &Io<'_>, cause: &Error) {
        *self.loss.lock() = Some(cause.clone());
        let now = io.now().as_nanos().max(1);
        let is_first =
            self.lost_since
                .compare_exchange(NOT_LOST, now, Ordering::AcqRel, Ordering::Relaxed);
        if is_first.is_ok() {
            let cause = cause.clone();
            io.report(&Event::PdUnavailable { cause });
            self.note_liveness(io, None, true);
        }
    }

    /// Reports that PD is back, if it was lost. Called after each response.
    pub(super) fn on_response(
        self: &Arc<Self>,
        call: &Call<'_>,
        leader: &Arc<str>,
        was_forwarded: bool,
    ) {
        let io = call.io();
        self.refresh_if_old(io, call.ended_at(), was_forwarded);
        if self.lost_since.load(Ordering::Relaxed) == NOT_LOST {
            return;
        }
        let since = Instant::from_nanos(self.lost_since.swap(NOT_LOST, Ordering::AcqRel));
        if since != Instant::from_nanos(NOT_LOST) {
            *self.loss.lock() = None;
            io.report(&Event::PdAvailable {
                leader: leader.clone(),
                after: io.now().since(since),
            });
            self.note_liveness(io, None, false);
        }
    }

    /// Identifies this client in metrics, for as long as any reference to it exists.
    pub(crate) fn client_id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// Passes a change of the liveness of a store, or of PD for `None`, to the metrics.
    pub(crate) fn note_liveness(&self, io: &Io<'_>, store: Option<u64>, is_unreachable: bool) {
        io.note(Measure::Liveness {
            client: self.client_id(),
            store,
            is_unreachable,
        });
    }

    /// Refreshes the members periodically. A former leader keeps serving region lookups, and new
    /// members can replace the known ones.
    fn refresh_if_old(self: &Arc<Self>, io: &Io<'_>, now: Instant, is_forwarding: bool) {
        let queried_at = Instant::from_nanos(self.queried_at.load(Ordering::Relaxed));
        let max_age = match is_forwarding {
            true => FORWARDING_MAX_AGE,
            false => MEMBERS_MAX_AGE,
        };
        if now < queried_at + max_age {
            return;
        }
        self.queried_at.store(now.as_nanos(), Ordering::Relaxed);
        // The leader may have been upgraded in place.
        self.support.reset();
        let pd = self.clone();
        io.spawn("pd_member_refresh", async move |io| {
            // If it fails, the next request to PD finds out, too.
            let _ = pd.refresh(&io).await;
        });
    }

    /// Queries one member after the other, and then the other endpoints that the user gave.
    async fn query_members(&self, call: &mut Call<'_>) -> Result<()> {
        let (members, urls) = {
            let members = self.members.read();
            let urls = members.urls().iter().chain(members.fallbacks());
            (members.urls().len(), urls.cloned().collect::<Vec<_>>())
        };
        self.queried_at
            .store(call.now().as_nanos(), Ordering::Relaxed);
        let is_lost = self.lost_since.load(Ordering::Relaxed) != NOT_LOST;
        let (mut last, mut unreachable) = (Error::Closed, Vec::new());
        let (mut none_is_pd, mut mismatch) = (true, None);
        for (index, url) in urls.iter().enumerate() {
            // PD may be slower than the short timeout, and no other member is left to try.
            let timeout = match is_lost && index + 1 == members {
                true => call.config().pd.timeout,
                false => MEMBER_TIMEOUT.min(call.config().pd.timeout),
            };
            let Err(error) = self.query_member(call, url, timeout, &unreachable).await else {
                return Ok(());
            };
            if is_unreachable(&error) {
                unreachable.push((url, error.clone()));
            }
            match error {
                Error::Closed => return Err(Error::Closed),
                // Another cluster may have got the address of a former member. Its error is final,
                // so it counts only if no other member could be one of this cluster.
                Error::ClusterIdMismatch { .. } => mismatch = Some(error),
                // The errors of the members are more useful than those of an endpoint that may be
                // out of date.
                _ if index >= members => {}
                // Prefer the error of a PD member over that of an endpoint that is no PD member.
                _ if is_not_pd(&error) && !none_is_pd => {}
                _ => {
                    none_is_pd &= is_not_pd(&error);
                    last = error;
                }
            }
        }
        Err(mismatch.filter(|_| none_is_pd).unwrap_or(last))
    }

    /// Learns the members from one server. If the leader is among the `unreachable`, that server
    /// forwards the requests, or else PD counts as lost.
    async fn query_member(
        &self,
        call: &mut Call<'_>,
        url: &Arc<str>,
        timeout: Duration,
        unreachable: &[(&Arc<str>, Error)],
    ) -> Result<()> {
        let request = pdpb::GetMembersRequest {
            header: Some(self.header(self.cluster_id())),
        };
        let deadline = call.now() + timeout;
        let sent = self.send(call, url, None, request.into(), deadline).await;
        let reply = read::<pdpb::GetMembersRequest>(sent?)?;
        let next_hops = |it: &Members| (it.leader().cloned(), it.forwarder().cloned());
        let mut members = self.members.write();
        let before = next_hops(&members);
        members.learn(url, &reply)?;
        self.cluster_id
            .store(members.cluster_id(), Ordering::Relaxed);
        let route = leader_route(members.leader(), unreachable, call.config().forwarding);
        if let LeaderRoute::Forwarded = route {
            members.forward_through(url);
        }
        let has_changed = next_hops(&members) != before;
        drop(members);
        if has_changed {
            self.support.reset();
        }
        if let LeaderRoute::Lost(cause) = route {
            self.on_lost(call.io(), cause);
        }
        Ok(())
    }

    /// The server that forwards requests to the leader, if this client can't reach that.
    pub(super) fn forwarder(&self) -> Option<Arc<str>> {
        let is_on = self.call_options.config.forwarding;
        is_on.then(|| self.members.read().forwarder().cloned())?
    }

    /// The URLs with which another client finds this PD, and whether they need TLS.
    pub(crate) fn endpoints(&self) -> (Vec<String>, bool) {
        let members = self.members.read();
        let urls = members.urls().iter().chain(members.fallbacks());
        (urls.map(|url| url.to_string()).collect(), members.has_tls())
    }

    /// Notes that a server has responded at `url`.
    pub(super) fn on_reached(&self, url: &Arc<str>) {
        if self.members.read().was_never_reached(url) {
            self.members.write().on_reached(url);
        }
    }

    /// The error of a request that was sent to `url`, through `via` if that is given.
    pub(super) fn failure(
        &self,
        error: TransportError,
        (url, via): (&Arc<str>, Option<&Arc<str>>),
        advertiser: Advertiser,
    ) -> Error {
        if let Some(via) = via {
            self.members.write().skip_forwarder(via);
        }
        let was_never_reached = || self.members.read().was_never_reached(via.unwrap_or(url));
        error
            .at(None)
            .advertised_by(|| was_never_reached().then_some(advertiser))
    }

    /// The error if no PD member responded in time.
    pub(crate) fn timeout_error(&self) -> TransportError {
        let urls = self.members.read().urls().join(", ");
        TransportError::Deadline {
            address: urls.into(),
            sent: true,
        }
    }

    pub(super) async fn leader(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Arc<str>> {
        let known = || self.members.read().leader().cloned();
        if let Some(leader) = known() {
            return Ok(leader);
        }
        self.refresh_for(call).await?;
        known().ok_or(Error::Closed)
    }
}
