//! The prober: sends the probes that the health of a store needs, and reports its changes.
//!
//! A store that is lost or unresponsive is probed until it recovers: every second while calls need
//! it, and otherwise with backoff. (client-go: `Store.requestLiveness`,
//! `startHealthCheckLoopIfNeeded`)

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb::GetHealthFeedbackRequest;
use tikv_proto::metapb;

use super::check_rate::CHECK_INTERVAL;
use super::store_monitor::{
    ProbeKey, ProbeKind, ReadTest, StartedReadTest, StoreMonitor, connected_store_ids,
};
use crate::backoff::{Service, budget};
use crate::base::{Instant, Result, TransportError, Why, boxed, earliest};
use crate::call::Call;
use crate::driver::{Io, Rpc};
use crate::health::{
    self, AvoidDescription, AvoidReason, AvoidanceChange, LONG_CHECK_FACTOR, LivenessChange,
    NeededProbe, Signal,
};
use crate::pd::BRIEF_PD_TIMEOUT;
use crate::routing::{Liveness, StoreEntry};
use crate::task::{join_all, sleep, until};
use crate::telemetry::event::Event;
use crate::telemetry::metrics::RoutingMeasure;
use crate::wire::{Command, HealthCheckRequest, Response, ServingStatus};

/// The first delay between probes of an unreachable store. It doubles, so a store that only
/// restarts is found again soon.
const PROBE_DELAY_MIN: Duration = Duration::from_millis(100);
/// The delay while calls need the store (client-go: always this long).
const PROBE_DELAY_NEEDED: Duration = Duration::from_secs(1);
/// The longest delay while the client is in use.
const PROBE_DELAY_IN_USE: Duration = Duration::from_secs(10);
/// The longest delay between probes, which only an idle client reaches.
const PROBE_DELAY_MAX: Duration = Duration::from_secs(60);
/// The least interval between the tests that overdue reads cause at one store.
const READ_TEST_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a store has to meet the limit of the test that it has failed. That limit may
/// come from one caller with a short timeout, and be below the usual latency of the store.
const SHORT_LIMIT_KEPT: Duration = Duration::from_secs(300);
/// The timeout of a request for health feedback.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before the next probe of a store that no call needs. Its recovery is noticed after
/// about a fifth of the outage.
fn next_delay(last: Duration, outage: Duration) -> Duration {
    (last * 2).min((outage / 5).clamp(PROBE_DELAY_NEEDED, PROBE_DELAY_MAX))
}

impl StoreMonitor {
    /// Probes an unreachable store that a request may use, unless that has just been done. If the
    /// request needs the store as its leader, PD is asked for the address too.
    ///
    /// If the last probe is old, a call without retries waits for the new result. Otherwise the call
    /// would fail although the store has recovered long ago.
    pub(crate) async fn probe_for_request(
        self: &Arc<Self>,
        call: &Call<'_>,
        store: &Arc<StoreEntry>,
        is_leader: bool,
    ) {
        let io = call.io();
        let Some(age) = store.claim_probe(call.now(), PROBE_DELAY_NEEDED) else {
            return;
        };
        let is_old = age > 2 * PROBE_DELAY_NEEDED;
        let address_check = (is_leader || is_old).then(|| self.check_address(io, store));
        drop(self.probe(io, store));
        if let Some(address_check) = address_check.filter(|_| is_old && !call.may_back_off()) {
            let end = earliest(call.deadline(), Some(call.now() + BRIEF_PD_TIMEOUT));
            let _ = until(io, end, Why::Response, address_check).await;
            if store.liveness() != Liveness::Reachable {
                // If the deadline passes during this wait, the caller's request reports that.
                let _ = call.wait(Why::StoreProbe, self.probe(io, store)).await;
            }
        }
    }

    /// Probes a lost store that a replica names as its new leader, and waits briefly for the
    /// result. The store has probably restarted, and the next regular probe may be a second away.
    pub(crate) async fn probe_new_leader(
        self: &Arc<Self>,
        call: &Call<'_>,
        store: &Arc<StoreEntry>,
    ) {
        let io = call.io();
        let now = call.now();
        if store.liveness() == Liveness::Unreachable
            && store.claim_probe(now, PROBE_DELAY_MIN).is_some()
        {
            drop(self.check_address(io, store));
            let end = earliest(call.deadline(), Some(now + PROBE_DELAY_MIN));
            let _ = until(io, end, Why::StoreProbe, self.probe(io, store)).await;
        }
    }

    /// Asks PD whether a store has restarted at another address, and probes it there. All such
    /// stores share one request. The check continues if the future is dropped.
    pub(crate) fn check_address(
        self: &Arc<Self>,
        io: &Io<'_>,
        store: &StoreEntry,
    ) -> BoxFuture<'static, ()> {
        self.addresses_to_check.lock().insert(store.id());
        let stores = self.clone();
        let checks = &self.address_checks;
        let check = checks.join(io, "load_store", (), async move |io| {
            if stores.wait_for_pd_turn(&io).await.is_ok() {
                stores.reload_addresses(&io).await;
            }
        });
        boxed(async { check.await.unwrap_or_default() })
    }

    async fn reload_addresses(self: &Arc<Self>, io: &Io<'_>) {
        let ids = Vec::from_iter(std::mem::take(&mut *self.addresses_to_check.lock()));
        let checked = Vec::from_iter(ids.iter().map(|id| self.table.get_or_add(*id)));
        let addresses = Vec::from_iter(checked.iter().map(|store| store.address()));
        if ids.len() <= 1 {
            self.resolve(io, ids).await;
        } else {
            let mut call = Call::new(io, &self.call_options, budget::LOCATE_MS);
            // After a failure, the next probes ask again.
            let _ = self.list(&mut call).await;
        }
        for (store, old_address) in checked.iter().zip(addresses) {
            if store.address() != old_address && store.watched_since().is_some() {
                drop(self.probe(io, store));
            }
        }
    }

    /// Compares the read latencies of the stores since the last call, and reports the changes that
    /// latencies, slow scores and the passing of time have caused.
    pub(super) fn compare_health(self: &Arc<Self>, io: &Io<'_>) {
        let stores = self.table.all();
        health::end_latency_round(stores.iter().map(|store| store.health()), io.now());
        for store in &stores {
            self.report_avoidance(io, store);
        }
    }

    /// Probes the stores that are not healthy and had no probe lately, in the background.
    pub(super) fn probe_unhealthy(self: &Arc<Self>, io: &Io<'_>) {
        for store in self.table.all() {
            // A slow store gets a request for feedback in every round. Other probes are claimed,
            // since requests and the store's watch task send them too.
            if store.health().needed_probe(io.now()) != Some(NeededProbe::Feedback) {
                let due = store.claim_probe(io.now(), PROBE_DELAY_IN_USE);
                if due.is_none() {
                    continue;
                }
            }
            let stores = self.clone();
            io.spawn("ask_for_health", move |io| async move {
                stores.send_needed_probe(&io, &store).await;
            });
        }
    }

    /// Probes the stores that PD counts as disconnected. A store without leaders gets no requests,
    /// so the metrics would not show its outage otherwise.
    pub(super) async fn probe_disconnected(
        self: &Arc<Self>,
        io: &Io<'_>,
        listed: &[metapb::Store],
    ) {
        let connected: BTreeSet<u64> = connected_store_ids(listed).collect();
        let silent = listed.iter().filter(|store| !connected.contains(&store.id));
        let silent = silent.map(|store| self.table.get_or_add(store.id));
        let unwatched: Vec<_> = silent
            .filter(|store| store.liveness() == Liveness::Reachable && store.endpoint().is_some())
            .collect();
        join_all(unwatched.iter().map(|store| self.probe(io, store))).await;
    }

    /// Sends the probe that can show a store's recovery, and records its result.
    async fn send_needed_probe(self: &Arc<Self>, io: &Io<'_>, store: &Arc<StoreEntry>) {
        let began = io.now();
        match store.health().needed_probe(began) {
            None => {}
            Some(NeededProbe::HealthCheck) => {
                self.probe(io, store).await;
            }
            Some(NeededProbe::TestRead) => {
                let failed = self.read_tests.lock().get(&store.id()).cloned();
                let Some(StartedReadTest {
                    mut test,
                    began: failed_at,
                }) = failed
                else {
                    return;
                };
                if began.since(failed_at) >= SHORT_LIMIT_KEPT {
                    test.limit = ReadTest::LIMIT_MAX;
                }
                if let Some(passed @ Signal::TestPassed) = self.run_test(io, &test).await {
                    self.observe(io, store, passed);
                }
            }
            // The response has a slow score, and its latency shows whether the store is still slow.
            Some(NeededProbe::Feedback) => {
                let Some(endpoint) = store.endpoint() else {
                    return;
                };
                let command = GetHealthFeedbackRequest::default().into();
                let mut call = Call::new(io, &self.call_options, budget::UNLIMITED);
                let _ = self
                    .send(&mut call, &endpoint, command, began + HEALTH_TIMEOUT)
                    .await;
                self.observe(io, store, Signal::Feedback(io.now().since(began)));
            }
        }
    }

    /// Sends a store a health check. Requests that fail at the same time share one check. The check
    /// continues if the future is dropped.
    pub(crate) fn probe(
        self: &Arc<Self>,
        io: &Io<'_>,
        store: &Arc<StoreEntry>,
    ) -> BoxFuture<'static, Liveness> {
        let check = |stores: Arc<Self>, io: Io<'static>, store: Arc<StoreEntry>| async move {
            let usual = stores.call_options.config.stores.liveness_timeout;
            let timeout = store.health().check_timeout(usual, io.now());
            let signal = stores.check_health(&io, &store, timeout).await;
            if matches!(&signal, Signal::CheckFailed { cause, .. } if cause.is_response_timeout()) {
                stores.start_long_check(&io, &store);
            }
            stores.observe(&io, &store, signal);
        };
        self.start_probe(io, store, ProbeKind::HealthCheck, check)
    }

    /// As [`probe`](Self::probe), for a request that can go on without the result. It waits only
    /// for the usual timeout, even if the check of a slow store has a longer one.
    pub(crate) async fn probe_briefly(
        self: &Arc<Self>,
        io: &Io<'_>,
        store: &Arc<StoreEntry>,
    ) -> Liveness {
        let now = io.now();
        let usual = self.call_options.config.stores.liveness_timeout;
        let end = (store.health().check_timeout(usual, now) > usual).then(|| now + usual);
        let probed = until(io, end, Why::StoreProbe, self.probe(io, store)).await;
        probed.unwrap_or_else(|_| store.liveness())
    }

    /// Whether a timeout at a store needs a health check. Many requests can time out in a second at
    /// a store that passes each check at once.
    pub(crate) fn is_check_due(&self, store: &StoreEntry, now: Instant) -> bool {
        let passed_at = store.health().passed_check_at();
        passed_at.is_none_or(|at| now >= at + CHECK_INTERVAL)
            || store.liveness() != Liveness::Reachable
    }

    /// Starts a health check that distinguishes a slow store from a dead one. The short checks go
    /// on beside it, since they notice sooner that a store is back.
    fn start_long_check(self: &Arc<Self>, io: &Io<'_>, store: &Arc<StoreEntry>) {
        let check = |stores: Arc<Self>, io: Io<'static>, store: Arc<StoreEntry>| async move {
            let usual = stores.call_options.config.stores.liveness_timeout;
            let signal = stores
                .check_health(&io, &store, usual.saturating_mul(LONG_CHECK_FACTOR))
                .await;
            stores.observe(&io, &store, signal);
            // A store that was only paused is fast again. If it passes another check quickly, its
            // checks get the usual timeout again.
            if store.health().check_timeout(usual, io.now()) > usual {
                stores.probe(&io, &store).await;
            }
        };
        drop(self.start_probe(io, store, ProbeKind::LongHealthCheck, check));
    }

    /// Tests whether a store serves reads, once the last test is long enough ago. Concurrent
    /// callers share the test. The test continues if the future is dropped.
    pub(crate) fn test_reads(
        self: &Arc<Self>,
        io: &Io<'_>,
        test: ReadTest,
    ) -> BoxFuture<'static, Liveness> {
        let store = test.region.peers()[test.index].store.clone();
        let probe = |stores: Arc<Self>, io: Io<'static>, store: Arc<StoreEntry>| async move {
            let last = stores.read_tests.lock().get(&store.id()).map(|it| it.began);
            let due = last.map_or(Instant::ZERO, |began| began + READ_TEST_INTERVAL);
            let slept = sleep(&io, due.since(io.now()), Why::StoreProbe).await;
            if slept.is_err() || store.health().is_out_of_service() {
                return;
            }
            let started = StartedReadTest {
                test: test.clone(),
                began: io.now(),
            };
            stores.read_tests.lock().insert(store.id(), started);
            if let Some(result) = stores.run_test(&io, &test).await {
                stores.observe(&io, &store, result);
            }
        };
        self.start_probe(io, &store, ProbeKind::TestRead, probe)
    }

    /// Starts a probe unless one of its kind is in flight. The future returns the store's liveness
    /// after the probe.
    fn start_probe<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        io: &Io<'_>,
        store: &Arc<StoreEntry>,
        kind: ProbeKind,
        probe: impl FnOnce(Arc<Self>, Io<'static>, Arc<StoreEntry>) -> F + Send + 'static,
    ) -> BoxFuture<'static, Liveness> {
        let stores = self.clone();
        let store = store.clone();
        let key = ProbeKey {
            store: store.id(),
            address: store.meta().address.clone(),
            kind,
        };
        let probed = self
            .probes
            .join(io, "probe_store", key, move |io| async move {
                // A store that hangs is reported once, as unreachable or as avoided.
                io.never_report_slow();
                probe(stores, io, store.clone()).await;
                store.liveness()
            });
        boxed(async { probed.await.unwrap_or(Liveness::Unknown) })
    }

    /// Sends a health check, and returns its result.
    async fn check_health(&self, io: &Io<'_>, store: &StoreEntry, timeout: Duration) -> Signal {
        let began = io.now();
        let result = self.request_status(io, store, began + timeout).await;
        io.note(RoutingMeasure::HealthCheck {
            address: &store.meta().address,
            time: io.now().since(began),
            is_ok: matches!(result, Ok(ServingStatus::Serving)),
        });
        let found = match result {
            Ok(ServingStatus::Serving) => return Signal::CheckPassed { began },
            Ok(ServingStatus::Unknown | ServingStatus::ServiceUnknown) => Liveness::Unknown,
            Ok(ServingStatus::NotServing) | Err(_) => Liveness::Unreachable,
        };
        let cause = match result {
            Ok(status) => store.failure(TransportError::Connect {
                address: store.meta().address.clone(),
                message: format!("the health check says {status:?}").into(),
            }),
            Err(cause) => cause,
        };
        Signal::CheckFailed {
            found,
            cause,
            began,
        }
    }

    async fn request_status(
        &self,
        io: &Io<'_>,
        store: &StoreEntry,
        deadline: Instant,
    ) -> Result<ServingStatus> {
        let endpoint = store.endpoint().ok_or_else(|| store.timeout_error())?;
        let command = Command::HealthCheck(HealthCheckRequest::default());
        let mut call = Call::new(io, &self.call_options, budget::UNLIMITED);
        match call.send(Rpc::new(&endpoint, &command, deadline)).await {
            Ok(Response::HealthCheck(reply)) => Ok(reply.status()),
            // A server that responds at all is reachable.
            Err(error) if error.is_unimplemented() => Ok(ServingStatus::Serving),
            Ok(_) => Err(store.timeout_error()),
            Err(error) => Err(store.failure(error)),
        }
    }

    /// Records an observation, reports what it has changed, and starts the probes of a new state.
    pub(crate) fn observe(self: &Arc<Self>, io: &Io<'_>, store: &Arc<StoreEntry>, signal: Signal) {
        let id = store.id();
        let has_failed_test = matches!(signal, Signal::TestFailed);
        let change = store.health().on(signal, io.now());
        if has_failed_test || change != LivenessChange::Unchanged {
            watch(Arc::downgrade(self), io, store.clone());
        }
        match change {
            LivenessChange::Unchanged => {}
            LivenessChange::Lost(cause) => {
                io.report(&Event::StoreUnreachable { store: id, cause });
                self.pd.note_liveness(io, Some(id), true);
            }
            LivenessChange::Back(after) => {
                let address = store.address().unwrap_or_default();
                io.report(&Event::StoreReachable {
                    store: id,
                    address,
                    after,
                });
                self.pd.note_liveness(io, Some(id), false);
                let recoveries = self.call_options.recoveries();
                recoveries.on_served(Service::Store(id), io.now());
            }
        }
        self.report_avoidance(io, store);
    }

    fn report_avoidance(self: &Arc<Self>, io: &Io<'_>, store: &Arc<StoreEntry>) {
        let Some(change) = store.health().take_change(io.now()) else {
            return;
        };
        let id = store.id();
        let address = store.meta().address.clone();
        match change {
            AvoidanceChange::Began(reason) => {
                if let Some(AvoidDescription { label, text }) = reason.description() {
                    io.report(&Event::StoreAvoided {
                        store: id,
                        address,
                        reason: text,
                    });
                    io.note(RoutingMeasure::Invalidation(label));
                }
                // Requests move to other stores before they fail, so none would detect that this
                // store is down.
                if matches!(reason, AvoidReason::Unresponsive | AvoidReason::LeaderLeft) {
                    self.start_long_check(io, store);
                }
            }
            AvoidanceChange::Ended(after) => {
                io.report(&Event::StoreNoLongerAvoided {
                    store: id,
                    address,
                    after,
                });
            }
        }
    }
}

/// Probes a store that is lost or unresponsive, until its state changes, it is removed, or the
/// client is dropped.
fn watch(stores: Weak<StoreMonitor>, io: &Io<'_>, store: Arc<StoreEntry>) {
    let Some(since) = store.watched_since() else {
        return;
    };
    io.spawn("watch_store", move |io| async move {
        let mut delay = PROBE_DELAY_MIN;
        loop {
            io.sleep_until(io.now() + delay, Why::StoreProbe).await;
            let Some(stores) = stores.upgrade() else {
                return;
            };
            // A later state has a task of its own.
            if store.watched_since() != Some(since) {
                return;
            }
            if store.claim_probe(io.now(), delay).is_some() {
                // In a long outage, the periodic store list finds a new address soon enough.
                if delay <= PROBE_DELAY_NEEDED && store.liveness() != Liveness::Reachable {
                    drop(stores.check_address(&io, &store));
                }
                stores.send_needed_probe(&io, &store).await;
            }
            delay = next_delay(delay, io.now().since(since));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probe_delay_grows_with_the_length_of_the_outage() {
        for (last_ms, outage_s, expected_ms) in [
            (100, 0, 200),
            (800, 2, 1_000),
            (1_000, 5, 1_000),
            (9_000, 50, 10_000),
            (60_000, 3_600, 60_000),
        ] {
            let next = next_delay(
                Duration::from_millis(last_ms),
                Duration::from_secs(outage_s),
            );
            assert_eq!(next.as_millis(), expected_ms, "{last_ms} {outage_s}");
        }
    }
}
