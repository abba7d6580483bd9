//! Sends one request to one region: selects a replica, sends, handles errors, backs off, retries.
//!
//! `routing` classifies errors and `replica` selects the replica; this file applies their
//! decisions. If a retry to the same region cannot help, the caller must locate the region again.
//! (client-go: `RegionRequestSender`)
//!
//! | file | contents |
//! |---|---|
//! | `reroute` | the checks that an attempt without a useful response starts |
//! | `leaving` | the results of those checks for which a request goes on elsewhere |
//! | `resend` | a request that goes on elsewhere while its first attempt stays open |

mod leaving;
mod reroute;
mod resend;

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::errorpb;

use self::leaving::WhenOverdue;
use self::reroute::{BetterRoute, LastAttempt};
use super::concurrency::feed_slot;
use super::measure;
use super::request::{Relocate, RequestKind, SendOptions, SendOutcome, Sent};
use crate::backoff::Service;
use crate::base::error::limit;
use crate::base::{BackoffKind, Error, Instant, Mutex, Result, TransportError, Why, boxed};
use crate::call::{Call, ReadTarget, label_of_read};
use crate::cluster::Cluster;
use crate::driver::{Io, Rpc};
use crate::health::{AccessKind, Signal};
use crate::plant;
use crate::replica::{self, SelectedReplica, Selector};
use crate::routing::{CachedRegion, Effect, Liveness, RegionError, RegionVerdict, RetryDecision};
use crate::task::{BytePermit, join_all, until};
use crate::telemetry::metrics::RoutingMeasure;
use crate::wire::command::RequestEncoder;
use crate::wire::context::{AttemptContext, RequestContext};
use crate::wire::{Command, RegionResponse, Response, TikvRequest};

/// Sends a request to a region.
///
/// Not an `async fn`, whose future would hold the request twice: as passed and as sent. The rest of
/// the state is created inside the future, so that nothing large is moved.
pub(crate) fn send<'a, C>(
    cluster: &'a Arc<Cluster>,
    call: &'a mut Call<'_>,
    region: &'a Arc<CachedRegion>,
    request: C,
    options: &'a SendOptions,
) -> impl Future<Output = Sent<C::Response>> + Send
where
    C: TikvRequest,
    C::Response: RegionResponse,
{
    let mut command: Command = request.into();
    command.add_prefixes(cluster.regions.codec());
    async move {
        let mut attempts = Attempts::new(cluster, call, region, &command, options);
        let outcome = attempts.send_with_retries(call, &mut command).await;
        // The caller goes on with a reloaded region, so its route needs no check.
        if call.may_back_off() && outcome.is_ok() {
            attempts.state = LastAttempt::Settled;
        }
        if call.is_measured() && attempts.sends > 0 {
            attempts.measure(call, &command, &outcome);
        }
        Sent {
            outcome: outcome.and_then(SendOutcome::of::<C>),
            may_be_applied: attempts.may_be_applied,
            sends: attempts.sends,
        }
    }
}

/// The most time that is left for the refusal of a late prewrite to arrive.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(1);

/// The attempts of one request.
struct Attempts<'a> {
    cluster: &'a Arc<Cluster>,
    io: &'a Io<'a>,
    selector: Selector<'a>,
    options: &'a SendOptions,
    may_be_applied: bool,
    sends: u32,
    /// The replica that a read was sent to first.
    first_read: Option<ReadTarget>,
    /// The error of the last attempt.
    last_error: Option<Error>,
    /// Set once the current attempt has found a better route.
    better_route: Mutex<Option<Box<BetterRoute>>>,
    /// Whether the options of the call forbid its backoffs, or limit their time.
    has_limited_retries: bool,
    /// The number of earlier attempts that were kept open at other stores.
    kept_open: u8,
    when_overdue: WhenOverdue,
    access: AccessKind,
    state: LastAttempt,
    /// The time at which the last attempt was sent.
    sent_at: Instant,
    /// Whether that attempt has gone to a leader whose store was suspected.
    is_at_suspect: bool,
    /// The time for which the first attempt has waited for the check of its route.
    check_wait_ms: u8,
}

/// The failure of one attempt.
enum AttemptFailure {
    Region(Box<errorpb::Error>),
    Transport(TransportError),
}

/// Checks that a response matches `command` and has no region error. Removes the key prefixes.
#[inline(always)]
fn check_response(
    cluster: &Cluster,
    target: &SelectedReplica<'_>,
    command: &Command,
    response: &mut Response,
) -> Result<(), AttemptFailure> {
    let address = target.endpoint.address();
    if response.label() != command.label() {
        return Err(AttemptFailure::Transport(TransportError::Decode {
            address: address.clone(),
            message: format!("no answer to {}", command.label()).into(),
        }));
    }
    response
        .remove_prefixes(cluster.regions.codec(), address)
        .map_err(AttemptFailure::Transport)?;
    match response.take_region_error() {
        None if response.is_snapshot_timeout() => {
            Err(AttemptFailure::Region(Box::new(deadline_exceeded())))
        }
        None => Ok(()),
        Some(error) => reject(error),
    }
}

/// Fails an attempt with its region error.
fn reject(error: errorpb::Error) -> Result<(), AttemptFailure> {
    plant!(NotReadyIsEmpty => match error.data_is_not_ready {
        Some(_) => Ok(()),
        None => Err(AttemptFailure::Region(Box::new(error))),
    });
    Err(AttemptFailure::Region(Box::new(error)))
}

/// Whether an attempt is sent as a stale read. A leader may serve one above its safe timestamp
/// without raising its `max_ts`, so that a later async commit could appear below the read.
fn is_stale_read(target: &SelectedReplica<'_>, is_leader: bool) -> bool {
    plant!(StaleReadToLeader => target.stale_read);
    target.stale_read && !is_leader
}

/// The region error of a store that has exceeded the deadline of a request.
fn deadline_exceeded() -> errorpb::Error {
    let busy = errorpb::ServerIsBusy {
        reason: "deadline is exceeded while the store waited for its snapshot".into(),
        ..Default::default()
    };
    errorpb::Error {
        server_is_busy: Some(busy),
        ..Default::default()
    }
}

/// Waits while other reads use `requests.max_queued_bytes`: without a timeout, for as long as a
/// request may take.
///
/// Reads are admitted in order. As with a semaphore, a read keeps its share while its future is not
/// polled.
async fn wait_for_bytes(call: &Call<'_>, permit: &BytePermit<'_>, max: usize) -> Result<()> {
    let end = call.now() + call.config().requests.timeout;
    let end = call.deadline().is_none().then_some(end);
    let admitted = until(call.io(), end, Why::QueuedReads, permit.wait());
    let admitted = call.wait(Why::QueuedReads, admitted).await?;
    admitted.map_err(|_| limit::too_many_bytes(max))
}

/// Rare paths are boxed, so that the future of a successful request stays small.
impl<'a> Attempts<'a> {
    fn new(
        cluster: &'a Arc<Cluster>,
        call: &Call<'a>,
        region: &'a Arc<CachedRegion>,
        command: &Command,
        options: &'a SendOptions,
    ) -> Self {
        let call_options = call.options();
        let mut replicas = replica::SelectorOptions::default();
        if options.kind.is_read() {
            if call.config().next_gen {
                (replicas.is_read, replicas.leader_only) = (true, true);
            } else {
                let reads = &call_options.reads;
                replicas = reads.of_request(options.keys, options.met_lock);
                replicas.is_batched = options.is_batched;
                if replicas.chooses_replica() && replicas.lacks_preferred_replica(region) {
                    cluster.search_replicas(call.io(), region);
                }
            }
            replicas.has_attempt_timeout = call.attempt_timeout().is_some();
        }
        replicas.forwarding = call.config().forwarding;
        Attempts {
            cluster,
            io: call.io(),
            selector: Selector::new(region, replicas, call_options.random()),
            options,
            may_be_applied: false,
            sends: 0,
            first_read: None,
            last_error: None,
            better_route: Mutex::default(),
            kept_open: 0,
            when_overdue: WhenOverdue::of(command),
            access: if command.is_read() {
                AccessKind::Read
            } else {
                AccessKind::Write
            },
            state: LastAttempt::Settled,
            sent_at: Instant::ZERO,
            is_at_suspect: false,
            check_wait_ms: 0,
            has_limited_retries: !call_options.retries || call_options.retry_timeout.is_some(),
        }
    }

    async fn send_with_retries(
        &mut self,
        call: &mut Call<'_>,
        command: &mut Command,
    ) -> Result<SendOutcome<Response>> {
        let is_read = self.options.kind.is_read() || matches!(command, Command::BufferBatchGet(_));
        // A scan that is not polled keeps its requests. A resend has the permit of its first attempt.
        let is_limited =
            is_read && self.kept_open == 0 && !matches!(call.io().label, "scan" | "raw_scan");
        let reads = &self.cluster.background.reads;
        let permit = is_limited.then(|| reads.enter(RequestEncoder::new(None, command).len));
        if let Some(permit) = permit.as_ref().filter(|it| it.number.is_some()) {
            boxed(wait_for_bytes(call, permit, reads.max)).await?;
        }
        if self
            .selector
            .region()
            .leader_store()
            .health()
            .is_suspected(self.access)
        {
            boxed(self.check_before_sending(call)).await;
        }
        loop {
            if self.selector.lost_stores().next().is_some() {
                let (stores, lost) = (&self.cluster.stores, self.selector.lost_stores());
                join_all(lost.map(|store| stores.probe_needed(call, store))).await;
            }
            let mut now = call.now();
            let Some(target) = self.selector.next(now) else {
                call.note(RoutingMeasure::NoReplica(self.selector.failure()));
                if self.has_sent() {
                    call.end_attempt_timeout();
                }
                if let Some(backoff) = self.selector.longest_deferred() {
                    boxed(self.wait_for_busy_store(call, backoff.kind, backoff.cause)).await?;
                }
                return Ok(SendOutcome::Relocate(self.out_of_replicas()));
            };
            if let Some(backoff) = &target.backoff {
                if boxed(self.wait_for_busy_store(call, backoff.kind, backoff.cause.clone()))
                    .await?
                {
                    continue;
                }
                now = call.now();
            }
            if let Some(checks) = self.cluster.preflight(call, command) {
                checks.await?;
                now = call.now();
            }
            let failure = match self.attempt(call, &target, command, now).await? {
                Ok(mut response) => match self.accept(call, &target, command, &mut response) {
                    Ok(()) => {
                        self.state = LastAttempt::Settled;
                        call.on_served();
                        self.report_recovery(call, &target);
                        if self.options.is_divisible {
                            call.row_limit.on_response();
                        }
                        return Ok(SendOutcome::Response(response));
                    }
                    Err(failure) => failure,
                },
                Err(error) => AttemptFailure::Transport(error),
            };
            self.selector.spent(call.ended_at().since(self.sent_at));
            match failure {
                AttemptFailure::Region(error) => {
                    let handled = boxed(self.on_region_error(call, &target, *error));
                    if let Some(relocate) = handled.await? {
                        return Ok(SendOutcome::Relocate(relocate));
                    }
                }
                AttemptFailure::Transport(error) => {
                    let handled = boxed(self.on_no_response(call, &target, command, error));
                    if let Some(outcome) = handled.await? {
                        return Ok(outcome);
                    }
                }
            }
        }
    }

    /// Ends the backoffs of the calls that wait for the store or the leader that has responded.
    fn report_recovery(&self, call: &Call<'_>, target: &SelectedReplica<'_>) {
        let recoveries = call.options().recoveries();
        let now = call.ended_at();
        if recoveries.is_watching(now) {
            recoveries.on_served(Service::Store(target.contacted().id()), now);
            if !target.replica_read && !target.stale_read {
                recoveries.on_served(Service::Leader(self.selector.region().id()), now);
            }
        }
    }

    /// Records the metrics of a request that was sent at least once.
    fn measure(&self, call: &Call<'_>, command: &Command, ended: &Result<SendOutcome<Response>>) {
        call.note(RoutingMeasure::Attempts {
            retries: self.sends.saturating_sub(1),
            is_stale_read: self.selector.is_stale_read(),
        });
        let response = match ended {
            Ok(SendOutcome::Response(response)) => Ok(Some(response)),
            Ok(SendOutcome::Relocate(_)) => {
                if self.selector.region().invalid_reason().is_some() {
                    call.note(RoutingMeasure::Invalidation("invalidate_region_from_cache"));
                }
                Ok(None)
            }
            Err(_) => Err(()),
        };
        measure::on_request(call, command, response);
    }

    /// Whether any attempt was sent.
    fn has_sent(&self) -> bool {
        plant!(NeverPatient => false);
        self.sends > 0
    }

    /// Sends one attempt, once resource control, the limits and the commit guard permit it.
    async fn attempt(
        &mut self,
        call: &mut Call<'_>,
        target: &SelectedReplica<'_>,
        command: &mut Command,
        mut now: Instant,
    ) -> Result<Result<Response, TransportError>> {
        if self.options.is_divisible {
            call.rows_requested = command.limit_rows(call.row_limit.rows());
        }
        let mut units = None;
        if call.options().resource_group.is_some() {
            let (groups, region) = (&self.cluster.resource_groups, self.selector.region());
            let replicas = region.peers().len() + region.other_peers().len();
            units = boxed(groups.acquire(call, command, replicas)).await?;
            now = call.now();
        }
        let mut _feed_slot = None;
        if call.options().is_of_feed {
            _feed_slot = boxed(feed_slot(call, target.store)).await?;
            now = call.now();
        }
        // After all other waits, so that the result still holds when the request is sent.
        if let Some((guard, parts)) = &self.options.commits
            && let Some(check) = guard.before_send(parts, call, now)
        {
            check.await?;
            now = call.now();
        }
        let timeout = self.timeout(call);
        let deadline = call.request_deadline(now, timeout)?;
        let limit = call.config().stores.max_in_flight;
        let limit = limit.filter(|_| !command.ignores_limit());
        let in_flight = limit.map(|limit| target.store.count_in_flight(limit));
        let in_flight = in_flight.transpose().inspect_err(|_| {
            let (store, address) = (target.store.id(), &**target.endpoint.address());
            call.note(RoutingMeasure::StoreLimit { store, address });
        })?;
        if self.selector.prefers_leader() {
            let (store, is_leader) = (target.store.id(), target.is_leader);
            call.note(RoutingMeasure::PreferLeader { store, is_leader });
        }
        if let Some((guard, parts)) = &self.options.commits
            && !guard.try_start(parts)
        {
            return Err(call.deadline_exceeded(Why::CallerDeadline, self.last_error.take()));
        }
        self.sends += 1;
        self.state = LastAttempt::InFlight;
        self.sent_at = now;
        self.is_at_suspect = target.store.health().is_suspected(self.access) && target.is_leader;
        let sent = {
            let time = self.execution_time(call, now, deadline);
            let mut context = self.context(call, target, time);
            let mut rpc = Rpc::new(&target.endpoint, command, deadline);
            if let (Some(units), Some(of)) = (&mut units, &call.options().resource_group) {
                let (of, used) = units.send(target.store.id(), of);
                call.record(&used.into());
                rpc.priority = of.override_priority.try_into().unwrap_or_default();
                context.attempt.resource_control_context = Some(Box::new(of));
            }
            rpc.via = target.via.as_ref().map(|via| &via.endpoint);
            if let Some(progress) = call.io().progress() {
                progress.on_request(target.store.id(), now);
            }
            let sent = call.send_or_reroute(rpc.with_context(&context), Some(&*self));
            let sent = sent.await;
            if let Some(progress) = call.io().progress() {
                progress.on_request_ended(target.store.id());
            }
            if let (Some(units), Ok(response)) = (&units, &sent) {
                let more = units.settle(call.ended_at(), target.store.id(), response);
                call.record(&more.into());
                if let Some(is_outside) = target.endpoint.is_outside(call.config().zone.as_deref())
                {
                    let request = RequestEncoder::new(Some(&context), command).len;
                    units.report_traffic(is_outside, request + response.encoded_len());
                }
            }
            sent
        };
        drop(in_flight);
        self.state = LastAttempt::Failed;
        let time = call.ended_at().since(self.sent_at);
        self.selector.record_latency(time);
        Ok(sent)
    }

    /// [Checks](check_response) a response, and records that its replica has served the request.
    fn accept(
        &mut self,
        call: &Call<'_>,
        target: &SelectedReplica<'_>,
        command: &Command,
        response: &mut Response,
    ) -> Result<(), AttemptFailure> {
        check_response(self.cluster, target, command, response)?;
        self.selector.on_success();
        let health = target.store.health();
        if health.is_suspected(self.access)
            && !target.replica_read
            && !is_stale_read(target, target.is_leader)
        {
            health.on(Signal::Served(self.access, self.sent_at), call.ended_at());
        }
        if !self.selector.is_for_leader() {
            health.on_read_served(call.ended_at().since(self.sent_at));
        }
        if call.io().progress().is_some() {
            health.on_unattended_response(call.ended_at());
        }
        Ok(())
    }

    /// The timeout of the next attempt.
    fn timeout(&self, call: &Call<'_>) -> Duration {
        let config = &call.config().requests;
        match self.options.kind {
            RequestKind::Get => call.attempt_timeout().unwrap_or(config.timeout),
            RequestKind::Scan => call.attempt_timeout().unwrap_or(config.range_timeout),
            RequestKind::Write | RequestKind::WriteOnce => config.timeout,
        }
    }

    /// The time in which a store may begin to execute an attempt.
    ///
    /// For a prewrite that may commit a call of `transact`, it ends a tenth of the timeout early.
    /// The store's refusal then arrives in time, and the call is not undetermined.
    fn execution_time(&self, call: &Call<'_>, now: Instant, deadline: Instant) -> Duration {
        let time = deadline.since(now);
        let is_cut_off = self.options.commits.is_some()
            && call.options().transact.is_some()
            && call.deadline() == Some(deadline);
        match call.options().timeout {
            Some(timeout) if is_cut_off => {
                time - (timeout / 10).min(time / 2).min(REFUSAL_TIME_MAX)
            }
            _ => time,
        }
    }

    /// The request context of an attempt to `target` that may take `time`.
    fn context(
        &mut self,
        call: &Call<'_>,
        target: &SelectedReplica<'_>,
        time: Duration,
    ) -> RequestContext {
        let request_source = self.source_of_read(call, target);
        let options = self.options;
        // A write that is executed after its caller has given up could overwrite a later one.
        let limit = match options.kind.is_read() {
            true => time,
            false => time.min(call.config().requests.write_execution_limit),
        };
        // To TiKV, zero means no limit.
        let limit = limit.max(Duration::from_millis(1));
        // The leader may have changed during a backoff since the replica was selected.
        let region = self.selector.region();
        let is_leader = region.peers()[region.leader_index()].peer.id == target.peer.id;
        let region = region.ver_id();
        let attempt = AttemptContext {
            region_id: region.id,
            region_epoch: Some(region.epoch()),
            peer: Some(target.peer),
            cluster_id: self.cluster.pd.cluster_id(),
            resolved_locks: options.resolved_locks.clone(),
            committed_locks: options.committed_locks.clone(),
            request_source,
            resource_control_context: None,
            replica_read: target.replica_read,
            stale_read: is_stale_read(target, is_leader),
            busy_threshold_ms: target.busy_threshold_ms,
            is_retry_request: options.is_retry || self.sends > 1,
            max_execution_duration_ms: u64::try_from(limit.as_millis()).unwrap_or(u64::MAX),
        };
        RequestContext {
            attempt,
            shared: call.options().context().clone(),
        }
    }

    /// Records whether the failed attempt may have been executed.
    fn record_failure(&mut self, may_be_applied: bool) {
        self.may_be_applied |= may_be_applied;
        if let Some((guard, parts)) = &self.options.commits {
            guard.on_failure(parts, may_be_applied);
        }
    }

    /// The request source of a read, if the caller has set one. Writes send it unchanged.
    fn source_of_read(&mut self, call: &Call<'_>, target: &SelectedReplica<'_>) -> String {
        let source = call.options().source.as_ref();
        let Some(source) = source.filter(|_| self.options.kind.is_read()) else {
            return String::new();
        };
        let current = ReadTarget {
            is_leader: target.is_leader,
            is_stale: target.stale_read,
        };
        let first = *self.first_read.get_or_insert(current);
        label_of_read(source, first, (self.sends > 1).then_some(current))
    }

    /// Returns `None` if the request is to be sent again.
    async fn on_region_error(
        &mut self,
        call: &mut Call<'_>,
        target: &SelectedReplica<'_>,
        error: errorpb::Error,
    ) -> Result<Option<Relocate>> {
        // A search may have ended just before the response came.
        self.take_better_route();
        let error = RegionError::classify(error);
        self.record_failure(error.may_be_applied());
        if let RegionError::NotLeader { leader: Some(peer) } = &error {
            self.on_leader_hint(call, target.store, peer).await;
        }
        let verdict = self.selector.on_region_error(&error, call.now());
        let has_new_regions = self.apply_effects(call, target, &verdict, &error);
        let cause = error.to_error(self.selector.region().id(), target.store.id());
        self.last_error = Some(cause.clone());
        if self.options.is_once() && self.may_be_applied {
            return Err(cause);
        }
        match verdict.then {
            RetryDecision::Retry | RetryDecision::Postpone(_) | RetryDecision::Probe => Ok(None),
            RetryDecision::Backoff(kind @ BackoffKind::TikvServerBusy) => {
                self.wait_for_busy_store(call, kind, cause).await?;
                Ok(None)
            }
            RetryDecision::Backoff(kind) => {
                call.back_off(kind, cause).await?;
                Ok(None)
            }
            RetryDecision::Relocate => {
                let backoff = error.relocation_backoff(has_new_regions);
                Ok(Some(Relocate { backoff, cause }))
            }
            RetryDecision::Fail => {
                self.state = LastAttempt::Settled;
                Err(cause)
            }
            RetryDecision::Close => Err(Error::Closed),
        }
    }

    /// Returns the outcome of the request if the attempt was kept open beside a resend, and `None`
    /// if the request is to be sent again.
    async fn on_no_response(
        &mut self,
        call: &mut Call<'_>,
        target: &SelectedReplica<'_>,
        command: &Command,
        error: TransportError,
    ) -> Result<Option<SendOutcome<Response>>> {
        let is_rerouted = match self.take_better_route() {
            Some(BetterRoute::BesideOpen(first)) => {
                return self
                    .resend(call, target, command, first, error)
                    .await
                    .map(Some);
            }
            Some(BetterRoute::Known) => !error.may_have_been_sent(),
            None => false,
        };
        self.on_transport_error(call, target, error, is_rerouted)
            .await?;
        Ok(None)
    }

    async fn on_transport_error(
        &mut self,
        call: &mut Call<'_>,
        target: &SelectedReplica<'_>,
        error: TransportError,
        is_rerouted: bool,
    ) -> Result<()> {
        self.record_failure(error.may_have_been_sent());
        // An attempt timeout is short on purpose, and leads to another replica instead.
        if self.options.is_divisible
            && call.attempt_timeout().is_none()
            && error.is_response_timeout()
        {
            call.row_limit.on_timeout(call.rows_requested);
        }
        match error {
            // Also if it is unsent: requests that hang may have filled the store's queue.
            TransportError::Deadline { sent, .. } => self.on_timeout(sent),
            _ if error.is_response_timeout() => self.on_timeout(true),
            TransportError::Closed { .. } | TransportError::Refused(_) => {
                self.state = LastAttempt::Settled
            }
            _ => {}
        }
        let verdict = if is_rerouted {
            self.selector.on_rerouted(call.now())
        } else {
            self.selector.on_transport_error(&error, call.now())
        };
        let mut error = target.contacted().failure(error);
        if let Error::Transport(failure) = &mut error {
            failure.region = Some(self.selector.region().id());
        }
        let is_last = self.options.is_once() && self.may_be_applied;
        self.last_error = Some(error.clone());
        call.io().progress().inspect(|it| it.on_failure(&error));
        match verdict.then {
            // The store is still probed, or the next request would go there too.
            then if is_last && then != RetryDecision::Probe => return Err(error),
            RetryDecision::Close => return Err(Error::Closed),
            RetryDecision::Fail => return Err(error),
            // Started even without time left: otherwise calls with short timeouts would never
            // detect an unresponsive store.
            RetryDecision::Probe => {
                let probe = self
                    .cluster
                    .stores
                    .probe_briefly(call.io(), target.contacted());
                let found = match call.wait(Why::StoreProbe, probe).await {
                    Ok(found) => found,
                    Err(Error::Closed) => return Err(Error::Closed),
                    Err(_) => return Err(call.deadline_exceeded(Why::Response, Some(error))),
                };
                call.note(RoutingMeasure::Invalidation("send_fail"));
                let epoch = target.contacted().fail_epoch();
                self.selector.on_probed(found, call.now());
                if target.contacted().fail_epoch() != epoch {
                    call.note(RoutingMeasure::Invalidation("invalidate_store_regions"));
                }
                if is_last {
                    return Err(error);
                }
                // An unreachable store is not tried again, so the next attempt needs no backoff.
                if found != Liveness::Unreachable {
                    call.back_off(BackoffKind::TikvRpc, error).await?;
                }
            }
            RetryDecision::Backoff(kind) => call.back_off(kind, error).await?,
            RetryDecision::Retry | RetryDecision::Postpone(_) | RetryDecision::Relocate => {
                call.check(&error)?;
            }
        }
        Ok(())
    }

    /// Applies the effects outside the selector. Returns whether newer regions were cached.
    fn apply_effects(
        &self,
        call: &Call<'_>,
        target: &SelectedReplica<'_>,
        verdict: &RegionVerdict,
        error: &RegionError,
    ) -> bool {
        let (io, regions, region) = (call.io(), &self.cluster.regions, self.selector.region());
        let mut has_new_regions = false;
        for effect in &verdict.effects {
            match effect {
                Effect::InsertRegions => {
                    if let RegionError::EpochNotMatch { current } = error {
                        let store = target.store.id();
                        has_new_regions = regions.on_epoch_not_match(io, region, current, store);
                    }
                }
                Effect::ReplaceBuckets => {
                    if let RegionError::BucketVersionNotMatch { version, keys } = error {
                        regions.on_bucket_version_not_match(region, *version, keys);
                    }
                }
                Effect::NeedCheck => self.cluster.stores.recheck_later(call.io()),
                Effect::Reconnect => call.io().reconnect(&target.endpoint),
                // The selector has applied these.
                Effect::Invalidate(_)
                | Effect::SwitchLeader(_)
                | Effect::Follow(_)
                | Effect::Flag(_)
                | Effect::UseLeader
                | Effect::OnceMore
                | Effect::DropBusyThreshold
                | Effect::CountFastRetry
                | Effect::EstimatedWait(_)
                | Effect::MarkSlow => {}
            }
        }
        has_new_regions
    }

    /// The best known cause when no replica is left, or the cached region is invalid.
    fn out_of_replicas(&self) -> Relocate {
        let region = self.selector.region();
        // Errors of the other peers, such as `NotLeader`, explain less.
        let cause = region.leader_loss().or_else(|| self.last_error.clone());
        let mut cause = cause.or_else(|| region.loss());
        if let Some(Error::Transport(failure)) = &mut cause {
            failure.region = Some(region.id());
        }
        Relocate {
            backoff: Some(BackoffKind::RegionMiss),
            cause: cause.unwrap_or(Error::NoReplica {
                region: region.id(),
            }),
        }
    }
}
