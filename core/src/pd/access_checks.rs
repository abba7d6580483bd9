//! Queries PD for the state of the client's keyspace, and its endpoints for their cluster.

use std::sync::Arc;
use std::time::Duration;

use super::PdClient;
use crate::backoff::budget;
use crate::base::{Error, Instant, Result, Why};
use crate::call::Call;
use crate::driver::Io;
use crate::task::{Flight, join_all, until};

/// The time for which `connect` waits for other endpoints, in addition to twice the latency of the
/// first response.
const ENDPOINTS_GRACE: Duration = Duration::from_millis(200);
/// The time for which `connect` waits for an endpoint that the user has listed before the one that
/// has responded. This time counts from the start of `connect`.
const EARLIER_ENDPOINT_WAIT: Duration = Duration::from_millis(700);

impl PdClient {
    /// Whether [`check_access`](Self::check_access) may fail.
    pub(crate) fn may_lack_access(&self) -> bool {
        self.access.is_refused()
    }

    /// Checks that the client may use the stores. A disabled keyspace is loaded again first, unless
    /// that has just been done.
    pub(crate) async fn check_access(self: &Arc<Self>, call: &Call<'_>) -> Result<()> {
        if self.access.is_outdated(call.now()) {
            // Without a response, the last state holds.
            let _ = call
                .wait(Why::Response, self.reload_keyspace(call.io()))
                .await;
        }
        self.access.check()
    }

    /// Loads the state of the client's keyspace with one request, which concurrent callers share.
    /// Returns whether PD has responded.
    pub(crate) async fn reload_keyspace(self: &Arc<Self>, io: &Io<'_>) -> bool {
        let pd = self.clone();
        let check = async move |io: Io<'static>| {
            let options = pd.call_options.for_one_attempt();
            let mut call = Call::new(&io, &options, budget::LOCATE_MS);
            let loaded = pd.keyspace_refusal(&mut call).await;
            let has_responded = loaded.is_ok();
            if let Some(event) = pd.access.on_keyspace_checked(io.now(), loaded) {
                io.report(&event);
            }
            has_responded
        };
        let checks = &self.access.keyspace_checks;
        checks.join(io, "load_keyspace", (), check).await == Ok(true)
    }

    /// Checks that the endpoints which no member advertises belong to the same cluster. These
    /// endpoints may be down, so the check waits little longer than `round_trip`. If an endpoint
    /// reports another cluster after that, the client's calls fail instead.
    ///
    /// An endpoint that is listed before the one that has responded gets more time. That endpoint
    /// may be only slow, and belong to another cluster. The client's first writes would then not go
    /// to the cluster that the user has listed first. Half of the time until `connect_deadline` is
    /// left for the other steps of `connect`.
    pub(crate) async fn check_endpoints(
        self: &Arc<Self>,
        io: &Io<'_>,
        round_trip: Duration,
        connect_deadline: Instant,
    ) -> Result<()> {
        let members = self.discovery.snapshot();
        let confirmed = members.confirmed_endpoint().clone();
        let unconfirmed: Vec<_> = members.unconfirmed().cloned().collect();
        if unconfirmed.is_empty() {
            return Ok(());
        }

        let pd = self.clone();
        let checks = Arc::<Flight<()>>::default();
        checks.spawn(io, "check_endpoints", async move |io| {
            let call = Call::new(&io, &pd.call_options, budget::UNLIMITED);
            let urls = unconfirmed.iter();
            join_all(urls.map(|url| pd.query_endpoint(&call, &confirmed, url))).await;
        });

        let response_time = (2 * round_trip).min(self.call_options.config.pd.timeout);
        let mut deadline = io.now() + response_time + ENDPOINTS_GRACE;
        if members.has_skipped_endpoint() {
            deadline = deadline.max(io.began() + EARLIER_ENDPOINT_WAIT);
        }
        deadline = deadline.min(io.now() + connect_deadline.since(io.now()) / 2);
        let _ = until(io, Some(deadline), Why::Connect, checks.wait()).await;
        self.access.check()
    }

    /// Queries the endpoint at `url` for its cluster. If that is not the cluster of the `confirmed`
    /// endpoint, records a refusal, with which the client's calls then fail.
    async fn query_endpoint(&self, call: &Call<'_>, confirmed: &str, url: &Arc<str>) {
        let queried = self.query_cluster(call, url).await;
        if let Err(Error::ClusterIdMismatch { expected, got, .. }) = queried {
            let error = Error::invalid_argument(format!(
                "the PD endpoints belong to different clusters: {confirmed} to cluster \
                 {expected}, and {url} to cluster {got}; pass the members of one"
            ));
            self.access.on_other_cluster(error);
        }
    }
}
