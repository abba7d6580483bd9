//! PD and the stores as plain data that a test edits. Stores serve every read unless told
//! otherwise.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tikv_proto::{errorpb, kvrpcpb, metapb, pdpb};

use super::peer;
use crate::base::{TransportError, codec, grpc_code};
use crate::driver::Endpoint;
use crate::driver::test_driver::one_region;
use crate::wire::{Command, HealthCheckResponse, Response, ServingStatus};

/// The address of PD's follower.
pub(super) const FOLLOWER: &str = "pd:2";

#[derive(Default)]
pub(super) struct Servers {
    /// In the order of their keys. Ids count from 1, in the order of the splits.
    pub(super) regions: Vec<PdEntry>,
    last_region: u64,
    pub(super) stores: BTreeMap<u64, metapb::Store>,
    /// The stores to which no connection can be made.
    pub(super) stopped: BTreeSet<u64>,
    /// The stores that know of no leader.
    pub(super) hibernating: BTreeSet<u64>,
    /// The failures of the next reads that reach a store.
    pub(super) faults: VecDeque<Fault>,
    /// The names of requests that PD does not implement.
    pub(super) unimplemented: Vec<&'static str>,
    pub(super) follower_refuses: bool,
    /// The time that a response is under way. It has the state at the time of the request.
    pub(super) delay: Duration,
    /// The store of each read.
    pub(super) attempts: Vec<u64>,
    /// The address of each request for regions.
    pub(super) lookups: Vec<String>,
}

/// A region as PD has it.
#[derive(Clone, Default)]
pub(super) struct PdEntry {
    pub(super) meta: metapb::Region,
    /// The leader's store.
    pub(super) leader: Option<u64>,
    /// The stores of the peers that are down.
    pub(super) down: Vec<u64>,
    buckets: Option<metapb::Buckets>,
}

pub(super) enum Fault {
    /// The request fails, although the store passes health checks.
    Transport,
    Region(Box<errorpb::Error>),
}

impl Fault {
    pub(super) fn region(set: impl FnOnce(&mut errorpb::Error)) -> Self {
        let mut error = Box::<errorpb::Error>::default();
        set(&mut error);
        Fault::Region(error)
    }

    /// The refusal of a peer of region 1, with the store of the leader if it knows one.
    pub(super) fn not_leader(store: Option<u64>) -> Self {
        Fault::region(|error| {
            error.not_leader.get_or_insert_default().leader = store.map(|store| peer(1, store));
        })
    }
}

/// A bound as PD has it.
pub(super) fn encoded(key: &str) -> Bytes {
    match key {
        "" => Bytes::new(),
        key => codec::encode(key.as_bytes()),
    }
}

impl Servers {
    /// Region 1 on the stores from 1 to `stores`, led by the first.
    pub(super) fn new(stores: u64) -> Self {
        let mut first = PdEntry::default();
        first.meta.id = 1;
        first.leader = Some(1);
        first.epoch().version = 1;
        let mut servers = Servers {
            regions: vec![first],
            last_region: 1,
            ..Servers::default()
        };
        (1..=stores).for_each(|id| servers.add_store(id));
        servers
    }

    /// Adds a store with a peer of every region.
    pub(super) fn add_store(&mut self, id: u64) {
        let store = metapb::Store {
            id,
            address: format!("store:{id}"),
            version: "9.0.0".into(),
            ..Default::default()
        };
        self.stores.insert(id, store);
        for region in &mut self.regions {
            region.meta.peers.push(peer(region.meta.id, id));
            region.epoch().conf_ver += 1;
        }
    }

    pub(super) fn store(&mut self, id: u64) -> &mut metapb::Store {
        self.stores.get_mut(&id).unwrap()
    }

    pub(super) fn label(&mut self, store: u64, key: &str, value: &str) {
        let key = key.into();
        let value = value.into();
        let labels = &mut self.store(store).labels;
        labels.push(metapb::StoreLabel { key, value });
    }

    pub(super) fn region(&mut self, id: u64) -> &mut PdEntry {
        let mut regions = self.regions.iter_mut();
        regions.find(|region| region.meta.id == id).unwrap()
    }

    /// Splits at each key. The right part is the new region.
    pub(super) fn split(&mut self, keys: &str) {
        for key in keys.split_whitespace() {
            self.split_at_bound(encoded(key));
        }
    }

    pub(super) fn split_at_bound(&mut self, bound: Bytes) {
        let index = self.index_of(&bound);
        self.last_region += 1;
        let left = &mut self.regions[index];
        left.epoch().version += 1;
        let mut right = left.clone();
        left.meta.end_key = bound.clone();
        right.meta.id = self.last_region;
        right.meta.start_key = bound;
        for own in &mut right.meta.peers {
            *own = peer(self.last_region, own.store_id);
        }
        self.regions.insert(index + 1, right);
    }

    /// Merges the region after this one into it.
    pub(super) fn merge_next(&mut self, id: u64) {
        let index = self.regions.iter().position(|it| it.meta.id == id).unwrap();
        let mut right = self.regions.remove(index + 1);
        let left = &mut self.regions[index];
        left.epoch().version = left.epoch().version.max(right.epoch().version) + 1;
        left.meta.end_key = right.meta.end_key;
    }

    /// Sets the buckets of region 1.
    pub(super) fn set_buckets(&mut self, version: u64, keys: &[&str]) {
        self.region(1).buckets = Some(metapb::Buckets {
            region_id: 1,
            version,
            keys: keys.iter().map(|key| encoded(key)).collect(),
            ..Default::default()
        });
    }

    pub(super) fn respond(
        &mut self,
        to: &Endpoint,
        command: &Command,
    ) -> Result<Response, TransportError> {
        if let Some(store) = to.store_id() {
            return self.respond_as_store(store, to, command);
        }
        if matches!(
            command,
            Command::GetRegionById(_) | Command::BatchScanRegions(_)
        ) {
            self.lookups.push(to.address().to_string());
            if self.follower_refuses && to.address().ends_with(FOLLOWER) {
                return Err(status(to, grpc_code::UNAVAILABLE));
            }
        }
        if self.unimplemented.contains(&command.label()) {
            return Err(status(to, grpc_code::UNIMPLEMENTED));
        }
        Ok(match command {
            Command::GetRegionById(request) => {
                Response::GetRegionById(self.by_id(request.region_id))
            }
            Command::BatchScanRegions(request) => Response::BatchScanRegions(self.scan(request)),
            Command::GetStore(request) => Response::GetStore(pdpb::GetStoreResponse {
                store: self.stores.get(&request.store_id).cloned().map(Box::new),
                ..Default::default()
            }),
            Command::GetAllStores(_) => {
                let stores = self.stores.values();
                let stores = stores.filter(|it| it.state() != metapb::StoreState::Tombstone);
                Response::GetAllStores(pdpb::GetAllStoresResponse {
                    stores: stores.cloned().collect(),
                    ..Default::default()
                })
            }
            other => {
                let mut response = one_region(other);
                if let Response::GetMembers(response) = &mut response {
                    response.members.push(pdpb::Member {
                        client_urls: vec![format!("http://{FOLLOWER}")],
                        ..Default::default()
                    });
                }
                response
            }
        })
    }

    fn respond_as_store(
        &mut self,
        store: u64,
        to: &Endpoint,
        command: &Command,
    ) -> Result<Response, TransportError> {
        if let Command::Get(_) = command {
            self.attempts.push(store);
        }
        let listens = |it: &metapb::Store| *it.address == **to.address();
        if self.stopped.contains(&store) || !self.stores.get(&store).is_some_and(listens) {
            return Err(TransportError::Connect {
                address: to.address().clone(),
                message: "connection refused".into(),
            });
        }
        match command {
            Command::HealthCheck(_) => Ok(Response::HealthCheck(HealthCheckResponse {
                status: ServingStatus::Serving.into(),
            })),
            Command::Get(_) => {
                let hibernates = self.hibernating.contains(&store);
                let fault = hibernates.then(|| Fault::not_leader(None));
                let region_error = match fault.or_else(|| self.faults.pop_front()) {
                    Some(Fault::Transport) => return Err(status(to, grpc_code::UNAVAILABLE)),
                    Some(Fault::Region(error)) => Some(error),
                    None => None,
                };
                Ok(Response::Get(kvrpcpb::GetResponse {
                    region_error,
                    ..Default::default()
                }))
            }
            _ => Err(status(to, grpc_code::UNIMPLEMENTED)),
        }
    }

    fn index_of(&self, bound: &Bytes) -> usize {
        let regions = &self.regions;
        regions.partition_point(|region| region.meta.start_key <= bound) - 1
    }

    fn by_id(&self, id: u64) -> pdpb::GetRegionResponse {
        let found = self.regions.iter().find(|region| region.meta.id == id);
        let found = found.map(PdEntry::to_message).unwrap_or_default();
        pdpb::GetRegionResponse {
            region: found.region,
            leader: found.leader,
            down_peers: found.down_peers,
            ..Default::default()
        }
    }

    fn scan(&self, request: &pdpb::BatchScanRegionsRequest) -> pdpb::BatchScanRegionsResponse {
        let is_before = |start: &Bytes, end: &Bytes| end.is_empty() || start < end;
        let is_asked = |region: &&PdEntry| {
            request.ranges.iter().any(|range| {
                is_before(&range.start_key, &region.meta.end_key)
                    && is_before(&region.meta.start_key, &range.end_key)
            })
        };
        let found = self.regions.iter().filter(is_asked);
        let limit = usize::try_from(request.limit).ok().filter(|it| *it > 0);
        let found = found
            .take(limit.unwrap_or(usize::MAX))
            .map(|region| pdpb::Region {
                buckets: region
                    .buckets
                    .clone()
                    .filter(|_| request.need_buckets)
                    .map(Box::new),
                ..region.to_message()
            });
        pdpb::BatchScanRegionsResponse {
            regions: found.collect(),
            ..Default::default()
        }
    }
}

impl PdEntry {
    pub(super) fn epoch(&mut self) -> &mut metapb::RegionEpoch {
        self.meta.region_epoch.get_or_insert_default()
    }

    fn to_message(&self) -> pdpb::Region {
        let on = |store: u64| peer(self.meta.id, store);
        let down = |store: &u64| pdpb::PeerStats {
            peer: Some(on(*store)),
            ..Default::default()
        };
        pdpb::Region {
            region: Some(Box::new(self.meta.clone())),
            leader: self.leader.map(on),
            down_peers: self.down.iter().map(down).collect(),
            ..Default::default()
        }
    }
}

fn status(to: &Endpoint, code: u32) -> TransportError {
    TransportError::Status {
        address: to.address().clone(),
        code,
        message: "refused".into(),
    }
}
