//! Makes requests wait for request units, and gets these from PD: when a group runs low, and every
//! five seconds while one is in use. `bucket` and `group` decide the waits and the amounts. (PD's
//! client: `ResourceGroupsController`)

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tikv_proto::resource_manager::{
    ResourceGroup, TokenBucketRequest, TokenBucketResponse, TokenBucketsRequest,
};

use super::cost::predicted_bytes;
use super::{Costs, GroupLimiter, PERIOD, RequestWork, Settings, Units};
use crate::backoff::budget;
use crate::base::{Error, Instant, Mutex, Result, RwLock, Why};
use crate::call::{Call, CallOptions, is_exempt};
use crate::driver::Io;
use crate::pd::{DEFAULT_GROUP, PdClient};
use crate::task::{Dropped, Flight, Flights, Loads, grace_period, until};
use crate::telemetry::metrics::Measure;
use crate::wire::Command;

/// The longest wait for units in a call without a timeout (PD: `ltb-max-wait-duration`).
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The shortest interval at which a waiting request checks the credit of its group.
const CREDIT_CHECK_MIN: Duration = Duration::from_millis(10);
/// The shortest time between two token requests for the same waiting request.
const REQUEST_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// The metadata key of the cost settings in PD.
const COSTS_KEY: &[u8] = b"resource_group/controller";

/// The resource groups of the cluster, as far as this client uses them.
pub(crate) struct ResourceGroups {
    /// By name. A deleted group is kept: its users continue at its last rate.
    groups: RwLock<BTreeMap<String, Arc<Mutex<GroupLimiter>>>>,
    /// Whether the task that reports to PD every five seconds is scheduled.
    is_reporting: AtomicBool,
    client_id: OnceLock<u64>,
    pd: Arc<PdClient>,
    call_options: Arc<CallOptions>,
    /// The request for tokens in flight.
    token_requests: Arc<Flights<(), TokenRequestOutcome>>,
    /// The load of the groups and costs in flight.
    lists: Arc<Loads<(), Result<()>>>,
}

impl ResourceGroups {
    pub(crate) fn new(pd: Arc<PdClient>, call_options: Arc<CallOptions>) -> Self {
        ResourceGroups {
            groups: RwLock::default(),
            is_reporting: AtomicBool::new(false),
            client_id: OnceLock::new(),
            token_requests: Arc::default(),
            lists: Loads::new(&call_options.config, 1),
            pd,
            call_options,
        }
    }

    /// Waits until the resource group of a call has units for a request, which goes to a region
    /// with this number of replicas. Returns `None` if the request needs no units.
    ///
    /// # Errors
    ///
    /// The group has too few units for too long, PD has no such group, or PD did not list them in
    /// time.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        call: &Call<'_>,
        command: &Command,
        replicas: usize,
    ) -> Result<Option<Box<Units>>> {
        let call_options = call.options();
        let Some(context) = &call_options.resource_group else {
            return Ok(None);
        };
        if !call.config().resource_control {
            return Ok(None);
        }

        let name = &*context.resource_group_name;
        let group = self.group(call, name).await?;
        let source = call_options.source.as_deref().unwrap_or_default();
        let is_exempt = is_exempt(source, command, call.config().next_gen);
        // Requests that need no units schedule a report too, because it reloads the settings of the
        // groups.
        self.schedule_report(call.io());
        if is_exempt || group.lock().settings.is_background_job(source) {
            return Ok(None);
        }

        let timer = call.timer();
        let taken = self.take(call, name, &group, command, replicas).await;
        timer.stop(call, Measure::RequestUnitsWait);
        taken.map(|units| Some(Box::new(units)))
    }

    /// Takes the units of a request from its group, and waits until they have accrued. While the
    /// group has too few, requests tokens from PD and tries again.
    async fn take(
        self: &Arc<Self>,
        call: &Call<'_>,
        name: &str,
        group: &Arc<Mutex<GroupLimiter>>,
        command: &Command,
        replicas: usize,
    ) -> Result<Units> {
        let io = call.io();
        let began = call.now();
        let work = RequestWork::of(command, replicas);
        let predicted = predicted_bytes(command, call.options().predicted_read_bytes);
        // If a commit waited for units, other transactions would wait for its locks. The next
        // requests of the group wait instead.
        let may_wait = !command.ignores_limit();
        let mut has_requested = false;
        let mut requests_before = None;
        let retry_deadline = call.deadline().unwrap_or(began + WAIT_MAX);
        loop {
            let now = call.now();
            let wait_deadline = call.deadline().unwrap_or(now + WAIT_MAX);
            let limit = if may_wait {
                wait_deadline.since(now)
            } else {
                Duration::MAX
            };
            let refused = match Units::take(group, work, predicted, now, limit) {
                Ok((units, wait)) => {
                    if group.lock().is_low(now) {
                        // The token request continues in the background.
                        drop(self.request_tokens(io));
                    }
                    if may_wait && !wait.is_zero() {
                        io.sleep_until(now + wait, Why::RequestUnits).await;
                    }
                    return Ok(units);
                }
                Err(refused) => refused,
            };

            // Other requests may have used up the tokens that PD granted for this one.
            let may_get_more = group.lock().has_reserve() && now < retry_deadline;
            // A token request that was already in flight does not include this request's demand.
            let earlier = *requests_before.get_or_insert(refused.requests);
            let pd_knows_demand = has_requested && refused.requests.has_ended_new_one(earlier);
            let is_exhausted = pd_knows_demand && !may_get_more;
            if is_exhausted || refused.next_request_at >= wait_deadline {
                return Err(Error::Throttled {
                    resource_group: name.into(),
                    wait: Some(refused.wait).filter(|wait| *wait != Duration::MAX),
                });
            }

            // In a simulation PD may respond in no time, and then no deadline would end this loop.
            let next_request_at = if pd_knows_demand {
                refused.next_request_at.max(now + REQUEST_INTERVAL_MIN)
            } else {
                refused.next_request_at
            };
            if next_request_at > now {
                io.sleep_until(next_request_at, Why::RequestUnits).await;
            }
            let wait = self.wait_for_grant_or_credit(io, group, refused.tokens);
            let waited = call.wait(Why::RequestUnits, wait).await;
            let wait_end = waited.map_err(|error| error.or_last(|| self.pd.outage_cause()))?;
            has_requested |= wait_end? == TokenWaitEnd::RequestEnded;
        }
    }

    /// Requests tokens, and waits until the request has ended, or until PD is so late that the
    /// group's credit covers `tokens`.
    async fn wait_for_grant_or_credit(
        self: &Arc<Self>,
        io: &Io<'_>,
        group: &Mutex<GroupLimiter>,
        tokens: f64,
    ) -> Result<TokenWaitEnd> {
        let mut request = pin!(self.request_tokens(io));
        let began = io.now();
        loop {
            let now = io.now();
            let covered_at = group.lock().covered_at(now, tokens);
            if covered_at == Some(now) {
                return Ok(TokenWaitEnd::CoveredByCredit);
            }
            // Other requests compete for the credit. There may be many waiters, so each checks less
            // often as it waits.
            let earliest = now + CREDIT_CHECK_MIN.max(now.since(began) / 4);
            let check_at = covered_at.max(Some(earliest));
            match until(io, check_at, Why::RequestUnits, &mut request).await {
                Err(Error::DeadlineExceeded(_)) => {}
                Err(error) => return Err(error),
                Ok(Err(dropped)) => return Err(dropped.into()),
                Ok(Ok(_)) => return Ok(TokenWaitEnd::RequestEnded),
            }
        }
    }

    /// Returns the limiter of a group. Lists the groups first if it is not cached.
    async fn group(
        self: &Arc<Self>,
        call: &Call<'_>,
        name: &str,
    ) -> Result<Arc<Mutex<GroupLimiter>>> {
        let cached = || self.groups.read().get(name).cloned();
        // Twice: a list in flight may predate the group.
        for _ in 0..2 {
            if let Some(group) = cached() {
                return Ok(group);
            }
            let join = || {
                let list = self.list(call.io());
                let last_cause = self.lists.last_cause(&());
                let cause = move || last_cause.get().unwrap_or_else(|| self.pd.outage_cause());
                (list, cause)
            };
            call.wait_for_lookup(Why::ResourceGroups, join).await?;
        }
        let missing = || format!("resource group {name:?} does not exist");
        cached().ok_or_else(|| Error::invalid_argument(missing()))
    }

    /// Loads the groups and costs from PD, once for all concurrent callers.
    fn list(self: &Arc<Self>, io: &Io<'_>) -> impl Future<Output = Result<()>> + use<> {
        let groups = self.clone();
        let list = move |io: Arc<Io<'static>>| async move {
            let call = Call::new(&io, &groups.call_options, budget::LOCATE_MS);
            let mut call = call.sharing_causes(groups.lists.last_cause(&()));
            let mut costs = Costs::read(&groups.pd.metadata(&mut call, COSTS_KEY).await?);
            costs.counts_all_versions = call.config().next_gen;
            let listed = groups.pd.resource_groups(&mut call).await?;
            groups.apply_settings(&io, &listed, costs);
            Ok(())
        };
        let listed = self.lists.join(io, "list_resource_groups", (), list);
        async { listed.await? }
    }

    /// Updates the settings of the known groups, and adds the new groups.
    fn apply_settings(&self, io: &Io<'_>, listed: &[ResourceGroup], costs: Costs) {
        // The background job types of the default group apply to all groups without their own.
        let default = listed.iter().find(|group| group.name == DEFAULT_GROUP);
        let background = default.and_then(|group| group.background_settings.as_ref());
        let job_types = background.map_or(&[][..], |settings| &settings.job_types);

        let mut limiters = self.groups.write();
        for group in listed {
            let settings = Settings::new(group, job_types, costs);
            match limiters.get(&group.name) {
                Some(limiter) => limiter.lock().settings = settings,
                None => {
                    let limiter = GroupLimiter::new(settings, io.now());
                    limiters.insert(group.name.clone(), Arc::new(Mutex::new(limiter)));
                }
            }
        }
    }

    /// Schedules a report to PD in five seconds, unless one is scheduled. It repeats until all
    /// consumption is reported, or PD fails.
    fn schedule_report(self: &Arc<Self>, io: &Io<'_>) {
        if !self.claim_report() {
            return;
        }
        let groups = Arc::downgrade(self);
        io.spawn("resource_groups", move |io| async move {
            let due_at = io.now() + PERIOD;
            io.sleep_until(due_at, Why::ResourceGroups).await;
            let Some(groups) = groups.upgrade() else {
                return;
            };
            // A timer that ends early means that the driver is closed.
            if io.now() < due_at {
                return;
            }
            groups.is_reporting.store(false, Ordering::Release);
            // Without a response, the cached state is kept.
            if groups.request_tokens(&io).await != Ok(TokenRequestOutcome::Succeeded) {
                return;
            }
            let deadline = io.now() + grace_period(&groups.call_options.config);
            let call = Call::new(&io, &groups.call_options, budget::UNLIMITED)
                .with_deadline(Some(deadline));
            let _ = call.wait(Why::ResourceGroups, groups.list(&io)).await;
            groups.report_if_used(&io);
        });
    }

    /// Marks a report as scheduled. Returns `false` if one was scheduled already.
    fn claim_report(&self) -> bool {
        // Every request gets here, so the flag is read first to avoid a write to shared memory.
        if self.is_reporting.load(Ordering::Acquire) {
            return false;
        }
        !self.is_reporting.swap(true, Ordering::AcqRel)
    }

    /// Schedules a report if any consumption has not been reported yet.
    pub(crate) fn report_if_used(self: &Arc<Self>, io: &Io<'_>) {
        if self.groups.read().values().any(|it| it.lock().is_used()) {
            self.schedule_report(io);
        }
    }

    /// Reports the groups' consumption to PD and gets tokens, once for all concurrent callers.
    /// Starts at once, and continues if the future is dropped.
    fn request_tokens(
        self: &Arc<Self>,
        io: &Io<'_>,
    ) -> impl Future<Output = Result<TokenRequestOutcome, Dropped>> + use<> {
        let groups = self.clone();
        self.token_requests
            .join(io, "acquire_token_buckets", (), move |io| async move {
                let parts = groups.begin_due_requests(io.now());
                if parts.is_empty() {
                    return TokenRequestOutcome::Succeeded;
                }
                let request = TokenBucketsRequest {
                    requests: parts.iter().map(|part| part.request.clone()).collect(),
                    target_request_period_ms: PERIOD.as_millis() as u64,
                    client_unique_id: *groups
                        .client_id
                        .get_or_init(|| groups.call_options.random().draw()),
                };
                groups.exchange(&io, request, parts).await
            })
    }

    /// Begins a token request in each group for which one is due.
    fn begin_due_requests(&self, now: Instant) -> Vec<GroupRequest> {
        let mut parts = Vec::new();
        for (name, group) in self.groups.read().iter() {
            let Some(mut request) = group.lock().token_request(now) else {
                continue;
            };
            request.resource_group_name.clone_from(name);
            parts.push(GroupRequest {
                group: group.clone(),
                request,
            });
        }
        parts
    }

    /// Sends a request for tokens, and applies the result to its groups.
    async fn exchange(
        self: Arc<Self>,
        io: &Io<'_>,
        request: TokenBucketsRequest,
        parts: Vec<GroupRequest>,
    ) -> TokenRequestOutcome {
        let groups = self.clone();
        let sent = Arc::<Flight<_>>::default();
        sent.spawn(io, "acquire_token_buckets", async move |io| {
            let deadline = io.now() + groups.call_options.config.pd.timeout;
            let call = Call::new(&io, &groups.call_options, budget::UNLIMITED);
            let mut call = call.with_deadline(Some(deadline));
            groups.pd.token_buckets(&mut call, request).await
        });

        let began = io.now();
        let end = parts
            .iter()
            .map(|part| began + part.group.lock().response_timeout())
            .max();
        let Ok(Ok(responses)) = until(io, end, Why::RequestUnits, sent.wait()).await else {
            for part in &parts {
                part.group.lock().continue_without_pd(io.now());
            }
            io.spawn("acquire_token_buckets", async move |io| {
                if let Ok(responses) = sent.wait().await {
                    self.on_late_result(&io, began, &parts, responses);
                }
            });
            return TokenRequestOutcome::Failed;
        };

        for GroupRequest { group, request } in &parts {
            match &responses {
                Ok(all) => group.lock().on_grant(io.now(), response_to(request, all)),
                Err(_) => group.lock().on_request_failed(io.now(), request),
            }
        }
        if responses.is_ok() {
            TokenRequestOutcome::Succeeded
        } else {
            TokenRequestOutcome::Failed
        }
    }

    /// Applies a result that arrived after its timeout. A slow PD has still counted the
    /// consumption, and its grant is still this client's share of the rate.
    fn on_late_result(
        self: &Arc<Self>,
        io: &Io<'_>,
        requested_at: Instant,
        parts: &[GroupRequest],
        responses: Result<Vec<TokenBucketResponse>>,
    ) {
        let Ok(responses) = responses else {
            for GroupRequest { group, request } in parts {
                group
                    .lock()
                    .report(&request.consumption_since_last_request.unwrap_or_default());
            }
            return;
        };
        for GroupRequest { group, request } in parts {
            let response = response_to(request, &responses);
            if let Some(granted) = response.and_then(|it| it.granted_r_u_tokens.first()) {
                group.lock().add_grant(io.now(), requested_at, granted);
            }
        }
        // The periodic report reloads the settings only after a response in time.
        drop(self.list(io));
    }
}

/// The result of [`ResourceGroups::request_tokens`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum TokenRequestOutcome {
    /// PD has responded in time, or no group needed a request.
    Succeeded,
    /// The request has failed, or its response is late.
    Failed,
}

/// The event that has ended a wait for tokens.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TokenWaitEnd {
    /// The token request to PD has ended, with or without a grant.
    RequestEnded,
    CoveredByCredit,
}

/// A group, and its part of a request for tokens.
struct GroupRequest {
    group: Arc<Mutex<GroupLimiter>>,
    request: TokenBucketRequest,
}

fn response_to<'a>(
    request: &TokenBucketRequest,
    responses: &'a [TokenBucketResponse],
) -> Option<&'a TokenBucketResponse> {
    let name = &request.resource_group_name;
    responses.iter().find(|it| it.resource_group_name == *name)
}
