//! Chooses the remedy for a lock that a store tracks although it is gone. No I/O, no clock.
//!
//! `txn::rollback_records` has the usual cause; a range deletion is another. If the feed has seen
//! the prewrite, it knows the key, and the first round of lock resolution records the rollback. The
//! remedies here are for other locks, such as one from before the feed's start.

use crate::base::Timestamp;

/// The number of rounds without a lock after which the next remedy is due.
const ROUNDS_BEFORE_REMEDY: u32 = 2;
/// Replaces [`ROUNDS_BEFORE_REMEDY`] after a search, which needs some rounds to record the
/// rollbacks.
const ROUNDS_AFTER_SEARCH: u32 = 4;

/// Each remedy registers the piece again, and includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockRemedy {
    /// The store reads the locks again, unless the region has another subscriber. The registration
    /// has a request id of its own, so its resolved timestamp is the start of the missing lock.
    Register,
    /// The scan includes the commits at that timestamp, one of which is on the lock's key.
    Search,
    /// A split ends the registrations of all subscribers. PD merges the regions again.
    Split,
}

/// The remedies that a piece has had since its resolved timestamp has stopped.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RemedyHistory {
    count: u32,
    /// The time of the first remedy. The history is reset when the piece is resolved up to it.
    began_at: Timestamp,
    /// The resolved timestamp at the last remedy.
    last_resolved: Timestamp,
    /// The number of remedies that have not raised `last_resolved`.
    last_failures: u32,
    /// The resolved timestamp at the last attempt to split the region.
    split_resolved: Timestamp,
    /// The version of the region at that attempt.
    split_version: u64,
}

impl RemedyHistory {
    pub(super) fn on_resolved(&mut self, resolved: Timestamp) {
        if resolved >= self.began_at {
            *self = RemedyHistory::default();
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        self.count > 0
    }

    /// The commit timestamp that a scan has to search for.
    pub(super) fn searched_ts(&self) -> Option<Timestamp> {
        (self.count > 1).then_some(self.last_resolved)
    }

    /// The number of remedies that have left the piece at this resolved timestamp.
    pub(super) fn failures(&self, resolved: Timestamp) -> u32 {
        if self.last_resolved == resolved {
            self.last_failures
        } else {
            0
        }
    }

    /// The rounds without a lock after which the next remedy is due.
    pub(super) fn rounds_needed(&self, resolved: Timestamp) -> u32 {
        if self.searched_ts() == Some(resolved) {
            ROUNDS_AFTER_SEARCH
        } else {
            ROUNDS_BEFORE_REMEDY
        }
    }

    /// Chooses and records the next remedy. `splittable_version` is the version of the region, or
    /// `None` if the region must not be split.
    pub(super) fn next(
        &mut self,
        resolved: Timestamp,
        splittable_version: Option<u64>,
        now: Timestamp,
    ) -> LockRemedy {
        self.count += 1;
        self.last_failures = self.failures(resolved) + 1;
        self.last_resolved = resolved;

        match (self.count, splittable_version) {
            (1, _) => {
                self.began_at = now;
                LockRemedy::Register
            }
            // A split is repeated at the same resolved timestamp only if the last split has failed,
            // which leaves the region's version unchanged. If a successful split has not helped, no
            // missing lock is the cause.
            (3.., Some(splittable_version))
                if self.split_resolved != resolved || self.split_version == splittable_version =>
            {
                self.split_resolved = resolved;
                self.split_version = splittable_version;
                LockRemedy::Split
            }
            _ => LockRemedy::Search,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LockRemedy::{Register, Search, Split};
    use super::*;

    #[test]
    fn remedies_escalate_and_a_split_that_has_not_helped_is_not_repeated() {
        let mut history = RemedyHistory::default();
        for (resolved, splittable_version, expected, rule) in [
            (10, Some(1), Register, "the cheapest is first"),
            (10, Some(1), Search, "it changes nothing in the cluster"),
            (10, None, Search, "splits are off"),
            (10, Some(1), Split, "the search has found nothing"),
            (10, Some(1), Split, "the split has failed"),
            (10, Some(2), Search, "the split has not helped"),
            (
                11,
                Some(2),
                Split,
                "there are more locks, and each search scans again",
            ),
            (50, Some(3), Register, "the piece had caught up"),
        ] {
            history.on_resolved(resolved.into());
            assert_eq!(
                history.next(resolved.into(), splittable_version, 50.into()),
                expected,
                "{rule}"
            );
        }
    }
}
