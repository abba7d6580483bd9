//! Checks the liveness of stores. An unreachable one is probed until it recovers: every second
//! while calls need it, and otherwise with backoff. (client-go: `Store.requestLiveness`,
//! `startHealthCheckLoopIfNeeded`)

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tikv_proto::kvrpcpb::GetHealthFeedbackRequest;
use tikv_proto::metapb;

use super::{StoreMonitor, with_heartbeat};
use crate::backoff::{Service, budget};
use crate::base::{Error, TransportError, Why};
use crate::call::Call;
use crate::driver::{Io, Rpc};
use crate::pd::BRIEF_PD_TIMEOUT;
use crate::routing::{Liveness, Probed, ResolveState, StoreEntry};
use crate::task::{Flight, join_all, until};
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
/// The longest delay.
const PROBE_DELAY_MAX: Duration = Duration::from_secs(60);
/// The timeout of a request for health feedback.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of probes after which a store is resolved again: in a container, it may have
/// restarted with another address. (client-go: 30)
const PROBES_PER_RECHECK: u32 = 5;

/// The delay before the next probe of a store that no call needs. Its recovery is noticed after
/// about a fifth of the outage.
fn next_delay(last: Duration, outage: Duration) -> Duration {
    (last * 2).min((outage / 5).clamp(PROBE_DELAY_NEEDED, PROBE_DELAY_MAX))
}

impl StoreMonitor {
    /// Probes an unreachable store that a request needs, unless that has just been done. A call
    /// without retries waits for the result if the last one is old, or it would fail although the
    /// store has recovered long ago.
    pub(crate) async fn probe_needed(self: &Arc<Self>, call: &Call<'_>, store: &Arc<StoreEntry>) {
        let Some(due) = store.claim_probe(call.now(), PROBE_DELAY_NEEDED) else {
            return;
        };
        if due.after <= 2 * PROBE_DELAY_NEEDED {
            self.recheck(call.io(), store, due.number);
            return drop(self.probe(call.io(), store));
        }
        let (stores, store, done) = (self.clone(), store.clone(), Arc::<Flight<()>>::default());
        done.spawn(call.io(), "find_store", async move |io| {
            // It may have come back at another address.
            let deadline = Some(io.now() + BRIEF_PD_TIMEOUT);
            let resolved = stores.resolve(&io, vec![store.id()]);
            let _ = until(&io, deadline, Why::Response, resolved).await;
            stores.probe(&io, &store).await;
        });
        if !call.may_back_off() {
            // The request reports a deadline that has passed.
            let _ = call.wait(Why::StoreProbe, done.wait()).await;
        }
    }

    /// Probes the unreachable stores that no call has needed lately, in the background.
    pub(super) fn probe_unused(self: &Arc<Self>, io: &Io<'_>) {
        for store in self.table.all() {
            if store.claim_probe(io.now(), PROBE_DELAY_IN_USE).is_some() {
                drop(self.probe(io, &store));
            }
        }
    }

    /// Resolves a store again if it may have moved. Probes do not wait for the result: PD may be
    /// down, too.
    fn recheck(self: &Arc<Self>, io: &Io<'_>, store: &StoreEntry, probes: u32) {
        if probes.is_multiple_of(PROBES_PER_RECHECK)
            || store.resolve_state() == ResolveState::NeedCheck
        {
            self.resolve_later(io, vec![store.id()]);
        }
    }

    /// Probes the stores that PD has lost. A store without leaders gets no requests, so the metrics
    /// would not show its outage otherwise.
    pub(super) async fn probe_disconnected(
        self: &Arc<Self>,
        io: &Io<'_>,
        listed: &[metapb::Store],
    ) {
        let connected: BTreeSet<u64> = with_heartbeat(listed).collect();
        let silent = listed.iter().filter(|store| !connected.contains(&store.id));
        let silent = silent.map(|store| self.table.get_or_add(store.id));
        let unwatched: Vec<_> = silent
            .filter(|store| store.liveness() == Liveness::Reachable && store.endpoint().is_some())
            .collect();
        join_all(unwatched.iter().map(|store| self.probe(io, store))).await;
    }

    /// Requests health feedback from a slow store in the background. The response has a slow score,
    /// and its latency shows whether the store is still slow.
    pub(super) fn request_health_feedback(self: &Arc<Self>, io: &Io<'_>, store: Arc<StoreEntry>) {
        let stores = self.clone();
        io.spawn("ask_for_health", move |io| async move {
            let Some(endpoint) = store.endpoint() else {
                return;
            };
            let command = GetHealthFeedbackRequest::default().into();
            let mut call = Call::new(&io, &stores.call_options, budget::UNLIMITED);
            let deadline = io.now() + HEALTH_TIMEOUT;
            let _ = stores.send(&mut call, &endpoint, command, deadline).await;
            let now = call.ended_at();
            store.health().on_probe(now.since(io.began()), now);
        });
    }

    /// Probes a store, and starts to watch it if it is not reachable. Requests that fail at the
    /// same time share one probe. It continues if the future is dropped.
    pub(crate) fn probe(
        self: &Arc<Self>,
        io: &Io<'_>,
        store: &Arc<StoreEntry>,
    ) -> impl Future<Output = Liveness> + Send + use<> {
        let (stores, of) = (self.clone(), store.clone());
        let probe = move |io: Io<'static>| async move {
            // A store that hangs is reported once, as unreachable.
            io.never_report_slow();
            let (found, cause) = stores.check_health(&io, &of).await;
            io.note(RoutingMeasure::HealthCheck {
                address: &of.meta().address,
                time: io.now().since(io.began()),
                is_ok: found == Liveness::Reachable,
            });
            match of.on_probed(found, cause, io.now()) {
                Probed::Unchanged => {}
                Probed::Lost(cause) => {
                    let store = of.id();
                    io.report(&Event::StoreUnreachable { store, cause });
                    stores.pd.note_liveness(&io, Some(store), true);
                    watch(Arc::downgrade(&stores), &io, of);
                }
                Probed::Back(after) => {
                    io.report(&Event::StoreReachable {
                        store: of.id(),
                        address: of.address().unwrap_or_default(),
                        after,
                    });
                    stores.pd.note_liveness(&io, Some(of.id()), false);
                    let recoveries = stores.call_options.recoveries();
                    recoveries.on_served(Service::Store(of.id()), io.now());
                }
            }
            found
        };
        let found = self.probes.join(io, "probe_store", store.id(), probe);
        async { found.await.unwrap_or(Liveness::Unknown) }
    }

    /// Sends a health check. Returns the liveness, and the cause of a failure.
    async fn check_health(&self, io: &Io<'_>, store: &StoreEntry) -> (Liveness, Option<Error>) {
        let failed = |error: TransportError| Some(store.failure(error));
        let Some(endpoint) = store.endpoint() else {
            return (Liveness::Unreachable, None);
        };
        let not_serving = |status: ServingStatus| {
            failed(TransportError::Connect {
                address: endpoint.address().clone(),
                message: format!("the health check says {status:?}").into(),
            })
        };
        let command = Command::HealthCheck(HealthCheckRequest::default());
        let mut call = Call::new(io, &self.call_options, budget::UNLIMITED);
        let deadline = call.now() + call.config().stores.liveness_timeout;
        match call.send(Rpc::new(&endpoint, &command, deadline)).await {
            Ok(Response::HealthCheck(reply)) => match reply.status() {
                ServingStatus::Serving => (Liveness::Reachable, None),
                status @ (ServingStatus::Unknown | ServingStatus::ServiceUnknown) => {
                    (Liveness::Unknown, not_serving(status))
                }
                status @ ServingStatus::NotServing => (Liveness::Unreachable, not_serving(status)),
            },
            // A server that responds at all is reachable.
            Err(error) if error.is_unimplemented() => (Liveness::Reachable, None),
            Ok(_) => (Liveness::Unreachable, None),
            Err(error) => (Liveness::Unreachable, failed(error)),
        }
    }
}

/// Probes a store until it responds, it is removed, or the client is dropped.
fn watch(stores: Weak<StoreMonitor>, io: &Io<'_>, store: Arc<StoreEntry>) {
    let Some(since) = store.lost_since() else {
        return;
    };
    io.spawn("watch_store", move |io| async move {
        let mut delay = PROBE_DELAY_MIN;
        loop {
            io.sleep_until(io.now() + delay, Why::StoreProbe).await;
            // A later outage has a task of its own.
            let stores = stores
                .upgrade()
                .filter(|_| store.lost_since() == Some(since));
            let Some(stores) = stores else {
                return;
            };
            if let Some(due) = store.claim_probe(io.now(), delay) {
                // Later, the list of stores has the new address soon enough.
                if delay <= PROBE_DELAY_NEEDED {
                    stores.recheck(&io, &store, due.number);
                }
                stores.probe(&io, &store).await;
            }
            delay = next_delay(delay, io.now().since(since));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_become_rare_as_an_outage_lasts() {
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
