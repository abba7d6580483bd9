//! The region cache for benchmarks. Not a stable API.

use tikv_proto::metapb;

use super::store::StoreTable;
use super::{InsertMode, Lookup, RegionCache, RegionData, RegionTtl};
use crate::base::{Instant, Key, KeyRange};

/// A region cache filled with neighbouring regions of three peers each.
#[derive(Debug)]
pub struct RegionTable {
    cache: RegionCache,
    stores: StoreTable,
    regions: u64,
}

impl RegionTable {
    /// Creates one region from each key to the next. The keys must ascend.
    pub fn new(cuts: &[Key]) -> Self {
        let stores = StoreTable::new();
        let listed: Vec<metapb::Store> = (1..=3)
            .map(|id| metapb::Store {
                id,
                address: format!("store-{id}:20160"),
                ..Default::default()
            })
            .collect();
        stores.update(&listed);
        let mut table = RegionTable {
            cache: RegionCache::new(RegionTtl::new(7)),
            stores,
            regions: 0,
        };
        for (index, cut) in cuts.iter().enumerate() {
            table.insert(KeyRange::new(cut.clone(), cuts.get(index + 1).cloned()), 1);
        }
        table
    }

    /// Whether the region of `key` is cached.
    pub fn lookup(&self, key: &[u8]) -> bool {
        matches!(self.cache.lookup(key, NOW), Lookup::Hit(_))
    }

    /// Splits the region of `key` at that key.
    pub fn split(&mut self, key: Key) {
        if let Lookup::Hit(region) = self.cache.lookup(&key, NOW) {
            let version = region.ver_id().ver + 1;
            let left = KeyRange::new(region.start().clone(), Some(key.clone()));
            let right = KeyRange::new(key, region.end().cloned());
            drop(region);
            self.insert(left, version);
            self.insert(right, version);
        }
    }

    /// The number of cached regions.
    pub fn len(&self) -> usize {
        self.cache.len()
    }

    /// Whether no region is cached.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn insert(&mut self, range: KeyRange, version: u64) {
        self.regions += 1;
        let id = self.regions;
        let peers: Vec<metapb::Peer> = (1..=3)
            .map(|store_id| metapb::Peer {
                id: id * 10 + store_id,
                store_id,
                ..Default::default()
            })
            .collect();
        let data = RegionData {
            leader: peers.first().copied(),
            meta: metapb::Region {
                id,
                region_epoch: Some(metapb::RegionEpoch {
                    conf_ver: 1,
                    version,
                }),
                peers,
                ..Default::default()
            },
            range,
            ..Default::default()
        };
        let mode = InsertMode {
            invalidate_old: false,
            from_pd_leader: true,
        };
        let _ = self.cache.load(data, &self.stores, mode, NOW);
    }
}

const NOW: Instant = Instant::from_millis(1_000);
