//! The cache without its lock, and the rules by which one region replaces another.
//!
//! Regions are indexed by start key and by id; each is in both indexes or in neither. Ranges are
//! disjoint and ids are unique. PD's responses can be late, out of order, or from a lagging
//! follower: the rules keep them from overwriting newer regions. (client-go: `regionIndexMu`)

use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use smallvec::SmallVec;

use super::tree::{KeyTree, Keyed};
use super::{CachedRegion, InvalidReason, RegionVerId};
use crate::base::invariants::CheckInterval;
use crate::base::{Instant, Key, KeyRange};
use crate::plant;

impl Keyed for Arc<CachedRegion> {
    fn key(&self) -> &Key {
        self.start()
    }
}

/// Regions by start key and by id.
#[derive(Debug, Default)]
pub(crate) struct RegionIndex {
    sorted: KeyTree<Arc<CachedRegion>>,
    by_id: HashMap<u64, Arc<CachedRegion>, FixedState>,
    checks: CheckInterval,
}

/// The options of an insertion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InsertMode {
    /// Whether requests in flight must stop using a replaced region. Batch loads do not invalidate.
    pub(crate) invalidate_old: bool,
    /// Whether the region comes from PD's leader, which overrides a region that has been invalid
    /// for a while.
    pub(crate) from_pd_leader: bool,
}

/// The result of an insertion.
#[derive(Clone, Debug)]
pub(crate) enum Inserted {
    /// The region was inserted.
    Added(Arc<CachedRegion>),
    /// The same region was cached already, and has been updated.
    Kept(Arc<CachedRegion>),
    /// A newer region is cached. The loaded region was not inserted, but is usable for the request
    /// that loaded it; at worst a store rejects it.
    Stale(Arc<CachedRegion>),
}

impl Inserted {
    /// The region to use.
    pub(crate) fn region(&self) -> &Arc<CachedRegion> {
        match self {
            Inserted::Added(region) | Inserted::Kept(region) | Inserted::Stale(region) => region,
        }
    }

    #[cfg(test)]
    pub(crate) fn is_stale(&self) -> bool {
        matches!(self, Inserted::Stale(_))
    }
}

impl RegionIndex {
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// The region that holds `key`, whatever its state.
    pub(crate) fn at(&self, key: &[u8]) -> Option<&Arc<CachedRegion>> {
        let region = self.sorted.floor(key)?;
        region.ends_after(key).then_some(region)
    }

    /// The region whose keys end at or after `end` and begin before it; `None` is the end of all
    /// keys.
    pub(crate) fn before(&self, end: Option<&[u8]>) -> Option<&Arc<CachedRegion>> {
        let last = match end {
            None => self.sorted.last(),
            Some(end) => self.sorted.below(end),
        };
        last.filter(|region| region.contains_by_end(end))
    }

    /// The region of this id, whatever its state.
    pub(crate) fn by_id(&self, id: u64) -> Option<&Arc<CachedRegion>> {
        self.by_id.get(&id)
    }

    /// The region of this id and epoch, whatever its state.
    pub(crate) fn by_ver_id(&self, ver_id: RegionVerId) -> Option<&Arc<CachedRegion>> {
        self.by_id(ver_id.id).filter(|r| r.ver_id() == ver_id)
    }

    /// The regions that have keys in `range`, in order.
    pub(crate) fn overlapping<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = &'a Arc<CachedRegion>> {
        let first = self
            .sorted
            .floor(range.start())
            .filter(|region| region.start() < range.start() && region.ends_after(range.start()));
        first.into_iter().chain(
            self.from(range.start())
                .take_while(|region| range.end().is_none_or(|end| region.start() < end)),
        )
    }

    /// The regions that begin at or after `key`, in order.
    pub(crate) fn from<'a>(
        &'a self,
        key: &[u8],
    ) -> impl Iterator<Item = &'a Arc<CachedRegion>> + use<'a> {
        self.sorted.from(key)
    }

    /// Inserts a region, unless a newer one is cached.
    pub(crate) fn insert(
        &mut self,
        new: Arc<CachedRegion>,
        mode: InsertMode,
        now: Instant,
    ) -> Inserted {
        let takes_precedence = |old: &CachedRegion| blocks_older_versions(old, mode, now);
        let same_id = self.by_id.get(&new.id()).cloned();
        if let Some(old) = &same_id {
            if new.ver_id().is_behind(old.ver_id()) && takes_precedence(old) {
                return Inserted::Stale(new);
            }
            if old.ver_id() == new.ver_id() && !old.is_expired(now) && old.has_peers_of(&new) {
                old.renew_from(&new, now);
                return Inserted::Kept(old.clone());
            }
        }

        let mut replaced: SmallVec<[Arc<CachedRegion>; 4]> = SmallVec::new();
        replaced.extend(self.overlapping(new.range()).cloned());
        let is_newer =
            |old: &Arc<CachedRegion>| old.ver_id().ver > new.ver_id().ver && takes_precedence(old);
        if replaced.iter().any(is_newer) {
            return Inserted::Stale(new);
        }
        if let Some(old) = &same_id {
            if let Some(buckets) = old.buckets() {
                new.update_buckets(buckets);
            }
            // The same id with another range replaces its old entry, too.
            if replaced.iter().all(|region| region.id() != new.id()) {
                replaced.push(old.clone());
            }
        }

        for old in &replaced {
            self.remove(old);
            if mode.invalidate_old {
                old.invalidate(InvalidReason::Other, now);
            }
        }
        self.by_id.insert(new.id(), new.clone());
        self.sorted.insert(new.clone());
        self.after_change();
        Inserted::Added(new)
    }

    /// Removes a region, unless another object has replaced it.
    pub(crate) fn remove(&mut self, region: &Arc<CachedRegion>) {
        let same = |cached: &Arc<CachedRegion>| Arc::ptr_eq(cached, region);
        if self.sorted.get(region.start()).is_some_and(same) {
            self.sorted.remove(region.start());
        }
        if self.by_id.get(&region.id()).is_some_and(same) {
            self.by_id.remove(&region.id());
        }
        self.after_change();
    }

    fn after_change(&mut self) {
        if self.checks.is_due(self.len()) {
            self.check_invariants();
        }
    }

    fn check_invariants(&self) {
        self.sorted.check_invariants();
        debug_assert_eq!(self.from(&[]).count(), self.by_id.len());
        for region in self.from(&[]) {
            let by_id = self.by_id(region.id());
            debug_assert!(by_id.is_some_and(|other| Arc::ptr_eq(other, region)));
        }
        for (region, next) in self.from(&[]).zip(self.from(&[]).skip(1)) {
            debug_assert!(!region.ends_after(next.start()), "the ranges are disjoint");
        }
    }
}

/// Whether a cached region keeps older versions out. A region that has been invalid for a while
/// does not take precedence over PD's leader.
fn blocks_older_versions(cached: &CachedRegion, mode: InsertMode, now: Instant) -> bool {
    plant!(AcceptOlderRegions => false);
    let invalid_for = cached.invalid_for(now);
    !(mode.from_pd_leader && invalid_for.is_some_and(|age| age >= TRUST_PD_AFTER))
}

/// The time for which an invalidated region still takes precedence over an older version from PD.
const TRUST_PD_AFTER: Duration = Duration::from_secs(2);
