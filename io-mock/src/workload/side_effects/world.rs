//! The cluster of an episode, and the calls of its clients.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::driver::Instant;
use tikv_core::{
    KeyRange, ProtocolConfig, RawClient, ReplicaRead, Result, TransactionClient, codec,
};
use tikv_proto::metapb::PeerRole;

use crate::address_book::Node;
use crate::cluster::types::StoreId;
use crate::sim::state::faults::state::Sickness;
use crate::sim::state::transport::network::Zones;
use crate::sim::{ClientId, Sim, SimRng};

/// The store in the zone of the clients.
pub(super) const NEAR_STORE: StoreId = 1;
/// The size of the value at the first key of each region. TiKV splits regions at existing keys.
const FIRST_VALUE_BYTES: usize = 2_000;
/// The age of a stale read.
const STALENESS: Duration = Duration::from_secs(5);

/// A key in the region with this index.
pub(super) fn key(region: usize, suffix: impl Display) -> String {
    format!("key/{region:04}/{suffix}")
}

pub(super) fn millis(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// The shape of a cluster. The stores are in three zones in turn. They lead the regions in turn,
/// and a region has its followers on the next two stores.
#[derive(Clone, Copy, Debug)]
pub(super) struct World {
    pub(super) stores: u64,
    pub(super) regions: usize,
    /// The time of a message from one zone to another.
    pub(super) distance: Duration,
    /// The zone of PD's leader.
    pub(super) pd_zone: u64,
    pub(super) is_raw: bool,
}

impl World {
    /// Three stores with two regions each.
    pub(super) fn draw(rng: &mut SimRng) -> Self {
        World {
            stores: 3,
            regions: 6,
            distance: millis([0, 5, 30, 50, 100][rng.index(5)]),
            pd_zone: rng.below(3),
            is_raw: rng.below(6) == 0,
        }
    }

    /// The leader of a region in a cluster of three stores. Further stores have arbitrary ids.
    pub(super) fn leader_of(self, region: usize) -> StoreId {
        region as u64 % self.stores + 1
    }

    pub(super) async fn build(self, sim: &Sim) -> Result<()> {
        sim.log(|| format!("{self:?}"));
        self.create_regions(sim);
        {
            let mut state = sim.shared.lock();
            let stores = state.cluster.store_ids().map(Node::Store).zip(0..);
            let members = (0..3).map(Node::Pd).zip(self.pd_zone..);
            let of_nodes = stores.chain(members).map(|(node, turn)| (node, turn % 3));
            state.network.zones = Zones {
                distance: self.distance,
                of_nodes: of_nodes.collect(),
            };
            state.refresh_addresses();
            let regions: Vec<_> = state.cluster.regions().ids().collect();
            state.after_region_change(&regions);
        }
        let first_keys = (0..self.regions).map(|region| key(region, ""));
        let pairs = first_keys.map(|key| (key, vec![7; FIRST_VALUE_BYTES]));
        match Client::connect(sim, self).await?.handle {
            Handle::Raw(client) => client.batch_put(pairs).await?,
            Handle::Transactional(_) => pairs.for_each(|(key, it)| sim.cluster().put(key, it)),
        }
        Ok(())
    }

    fn create_regions(self, sim: &Sim) {
        let bound = |region| {
            let start = key(region, "");
            if self.is_raw {
                return Bytes::from(start);
            }
            codec::encode(start.as_bytes())
        };
        let bounds: Vec<Bytes> = (1..self.regions).map(bound).collect();
        sim.with_cluster(|cluster, now_ms| {
            let only = cluster.regions().ids().next();
            cluster.split(now_ms, only.expect("a cluster has a region"), &bounds);
            for _ in 3..self.stores {
                cluster.add_store(now_ms);
            }
            let all_stores = Vec::from_iter(cluster.store_ids());
            for (index, store) in all_stores.iter().enumerate() {
                cluster.label_store(*store, "zone", &(index % 3).to_string());
            }
            let regions = cluster.regions().starting_at(b"");
            let ids: Vec<_> = regions.map(|region| region.meta.id).collect();
            for (index, id) in ids.into_iter().enumerate() {
                let stores = [0, 1, 2].map(|step| all_stores[(index + step) % all_stores.len()]);
                for store in stores {
                    cluster.add_peer(now_ms, id, store, PeerRole::Voter);
                }
                assert!(cluster.transfer_leader(now_ms, id, stores[0]));
                for store in (1..=3).filter(|store| !stores.contains(store)) {
                    cluster.remove_peer(now_ms, id, store);
                }
            }
        });
    }
}

/// Advances the safe timestamps of the regions once a second, as TiKV does. That needs a leader that
/// can confirm its leadership.
pub(super) async fn advance_safe_timestamps(sim: Sim, until: Instant) {
    while sim.now() < until {
        let sick_servers = sim.shared.lock().faults.sick_servers.clone();
        let confirms =
            |store| sick_servers.get(&Node::Store(store)) != Some(&Sickness::NoReadIndex);
        sim.with_cluster(|cluster, now_ms| {
            let regions = cluster.regions().iter();
            let regions = regions.filter(|region| region.leader.is_some_and(confirms));
            for region in Vec::from_iter(regions.map(|region| region.meta.id)) {
                cluster.advance_safe_ts(now_ms, region);
            }
        });
        sim.sleep(Duration::from_secs(1)).await;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Get,
    Scan,
    Put,
    /// A read of the present that prefers the replica in this zone.
    ReplicaGet(&'static str),
    /// A stale read that prefers the clients' zone.
    StaleGet,
    PreferLeaderGet,
}

impl Operation {
    /// The operations that a raw client has, too.
    const OF_LEADER: &[Operation] = &[Self::Get, Self::Scan, Self::Put];
    const OF_ANY_REPLICA: &[Operation] = &[
        Self::ReplicaGet("0"),
        Self::StaleGet,
        Self::StaleGet,
        Self::PreferLeaderGet,
    ];

    pub(super) fn draw(rng: &mut SimRng, world: World, region: usize) -> Self {
        if world.is_raw || rng.below(3) == 0 {
            return Self::of_leader(rng);
        }
        let is_leader_far = world.leader_of(region) != NEAR_STORE && !world.distance.is_zero();
        match Self::OF_ANY_REPLICA[rng.index(Self::OF_ANY_REPLICA.len())] {
            // A distant store counts as slow beside a near one, so these reads would change their
            // route even without a fault.
            Self::PreferLeaderGet if is_leader_far => Self::StaleGet,
            operation => operation,
        }
    }

    pub(super) fn needs_leader(self) -> bool {
        Self::OF_LEADER.contains(&self)
    }

    pub(super) fn of_leader(rng: &mut SimRng) -> Self {
        Self::OF_LEADER[rng.index(Self::OF_LEADER.len())]
    }
}

/// Repeats one operation in one region.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    pub(super) operation: Operation,
    pub(super) region: usize,
    /// The longest time of a call.
    pub(super) limit: Duration,
    /// Whether the caller drops the future at the limit, instead of setting a timeout.
    pub(super) drops: bool,
}

impl Caller {
    pub(super) fn patient(operation: Operation, region: usize) -> Self {
        Caller {
            operation,
            region,
            limit: Duration::from_secs(30),
            drops: false,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct CallRecord {
    pub(super) caller: Caller,
    pub(super) began: Instant,
    pub(super) took: Duration,
    /// `None` if the caller has dropped it.
    pub(super) result: Option<Result<()>>,
}

impl CallRecord {
    pub(super) fn is_ok(&self) -> bool {
        self.result == Some(Ok(()))
    }
}

/// A client with the default options.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) id: ClientId,
    sim: Sim,
    handle: Handle,
}

#[derive(Clone)]
enum Handle {
    Transactional(TransactionClient),
    Raw(RawClient),
}

impl Client {
    pub(super) async fn connect(sim: &Sim, world: World) -> Result<Self> {
        let driver = sim.driver();
        let id = driver.client_id();
        let driver = sim.share(&driver);
        let pd = sim.pd_endpoints();
        let config = ProtocolConfig::default();
        let handle = if world.is_raw {
            Handle::Raw(RawClient::connect_on(driver, pd, config).await?)
        } else {
            Handle::Transactional(TransactionClient::connect_on(driver, pd, config).await?)
        };
        let sim = sim.clone();
        Ok(Client { id, sim, handle })
    }

    /// Connects a client, and reads from each region. So it has a connection to each leader.
    pub(super) async fn warm(sim: &Sim, world: World) -> Result<Self> {
        let client = Client::connect(sim, world).await?;
        let keys = (0..world.regions).map(|region| key(region, "absent"));
        match &client.handle {
            Handle::Raw(raw) => drop(raw.batch_get(keys).await?),
            Handle::Transactional(txn) => drop(txn.snapshot().await?.batch_get(keys).await?),
        }
        Ok(client)
    }

    /// Makes a call. Its key is derived from the time, so that it meets no lock of a failed call.
    pub(super) async fn call(&self, caller: Caller) -> CallRecord {
        let began = self.sim.now();
        let key = key(caller.region, format!("{}/{}", self.id, began.as_nanos()));
        let patience = Duration::from_secs(100);
        let (timeout, dropped_after) = if caller.drops {
            (patience, caller.limit)
        } else {
            (caller.limit, patience)
        };
        let call = async {
            match &self.handle {
                Handle::Raw(it) => raw_call(it.with_timeout(timeout), caller.operation, key).await,
                Handle::Transactional(it) => {
                    transactional_call(it.with_timeout(timeout), caller.operation, key).await
                }
            }
        };
        CallRecord {
            result: self.sim.within(dropped_after, call).await,
            took: self.sim.now().since(began),
            caller,
            began,
        }
    }

    /// Makes one call after the other, with a delay between them.
    pub(super) async fn repeat(
        self,
        caller: Caller,
        delay: Duration,
        until: Instant,
    ) -> Vec<CallRecord> {
        let mut calls = Vec::new();
        while self.sim.now() < until {
            calls.push(self.call(caller).await);
            self.sim.sleep(delay).await;
        }
        calls
    }
}

async fn transactional_call(
    client: TransactionClient,
    operation: Operation,
    key: String,
) -> Result<()> {
    let snapshot = match operation {
        Operation::Put => return client.put(key, "0").await.map(drop),
        Operation::Scan => {
            let scan = client.snapshot().await?.scan(KeyRange::prefix(key));
            return scan.into_vec().await.map(drop);
        }
        Operation::Get => client.snapshot().await?,
        Operation::ReplicaGet(zone) => {
            let snapshot = client.snapshot().await?.with_labels([("zone", zone)]);
            snapshot.with_replica_read(ReplicaRead::Mixed)
        }
        Operation::StaleGet => {
            let snapshot = client.stale_snapshot(STALENESS).await?;
            snapshot.with_labels([("zone", "0")])
        }
        Operation::PreferLeaderGet => {
            let snapshot = client.snapshot().await?;
            snapshot.with_replica_read(ReplicaRead::PreferLeader)
        }
    };
    snapshot.get(key).await.map(drop)
}

async fn raw_call(client: RawClient, operation: Operation, key: String) -> Result<()> {
    match operation {
        Operation::Get => client.get(key).await.map(drop),
        Operation::Scan => {
            let scan = client.scan(KeyRange::prefix(key));
            scan.into_vec().await.map(drop)
        }
        Operation::Put => client.put(key, "0").await,
        _ => unreachable!("a raw client has no {operation:?}"),
    }
}
