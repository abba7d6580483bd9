//! Limits how long a commit blocks others with its own locks while it waits for another lock. No I/O.
//!
//! Readers can't pass the locks of an async commit, and TiKV's deadlock detector does not see a prewrite that waits.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::ttl::has_long_ttl;

/// Larger commits keep their heartbeats: too much work would be lost (client-go: `TTLRefreshedTxnSize`).
const LARGE_BYTES: usize = 32 * 1024 * 1024;

/// The properties of a commit that decide its [`Rule`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiter {
    pub(super) is_pessimistic: bool,
    pub(super) is_async: bool,
    pub(super) bytes: usize,
    /// Whether a heartbeat may have extended its primary lock.
    pub(super) is_extended: bool,
}

/// What a commit does while it waits for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// It sends no heartbeats. Others can roll it back within seconds; if nobody does, it goes on.
    LetExpire,
    /// Its locks would block readers for more than a few seconds, so it fails with a write conflict after the safe window.
    GiveUp,
    /// It keeps its locks alive. Readers can pass them.
    KeepAlive,
}

impl Waiter {
    pub(super) fn rule(self) -> Rule {
        let is_long_lived = self.is_pessimistic || self.is_extended || has_long_ttl(self.bytes);
        match (self.is_async, is_long_lived) {
            (true, true) => Rule::GiveUp,
            (false, _) if self.is_pessimistic || self.bytes > LARGE_BYTES => Rule::KeepAlive,
            _ => Rule::LetExpire,
        }
    }
}

/// What the prewrites and the heartbeats of one commit know of each other.
#[derive(Default)]
pub(super) struct LockWaits {
    /// The number of batches that hold back the heartbeats.
    waiting: AtomicUsize,
    is_extended: AtomicBool,
}

/// Holds back the heartbeats until it is dropped.
pub(super) struct NoHeartbeats<'a>(&'a LockWaits);

impl LockWaits {
    /// Whether a heartbeat may be sent now. If so, the lock counts as extended.
    pub(super) fn allow_heartbeat(&self) -> bool {
        let is_allowed = self.waiting.load(Ordering::Relaxed) == 0;
        self.is_extended.fetch_or(is_allowed, Ordering::Relaxed);
        is_allowed
    }

    pub(super) fn is_extended(&self) -> bool {
        self.is_extended.load(Ordering::Relaxed)
    }

    pub(super) fn hold_heartbeats(&self) -> NoHeartbeats<'_> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        NoHeartbeats(self)
    }
}

impl Drop for NoHeartbeats<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rule_for_each_kind_of_commit() {
        for (is_pessimistic, is_async, is_extended, bytes, rule) in [
            (false, true, false, 1, Rule::LetExpire),
            (false, true, false, 256 * 1024, Rule::LetExpire),
            (false, true, false, 1024 * 1024, Rule::GiveUp),
            (false, true, true, 1, Rule::GiveUp),
            (true, true, false, 1, Rule::GiveUp),
            (false, false, false, LARGE_BYTES, Rule::LetExpire),
            (false, false, true, 1, Rule::LetExpire),
            (false, false, false, LARGE_BYTES + 1, Rule::KeepAlive),
            (true, false, false, 1, Rule::KeepAlive),
        ] {
            let waiter = Waiter {
                is_pessimistic,
                is_async,
                bytes,
                is_extended,
            };
            assert_eq!(waiter.rule(), rule, "{waiter:?}");
        }
    }
}
