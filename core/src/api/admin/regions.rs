//! The regions and stores of a cluster, as applications see them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use tikv_proto::metapb;

use crate::base::{Error, Instant, Key, KeyRange, Result, boxed, sorted_keys};
use crate::call::{Call, counted};
use crate::cluster::LookupKey;
use crate::dispatch::ClientHandle;
use crate::routing::{self, Engine, Liveness, RegionVerId, in_order, store};
use crate::task::try_join_all;

/// The maximum number of regions whose buckets a range lookup requests at once.
const BUCKET_LOOKUPS: usize = 64;

/// The regions of a cluster, for database builders and for services that warm up the region cache
/// at startup (client-go: `RegionCache`).
///
/// Cheap to clone. The client's timeout applies to each call.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// let regions = client.regions();
/// let users = regions.locate_range("user/".."user0").await?;
/// for store in regions.stores().await? {
///     let leaders = users.iter().filter_map(|region| region.leader);
///     let count = leaders.filter(|leader| leader.store == store.id).count();
///     println!("{} leads {count} of {} regions", store.address, users.len());
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Regions {
    pub(crate) handle: ClientHandle,
    /// Whether range lookups load buckets.
    with_buckets: bool,
}

/// A region: a range of keys whose replicas form one Raft group (client-go: `KeyLocation`).
///
/// It describes the region at the time of the lookup. Regions split, merge and move at any time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Region {
    /// The region id. It stays the same when another region is split off.
    pub id: u64,
    /// The epoch of the region.
    pub epoch: RegionEpoch,
    /// The key range of the region.
    pub range: KeyRange,
    /// The replica that serves writes and consistent reads, `None` if PD reported no leader.
    pub leader: Option<Peer>,
    /// The replicas, including those on TiFlash and excluding those that are down.
    pub peers: Vec<Peer>,
    /// The replicas that the leader has not heard from for TiKV's `max-peer-down-duration`. Only
    /// [`Regions::check_range`] reports them; `None` from other lookups.
    pub down_peers: Option<Vec<Peer>>,
    /// The replicas that lag too far to count as working followers. Only [`Regions::check_range`]
    /// reports them; `None` from other lookups.
    pub pending_peers: Option<Vec<Peer>>,
    /// Subranges of [`range`](Region::range) of about equal size, in order, for dividing work; the
    /// whole range if no buckets are known. TiKV creates them if `coprocessor.enable-region-bucket`
    /// is on. (client-go: `LocateBucket`)
    pub buckets: Vec<KeyRange>,
    /// The version of the buckets, 0 if none are known. A coprocessor request [to this
    /// region](crate::api::Request::to_region) with this version in its context fails once TiKV has
    /// changed the buckets.
    pub buckets_version: u64,
}

/// The version of a region (client-go: `RegionVerID`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct RegionEpoch {
    /// Increases with each split or merge.
    pub version: u64,
    /// Increases when the replicas change.
    pub conf_version: u64,
}

/// A replica of a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Peer {
    /// The peer id.
    pub id: u64,
    /// The id of the store that hosts the replica.
    pub store: u64,
    /// Whether it is a learner, which has no vote. All replicas on TiFlash are learners.
    pub is_learner: bool,
}

/// A TiKV or TiFlash server (client-go: `Store`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Store {
    /// The store id.
    pub id: u64,
    /// The gRPC address of the store.
    pub address: Arc<str>,
    /// The labels of the store, such as `zone`.
    pub labels: BTreeMap<String, String>,
    /// The storage engine of the store.
    pub engine: Engine,
    /// The liveness of the store, as last seen by this client. [`Regions::check_stores`] checks it.
    pub liveness: Liveness,
    /// The address at which other stores reach it; empty if it has reported none (client-go:
    /// `GetPeerAddr`).
    pub peer_address: Arc<str>,
    /// Whether this client's replica reads avoid the store, because of its slow score, its latency
    /// or a recent failure (client-go: `StoreHealthStatus.IsSlow`).
    pub is_slow: bool,
    /// The slow score that the store has last reported to this client, from 1 (healthy) to 100
    /// (client-go: `TiKVSideSlowScore`).
    pub slow_score: Option<u8>,
    /// The remaining part of the queueing time that the store reported when it last refused a read
    /// of this client as busy (client-go: `EstimatedWaitTime`).
    pub estimated_wait: Duration,
    /// The version of TiKV or TiFlash, such as `8.5.7`.
    pub version: Arc<str>,
    /// The time of the last heartbeat to PD, by PD's clock, as of the client's last list of stores.
    /// Stores send one every 10 s. See [`state`](Self::state).
    pub last_heartbeat: Option<SystemTime>,
    /// Whether an operator is removing the store.
    pub is_offline: bool,
}

type KeysByRegion = Vec<(Region, Vec<Key>)>;

impl Regions {
    pub(crate) fn new(handle: ClientHandle) -> Self {
        Regions {
            handle,
            with_buckets: false,
        }
    }

    /// Returns a clone whose [`locate_range`](Self::locate_range) and
    /// [`locate_ranges`](Self::locate_ranges) also load the [buckets](Region::buckets) that are not
    /// cached, by one lookup for each such region. Default off (client-go: `WithNeedBuckets`).
    pub fn with_buckets(&self, on: bool) -> Self {
        Regions {
            with_buckets: on,
            ..self.clone()
        }
    }

    /// Returns the region that holds a key, with its buckets (client-go: `LocateKey`). Requests and
    /// range lookups cache regions without buckets, so the first call for a region queries PD.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let region = client.regions().locate("user/7").await?;
    /// assert!(region.range.contains(b"user/7"));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless, as for every lookup.
    pub async fn locate(&self, key: impl Into<Key>) -> Result<Region> {
        self.locate_key(key.into()).await
    }

    /// Returns the region that holds the last keys of a range, where a reverse scan begins. A
    /// region that begins at the range's exclusive end is not that region. (client-go:
    /// `LocateEndKey`)
    ///
    /// ```
    /// # async fn example(regions: tikv_core::Regions) -> tikv_core::Result<()> {
    /// let last_of_users = regions.locate_end(.."user0").await?;
    /// let last_of_all = regions.locate_end(..).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The range is empty, or PD did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn locate_end(&self, range: impl Into<KeyRange>) -> Result<Region> {
        self.locate_last(range.into()).await
    }

    /// Returns the region that holds a key if it is cached, and neither invalid nor due for a
    /// reload. Sends no request. (client-go: `TryLocateKey`)
    pub fn cached(&self, key: impl Into<Key>) -> Option<Region> {
        let now = self.handle.driver.now();
        let found = self.handle.cluster.regions.peek(&key.into(), now);
        found.as_deref().map(Region::of)
    }

    /// Groups keys by region. Regions and keys are in order, and each key comes once. Regions that
    /// are not cached are looked up together. (client-go: `GroupKeysByRegion`)
    ///
    /// ```
    /// # async fn example(regions: tikv_core::Regions) -> tikv_core::Result<()> {
    /// for (region, keys) in regions.group_keys(["user/7", "order/1", "user/9"]).await? {
    ///     println!("region {} holds {keys:?}", region.id);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn group_keys<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<(Region, Vec<Key>)>> {
        self.group(keys.into_iter().map(Into::into).collect()).await
    }

    /// Returns the regions that hold the keys of a range, in order. Each begins where the one
    /// before it ends; the first and the last one may reach beyond the range. (client-go:
    /// `LocateKeyRange`)
    ///
    /// # Errors
    ///
    /// PD did not respond in time, or a region has no available replica.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn locate_range(&self, range: impl Into<KeyRange>) -> Result<Vec<Region>> {
        self.locate_all(vec![range.into()]).await
    }

    /// Returns the regions that hold the keys of some ranges, in order, each once. Those that are
    /// not cached are looked up together (client-go: `BatchLocateKeyRanges`).
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let tables = ["order/".."order0", "user/".."user0"];
    /// let regions = client.regions().locate_ranges(tables).await?;
    /// assert!(regions.iter().any(|region| region.range.contains(b"user/7")));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`locate_range`](Self::locate_range); or the ranges overlap.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn locate_ranges<R: Into<KeyRange>>(
        &self,
        ranges: impl IntoIterator<Item = R>,
    ) -> Result<Vec<Region>> {
        self.locate_all(ranges.into_iter().map(Into::into).collect())
            .await
    }

    /// Returns the region with this id, from the cache if possible. `None` if it does not exist, or
    /// if it is outside of the client's keyspace (client-go: `LocateRegionByID`).
    ///
    /// ```
    /// # async fn example(regions: tikv_core::Regions) -> tikv_core::Result<()> {
    /// let cached = regions.locate("user/7").await?;
    /// // The next lookup queries PD.
    /// regions.invalidate(&cached);
    /// match regions.locate_id(cached.id).await? {
    ///     Some(region) => println!("it now holds {:?}", region.range),
    ///     None => println!("it was merged into another region"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD did not respond in time, or the region has no available replica.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    #[doc(alias = "LocateRegionByID")]
    pub async fn locate_id(&self, id: u64) -> Result<Option<Region>> {
        let run = counted!(self.handle, "locate", LOCATE_MS, |call| {
            let found = self.handle.cluster.regions.locate_id(call, id).await?;
            Ok(found.as_deref().map(Region::of))
        });
        boxed(run).await
    }

    /// Returns the region with this id as PD has it, even if it is cached. `None` as for
    /// [`locate_id`](Self::locate_id). The result replaces the cached region, unless that one is
    /// newer (client-go: `LocateRegionByIDFromPD`, which leaves the cache unchanged).
    ///
    /// ```
    /// # async fn example(regions: tikv_core::Regions) -> tikv_core::Result<()> {
    /// let cached = regions.locate("user/7").await?;
    /// let current = regions.reload_id(cached.id).await?;
    /// if current.is_none_or(|region| region.range != cached.range) {
    ///     println!("it was split or merged");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD did not respond in time, or the region has no available replica.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    #[doc(alias = "LocateRegionByIDFromPD")]
    pub async fn reload_id(&self, id: u64) -> Result<Option<Region>> {
        let run = counted!(self.handle, "locate", LOCATE_MS, |call| {
            let found = self.handle.cluster.regions.load_id(call, id).await?;
            Ok(found.as_deref().map(Region::of))
        });
        boxed(run).await
    }

    /// Loads the regions of a range into the cache, and returns their number.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let regions = client.regions().warm_up("user/".."user0").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// The regions loaded so far stay in the cache.
    pub async fn warm_up(&self, range: impl Into<KeyRange>) -> Result<usize> {
        self.load_range(range.into()).await
    }

    /// Loads the regions of a range from PD even if they are cached, and returns their number.
    /// Lookups continue meanwhile. A cached region that is newer than PD's stays. (client-go:
    /// `LoadRegionsInKeyRange`)
    ///
    /// # Errors
    ///
    /// PD did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// The regions loaded so far stay in the cache.
    pub async fn reload(&self, range: impl Into<KeyRange>) -> Result<usize> {
        self.reload_range(range.into()).await
    }

    /// Removes a region from the cache, unless a different epoch of it is cached. The next request
    /// for its keys queries PD. The client does this automatically after a region error.
    /// (client-go: `InvalidateCachedRegion`)
    pub fn invalidate(&self, region: &Region) {
        let now = self.handle.driver.now();
        self.handle.cluster.regions.invalidate(region.ver_id(), now);
    }

    /// Returns every store that has not been removed from the cluster, sorted by id (client-go:
    /// `GetAllStores`). Each call queries PD.
    ///
    /// # Errors
    ///
    /// PD did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn stores(&self) -> Result<Vec<Store>> {
        let run = counted!(self.handle, "stores", LOCATE_MS, |call| {
            let stores = &self.handle.cluster.stores;
            let listed = stores.list(call).await?;
            Ok(Store::from_pd_list(listed, &stores.table, call.now()))
        });
        boxed(run).await
    }

    /// Returns a store as this client knows it now, without a request; `None` if it is unknown or
    /// removed. Use it to choose among the [replicas](Region::peers) of a region.
    ///
    /// ```
    /// # fn example(regions: tikv_core::Regions, region: tikv_core::Region) {
    /// let stores = region.peers.iter().filter_map(|peer| regions.cached_store(peer.store));
    /// let least_busy = stores.min_by_key(|store| (store.is_slow, store.estimated_wait));
    /// # }
    /// ```
    pub fn cached_store(&self, id: u64) -> Option<Store> {
        let store = self.handle.cluster.stores.table.get(id)?;
        store.endpoint()?;
        Some(Store::of(&store, self.handle.driver.now()))
    }

    /// Returns the replicas of a region on the TiFlash stores that `filter` accepts, in the order
    /// in which to try them: at random, to balance the load, but unreachable and slow stores last.
    /// Sends no request. (client-go: `GetTiFlashRPCContext`, `LabelFilter`)
    ///
    /// ```
    /// # fn example(regions: tikv_core::Regions, region: tikv_core::Region) {
    /// let peers = regions.tiflash_peers(&region, |store| store.labels.contains_key("zone"));
    /// let store_for_mpp_task = peers.first().map(|peer| peer.store);
    /// # }
    /// ```
    pub fn tiflash_peers(&self, region: &Region, filter: impl Fn(&Store) -> bool) -> Vec<Peer> {
        let random = self.handle.call_options.random();
        let mut ranked = Vec::new();
        for peer in &region.peers {
            if let Some(store) = self.cached_store(peer.store)
                && store.engine == Engine::Tiflash
                && filter(&store)
            {
                let is_unreachable = store.liveness == Liveness::Unreachable;
                let rank = (is_unreachable, store.is_slow, random.draw());
                ranked.push((rank, *peer));
            }
        }
        ranked.sort_unstable_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, peer)| peer).collect()
    }

    /// Whether PD is still moving the replicas of a region that was scattered
    /// (client-go: `CheckRegionInScattering`).
    ///
    /// ```
    /// # async fn example(regions: tikv_core::Regions) -> tikv_core::Result<()> {
    /// for id in regions.split_at(["t7/", "t8/"]).scatter().await? {
    ///     if regions.is_scattering(id).await? {
    ///         println!("region {id} is still being moved");
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn is_scattering(&self, region: u64) -> Result<bool> {
        let run = counted!(self.handle, "is_scattering", LOCATE_MS, |call| {
            let pd = &self.handle.cluster.pd;
            pd.is_scattering(call, region).await
        });
        boxed(run).await
    }
}

/// Implementations without type parameters, so that they are compiled once.
impl Regions {
    fn locate_key(&self, key: Key) -> BoxFuture<'_, Result<Region>> {
        boxed(counted!(self.handle, "locate", LOCATE_MS, |call| {
            let regions = &self.handle.cluster.regions;
            let region = regions.locate_with_buckets(call, &key).await?;
            Ok(Region::of(&region))
        }))
    }

    fn locate_last(&self, range: KeyRange) -> BoxFuture<'_, Result<Region>> {
        boxed(counted!(self.handle, "locate", LOCATE_MS, |call| {
            if range.is_empty() {
                let message = "the range is empty, so no region holds its last keys";
                return Err(Error::invalid_argument(message));
            }
            let regions = &self.handle.cluster.regions;
            let region = regions.locate(call, LookupKey::Before(range.end())).await?;
            Ok(Region::of(&region))
        }))
    }

    fn group(&self, keys: Vec<Key>) -> BoxFuture<'_, Result<KeysByRegion>> {
        let keys = sorted_keys(keys);
        boxed(counted!(self.handle, "locate_range", LOCATE_MS, |call| {
            let groups = self.handle.cluster.regions.group(call, &keys).await?;
            let groups = groups
                .into_iter()
                .map(|(region, indexes)| (Region::of(&region), keys[indexes].to_vec()));
            Ok(groups.collect())
        }))
    }

    fn reload_range(&self, range: KeyRange) -> BoxFuture<'_, Result<usize>> {
        boxed(counted!(self.handle, "warm_up", LOCATE_MS, |call| {
            self.handle.cluster.reload_regions(call, range).await
        }))
    }

    fn locate_all(&self, ranges: Vec<KeyRange>) -> BoxFuture<'_, Result<Vec<Region>>> {
        boxed(counted!(self.handle, "locate_range", LOCATE_MS, |call| {
            let regions = &self.handle.cluster.regions;
            let ranges = in_order(ranges)?;
            let mut found = regions.locate_ranges(call, &ranges).await?;
            if self.with_buckets {
                self.load_buckets(call, &found).await?;
                // Regions may have changed meanwhile.
                found = regions.locate_ranges(call, &ranges).await?;
            }
            Ok(found.iter().map(|region| Region::of(region)).collect())
        }))
    }

    async fn load_buckets(
        &self,
        call: &Call<'_>,
        located: &[Arc<routing::CachedRegion>],
    ) -> Result<()> {
        let regions = &self.handle.cluster.regions;
        for chunk in located.chunks(BUCKET_LOOKUPS) {
            let mut lookups = Vec::new();
            for region in chunk {
                let mut part = call.split();
                let start = region.start();
                lookups.push(async move { regions.locate_with_buckets(&mut part, start).await });
            }
            try_join_all(lookups).await?;
        }
        Ok(())
    }

    fn load_range(&self, range: KeyRange) -> BoxFuture<'_, Result<usize>> {
        boxed(counted!(self.handle, "warm_up", LOCATE_MS, |call| {
            let regions = &self.handle.cluster.regions;
            Ok(regions.cover(call, &[range]).await?.len())
        }))
    }
}

impl Region {
    pub(crate) fn of(region: &routing::CachedRegion) -> Self {
        let RegionVerId { id, conf_ver, ver } = region.ver_id();
        let leader = if region.has_leader() {
            region.peers().get(region.leader_index())
        } else {
            None
        };
        let peers = region.peers().iter().map(|peer| &peer.peer);
        let range = region.range().clone();
        let buckets = region.buckets();
        Region {
            id,
            epoch: RegionEpoch {
                version: ver,
                conf_version: conf_ver,
            },
            leader: leader.map(|leader| Peer::of(&leader.peer)),
            peers: peers.chain(region.other_peers()).map(Peer::of).collect(),
            down_peers: None,
            pending_peers: None,
            buckets_version: buckets.as_ref().map_or(0, |buckets| buckets.version()),
            buckets: match buckets {
                Some(buckets) => buckets.cut(&range),
                None => vec![range.clone()],
            },
            range,
        }
    }

    pub(crate) fn ver_id(&self) -> RegionVerId {
        RegionVerId {
            id: self.id,
            conf_ver: self.epoch.conf_version,
            ver: self.epoch.version,
        }
    }
}

impl Peer {
    pub(crate) fn to_wire(self) -> metapb::Peer {
        let role = if self.is_learner {
            metapb::PeerRole::Learner
        } else {
            metapb::PeerRole::Voter
        };
        metapb::Peer {
            id: self.id,
            store_id: self.store,
            role: role.into(),
            ..Default::default()
        }
    }

    pub(super) fn of(peer: &metapb::Peer) -> Self {
        Peer {
            id: peer.id,
            store: peer.store_id,
            is_learner: peer.role() == metapb::PeerRole::Learner,
        }
    }
}

impl Store {
    /// The stores that PD has listed, sorted by id.
    pub(super) fn from_pd_list(
        mut listed: Vec<metapb::Store>,
        table: &store::StoreTable,
        now: Instant,
    ) -> Vec<Self> {
        listed.sort_unstable_by_key(|store| store.id);
        let known = listed.iter().filter_map(|store| table.get(store.id));
        known.map(|store| Store::of(&store, now)).collect()
    }

    fn of(store: &store::StoreEntry, now: Instant) -> Self {
        let meta = store.meta();
        let labels = meta.labels.iter();
        Store {
            id: store.id(),
            address: meta.address.clone(),
            labels: labels
                .map(|label| (label.key.to_string(), label.value.to_string()))
                .collect(),
            engine: meta.engine,
            liveness: store.liveness(),
            peer_address: meta.peer_address.clone(),
            is_slow: store.health().is_slow(now),
            slow_score: store.health().slow_score(),
            estimated_wait: store.estimated_wait(now),
            version: meta.version.clone(),
            last_heartbeat: store
                .last_heartbeat()
                .map(|time| SystemTime::UNIX_EPOCH + time),
            is_offline: store.is_offline(),
        }
    }
}

impl fmt::Debug for Regions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Regions").finish_non_exhaustive()
    }
}
