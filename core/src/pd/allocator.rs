//! The cached identity of the server that allocates timestamps. No I/O and no clock: `timestamps`
//! keeps it current.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::base::{Instant, RwLock, Timestamp};
use crate::driver::TsoGroup;

/// The age at which the allocator is looked up again (PD Go client: `serviceModeUpdateInterval`).
const LOOKUP_INTERVAL: Duration = Duration::from_secs(3);
/// The age from which an [`Allocator::Member`] is not used until a lookup has found it again.
const MEMBER_MAX_AGE: Duration = LOOKUP_INTERVAL.saturating_mul(2);

/// The keyspace group of all clients without a keyspace, and of the stores.
const DEFAULT_GROUP: u32 = 0;

/// The result of the last successful lookup of the timestamp allocator, and the known state of the
/// keyspace groups.
#[derive(Default)]
pub(super) struct AllocatorCache {
    /// `None` before the first lookup.
    allocator: RwLock<Option<FoundAllocator>>,
    /// The start time of the last lookup, in nanoseconds on the driver's clock.
    queried_at: AtomicU64,
    revision: AtomicU64,
    /// The highest timestamp that the default keyspace group is known to have reached.
    default_group_ts: AtomicU64,
}

#[derive(Clone)]
struct FoundAllocator {
    allocator: Allocator,
    /// The start time of the lookup that found the allocator.
    at: Instant,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Allocator {
    /// The current leader of PD, for a client without a keyspace.
    PdLeader,
    /// The member that has reported that it allocates timestamps itself, for a client in a
    /// keyspace. Another member may forward to the microservice.
    Member(Arc<str>),
    /// The primary of a keyspace group.
    Primary(Arc<str>, TsoGroup),
}

impl AllocatorCache {
    /// The allocator, unless it must be looked up first. `now` and `is_leader` are called only for
    /// a [`Member`](Allocator::Member), so that other clients do not pay for them.
    #[inline]
    pub(super) fn allocator(
        &self,
        now: impl FnOnce() -> Instant,
        is_leader: impl FnOnce(&Arc<str>) -> bool,
    ) -> Option<Allocator> {
        let found = self.allocator.read().clone()?;
        // After some time or a change of leader, PD may have switched to the microservice. PD would
        // then forward the requests to the default group, which may not have the client's keyspace.
        let is_doubtful = match &found.allocator {
            Allocator::Member(url) => now() >= found.at + MEMBER_MAX_AGE || !is_leader(url),
            Allocator::PdLeader | Allocator::Primary(..) => false,
        };
        (!is_doubtful).then_some(found.allocator)
    }

    pub(super) fn has_primary(&self) -> bool {
        let found = self.allocator.read();
        found
            .as_ref()
            .is_some_and(|it| matches!(it.allocator, Allocator::Primary(..)))
    }

    /// The client's keyspace group, unless that is the default one.
    pub(super) fn other_group(&self) -> Option<u32> {
        match &self.allocator.read().as_ref()?.allocator {
            Allocator::Primary(_, group) if group.id != DEFAULT_GROUP => Some(group.id),
            _ => None,
        }
    }

    pub(super) fn is_lookup_due(&self, now: Instant) -> bool {
        now >= Instant::from_nanos(self.queried_at.load(Ordering::Relaxed)) + LOOKUP_INTERVAL
    }

    pub(super) fn on_lookup_started(&self, now: Instant) {
        self.queried_at.store(now.as_nanos(), Ordering::Relaxed);
    }

    /// Records the result of the lookup that started at `began`.
    pub(super) fn on_found(&self, allocator: Allocator, began: Instant) {
        *self.allocator.write() = Some(FoundAllocator {
            allocator,
            at: began,
        });
    }

    /// The newest revision of the keyspace groups that a server has named. Servers that know only
    /// older revisions could name a group that the keyspace has left. Zero while there is no
    /// microservice.
    pub(super) fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }

    pub(super) fn on_revision(&self, revision: u64) {
        self.revision.fetch_max(revision, Ordering::Relaxed);
    }

    pub(super) fn on_microservice_off(&self) {
        self.revision.store(0, Ordering::Relaxed);
    }

    /// Whether the default keyspace group is known to have reached a timestamp. Only a client in
    /// another group keeps track of the default group.
    pub(super) fn has_default_group_reached(&self, ts: Timestamp) -> bool {
        ts.as_u64() <= self.default_group_ts.load(Ordering::Relaxed)
    }

    pub(super) fn on_default_group_reached(&self, ts: Timestamp) {
        self.default_group_ts
            .fetch_max(ts.as_u64(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_allocates_only_while_it_leads_and_was_found_recently() {
        let member = Allocator::Member("pd".into());
        let group = TsoGroup {
            id: 1,
            keyspace_id: 2,
        };
        let recent = LOOKUP_INTERVAL;
        let old = MEMBER_MAX_AGE;
        for (found, age, is_leader, is_used) in [
            (member.clone(), recent, true, true),
            (member.clone(), recent, false, false),
            (member, old, true, false),
            (Allocator::PdLeader, old, false, true),
            (Allocator::Primary("tso".into(), group), old, false, true),
        ] {
            let cache = AllocatorCache::default();
            cache.on_found(found.clone(), Instant::ZERO);
            let used = cache.allocator(|| Instant::ZERO + age, |_| is_leader);
            assert_eq!(used, is_used.then_some(found), "{age:?} {is_leader}");
        }
    }
}
