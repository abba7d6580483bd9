//! The state in which a cluster starts. `Cluster::builder` would read the system's clock.

use bytes::Bytes;
use tikv_mock::cluster::{ClusterState, Config};

/// The Unix time at which virtual time begins.
pub(super) const EPOCH_MS: u64 = 1_700_000_000_000;

/// Creates three stores, which lead the regions in turn. `splits` are encoded bounds of regions.
pub(super) fn initial(splits: &[Bytes]) -> ClusterState {
    let now_ms = EPOCH_MS - 2_000;
    let mut state = ClusterState::new(Config::default(), now_ms);
    state.set_server_version("8.5.7".parse().expect("it is a version"));
    let first = state.regions().ids().next().expect("it has one region");
    state.split(now_ms, first, splits);
    let regions: Vec<_> = state.regions().iter().map(|it| it.meta.id).collect();
    let stores: Vec<_> = state.store_ids().collect();
    for (region, store) in regions.into_iter().zip(stores.into_iter().cycle()) {
        state.transfer_leader(now_ms, region, store);
    }
    state
}
