//! The region cache: the index behind a read-write lock.
//!
//! A lookup holds the lock only to clone one `Arc`. A cache miss is returned as a value:
//! `cluster::region_loader` loads the region, and calls [`RegionCache::collect`] periodically.
//! (client-go: `RegionCache`)

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;
use tikv_proto::metapb;

use super::index::RegionIndex;
use super::store::StoreTable;
use super::{
    BuildError, CachedRegion, Flag, InsertMode, Inserted, InvalidReason, RegionData, RegionTtl,
    RegionVerId,
};
use crate::base::{Instant, Key, KeyRange, RwLock};
use crate::health::Liveness;

/// All cached regions. (client-go: `RegionCache`)
#[derive(Debug)]
pub(crate) struct RegionCache {
    index: RwLock<RegionIndex>,
    ttl: RegionTtl,
}

/// The result of a cache lookup.
#[derive(Clone, Debug)]
pub(crate) enum Lookup {
    /// This region contains the key.
    Hit(Arc<CachedRegion>),
    /// This region contains the key and may be used. The caller must also reload it: only one
    /// caller gets this result.
    Reload(Arc<CachedRegion>),
    /// The region must be loaded.
    Miss(MissReason),
}

/// The reason for a cache miss. (client-go: `LoadRegionReason`)
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum MissReason {
    /// Nothing is cached.
    Missing,
    /// The region was not used within its TTL.
    Expired,
    /// Its TTL has passed, and could not be renewed.
    Frozen,
    /// It was invalidated.
    Invalid(InvalidReason),
}

impl MissReason {
    /// The name in metrics.
    pub(crate) fn label(self) -> &'static str {
        match self {
            MissReason::Missing => "Missing",
            MissReason::Expired => "Expired:Normal",
            MissReason::Frozen => "Expired:Frozen",
            MissReason::Invalid(InvalidReason::EpochNotMatch) => "Expired:Invalid:EpochNotMatch",
            MissReason::Invalid(InvalidReason::StoreNotFound) => "Expired:Invalid:StoreNotFound",
            MissReason::Invalid(InvalidReason::Other) => "Expired:Invalid:Other",
        }
    }
}

/// Keys by region, as far as the regions are cached.
#[derive(Clone, Debug, Default)]
pub(crate) struct Grouped {
    /// Each region with the indexes of its keys, in the order of the keys.
    pub(crate) groups: SmallVec<[(Arc<CachedRegion>, Range<usize>); 1]>,
    /// The first key whose region must be loaded; nothing from it on is grouped.
    pub(crate) missing: Option<usize>,
}

/// Ranges by region, as far as the regions are cached.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cover {
    /// The cached regions, in order.
    pub(crate) regions: Vec<Arc<CachedRegion>>,
    /// The ranges whose regions must be loaded, in order.
    pub(crate) holes: Vec<KeyRange>,
}

impl RegionCache {
    /// An empty cache whose regions live for `ttl`.
    pub(crate) fn new(ttl: RegionTtl) -> Self {
        RegionCache {
            index: RwLock::default(),
            ttl,
        }
    }

    /// The number of cached regions, usable or not.
    pub(crate) fn len(&self) -> usize {
        self.index.read().len()
    }

    /// The region of `key`. (client-go: `LocateKey`)
    pub(crate) fn lookup(&self, key: &[u8], now: Instant) -> Lookup {
        to_lookup(self.index.read().at(key), now)
    }

    /// The cached region of `key`, usable or not.
    pub(crate) fn covering(&self, key: &[u8]) -> Option<Arc<CachedRegion>> {
        self.index.read().at(key).cloned()
    }

    /// As [`covering`](Self::covering), for the last region of a range that ends at `end`.
    pub(crate) fn covering_end(&self, end: Option<&[u8]>) -> Option<Arc<CachedRegion>> {
        self.index.read().before(end).cloned()
    }

    /// The last region of a range that ends at `end`; `None` is unbounded. (client-go:
    /// `LocateEndKey`)
    pub(crate) fn lookup_end(&self, end: Option<&[u8]>, now: Instant) -> Lookup {
        to_lookup(self.index.read().before(end), now)
    }

    /// The region of this id. (client-go: `LocateRegionByID`)
    pub(crate) fn lookup_id(&self, id: u64, now: Instant) -> Lookup {
        to_lookup(self.index.read().by_id(id), now)
    }

    /// The region of `key` if it is usable as it is. (client-go: `TryLocateKey`)
    pub(crate) fn peek(&self, key: &[u8], now: Instant) -> Option<Arc<CachedRegion>> {
        let region = self.covering(key)?;
        (!region.has_flag(Flag::DelayedReady) && region.is_valid(now)).then_some(region)
    }

    /// The region of this id and epoch, whatever its state.
    pub(crate) fn get(&self, ver_id: RegionVerId) -> Option<Arc<CachedRegion>> {
        self.index.read().by_ver_id(ver_id).cloned()
    }

    /// Builds a region from PD's data and inserts it, unless a newer one is cached.
    ///
    /// # Errors
    ///
    /// See [`CachedRegion::build`].
    pub(crate) fn load(
        &self,
        data: RegionData,
        stores: &StoreTable,
        mode: InsertMode,
        now: Instant,
    ) -> Result<Inserted, BuildError> {
        let region = CachedRegion::build(data, stores, self.ttl, now)?;
        Ok(self.index.write().insert(region, mode, now))
    }

    /// Inserts the current regions from an `EpochNotMatch` error: the parts of `old`, or itself
    /// with a newer epoch. The cached leader is kept if its store still has a peer; otherwise the
    /// responding store is tried first. Returns the regions that were cached. (client-go:
    /// `OnRegionEpochNotMatch`)
    pub(crate) fn on_epoch_not_match(
        &self,
        old: &Arc<CachedRegion>,
        current: Vec<RegionData>,
        from_store: u64,
        stores: &StoreTable,
        now: Instant,
    ) -> Vec<Arc<CachedRegion>> {
        let same_epoch = |data: &RegionData| RegionVerId::of(&data.meta) == old.ver_id();
        if !current.iter().any(same_epoch) {
            old.invalidate(InvalidReason::EpochNotMatch, now);
        }

        let old_leader = old.peers()[old.leader_index()].peer;
        let mode = InsertMode {
            invalidate_old: true,
            from_pd_leader: false,
        };
        let mut cached = Vec::new();
        for mut data in current {
            data.leader = guess_leader(&data.meta, &old_leader, from_store);
            // Bucket versions are per region.
            data.buckets = if data.meta.id == old.id() {
                old.buckets()
            } else {
                None
            };
            // A region that can't be built is loaded when it is needed.
            let inserted = self.load(data, stores, mode, now);
            if let Ok(Inserted::Added(region) | Inserted::Kept(region)) = inserted {
                cached.push(region);
            }
        }
        cached
    }

    /// Groups keys by region, run by run: with sorted keys each region comes once. Stops at the
    /// first key whose region must be loaded. (client-go: `GroupKeysByRegion`)
    pub(crate) fn group<K: AsRef<[u8]>>(&self, keys: &[K], now: Instant) -> Grouped {
        let mut grouped = Grouped::default();
        for (index, key) in keys.iter().enumerate() {
            let key = key.as_ref();
            if let Some((region, indexes)) = grouped.groups.last_mut()
                && region.contains(key)
            {
                indexes.end = index + 1;
                continue;
            }
            let Some(region) = self.peek(key, now) else {
                grouped.missing = Some(index);
                break;
            };
            grouped.groups.push((region, index..index + 1));
        }
        grouped
    }

    /// Splits sorted, disjoint ranges into cached regions and holes. (client-go:
    /// `BatchLocateKeyRanges`, its first step)
    pub(crate) fn cover(&self, ranges: &[KeyRange], now: Instant) -> Cover {
        let mut cover = Cover::default();
        for range in ranges {
            self.cover_one(range, now, &mut cover);
        }
        cover
    }

    fn cover_one(&self, range: &KeyRange, now: Instant, cover: &mut Cover) {
        let covered = cover.regions.last().map(|last| last.range().clone());
        let mut rest = match covered.filter(|last| last.contains(range.start())) {
            Some(last) => match after(range, last.end()) {
                Some(rest) => rest,
                None => return,
            },
            None => range.clone(),
        };

        while !rest.is_empty() {
            let page = self.page(&rest);
            let is_last = page.len() < PAGE;
            for region in page {
                if region.start() > rest.start() {
                    let hole = KeyRange::new(rest.start().clone(), Some(region.start().clone()));
                    push_hole(&mut cover.holes, hole);
                }
                let part = region.range().intersect(&rest);
                // A region that is due for a reload is used until then.
                if region.is_valid(now) {
                    cover.regions.push(region.clone());
                } else {
                    push_hole(&mut cover.holes, part);
                }
                match after(&rest, region.end()) {
                    Some(remaining) => rest = remaining,
                    None => return,
                }
            }
            if is_last {
                push_hole(&mut cover.holes, rest);
                return;
            }
        }
    }

    /// One page of the regions in a range. The page size bounds the time under the lock.
    fn page(&self, range: &KeyRange) -> Vec<Arc<CachedRegion>> {
        let index = self.index.read();
        index.overlapping(range).take(PAGE).cloned().collect()
    }

    /// Returns up to `limit` unexpired regions whose cached leader is on a store, among the next
    /// few pages from `cursor` on. Advances the cursor, which wraps around.
    pub(crate) fn led_by(
        &self,
        store: u64,
        cursor: &mut Key,
        limit: usize,
        now: Instant,
    ) -> Vec<Arc<CachedRegion>> {
        let index = self.index.read();
        let mut found = Vec::new();
        for (scanned, region) in index.from(cursor).enumerate() {
            if found.len() == limit || scanned == LEADER_SCAN_MAX {
                *cursor = region.start().clone();
                return found;
            }
            if region.leader_store().id() == store && !region.is_expired(now) {
                found.push(region.clone());
            }
        }
        *cursor = Key::EMPTY;
        found
    }

    /// Scans `limit` regions from `cursor` on, evicts the expired ones and advances pending
    /// reloads. Returns the next cursor. Called after loads, and periodically with [`GC_REGIONS`].
    /// (client-go: `gcRoundFunc`)
    pub(crate) fn collect(&self, cursor: &Key, limit: usize, now: Instant) -> Key {
        let index = self.index.read();
        let scanned: Vec<Arc<CachedRegion>> = index.from(cursor).take(limit).cloned().collect();
        // The read lock must be released before the write lock is taken below.
        drop(index);

        let mut expired = Vec::new();
        for region in &scanned {
            if region.is_expired(now) {
                expired.push(region);
            } else {
                advance_reload(region);
            }
        }
        if !expired.is_empty() {
            let mut index = self.index.write();
            for region in expired {
                index.remove(region);
            }
        }

        match scanned.last() {
            Some(last) if scanned.len() == limit => last.start().next(),
            _ => Key::EMPTY,
        }
    }
}

/// Reads the region before cloning its `Arc`: the atomic increment would serialize the CPU's cache
/// misses.
fn to_lookup(found: Option<&Arc<CachedRegion>>, now: Instant) -> Lookup {
    let Some(region) = found else {
        return Lookup::Miss(MissReason::Missing);
    };
    if !region.is_valid(now) {
        return Lookup::Miss(match region.invalid_reason() {
            Some(reason) => MissReason::Invalid(reason),
            None if region.has_flag(Flag::ExpireAfterTtl) => MissReason::Frozen,
            None => MissReason::Expired,
        });
    }
    if region.take_reload() {
        Lookup::Reload(region.clone())
    } else {
        Lookup::Hit(region.clone())
    }
}

/// Moves a region one step towards its reload, so that a store's failure does not reload all its
/// regions at once.
fn advance_reload(region: &CachedRegion) {
    if region.has_flag(Flag::DelayedReady) {
        return;
    }
    if region.has_flag(Flag::DelayedPending) {
        region.set_flag(Flag::DelayedReady);
        return;
    }
    if region.has_flag(Flag::ExpireAfterTtl) {
        return;
    }
    let has_failed = |peer: &super::RegionPeer| {
        peer.has_failed_store() || peer.store.liveness() != Liveness::Reachable
    };
    if region.peers().iter().any(has_failed) {
        region.set_flag(Flag::ExpireAfterTtl);
    }
}

/// The part of a range at or after `key`; `None` is the end of all keys.
fn after(range: &KeyRange, key: Option<&Key>) -> Option<KeyRange> {
    let rest = KeyRange::new(
        key?.clone().max(range.start().clone()),
        range.end().cloned(),
    );
    (!rest.is_empty()).then_some(rest)
}

/// Appends a hole, merging it with an adjacent one.
fn push_hole(holes: &mut Vec<KeyRange>, hole: KeyRange) {
    match holes.last_mut() {
        Some(last) if last.end() == Some(hole.start()) => {
            *last = KeyRange::new(last.start().clone(), hole.end().cloned());
        }
        _ => holes.push(hole),
    }
}

fn guess_leader(
    meta: &metapb::Region,
    old_leader: &metapb::Peer,
    from_store: u64,
) -> Option<metapb::Peer> {
    let same_store = |peer: &&metapb::Peer| peer.store_id == old_leader.store_id;
    let responded = |peer: &&metapb::Peer| peer.store_id == from_store;
    let peers = &meta.peers;
    let found = peers.iter().find(same_store);
    found.or_else(|| peers.iter().find(responded)).copied()
}

/// The number of regions that [`RegionCache::collect`] scans per second.
pub(crate) const GC_REGIONS: usize = 50;
/// The number of regions read under one hold of the lock.
const PAGE: usize = 128;
/// The most regions that one call of [`RegionCache::led_by`] scans.
const LEADER_SCAN_MAX: usize = 8 * PAGE;
