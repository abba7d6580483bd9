//! Checks the route of an attempt that gets no useful response: it waits long for its
//! connection, is overdue, times out, is dropped, or is refused as busy.
//!
//! A slow link or an expensive request looks the same as a store that hangs. So only the result of
//! a check changes a route. This file collects the facts for `leaving`, and carries out its
//! decisions. `cluster::route_checks` looks for another leader, and `cluster::store_probes` tests
//! whether the store serves reads. Both continue without the request.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, OptionFuture, join, select};
use tikv_proto::metapb;

use super::Attempts;
use super::leaving::{self, AfterAttempt, Checks, LastAttempt, RouteFacts, StallStep};
use crate::base::{BackoffKind, Counted, Error, Instant, Key, Result, Why, boxed};
use crate::call::Call;
use crate::cluster::{CHECK_INTERVAL, ReadKind, ReadTest, RequestedCheck, StalledRoute};
use crate::driver::Io;
use crate::driver::perform::{DROPPED_LATE, OVERDUE_AFTER, OpenRequest, Reroute};
use crate::health::Signal;
use crate::pd::BRIEF_PD_TIMEOUT;
use crate::plant;
use crate::replica::AttemptRoute;
use crate::routing::{CachedRegion, InvalidReason, Liveness, StoreEntry};
use crate::task::{sleep, until};
use crate::wire::Command;
use crate::wire::command::WhenOverdue;

/// A store that needs this long only to name another leader is suspected.
const SLOW_HINT_TIME: Duration = Duration::from_millis(150);
/// The most attempts of a request that are kept open. A resend can return to the same store, for
/// example as a stale read that no follower can serve.
const KEPT_OPEN_MAX: u8 = 3;

/// The result of an attempt's search for a better route.
pub(super) enum BetterRoute {
    /// The request takes the better route if its attempt was withdrawn.
    Known,
    /// The request takes the better route, and its attempt also stays open at the first store.
    BesideOpen(OpenRequest),
}

/// The event that has ended the wait for a busy store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BusyWaitEnd {
    /// The whole backoff has passed.
    BackoffOver,
    /// Another store leads the region now.
    NewLeader,
}

/// The checks that were started, and that a request may wait for.
struct StartedChecks {
    leader: Option<RequestedCheck>,
    reads: Option<BoxFuture<'static, Liveness>>,
    address: Option<BoxFuture<'static, ()>>,
}

impl Reroute for Attempts<'_> {
    fn overdue_at(&self) -> Instant {
        if self.is_at_suspect {
            return Instant::ZERO;
        }
        self.sent_at + OVERDUE_AFTER
    }

    fn search<'a>(
        &'a self,
        io: &'a Io<'_>,
        request: OpenRequest,
        command: Option<&Command>,
    ) -> BoxFuture<'a, Arc<str>> {
        if let Some((guard, parts)) = &self.options.commits
            && let Some(shared) = request.share(io)
        {
            guard.on_stalled(parts, shared);
        }
        let key = self.key_in_region(command);
        boxed(async move {
            let Some(address) = self.find_better_route(&request, &key).await else {
                return std::future::pending().await;
            };
            *self.better_route.lock() = Some(Box::new(BetterRoute::Known));
            address
        })
    }

    fn take_in_flight(&self) -> Option<Counted> {
        self.in_flight.as_ref()?.lock().take()
    }

    fn keep_open(&self, request: OpenRequest) -> bool {
        plant!(StayAtFormerLeader => false);
        let is_repeatable = self.when_overdue != WhenOverdue::Stays && !self.options.is_once();
        let has_resends_left = !self.has_limited_retries && self.kept_open != KEPT_OPEN_MAX;
        let may_resend = is_repeatable && has_resends_left;
        if may_resend {
            *self.better_route.lock() = Some(Box::new(BetterRoute::BesideOpen(request)));
        }
        may_resend
    }
}

impl Drop for Attempts<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.state != LastAttempt::Settled {
            self.on_attempt_ended(self.state, false);
        }
    }
}

impl Attempts<'_> {
    pub(super) fn take_better_route(&self) -> Option<BetterRoute> {
        self.better_route.lock().take().map(|route| *route)
    }

    /// Checks the leader before the first attempt, since its store is suspected. Without the check,
    /// the first request for each region whose leader has moved would go to the old store. It would
    /// fail if its timeout is short, or if it is a raw write, which is not resent.
    pub(super) async fn check_before_sending(&mut self, call: &Call<'_>) {
        let region = self.selector.region();
        let will_contact_leader =
            region.leader_store().liveness() == Liveness::Reachable || call.config().forwarding;
        if !will_contact_leader || !self.selector.is_for_leader() {
            return;
        }
        let route = AttemptRoute::to_leader(region.leader_index());
        let Some(check) = self.check_leader(route, region.start(), false) else {
            return;
        };

        let now = call.now();
        let time_left = call.deadline().map_or(Duration::MAX, |it| it.since(now));
        let expected = check.expected_time;
        if let Some(time) = expected.and_then(|it| leaving::time_for_check(it, time_left)) {
            let end = now + time;
            self.state = LastAttempt::AwaitsCheck;
            let _ = until(
                self.io,
                Some(end),
                Why::Response,
                check.wait_for_new_leader(),
            )
            .await;
            self.state = LastAttempt::Settled;
            let waited = call.now().since(now);
            self.check_wait_ms = u8::try_from(waited.as_millis()).unwrap_or(u8::MAX);
        }
    }

    /// Backs off after a store has refused an attempt as busy. A busy store refuses a request
    /// before it checks whether it leads the region. So if the busy store is the cached leader, the
    /// backoff ends as soon as another store is known to lead.
    pub(super) async fn wait_for_busy_store(
        &mut self,
        call: &mut Call<'_>,
        kind: BackoffKind,
        cause: Error,
    ) -> Result<BusyWaitEnd> {
        let region = self.selector.region();
        let key = region.start();
        let leader = region.leader_index();
        let (_, busy_store) = cause.region_and_store();
        // A read with a busy threshold has asked for such refusals.
        let is_expected = self.options.kind.is_read()
            && !call.options().reads.busy_threshold.is_zero()
            && !self.store(leader).estimated_wait(call.now()).is_zero();
        let is_leader_busy = busy_store == Some(self.store(leader).id()) && !is_expected;

        // A check may have found the new leader while the refusal was on its way.
        let route = self.selector.current();
        if route.is_some_and(|route| self.has_new_leader(route, key)) {
            self.leave_replaced_region(key);
            return Ok(BusyWaitEnd::NewLeader);
        }

        let backoff = call.back_off(kind, cause);
        if !is_leader_busy {
            return backoff.await.map(|()| BusyWaitEnd::BackoffOver);
        }
        self.state = LastAttempt::Settled;
        let route = AttemptRoute::to_leader(leader);
        self.suspect(route);
        let new_leader = async {
            while !self.has_new_leader(route, key) {
                self.wait_for_leader_check(self.check_leader(route, key, true))
                    .await?;
            }
            self.leave_replaced_region(key);
            Ok(BusyWaitEnd::NewLeader)
        };
        match select(pin!(new_leader), backoff).await {
            Either::Left((ended, _)) => ended,
            Either::Right((ended, _)) => ended.map(|()| BusyWaitEnd::BackoffOver),
        }
    }

    /// Updates the health of two stores, after the store `from` has named a `leader`.
    pub(super) async fn on_leader_hint(
        &self,
        call: &Call<'_>,
        from: &StoreEntry,
        leader: &metapb::Peer,
    ) {
        let now = call.now();
        // Makes a slow store suspected, so that requests for its other regions check their leader
        // first.
        if now.since(self.sent_at) >= SLOW_HINT_TIME {
            from.health()
                .on(Signal::Missed(self.access, self.sent_at), now);
        }
        let region = self.selector.region();
        let index = region.index_of(leader);
        if let Some(index) = index.filter(|it| *it != region.leader_index()) {
            let stores = &self.cluster.stores;
            stores.probe_new_leader(call, self.store(index)).await;
        }
    }

    /// Starts the checks of an attempt that has timed out, or that is the last of its request.
    #[cold]
    pub(super) fn on_attempt_ended(&mut self, state: LastAttempt, is_unsent: bool) {
        self.state = LastAttempt::Settled;
        let region = self.selector.region();
        // After a failure, the next request goes to the cached leader again.
        let current = self.selector.current();
        let route = current.filter(|_| state != LastAttempt::Failed);
        let route = route.unwrap_or(AttemptRoute::to_leader(region.leader_index()));
        let mut facts = self.facts(route, is_unsent);
        if state == LastAttempt::Failed {
            facts.needs_leader = self.selector.is_for_leader() && !region.is_expired(self.io.now());
        }
        match state.consequence(facts) {
            AfterAttempt::ClearSuspicion => {
                let health = region.leader_store().health();
                health.on(Signal::SuspicionCleared(self.access), self.io.now());
            }
            AfterAttempt::Check(checks) => {
                let checks = plant!(NoCheckAfterMiss => Checks::default(), else checks);
                if checks.is_missed {
                    self.suspect(route);
                }
                // The checks continue without their handles.
                drop(self.start_checks(route, region.start(), checks));
            }
        }
    }

    /// Repeats the checks of a stalled attempt until it has a better route. Returns the address at
    /// which the attempt waits; `None` if the driver is closed, which fails the request.
    async fn find_better_route(&self, request: &OpenRequest, key: &Key) -> Option<Arc<str>> {
        let mut route = self.selector.current()?;
        let store = self.store(route.contacted);
        let address = store.meta().address.clone();
        // A later response of the store ends the suspicion, which this attempt must not renew.
        let mut is_miss_recorded = false;
        loop {
            let facts = RouteFacts {
                has_new_address: store.meta().address != address,
                has_new_leader: self.has_new_leader(route, key),
                ..self.facts(route, request.is_connecting())
            };
            let step = self.when_overdue.next_step(facts);
            let checks = match step {
                StallStep::Wait(time) => {
                    sleep(self.io, time, Why::Response).await.ok()?;
                    continue;
                }
                StallStep::Check(checks) | StallStep::Leave(checks) => checks,
            };
            if checks.is_missed && !std::mem::replace(&mut is_miss_recorded, true) {
                self.suspect(route);
            }
            let started = self.start_checks(route, key, checks);
            if let StallStep::Leave(_) = step {
                self.leave_replaced_region(key);
                return Some(address);
            }
            if self.wait_for_checks(started).await.ok()? {
                // Even the leader that has failed this request is a better route now.
                route.known_leader = route.index;
            }
        }
    }

    /// The facts about the last attempt, apart from the changes of its route.
    fn facts(&self, route: AttemptRoute, is_unsent: bool) -> RouteFacts {
        let has_waited_for_check = self.is_at_suspect && self.sends == 1;
        let check_wait = Duration::from_millis(self.check_wait_ms.into());
        RouteFacts {
            waited: self.io.now().since(self.sent_at),
            check_wait: check_wait * u32::from(has_waited_for_check),
            is_unsent,
            is_at_suspect: self.is_at_suspect,
            needs_leader: route.needs_leader(),
            is_follower_fallback: route.index != route.known_leader,
            may_use_replicas: route.has_alternatives || !self.selector.is_for_leader(),
            may_forward: self.cluster.call_options.config.forwarding,
            is_out_of_service: self.store(route.index).health().is_out_of_service(),
            has_alternative: self.has_alternative(route),
            ..RouteFacts::default()
        }
    }

    fn suspect(&self, route: AttemptRoute) {
        let missed = Signal::Missed(self.access, self.sent_at);
        let stores = &self.cluster.stores;
        stores.observe(self.io, self.store(route.index), missed);
    }

    fn start_checks(&self, route: AttemptRoute, key: &Key, checks: Checks) -> StartedChecks {
        let stores = &self.cluster.stores;
        let contacted = self.store(route.contacted);
        if checks.health && stores.is_check_due(contacted, self.io.now()) {
            drop(stores.probe(self.io, contacted));
        }
        let leader = (checks.leader).then(|| self.check_leader(route, key, checks.is_missed));
        StartedChecks {
            leader: leader.flatten(),
            reads: checks.reads.then(|| self.test_reads(route)).flatten(),
            address: (checks.address).then(|| stores.check_address(self.io, contacted)),
        }
    }

    /// Waits for the check of the leader or the test of the reads, and briefly for the check of the
    /// address. Returns whether a check has found that another store leads.
    async fn wait_for_checks(&self, checks: StartedChecks) -> Result<bool> {
        let address_end = Some(self.io.now() + BRIEF_PD_TIMEOUT);
        let address = OptionFuture::from(checks.address);
        let address = until(self.io, address_end, Why::Response, address);
        let leader = pin!(self.wait_for_leader_check(checks.leader));
        let reads = pin!(async {
            let Some(test) = checks.reads else {
                return std::future::pending().await;
            };
            test.await;
            // A closed driver ends each test at once. The sleep then fails, which stops the
            // caller's loop.
            sleep(self.io, Duration::from_millis(1), Why::Response).await?;
            Ok(false)
        });
        let (ended, _) = join(select(leader, reads), address).await;
        ended.factor_first().0
    }

    /// Waits for a check of the leader for at most a round, or for half a round if there is none.
    /// Returns whether the check has found that another store leads.
    async fn wait_for_leader_check(&self, check: Option<RequestedCheck>) -> Result<bool> {
        let Some(check) = check else {
            sleep(self.io, CHECK_INTERVAL / 2, Why::Response).await?;
            return Ok(false);
        };
        let end = Some(self.io.now() + CHECK_INTERVAL);
        match until(self.io, end, Why::Response, check.wait_for_new_leader()).await {
            Err(Error::DeadlineExceeded(_)) => Ok(false),
            ended => ended,
        }
    }

    fn check_leader(
        &self,
        route: AttemptRoute,
        key: &Key,
        is_missed: bool,
    ) -> Option<RequestedCheck> {
        let stalled = StalledRoute {
            region: self.current_region(key),
            suspect: self.store(route.index),
            known_leader: self.store(route.known_leader).id(),
            is_missed,
        };
        self.cluster.check_leader(self.io, stalled)
    }

    /// Tests whether the store serves a trivial read within the time that this attempt has waited.
    /// A store that has never been much faster than that is distant, and gets more time.
    fn test_reads(&self, route: AttemptRoute) -> Option<BoxFuture<'static, Liveness>> {
        let health = self.store(route.index).health();
        if health.is_out_of_service() {
            return None;
        }
        let waited = self.io.now().since(self.sent_at);
        let test = ReadTest {
            region: self.selector.region().clone(),
            index: route.index,
            kind: ReadKind {
                // A store refuses a stale read of version 0.
                version: self.read_version.max(1),
                replica_read: route.replica_read,
                stale_read: route.stale_read,
            },
            limit: waited
                .max(health.fastest_read() * 2)
                .clamp(DROPPED_LATE, ReadTest::LIMIT_MAX),
        };
        Some(self.cluster.stores.test_reads(self.io, test))
    }

    fn store(&self, index: usize) -> &Arc<StoreEntry> {
        &self.selector.region().peers()[index].store
    }

    /// The cached region of a key of the request, which may have replaced the request's region.
    fn current_region(&self, key: &Key) -> Arc<CachedRegion> {
        let cached = self.cluster.regions.cached(key);
        cached.unwrap_or_else(|| self.selector.region().clone())
    }

    /// Whether the attempt needs the leader, and the cache has one that was unknown when the attempt
    /// was selected.
    fn has_new_leader(&self, route: AttemptRoute, key: &Key) -> bool {
        let former_stores = [route.index, route.known_leader].map(|index| self.store(index).id());
        let current = self.current_region(key);
        route.needs_leader()
            && current.has_leader()
            && !former_stores.contains(&current.leader_store().id())
    }

    fn has_alternative(&self, route: AttemptRoute) -> bool {
        // The followers may be unable to serve a read, and it returns to the leader only after a
        // backoff.
        let must_stay = route.index == route.known_leader && self.has_limited_retries;
        // If the request keeps returning to this store, its last resend is reserved for a new
        // leader.
        let has_spare_resend = self.kept_open + 1 < KEPT_OPEN_MAX;
        let mut peers = self.selector.region().peers().iter();
        route.has_alternatives
            && has_spare_resend
            && !must_stay
            && peers.any(|peer| !peer.store.health().is_out_of_service())
    }

    /// Makes the request locate its region again if the region was replaced in the cache, since
    /// only the replacement has the new leader.
    fn leave_replaced_region(&self, key: &Key) {
        let region = self.selector.region();
        if !Arc::ptr_eq(&self.current_region(key), region) {
            region.invalidate(InvalidReason::Other, self.io.now());
        }
    }
}
