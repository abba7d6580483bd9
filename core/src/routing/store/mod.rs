//! What is known of the stores: where each listens, whether it answers, how busy it is.
//!
//! One [`StoreEntry`] per id for the life of the client, shared by every region that has a peer there;
//! an address or label that changes is seen at once by requests under way. Nothing here asks PD
//! or probes a store: the loader and the upkeep tasks do, and tell the outcome.
//! (client-go: `Store`, `storeCache`)

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tikv_proto::metapb;

use crate::base::error::{Error, Feature, Result, TransportError};
use crate::base::planted_bug::{Bug, planted};
use crate::base::sync::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use crate::base::time::Instant;
use crate::driver::action::Endpoint;
use crate::driver::endpoint_health;
use crate::driver::endpoint_health::StoreHealth;
use crate::wire::support::{AtomicMissing, Missing, unsupported};

/// One store. (client-go: `Store`)
#[derive(Debug)]
pub(crate) struct StoreEntry {
    id: u64,
    fail_epoch: AtomicU32,
    liveness: AtomicU8,
    health: Arc<StoreHealth>,
    /// Requests that are counted because their number is limited.
    in_flight: AtomicU32,
    /// Nanoseconds on the driver's clock at which the store said its queue would be empty.
    busy_until: AtomicU64,
    /// The endpoint that PD named first. Few stores ever move, so requests can borrow it without the lock.
    first_endpoint: OnceLock<Arc<Endpoint>>,
    /// Whether the store has moved, or was removed, since.
    has_moved: AtomicBool,
    record: RwLock<StoreRecord>,
}

#[derive(Debug)]
struct StoreRecord {
    state: ResolveState,
    meta: Arc<StoreMeta>,
    /// Where to send requests, once PD has told.
    endpoint: Option<Arc<Endpoint>>,
    /// While it does not answer.
    loss: Option<Loss>,
    /// Whether a task watches for its return.
    watched: bool,
}

/// That a store does not answer.
#[derive(Clone, Debug)]
struct Loss {
    since: Instant,
    cause: Error,
}

/// What a probe changed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Probed {
    /// Nothing that was not known.
    AsKnown,
    /// The store is lost, because of this. The caller has to watch for its return.
    Lost(Error),
    /// The store answers again, after so long.
    Back(Duration),
}

/// A request to a store that waits for its response.
#[derive(Debug)]
pub(crate) struct InFlight<'a>(&'a AtomicU32);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// What PD says of a store.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreMeta {
    /// Where it serves requests.
    pub(crate) address: Arc<str>,

    /// Labels, as PD orders them.
    pub(crate) labels: Vec<Label>,
    /// What it runs.
    pub(crate) engine: Engine,
    /// The version of that.
    pub(crate) version: Arc<str>,
    /// The features that this version of TiKV lacks; none for TiFlash, which gets no such requests.
    missing: Missing,
}

/// A label of a store, or one that is wanted of a store.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Label {
    pub(crate) key: Arc<str>,
    pub(crate) value: Arc<str>,
}

/// What a store runs, which its label `engine` tells. (client-go: `tikvrpc.EndpointType`)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Engine {
    /// TiKV: rows, for reads and writes.
    #[default]
    Tikv,
    /// TiFlash: columns, for coprocessor and MPP requests.
    Tiflash,
    /// TiFlash without data of its own.
    TiflashCompute,
}

/// Whether what PD said of a store is current. (client-go: `resolveState`)
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ResolveState {
    /// PD has not been asked yet.
    Unresolved,
    /// It is current.
    Resolved,
    /// A request failed there: use the old address, but ask PD again.
    NeedCheck,
    /// Removed from the cluster.
    Tombstone,
}

/// Whether a store answers, as far as this client knows. (client-go: `livenessState`)
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Liveness {
    /// Nothing is known against it.
    Reachable,
    /// It did not answer the last health check, or said that it does not serve. It is checked again
    /// until it does.
    Unreachable,
    /// It answers, but does not know whether it serves.
    Unknown,
}

impl StoreEntry {
    fn new(id: u64) -> Self {
        StoreEntry {
            id,
            fail_epoch: AtomicU32::new(0),
            liveness: AtomicU8::new(Liveness::Reachable as u8),
            health: Arc::default(),
            in_flight: AtomicU32::new(0),
            busy_until: AtomicU64::new(0),
            first_endpoint: OnceLock::new(),
            has_moved: AtomicBool::new(false),
            record: RwLock::new(StoreRecord {
                state: ResolveState::Unresolved,
                meta: Arc::default(),
                endpoint: None,
                loss: None,
                watched: false,
            }),
        }
    }

    /// Its id.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Where to send requests, `None` if the store is not resolved, removed, or without an
    /// address.
    pub(crate) fn endpoint(&self) -> Option<Arc<Endpoint>> {
        let record = self.read();
        match record.state {
            ResolveState::Unresolved | ResolveState::Tombstone => None,
            ResolveState::Resolved | ResolveState::NeedCheck => record.endpoint.clone(),
        }
    }

    /// As [`endpoint`](Store::endpoint), without a write to shared memory unless the store has moved.
    pub(crate) fn borrow_endpoint(&self) -> Option<Cow<'_, Arc<Endpoint>>> {
        match self.has_moved.load(Ordering::Acquire) {
            false => self.first_endpoint.get().map(Cow::Borrowed),
            true => self.endpoint().map(Cow::Owned),
        }
    }

    /// The address of [`endpoint`](Store::endpoint).
    pub(crate) fn address(&self) -> Option<Arc<str>> {
        Some(self.endpoint()?.address().clone())
    }

    /// What it runs.
    pub(crate) fn engine(&self) -> Engine {
        self.read().meta.engine
    }

    /// What PD said of it last.
    pub(crate) fn meta(&self) -> Arc<StoreMeta> {
        self.read().meta.clone()
    }

    /// Whether the address is current.
    pub(crate) fn resolve_state(&self) -> ResolveState {
        self.read().state
    }

    /// Whether the store has every one of these labels.
    pub(crate) fn has_labels(&self, wanted: &[Label]) -> bool {
        wanted.is_empty() || self.read().meta.has_labels(wanted)
    }

    /// How often the store has failed. A region that was built at another count does not trust
    /// its peer there any more.
    pub(crate) fn fail_epoch(&self) -> u32 {
        self.fail_epoch.load(Ordering::Acquire)
    }

    /// A request failed that was sent at `seen`. Of several at one time only the first counts,
    /// and is told so by `true`. (client-go: `invalidateReplicaStore`)
    pub(crate) fn fail(&self, seen: u32, now: Instant) -> bool {
        let first = self
            .fail_epoch
            .compare_exchange(
                seen,
                seen.wrapping_add(1),
                Ordering::AcqRel,
                Ordering::Relaxed,
            )
            .is_ok();
        if first {
            self.health.mark_slow(now);
            self.mark_need_check();
        }
        first
    }

    /// Whether it answers, as far as is known.
    pub(crate) fn liveness(&self) -> Liveness {
        match self.liveness.load(Ordering::Acquire) {
            REACHABLE => Liveness::Reachable,
            UNREACHABLE => Liveness::Unreachable,
            _ => Liveness::Unknown,
        }
    }

    /// Takes in what a probe found, and why the store does not answer if it does not.
    pub(crate) fn on_probed(&self, found: Liveness, cause: Option<Error>, now: Instant) -> Probed {
        let mut record = self.write();
        self.liveness.store(found as u8, Ordering::Release);
        if found == Liveness::Reachable {
            return match record.loss.take() {
                Some(loss) => Probed::Back(now.since(loss.since)),
                None => Probed::AsKnown,
            };
        }
        let before = record.loss.take();
        let since = before.as_ref().map_or(now, |loss| loss.since);
        // A probe that has no cause keeps the earlier one.
        let cause = cause.or(before.map(|loss| loss.cause));
        let cause = cause.unwrap_or_else(|| self.silence(&record));
        record.loss = Some(Loss {
            since,
            cause: cause.clone(),
        });
        if planted(Bug::LostStoreUnwatched) {
            return Probed::AsKnown;
        }
        match std::mem::replace(&mut record.watched, true) {
            true => Probed::AsKnown,
            false => Probed::Lost(cause),
        }
    }

    /// Ends watching for the store's return, unless it has been lost again.
    pub(crate) fn end_watch(&self) -> bool {
        let mut record = self.write();
        let ended = record.loss.is_none() || record.state == ResolveState::Tombstone;
        record.watched &= !ended;
        ended
    }

    /// Why a request to it was not answered in time.
    pub(crate) fn no_answer(&self) -> Error {
        let record = self.read();
        let loss = record.loss.as_ref().map(|loss| loss.cause.clone());
        loss.unwrap_or_else(|| self.silence(&record))
    }

    /// The error of a request that was sent to the store.
    pub(crate) fn failure(&self, error: TransportError) -> Error {
        match self.endpoint() {
            Some(endpoint) => endpoint.failure(error),
            None => error.at(Some(self.id)),
        }
    }

    fn silence(&self, record: &StoreRecord) -> Error {
        let address = record.meta.address.clone();
        let error = TransportError::Deadline {
            address,
            sent: true,
        };
        error.at(Some(self.id))
    }

    /// Why it does not answer, if it does not.
    pub(crate) fn loss(&self) -> Option<Error> {
        self.read().loss.as_ref().map(|loss| loss.cause.clone())
    }

    /// Asks for PD to be asked again; `false` if that is no use or has been asked for already.
    pub(crate) fn mark_need_check(&self) -> bool {
        let mut record = self.write();
        let resolved = record.state == ResolveState::Resolved;
        if resolved {
            record.state = ResolveState::NeedCheck;
        }
        resolved
    }

    /// Whether it is slow.
    pub(crate) fn health(&self) -> &StoreHealth {
        &self.health
    }

    /// Counts a request until the result is dropped.
    ///
    /// # Errors
    ///
    /// [`Error::TooManyRequests`]: there are `limit` already.
    pub(crate) fn count_in_flight(&self, limit: NonZeroU32) -> Result<InFlight<'_>> {
        let (store, limit) = (self.id, limit.get());
        let one_more = |count| (count < limit).then_some(count + 1);
        let (set, fetch) = (Ordering::Relaxed, Ordering::Relaxed);
        match self.in_flight.fetch_update(set, fetch, one_more) {
            Ok(_) => Ok(InFlight(&self.in_flight)),
            Err(_) => Err(Error::TooManyRequests { store, limit }),
        }
    }

    /// The store said how long a request would have waited there.
    pub(crate) fn set_estimated_wait(&self, wait: Duration, now: Instant) {
        let until = (now + wait).as_nanos();
        self.busy_until.store(until, Ordering::Relaxed);
    }

    /// How long a request would have to wait there.
    pub(crate) fn estimated_wait(&self, now: Instant) -> Duration {
        Instant::from_nanos(self.busy_until.load(Ordering::Relaxed)).since(now)
    }

    /// The features that it lacks; none once it is removed.
    fn missing(&self) -> Missing {
        let record = self.read();
        match record.state {
            ResolveState::Unresolved | ResolveState::Tombstone => Missing::default(),
            ResolveState::Resolved | ResolveState::NeedCheck => record.meta.missing,
        }
    }

    /// What PD answered about the store; `None` if it is removed, or PD does not know it.
    fn resolve(&self, found: Option<StoreMeta>) {
        let mut record = self.write();
        let Some(meta) = found else {
            return self.mark_tombstone(&mut record);
        };
        if meta.address.is_empty() {
            return;
        }
        let before = record.state;
        record.state = ResolveState::Resolved;
        if before == ResolveState::Tombstone {
            // No task probes it any more.
            record.loss = None;
            self.liveness.store(REACHABLE, Ordering::Release);
        }
        if *record.meta == meta && before != ResolveState::Tombstone {
            return;
        }
        if record.meta.address != meta.address
            || record.meta.engine != meta.engine
            || record.endpoint.is_none()
        {
            let (address, health) = (meta.address.clone(), self.health.clone());
            let endpoint =
                Endpoint::with_health(self.id, address, health, meta.engine == Engine::Tikv);
            if self.first_endpoint.set(endpoint.clone()).is_err() {
                self.has_moved.store(true, Ordering::Release);
            }
            record.endpoint = Some(endpoint);
        }
        record.meta = Arc::new(meta);
    }

    fn mark_tombstone(&self, record: &mut StoreRecord) {
        if record.state == ResolveState::Tombstone {
            return;
        }
        if record.state != ResolveState::Unresolved {
            // Regions that count on the store must stop doing so.
            self.fail_epoch.fetch_add(1, Ordering::AcqRel);
        }
        self.has_moved.store(true, Ordering::Release);
        record.state = ResolveState::Tombstone;
    }

    fn read(&self) -> RwLockReadGuard<'_, StoreRecord> {
        // Nothing under the lock can panic half way through a change.
        self.record.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, StoreRecord> {
        self.record.write()
    }
}

impl StoreMeta {
    fn from_pd(store: &metapb::Store) -> Self {
        let labels: Vec<Label> = store
            .labels
            .iter()
            .map(|label| Label {
                key: label.key.as_str().into(),
                value: label.value.as_str().into(),
            })
            .collect();
        let engine = Engine::of(&labels);
        StoreMeta {
            address: store.address.as_str().into(),
            engine,
            missing: match engine {
                Engine::Tikv => Missing::in_version(&store.version),
                Engine::Tiflash | Engine::TiflashCompute => Missing::default(),
            },
            version: store.version.as_str().into(),
            labels,
        }
    }

    fn has_labels(&self, wanted: &[Label]) -> bool {
        wanted.iter().all(|label| self.labels.contains(label))
    }
}

impl Engine {
    /// client-go: `getStoreTypeByMeta`.
    fn of(labels: &[Label]) -> Self {
        let engine = labels
            .iter()
            .find(|label| &*label.key == "engine")
            .map(|label| &*label.value);
        match engine {
            Some("tiflash") => Engine::Tiflash,
            Some("tiflash_compute") => Engine::TiflashCompute,
            _ => Engine::Tikv,
        }
    }
}

/// All stores. (client-go: `storeCache`)
#[derive(Debug)]
pub(crate) struct StoreTable {
    stores: RwLock<BTreeMap<u64, Arc<StoreEntry>>>,
    /// The features that any store may lack.
    missing: AtomicMissing,
    /// Held while stores and `missing` are changed.
    updates: Mutex<Updates>,
}

#[derive(Debug, Default)]
struct Updates {
    /// Whether PD has listed all stores.
    is_listed: bool,
}

impl StoreTable {
    /// A table that knows no store.
    pub(crate) fn new() -> Self {
        StoreTable {
            stores: RwLock::default(),
            missing: AtomicMissing::new(Missing::in_unknown_version()),
            updates: Mutex::default(),
        }
    }

    /// The store, if it is known.
    pub(crate) fn get(&self, id: u64) -> Option<Arc<StoreEntry>> {
        self.read().get(&id).cloned()
    }

    /// The store, unresolved if it was not known.
    pub(crate) fn get_or_add(&self, id: u64) -> Arc<StoreEntry> {
        if let Some(store) = self.get(id) {
            return store;
        }
        self.write()
            .entry(id)
            .or_insert_with(|| Arc::new(StoreEntry::new(id)))
            .clone()
    }

    /// PD's answer about one store; `None` if PD does not know it. Only PD's leader may be
    /// believed when it denies a store.
    pub(crate) fn resolve(&self, id: u64, found: Option<&metapb::Store>) {
        let updates = self.updates.lock();
        self.apply(id, found);
        self.recompute_missing(&updates);
    }

    fn apply(&self, id: u64, found: Option<&metapb::Store>) {
        let alive = found.filter(|store| store.state() != metapb::StoreState::Tombstone);
        let meta = alive.map(StoreMeta::from_pd);
        // First, so that no request can reach the store with a feature that it lacks.
        self.missing
            .add(meta.iter().map(|meta| meta.missing).collect());
        self.get_or_add(id).resolve(meta);
    }

    fn recompute_missing(&self, updates: &Updates) {
        let unlisted = (!updates.is_listed).then(Missing::in_unknown_version);
        let stores = self.read();
        let known = stores.values().map(|store| store.missing());
        self.missing.store(known.chain(unlisted).collect());
    }

    /// The features that a store lacks. Until PD has listed the stores, all that one may lack.
    pub(crate) fn missing(&self) -> Missing {
        self.missing.load()
    }

    /// The error that names a store without this feature, if one is known.
    pub(crate) fn refusal(&self, feature: Feature) -> Option<Error> {
        let stores = self.read();
        let store = stores.values().find(|it| it.missing().contains(feature))?;
        let meta = store.meta();
        let server = format!("store {} at {}", store.id, meta.address);
        Some(unsupported(feature, server, Some(meta.version.clone())))
    }

    /// PD's list of all stores, with or without tombstones. Returns the known stores that are not listed:
    /// only PD's leader can confirm that they were removed.
    pub(crate) fn update(&self, listed: &[metapb::Store]) -> Vec<u64> {
        let mut updates = self.updates.lock();
        for store in listed {
            let known = self.get(store.id);
            if known.is_none() && store.state() == metapb::StoreState::Tombstone {
                continue;
            }
            self.apply(store.id, Some(store));
        }
        updates.is_listed = true;
        self.recompute_missing(&updates);
        drop(updates);
        let listed: BTreeSet<u64> = listed.iter().map(|store| store.id).collect();
        self.read()
            .values()
            .filter(|store| store.resolve_state() != ResolveState::Tombstone)
            .map(|store| store.id)
            .filter(|id| !listed.contains(id))
            .collect()
    }

    /// All TiKV stores that are not removed.
    pub(crate) fn tikv_stores(&self) -> Vec<Arc<StoreEntry>> {
        let stores = self.read();
        let stores = stores.values().filter(|store| {
            store.engine() == Engine::Tikv && store.resolve_state() != ResolveState::Tombstone
        });
        stores.cloned().collect()
    }

    /// Compares how long reads took at each store since the last time. Returns the stores to ask for their
    /// health.
    pub(crate) fn compare_health(&self, now: Instant) -> Vec<Arc<StoreEntry>> {
        let stores: Vec<Arc<StoreEntry>> = self.read().values().cloned().collect();
        endpoint_health::compare(stores.iter().map(|store| store.health()), now);
        let is_worth_asking = |store: &Arc<StoreEntry>| {
            store.liveness() == Liveness::Reachable && store.health().is_worth_asking(now)
        };
        stores.into_iter().filter(is_worth_asking).collect()
    }

    /// The stores about which PD should be asked again.
    pub(crate) fn need_check(&self) -> Vec<Arc<StoreEntry>> {
        self.in_state(ResolveState::NeedCheck)
    }

    fn in_state(&self, state: ResolveState) -> Vec<Arc<StoreEntry>> {
        self.read()
            .values()
            .filter(|store| store.resolve_state() == state)
            .cloned()
            .collect()
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<u64, Arc<StoreEntry>>> {
        self.stores.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, BTreeMap<u64, Arc<StoreEntry>>> {
        self.stores.write()
    }
}

const REACHABLE: u8 = Liveness::Reachable as u8;
const UNREACHABLE: u8 = Liveness::Unreachable as u8;

#[cfg(test)]
mod tests;
