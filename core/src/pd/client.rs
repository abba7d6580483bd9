//! Sends requests to PD's leader, and retries them with backoff.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::pdpb;

use super::access::Access;
use super::allocator::{Allocator, AllocatorCache};
use super::availability::{Availability, RefreshCause};
use super::confirmation::Confirmation;
use super::errors::{
    error_from_header, is_final, is_metadata_refused, is_not_pd, is_unimplemented, not_pd,
    refusal_message, with_rate_limit_as_status,
};
use super::gc_settings::GcSettings;
use super::leader::LeaderDiscovery;
use super::lookups::RegionLookups;
use super::members::Members;
use super::rejection_reports::RejectionReports;
use super::wrong_server::needs_new_connection;
use crate::base::error::server_text::{ServerText, is_transient};
use crate::base::{
    Advertiser, BackoffKind, Error, Feature, Instant, KeyCodec, KeyMode, Result, boxed,
};
use crate::call::{Call, CallOptions};
use crate::driver::{Endpoint, Rpc};
use crate::task::Flights;
use crate::wire::support::{PdSupport, is_missing_in_8_5, unsupported_by_pd};
use crate::wire::{Command, PdRequest, Response};

/// The timeout of a request for which another member can be tried.
pub(super) const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for which a call waits for a response that it can do without.
pub(crate) const BRIEF_PD_TIMEOUT: Duration = Duration::from_millis(250);

/// Repeats an attempt of several requests to one leader until it succeeds, is refused, or the
/// budget is used up. `$pd` is the `PdClient`, and `$call` is the call that backs off. `$attempt`
/// is a future, which is created anew for each attempt with `$leader` bound to the leader's URL.
macro_rules! retry_on_leader {
    ($pd:ident, $call:ident, |$leader:ident| $attempt:expr) => {
        loop {
            let attempt = match $pd.leader($call).await {
                Ok($leader) => $attempt.await,
                Err(error) => Err(error),
            };
            match attempt {
                Err(error) if !$crate::pd::errors::is_refused(&error) => {
                    let kind = $crate::base::wait_reason::BackoffKind::PdRpc;
                    $call.back_off(kind, error).await?;
                }
                ended => break ended,
            }
        }
    };
}

/// The client of one PD cluster.
///
/// Its async methods send the requests. The state that they share is in the types of its fields,
/// each of which keeps its own rules and sends nothing.
pub(crate) struct PdClient {
    pub(super) discovery: LeaderDiscovery,
    pub(super) availability: Availability,
    /// The refresh of the members that is in flight, which concurrent callers share.
    pub(super) refreshes: Arc<Flights<(), Result<()>>>,
    pub(super) confirmation: Confirmation,
    pub(super) access: Access,
    pub(super) lookups: RegionLookups,
    pub(super) support: PdSupport,
    pub(super) gc_settings: GcSettings,
    pub(super) rejection_reports: RejectionReports,
    pub(super) allocator_cache: AllocatorCache,
    /// The lookup of the timestamp allocator that is in flight, which concurrent callers share.
    pub(super) allocator_lookups: Arc<Flights<(), Result<Allocator>>>,
    pub(super) call_options: Arc<CallOptions>,
    mode: KeyMode,
    /// The client's keyspace, as loaded from PD.
    pub(super) keyspace: OnceLock<KeyspaceFound>,
}

/// A keyspace that can be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyspaceFound {
    pub(crate) id: u32,
    pub(crate) name: String,
}

/// The properties of a request that decide how its outcome is handled.
struct SentRequest<'a> {
    name: &'static str,
    leader: &'a Arc<str>,
    deadline: Instant,
    is_forwarded: bool,
    /// Whether only a leader serves the request, so that a response shows that PD is available.
    needs_leader: bool,
    reads_etcd: bool,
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
            discovery: LeaderDiscovery::new(members),
            availability: Availability::default(),
            refreshes: Arc::default(),
            confirmation: Confirmation::default(),
            access: Access::default(),
            lookups: RegionLookups::default(),
            support: PdSupport::default(),
            gc_settings: GcSettings::default(),
            rejection_reports: RejectionReports::default(),
            allocator_cache: AllocatorCache::default(),
            allocator_lookups: Arc::default(),
            call_options,
            mode,
            keyspace: OnceLock::new(),
        })
    }

    /// The encoding of the client's keys.
    pub(crate) fn codec(&self) -> KeyCodec {
        KeyCodec::new(self.mode, self.keyspace.get().map(|found| found.id))
    }

    /// Zero until [`PdClient::refresh`] succeeded once.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.discovery.cluster_id()
    }

    pub(super) fn header(&self, cluster_id: u64) -> pdpb::RequestHeader {
        pdpb::RequestHeader {
            cluster_id,
            caller_id: "tikv-client-rs".into(),
            caller_component: match (&self.call_options.config.pd.caller_component, self.mode) {
                (Some(name), _) => name.as_str().into(),
                (None, KeyMode::Txn) => "txnkv-client-rs".into(),
                (None, KeyMode::Raw) => "rawkv-client-rs".into(),
            },
            ..Default::default()
        }
    }

    /// Sends a request with a short timeout, because another member can be tried instead.
    pub(super) async fn send_to_member(
        &self,
        call: &mut Call<'_>,
        url: &Arc<str>,
        command: Command,
    ) -> Result<Response> {
        let deadline = call.now() + MEMBER_TIMEOUT.min(call.config().pd.timeout);
        self.send(call, url, None, command, deadline).await
    }

    /// Sends a request to `url` once, through the member `via` if there is one. Records whether the
    /// server was reached, and replaces the connection if the wrong server may have responded.
    pub(super) async fn send(
        &self,
        call: &mut Call<'_>,
        url: &Arc<str>,
        via: Option<&Arc<str>>,
        command: Command,
        deadline: Instant,
    ) -> Result<Response> {
        let endpoint = Endpoint::pd(url.clone());
        let forwarder = via.cloned().map(Endpoint::pd);
        let mut rpc = Rpc::new(&endpoint, &command, deadline);
        rpc.via = forwarder.as_ref();
        let search = self.leader_search(url, call.now());
        let is_to_leader = via.is_none() && self.discovery.is_leader(url);
        let reroute = is_to_leader.then_some(&search);
        let sent = call.send_or_reroute(rpc, reroute).await;
        if sent.is_ok() {
            self.discovery.on_reached(via.unwrap_or(url));
        }

        let advertiser = match command {
            Command::FindGroupByKeyspaceId(_) => Advertiser::TsoService,
            _ => Advertiser::Pd,
        };
        let sent = with_rate_limit_as_status(sent, url);
        if needs_new_connection(&command, &sent, self.cluster_id()) {
            call.io().reconnect(forwarder.as_ref().unwrap_or(&endpoint));
        }
        let sent = match sent {
            Err(error) if error.is_unimplemented() && matches!(command, Command::GetMembers(_)) => {
                Err(not_pd(via.unwrap_or(url), &error))
            }
            sent => sent,
        };
        sent.map_err(|error| self.failure(error, url, via, advertiser))
    }

    /// Sends a request to the leader once. After a failure that may be due to a change of leader,
    /// this looks up the leader again before it returns.
    pub(super) async fn call_once<M: PdRequest>(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        message: M,
    ) -> Result<M::Response> {
        read::<M>(boxed(self.execute(call, message.into())).await?)
    }

    /// As [`call_once`](Self::call_once), for a request that relies on what this member supports.
    pub(super) async fn call_member<M: PdRequest>(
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

    /// Sends a request to `leader` once. Passes the outcome to the circuit breaker, ends an outage
    /// if PD has served the request, and refreshes the members if the leader may have changed.
    async fn execute_at(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        leader: &Arc<str>,
        mut command: Command,
    ) -> Result<Response> {
        command.set_header(&self.header(self.cluster_id()));
        let path = command.path();
        let deadline = call.request_deadline(call.now(), call.config().pd.timeout)?;
        let admitted = match &call.config().pd.circuit_breaker {
            Some(breaker) => self.lookups.admit(&command, breaker, call.now())?,
            None => None,
        };
        let via = self.forwarder_for(&command);
        let may_be_missing = is_missing_in_8_5(&command);
        let request = SentRequest {
            name: command.label(),
            leader,
            deadline,
            is_forwarded: via.is_some(),
            needs_leader: !command.is_served_by_any_member(),
            reads_etcd: command.reads_etcd(),
        };

        let mut sent = self
            .send(call, leader, via.as_ref(), command, deadline)
            .await;
        // A method that every supported PD has can still be unimplemented: another kind of server
        // may have got the address, or a proxy may have lost its route. The response to
        // `GetMembers` shows whether the server is PD.
        if !may_be_missing && sent.as_ref().is_err_and(is_unimplemented) {
            let listed = self.member_list(call, via.as_ref().unwrap_or(leader), MEMBER_TIMEOUT);
            if let Some(error) = boxed(listed).await.err().filter(is_not_pd) {
                sent = Err(error);
            }
        }
        if let Some(lookup) = admitted {
            self.lookups.on_ended(lookup, sent.as_ref().err());
        }

        match sent {
            Ok(response) => {
                self.handle_response(call, &request, response.header_error())
                    .await?;
                Ok(response)
            }
            Err(error) => match self.as_unsupported(&error, path, leader) {
                Some(unsupported) => Err(unsupported),
                None => Err(self.on_request_failed(call, &request, error).await),
            },
        }
    }

    /// Updates the state of PD from a response, and fails with the error in its header, if any.
    async fn handle_response(
        self: &Arc<Self>,
        call: &Call<'_>,
        request: &SentRequest<'_>,
        header_error: Option<pdpb::Error>,
    ) -> Result<()> {
        let message = header_error
            .as_ref()
            .map_or("", |error| error.message.as_str());
        if ServerText::NotLeader.is_in(message) {
            self.refresh_for(call).await?;
        } else if request.needs_leader && !is_transient(message) {
            self.on_response(call, request.leader, request.is_forwarded);
        } else {
            self.refresh_if_old(call, request.is_forwarded);
        }
        match header_error {
            Some(error) => Err(error_from_header(request.name, &error)),
            None => Ok(()),
        }
    }

    /// Refreshes the members if a failure may be due to a change of leader. Returns the error for
    /// the caller.
    async fn on_request_failed(
        self: &Arc<Self>,
        call: &Call<'_>,
        request: &SentRequest<'_>,
        error: Error,
    ) -> Error {
        if let Some(message) = refusal_message(&error) {
            // A member refuses to forward to a member that does not lead any more.
            if request.is_forwarded {
                let _ = self.refresh_for(call).await;
            }
            return Error::pd(request.name, message.clone());
        }
        if self.has_other_leader(request.leader) {
            return error;
        }
        let reason = if request.reads_etcd && call.now() >= request.deadline {
            RefreshCause::SlowEtcd
        } else {
            RefreshCause::LeaderInDoubt
        };
        // The request's error is more useful than the error of the refresh. The exception is a
        // mismatch of the cluster id, which is final.
        match self.refresh_after_failure(call, reason).await {
            Err(mismatch @ Error::ClusterIdMismatch { .. }) => mismatch,
            Ok(()) | Err(_) => error,
        }
    }

    /// The [`Error::Unsupported`] for a status of PD that means that its version can't serve the
    /// request; `None` for other failures.
    pub(super) fn as_unsupported(
        &self,
        error: &Error,
        path: &'static str,
        leader: &Arc<str>,
    ) -> Option<Error> {
        if is_unimplemented(error) {
            return Some(self.on_unimplemented(path, leader));
        }
        is_metadata_refused(error).then(|| unsupported_by_pd(Feature::MetadataKeys, leader))
    }

    /// Records that the leader lacks the gRPC method at `path`, and returns the error for that.
    fn on_unimplemented(&self, path: &'static str, leader: &Arc<str>) -> Error {
        let method = path.rsplit('/').next().unwrap_or(path);
        self.support.on_unimplemented(method);
        let feature = match method {
            // Every supported PD has this method, and no key can be located without it.
            "BatchScanRegions" => Feature::MinimumVersion,
            _ => Feature::PdRequest(method),
        };
        unsupported_by_pd(feature, leader)
    }

    /// Sends a request to the leader, and retries until it succeeds or the budget is used up.
    pub(super) async fn request<M: PdRequest>(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        message: M,
    ) -> Result<M::Response> {
        self.request_until(call, message, is_final).await
    }

    /// Sends a request to the leader, and retries until it succeeds, fails permanently, or the
    /// budget is used up.
    pub(super) async fn request_until<M: PdRequest>(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        message: M,
        is_permanent: fn(&Error) -> bool,
    ) -> Result<M::Response> {
        let command = message.into();
        read::<M>(self.repeat(call, &command, is_permanent).await?)
    }

    fn repeat<'a>(
        self: &'a Arc<Self>,
        call: &'a mut Call<'_>,
        command: &'a Command,
        is_permanent: fn(&Error) -> bool,
    ) -> BoxFuture<'a, Result<Response>> {
        boxed(async move {
            loop {
                match self.execute(call, command.clone()).await {
                    Ok(response) => return Ok(response),
                    Err(error) if is_permanent(&error) => return Err(error),
                    Err(error) => call.back_off(BackoffKind::PdRpc, error).await?,
                }
            }
        })
    }
}

/// Converts a response to the type that request `M` expects.
pub(crate) fn read<M: PdRequest>(response: Response) -> Result<M::Response> {
    let label = response.label();
    M::response(response)
        .ok_or_else(|| Error::protocol(format!("PD answered {} with {label}", M::LABEL)))
}
