//! Checks the route of an attempt that gets no useful response: it waits long for its
//! connection, is overdue, times out, is dropped, or is refused as busy.
//!
//! A slow link or an expensive request looks the same as a store that hangs. So only the result of
//! a check changes a route. `cluster::route_checks` looks for another leader, and
//! `cluster::store_probes` tests whether the store serves reads. Both continue without the request.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, join, select};
use tikv_proto::metapb;

use super::Attempts;
use super::leaving::{RouteFacts, WhenOverdue};
use crate::base::{BackoffKind, Counted, Error, Instant, Result, Why, boxed};
use crate::call::Call;
use crate::cluster::{OVERDUE, ROUND_INTERVAL, ReadTest};
use crate::driver::Io;
use crate::driver::perform::{DROPPED_LATE, OVERDUE_AFTER, OpenRequest, Reroute};
use crate::driver::responder::ReplySlot;
use crate::health::Signal;
use crate::pd::BRIEF_PD_TIMEOUT;
use crate::plant;
use crate::replica::AttemptRoute;
use crate::routing::{InvalidReason, Liveness, StoreEntry};
use crate::task::{sleep, until};

/// Most connections open within this time, so that they cause no check.
const CONNECT_TIME: Duration = Duration::from_millis(200);
/// The time for which a read of many keys causes no check.
const SCAN_TIME: Duration = Duration::from_secs(1);
/// The longest time for which a request waits for a check before it is sent.
const CHECK_WAIT_MAX: Duration = Duration::from_millis(250);
/// A check is awaited for this multiple of its expected time, plus [`CHECK_WAIT_MARGIN`].
const CHECK_WAIT_FACTOR: u32 = 10;
const CHECK_WAIT_MARGIN: Duration = Duration::from_millis(10);
/// If an attempt ends within this multiple of its wait for a check, the wait counts as the cause
/// of its timeout or cancellation.
const LOST_TIME_FACTOR: u32 = 10;

/// A store that needs this long only to name another leader is suspected.
const SLOW_HINT_TIME: Duration = Duration::from_millis(150);
/// The most attempts of a request that are kept open. A resend can return to the same store, for
/// example as a stale read that no follower can serve.
const KEPT_OPEN_MAX: u8 = 3;

/// The state of the last attempt. It decides whether the end of the request starts a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LastAttempt {
    /// No check is needed: no attempt was sent, the attempt has shown no problem with its route, or
    /// the check has started already.
    Settled,
    /// The first attempt waits for the check of its route.
    AwaitsCheck,
    InFlight,
    Failed,
}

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

impl Reroute for Attempts<'_> {
    fn overdue_at(&self) -> Instant {
        if self.is_at_suspect {
            return Instant::ZERO;
        }
        self.sent_at + OVERDUE_AFTER
    }

    fn search<'a>(&'a self, _: &'a Io<'_>, request: Arc<ReplySlot>) -> BoxFuture<'a, Arc<str>> {
        boxed(async move {
            let Some(address) = self.find_better_route(&request).await else {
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
            self.on_unsettled_end();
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
    ///
    /// The store may well serve the request. So this waits only for a check that is likely to end
    /// soon, and for at most a quarter of the call's time.
    pub(super) async fn check_before_sending(&mut self, call: &Call<'_>) {
        let region = self.selector.region();
        let store = region.leader_store();
        let will_contact_leader =
            store.liveness() == Liveness::Reachable || call.config().forwarding;
        if !will_contact_leader || !self.selector.is_for_leader() {
            return;
        }
        let Some(check) = self.cluster.check_leader(self.io, region, store) else {
            return;
        };

        let now = call.now();
        let time_left = call.deadline().map_or(Duration::MAX, |it| it.since(now));
        let limit = CHECK_WAIT_MAX.min(time_left / 4);
        if let Some(expected) = check.expected_time.filter(|time| *time < limit) {
            let end = now + limit.min(expected * CHECK_WAIT_FACTOR + CHECK_WAIT_MARGIN);
            self.state = LastAttempt::AwaitsCheck;
            let _ = until(self.io, Some(end), Why::Response, check.ended()).await;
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
        let leader = region.leader_index();
        let (_, busy_store) = cause.region_and_store();
        // A read with a busy threshold has asked for such refusals.
        let is_expected = self.options.kind.is_read()
            && !call.options().reads.busy_threshold.is_zero()
            && !self.store(leader).estimated_wait(call.now()).is_zero();
        let is_leader_busy = busy_store == Some(self.store(leader).id()) && !is_expected;

        // A check may have found the new leader while the refusal was on its way.
        let has_moved = self
            .selector
            .current()
            .is_some_and(|route| route.needs_leader && self.has_new_leader(route));
        if has_moved {
            self.leave_replaced_region();
            return Ok(BusyWaitEnd::NewLeader);
        }

        let backoff = call.back_off(kind, cause);
        if !is_leader_busy {
            return backoff.await.map(|()| BusyWaitEnd::BackoffOver);
        }
        self.state = LastAttempt::Settled;
        self.suspect_leader(self.store(leader));
        let route = AttemptRoute::to_leader(leader);
        let new_leader = async {
            while !self.has_new_leader(route) {
                self.next_leader_check(route).await?;
            }
            self.leave_replaced_region();
            Ok(BusyWaitEnd::NewLeader)
        };
        match select(backoff, pin!(new_leader)).await {
            Either::Left((ended, _)) => ended.map(|()| BusyWaitEnd::BackoffOver),
            Either::Right((ended, _)) => ended,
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
        if let Some(index) = region
            .index_of(leader)
            .filter(|it| *it != region.leader_index())
        {
            self.cluster
                .stores
                .probe_new_leader(call, self.store(index))
                .await;
        }
    }

    /// Starts the checks of an attempt that has timed out.
    pub(super) fn on_timeout(&mut self, was_sent: bool) {
        self.state = LastAttempt::Settled;
        let Some(route) = self.selector.current() else {
            return;
        };
        if self.has_lost_time_to_check() {
            return self.end_suspicion();
        }
        self.on_missed(route);
        let store = self.store(route.contacted);
        if !was_sent && self.cluster.claim_link_check(store, self.io.now()) {
            self.cluster.stores.resolve_later(self.io, vec![store.id()]);
        }
    }

    /// Starts the checks of a request that is dropped, or that gives up after a failure. It has not
    /// tried all replicas, so the next request would take the same route.
    #[cold]
    fn on_unsettled_end(&self) {
        let now = self.io.now();
        if self.state == LastAttempt::AwaitsCheck || self.has_lost_time_to_check() {
            self.end_suspicion();
        } else if self.state == LastAttempt::Failed {
            let region = self.selector.region();
            if self.selector.is_for_leader() && !region.is_expired(now) {
                self.suspect_leader(region.leader_store());
            }
        } else if let Some(route) = self.selector.current()
            && now.since(self.sent_at) >= DROPPED_LATE
        {
            self.on_missed(route);
            // Only a failed health check begins the forwarding, or changes the store that does it.
            let store = self.store(route.contacted);
            if self.cluster.call_options.config.forwarding
                && self.cluster.claim_link_check(store, now)
            {
                // The health check continues without its future.
                drop(self.cluster.stores.probe(self.io, store));
            }
        }
    }

    /// Whether the attempt might have had its response by now, had it not waited for a check.
    fn has_lost_time_to_check(&self) -> bool {
        let waited = Duration::from_millis(self.check_wait_ms.into());
        self.is_at_suspect
            && self.sends == 1
            && self.io.now().since(self.sent_at) < waited * LOST_TIME_FACTOR
    }

    /// Lets the next request go to the leader at once. Otherwise the checks themselves could make
    /// all calls with a tight limit fail, and no response would ever end the suspicion.
    fn end_suspicion(&self) {
        let now = self.io.now();
        let health = self.selector.region().leader_store().health();
        health.on(Signal::Served(self.access, now), now);
    }

    /// Starts the checks of a route on which a response has not come in time.
    fn on_missed(&self, route: AttemptRoute) {
        if route.needs_leader {
            self.suspect_leader(self.store(route.index));
        }
        if self.acts_on_read_test(route) {
            // The test continues without its future.
            drop(self.test_reads(route));
        }
    }

    fn suspect_leader(&self, store: &Arc<StoreEntry>) {
        plant!(NoCheckAfterMiss => return);
        let missed = Signal::Missed(self.access, self.sent_at);
        self.cluster.stores.observe(self.io, store, missed);
        self.cluster
            .check_leader(self.io, self.selector.region(), store);
    }

    /// Whether this read, or the next one with its options, could avoid an unresponsive store.
    fn acts_on_read_test(&self, route: AttemptRoute) -> bool {
        route.has_alternatives || !self.selector.is_for_leader()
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
            limit: waited
                .max(health.fastest_read() * 2)
                .clamp(DROPPED_LATE, ReadTest::LIMIT_MAX),
        };
        Some(self.cluster.stores.test_reads(self.io, test))
    }

    /// Repeats the checks of a stalled attempt until it has a better route. Returns the address at
    /// which the attempt waits; `None` if the driver is closed, which fails the request.
    async fn find_better_route(&self, request: &ReplySlot) -> Option<Arc<str>> {
        let route = self.selector.current()?;
        let store = self.store(route.contacted);
        let address = store.meta().address.clone();
        let mut is_miss_recorded = false;
        loop {
            let now = self.io.now();
            let is_unsent = request.is_connecting();
            let expected_by = self.sent_at + self.usual_time(is_unsent);
            let is_delayed = now >= expected_by;
            if !is_delayed && !self.is_at_suspect {
                sleep(self.io, expected_by.since(now), Why::Response)
                    .await
                    .ok()?;
                continue;
            }

            let health = self.store(route.index).health();
            // The delay of a scan alone is no sign of a fault: it may be expensive.
            let is_unusual = is_unsent
                || self.when_overdue != WhenOverdue::LeavesUnresponsive
                || health.is_out_of_service();
            let is_miss = is_delayed && is_unusual;
            if is_miss && route.needs_leader && !is_miss_recorded {
                is_miss_recorded = true;
                health.on(Signal::Missed(self.access, self.sent_at), now);
            }

            let facts = RouteFacts {
                is_unsent,
                is_outdated: store.meta().address != address
                    || (route.needs_leader && self.has_new_leader(route)),
                is_out_of_service: health.is_out_of_service(),
                has_alternative: is_delayed && self.has_alternative(route),
            };
            if self.when_overdue.has_better_route(facts) {
                self.leave_replaced_region();
                return Some(address);
            }

            let address_check = async {
                if is_unsent {
                    self.check_address(store, now).await;
                }
            };
            let (checked, ()) = join(self.next_check(route, is_delayed), address_check).await;
            checked.ok()?;
        }
    }

    /// Reloads the address of a store that does not accept a connection. The address of a deleted
    /// pod drops packets, so no error would show that it has changed.
    async fn check_address(&self, store: &Arc<StoreEntry>, now: Instant) {
        if self.cluster.claim_link_check(store, now) {
            let resolved = self.cluster.stores.resolve(self.io, vec![store.id()]);
            let deadline = Some(now + BRIEF_PD_TIMEOUT);
            let _ = until(self.io, deadline, Why::Response, resolved).await;
        }
    }

    /// The time within which a healthy store accepts the connection, or responds.
    fn usual_time(&self, is_unsent: bool) -> Duration {
        if is_unsent {
            return CONNECT_TIME;
        }
        match self.when_overdue {
            // This is longer than the time for which a store lets a request wait for a lock.
            WhenOverdue::FollowsLeaderAfterWait => OVERDUE,
            WhenOverdue::LeavesUnresponsive => SCAN_TIME,
            WhenOverdue::Stays | WhenOverdue::FollowsLeader => OVERDUE_AFTER,
        }
    }

    /// Starts the checks that could give the attempt a better route, and waits for one of them.
    /// `is_delayed` says whether the attempt has exceeded its [usual time](Self::usual_time).
    async fn next_check(&self, route: AttemptRoute, is_delayed: bool) -> Result<()> {
        // Other requests do not act on the result, and a test would only add load.
        let needs_test = self.acts_on_read_test(route)
            || (self.when_overdue == WhenOverdue::LeavesUnresponsive && self.has_new_leader(route));
        let test = if is_delayed && needs_test {
            self.test_reads(route)
        } else {
            None
        };
        let leader_check = self.next_leader_check(route);
        let Some(test) = test else {
            return leader_check.await;
        };
        match select(pin!(leader_check), test).await {
            Either::Left((checked, _)) => checked,
            // A closed driver ends each test at once. The sleep then fails, which stops the
            // caller's loop.
            Either::Right(_) => sleep(self.io, Duration::from_millis(1), Why::Response).await,
        }
    }

    /// Waits for the next check of the leader, or for half a round if there is none.
    async fn next_leader_check(&self, route: AttemptRoute) -> Result<()> {
        let region = self.selector.region();
        if route.needs_leader
            && let Some(check) = self
                .cluster
                .check_leader(self.io, region, self.store(route.index))
        {
            check.ended().await;
            return Ok(());
        }
        sleep(self.io, ROUND_INTERVAL / 2, Why::Response).await
    }

    fn store(&self, index: usize) -> &Arc<StoreEntry> {
        &self.selector.region().peers()[index].store
    }

    /// Whether the cache has a leader that was unknown when the attempt was selected.
    fn has_new_leader(&self, route: AttemptRoute) -> bool {
        let former_stores = [route.index, route.known_leader].map(|index| self.store(index).id());
        let current = self.cluster.regions.current(self.selector.region());
        current.has_leader() && !former_stores.contains(&current.leader_store().id())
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
    fn leave_replaced_region(&self) {
        let region = self.selector.region();
        if !Arc::ptr_eq(&self.cluster.regions.current(region), region) {
            region.invalidate(InvalidReason::Other, self.io.now());
        }
    }
}
