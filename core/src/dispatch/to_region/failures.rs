//! Handles the region error or the transport error of an attempt: records whether it may have been
//! executed, applies the selector's verdict, and backs off.

use tikv_proto::errorpb;

use super::Attempts;
use super::leaving::LastAttempt;
use super::reroute::BetterRoute;
use crate::base::{BackoffKind, Error, Result, TransportError, Why};
use crate::call::Call;
use crate::dispatch::request::{Relocate, SendOutcome};
use crate::driver::perform::OVERDUE_AFTER;
use crate::replica::SelectedReplica;
use crate::routing::{Effect, Liveness, RegionError, RegionVerdict, RetryDecision};
use crate::telemetry::metrics::RoutingMeasure;
use crate::wire::{Command, Response};

impl Attempts<'_> {
    /// Handles a region error. Returns `None` if the request is to be sent again.
    pub(super) async fn on_region_error(
        &mut self,
        call: &mut Call<'_>,
        target: &SelectedReplica<'_>,
        error: errorpb::Error,
    ) -> Result<Option<Relocate>> {
        // Discards the result of a search that has ended just before the response came.
        self.take_better_route();
        let error = RegionError::classify(error);
        self.record_failure(error.may_be_applied());
        if let RegionError::NotLeader { leader: Some(peer) } = &error {
            self.on_leader_hint(call, target.store, peer).await;
        }

        let verdict = self.selector.on_region_error(&error, call.now());
        let has_new_regions = self.apply_effects(call, target, &verdict, &error);
        let region = self.selector.region();
        let mut cause = error.to_error(region.id(), target.store.id());
        if let (RegionError::NotLeader { leader: None }, Error::Region(refusal)) =
            (&error, &mut cause)
        {
            let peers = region.describe_peers();
            refusal.message = format!(
                "{}; it needs a majority of its peers: {peers}",
                refusal.message
            )
            .into();
        }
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

    /// Handles an attempt without a response. Returns the outcome of the request if the attempt was
    /// kept open beside a resend, and `None` if the request is to be sent again.
    pub(super) async fn on_no_response(
        &mut self,
        call: &mut Call<'_>,
        target: &SelectedReplica<'_>,
        command: &Command,
        error: TransportError,
    ) -> Result<Option<SendOutcome<Response>>> {
        if let Some((guard, parts)) = &self.options.commits
            && guard.has_withdrawn(parts)
        {
            return Err(self.on_withdrawn(call, target, error));
        }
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

    /// Ends a request whose commit was forbidden while its attempt was still unsent. Returns the error
    /// for the caller, who is waiting beyond its deadline.
    fn on_withdrawn(
        &mut self,
        call: &mut Call<'_>,
        target: &SelectedReplica<'_>,
        mut error: TransportError,
    ) -> Error {
        let store = target.contacted();
        // The driver has dropped the request without a reply, unless it had just failed.
        if error.may_have_been_sent() {
            let address = store.meta().address.clone();
            error = TransportError::Deadline {
                address,
                sent: false,
            };
        }
        self.record_transport_error(call, &error);
        // The check continues without its future.
        drop(self.cluster.stores.probe(call.io(), store));
        call.deadline_exceeded(Why::Response, Some(store.failure(error)))
    }

    /// Handles a transport error. Succeeds if the request is to be sent again.
    async fn on_transport_error(
        &mut self,
        call: &mut Call<'_>,
        target: &SelectedReplica<'_>,
        error: TransportError,
        is_rerouted: bool,
    ) -> Result<()> {
        self.record_transport_error(call, &error);
        let verdict = if is_rerouted {
            self.selector.on_rerouted(call.now())
        } else {
            self.selector.on_transport_error(&error, call.now())
        };

        let stores = &self.cluster.stores;
        let has_just_passed =
            error.is_response_timeout() && !stores.is_check_due(target.contacted(), call.now());
        let mut cause = target.contacted().failure(error);
        if let Error::Transport(failure) = &mut cause {
            failure.region = Some(self.selector.region().id());
        }
        let must_not_repeat = self.options.is_once() && self.may_be_applied;
        self.last_error = Some(cause.clone());
        if let Some(progress) = call.io().progress() {
            progress.on_failure(&cause);
        }

        match verdict.then {
            // A request that must not be repeated fails. But a probe that is due runs first, or the
            // next request would go to the same store.
            then if must_not_repeat && then != RetryDecision::Probe => return Err(cause),
            RetryDecision::Close => return Err(Error::Closed),
            RetryDecision::Fail => return Err(cause),
            // Started even without time left: otherwise calls with short timeouts would never
            // detect an unresponsive store.
            RetryDecision::Probe => {
                let probe = async {
                    if has_just_passed {
                        return Liveness::Reachable;
                    }
                    stores.probe_briefly(call.io(), target.contacted()).await
                };
                let liveness = match call.wait(Why::StoreProbe, probe).await {
                    Ok(liveness) => liveness,
                    Err(Error::Closed) => return Err(Error::Closed),
                    Err(_) => return Err(call.deadline_exceeded(Why::Response, Some(cause))),
                };
                self.on_probed(call, target, liveness);
                if must_not_repeat {
                    return Err(cause);
                }
                // An unreachable store is not tried again, so the next attempt needs no backoff.
                if liveness != Liveness::Unreachable {
                    call.back_off(BackoffKind::TikvRpc, cause).await?;
                }
            }
            RetryDecision::Backoff(kind) => call.back_off(kind, cause).await?,
            RetryDecision::Retry | RetryDecision::Postpone(_) | RetryDecision::Relocate => {
                call.check(&cause)?;
            }
        }
        Ok(())
    }

    /// Records a failed attempt. After a timeout, it starts the checks of the route. After a long
    /// wait for the response, it lowers the row limit of a divisible read.
    fn record_transport_error(&mut self, call: &mut Call<'_>, error: &TransportError) {
        self.record_failure(error.may_have_been_sent());
        let may_be_too_large = if error.is_response_timeout() {
            // An attempt timeout is short on purpose, and leads to another replica instead.
            call.attempt_timeout().is_none()
        } else {
            // A proxy may limit the age of streams.
            error.may_have_been_sent() && call.ended_at().since(self.sent_at) >= OVERDUE_AFTER
        };
        if self.options.is_divisible && may_be_too_large {
            call.row_limit.on_timeout(call.rows_requested);
        }
        match error {
            // An unsent attempt counts too: requests that hang may have filled the store's queue.
            TransportError::Deadline { sent, .. } => {
                self.on_attempt_ended(LastAttempt::TimedOut, !sent);
            }
            _ if error.is_response_timeout() => self.on_attempt_ended(LastAttempt::TimedOut, false),
            TransportError::Closed { .. } | TransportError::Refused(_) => {
                self.state = LastAttempt::Settled
            }
            _ => {}
        }
    }

    /// Passes the result of a store's probe to the selector, and records what that invalidates.
    fn on_probed(&mut self, call: &Call<'_>, target: &SelectedReplica<'_>, liveness: Liveness) {
        call.note(RoutingMeasure::Invalidation("send_fail"));
        let epoch = target.contacted().fail_epoch();
        self.selector.on_probed(liveness, call.now());
        if target.contacted().fail_epoch() != epoch {
            call.note(RoutingMeasure::Invalidation("invalidate_store_regions"));
        }
    }

    /// Records whether the failed attempt may have been executed.
    fn record_failure(&mut self, may_be_applied: bool) {
        self.may_be_applied |= may_be_applied;
        if let Some((guard, parts)) = &self.options.commits {
            guard.on_failure(parts, may_be_applied);
        }
    }

    /// Applies the effects outside the selector. Returns whether newer regions were cached.
    fn apply_effects(
        &self,
        call: &Call<'_>,
        target: &SelectedReplica<'_>,
        verdict: &RegionVerdict,
        error: &RegionError,
    ) -> bool {
        let io = call.io();
        let regions = &self.cluster.regions;
        let region = self.selector.region();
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
    pub(super) fn out_of_replicas(&self) -> Relocate {
        let region = self.selector.region();
        // Errors of the other peers, such as `NotLeader`, explain less.
        let cause = region
            .leader_outage_cause()
            .or_else(|| self.last_error.clone());
        let mut cause = cause.or_else(|| region.outage_cause());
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
