//! PD's information about stores, with their last heartbeats. Clients ignore a store without a
//! heartbeat for 20 seconds.

use tikv_proto::metapb;
use tikv_proto::pdpb::{
    ErrorType, GetAllStoresRequest, GetAllStoresResponse, GetStoreRequest, GetStoreResponse,
};

use crate::cluster::error::GrpcError;
use crate::cluster::store::Store;
use crate::cluster::{ClusterState, Config};

/// A time in PD's format.
fn nanoseconds(ms: u64) -> i64 {
    i64::try_from(ms).map_or(i64::MAX, |ms| ms.saturating_mul(1_000_000))
}

/// The metadata of a store. If it is up, its last heartbeat is the present time. The cluster only
/// records the time when a store stops.
fn described(now_ms: u64, store: &Store, config: &Config) -> metapb::Store {
    let mut meta = store.meta.clone();
    // Without this label, clients do not send the request: it would crash TiKV.
    if config.coprocessor_plugin.is_some() {
        meta.labels.push(metapb::StoreLabel {
            key: "batch-coprocessor".into(),
            value: "true".into(),
        });
    }
    if store.up {
        meta.last_heartbeat = nanoseconds(now_ms);
    }
    meta
}

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Records the time of the last heartbeat for stores that have stopped since the last call.
    pub(crate) fn note_last_heartbeats(&mut self, now_ms: u64) {
        let stores = self.stores.values_mut().filter(|store| !store.up);
        for store in stores.filter(|store| store.meta.last_heartbeat == 0) {
            store.meta.last_heartbeat = nanoseconds(now_ms);
        }
    }

    /// A store, also if it is a tombstone.
    pub fn pd_get_store(
        &mut self,
        now_ms: u64,
        member: usize,
        request: GetStoreRequest,
    ) -> Result<GetStoreResponse, GrpcError> {
        self.pd.check(member, request.header.as_ref())?;
        self.note_last_heartbeats(now_ms);
        let Some(store) = self.stores.get(&request.store_id) else {
            let message = format!("invalid store ID {}, not found", request.store_id);
            let header = self.pd.error_header(ErrorType::Unknown, message);
            return Ok(GetStoreResponse {
                header,
                ..GetStoreResponse::default()
            });
        };
        Ok(GetStoreResponse {
            header: self.pd.header(),
            store: Some(Box::new(described(now_ms, store, &self.config))),
            ..GetStoreResponse::default()
        })
    }

    /// All stores.
    pub fn pd_get_all_stores(
        &mut self,
        now_ms: u64,
        member: usize,
        request: GetAllStoresRequest,
    ) -> Result<GetAllStoresResponse, GrpcError> {
        self.pd.check(member, request.header.as_ref())?;
        self.note_last_heartbeats(now_ms);
        let stores = self
            .stores
            .values()
            .filter(|store| {
                !request.exclude_tombstone_stores
                    || store.meta.state() != metapb::StoreState::Tombstone
            })
            .map(|store| described(now_ms, store, &self.config))
            .collect();
        Ok(GetAllStoresResponse {
            header: self.pd.header(),
            stores,
        })
    }
}

#[cfg(feature = "sim")]
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::cluster::pd::test_util::header;
    use crate::sim::{Sim, Simulation};

    /// The seconds since a store's last heartbeat, from both requests.
    fn silence_s(sim: &Sim, store_id: u64) -> u64 {
        sim.with_cluster(|cluster, now_ms| {
            let one = GetStoreRequest {
                header: header(),
                store_id,
            };
            let one = cluster.pd_get_store(now_ms, 0, one).unwrap().store.unwrap();
            let all = GetAllStoresRequest {
                header: header(),
                ..Default::default()
            };
            let all = cluster.pd_get_all_stores(now_ms, 0, all).unwrap().stores;
            assert!(all.contains(&one));
            now_ms / 1_000 - one.last_heartbeat as u64 / 1_000_000_000
        })
    }

    #[test]
    fn a_store_sends_heartbeats_until_it_stops() {
        let simulation = Simulation::seed(1).configure(|config| config.stores = 3);
        simulation.run(async |sim| {
            sim.sleep(Duration::from_secs(60)).await;
            sim.with_cluster(|cluster, _| cluster.stop_store(2));
            sim.sleep(Duration::from_secs(30)).await;
            assert_eq!([1, 2, 3].map(|store| silence_s(&sim, store)), [0, 30, 0]);
            sim.with_cluster(|cluster, now_ms| cluster.start_store(now_ms, 2));
            assert_eq!(silence_s(&sim, 2), 0);
            Ok(())
        });
    }
}
