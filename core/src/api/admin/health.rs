//! The health of stores and of the replicas of regions, for operators.

use std::time::{Duration, SystemTime};

use futures_util::future::{BoxFuture, TryFutureExt};

use super::regions::{Peer, Region, RegionEpoch, Regions, Store};
use crate::base::{KeyRange, Result, Why, boxed};
use crate::call::counted;
use crate::routing::{RegionData, RegionVerId, StoreTable, remaining};
use crate::task::try_join_all;

/// The time without a heartbeat after which PD shows a store as disconnected.
const DISCONNECTED_AFTER: Duration = Duration::from_secs(20);
/// The default of PD's `schedule.max-store-down-time`.
const DOWN_AFTER: Duration = Duration::from_secs(30 * 60);
/// The maximum number of regions in one response.
const PAGE_REGIONS: usize = 1024;

/// The state of a store by PD's rules, as `pd-ctl store` shows it. From [`Store::state`].
///
/// Stores in PD's last state, `Tombstone`, have been removed and are not listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StoreState {
    /// The last heartbeat is at most 20 s old.
    Up,
    /// The last heartbeat is older than 20 s.
    Disconnected,
    /// The last heartbeat is older than 30 min, or there was none. This is the default of PD's
    /// `max-store-down-time`, after which PD replaces the store's replicas.
    Down,
    /// An operator is removing the store, whatever its heartbeats.
    Offline,
}

impl Store {
    /// Returns the state at the time `now`, which should come from PD's clock.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let now = client.current_timestamp().await?.to_time();
    /// for store in client.regions().check_stores().await? {
    ///     println!("{}: {:?}, {:?}", store.id, store.state(now), store.liveness);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn state(&self, now: SystemTime) -> StoreState {
        let heartbeat_age = self
            .last_heartbeat
            .map(|at| now.duration_since(at).unwrap_or_default());
        state_after(heartbeat_age, self.is_offline)
    }
}

fn state_after(heartbeat_age: Option<Duration>, is_offline: bool) -> StoreState {
    if is_offline {
        return StoreState::Offline;
    }
    match heartbeat_age {
        Some(time) if time <= DISCONNECTED_AFTER => StoreState::Up,
        Some(time) if time <= DOWN_AFTER => StoreState::Disconnected,
        Some(_) | None => StoreState::Down,
    }
}

impl Regions {
    /// As [`stores`](Self::stores), after a health check of each store, so that
    /// [`liveness`](Store::liveness) is current. The checks run concurrently, for at most
    /// `stores.liveness_timeout`. See [`Store::state`] for an example.
    ///
    /// # Errors
    ///
    /// PD did not respond in time, or the client's timeout ended before the checks.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn check_stores(&self) -> Result<Vec<Store>> {
        counted!(self.handle, "stores", LOCATE_MS, |call| {
            let stores = &self.handle.cluster.stores;
            let listed = stores.list(call).await?;
            let entries: Vec<_> = listed
                .iter()
                .filter_map(|store| stores.table.get(store.id))
                .collect();
            let checks = entries.iter().map(|store| {
                let probed = call.wait(Why::StoreProbe, stores.probe(call.io(), store));
                probed.map_err(|error| error.or_last(|| store.timeout_error()))
            });
            try_join_all(checks).await?;
            Ok(Store::from_pd_list(listed, &stores.table, call.now()))
        })
        .await
    }

    /// Returns the regions of a range as PD knows them now, with their
    /// [down](Region::down_peers) and [pending](Region::pending_peers) replicas, and without
    /// buckets. Unlike [`locate_range`](Self::locate_range), it bypasses the cache, and includes
    /// regions without an available replica. Regions that merge during the call may overlap.
    ///
    /// ```
    /// # async fn example(regions: tikv_core::Regions) -> tikv_core::Result<()> {
    /// for region in regions.check_range("user/".."user0").await? {
    ///     for peer in region.down_peers.iter().flatten() {
    ///         println!("region {} is down on store {}", region.id, peer.store);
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
    pub async fn check_range(&self, range: impl Into<KeyRange>) -> Result<Vec<Region>> {
        self.scan_pd(range.into()).await
    }

    /// Reads the regions of a range from PD. Has no type parameters, so it is compiled once.
    fn scan_pd(&self, range: KeyRange) -> BoxFuture<'_, Result<Vec<Region>>> {
        boxed(counted!(self.handle, "locate_range", LOCATE_MS, |call| {
            let loader = &self.handle.cluster.regions;
            let stores = &self.handle.cluster.stores;
            // Refreshes the table of stores, by which `Region::reported` selects the replicas.
            stores.list(call).await?;

            let mut regions = Vec::new();
            let mut unscanned = vec![range];
            unscanned.retain(|range| !range.is_empty());
            while !unscanned.is_empty() {
                let page = loader.scan_page(call, &unscanned, PAGE_REGIONS).await?;
                unscanned = remaining(&unscanned, page.last().and_then(|it| it.range.end()));
                let page = page.into_iter().filter(|it| !it.range.is_empty());
                regions.extend(page.map(|it| Region::reported(it, &stores.table)));
            }
            Ok(regions)
        }))
    }
}

impl Region {
    /// Converts a region that PD has reported. Selects and orders its replicas as the cache does.
    fn reported(data: RegionData, stores: &StoreTable) -> Self {
        let RegionVerId { id, conf_ver, ver } = RegionVerId::of(&data.meta);
        let leads = |id: u64| data.known_leader().is_some_and(|leader| leader.id == id);
        let peers: Vec<Peer> = data.usable_peers(stores).iter().map(Peer::of).collect();
        Region {
            id,
            epoch: RegionEpoch {
                version: ver,
                conf_version: conf_ver,
            },
            leader: peers.iter().copied().find(|peer| leads(peer.id)),
            peers,
            down_peers: Some(data.down.iter().map(Peer::of).collect()),
            pending_peers: Some(data.pending.iter().map(Peer::of).collect()),
            buckets: vec![data.range.clone()],
            buckets_version: 0,
            range: data.range,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_follows_the_age_of_the_last_heartbeat() {
        for (seconds, expected) in [
            (Some(20), StoreState::Up),
            (Some(21), StoreState::Disconnected),
            (Some(1800), StoreState::Disconnected),
            (Some(1801), StoreState::Down),
            (None, StoreState::Down),
        ] {
            let heartbeat_age = seconds.map(Duration::from_secs);
            assert_eq!(state_after(heartbeat_age, false), expected, "{seconds:?}");
            assert_eq!(state_after(heartbeat_age, true), StoreState::Offline);
        }
    }
}
