//! Region heartbeats: how PD learns about regions.
//!
//! Heartbeats may arrive late and in any order, so an old one must not change anything. Until all
//! have arrived a key may have no region, but never two.
//!
//! Leaders report buckets separately. After a split, PD returns the old buckets until the new
//! leader reports.

use tikv_proto::metapb;

use super::Pd;
use super::region_map::RegionInfo;
use crate::cluster::region::{Buckets, PeerState, Region};
use crate::cluster::types::RegionId;

/// How often a leader reports buckets.
const REPORT_MS: u64 = 10_000;

impl Pd {
    /// Handles the heartbeat of a region's leader. Returns `false` if PD has newer information.
    pub(in crate::cluster) fn heartbeat(&mut self, region: &Region) -> bool {
        let meta = &region.meta;
        let epoch = region.epoch();
        if let Some(known) = self.regions.get(meta.id) {
            let old = known.meta.region_epoch.unwrap_or_default();
            if epoch.version < old.version
                || epoch.conf_ver < old.conf_ver
                || region.term < known.term
            {
                return false;
            }
        }
        let overlapped = self.regions.overlapping(&meta.start_key, &meta.end_key);
        let newer = overlapped.iter().filter(|id| **id != meta.id).any(|id| {
            self.regions.get(*id).is_some_and(|other| {
                other.meta.region_epoch.unwrap_or_default().version > epoch.version
            })
        });
        if newer {
            return false;
        }
        for id in overlapped.into_iter().filter(|id| *id != meta.id) {
            self.regions.remove(id);
        }
        let before = self.regions.remove(meta.id);
        let known = RegionInfo {
            meta: meta.clone(),
            leader: region.leader_peer().cloned(),
            term: region.term,
            down: peers(region, |state| state.down),
            pending: peers(region, PeerState::is_pending),
            buckets: before.and_then(|before| before.buckets),
        };
        self.regions.insert(known);
        self.note_buckets(region);
        true
    }

    /// Handles a leader's report of buckets. Ignores it if PD has newer ones.
    fn note_buckets(&mut self, region: &Region) {
        let Some(buckets) = &region.buckets else {
            return;
        };
        if let Some(known) = self.regions.get_mut(region.meta.id)
            && known.buckets.as_ref().map_or(0, |known| known.version) < buckets.version
        {
            known.buckets = Some(Box::new(reported(region.meta.id, buckets)));
        }
    }
}

/// The peers that are down or pending.
fn peers(region: &Region, is_so: impl Fn(&PeerState) -> bool) -> Vec<metapb::Peer> {
    let peers = region.meta.peers.iter();
    let found = peers.filter(|peer| region.peer_states.get(&peer.store_id).is_some_and(&is_so));
    found.copied().collect()
}

/// Buckets as a leader reports them, without statistics.
fn reported(region_id: RegionId, buckets: &Buckets) -> metapb::Buckets {
    let none = || vec![0; buckets.keys.len().saturating_sub(1)];
    metapb::Buckets {
        region_id,
        version: buckets.version,
        keys: buckets.keys.clone(),
        stats: Some(metapb::BucketStats {
            read_bytes: none(),
            write_bytes: none(),
            read_qps: none(),
            write_qps: none(),
            read_keys: none(),
            write_keys: none(),
        }),
        period_in_ms: REPORT_MS,
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::{ClusterState, Config, key};

    /// An event of a region.
    #[derive(Clone, Debug)]
    enum Change {
        Split(u8),
        /// Merges the region of a key into its neighbour.
        Merge(u8, bool),
        Transfer(u8, u64),
        /// Delivers a delayed heartbeat.
        Arrive(prop::sample::Index),
        /// Drops a delayed heartbeat.
        Lose(prop::sample::Index),
    }

    fn change() -> impl Strategy<Value = Change> {
        let k = b'a'..=b'z';
        prop_oneof![
            3 => k.clone().prop_map(Change::Split),
            2 => (k.clone(), any::<bool>()).prop_map(|(k, left)| Change::Merge(k, left)),
            2 => (k, 1..4u64).prop_map(|(k, store)| Change::Transfer(k, store)),
            6 => any::<prop::sample::Index>().prop_map(Change::Arrive),
            1 => any::<prop::sample::Index>().prop_map(Change::Lose),
        ]
    }

    fn no_key_has_two_regions(pd: &Pd) {
        let mut known: Vec<_> = pd.regions.iter().map(|known| &known.meta).collect();
        known.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        for pair in known.windows(2) {
            let end = &pair[0].end_key;
            assert!(!end.is_empty() && *end <= pair[1].start_key, "{pair:?}");
        }
    }

    proptest! {
        #[test]
        fn the_regions_in_pd_converge_after_reordered_and_lost_heartbeats(changes in vec(change(), 1..80)) {
            let config = Config { immediate_region_heartbeat: false, ..Config::default() };
            let mut cluster = ClusterState::new(config, 1);
            let mut on_their_way: Vec<Region> = Vec::new();
            for change in changes {
                let before = cluster.regions.clone();
                let at = |k: u8| before.find(&key::encode(&[k])).unwrap();
                match change {
                    Change::Split(k) => {
                        let id = at(k).meta.id;
                        cluster.split(1, id, &[key::encode(&[k])]);
                    }
                    Change::Merge(k, left) => {
                        let source = at(k);
                        let target = match left {
                            true => before.left_neighbours(&source.meta.start_key).next(),
                            false => before.starting_at(&source.meta.end_key).next(),
                        };
                        if let Some(target) = target {
                            cluster.merge(1, source.meta.id, target.meta.id);
                        }
                    }
                    Change::Transfer(k, store) => {
                        let id = at(k).meta.id;
                        cluster.transfer_leader(1, id, store);
                    }
                    Change::Arrive(index) if !on_their_way.is_empty() => {
                        let region = on_their_way.swap_remove(index.index(on_their_way.len()));
                        cluster.pd.heartbeat(&region);
                    }
                    Change::Lose(index) if !on_their_way.is_empty() => {
                        on_their_way.swap_remove(index.index(on_their_way.len()));
                    }
                    Change::Arrive(_) | Change::Lose(_) => {}
                }
                no_key_has_two_regions(&cluster.pd);
                // Every leader reports its changes.
                let changed = cluster.regions.iter().filter(|region| {
                    before.get(region.meta.id).is_none_or(|old| {
                        old.meta != region.meta || old.term != region.term
                    })
                });
                on_their_way.extend(changed.cloned());
            }
            // Regular heartbeats arrive in the end, and old ones after them.
            let truth: Vec<Region> = cluster.regions.iter().cloned().collect();
            for region in truth.iter().chain(&on_their_way) {
                cluster.pd.heartbeat(region);
                no_key_has_two_regions(&cluster.pd);
            }
            for region in &truth {
                let known = cluster.pd.regions.containing(&region.meta.start_key).unwrap();
                prop_assert_eq!(&known.meta, &region.meta);
                prop_assert_eq!(known.leader.as_ref(), region.leader_peer());
            }
            prop_assert_eq!(cluster.pd.regions.iter().count(), truth.len());
        }
    }
}
