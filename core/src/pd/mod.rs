//! Calls to PD, sent to the member that leads.
//!
//! A failed call makes the members be asked who leads now, once for all callers that failed; the
//! caller backs off and tries again. What the answers mean is decided in `members`. If only the leader is unreachable
//! and `forwarding` is on, the member that has responded forwards the calls.
//! (PD Go client: `client.go`, `service_discovery`)

/// Repeats an attempt of several requests to one leader until it succeeds, is refused, or the budget is used up.
macro_rules! retry_on_leader {
    ($pd:ident, $call:ident, |$leader:ident| $attempt:expr) => {
        loop {
            let attempt = match $pd.leader($call).await {
                Ok($leader) => $attempt.await,
                Err(error) => Err(error),
            };
            match attempt {
                Err(error) if !$crate::pd::is_refused(&error) => {
                    let kind = $crate::base::wait_reason::BackoffKind::PdRpc;
                    $call.back_off(kind, error).await?;
                }
                ended => break ended,
            }
        }
    };
}

mod breaker;
mod external;
mod forwarding;
mod gc;
mod ignored_fields;
mod keyspaces;
mod lookup_batch;
mod members;
mod rate_limit;
mod region_lookup;
mod resource_groups;
mod scatter;
mod single_lookups;
#[cfg(test)]
mod tests;
mod timestamps;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::{metapb, pdpb};

use crate::base::boxed::boxed;
use crate::base::error::{Advertiser, Error, Feature, Result, TransportError};
use crate::base::keyspace::{KeyCodec, KeyMode};
use crate::base::per_thread::ReadMostly;
use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::base::wait_reason::{BackoffKind, Why};
use crate::call::{Call, CallOptions};
use crate::driver::action::{Endpoint, Rpc};
use crate::driver::io::Io;
use crate::task::singleflight::Flights;
use crate::telemetry::event::Event;
use crate::wire::command::{Command, PdRequest, Response};
use crate::wire::support::{PdSupport, unsupported_by_pd};

use breaker::{Breaker, is_overload};
use forwarding::is_forwarded;
pub(crate) use gc::{Advanced, GcAdvance, GcState};
pub(crate) use keyspaces::{KeyspaceFound, keyspace_id};
use lookup_batch::Queries;
use members::{Members, means_leader_changed};
use rate_limit::with_rate_limit_as_status;
pub(crate) use resource_groups::DEFAULT_GROUP;
use single_lookups::Lanes;
use timestamps::Timestamps;

/// How long one member may take to say who leads.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after they were asked the members are asked again, although nothing failed (PD Go client:
/// `MemberUpdateInterval`).
const MEMBERS_MAX_AGE: Duration = Duration::from_secs(60);
/// The same while requests are forwarded: the leader may be reachable again.
const FORWARDING_MAX_AGE: Duration = Duration::from_secs(2);
/// For how long refusals are retried: PD reports a brief failure of etcd in the same way.
const REFUSALS_RETRIED: Duration = Duration::from_secs(2);

/// A region as PD describes it, with bounds as PD has them.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PdRegion {
    pub(crate) region: metapb::Region,
    pub(crate) leader: Option<metapb::Peer>,
    pub(crate) down: Vec<metapb::Peer>,
    pub(crate) buckets: Option<metapb::Buckets>,
}

impl PdRegion {
    /// Of the parts of a response; `None` if it names no region.
    fn new(
        region: Option<Box<metapb::Region>>,
        leader: Option<metapb::Peer>,
        down: Vec<pdpb::PeerStats>,
        buckets: Option<Box<metapb::Buckets>>,
    ) -> Option<Self> {
        Some(PdRegion {
            region: *region?,
            leader: leader.filter(|leader| leader.id != 0),
            down: down.into_iter().filter_map(|stats| stats.peer).collect(),
            buckets: buckets.map(|buckets| *buckets),
        })
    }
}

/// The way to PD.
pub(crate) struct PdClient {
    members: ReadMostly<Members>,
    cluster_id: AtomicU64,
    /// Since when no leader has been found, in nanoseconds on the driver's clock.
    lost_since: AtomicU64,
    /// Why none was found.
    loss: Mutex<Option<Error>>,
    refreshes: Arc<Flights<(), Result<()>>>,
    /// When the members were asked last, in nanoseconds on the driver's clock.
    asked_at: AtomicU64,
    queries: Queries,
    follower_queries: Queries,
    lanes: Lanes,
    support: PdSupport,
    /// The highest safe point in PD's metadata that this client has overwritten, and may have to restore.
    overwritten_safe_point: AtomicU64,
    timestamps: Timestamps,
    breaker: Mutex<Breaker>,
    call_options: Arc<CallOptions>,
    mode: KeyMode,
    /// The client's keyspace, as loaded from PD.
    keyspace: OnceLock<KeyspaceFound>,
}

impl PdClient {
    pub(crate) fn new(
        endpoints: impl IntoIterator<Item = String>,
        tls: bool,
        mode: KeyMode,
        call_options: Arc<CallOptions>,
    ) -> Result<Self> {
        let members = Members::new(endpoints, tls)?;
        Ok(PdClient {
            members: ReadMostly::new(members),
            cluster_id: AtomicU64::new(0),
            lost_since: AtomicU64::new(NOT_LOST),
            loss: Mutex::default(),
            refreshes: Arc::default(),
            asked_at: AtomicU64::new(0),
            queries: Queries::default(),
            follower_queries: Queries::default(),
            lanes: Lanes::default(),
            support: PdSupport::default(),
            overwritten_safe_point: AtomicU64::new(0),
            timestamps: Timestamps::default(),
            breaker: Mutex::default(),
            call_options,
            mode,
            keyspace: OnceLock::new(),
        })
    }

    /// How the client's keys are stored.
    pub(crate) fn codec(&self) -> KeyCodec {
        KeyCodec::new(self.mode, self.keyspace.get().map(|found| found.id))
    }

    /// Zero until [`PdClient::refresh`] succeeded once.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.cluster_id.load(Ordering::Relaxed)
    }

    /// Asks the members who leads. One question is under way at a time.
    pub(crate) async fn refresh(self: &Arc<Self>, io: &Io<'_>) -> Result<()> {
        let pd = self.clone();
        self.refreshes
            .join(io, "pd_member_refresh", (), move |io| async move {
                let mut call = Call::new(&io, &pd.call_options, 0);
                let found = pd.ask_members(&mut call).await;
                if let Err(cause) = &found {
                    pd.on_lost(&io, cause);
                }
                found
            })
            .await?
    }

    /// As [`PdClient::refresh`], but no longer than the caller waits.
    fn refresh_for<'a>(self: &'a Arc<Self>, call: &'a Call<'_>) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let refresh = self.refresh(call.io());
            let refreshed = call.wait(Why::MemberRefresh, refresh).await;
            refreshed.map_err(|error| error.or_last(|| self.loss()))?
        })
    }

    /// The last error from the PD members, for calls whose deadline passed while they waited for PD.
    pub(crate) fn loss(&self) -> Error {
        let loss = self.loss.lock().clone();
        loss.unwrap_or_else(|| self.no_answer().at(None))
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
        }
    }

    /// Reports that PD is back, if it was lost. Called after each answer.
    fn on_answer(self: &Arc<Self>, call: &Call<'_>, leader: &Arc<str>, was_forwarded: bool) {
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
        }
    }

    /// Asks the members again from time to time. One that has stopped leading goes on answering region
    /// look-ups, and new members can take over from those that are known.
    fn refresh_if_old(self: &Arc<Self>, io: &Io<'_>, now: Instant, is_forwarding: bool) {
        let asked_at = Instant::from_nanos(self.asked_at.load(Ordering::Relaxed));
        let max_age = match is_forwarding {
            true => FORWARDING_MAX_AGE,
            false => MEMBERS_MAX_AGE,
        };
        if now < asked_at + max_age {
            return;
        }
        self.asked_at.store(now.as_nanos(), Ordering::Relaxed);
        // The leader may have been upgraded in place.
        self.support.reset();
        let pd = self.clone();
        io.spawn("pd_member_refresh", async move |io| {
            // If it fails, the next request to PD finds out, too.
            let _ = pd.refresh(&io).await;
        });
    }

    /// Asks one member after the other, and then the other endpoints that the user gave.
    async fn ask_members(&self, call: &mut Call<'_>) -> Result<()> {
        let (members, urls) = self.members.read(|members| {
            let urls = members.urls().iter().chain(members.fallbacks());
            (members.urls().len(), urls.cloned().collect::<Vec<_>>())
        });
        self.asked_at
            .store(call.now().as_nanos(), Ordering::Relaxed);
        let is_lost = self.lost_since.load(Ordering::Relaxed) != NOT_LOST;
        let (mut last, mut unreachable) = (Error::Closed, Vec::new());
        let (mut none_is_pd, mut mismatch) = (true, None);
        for (index, url) in urls.iter().enumerate() {
            // PD may be slower than the short timeout, and no other member is left to ask.
            let timeout = match is_lost && index + 1 == members {
                true => call.config().pd.timeout,
                false => MEMBER_TIMEOUT.min(call.config().pd.timeout),
            };
            let Err(error) = self.ask_member(call, url, timeout, &unreachable).await else {
                return Ok(());
            };
            if is_unreachable(&error) {
                unreachable.push((url, error.clone()));
            }
            match error {
                Error::Closed => return Err(Error::Closed),
                // Another cluster may have got the address of a former member. Its error is final, so it counts
                // only if no other member could be one of this cluster.
                Error::ClusterIdMismatch { .. } => mismatch = Some(error),
                // The errors of the members say more than those of an endpoint that may be out of date.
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

    /// Learns the members from one server. If the leader is among the `unreachable`, that server forwards the
    /// requests, or else PD counts as lost.
    async fn ask_member(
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
        let route = |members: &Members| (members.leader().cloned(), members.forwarder().cloned());
        let (has_changed, loss) = self.members.write(|members| {
            let before = route(members);
            members.learn(url, &reply)?;
            self.cluster_id
                .store(members.cluster_id(), Ordering::Relaxed);
            let mut loss = unreachable
                .iter()
                .find(|(url, _)| members.leader() == Some(url));
            if loss.take_if(|_| call.config().forwarding).is_some() {
                members.forward_through(url);
            }
            Ok::<_, Error>((route(members) != before, loss))
        })?;
        if has_changed {
            self.support.reset();
        }
        if let Some((_, cause)) = loss {
            self.on_lost(call.io(), cause);
        }
        Ok(())
    }

    /// The server that forwards requests to the leader, if this client can't reach that.
    fn forwarder(&self) -> Option<Arc<str>> {
        let is_on = self.call_options.config.forwarding;
        is_on.then(|| self.members.read(|members| members.forwarder().cloned()))?
    }

    /// Notes that a server has responded at `url`.
    fn on_reached(&self, url: &Arc<str>) {
        if self.members.read(|members| members.was_never_reached(url)) {
            self.members.write(|members| members.on_reached(url));
        }
    }

    /// The error of a request that was sent to `url`, through `via` if that is given.
    fn failure(
        &self,
        error: TransportError,
        (url, via): (&Arc<str>, Option<&Arc<str>>),
        advertiser: Advertiser,
    ) -> Error {
        if let Some(via) = via {
            self.members.write(|members| members.skip_forwarder(via));
        }
        let was_never_reached = |members: &Members| members.was_never_reached(via.unwrap_or(url));
        let advertiser = || self.members.read(was_never_reached).then_some(advertiser);
        error.at(None).advertised_by(advertiser)
    }

    /// The error if no PD member responded in time.
    pub(crate) fn no_answer(&self) -> TransportError {
        let urls = self.members.read(|members| members.urls().join(", "));
        TransportError::Deadline {
            address: urls.into(),
            sent: true,
        }
    }

    async fn leader(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Arc<str>> {
        let known = || self.members.read(|members| members.leader().cloned());
        if let Some(leader) = known() {
            return Ok(leader);
        }
        self.refresh_for(call).await?;
        known().ok_or(Error::Closed)
    }

    fn header(&self, cluster_id: u64) -> pdpb::RequestHeader {
        pdpb::RequestHeader {
            cluster_id,
            caller_id: "tikv-client-rs".into(),
            caller_component: match self.mode {
                KeyMode::Txn => "txnkv-client-rs".into(),
                KeyMode::Raw => "rawkv-client-rs".into(),
            },
            ..Default::default()
        }
    }

    /// Sends a request with a short timeout, because another member can be asked instead.
    async fn send_to_member(
        &self,
        call: &mut Call<'_>,
        url: &Arc<str>,
        command: Command,
    ) -> Result<Response> {
        let deadline = call.now() + MEMBER_TIMEOUT.min(call.config().pd.timeout);
        self.send(call, url, None, command, deadline).await
    }

    async fn send(
        &self,
        call: &mut Call<'_>,
        url: &Arc<str>,
        via: Option<&Arc<str>>,
        command: Command,
        deadline: Instant,
    ) -> Result<Response> {
        let (endpoint, forwarder) = (Endpoint::pd(url.clone()), via.cloned().map(Endpoint::pd));
        let mut rpc = Rpc::new(&endpoint, &command, deadline);
        rpc.via = forwarder.as_ref();
        let sent = call.send(rpc).await;
        if sent.is_ok() {
            self.on_reached(via.unwrap_or(url));
        }
        let advertiser = match command {
            Command::FindGroupByKeyspaceId(_) => Advertiser::TsoService,
            _ => Advertiser::Pd,
        };
        let sent = with_rate_limit_as_status(sent, url);
        sent.map_err(|error| self.failure(error, (url, via), advertiser))
    }

    /// One call to the leader. After a failure that may be due to a change of leader, this looks up the
    /// leader again before it returns.
    async fn call_once<M: PdRequest>(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        message: M,
    ) -> Result<M::Response> {
        read::<M>(boxed(self.execute(call, message.into())).await?)
    }

    /// As [`call_once`](Self::call_once), for a request that relies on what this member supports.
    async fn call_member<M: PdRequest>(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        leader: &Arc<str>,
        message: M,
    ) -> Result<M::Response> {
        read::<M>(boxed(self.execute_at(call, leader, message.into())).await?)
    }

    async fn execute(self: &Arc<Self>, call: &mut Call<'_>, command: Command) -> Result<Response> {
        let leader = self.leader(call).await?;
        self.execute_at(call, &leader, command).await
    }

    async fn execute_at(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        leader: &Arc<str>,
        mut command: Command,
    ) -> Result<Response> {
        command.set_header(&self.header(self.cluster_id()));
        let (name, path) = (command.label(), command.path());
        let deadline = call.request_deadline(call.now(), call.config().pd.timeout)?;
        let admitted = self.admit(call, &command)?;
        let via = self.forwarder().filter(|_| is_forwarded(&command));
        let sent = self
            .send(call, leader, via.as_ref(), command, deadline)
            .await;
        if let Some(number) = admitted {
            let is_overloaded = sent.as_ref().is_err_and(is_overload);
            self.breaker.lock().on_result(number, is_overloaded);
        }
        match sent {
            Ok(response) => match response.header_error() {
                None => {
                    self.on_answer(call, leader, via.is_some());
                    Ok(response)
                }
                Some(error) => {
                    // Region look-ups are answered by every member. One that does not lead fails with this error
                    // while it lacks regions; the leader answers that it found none. For `GetOperator`, the leader
                    // returns this error too.
                    let is_follower = error.r#type == pdpb::ErrorType::RegionNotFound as i32
                        && !matches!(response, Response::GetOperator(_));
                    if is_follower || means_leader_changed(&error.message) {
                        self.refresh_for(call).await?;
                    }
                    Err(Error::Pd {
                        call: name,
                        message: error.message.as_str().into(),
                    })
                }
            },
            Err(error) if is_unimplemented(&error) => {
                let method = path.rsplit('/').next().unwrap_or(path);
                self.support.on_unimplemented(method);
                Err(unsupported_by_pd(Feature::PdRequest(method), leader))
            }
            Err(error) => {
                if let Some(message) = refusal(&error) {
                    // A member refuses to forward to one that does not lead any more.
                    if via.is_some() {
                        let _ = self.refresh_for(call).await;
                    }
                    return Err(Error::Pd {
                        call: name,
                        message: message.clone(),
                    });
                }
                // The first error is the more telling one, whatever becomes of the look-up; a
                // mismatch alone is final.
                match self.refresh_for(call).await {
                    Err(mismatch @ Error::ClusterIdMismatch { .. }) => Err(mismatch),
                    Ok(()) | Err(_) => Err(error),
                }
            }
        }
    }

    /// Refuses a request about regions while PD is overloaded, if the client is to notice that.
    fn admit(&self, call: &Call<'_>, command: &Command) -> Result<Option<u64>> {
        let is_about_regions = matches!(
            command,
            Command::QueryRegion(_)
                | Command::BatchScanRegions(_)
                | Command::GetRegion(_)
                | Command::GetPrevRegion(_)
                | Command::GetRegionById(_)
        );
        let config = &call.config().pd.circuit_breaker;
        let Some(config) = config.as_ref().filter(|_| is_about_regions) else {
            return Ok(None);
        };
        let admitted = self.breaker.lock().admit(config, call.now());
        let refused = || Error::Pd {
            call: command.label(),
            message: "not sent: the circuit breaker is open (Config::pd.circuit_breaker)".into(),
        };
        admitted.map(Some).ok_or_else(refused)
    }

    /// One call to the leader, repeated until it succeeds or the budget is used up.
    async fn ask<M: PdRequest>(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        message: M,
    ) -> Result<M::Response> {
        self.ask_until(call, message, is_final).await
    }

    /// One call to the leader, repeated until it answers or the budget is used up. What PD refuses is not
    /// asked again.
    async fn ask_unless_refused<M: PdRequest>(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        message: M,
    ) -> Result<M::Response> {
        self.ask_until(call, message, is_refused).await
    }

    /// One call to the leader, repeated until it succeeds, fails for good, or the budget is used up.
    async fn ask_until<M: PdRequest>(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        message: M,
        fails_for_good: fn(&Error) -> bool,
    ) -> Result<M::Response> {
        let command = message.into();
        read::<M>(self.repeat(call, &command, fails_for_good).await?)
    }

    fn repeat<'a>(
        self: &'a Arc<Self>,
        call: &'a mut Call<'_>,
        command: &'a Command,
        fails_for_good: fn(&Error) -> bool,
    ) -> BoxFuture<'a, Result<Response>> {
        boxed(async move {
            loop {
                match self.execute(call, command.clone()).await {
                    Ok(response) => return Ok(response),
                    Err(error) if fails_for_good(&error) => return Err(error),
                    Err(error) => call.back_off(BackoffKind::PdRpc, error).await?,
                }
            }
        })
    }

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
        let fails_for_good = |error: &Error| is_final(error) || says(error, "not found");
        match self.ask_until(call, request, fails_for_good).await {
            Ok(reply) => Ok(reply.store.map(|store| *store)),
            Err(error) if says(&error, "not found") => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Every store that has not been removed.
    pub(crate) async fn stores(
        self: &Arc<Self>,
        call: &mut Call<'_>,
    ) -> Result<Vec<metapb::Store>> {
        Ok(self.ask(call, all_stores()).await?.stores)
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

const NOT_LOST: u64 = 0;

/// Whether the endpoint can't be a PD member: its address is invalid, or the server does not
/// implement the PD service, as a TiKV store.
pub(crate) fn is_not_pd(error: &Error) -> bool {
    let Error::Transport(failure) = error else {
        return false;
    };
    is_unimplemented(error) || matches!(failure.error, TransportError::Address { .. })
}

/// Whether a request got no response from its server. A proxy reports that as `UNAVAILABLE`.
fn is_unreachable(error: &Error) -> bool {
    const UNAVAILABLE: u32 = 14;
    let Error::Transport(failure) = error else {
        return false;
    };
    matches!(
        failure.error,
        TransportError::Connect { .. }
            | TransportError::Deadline { .. }
            | TransportError::Broken { .. }
            | TransportError::Status {
                code: UNAVAILABLE,
                ..
            }
    )
}

/// Whether the server answered that it has no such method.
fn is_unimplemented(error: &Error) -> bool {
    matches!(error, Error::Transport(failure) if failure.error.is_unimplemented())
}

/// PD's words, if a service without a header has refused a request: other failures have other codes.
fn refusal(error: &Error) -> Option<&Arc<str>> {
    const UNKNOWN: u32 = 2;
    const INVALID_ARGUMENT: u32 = 3;
    match error {
        Error::Transport(failure) => match &failure.error {
            TransportError::Status {
                code: UNKNOWN | INVALID_ARGUMENT,
                message,
                ..
            } => Some(message),
            _ => None,
        },
        _ => None,
    }
}

/// Whether PD's leader has refused a request, or trying again can't help for another reason.
fn is_refused(error: &Error) -> bool {
    match error {
        Error::Pd { message, .. } => !means_leader_changed(message),
        error => is_final(error),
    }
}

/// Whether to give up a request that has been tried for this long.
pub(crate) fn is_lasting_refusal(error: &Error, tried_for: Duration) -> bool {
    let may_be_brief = matches!(error, Error::Pd { .. }) && tried_for < REFUSALS_RETRIED;
    is_refused(error) && !may_be_brief
}

/// Whether trying again can't help.
pub(crate) fn is_final(error: &Error) -> bool {
    is_unimplemented(error)
        || matches!(
            error,
            Error::ClusterIdMismatch { .. }
                | Error::Closed
                | Error::DeadlineExceeded(_)
                | Error::Protocol { .. }
                // For a barrier that is too late.
                | Error::SnapshotTooOld { .. }
                | Error::Unsupported(_)
        )
}

/// Whether PD has refused a request with these words: it has no codes for most errors.
fn says(error: &Error, words: &str) -> bool {
    matches!(error, Error::Pd { message, .. } if message.contains(words))
}

/// The response to a request, if it is one.
pub(crate) fn read<M: PdRequest>(response: Response) -> Result<M::Response> {
    let label = response.label();
    M::response(response)
        .ok_or_else(|| Error::protocol(format!("PD answered {} with {label}", M::LABEL)))
}
