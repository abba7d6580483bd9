//! The cached state of the stores: address, labels and load. `health` has their liveness.
//!
//! There is one [`StoreEntry`] per id for the life of the client, shared by every region with a
//! peer there, so requests in flight see a new address or label at once. Nothing here queries PD or
//! probes a store: `cluster::store_monitor` does, and reports the results. (client-go: `Store`,
//! `storeCache`)

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tikv_proto::metapb;

use crate::base::{Counted, Error, Feature, Gauge, Instant, Mutex, Result, RwLock, TransportError};
use crate::driver::Endpoint;
use crate::health::{AvoidReason, Liveness, Signal, StoreHealth};
use crate::plant;
use crate::task::ByteLimit;
use crate::wire::support::{AtomicMissing, Missing, has_safe_latest_reads, unsupported};

/// One store. (client-go: `Store`)
#[derive(Debug)]
pub(crate) struct StoreEntry {
    id: u64,
    fail_epoch: AtomicU32,
    health: Arc<StoreHealth>,
    /// The requests in flight, counted only if there is a limit.
    in_flight: Gauge,
    /// The share of `stores.max_in_flight` for the requests of change feeds. It counts requests,
    /// not bytes.
    feed_slots: OnceLock<ByteLimit>,
    /// The time at which the store expects an empty queue, in nanoseconds on the driver's clock.
    busy_until: AtomicU64,
    /// The endpoint that PD named first. Few stores ever move, so requests can borrow it without
    /// the lock.
    first_endpoint: OnceLock<Arc<Endpoint>>,
    /// Whether the store has moved, or was removed, since `first_endpoint` was set.
    has_moved: AtomicBool,
    /// The last heartbeat that PD has reported, in Unix nanoseconds; 0 for none. It is not in
    /// [`StoreMeta`], which seldom changes.
    last_heartbeat: AtomicU64,
    is_offline: AtomicBool,
    /// Follows from the version in [`StoreMeta`]. Gets read it without the lock.
    has_safe_latest_reads: AtomicBool,
    record: RwLock<StoreRecord>,
}

#[derive(Debug)]
struct StoreRecord {
    state: ResolveState,
    meta: Arc<StoreMeta>,
    /// `None` until the store is resolved.
    endpoint: Option<Arc<Endpoint>>,
}

/// The metadata of a store, from PD.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreMeta {
    /// The gRPC address.
    pub(crate) address: Arc<str>,
    /// The address for other stores.
    pub(crate) peer_address: Arc<str>,
    /// Labels, as PD orders them.
    pub(crate) labels: Vec<Label>,
    pub(crate) engine: Engine,
    /// The version of TiKV or TiFlash.
    pub(crate) version: Arc<str>,
    /// The features that this version of TiKV lacks; none for TiFlash, which gets no such requests.
    missing: Missing,
}

/// A label of a store, or one that a read prefers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Label {
    pub(crate) key: Arc<str>,
    pub(crate) value: Arc<str>,
}

/// The storage engine of a store, from its label `engine`. (client-go: `tikvrpc.EndpointType`)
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

/// The freshness of a store's metadata. (client-go: `resolveState`)
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ResolveState {
    /// Not loaded from PD yet.
    Unresolved,
    /// Current.
    Resolved,
    /// A request to the store failed: use the old address, but query PD again.
    NeedCheck,
    /// Removed from the cluster.
    Tombstone,
}

impl StoreEntry {
    fn new(id: u64) -> Self {
        StoreEntry {
            id,
            fail_epoch: AtomicU32::new(0),
            health: Arc::default(),
            in_flight: Gauge::default(),
            feed_slots: OnceLock::new(),
            busy_until: AtomicU64::new(0),
            first_endpoint: OnceLock::new(),
            has_moved: AtomicBool::new(false),
            last_heartbeat: AtomicU64::new(0),
            is_offline: AtomicBool::new(false),
            has_safe_latest_reads: AtomicBool::new(false),
            record: RwLock::new(StoreRecord {
                state: ResolveState::Unresolved,
                meta: Arc::default(),
                endpoint: None,
            }),
        }
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// The endpoint, or `None` if the store is unresolved, removed, or without an address.
    pub(crate) fn endpoint(&self) -> Option<Arc<Endpoint>> {
        let record = self.record.read();
        match record.state {
            ResolveState::Unresolved | ResolveState::Tombstone => None,
            ResolveState::Resolved | ResolveState::NeedCheck => record.endpoint.clone(),
        }
    }

    /// As [`endpoint`](Self::endpoint), without a lock or a clone unless the store has moved.
    pub(crate) fn borrow_endpoint(&self) -> Option<Cow<'_, Arc<Endpoint>>> {
        if self.has_moved.load(Ordering::Acquire) {
            self.endpoint().map(Cow::Owned)
        } else {
            self.first_endpoint.get().map(Cow::Borrowed)
        }
    }

    /// The address of [`endpoint`](Self::endpoint).
    pub(crate) fn address(&self) -> Option<Arc<str>> {
        Some(self.endpoint()?.address().clone())
    }

    pub(crate) fn engine(&self) -> Engine {
        self.record.read().meta.engine
    }

    /// The latest metadata from PD.
    pub(crate) fn meta(&self) -> Arc<StoreMeta> {
        self.record.read().meta.clone()
    }

    /// The Unix time of the last heartbeat that PD has reported.
    pub(crate) fn last_heartbeat(&self) -> Option<Duration> {
        let nanos = self.last_heartbeat.load(Ordering::Relaxed);
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }

    /// Whether an operator is removing the store.
    pub(crate) fn is_offline(&self) -> bool {
        self.is_offline.load(Ordering::Relaxed)
    }

    /// Whether the store's reads at the maximum timestamp are known to see every acknowledged
    /// commit.
    pub(crate) fn has_safe_latest_reads(&self) -> bool {
        plant!(LatestFromOldStore => true);
        self.has_safe_latest_reads.load(Ordering::Acquire)
    }

    /// Whether the address is current.
    pub(crate) fn resolve_state(&self) -> ResolveState {
        self.record.read().state
    }

    /// Whether the store has every one of these labels.
    pub(crate) fn has_labels(&self, wanted: &[Label]) -> bool {
        wanted.is_empty() || self.record.read().meta.has_labels(wanted)
    }

    /// The number of the store's failures. If a peer was cached at another count, the store has
    /// failed since.
    pub(crate) fn fail_epoch(&self) -> u32 {
        self.fail_epoch.load(Ordering::Acquire)
    }

    /// Records the failure of a request that was sent at fail epoch `seen`. Of concurrent failures
    /// only the first counts, and returns `true`. That failure also marks the store as slow, and
    /// for a check with PD. (client-go: `invalidateReplicaStore`)
    pub(crate) fn fail(&self, seen: u32, now: Instant) -> bool {
        let is_first = self
            .fail_epoch
            .compare_exchange(
                seen,
                seen.wrapping_add(1),
                Ordering::AcqRel,
                Ordering::Relaxed,
            )
            .is_ok();
        if is_first {
            self.health.on(Signal::Marked(AvoidReason::Failed), now);
            self.mark_need_check();
        }
        is_first
    }

    #[inline]
    pub(crate) fn liveness(&self) -> Liveness {
        self.health.liveness()
    }

    /// Records the result of a health check that takes no time.
    #[cfg(test)]
    pub(crate) fn on_probed(&self, found: Liveness, now: Instant) -> crate::health::LivenessChange {
        let signal = match found {
            Liveness::Reachable => Signal::CheckPassed { began: now },
            _ => Signal::CheckFailed {
                found,
                cause: self.timeout_error(),
                began: now,
            },
        };
        self.health.on(signal, now)
    }

    /// Records the start of a probe, if the store is [watched](Self::watched_since) and had no
    /// probe within `gap`. Returns the time since the previous probe.
    pub(crate) fn claim_probe(&self, now: Instant, gap: Duration) -> Option<Duration> {
        plant!(LostStoreUnwatched => None);
        let probe = self.health.claim_probe(now, gap)?;
        if self.is_removed() {
            return None;
        }
        Some(probe)
    }

    /// The time since which the store is unresponsive or lost; `None` also if it is removed.
    pub(crate) fn watched_since(&self) -> Option<Instant> {
        let since = self.health.watched_since()?;
        if self.is_removed() {
            return None;
        }
        Some(since)
    }

    fn is_removed(&self) -> bool {
        self.resolve_state() == ResolveState::Tombstone
    }

    /// The error for a request to this store that got no response in time.
    pub(crate) fn timeout_error(&self) -> Error {
        self.outage_cause().unwrap_or_else(|| self.no_response())
    }

    /// The error of a request that was sent to the store.
    pub(crate) fn failure(&self, error: TransportError) -> Error {
        match self.endpoint() {
            Some(endpoint) => endpoint.failure(error),
            None => error.at(Some(self.id)),
        }
    }

    fn no_response(&self) -> Error {
        let address = self.meta().address.clone();
        let error = TransportError::Deadline {
            address,
            sent: true,
        };
        error.at(Some(self.id))
    }

    /// The cause of the store's outage, if it is not reachable.
    pub(crate) fn outage_cause(&self) -> Option<Error> {
        self.health.outage_cause()
    }

    /// Marks the store for a check with PD; `false` if it is marked already, unresolved or removed.
    pub(crate) fn mark_need_check(&self) -> bool {
        let mut record = self.record.write();
        let was_resolved = record.state == ResolveState::Resolved;
        if was_resolved {
            record.state = ResolveState::NeedCheck;
        }
        was_resolved
    }

    /// The liveness and the slowness of the store.
    pub(crate) fn health(&self) -> &StoreHealth {
        &self.health
    }

    /// Counts a request until the result is dropped.
    ///
    /// # Errors
    ///
    /// [`Error::TooManyRequests`]: `limit` requests are in flight already.
    pub(crate) fn count_in_flight(&self, limit: NonZeroU32) -> Result<Counted> {
        let limit = limit.get();
        let counted = self.in_flight.try_increment(limit as usize);
        counted.ok_or(Error::TooManyRequests {
            store: self.id,
            limit,
        })
    }

    /// The slots that all change feeds share. Other calls fail if they find no slot, so three
    /// quarters of the limit are left to them.
    pub(crate) fn feed_slots(&self, limit: NonZeroU32) -> &ByteLimit {
        let share = (limit.get() as usize / 4).max(1);
        self.feed_slots.get_or_init(|| ByteLimit::new(share))
    }

    /// Records the queueing time that the store reported.
    pub(crate) fn set_estimated_wait(&self, wait: Duration, now: Instant) {
        let until = (now + wait).as_nanos();
        self.busy_until.store(until, Ordering::Relaxed);
    }

    /// The remaining part of the queueing time that the store reported.
    pub(crate) fn estimated_wait(&self, now: Instant) -> Duration {
        Instant::from_nanos(self.busy_until.load(Ordering::Relaxed)).since(now)
    }

    /// The features that the store lacks; none once the store is removed.
    fn missing(&self) -> Missing {
        let record = self.record.read();
        match record.state {
            ResolveState::Unresolved | ResolveState::Tombstone => Missing::default(),
            ResolveState::Resolved | ResolveState::NeedCheck => record.meta.missing,
        }
    }

    /// Applies PD's response. `meta` is `None` if the store is removed, or PD does not know it.
    fn resolve(&self, meta: Option<StoreMeta>) {
        let mut record = self.record.write();
        let Some(meta) = meta else {
            return self.mark_tombstone(&mut record);
        };
        // No request can be sent to an empty address, so what is known of the store stays.
        if meta.address.is_empty() {
            return;
        }

        let before = record.state;
        record.state = ResolveState::Resolved;
        if before == ResolveState::Tombstone {
            // The time is only needed to report an outage, and a removed store has none.
            self.health.on(Signal::Rejoined, Instant::ZERO);
        }
        if *record.meta == meta && before != ResolveState::Tombstone {
            return;
        }

        // Reads check this flag without the lock, so it is set before they can reach the endpoint.
        let is_safe = has_safe_latest_reads(&meta.version);
        self.has_safe_latest_reads.store(is_safe, Ordering::Release);
        // This compares `meta` with the old `record.meta`.
        self.update_endpoint(&mut record, &meta);
        record.meta = Arc::new(meta);
    }

    /// Replaces the endpoint if `meta` has another address or engine, and updates its zone.
    fn update_endpoint(&self, record: &mut StoreRecord, meta: &StoreMeta) {
        if record.meta.address != meta.address
            || record.meta.engine != meta.engine
            || record.endpoint.is_none()
        {
            let address = meta.address.clone();
            let health = self.health.clone();
            let endpoint =
                Endpoint::with_health(self.id, address, health, meta.engine == Engine::Tikv);
            if self.first_endpoint.set(endpoint.clone()).is_err() {
                self.has_moved.store(true, Ordering::Release);
            }
            record.endpoint = Some(endpoint);
        }
        if let Some(endpoint) = &record.endpoint {
            let zone = meta.labels.iter().find(|label| &*label.key == "zone");
            endpoint.set_zone(zone.map(|label| label.value.clone()));
        }
    }

    fn mark_tombstone(&self, record: &mut StoreRecord) {
        if record.state == ResolveState::Tombstone {
            return;
        }
        if record.state != ResolveState::Unresolved {
            // The store now counts as failed in all cached regions.
            self.fail_epoch.fetch_add(1, Ordering::AcqRel);
        }
        self.has_moved.store(true, Ordering::Release);
        record.state = ResolveState::Tombstone;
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
            peer_address: store.peer_address.as_str().into(),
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
    updates: Mutex<StoreListState>,
}

/// The state of PD's last list of all stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum StoreListState {
    /// PD has not listed the stores yet.
    #[default]
    NeverListed,
    /// The client relies on the list.
    Current,
    /// The list is too old to rely on.
    Outdated,
}

impl StoreTable {
    pub(crate) fn new() -> Self {
        StoreTable {
            stores: RwLock::default(),
            missing: AtomicMissing::new(Missing::in_unknown_version()),
            updates: Mutex::default(),
        }
    }

    /// The store, if it is known.
    pub(crate) fn get(&self, id: u64) -> Option<Arc<StoreEntry>> {
        self.stores.read().get(&id).cloned()
    }

    /// The store, unresolved if it was not known.
    pub(crate) fn get_or_add(&self, id: u64) -> Arc<StoreEntry> {
        if let Some(store) = self.get(id) {
            return store;
        }
        self.stores
            .write()
            .entry(id)
            .or_insert_with(|| Arc::new(StoreEntry::new(id)))
            .clone()
    }

    /// Applies PD's response about one store; `None` if PD does not know it. Only PD's leader is
    /// authoritative for a missing store.
    pub(crate) fn resolve(&self, id: u64, found: Option<&metapb::Store>) {
        let updates = self.updates.lock();
        self.apply(id, found);
        self.recompute_missing(&updates);
    }

    fn apply(&self, id: u64, found: Option<&metapb::Store>) {
        let alive = found.filter(|store| store.state() != metapb::StoreState::Tombstone);
        let meta = alive.map(StoreMeta::from_pd);
        // Record the missing features before the address, so that no request can reach the store
        // with a feature that it lacks.
        self.missing
            .add(meta.iter().map(|meta| meta.missing).collect());

        let entry = self.get_or_add(id);
        if let Some(store) = alive {
            let nanos = u64::try_from(store.last_heartbeat).unwrap_or(0);
            entry.last_heartbeat.store(nanos, Ordering::Relaxed);
            let is_offline = store.state() == metapb::StoreState::Offline;
            entry.is_offline.store(is_offline, Ordering::Relaxed);
        }
        entry.resolve(meta);
    }

    /// Recomputes the features that any store may lack. The caller holds the lock of `updates`.
    fn recompute_missing(&self, updates: &StoreListState) {
        let unlisted = (*updates != StoreListState::Current).then(Missing::in_unknown_version);
        let stores = self.stores.read();
        let of_stores = stores.values().map(|store| store.missing());
        self.missing.store(of_stores.chain(unlisted).collect());
    }

    /// Assumes, until the next list, that a store of any version may have joined.
    pub(crate) fn mark_outdated(&self) {
        let mut updates = self.updates.lock();
        if *updates == StoreListState::Current {
            *updates = StoreListState::Outdated;
        }
        self.recompute_missing(&updates);
    }

    pub(crate) fn is_outdated(&self) -> bool {
        *self.updates.lock() == StoreListState::Outdated
    }

    /// Relies on an outdated list again, as a client does whenever PD fails to list the stores.
    pub(crate) fn accept_outdated(&self) {
        let mut updates = self.updates.lock();
        if *updates == StoreListState::Outdated {
            *updates = StoreListState::Current;
        }
        self.recompute_missing(&updates);
    }

    /// The features that any store lacks: all optional ones until PD has listed the stores.
    pub(crate) fn missing(&self) -> Missing {
        self.missing.load()
    }

    /// The error that names a store without this feature, if one is known.
    pub(crate) fn refusal(&self, feature: Feature) -> Option<Error> {
        let stores = self.stores.read();
        let store = stores.values().find(|it| it.missing().contains(feature))?;
        let meta = store.meta();
        let server = format!("store {} at {}", store.id, meta.address);
        Some(unsupported(feature, server, Some(meta.version.clone())))
    }

    /// Applies PD's list of all stores, with or without tombstones. Returns the known stores that
    /// are not listed: only PD's leader can confirm that they were removed.
    pub(crate) fn update(&self, listed: &[metapb::Store]) -> Vec<u64> {
        let mut updates = self.updates.lock();
        for store in listed {
            let is_new = self.get(store.id).is_none();
            if is_new && store.state() == metapb::StoreState::Tombstone {
                continue;
            }
            self.apply(store.id, Some(store));
        }
        *updates = StoreListState::Current;
        self.recompute_missing(&updates);
        drop(updates);

        let listed_ids: BTreeSet<u64> = listed.iter().map(|store| store.id).collect();
        self.stores
            .read()
            .values()
            .filter(|store| store.resolve_state() != ResolveState::Tombstone)
            .map(|store| store.id)
            .filter(|id| !listed_ids.contains(id))
            .collect()
    }

    /// All stores, also unresolved and removed ones.
    pub(crate) fn all(&self) -> Vec<Arc<StoreEntry>> {
        self.stores.read().values().cloned().collect()
    }

    /// All TiKV stores that are not removed.
    pub(crate) fn tikv_stores(&self) -> Vec<Arc<StoreEntry>> {
        let stores = self.stores.read();
        let stores = stores.values().filter(|store| {
            store.engine() == Engine::Tikv && store.resolve_state() != ResolveState::Tombstone
        });
        stores.cloned().collect()
    }

    /// The stores that are marked for a check with PD.
    pub(crate) fn need_check(&self) -> Vec<Arc<StoreEntry>> {
        let is_due = |store: &&Arc<StoreEntry>| store.resolve_state() == ResolveState::NeedCheck;
        self.stores
            .read()
            .values()
            .filter(is_due)
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests;
