//! The caches of a whole client, whose PD and stores a test controls. (client-go:
//! `region_cache_test.go`)
//!
//! | file | contents |
//! |---|---|
//! | `servers` | PD and the stores |
//! | `driver` | virtual time |
//! | `lookups` | finding regions by key, id and range |
//! | `reloads` | expiry, late responses and buckets |
//! | `replicas` | the stores that reads go to, also after failures |
//! | `requests` | the attempts and backoffs of single requests |
//! | `stores` | the state of stores |

mod driver;
mod lookups;
mod reloads;
mod replicas;
mod requests;
mod servers;
mod stores;

use std::collections::BTreeSet;
use std::ops::DerefMut;
use std::task::Poll;

use tikv_proto::kvrpcpb::GetRequest;

use self::driver::TimedDriver;
use self::servers::{Fault, Servers};
use super::*;
use crate::base::{Error, Mutex, ProtocolConfig, Result, Why};
use crate::call::Call;
use crate::cluster::{Cluster, LookupKey, RegionLoader};
use crate::driver::{Driver, Io};
use crate::{ReplicaRead, TransactionClient};

/// A client and its servers. Each method waits for its result.
struct World {
    driver: Arc<TimedDriver>,
    client: TransactionClient,
    cluster: Arc<Cluster>,
}

impl World {
    /// One region on so many stores, led by store 1.
    fn new(stores: u64) -> Self {
        World::connect(TimedDriver::new(Servers::new(stores)), |_| {})
    }

    /// Two stores, and regions that are split at these keys.
    fn split_at(keys: &str) -> Self {
        let world = World::new(2);
        world.servers().split(keys);
        world
    }

    fn connect(driver: Arc<TimedDriver>, change: impl FnOnce(&mut ProtocolConfig)) -> Self {
        let mut config = ProtocolConfig::default();
        change(&mut config);
        let client = TransactionClient::connect_on(driver.clone(), "pd:1", config);
        let client = driver.block_on(client).unwrap();
        World {
            cluster: client.regions().handle.cluster.clone(),
            driver,
            client,
        }
    }

    /// Another client of the same servers, with an empty cache.
    fn fresh(&self) -> Self {
        self.fresh_with(|_| {})
    }

    fn fresh_with(&self, change: impl FnOnce(&mut ProtocolConfig)) -> Self {
        World::connect(self.driver.clone(), change)
    }

    fn servers(&self) -> impl DerefMut<Target = Servers> {
        self.driver.servers.lock()
    }

    fn cache(&self) -> &RegionCache {
        self.cluster.regions.cache()
    }

    fn store(&self, id: u64) -> Arc<StoreEntry> {
        self.cluster.stores.table.get_or_add(id)
    }

    fn now(&self) -> Instant {
        self.driver.now()
    }

    /// The number of requests for regions so far.
    fn lookups(&self) -> usize {
        self.servers().lookups.len()
    }

    fn backoffs(&self) -> usize {
        *self.driver.backoffs.lock()
    }

    fn call<T>(&self, act: impl AsyncFnOnce(&Arc<RegionLoader>, &mut Call<'_>) -> T) -> T {
        let driver: Arc<dyn Driver> = self.driver.clone();
        let io = Io::new(&driver, "test");
        let mut call = Call::new(&io, &self.cluster.call_options, 5_000);
        self.driver.block_on(act(&self.cluster.regions, &mut call))
    }

    fn sleep(&self, ms: u64) {
        let until = self.now() + Duration::from_millis(ms);
        self.call(async |_, call| call.io().sleep_until(until, Why::StoreProbe).await);
    }

    /// Starts a future in the background. The result waits for its end.
    fn start<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> impl FnOnce() -> T {
        let slot = Arc::new(Mutex::new(None));
        let filled = slot.clone();
        self.driver.spawn(Box::pin(async move {
            let output = future.await;
            *filled.lock() = Some(output);
        }));
        let ended = std::future::poll_fn(move |_| {
            let output = slot.lock().take();
            output.map_or(Poll::Pending, Poll::Ready)
        });
        || self.driver.block_on(ended)
    }

    fn try_locate(&self, key: &str) -> Result<Arc<CachedRegion>> {
        let key = Key::from(key.as_bytes());
        self.call(async |regions, call| regions.locate(call, LookupKey::At(&key)).await)
    }

    fn locate(&self, key: &str) -> Arc<CachedRegion> {
        self.try_locate(key).unwrap()
    }

    fn locate_end(&self, end: &str) -> Arc<CachedRegion> {
        let end = Key::from(end.as_bytes());
        let at = LookupKey::Before(Some(&end));
        self.call(async |regions, call| regions.locate(call, at).await.unwrap())
    }

    fn locate_id(&self, id: u64) -> Arc<CachedRegion> {
        self.call(async |regions, call| regions.locate_id(call, id).await.unwrap().unwrap())
    }

    /// The regions of ranges, from the cache where it has them.
    fn cover(&self, text: &str) -> Vec<Arc<CachedRegion>> {
        self.call(async |regions, call| regions.cover(call, &ranges(text)).await.unwrap())
    }

    /// Loads the first `limit` regions of a range from PD.
    fn scan(&self, text: &str, limit: usize) -> Vec<Arc<CachedRegion>> {
        let (part, _) = self.call(async |regions, call| {
            let part = regions.first_part(call, range(text), limit);
            part.await.unwrap()
        });
        let cover = self.cache().cover(&[part.range], self.now());
        assert_eq!((cover.regions.len(), cover.holes), (part.regions, vec![]));
        cover.regions
    }

    fn invalidate(&self, region: &CachedRegion) {
        self.cluster.regions.invalidate(region.ver_id(), self.now());
    }

    /// The ids of the usable regions in the cache, which has each by key, by id and by epoch.
    fn cached(&self) -> Vec<u64> {
        let regions = self.cache().cover(&[KeyRange::all()], self.now()).regions;
        for region in &regions {
            let found = self.cache().get(region.ver_id());
            assert!(found.is_some_and(|found| Arc::ptr_eq(&found, region)));
        }
        ids(&regions)
    }

    /// Reads a key, and returns the store of each attempt.
    fn read(&self, key: &'static str, replicas: ReplicaRead) -> Vec<u64> {
        self.attempts(self.get(key).replica_read(replicas)).unwrap()
    }

    fn get(&self, key: &'static str) -> crate::Request<GetRequest> {
        self.client.send(GetRequest::default()).to_key(key)
    }

    fn attempts(&self, request: crate::Request<GetRequest>) -> Result<Vec<u64>> {
        self.servers().attempts.clear();
        self.driver.block_on(request.into_future())?;
        Ok(self.servers().attempts.clone())
    }

    /// All stores to which such requests go.
    fn targets(&self, request: impl Fn() -> crate::Request<GetRequest>) -> Vec<u64> {
        let stores = (0..24).flat_map(|_| self.attempts(request()).unwrap());
        Vec::from_iter(stores.collect::<BTreeSet<u64>>())
    }

    /// The TiFlash stores that the client offers for a cached key, by id.
    fn tiflash_stores(&self, key: &'static str) -> Vec<u64> {
        let regions = self.client.regions();
        let peers = regions.tiflash_peers(&regions.cached(key).unwrap(), |_| true);
        Vec::from_iter(BTreeSet::from_iter(peers.iter().map(|peer| peer.store)))
    }

    /// Checks the stores to which leader reads and follower reads of a key go.
    #[track_caller]
    fn assert_roles(&self, key: &'static str, leader: u64, followers: &[u64]) {
        assert_eq!(self.read(key, ReplicaRead::Leader), [leader]);
        let read = || self.get(key).replica_read(ReplicaRead::Follower);
        assert_eq!(self.targets(read), followers);
    }
}

/// A range that is written `a-b`; an empty end is no end.
fn range(text: &str) -> KeyRange {
    let (start, end) = text.split_once('-').unwrap();
    let end = Some(Key::from(end.as_bytes())).filter(|end| !end.is_empty());
    KeyRange::new(start.as_bytes(), end)
}

fn ranges(text: &str) -> Vec<KeyRange> {
    text.split_whitespace().map(range).collect()
}

fn ids(regions: &[Arc<CachedRegion>]) -> Vec<u64> {
    regions.iter().map(|region| region.id()).collect()
}

fn leader(region: &CachedRegion) -> Option<metapb::Peer> {
    let leads = region.has_leader().then(|| region.leader_index());
    leads.map(|index| region.peers()[index].peer)
}

fn stores_of(region: &CachedRegion) -> Vec<u64> {
    region.peers().iter().map(|peer| peer.store.id()).collect()
}

fn label(key: &str, value: &str) -> Label {
    let key = key.into();
    let value = value.into();
    Label { key, value }
}
