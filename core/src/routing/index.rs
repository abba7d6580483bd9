//! Which region replaces which: the cache without its lock.
//!
//! Two views of the same regions, by start key and by id; each region is in both or in neither.
//! Ranges are disjoint and no id is there twice. Answers of PD come late, out of order, and from
//! followers that lag; the rules here keep them from undoing what is known better.
//! (client-go: `regionIndexMu`)

use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use smallvec::SmallVec;

use super::tree::{KeyTree, Keyed};
use super::{CachedRegion, InvalidReason, RegionVerId};
use crate::base::key::{Key, KeyRange};
use crate::base::planted_bug::{Bug, planted};
use crate::base::time::Instant;

impl Keyed for Arc<CachedRegion> {
    fn key(&self) -> &Key {
        self.start()
    }
}

/// Regions by start key and by id.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegionIndex {
    sorted: KeyTree<Arc<CachedRegion>>,
    by_id: HashMap<u64, Arc<CachedRegion>, FixedState>,
}

/// How an insertion treats what it replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InsertMode {
    /// Whether requests under way on a replaced region must stop using it. Loads of many regions
    /// leave them alone.
    pub(crate) invalidate_old: bool,
    /// Whether the region comes from PD's leader, which counts more than what has been invalid
    /// for a while.
    pub(crate) from_pd_leader: bool,
}

/// The result of an insertion.
#[derive(Clone, Debug)]
pub(crate) enum Inserted {
    /// It is in the cache now.
    Added(Arc<CachedRegion>),
    /// The same region was there already and goes on, with what is new about it.
    Kept(Arc<CachedRegion>),
    /// Something newer is there. The region is usable for the request that loaded it, at worst a
    /// server refuses it.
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

    /// Puts a region in, unless something newer is there.
    pub(crate) fn insert(
        &mut self,
        new: Arc<CachedRegion>,
        mode: InsertMode,
        now: Instant,
    ) -> Inserted {
        let counts = |old: &CachedRegion| {
            let doubted = old
                .invalid_for(now)
                .is_some_and(|age| age >= BELIEVE_PD_AFTER);
            !(mode.from_pd_leader && doubted || planted(Bug::AcceptOlderRegions))
        };
        let same_id = self.by_id.get(&new.id()).cloned();
        if let Some(old) = &same_id {
            if new.ver_id().is_behind(old.ver_id()) && counts(old) {
                return Inserted::Stale(new);
            }
            if old.ver_id() == new.ver_id() && !old.is_expired(now) && old.has_peers_of(&new) {
                old.renew_from(&new, now);
                return Inserted::Kept(old.clone());
            }
        }
        let mut replaced: SmallVec<[Arc<CachedRegion>; 4]> = SmallVec::new();
        replaced.extend(self.overlapping(new.range()).cloned());
        let is_newer = |old: &Arc<CachedRegion>| old.ver_id().ver > new.ver_id().ver && counts(old);
        if replaced.iter().any(is_newer) {
            return Inserted::Stale(new);
        }
        // An id that moved away from its old range has left it for good.
        if let Some(old) = &same_id {
            inherit(&new, old);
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
        Inserted::Added(new)
    }

    /// Takes a region out, unless another object has taken its place meanwhile.
    pub(crate) fn remove(&mut self, region: &Arc<CachedRegion>) {
        let same = |there: &Arc<CachedRegion>| Arc::ptr_eq(there, region);
        if self.sorted.get(region.start()).is_some_and(same) {
            self.sorted.remove(region.start());
        }
        if self.by_id.get(&region.id()).is_some_and(same) {
            self.by_id.remove(&region.id());
        }
    }
}

/// What a region keeps across its versions.
fn inherit(new: &CachedRegion, old: &CachedRegion) {
    if let Some(buckets) = old.buckets() {
        new.update_buckets(buckets);
    }
}

/// For how long a newer region that turned out wrong is kept although PD says otherwise.
const BELIEVE_PD_AFTER: Duration = Duration::from_secs(2);
