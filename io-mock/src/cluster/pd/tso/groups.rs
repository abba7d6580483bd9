//! Keyspace groups of the TSO microservice besides the default one. Each has its own clock.
//!
//! Stores get their timestamps from the default group, so a timestamp of another group can be
//! ahead of every timestamp that a store can get.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Tso;
use crate::cluster::pd::Pd;

/// The default keyspace group.
pub(super) const DEFAULT_GROUP: u32 = 0;

/// The keyspace groups besides the default one.
#[derive(Clone, Debug, Default)]
pub(in crate::cluster::pd) struct KeyspaceGroups {
    of_keyspace: BTreeMap<u32, u32>,
    clocks: BTreeMap<u32, Clock>,
}

#[derive(Clone, Debug, Default)]
struct Clock {
    tso: Tso,
    ahead_ms: u64,
}

impl KeyspaceGroups {
    /// The group of a keyspace.
    pub(super) fn of(&self, keyspace: u32) -> u32 {
        let group = self.of_keyspace.get(&keyspace);
        group.copied().unwrap_or(DEFAULT_GROUP)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.clocks.is_empty()
    }

    /// The allocator of a group, and the time of its clock if the default group's is `default_ms`.
    pub(super) fn clock(&mut self, group: u32, default_ms: u64) -> Option<(&mut Tso, u64)> {
        let clock = self.clocks.get_mut(&group)?;
        Some((&mut clock.tso, default_ms.saturating_add(clock.ahead_ms)))
    }

    /// A time above the timestamps of all groups.
    pub(super) fn upper_bound_ms(&self) -> u64 {
        let saved = self.clocks.values().map(|clock| clock.tso.saved);
        saved.max().unwrap_or(0)
    }
}

impl Pd {
    /// Moves a keyspace into a keyspace group whose clock is `ahead` of the default group's, by at
    /// least one millisecond. That only has an effect while the
    /// [TSO microservice](Pd::set_tso_service) is on.
    ///
    /// # Panics
    ///
    /// `group` is 0, the default group, or the keyspace is in another group already.
    pub fn set_keyspace_group(&mut self, keyspace: u32, group: u32, ahead: Duration) {
        assert_ne!(group, DEFAULT_GROUP, "0 is the default keyspace group");
        let groups = &mut self.keyspace_groups;
        let present = *groups.of_keyspace.entry(keyspace).or_insert(group);
        assert_eq!(present, group, "keyspace {keyspace} is in another group");
        let ahead_ms = u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX);
        groups.clocks.entry(group).or_default().ahead_ms = ahead_ms.max(1);
        self.tso_changes += 1;
    }
}
