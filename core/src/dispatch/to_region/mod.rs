//! Sends one request to one region: selects a replica, sends, handles errors, backs off, retries.
//!
//! `routing` classifies errors and `replica` selects the replica; this module applies their
//! decisions. If a retry to the same region cannot help, the caller must locate the region again.
//! (client-go: `RegionRequestSender`)
//!
//! | file | contents |
//! |---|---|
//! | `failures` | the handling of region errors and transport errors |
//! | `leaving` | the decisions for an attempt without a useful response: its checks, and its route |
//! | `reroute` | the facts for those decisions, and their execution |
//! | `resend` | a request that is sent to another store while its first attempt stays open |

mod failures;
mod leaving;
mod reroute;
mod resend;

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::errorpb;

use self::leaving::LastAttempt;
use self::reroute::{BetterRoute, BusyWaitEnd};
use super::concurrency::feed_slot;
use super::measure;
use super::request::{SendOptions, SendOutcome, Sent};
use crate::backoff::Service;
use crate::base::error::limit;
use crate::base::{Counted, Error, Instant, Mutex, Result, TransportError, Why, boxed};
use crate::call::{Call, ReadTarget, label_of_read};
use crate::cluster::Cluster;
use crate::driver::{Io, Rpc};
use crate::health::{AccessKind, Signal};
use crate::plant;
use crate::replica::{self, SelectedReplica, Selector};
use crate::routing::{CachedRegion, StoreEntry};
use crate::task::{BytePermit, join_all, until};
use crate::telemetry::metrics::RoutingMeasure;
use crate::wire::command::{RequestEncoder, RequestKind, WhenOverdue};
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
            outcome: outcome.and_then(SendOutcome::into_typed::<C>),
            may_be_applied: attempts.may_be_applied,
            sends: attempts.sends,
        }
    }
}

/// The most time that is reserved, before a call's deadline, for a store's refusal of a prewrite to
/// arrive. See [`Attempts::execution_time`].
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
    /// The current attempt's share of `stores.max_in_flight`, until its request takes it. It is
    /// boxed, since it would otherwise enlarge the future of every request.
    in_flight: Option<Box<Mutex<Option<Counted>>>>,
    /// Whether the options of the call forbid its backoffs, or limit their time.
    has_limited_retries: bool,
    /// The number of earlier attempts that were kept open at other stores.
    kept_open: u8,
    when_overdue: WhenOverdue,
    access: AccessKind,
    /// The version of a read, which a test of its store repeats.
    read_version: u64,
    state: LastAttempt,
    /// The time at which the last attempt was sent.
    sent_at: Instant,
    /// Whether that attempt has gone to a leader whose store was suspected or out of service.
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

/// Whether an attempt is sent as a stale read. A leader may serve a stale read above its safe
/// timestamp without raising its `max_ts`, so that a later async commit could appear below the
/// read.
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

/// Waits while other reads use all of `requests.max_queued_bytes`. A call without a deadline waits
/// for at most `requests.timeout`.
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

/// Counts an attempt against `stores.max_in_flight` until the result is dropped, if that limit
/// applies. Fails if the store has reached it.
#[inline]
fn count_in_flight(
    call: &Call<'_>,
    target: &SelectedReplica<'_>,
    command: &Command,
) -> Result<Option<Counted>> {
    let limit = match call.config().stores.max_in_flight {
        Some(limit) if !command.ignores_limit() => limit,
        _ => return Ok(None),
    };
    let counted = target.store.count_in_flight(limit);
    if counted.is_err() {
        call.note(RoutingMeasure::StoreLimit {
            store: target.store.id(),
            address: target.endpoint.address(),
        });
    }
    counted.map(Some)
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
        debug_assert!(
            command.kind() != RequestKind::WriteOnce || options.kind == RequestKind::WriteOnce,
            "{} must be sent once",
            command.label()
        );
        let call_options = call.options();
        let mut replicas = replica::SelectorOptions::default();
        let mut read_version = 0;
        if options.kind.is_read() {
            read_version = command.read_version();
            if call.config().next_gen {
                replicas.is_read = true;
                replicas.leader_only = true;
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
            in_flight: None,
            kept_open: 0,
            when_overdue: WhenOverdue::of(command),
            access: if command.is_read() {
                AccessKind::Read
            } else {
                AccessKind::Write
            },
            read_version,
            state: LastAttempt::Settled,
            sent_at: Instant::ZERO,
            is_at_suspect: false,
            check_wait_ms: 0,
            has_limited_retries: !call_options.retries || call_options.retry_timeout.is_some(),
        }
    }

    /// Whether the request counts against `requests.max_queued_bytes` as a read.
    fn needs_read_permit(&self, command: &Command) -> bool {
        // A read that only the leader may serve has the options of a write.
        let is_read = self.options.kind.is_read() || matches!(command, Command::BufferBatchGet(_));
        // A resend has the permit of its first attempt.
        let is_resend = self.kept_open > 0;
        // A scan that is not polled keeps its requests, whose permits would block other reads.
        is_read && !is_resend && !self.io.is_scan()
    }

    fn is_leader_suspected(&self) -> bool {
        let leader = self.selector.region().leader_store();
        leader.health().is_suspected(self.access)
    }

    /// Sends attempts until one has a response, the region must be located again, or the call
    /// gives up.
    ///
    /// The waits are not in functions of their own, here and in [`attempt`](Self::attempt): each
    /// nested future adds to the size and the instructions of every request.
    async fn send_with_retries(
        &mut self,
        call: &mut Call<'_>,
        command: &mut Command,
    ) -> Result<SendOutcome<Response>> {
        let reads = &self.cluster.background.reads;
        let permit = if self.needs_read_permit(command) {
            Some(reads.enter(RequestEncoder::new(None, command).len))
        } else {
            None
        };
        // A permit has a number only if it is queued behind other reads.
        if let Some(permit) = permit.as_ref().filter(|it| it.number.is_some()) {
            boxed(wait_for_bytes(call, permit, reads.max)).await?;
        }
        if self.is_leader_suspected() {
            boxed(self.check_before_sending(call)).await;
        }

        loop {
            if self.selector.lost_stores().next().is_some() {
                let stores = &self.cluster.stores;
                let lost = self.selector.lost_stores();
                let leader = self.selector.region().leader_store().id();
                let probe = |store: &'a Arc<StoreEntry>| {
                    stores.probe_for_request(call, store, store.id() == leader)
                };
                join_all(lost.map(probe)).await;
            }
            let mut now = call.now();
            let Some(target) = self.selector.next(now) else {
                self.on_no_replica(call);
                if let Some(backoff) = self.selector.longest_deferred() {
                    boxed(self.wait_for_busy_store(call, backoff.kind, backoff.cause)).await?;
                }
                return Ok(SendOutcome::Relocate(self.out_of_replicas()));
            };

            if let Some(backoff) = &target.backoff {
                let wait_end =
                    boxed(self.wait_for_busy_store(call, backoff.kind, backoff.cause.clone()))
                        .await?;
                if wait_end == BusyWaitEnd::NewLeader {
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
                        self.on_served(call, &target);
                        return Ok(SendOutcome::Response(response));
                    }
                    Err(failure) => failure,
                },
                Err(error) => AttemptFailure::Transport(error),
            };

            self.selector
                .record_failed_time(call.ended_at().since(self.sent_at));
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

    /// Records that the selector has no replica left. If an attempt was sent, later attempts of the
    /// call no longer have its attempt timeout.
    fn on_no_replica(&self, call: &mut Call<'_>) {
        call.note(RoutingMeasure::NoReplica(self.selector.failure()));
        if self.has_sent() {
            call.end_attempt_timeout();
        }
    }

    /// Records the success of the request in its call, and for the calls that are in a backoff.
    #[inline]
    fn on_served(&mut self, call: &mut Call<'_>, target: &SelectedReplica<'_>) {
        self.state = LastAttempt::Settled;
        call.on_served();
        self.report_recovery(call, target);
        if self.options.is_divisible {
            call.row_limit.on_response();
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
        if matches!(ended, Ok(SendOutcome::Relocate(_)))
            && self.selector.region().invalid_reason().is_some()
        {
            call.note(RoutingMeasure::Invalidation("invalidate_region_from_cache"));
        }
        measure::on_request(call, command, ended);
    }

    /// Whether any attempt was sent.
    fn has_sent(&self) -> bool {
        plant!(NeverPatient => false);
        self.sends > 0
    }

    /// Sends one attempt, once resource control, the limits and the commit guard permit it.
    ///
    /// The outer error ends the request before this attempt is sent. The inner error is the failure
    /// of this attempt, which may be retried.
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
            let groups = &self.cluster.resource_groups;
            let region = self.selector.region();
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
        self.in_flight = {
            let in_flight = count_in_flight(call, target, command)?;
            self.start_attempt(call, target, now)?;
            in_flight.map(|it| Box::new(Mutex::new(Some(it))))
        };

        let result = {
            let time = self.execution_time(call, now, deadline);
            let mut context = self.context(call, target, time);
            let mut rpc = Rpc::new(&target.endpoint, command, deadline);
            if let (Some(units), Some(group)) = (&mut units, &call.options().resource_group) {
                let (control, consumption) = units.send(target.store.id(), group);
                call.record(&consumption.into());
                rpc.priority = control.override_priority.try_into().unwrap_or_default();
                context.attempt.resource_control_context = Some(Box::new(control));
            }
            rpc.via = target.via.as_ref().map(|via| &via.endpoint);

            if let Some(progress) = call.io().progress() {
                progress.on_request(target.store.id(), now);
            }
            let sending = call.send_or_reroute(rpc.with_context(&context), Some(&*self));
            let received = sending.await;
            if let Some(progress) = call.io().progress() {
                progress.on_request_ended(target.store.id(), received.is_ok());
            }

            if let (Some(units), Ok(response)) = (&units, &received) {
                let consumption = units.settle(call.ended_at(), target.store.id(), response);
                call.record(&consumption.into());
                if let Some(is_outside) = target.endpoint.is_outside(call.config().zone.as_deref())
                {
                    let request_len = RequestEncoder::new(Some(&context), command).len;
                    units.report_traffic(is_outside, request_len + response.encoded_len());
                }
            }
            received
        };

        // A request that an interceptor has refused has not taken its share.
        self.in_flight = None;
        self.end_attempt(call);
        Ok(result)
    }

    /// Records that the attempt is no longer in flight. It counts as failed until its response has
    /// been accepted.
    #[inline]
    fn end_attempt(&mut self, call: &Call<'_>) {
        self.state = LastAttempt::Failed;
        let latency = call.latency_since(self.sent_at);
        self.selector.record_latency(latency, call.ended_at());
    }

    /// Records that an attempt is sent now, unless its commit has been forbidden. No step may fail
    /// between this one and the sending: the commit guard counts the attempt as sent.
    #[inline]
    fn start_attempt(
        &mut self,
        call: &Call<'_>,
        target: &SelectedReplica<'_>,
        now: Instant,
    ) -> Result<()> {
        if self.selector.prefers_leader() {
            let store = target.store.id();
            let is_leader = target.is_leader;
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
        // A stale read falls back to the cached leader even if that is out of service.
        let health = target.store.health();
        let is_doubtful_retry = self.sends > 1 && health.is_out_of_service();
        self.is_at_suspect =
            (health.is_suspected(self.access) || is_doubtful_retry) && target.is_leader;
        Ok(())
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
            health.on_read_served(call.latency_since(self.sent_at));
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
    /// For a prewrite that may commit a call of `transact`, this time ends a tenth of the timeout
    /// early. The store's refusal then arrives in time, and the call is not undetermined.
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
        let limit = if options.kind.is_read() {
            time
        } else {
            time.min(call.config().requests.write_execution_limit)
        };
        // To TiKV, zero means no limit.
        let limit = limit.max(Duration::from_millis(1));

        // The leader may have changed during a backoff since the replica was selected.
        let region = self.selector.region();
        let is_leader = region.peers()[region.leader_index()].peer.id == target.peer.id;
        let ver_id = region.ver_id();
        let attempt = AttemptContext {
            region_id: ver_id.id,
            region_epoch: Some(ver_id.epoch()),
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

    /// The request source of a read, if the caller has set one. Writes send the source unchanged.
    /// Also records the target of the first attempt, which the sources of retries name.
    fn source_of_read(&mut self, call: &Call<'_>, target: &SelectedReplica<'_>) -> String {
        let source = match &call.options().source {
            Some(source) if self.options.kind.is_read() => source,
            _ => return String::new(),
        };
        let current = ReadTarget {
            is_leader: target.is_leader,
            is_stale: target.stale_read,
        };
        let first = *self.first_read.get_or_insert(current);
        label_of_read(source, first, (self.sends > 1).then_some(current))
    }
}
