//! Resolves stores with PD, and sends them requests that are not for a region. (client-go:
//! `storeCache`)

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use tikv_proto::metapb;

use super::Background;
use super::check_rate::PdTurns;
use crate::backoff::budget;
use crate::base::{Error, Instant, Mutex, Result, TransportError, Why};
use crate::call::{Call, CallOptions};
use crate::driver::{Endpoint, Io, ResponseStream, Rpc};
use crate::pd::PdClient;
use crate::plant;
use crate::routing::{CachedRegion, Liveness, ResolveState, StoreEntry, StoreTable};
use crate::task::{Flights, Loads, join_all, sleep};
use crate::telemetry::metrics::{ClusterState, Measure, StoreReading};
use crate::wire::context::{AttemptContext, RequestContext};
use crate::wire::{Command, Response};

/// Returns the stores that still sent heartbeats at the time of the newest heartbeat; PD counts
/// others as disconnected.
pub(crate) fn connected_store_ids(listed: &[metapb::Store]) -> impl Iterator<Item = u64> + '_ {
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
    /// The request for all stores in flight. Its result is the time at which it was sent.
    pub(super) lists: Arc<Loads<(), Result<Instant>>>,
    /// The wait for a new list after the client has been idle.
    pub(super) renewals: Arc<Flights<(), ()>>,
    /// The requests for single stores in flight, by the id of the store.
    loads: Arc<Loads<u64, Result<()>>>,
    /// The stores whose addresses the next check requests, and the check in flight.
    pub(super) addresses_to_check: Mutex<BTreeSet<u64>>,
    pub(super) address_checks: Arc<Flights<(), ()>>,
    pd_turns: Mutex<PdTurns>,
    /// The probes in flight.
    pub(super) probes: Arc<Flights<ProbeKey, Liveness>>,
    /// The last test of each store's reads.
    pub(super) read_tests: Mutex<BTreeMap<u64, StartedReadTest>>,
}

/// Identifies a probe in flight. One that hangs at a store's old address must not delay the probe
/// of its new one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProbeKey {
    pub(super) store: u64,
    pub(super) address: Arc<str>,
    pub(super) kind: ProbeKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProbeKind {
    HealthCheck,
    /// A health check that a very slow store passes too. No caller waits for it.
    LongHealthCheck,
    TestRead,
}

/// A test of whether a store serves reads.
#[derive(Clone)]
pub(crate) struct ReadTest {
    pub(crate) region: Arc<CachedRegion>,
    /// The index of the store's peer.
    pub(crate) index: usize,
    pub(crate) kind: ReadKind,
    /// The time within which a response passes the test.
    pub(crate) limit: Duration,
}

/// The properties of a read that decide what a replica has to wait for. A stale read needs no other
/// store. A replica read needs a read index, except on `master` if its version is old enough.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadKind {
    pub(crate) version: u64,
    pub(crate) replica_read: bool,
    pub(crate) stale_read: bool,
}

impl ReadTest {
    pub(crate) const LIMIT_MAX: Duration = Duration::from_millis(500);
}

#[derive(Clone)]
pub(super) struct StartedReadTest {
    pub(super) test: ReadTest,
    pub(super) began: Instant,
}

impl StoreMonitor {
    pub(crate) fn new(pd: Arc<PdClient>, call_options: Arc<CallOptions>) -> Self {
        StoreMonitor {
            table: StoreTable::new(),
            lists: Loads::new(&call_options.config, 1),
            // There is at most one load for each store.
            loads: Loads::new(&call_options.config, usize::MAX),
            pd,
            call_options,
            renewals: Arc::default(),
            addresses_to_check: Mutex::default(),
            address_checks: Arc::default(),
            pd_turns: Mutex::default(),
            probes: Arc::default(),
            read_tests: Mutex::default(),
        }
    }

    /// Waits until a check may send PD a request.
    pub(super) async fn wait_for_pd_turn(&self, io: &Io<'_>) -> Result<()> {
        plant!(ChecksFloodPd => Ok(()));
        let wait = self.pd_turns.lock().reserve(io.now());
        if !wait.is_zero() {
            sleep(io, wait, Why::StoreProbe).await?;
        }
        Ok(())
    }

    /// Resolves stores concurrently. Failures are ignored.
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
            let call = Call::new(&io, &stores.call_options, budget::LOCATE_MS);
            let mut call = call.sharing_causes(stores.loads.last_cause(&id));
            let found = stores.pd.store(&mut call, id).await?;
            stores.table.resolve(id, found.as_ref());
            Ok(())
        });
        async { load.await? }
    }

    /// Resolves a store, and waits for the result.
    pub(crate) async fn reload(self: &Arc<Self>, call: &Call<'_>, id: u64) -> Result<()> {
        let join = || {
            let load = self.resolve_one(call.io(), id);
            let last_cause = self.loads.last_cause(&id);
            let cause = move || last_cause.get().unwrap_or_else(|| self.pd.outage_cause());
            (load, cause)
        };
        call.wait_for_lookup(Why::Response, join).await
    }

    /// The cause for a call whose deadline has passed while it waited for PD, perhaps for stores.
    pub(super) fn load_failure(&self) -> Error {
        self.loads
            .any_cause()
            .unwrap_or_else(|| self.pd.outage_cause())
    }

    /// Lists all stores. If a known store is not listed, it is resolved in the background, since
    /// only a request for that store confirms its removal.
    pub(crate) async fn list(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Vec<metapb::Store>> {
        let listed = self.pd.stores(call).await?;
        let missing = self.table.update(&listed);
        self.resolve_later(call.io(), missing);
        Ok(listed)
    }

    /// Passes the state of PD and of every store with an address to the metrics.
    pub(super) fn measure(&self, io: &Io<'_>, background: &Background) {
        if !io.measures() {
            return;
        }
        let state = |store: &Arc<StoreEntry>| {
            Some(StoreReading {
                is_slow: store.health().is_slow_by_client_signals(io.now()),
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
            self.reload(call, id).await?;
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
        let codec = self.pd.codec();
        let address = to.address().clone();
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

    /// Resolves again, in the background, the stores whose address may have changed.
    pub(crate) fn recheck_later(self: &Arc<Self>, io: &Io<'_>) {
        let doubtful = self.table.need_check();
        self.resolve_later(io, doubtful.iter().map(|store| store.id()).collect());
    }
}
