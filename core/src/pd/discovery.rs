//! Finds PD's leader, and reports when PD becomes unavailable or available again.
//!
//! After a failed request the members are queried, once for all callers that failed.
//! `member_queries` sends the queries, and `members` interprets the responses. (PD Go client:
//! `service_discovery`)

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::client::PdClient;
use crate::backoff::budget;
use crate::base::{Advertiser, Error, Instant, Result, TransportError, Why, boxed};
use crate::call::Call;
use crate::driver::Io;
use crate::plant;
use crate::telemetry::event::Event;
use crate::telemetry::metrics::Measure;

/// The age at which a response of PD causes a refresh of the members. A client in use lists the
/// stores every 10 s by default, so it learns of a new member within 30 s.
const MEMBERS_MAX_AGE: Duration = Duration::from_secs(15);
/// The same while requests are forwarded: the leader may be reachable again.
const FORWARDING_MAX_AGE: Duration = Duration::from_secs(2);

impl PdClient {
    /// Queries the members for the leader. Concurrent callers share one refresh.
    pub(crate) async fn refresh(self: &Arc<Self>, io: &Io<'_>) -> Result<()> {
        self.refresh_after(io, false).await
    }

    /// `has_served`: a response or a slow etcd has caused the refresh, so its failure shows no
    /// outage.
    async fn refresh_after(self: &Arc<Self>, io: &Io<'_>, has_served: bool) -> Result<()> {
        let pd = self.clone();
        self.refreshes
            .join(io, "pd_member_refresh", (), move |io| async move {
                let call = Call::new(&io, &pd.call_options, budget::UNLIMITED);
                pd.availability.on_refresh_started(has_served);
                let found = pd.query_members(&call).await;
                if let Err(cause) = &found {
                    if matches!(cause, Error::ClusterIdMismatch { .. }) {
                        // The other cluster would serve the requests that have no cluster id.
                        pd.members.write().forget_leader();
                    }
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
        self.refresh_after_failure(call, false)
    }

    /// As [`PdClient::refresh_for`]. `is_etcd_slow`: the failed request has timed out reading etcd.
    pub(super) fn refresh_after_failure<'a>(
        self: &'a Arc<Self>,
        call: &'a Call<'_>,
        is_etcd_slow: bool,
    ) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let refresh = self.refresh_after(call.io(), is_etcd_slow);
            let refreshed = call.wait(Why::MemberRefresh, refresh).await;
            refreshed.map_err(|error| error.or_last(|| self.loss()))?
        })
    }

    /// The last error from the PD members, for calls whose deadline passed while they waited for
    /// PD.
    pub(crate) fn loss(&self) -> Error {
        let loss = self.availability.cause();
        loss.unwrap_or_else(|| self.timeout_error().at(None))
    }

    /// Whether no member responds, or PD has no leader.
    pub(crate) fn is_lost(&self) -> bool {
        self.availability.is_lost()
    }

    /// Reports that PD is lost, the first time.
    pub(super) fn on_lost(&self, io: &Io<'_>, cause: &Error) {
        if self.availability.on_leader_missing(io.now(), cause) {
            let cause = cause.clone();
            io.report(&Event::PdUnavailable { cause });
            self.note_liveness(io, None, true);
        }
    }

    /// Reports that PD is back, if it was lost. Called after each response that needs a leader.
    pub(super) fn on_response(
        self: &Arc<Self>,
        call: &Call<'_>,
        leader: &Arc<str>,
        was_forwarded: bool,
    ) {
        let io = call.io();
        self.refresh_if_old(call, was_forwarded);
        if let Some(since) = self.availability.on_served() {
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

    /// Refreshes the members periodically: new ones can replace the known ones.
    pub(super) fn refresh_if_old(self: &Arc<Self>, call: &Call<'_>, is_forwarding: bool) {
        plant!(KeepForwarding => return);
        let (io, now) = (call.io(), call.ended_at());
        let queried_at = Instant::from_nanos(self.queried_at.load(Ordering::Relaxed));
        let max_age = match is_forwarding {
            true => FORWARDING_MAX_AGE,
            false => MEMBERS_MAX_AGE,
        };
        if now < queried_at + max_age {
            return;
        }
        self.queried_at.store(now.as_nanos(), Ordering::Relaxed);
        // The leader may have been upgraded in place. The check costs a request, so it is rare.
        let minute = |at: Instant| at.as_millis() / 60_000;
        if minute(now) != minute(queried_at) {
            self.support.reset();
        }
        let pd = self.clone();
        io.spawn("pd_member_refresh", async move |io| {
            // If it fails, the next request to PD finds out, too.
            let _ = pd.refresh_after(&io, true).await;
        });
    }

    /// The server that forwards requests to the leader, if this client can't reach that.
    pub(super) fn forwarder(&self) -> Option<Arc<str>> {
        let is_on = self.call_options.config.forwarding;
        is_on.then(|| self.members.read().forwarder().cloned())?
    }

    /// The URLs with which another client finds this PD, and whether they need TLS.
    pub(crate) fn endpoints(&self) -> (Vec<String>, bool) {
        let members = self.members.read();
        let urls = members.urls().iter().chain(members.listed());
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

    /// The error if the leader has not responded in time; before it is known, any endpoint.
    pub(crate) fn timeout_error(&self) -> TransportError {
        let members = self.members.read();
        let all = || members.urls().join(", ").into();
        TransportError::Deadline {
            address: members.leader().cloned().unwrap_or_else(all),
            sent: true,
        }
    }

    pub(super) async fn leader(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Arc<str>> {
        let known = || self.members.read().leader().cloned();
        if let Some(leader) = known() {
            return Ok(leader);
        }
        self.refresh_for(call).await?;
        known().ok_or_else(|| self.loss())
    }
}
