//! Limits how long a commit blocks others with its own locks while it waits for another lock. No I/O.
//!
//! Readers can't pass the locks of an async commit, and TiKV's deadlock detector does not see a prewrite that waits.

use std::time::Duration;

use crate::base::time::Instant;
use crate::txn::lock::TxnLock;
use crate::txn::lock::ttl::has_long_ttl;

/// Larger commits keep their heartbeats: too much work would be lost (client-go: `TTLRefreshedTxnSize`).
const LARGE_BYTES: usize = 32 * 1024 * 1024;
/// A batch that waits is sent again after a second at most.
const HOLD: Duration = Duration::from_millis(1_500);
/// How long a commit whose locks block readers may wait for another lock.
const GIVE_UP_AFTER: Duration = Duration::from_secs(2);

/// The properties of a commit that decide its [`Rule`].
#[derive(Clone, Copy, Debug)]
pub(super) struct WaitingCommit {
    pub(super) is_pessimistic: bool,
    pub(super) is_async: bool,
    pub(super) bytes: usize,
}

/// What a commit does while it waits for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// It sends no heartbeats. Others can roll it back within seconds; if nobody does, it goes on.
    LetExpire,
    /// Its locks would block readers for much longer, so it is rolled back. It fails with a write conflict once the
    /// awaited lock is gone.
    GiveUp,
    /// It keeps its locks alive. Readers can pass them.
    KeepAlive,
}

impl WaitingCommit {
    /// Whether the primary is locked before the other keys. Readers can't pass a lock whose primary is missing, and would
    /// wait for its whole TTL.
    pub(super) fn locks_primary_first(self) -> bool {
        !self.is_pessimistic && has_long_ttl(self.bytes)
    }

    /// The rule for a batch that has `waited` so long.
    pub(super) fn rule(self, waits: &LockWaits, waited: Duration) -> Rule {
        let blocks_readers = self.is_async && waits.has_locks;
        let is_long_lived = self.is_pessimistic || waits.is_extended || has_long_ttl(self.bytes);
        if blocks_readers && is_long_lived && waited >= GIVE_UP_AFTER {
            Rule::GiveUp
        } else if !blocks_readers && (self.is_pessimistic || self.bytes > LARGE_BYTES) {
            Rule::KeepAlive
        } else {
            Rule::LetExpire
        }
    }
}

/// What the prewrites and the heartbeats of one commit know of each other.
#[derive(Default)]
pub(super) struct LockWaits {
    /// No heartbeat is sent before this time.
    held_until: Instant,
    /// Whether a heartbeat may have extended the primary lock.
    is_extended: bool,
    /// Whether a prewrite has locked its keys.
    pub(super) has_locks: bool,
    /// The lock for which the commit has followed [`Rule::GiveUp`].
    pub(super) given_up_for: Option<TxnLock>,
}

impl LockWaits {
    /// Whether a heartbeat may be sent now. If so, the lock counts as extended.
    pub(super) fn allow_heartbeat(&mut self, now: Instant) -> bool {
        let is_allowed = now >= self.held_until;
        self.is_extended |= is_allowed;
        is_allowed
    }

    /// Holds back the heartbeats, until the batch that waits would have met its lock again.
    pub(super) fn hold_heartbeats(&mut self, now: Instant) {
        self.held_until = now + HOLD;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rule_for_each_kind_of_commit() {
        use Rule::{GiveUp, KeepAlive, LetExpire};
        for (kind, bytes, waited, rule) in [
            ("async, has locks", 256 << 10, 60, LetExpire),
            ("async, has locks", 1 << 20, 1, LetExpire),
            ("async, has locks", 1 << 20, 2, GiveUp),
            ("async", 1 << 20, 60, LetExpire),
            ("async, has locks, extended", 1, 2, GiveUp),
            ("async, has locks, pessimistic", 1, 2, GiveUp),
            ("async, pessimistic", 1, 60, KeepAlive),
            ("has locks, extended", LARGE_BYTES, 60, LetExpire),
            ("has locks", LARGE_BYTES + 1, 60, KeepAlive),
            ("has locks, pessimistic", 1, 60, KeepAlive),
        ] {
            let waiter = WaitingCommit {
                is_pessimistic: kind.contains("pessimistic"),
                is_async: kind.contains("async"),
                bytes,
            };
            let waits = LockWaits {
                is_extended: kind.contains("extended"),
                has_locks: kind.contains("has locks"),
                ..LockWaits::default()
            };
            let found = waiter.rule(&waits, Duration::from_secs(waited));
            assert_eq!(found, rule, "{kind}, {bytes} bytes, {waited} s");
            let is_first = !waiter.is_pessimistic && bytes > 256 << 10;
            assert_eq!(waiter.locks_primary_first(), is_first);
        }
    }
}
