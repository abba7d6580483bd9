//! The regions and stores of a cluster, as applications see them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tikv_proto::metapb;

use super::range_task::RangeTask;
use super::split::Split;
use crate::backoff::budget;
use crate::base::boxed::boxed;
use crate::base::error::{Error, Result};
use crate::base::key::{Key, KeyRange};
use crate::call::{Call, CallOptions};
use crate::cluster::Cluster;
use crate::driver::Driver;
use crate::driver::io::Io;
use crate::routing;
use crate::routing::store;
use crate::routing::store::{Engine, Liveness};
use crate::routing::{RegionVerId, in_order};

/// The regions of a cluster, for builders of databases and for services that warm up before they take
/// requests (client-go: `RegionCache`).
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
    pub(crate) driver: Arc<dyn Driver>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) call_options: Arc<CallOptions>,
}

/// A region: a range of keys whose replicas form one Raft group (client-go: `KeyLocation`).
///
/// This is what was known when it was looked up. Regions split, merge and move at any time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Region {
    /// Its id. A region keeps it when another one is split off.
    pub id: u64,
    /// Which version of the region this is.
    pub epoch: RegionEpoch,
    /// Its keys.
    pub range: KeyRange,
    /// The replica that serves writes and consistent reads, `None` if PD knew of none.
    pub leader: Option<Peer>,
    /// Its replicas, those on TiFlash included, without those that are down.
    pub peers: Vec<Peer>,
    /// Finer parts of [`range`](Region::range) of about equal size, in order, by which work can be
    /// divided; one if nothing finer is known. TiKV makes them if `coprocessor.enable-region-bucket` is
    /// on. (client-go: `LocateBucket`)
    pub buckets: Vec<KeyRange>,
    /// The version of the buckets, 0 if none are known. A coprocessor request [to this
    /// region](crate::api::Request::to_region) that has it in its context fails once TiKV has others.
    pub buckets_version: u64,
}

/// The version of a region (client-go: `RegionVerID`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct RegionEpoch {
    /// Rises when the range changes: by a split or a merge.
    pub version: u64,
    /// Rises when the replicas change.
    pub conf_version: u64,
}

/// A replica of a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Peer {
    /// Its id.
    pub id: u64,
    /// The store that it is on.
    pub store: u64,
    /// Whether it has no vote, as all replicas on TiFlash.
    pub is_learner: bool,
}

/// A TiKV or TiFlash server (client-go: `Store`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Store {
    /// Its id.
    pub id: u64,
    /// Where it takes requests.
    pub address: Arc<str>,
    /// Its labels, such as `zone`.
    pub labels: BTreeMap<String, String>,
    /// What it runs.
    pub engine: Engine,
    /// Whether it answers, as far as this client knows.
    pub liveness: Liveness,
}

impl Regions {
    pub(crate) fn new(
        driver: Arc<dyn Driver>,
        cluster: Arc<Cluster>,
        call_options: Arc<CallOptions>,
    ) -> Self {
        Regions {
            driver,
            cluster,
            call_options,
        }
    }

    /// The region that holds a key, with its buckets (client-go: `LocateKey`). Requests and range look-ups cache regions
    /// without buckets, so the first call for a region asks PD.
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
    /// PD did not answer in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless, as for every look-up.
    pub async fn locate(&self, key: impl Into<Key>) -> Result<Region> {
        self.locate_key(key.into()).await
    }

    /// The regions that hold the keys of a range, in order. Each begins where the one before it ends; the
    /// first and the last one may reach beyond the range. (client-go: `LocateKeyRange`)
    ///
    /// # Errors
    ///
    /// PD did not answer in time, or a region has no available replica.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn locate_range(&self, range: impl Into<KeyRange>) -> Result<Vec<Region>> {
        self.locate_all(vec![range.into()]).await
    }

    /// The regions that hold the keys of some ranges, in order, each once. Those that are not cached are looked up
    /// together (client-go: `BatchLocateKeyRanges`).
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

    /// The region with this id, from the cache if it is there. `None` if there is none, or if it is outside of the
    /// client's keyspace (client-go: `LocateRegionByID`).
    ///
    /// ```
    /// # async fn example(regions: tikv_core::Regions) -> tikv_core::Result<()> {
    /// let cached = regions.locate("user/7").await?;
    /// // The next look-up asks PD.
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
    /// PD did not answer in time, or the region has no available replica.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn locate_id(&self, id: u64) -> Result<Option<Region>> {
        self.find(id).await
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
    /// PD did not answer in time.
    ///
    /// # Dropping the future
    ///
    /// Keeps what is loaded by then.
    pub async fn warm_up(&self, range: impl Into<KeyRange>) -> Result<usize> {
        self.load(range.into()).await
    }

    /// Removes a region from the cache, unless another version of it is there by now. The next request for
    /// its keys asks PD. The client does this by itself when a store refuses a request.
    /// (client-go: `InvalidateCachedRegion`)
    pub fn invalidate(&self, region: &Region) {
        let now = self.driver.now();
        self.cluster.regions.invalidate(region.ver_id(), now);
    }

    /// Every store that has not been removed from the cluster, by id (client-go: `GetAllStores`). PD is
    /// asked each time.
    ///
    /// # Errors
    ///
    /// PD did not answer in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn stores(&self) -> Result<Vec<Store>> {
        self.list_stores().await
    }

    /// Splits regions so that each of these keys begins one. See [`Split`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let split = client.regions().split_at(["t7/", "t8/"]).group("t7");
    /// let new_regions = split.wait(Duration::from_secs(60)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn split_at<K: Into<Key>>(&self, keys: impl IntoIterator<Item = K>) -> Split {
        Split::new(self.clone(), keys.into_iter().map(Into::into).collect())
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
    /// PD did not answer in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn is_scattering(&self, region: u64) -> Result<bool> {
        self.scatters(region).await
    }

    /// Runs a task on each part of a range, several at once; a part is a number of whole regions. See
    /// [`RangeTask`].
    ///
    /// ```
    /// # async fn example(client: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// let regions = client.regions();
    /// let delete = regions.for_each("log/".."log0", |part| client.delete_range(part));
    /// let count = delete.concurrency(4).regions_per_task(16).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn for_each<'t, F, Fut>(&self, range: impl Into<KeyRange>, task: F) -> RangeTask<'t>
    where
        F: Fn(KeyRange) -> Fut + Send + Sync + 't,
        Fut: Future<Output = Result<()>> + Send + 't,
    {
        let task = move |part| -> BoxFuture<'t, Result<()>> { boxed(task(part)) };
        RangeTask::new(self.clone(), range.into(), Box::new(task))
    }
}

/// The calls themselves, without type parameters: compiled once.
impl Regions {
    /// Begins a call.
    pub(crate) fn io(&self, label: &'static str) -> Result<Io<'_>> {
        self.check_open()?;
        Ok(Io::new(&self.driver, label))
    }

    /// Begins a part of a call.
    pub(crate) fn unmeasured_io(&self, label: &'static str) -> Result<Io<'_>> {
        self.check_open()?;
        Ok(Io::unmeasured(&self.driver, label))
    }

    /// Whether the client can still be used.
    pub(crate) fn check_open(&self) -> Result<()> {
        match self.cluster.background.is_closed() {
            true => Err(Error::Closed),
            false => Ok(()),
        }
    }

    fn locate_key(&self, key: Key) -> BoxFuture<'_, Result<Region>> {
        boxed(async move {
            let io = self.io("locate")?;
            let mut call = Call::new(&io, &self.call_options, budget::LOCATE_MS);
            let regions = &self.cluster.regions;
            let region = regions.locate_with_buckets(&mut call, &key).await?;
            Ok(Region::of(&region))
        })
    }

    fn find(&self, id: u64) -> BoxFuture<'_, Result<Option<Region>>> {
        boxed(async move {
            let io = self.io("locate")?;
            let mut call = Call::new(&io, &self.call_options, budget::LOCATE_MS);
            let found = self.cluster.regions.locate_id(&mut call, id).await?;
            Ok(found.as_deref().map(Region::of))
        })
    }

    fn locate_all(&self, ranges: Vec<KeyRange>) -> BoxFuture<'_, Result<Vec<Region>>> {
        boxed(async move {
            let io = self.io("locate_range")?;
            let mut call = Call::new(&io, &self.call_options, budget::LOCATE_MS);
            let regions = self
                .cluster
                .regions
                .locate_ranges(&mut call, &in_order(ranges)?)
                .await?;
            Ok(regions.iter().map(|region| Region::of(region)).collect())
        })
    }

    fn load(&self, range: KeyRange) -> BoxFuture<'_, Result<usize>> {
        boxed(async move {
            let io = self.io("warm_up")?;
            let mut call = Call::new(&io, &self.call_options, budget::LOCATE_MS);
            Ok(self.cluster.regions.cover(&mut call, &[range]).await?.len())
        })
    }

    fn list_stores(&self) -> BoxFuture<'_, Result<Vec<Store>>> {
        boxed(async move {
            let io = self.io("stores")?;
            let mut call = Call::new(&io, &self.call_options, budget::LOCATE_MS);
            let stores = &self.cluster.stores;
            let mut ids: Vec<u64> = stores
                .list(&mut call)
                .await?
                .iter()
                .map(|it| it.id)
                .collect();
            ids.sort_unstable();
            let known = ids.into_iter().filter_map(|id| stores.table.get(id));
            Ok(known.map(|store| Store::of(&store)).collect())
        })
    }

    fn scatters(&self, region: u64) -> BoxFuture<'_, Result<bool>> {
        boxed(async move {
            let io = self.io("is_scattering")?;
            let mut call = Call::new(&io, &self.call_options, budget::LOCATE_MS);
            self.cluster.pd.is_scattering(&mut call, region).await
        })
    }
}

impl Region {
    fn of(region: &routing::CachedRegion) -> Self {
        let RegionVerId { id, conf_ver, ver } = region.ver_id();
        let leads = region.has_leader().then(|| region.leader_index());
        let leader = leads.and_then(|place| region.peers().get(place));
        let peers = region.peers().iter().map(|peer| &peer.peer);
        let (range, buckets) = (region.range().clone(), region.buckets());
        Region {
            id,
            epoch: RegionEpoch {
                version: ver,
                conf_version: conf_ver,
            },
            leader: leader.map(|leader| Peer::of(&leader.peer)),
            peers: peers.chain(region.other_peers()).map(Peer::of).collect(),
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
    fn of(peer: &metapb::Peer) -> Self {
        Peer {
            id: peer.id,
            store: peer.store_id,
            is_learner: peer.role() == metapb::PeerRole::Learner,
        }
    }
}

impl Store {
    fn of(store: &store::StoreEntry) -> Self {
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
        }
    }
}

impl fmt::Debug for Regions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Regions").finish_non_exhaustive()
    }
}
