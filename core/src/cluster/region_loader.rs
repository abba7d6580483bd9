//! Locates regions: from the cache, or from PD with one load for all concurrent callers that miss
//! the same key or the same outdated region. (client-go: `RegionCache`)

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tikv_proto::metapb;

use super::store_monitor::StoreMonitor;
use crate::backoff::budget;
use crate::base::{
    BackoffKind, Error, Gauge, Instant, Key, KeyCodec, KeyRange, Mutex, Result, Why, boxed,
};
use crate::call::{Call, CallOptions};
use crate::driver::Io;
use crate::pd::{PdClient, PdRegion};
use crate::routing::{
    Buckets, BuildError, CachedRegion, Flag, GC_REGIONS, InsertMode, Inserted, InvalidReason,
    Lookup, RegionCache, RegionData, RegionTtl, RegionVerId, remaining,
};
use crate::task::{Dropped, Loads, grace_period};
use crate::telemetry::metrics::{Measure, RoutingMeasure};
use crate::telemetry::trace::{TraceCategories, TraceEvent};

/// The most regions per request (client-go: `defaultRegionsPerBatch`).
pub(super) const PAGE: usize = 128;
/// The most ranges per request (client-go: `16 * defaultRegionsPerBatch`).
const RANGES_PER_SCAN: usize = 2048;
/// The most bytes of their bounds. PD has a short timeout, in which a request must pass a slow link.
const RANGE_BYTES_PER_SCAN: usize = 48 << 10;
/// The most loads that continue after their last waiter has left.
const UNATTENDED_LOADS_MAX: usize = 32;
/// The most concurrent reloads of regions that are still usable.
const RELOADS_MAX: usize = 256;
/// The number of cached regions that a periodic sweep visits.
const PERIODIC_SWEEP_REGIONS: usize = 10 * GC_REGIONS;
/// client-go's reason for a reload in the background.
const RELOAD_REASON: &str = "Reload:Delayed";
/// Inserts a region from PD's leader. Requests in flight stop using the regions that it replaces.
const INVALIDATE_OLD: InsertMode = InsertMode {
    invalidate_old: true,
    from_pd_leader: true,
};
/// Inserts a region from PD's leader. Requests in flight keep using the regions that it replaces.
const KEEP_OLD_VALID: InsertMode = InsertMode {
    invalidate_old: false,
    from_pd_leader: true,
};

/// The regions of a cluster.
pub(crate) struct RegionLoader {
    pub(super) cache: RegionCache,
    pub(super) pd: Arc<PdClient>,
    stores: Arc<StoreMonitor>,
    codec: KeyCodec,
    call_options: Arc<CallOptions>,
    loads: Arc<Loads<RegionLoadId, Result<Arc<CachedRegion>>>>,
    reloads: Gauge,
    /// The cursor of the cache sweep.
    sweep_cursor: Mutex<Key>,
}

/// The identity of a load; concurrent loads with the same identity are shared.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RegionLoadId {
    /// Keys without a usable cached region.
    Part(RegionQuery),
    /// The region that replaced an expired or invalid one.
    Successor(RegionVerId),
}

/// The region to load.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RegionQuery {
    /// The region that holds a key.
    Holding(Key),
    /// The region that holds a key, with its buckets.
    WithBuckets(Key),
    /// The region in which a range ends; `None` is the end of all keys.
    Ending(Option<Key>),
}

/// The first part of a range.
pub(crate) struct RangePart {
    pub(crate) range: KeyRange,
    /// The number of regions that the range overlaps.
    pub(crate) regions: usize,
    /// The start keys of those regions, except the first.
    pub(crate) split_keys: Vec<Key>,
}

/// One page of regions from PD.
pub(super) struct RegionPage {
    /// The usable regions.
    regions: Vec<Arc<CachedRegion>>,
    /// The number of regions, including unusable ones.
    count: usize,
    split_keys: Vec<Key>,
    /// The end of the last region; `None` is the end of all keys.
    end: Option<Key>,
}

/// The key by which a region is located: the start or the end of a range.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LookupKey<'a> {
    /// The region that holds this key.
    At(&'a Key),
    /// The last region of a range with this exclusive end; the last of all regions for `None`.
    Before(Option<&'a Key>),
}

impl LookupKey<'_> {
    fn to_query(self) -> RegionQuery {
        match self {
            LookupKey::At(key) => RegionQuery::Holding(key.clone()),
            LookupKey::Before(end) => RegionQuery::Ending(end.cloned()),
        }
    }

    /// The kind of lookup in metrics.
    fn label(self) -> &'static str {
        match self {
            LookupKey::At(_) => "ByKey",
            LookupKey::Before(_) => "ByEndKey",
        }
    }

    fn is_in(self, region: &CachedRegion) -> bool {
        match self {
            LookupKey::At(key) => region.contains(key),
            LookupKey::Before(end) => region.contains_by_end(end.map(|end| &**end)),
        }
    }
}

impl RegionLoader {
    pub(crate) fn new(
        pd: Arc<PdClient>,
        stores: Arc<StoreMonitor>,
        call_options: Arc<CallOptions>,
    ) -> Self {
        let to_ms = |time: std::time::Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let ttl = RegionTtl {
            base_ms: to_ms(call_options.config.regions.ttl),
            jitter_ms: to_ms(call_options.config.regions.ttl_jitter),
            seed: call_options.random().draw() as u32,
        };
        RegionLoader {
            cache: RegionCache::new(ttl),
            codec: pd.codec(),
            loads: Loads::new(&call_options.config, UNATTENDED_LOADS_MAX),
            reloads: Gauge::default(),
            pd,
            stores,
            call_options,
            sweep_cursor: Mutex::new(Key::EMPTY),
        }
    }

    /// The encoding of the client's keys.
    pub(crate) fn codec(&self) -> KeyCodec {
        self.codec
    }

    #[cfg(test)]
    pub(crate) fn cache(&self) -> &RegionCache {
        &self.cache
    }

    /// Locates the region of a key.
    pub(crate) async fn locate(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        at: LookupKey<'_>,
    ) -> Result<Arc<CachedRegion>> {
        // The time of the call's last action is exact enough for the region's TTL.
        match self.lookup(at, call.ended_at()) {
            Lookup::Hit(region) => Ok(region),
            // Rare, and its future is large: boxing keeps the callers' futures small.
            found => boxed(self.locate_slow(call, at, found)).await,
        }
    }

    fn lookup(&self, at: LookupKey<'_>, now: Instant) -> Lookup {
        match at {
            LookupKey::At(key) => self.cache.lookup(key, now),
            LookupKey::Before(end) => self.cache.lookup_end(end.map(|end| &**end), now),
        }
    }

    /// Locates a region that is not cached, or is due for a reload.
    async fn locate_slow(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        at: LookupKey<'_>,
        mut found: Lookup,
    ) -> Result<Arc<CachedRegion>> {
        let query = at.to_query();
        let by = at.label();
        loop {
            let region = match found {
                Lookup::Hit(region) => return Ok(region),
                Lookup::Reload(region) => {
                    call.note(RoutingMeasure::Load {
                        by,
                        reason: RELOAD_REASON,
                    });
                    self.reload_later(call.io(), query.clone(), &region);
                    region
                }
                Lookup::Miss(reason) => {
                    let id = self.shared_load_id(at, &query);
                    let timer = call.timer();
                    let began = call.now();
                    let reason = reason.label();
                    call.note(RoutingMeasure::Load { by, reason });
                    let loaded = self.load(call, id, query.clone()).await;
                    note_lookup(call, "get_region_when_miss", began, loaded.is_ok());
                    timer.stop(call, |time| Measure::RegionLoad { reason, time });
                    let region = loaded.as_ref().ok().map(|region| region.id());
                    trace(call, TraceEvent::RegionLoaded { reason, region });
                    loaded?
                }
            };

            // After a split, a shared load may return a neighbour of the wanted region.
            let contains_key = at.is_in(&region);
            // A region that is older than the cached one was not inserted. It is tried after a
            // backoff: the store rejects it, and may name the current one.
            let is_current = self.cache.get(region.ver_id()).is_some();
            if contains_key && is_current {
                return Ok(region);
            }

            let unusable = || {
                let why = format!("{} is outdated or does not hold the key", region.ver_id());
                Error::pd("BatchScanRegions", why)
            };
            // The region may have been invalidated since, because its store is lost.
            let cause = region.outage_cause().unwrap_or_else(unusable);
            call.back_off(BackoffKind::RegionMiss, cause).await?;
            found = self.lookup(at, call.now());
            if contains_key && matches!(found, Lookup::Miss(_)) {
                return Ok(region);
            }
        }
    }

    /// Identifies the load after a cache miss. All keys of an outdated region share one load.
    fn shared_load_id(&self, at: LookupKey<'_>, query: &RegionQuery) -> RegionLoadId {
        if let LookupKey::At(key) = at
            && let Some(outdated) = self.cache.covering(key)
        {
            return RegionLoadId::Successor(outdated.ver_id());
        }
        RegionLoadId::Part(query.clone())
    }

    /// Reloads a region in the background. The cached region stays in use until the reload ends, so
    /// no request waits for PD.
    fn reload_later(self: &Arc<Self>, io: &Io<'_>, query: RegionQuery, region: &Arc<CachedRegion>) {
        let Some(counted) = self.reloads.try_increment(RELOADS_MAX) else {
            // A later lookup tries again.
            return region.set_flag(Flag::DelayedReady);
        };
        let regions = self.clone();
        let old = region.clone();
        io.spawn("reload_region", move |io| async move {
            let _counted = counted;
            let deadline = io.now() + grace_period(&regions.call_options.config);
            let call = Call::new(&io, &regions.call_options, budget::LOCATE_MS);
            let mut call = call.with_deadline(Some(deadline));
            let reloaded = regions
                .load_from_leader(&mut call, &query, KEEP_OLD_VALID)
                .await;
            if reloaded.is_err() {
                old.set_flag(Flag::DelayedPending);
            }
        });
    }

    /// Waits for a shared load of the region.
    async fn load(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        id: RegionLoadId,
        query: RegionQuery,
    ) -> Result<Arc<CachedRegion>> {
        if !call.may_back_off() {
            // A shared load would retry.
            return boxed(self.load_from_leader(call, &query, INVALIDATE_OLD)).await;
        }
        let io = call.io();
        let join = || {
            let load = self.start_load(io, id.clone(), query.clone());
            let last_cause = self.loads.last_cause(&id);
            let cause = move || {
                last_cause
                    .get()
                    .unwrap_or_else(|| self.stores.load_failure())
            };
            (async { load.await? }, cause)
        };
        let why = Why::Backoff(BackoffKind::RegionMiss);
        let loaded = call.wait_for_shared(why, join).await;
        call.report_if_slow();
        loaded
    }

    /// Starts a load unless it is in flight. The future waits for it.
    fn start_load(
        self: &Arc<Self>,
        io: &Io<'_>,
        id: RegionLoadId,
        query: RegionQuery,
    ) -> impl Future<Output = Result<Result<Arc<CachedRegion>>, Dropped>> + use<> {
        let regions = self.clone();
        // A follower could return the very region that a store has just rejected.
        let uses_follower =
            self.call_options.config.pd.follower_reads && matches!(id, RegionLoadId::Part(_));
        // Several callers wait for the load, so it has a budget of its own; the caller's deadline
        // bounds only the caller's wait.
        self.loads
            .join(io, "load_region", id.clone(), async move |io| {
                let call = Call::new(&io, &regions.call_options, budget::LOCATE_MS);
                let mut call = call.sharing_causes(regions.loads.last_cause(&id));
                if uses_follower
                    && let RegionQuery::Holding(key) = &query
                    && let Some(region) = regions.load_from_follower(&call, key).await
                {
                    return Ok(region);
                }
                regions
                    .load_from_leader(&mut call, &query, INVALIDATE_OLD)
                    .await
            })
    }

    /// Loads a region from PD's leader and caches it. Retries while the region is unusable.
    async fn load_from_leader(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        query: &RegionQuery,
        mode: InsertMode,
    ) -> Result<Arc<CachedRegion>> {
        loop {
            let found = match query {
                RegionQuery::Holding(key) => self.pd.region_by_key(call, key, false).await?,
                RegionQuery::WithBuckets(key) => {
                    let mut found = self.pd.region_by_key(call, key, true).await?;
                    // An empty value records that PD has no buckets.
                    found.buckets.get_or_insert_default();
                    found
                }
                RegionQuery::Ending(end) => self.pd.region_by_end(call, end.as_ref()).await?,
            };
            let Some(data) = self.decode(found) else {
                let cause = Error::pd("BatchScanRegions", "the region is not in the keyspace");
                call.back_off(BackoffKind::PdRpc, cause).await?;
                continue;
            };
            match self.insert(call, data, mode).await {
                Ok(inserted) => return Ok(inserted.region().clone()),
                Err(unusable @ Error::Pd { .. }) => {
                    call.back_off(BackoffKind::PdRpc, unusable).await?
                }
                Err(Error::Transport(outage)) if outage.store.is_some() => {
                    call.back_off(BackoffKind::RegionMiss, Error::Transport(outage))
                        .await?
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Loads a region from one of PD's followers. `None`: query the leader instead.
    async fn load_from_follower(&self, call: &Call<'_>, key: &Key) -> Option<Arc<CachedRegion>> {
        let found = {
            let region = self.pd.region_from_follower(call, key).await?;
            self.decode(region)?
        };
        let mode = InsertMode {
            invalidate_old: true,
            from_pd_leader: false,
        };
        match self.insert(call, found, mode).await.ok()? {
            Inserted::Added(region) | Inserted::Kept(region) => Some(region),
            Inserted::Stale(_) => None,
        }
    }

    /// Caches a region that PD has returned. Also resolves its stores, and sweeps the cache.
    pub(super) async fn insert(
        &self,
        call: &Call<'_>,
        found: RegionData,
        mode: InsertMode,
    ) -> Result<Inserted> {
        self.resolve_stores(call, std::slice::from_ref(&found))
            .await?;
        let version = found.buckets.as_ref().map(|buckets| buckets.version());
        let inserted = self.cache.load(found, &self.stores.table, mode, call.now());
        let inserted = inserted.map_err(|unusable| match unusable {
            BuildError::NoAvailablePeers(outage) => outage,
            other => Error::pd("BatchScanRegions", other.to_string()),
        })?;
        note_inserted(call, &inserted, version);
        self.sweep(GC_REGIONS, call.now());
        Ok(inserted)
    }

    /// Resolves the unknown stores of regions.
    async fn resolve_stores(&self, call: &Call<'_>, regions: &[RegionData]) -> Result<()> {
        let table = &self.stores.table;
        let unknown = regions
            .iter()
            .flat_map(|data| data.unresolved_stores(table));
        let unknown: BTreeSet<u64> = unknown.collect();
        if unknown.is_empty() {
            return Ok(());
        }
        let ids = unknown.into_iter().collect();
        let why = Why::Backoff(BackoffKind::PdRpc);
        let resolved = call.wait(why, self.stores.resolve(call.io(), ids)).await;
        resolved.map_err(|error| error.or_last(|| self.stores.load_failure()))
    }

    /// Decodes the bounds of a region to the caller's keys. The range may be empty: such a region
    /// holds none of the caller's keys. `None` if it lies outside the keyspace.
    pub(super) fn decode(&self, found: PdRegion) -> Option<RegionData> {
        let codec = self.codec;
        // In the cache, a slice would keep the whole response in memory.
        let copy = |key: &Bytes| Bytes::copy_from_slice(key);
        let buckets = |buckets: metapb::Buckets| {
            let keys = buckets.keys.iter();
            let keys = keys.filter_map(|key| codec.decode_bound(&copy(key)));
            Arc::new(Buckets::new(buckets.version, keys.collect()))
        };
        Some(RegionData {
            range: codec
                .decode_range(&copy(&found.region.start_key), &copy(&found.region.end_key))?,
            meta: found.region,
            leader: found.leader,
            down: found.down,
            pending: found.pending,
            buckets: found.buckets.map(buckets),
        })
    }

    /// Caches the current buckets from a `BucketVersionNotMatch` error. (client-go:
    /// `OnBucketVersionNotMatch`)
    pub(crate) fn on_bucket_version_not_match(
        &self,
        region: &CachedRegion,
        version: u64,
        keys: &[Bytes],
    ) {
        let keys = keys.iter().cloned().map(Key::from).collect();
        region.update_buckets(Arc::new(Buckets::new(version, keys)));
    }

    /// Loads a region's buckets in the background if `latest`, the version in a store's response,
    /// is newer than the cached one. Concurrent callers share the load. (client-go:
    /// `UpdateBucketsIfNeeded`)
    pub(crate) fn refresh_buckets(
        self: &Arc<Self>,
        io: &Io<'_>,
        region: &CachedRegion,
        latest: u64,
    ) {
        let cached_version = region.buckets().map_or(0, |buckets| buckets.version());
        if latest <= cached_version || self.cache.get(region.ver_id()).is_none() {
            return;
        }
        let query = RegionQuery::WithBuckets(region.start().clone());
        io.note(RoutingMeasure::Load {
            by: "ByID",
            reason: "UpdateBuckets",
        });
        // Until the buckets arrive, the region is used as a whole.
        drop(self.start_load(io, RegionLoadId::Part(query.clone()), query));
    }

    /// The region that holds a key, with its buckets if PD knows any. Requests need no buckets, so
    /// most regions are cached without them.
    pub(crate) async fn locate_with_buckets(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        key: &Key,
    ) -> Result<Arc<CachedRegion>> {
        let cached = self.cache.peek(key, call.now());
        if cached.is_none_or(|region| region.buckets().is_none()) {
            let query = RegionQuery::WithBuckets(key.clone());
            self.load(call, RegionLoadId::Part(query.clone()), query)
                .await?;
        }
        let region = self.locate(call, LookupKey::At(key)).await?;
        if region.buckets().is_some_and(|it| it.exceed(region.range())) {
            call.note(RoutingMeasure::BucketsClamped);
        }
        Ok(region)
    }

    /// The region with this id, if there is one. (client-go: `LocateRegionByID`)
    pub(crate) async fn locate_id(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        id: u64,
    ) -> Result<Option<Arc<CachedRegion>>> {
        match self.cache.lookup_id(id, call.now()) {
            Lookup::Hit(region) => return Ok(Some(region)),
            Lookup::Reload(region) => {
                call.note(RoutingMeasure::Load {
                    by: "ByID",
                    reason: RELOAD_REASON,
                });
                let query = RegionQuery::Holding(region.start().clone());
                self.reload_later(call.io(), query, &region);
                return Ok(Some(region));
            }
            Lookup::Miss(reason) => call.note(RoutingMeasure::Load {
                by: "ByID",
                reason: reason.label(),
            }),
        }
        self.load_id(call, id).await
    }

    /// Loads the region with this id from PD, even if it is cached. (client-go:
    /// `LocateRegionByIDFromPD`)
    pub(crate) async fn load_id(
        &self,
        call: &mut Call<'_>,
        id: u64,
    ) -> Result<Option<Arc<CachedRegion>>> {
        let began = call.now();
        let found = self.pd.region_by_id(call, id).await;
        note_lookup(call, "get_region_by_id", began, found.is_ok());
        let decoded = found?.and_then(|region| self.decode(region));
        let Some(data) = decoded.filter(|data| !data.range.is_empty()) else {
            // The region has been merged into another one, or holds none of the caller's keys.
            if let Lookup::Hit(gone) | Lookup::Reload(gone) = self.cache.lookup_id(id, call.now()) {
                self.invalidate(gone.ver_id(), call.now());
            }
            return Ok(None);
        };
        let inserted = self.insert(call, data, KEEP_OLD_VALID).await?;
        Ok(Some(inserted.region().clone()))
    }

    /// The region of `key` if it is cached, usable or not.
    pub(crate) fn cached(&self, key: &Key) -> Option<Arc<CachedRegion>> {
        self.cache.covering(key)
    }

    /// Whether the region of `first` is cached, and does not contain `last`.
    pub(crate) fn are_cached_apart(&self, first: &Key, last: &Key) -> bool {
        self.cached(first)
            .is_some_and(|region| !region.contains(last))
    }

    /// The region of `key` if it is cached and usable as it is.
    pub(crate) fn peek(&self, key: &Key, now: Instant) -> Option<Arc<CachedRegion>> {
        self.cache.peek(key, now)
    }

    /// Sweeps more regions than a load does. Called periodically, which advances pending reloads.
    pub(crate) fn sweep_many(&self, now: Instant) {
        self.sweep(PERIODIC_SWEEP_REGIONS, now);
    }

    /// Evicts the expired ones among the next `count` regions of the cache. Runs after each load.
    fn sweep(&self, count: usize, now: Instant) {
        let mut sweep_cursor = self.sweep_cursor.lock();
        let next = self.cache.collect(&sweep_cursor, count, now);
        *sweep_cursor = next;
    }

    /// Splits a range into the part in its first `limit` regions and the rest. Always queries PD,
    /// and caches the regions. (client-go: `BatchLoadRegionsFromKey`)
    pub(crate) async fn first_part(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        range: KeyRange,
        limit: usize,
    ) -> Result<(RangePart, Option<KeyRange>)> {
        let page = self
            .load_page(call, std::slice::from_ref(&range), limit)
            .await?;
        let rest = remaining(std::slice::from_ref(&range), page.end.as_ref()).pop();
        let range = match &rest {
            Some(rest) => KeyRange::new(range.start().clone(), Some(rest.start().clone())),
            None => range,
        };
        let part = RangePart {
            range,
            regions: page.count,
            split_keys: page.split_keys,
        };
        Ok((part, rest))
    }

    /// Invalidates the cached region with this id and epoch. (client-go: `InvalidateCachedRegion`)
    pub(crate) fn invalidate(&self, ver_id: RegionVerId, now: Instant) {
        if let Some(region) = self.cache.get(ver_id) {
            region.invalidate(InvalidReason::Other, now);
        }
    }

    /// As [`invalidate`](Self::invalidate), for the cached region that starts at `key`, if there is
    /// one.
    pub(crate) fn invalidate_if_starts_at(&self, key: &Key, now: Instant) {
        if let Some(region) = self.cached(key).filter(|region| region.start() == key) {
            region.invalidate(InvalidReason::Other, now);
        }
    }

    /// Loads the regions of sorted, disjoint ranges, a page at a time.
    pub(super) fn load_ranges<'a>(
        self: &'a Arc<Self>,
        call: &'a mut Call<'_>,
        ranges: Vec<KeyRange>,
    ) -> BoxFuture<'a, Result<Vec<Arc<CachedRegion>>>> {
        boxed(async move {
            let mut loaded = Vec::new();
            let mut reached = Key::EMPTY;
            let mut rest = &ranges[..];
            while !rest.is_empty() {
                let (chunk, later) = rest.split_at(ranges_per_scan(rest));
                rest = later;
                let mut unloaded = remaining(chunk, Some(&reached));
                while !unloaded.is_empty() {
                    let page = self.load_page(call, &unloaded, PAGE).await?;
                    loaded.extend(page.regions);
                    let Some(end) = page.end else {
                        return Ok(loaded);
                    };
                    unloaded = remaining(&unloaded, Some(&end));
                    reached = end;
                }
            }
            Ok(loaded)
        })
    }

    /// Loads the first regions of sorted, disjoint ranges, `limit` at most. The regions that they
    /// replace are not invalidated: requests in flight continue.
    async fn load_page(
        &self,
        call: &mut Call<'_>,
        ranges: &[KeyRange],
        limit: usize,
    ) -> Result<RegionPage> {
        let found = self.scan_page(call, ranges, limit).await?;
        self.cache_page(call, found).await
    }

    /// Caches regions that PD has listed. Also resolves their stores, and sweeps the cache.
    pub(super) async fn cache_page(
        &self,
        call: &Call<'_>,
        found: Vec<RegionData>,
    ) -> Result<RegionPage> {
        let mode = KEEP_OLD_VALID;
        let end = found.last().and_then(|data| data.range.end()).cloned();
        self.resolve_stores(call, &found).await?;
        let mut regions = Vec::new();
        let mut split_keys = Vec::new();
        let mut count = 0;
        for data in found.into_iter().filter(|data| !data.range.is_empty()) {
            if count > 0 {
                split_keys.push(data.range.start().clone());
            }
            count += 1;
            // A region that can't be built is loaded when it is needed.
            if let Ok(inserted) = self.cache.load(data, &self.stores.table, mode, call.now()) {
                note_inserted(call, &inserted, None);
                regions.push(inserted.region().clone());
            }
        }
        self.sweep(GC_REGIONS.max(2 * count), call.now());
        Ok(RegionPage {
            regions,
            count,
            split_keys,
            end,
        })
    }

    /// Caches the current regions from an `EpochNotMatch` error for `old`. Returns whether one of
    /// them replaces it.
    pub(crate) fn on_epoch_not_match(
        &self,
        io: &Io<'_>,
        old: &Arc<CachedRegion>,
        current: &[metapb::Region],
        from_store: u64,
    ) -> bool {
        let data = |region: &metapb::Region| RegionData {
            range: KeyRange::from_wire(region.start_key.clone(), region.end_key.clone()),
            meta: region.clone(),
            ..RegionData::default()
        };
        let current: Vec<RegionData> = current.iter().map(data).collect();
        // The cached regions get only the peers on known stores, so this works while PD is down.
        // The other stores are resolved in the background.
        let table = &self.stores.table;
        let unknown = current
            .iter()
            .flat_map(|data| data.unresolved_stores(table))
            .collect();
        self.stores.resolve_later(io, unknown);
        let cached = self
            .cache
            .on_epoch_not_match(old, current, from_store, table, io.now());
        let overlaps =
            |region: &Arc<CachedRegion>| !region.range().intersect(old.range()).is_empty();
        cached.iter().any(overlaps)
    }
}

pub(super) fn trace(call: &Call<'_>, event: TraceEvent) {
    call.io().trace(TraceCategories::REGION_CACHE, || event);
}

fn note_lookup(call: &Call<'_>, operation: &'static str, began: Instant, is_ok: bool) {
    let time = call.now().since(began);
    call.note(RoutingMeasure::Lookup {
        operation,
        time,
        is_ok,
    });
}

/// The number of the first ranges that one request to PD may have. The range that crosses the limit
/// of bytes stays in, so that each request has one.
fn ranges_per_scan(ranges: &[KeyRange]) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    for range in ranges.iter().take(RANGES_PER_SCAN) {
        count += 1;
        bytes += range.start().len() + range.end().map_or(0, |end| end.len());
        if bytes >= RANGE_BYTES_PER_SCAN {
            break;
        }
    }
    count
}

/// Counts a response of PD that is older than the cache. `buckets` is the bucket version in the
/// response.
fn note_inserted(call: &Call<'_>, inserted: &Inserted, buckets: Option<u64>) {
    let cached = || inserted.region().buckets().map_or(0, |it| it.version());
    if matches!(inserted, Inserted::Stale(_)) {
        call.note(RoutingMeasure::StaleRegion);
    } else if buckets.is_some_and(|version| version < cached()) {
        call.note(RoutingMeasure::StaleBuckets);
    }
}
