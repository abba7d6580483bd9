//! The status of a cluster, for people and scripts.

use std::collections::BTreeMap;

use serde::Serialize;

use super::json_key::JsonKey;
use crate::cluster::region::Region;
use crate::cluster::types::{RegionId, StoreId};
use crate::cluster::{ClusterState, key};
use crate::server::GrpcCluster;

/// The status of a cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The status of PD.
    pub pd: PdStatus,
    /// The stores.
    pub stores: Vec<StoreStatus>,
    /// The regions, ordered by key.
    pub regions: Vec<RegionStatus>,
    /// The keyspaces.
    pub keyspaces: Vec<KeyspaceStatus>,
}

/// The status of PD.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct PdStatus {
    /// Its members.
    pub members: Vec<MemberStatus>,
    /// The leader, counted from 0.
    pub leader: Option<usize>,
    /// A new timestamp.
    pub timestamp: u64,
    /// The transaction safe point.
    pub txn_safe_point: u64,
    /// The GC safe point.
    pub gc_safe_point: u64,
}

/// The status of a PD member.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Its name.
    pub name: String,
    /// Its client URLs.
    pub urls: Vec<String>,
    /// The version that it runs: a release, or `master`.
    pub version: String,
}

/// The status of a store.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct StoreStatus {
    /// Its id.
    pub id: StoreId,
    /// Its address.
    pub address: String,
    /// Whether it is running.
    pub up: bool,
    /// `Up`, `Offline` or `Tombstone`.
    pub state: &'static str,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Number of regions it leads.
    pub leads: usize,
    /// Whether it is paused, and handles no requests.
    pub paused: bool,
    /// The delay of every request.
    pub delay_ms: u64,
    /// Number of responses that will be dropped.
    pub replies_to_drop: u64,
    /// The version that it runs: a release, or `master`.
    pub version: String,
}

/// The status of a region.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct RegionStatus {
    /// Its id.
    pub id: RegionId,
    /// Its first key: the key of a transaction if it is encoded like one, otherwise a raw key.
    pub start: JsonKey,
    /// Its exclusive end key; empty if there is no upper bound.
    pub end: JsonKey,
    /// The store of the leader.
    pub leader: Option<StoreId>,
    /// The stores of its peers.
    pub stores: Vec<StoreId>,
    /// The stores of lagging peers, with the number of log entries that each has not applied.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub lagging: BTreeMap<StoreId, u64>,
    /// The version of its epoch, which rises with every change of the range.
    pub version: u64,
    /// The configuration version of its epoch, which rises with every change of the peers.
    pub conf_ver: u64,
}

/// The status of a keyspace.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct KeyspaceStatus {
    /// Its id.
    pub id: u32,
    /// Its name.
    pub name: String,
    /// `ENABLED`, `DISABLED`, `ARCHIVED` or `TOMBSTONE`.
    pub state: &'static str,
}

impl ClusterStatus {
    pub(super) fn of(served: &GrpcCluster) -> Self {
        let mut state = served.with(|cluster, now_ms| ClusterStatus {
            pd: PdStatus {
                members: members(cluster),
                leader: cluster.pd().leader(),
                timestamp: cluster.pd_mut().next_tso(now_ms),
                txn_safe_point: cluster.pd().gc().txn_safe_point,
                gc_safe_point: cluster.pd().gc().gc_safe_point,
            },
            stores: stores(cluster),
            regions: regions(cluster),
            keyspaces: cluster
                .pd()
                .keyspaces()
                .map(|(id, meta)| KeyspaceStatus {
                    id,
                    name: meta.name.clone(),
                    state: meta.state().as_str_name(),
                })
                .collect(),
        });
        for store in &mut state.stores {
            let condition = served.store_faults(store.id);
            store.paused = condition.paused;
            store.delay_ms = u64::try_from(condition.delay.as_millis()).unwrap_or(u64::MAX);
            store.replies_to_drop = condition.replies_to_drop;
        }
        state
    }
}

fn members(cluster: &ClusterState) -> Vec<MemberStatus> {
    let members = cluster.pd().members().iter();
    members
        .enumerate()
        .map(|(index, member)| MemberStatus {
            version: cluster.pd().member_version(index).to_string(),
            name: member.name.clone(),
            urls: member.client_urls.clone(),
        })
        .collect()
}

fn stores(cluster: &ClusterState) -> Vec<StoreStatus> {
    let mut leads: BTreeMap<StoreId, usize> = BTreeMap::new();
    for leader in cluster.regions().iter().filter_map(|region| region.leader) {
        *leads.entry(leader).or_default() += 1;
    }
    let stores = cluster.store_ids().filter_map(|id| cluster.store(id));
    stores
        .map(|store| StoreStatus {
            id: store.meta.id,
            address: store.meta.address.clone(),
            up: store.up,
            state: store.meta.state().as_str_name(),
            labels: store
                .meta
                .labels
                .iter()
                .map(|label| (label.key.clone(), label.value.clone()))
                .collect(),
            leads: leads.get(&store.meta.id).copied().unwrap_or_default(),
            paused: false,
            delay_ms: 0,
            replies_to_drop: 0,
            version: cluster.store_version(store.meta.id).to_string(),
        })
        .collect()
}

fn regions(cluster: &ClusterState) -> Vec<RegionStatus> {
    let mut lagging: BTreeMap<RegionId, BTreeMap<StoreId, u64>> = BTreeMap::new();
    for (id, store, entries) in cluster.lagging_peers() {
        lagging.entry(id).or_default().insert(store, entries);
    }
    let regions = cluster.regions().iter();
    let described = regions.map(|it| RegionStatus {
        lagging: lagging.remove(&it.meta.id).unwrap_or_default(),
        ..region(it)
    });
    described.collect()
}

fn region(region: &Region) -> RegionStatus {
    let text = |bound: &bytes::Bytes| match key::decode(bound) {
        Some(user) => JsonKey::of(&user),
        None => JsonKey::of(bound),
    };
    let epoch = region.epoch();
    RegionStatus {
        id: region.meta.id,
        start: text(&region.meta.start_key),
        end: text(&region.meta.end_key),
        leader: region.leader,
        stores: region.meta.peers.iter().map(|peer| peer.store_id).collect(),
        lagging: BTreeMap::new(),
        version: epoch.version,
        conf_ver: epoch.conf_ver,
    }
}
