//! Resolves stores with PD and checks their liveness. An unreachable store is probed until it
//! recovers. (client-go: `storeCache`, `Store.requestLiveness`, `startHealthCheckLoopIfNeeded`)

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use tikv_proto::kvrpcpb::GetHealthFeedbackRequest;
use tikv_proto::metapb;

use super::Background;
use crate::backoff::budget;
use crate::base::{Error, Instant, Result, TransportError, Why};
use crate::call::{Call, CallOptions};
use crate::driver::{Endpoint, Io, ResponseStream, Rpc};
use crate::pd::PdClient;
use crate::routing::{Liveness, Probed, ResolveState, StoreEntry, StoreTable};
use crate::task::{Flights, Loads};
use crate::telemetry::event::Event;
use crate::telemetry::metrics::{ClusterState, Measure, RoutingMeasure, StoreReading};
use crate::wire::context::{AttemptContext, RequestContext};
use crate::wire::{Command, HealthCheckRequest, Response, ServingStatus};

/// The first delay between probes of an unreachable store. It doubles, so a store that only
/// restarts is found again soon.
const PROBE_DELAY_MIN: Duration = Duration::from_millis(100);
/// The longest delay (client-go: always this long).
const PROBE_DELAY_MAX: Duration = Duration::from_secs(1);
/// The timeout of a request for health feedback.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of probes after which a store is resolved again: in a container, it may have
/// restarted with another address. (client-go: 30)
const PROBES_PER_RECHECK: u32 = 5;

/// Returns the stores that still sent heartbeats at the time of the newest one; PD counts others as
/// disconnected.
pub(crate) fn with_heartbeat(listed: &[metapb::Store]) -> impl Iterator<Item = u64> + '_ {
    let newest = listed.iter().map(|store| store.last_heartbeat).max();
    let oldest = newest.unwrap_or(0).saturating_sub(DISCONNECTED_NANOS);
    let connected = move |store: &&metapb::Store| store.last_heartbeat >= oldest;
    listed.iter().filter(connected).map(|store| store.id)
}

/// The time without a heartbeat after which PD counts a store as disconnected.
const DISCONNECTED_NANOS: i64 = 20_000_000_000;

/// The stores of a cluster.
pub(crate) struct StoreMonitor {
    pub(crate) table: StoreTable,
    pub(super) pd: Arc<PdClient>,
    pub(super) call_options: Arc<CallOptions>,
    pub(super) lists: Arc<Loads<(), Result<Instant>>>,
    loads: Arc<Loads<u64, Result<()>>>,
    probes: Arc<Flights<u64, Liveness>>,
}

impl StoreMonitor {
    pub(crate) fn new(pd: Arc<PdClient>, call_options: Arc<CallOptions>) -> Self {
        StoreMonitor {
            table: StoreTable::new(),
            lists: Loads::new(&call_options.config, 1),
            // There is at most one for each store.
            loads: Loads::new(&call_options.config, usize::MAX),
            pd,
            call_options,
            probes: Arc::default(),
        }
    }

    /// Resolves stores concurrently. Failures are left for the next time.
    pub(crate) async fn resolve(self: &Arc<Self>, io: &Io<'_>, ids: Vec<u64>) {
        join_all(ids.into_iter().map(|id| self.resolve_one(io, id))).await;
    }

    /// Starts to resolve a store, unless that is in flight. The future waits for the result.
    fn resolve_one(
        self: &Arc<Self>,
        io: &Io<'_>,
        id: u64,
    ) -> impl Future<Output = Result<()>> + use<> {
        let stores = self.clone();
        let load = self.loads.join(io, "load_store", id, async move |io| {
            let mut call = Call::new(&io, &stores.call_options, budget::LOCATE_MS);
            let found = stores.pd.store(&mut call, id).await?;
            stores.table.resolve(id, found.as_ref());
            Ok(())
        });
        async { load.await? }
    }

    /// Lists all stores. Known ones that are not listed are resolved one by one, since only that
    /// confirms their removal.
    pub(crate) async fn list(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Vec<metapb::Store>> {
        let listed = self.pd.stores(call).await?;
        let missing = self.table.update(&listed);
        self.resolve_later(call.io(), missing);
        Ok(listed)
    }

    /// Periodically compares the health of the stores and lists them, until the client is closed or
    /// dropped. So new addresses and labels are known before a request fails. (client-go:
    /// `checkAndUpdateStoreHealthStatus`, `refreshStoreList`, and a call for each store every 15 s)
    pub(crate) fn keep_current(
        self: &Arc<Self>,
        io: &Io<'_>,
        background: &Arc<Background>,
        each_round: impl Fn(Instant) + Send + Sync + 'static,
    ) {
        self.measure(io, background);
        let (stores, background) = (Arc::downgrade(self), Arc::downgrade(background));
        let interval = self.call_options.config.stores.refresh_interval;
        let (client, pd) = (self.pd.client_id(), Arc::downgrade(&self.pd));
        io.spawn("list_stores", move |io| async move {
            // Keeps the id from being reused before the last reading.
            let _pd = pd;
            loop {
                io.sleep_until(io.now() + interval, Why::StoreList).await;
                let is_open = background.upgrade().is_some_and(|it| !it.is_closed());
                let Some(stores) = stores.upgrade().filter(|_| is_open) else {
                    return io.measure(&Measure::Cluster(&ClusterState {
                        client,
                        is_closed: true,
                        ..Default::default()
                    }));
                };
                for store in stores.table.compare_health(io.now()) {
                    stores.request_health_feedback(&io, store);
                }
                each_round(io.now());
                let mut call = Call::new(&io, &stores.call_options, budget::UNLIMITED);
                call = call.with_deadline(Some(io.now() + interval));
                // After a failure the next round tries again.
                let listed = stores.list(&mut call).await.unwrap_or_default();
                if io.measures() {
                    stores.probe_disconnected(&io, &listed).await;
                }
                if let Some(background) = background.upgrade() {
                    stores.measure(&io, &background);
                }
            }
        });
    }

    /// Probes the stores that PD has lost. A store without leaders gets no requests, so the metrics
    /// would not show its outage otherwise.
    async fn probe_disconnected(self: &Arc<Self>, io: &Io<'_>, listed: &[metapb::Store]) {
        let connected: BTreeSet<u64> = with_heartbeat(listed).collect();
        let silent = listed.iter().filter(|store| !connected.contains(&store.id));
        let silent = silent.map(|store| self.table.get_or_add(store.id));
        let unwatched: Vec<_> = silent
            .filter(|store| store.liveness() == Liveness::Reachable && store.endpoint().is_some())
            .collect();
        join_all(unwatched.iter().map(|store| self.probe(io, store))).await;
    }

    /// Passes the state of PD and of every store with an address to the metrics.
    fn measure(&self, io: &Io<'_>, background: &Background) {
        if !io.measures() {
            return;
        }
        let state = |store: &Arc<StoreEntry>| {
            Some(StoreReading {
                is_slow: store.health().seems_slow(io.now()),
                slow_score: store.health().slow_score(),
                id: store.id(),
                address: store.address()?,
                is_unreachable: store.liveness() != Liveness::Reachable,
            })
        };
        io.measure(&Measure::Cluster(&ClusterState {
            client: self.pd.client_id(),
            is_closed: false,
            stores: self.table.all().iter().filter_map(state).collect(),
            is_pd_down: self.pd.is_lost(),
            queued_bytes: background.queued_bytes(),
            low_resolution_interval: self.call_options.config.oracle.low_resolution_interval,
        }));
    }

    /// Requests health feedback from a slow store in the background. The response has a slow score,
    /// and its latency shows whether the store is still slow.
    fn request_health_feedback(self: &Arc<Self>, io: &Io<'_>, store: Arc<StoreEntry>) {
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

    /// The endpoint of a store, resolved if necessary.
    ///
    /// # Errors
    ///
    /// The store is not in the cluster or has no address, or the request to PD failed.
    pub(crate) async fn endpoint(
        self: &Arc<Self>,
        call: &Call<'_>,
        id: u64,
    ) -> Result<Arc<Endpoint>> {
        let store = self.table.get_or_add(id);
        if store.endpoint().is_none() {
            let resolved = call
                .wait(Why::Response, self.resolve_one(call.io(), id))
                .await;
            resolved.map_err(|error| error.or_last(|| self.pd.loss()))??;
        }
        store.endpoint().ok_or_else(|| match store.resolve_state() {
            ResolveState::Tombstone => {
                Error::pd("GetStore", format!("store {id} is not in the cluster"))
            }
            _ => Error::pd("GetStore", format!("store {id} has no address")),
        })
    }

    /// Sends a request to a store once, whatever its regions.
    ///
    /// # Errors
    ///
    /// There was no response, or an unusable one.
    pub(crate) async fn send(
        &self,
        call: &mut Call<'_>,
        to: &Arc<Endpoint>,
        command: Command,
        deadline: Instant,
    ) -> Result<Response, TransportError> {
        let (command, context) = self.prepare(call, command);
        let mut rpc = Rpc::new(to, &command, deadline);
        rpc.context = context.as_ref();
        let mut response = call.send(rpc).await?;
        response.remove_prefixes(self.pd.codec(), to.address())?;
        Ok(response)
    }

    /// As [`send`](Self::send), for a request with a stream of responses.
    ///
    /// # Errors
    ///
    /// The store did not accept it.
    pub(crate) async fn open(
        &self,
        call: &mut Call<'_>,
        to: &Arc<Endpoint>,
        command: Command,
        deadline: Instant,
    ) -> Result<ResponseStream, TransportError> {
        let (command, context) = self.prepare(call, command);
        let mut rpc = Rpc::new(to, &command, deadline);
        rpc.context = context.as_ref();
        let responses = call.open(rpc).await?;
        to.on_reached();
        let (codec, address) = (self.pd.codec(), to.address().clone());
        Ok(ResponseStream::new(responses.map(move |response| {
            let mut response = response?;
            response.remove_prefixes(codec, &address)?;
            Ok(response)
        })))
    }

    /// Adds the keyspace prefixes and the context to a request.
    fn prepare(&self, call: &Call<'_>, mut command: Command) -> (Command, Option<RequestContext>) {
        command.add_prefixes(self.pd.codec());
        let attempt = AttemptContext {
            cluster_id: self.pd.cluster_id(),
            ..Default::default()
        };
        let context = command.has_context().then(|| RequestContext {
            attempt,
            shared: call.options().context().clone(),
        });
        (command, context)
    }

    /// Resolves stores in the background.
    pub(crate) fn resolve_later(self: &Arc<Self>, io: &Io<'_>, ids: Vec<u64>) {
        for id in ids {
            drop(self.resolve_one(io, id));
        }
    }

    /// Resolves the stores that may have moved again, in the background.
    pub(crate) fn recheck_later(self: &Arc<Self>, io: &Io<'_>) {
        let doubtful = self.table.need_check();
        self.resolve_later(io, doubtful.iter().map(|store| store.id()).collect());
    }

    /// Probes a store, and starts to watch it if it is not reachable. Requests that fail at the
    /// same time share one probe.
    pub(crate) async fn probe(self: &Arc<Self>, io: &Io<'_>, store: &Arc<StoreEntry>) -> Liveness {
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
                }
            }
            found
        };
        let found = self.probes.join(io, "probe_store", store.id(), probe).await;
        found.unwrap_or(Liveness::Unknown)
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
    io.spawn("watch_store", move |io| async move {
        let mut probes: u32 = 0;
        let mut delay = PROBE_DELAY_MIN;
        while !store.end_watch() {
            io.sleep_until(io.now() + delay, Why::StoreProbe).await;
            delay = (delay * 2).min(PROBE_DELAY_MAX);
            probes += 1;
            let Some(stores) = stores.upgrade() else {
                return;
            };
            // It may have moved. Probes do not wait for the result: PD may be down, too.
            if probes.is_multiple_of(PROBES_PER_RECHECK)
                || store.resolve_state() == ResolveState::NeedCheck
            {
                stores.resolve_later(&io, vec![store.id()]);
            }
            if store.resolve_state() != ResolveState::Tombstone {
                stores.probe(&io, &store).await;
            }
        }
    });
}
