//! Finds PD's leader, and reports when PD becomes unavailable or available again.
//!
//! After a failed request the members are queried, once for all callers that failed.
//! `member_queries` sends the queries, and `leader` and `availability` keep the results.
//! (PD Go client: `service_discovery`)

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::availability::RefreshCause;
use super::client::PdClient;
use crate::backoff::{Service, budget};
use crate::base::{Advertiser, Error, Instant, Result, TransportError, Why, boxed};
use crate::call::Call;
use crate::driver::Io;
use crate::plant;
use crate::telemetry::event::Event;
use crate::telemetry::metrics::Measure;
use crate::wire::Command;

impl PdClient {
    /// Queries the members for the leader. Concurrent callers share one refresh.
    pub(crate) async fn refresh(self: &Arc<Self>, io: &Io<'_>) -> Result<()> {
        self.refresh_after(io, RefreshCause::LeaderInDoubt).await
    }

    /// As [`PdClient::refresh`]. If `reason` implies that the leader is serving, a failure of the
    /// refresh shows no outage.
    async fn refresh_after(self: &Arc<Self>, io: &Io<'_>, reason: RefreshCause) -> Result<()> {
        let pd = self.clone();
        self.refreshes
            .join(io, "pd_member_refresh", (), move |io| async move {
                let call = Call::new(&io, &pd.call_options, budget::UNLIMITED);
                pd.availability
                    .on_refresh_started(reason.is_leader_serving());
                let found = pd.query_members(&call).await;
                if let Err(cause) = &found {
                    pd.discovery.on_refresh_failed(cause);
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
        self.refresh_after_failure(call, RefreshCause::LeaderInDoubt)
    }

    /// As [`PdClient::refresh_for`], with the reason that the failed request suggests.
    pub(super) fn refresh_after_failure<'a>(
        self: &'a Arc<Self>,
        call: &'a Call<'_>,
        reason: RefreshCause,
    ) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let refresh = self.refresh_after(call.io(), reason);
            let refreshed = call.wait(Why::MemberRefresh, refresh).await;
            refreshed.map_err(|error| error.or_last(|| self.outage_cause()))?
        })
    }

    /// Whether a leader other than `url` is known, so that a failure there needs no refresh.
    pub(super) fn has_other_leader(&self, url: &Arc<str>) -> bool {
        self.discovery.leader().is_some_and(|leader| leader != *url)
    }

    /// The last error from the PD members, for calls whose deadline passed while they waited for
    /// PD.
    pub(crate) fn outage_cause(&self) -> Error {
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

    /// Records a response that needs a leader: starts the periodic refresh if it is due, and
    /// reports the end of an outage.
    pub(super) fn on_response(
        self: &Arc<Self>,
        call: &Call<'_>,
        leader: &Arc<str>,
        was_forwarded: bool,
    ) {
        let io = call.io();
        self.refresh_if_old(call, was_forwarded);
        let recoveries = self.call_options.recoveries();
        recoveries.on_served(Service::Pd, call.ended_at());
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

    /// Refreshes the members in the background if the list is old, since new members can replace
    /// the known ones. About once a minute, also clears the record of the methods that PD lacks.
    pub(super) fn refresh_if_old(self: &Arc<Self>, call: &Call<'_>, is_forwarding: bool) {
        plant!(KeepForwarding => return);
        let io = call.io();
        let now = call.ended_at();
        let Some(queried_at) = self.discovery.claim_refresh(now, is_forwarding) else {
            return;
        };
        // The leader may have been upgraded in place. The check costs a request, so it is rare.
        let minute = |at: Instant| at.as_millis() / 60_000;
        if minute(now) != minute(queried_at) {
            self.support.reset();
        }
        let pd = self.clone();
        io.spawn("pd_member_refresh", async move |io| {
            // The next request to PD would detect the same failure.
            let _ = pd.refresh_after(&io, RefreshCause::Periodic).await;
        });
    }

    /// The server that forwards requests to the leader, if this client can't reach the leader.
    pub(super) fn forwarder(&self) -> Option<Arc<str>> {
        if self.call_options.config.forwarding {
            self.discovery.forwarder()
        } else {
            None
        }
    }

    /// As [`forwarder`](Self::forwarder), but `None` for a request that PD does not forward.
    pub(super) fn forwarder_for(&self, command: &Command) -> Option<Arc<str>> {
        let forwarder = self.forwarder()?;
        command.is_forwarded().then_some(forwarder)
    }

    /// The leader as of the last refresh of the members.
    pub(crate) fn known_leader(&self) -> Option<Arc<str>> {
        self.discovery.leader()
    }

    /// The URLs with which another client finds this PD, and whether they need TLS.
    pub(crate) fn endpoints(&self) -> (Vec<String>, bool) {
        let members = self.discovery.snapshot();
        let urls = members.urls().iter().chain(members.listed());
        (urls.map(|url| url.to_string()).collect(), members.has_tls())
    }

    /// The error of a request that was sent to `url`, through `via` if that is given. Also records
    /// the failure of `via`, so that another member takes over the forwarding.
    pub(super) fn failure(
        &self,
        error: TransportError,
        url: &Arc<str>,
        via: Option<&Arc<str>>,
        advertiser: Advertiser,
    ) -> Error {
        if let Some(via) = via {
            self.discovery.on_forwarder_failed(via);
        }
        let was_never_reached = || self.discovery.was_never_reached(via.unwrap_or(url));
        error
            .at(None)
            .advertised_by(|| was_never_reached().then_some(advertiser))
    }

    /// The error if the leader has not responded in time. While no leader is known, the error names
    /// all endpoints.
    pub(crate) fn timeout_error(&self) -> TransportError {
        TransportError::Deadline {
            address: self.discovery.address(),
            sent: true,
        }
    }

    /// The URL of the leader. If no leader is known, refreshes the members first.
    pub(super) async fn leader(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Arc<str>> {
        if let Some(leader) = self.discovery.leader() {
            return Ok(leader);
        }
        self.refresh_for(call).await?;
        self.discovery.leader().ok_or_else(|| self.outage_cause())
    }
}
