//! Limits how long a commit blocks others with its locks while it waits for another lock. No I/O.
//!
//! Readers cannot bypass the locks of an async commit, and TiKV's deadlock detector does not see a
//! waiting prewrite. A commit that validates its reads has such locks too, and counts as async
//! here. The first row that applies decides, in most cases through a [`Rule`]:
//!
//! | commit | has waited | decision |
//! |---|---|---|
//! | it yields to locks, and meets a [busy key](find_busy_key_lock) | any time | write conflict |
//! | its caller has stopped waiting | half of the progress timeout | `Fail` |
//! | async with locks; pessimistic, extended by a heartbeat or with a long TTL | 2 s | `GiveUp` |
//! | not async, or no locks yet; pessimistic or above 32 MiB | any time | `KeepAlive` |
//! | another transaction is waiting for its locks | any time | `GiveUp` |
//! | it has locks, and waits for a busy key | any time | `GiveUp` |
//! | any other | any time | `LetExpire` |
//!
//! With `KeepAlive` and `LetExpire`, the prewrite waits for the lock. Then its deadline decides:
//!
//! | time until the deadline | decision |
//! |---|---|
//! | [at most the last round trip](is_too_late_to_resend) | time out without another request |
//! | any other, or no deadline | resend |
//!
//! Optimistic commits wait only for older transactions. So in a cycle of waits, a pessimistic
//! transaction waits for an optimistic commit. That commit finds the waiter in its store's list,
//! and gives up. The holder of a busy key may also wait in a read, which no list shows. But that
//! holder nearly always commits, so the wait for its lock would end in a conflict anyway.
//!
//! The numbers are details that may change. With `LetExpire`, the locks of an optimistic commit
//! expire after their TTL: 3 s, or up to `txn.lock_ttl` if it is large (`txn::lock::ttl`).

use std::time::Duration;

use super::prewrite::lock_conflict;
use crate::base::{Instant, Result, Timestamp};
use crate::txn::lock::ttl::{has_long_ttl, millis};
use crate::txn::lock::{LockKind, TxnLock, locked};

/// Larger commits keep their heartbeats, to lose less work (client-go: `TTLRefreshedTxnSize`).
const LARGE_BYTES: usize = 32 * 1024 * 1024;
/// The time for which heartbeats are suspended. A blocked batch is resent within a second.
const SUSPENSION: Duration = Duration::from_millis(1_500);
/// The longest wait of a commit whose locks block readers.
const GIVE_UP_AFTER: Duration = Duration::from_secs(2);
/// The default TTL of pessimistic locks, in this library and in others.
const DEFAULT_TTL: Duration = Duration::from_secs(20);
/// The wait for a pessimistic lock after which a commit looks for its own waiters, and the least
/// time between two such checks.
const WAITERS_INTERVAL: Duration = Duration::from_millis(5);
/// The same for the lock of another commit, which normally ends within a few round trips.
const WAITERS_INTERVAL_BEHIND_COMMIT: Duration = Duration::from_millis(100);

/// The properties of a commit that decide its [`Rule`].
#[derive(Clone, Copy, Debug)]
pub(super) struct WaitingCommit {
    pub(super) start_ts: Timestamp,
    pub(super) is_pessimistic: bool,
    /// Whether the lock of a busy key is a write conflict at once.
    pub(super) yields_to_locks: bool,
    /// Whether the commit is async, or validates its reads.
    pub(super) blocks_readers: bool,
    pub(super) bytes: usize,
    /// The time without progress after which the commit is stopped, if its caller has stopped
    /// waiting.
    pub(super) progress_timeout: Option<Duration>,
}

/// The behaviour of a commit while it waits for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// Fails before the progress timeout stops the commit. The error names the rejected key. If the
    /// commit is undetermined, the committer looks up the outcome on that key, and can then remove
    /// the commit's locks.
    Fail,
    /// Sends no heartbeats. Others can roll it back within seconds; if none does, it continues.
    LetExpire,
    /// Rolls back, since its locks would block others for much longer. Fails with a write conflict
    /// once the awaited lock is gone.
    GiveUp,
    /// Keeps its locks alive. Readers can bypass them.
    KeepAlive,
}

impl WaitingCommit {
    /// Whether the primary is locked before the other keys. Readers cannot bypass a lock whose
    /// primary is missing, and would wait for its whole TTL.
    pub(super) fn locks_primary_first(self) -> bool {
        !self.is_pessimistic && has_long_ttl(self.bytes)
    }

    /// The rule for a batch that has `waited` this long.
    fn rule(self, waits: &LockWaits, waited: Duration) -> Rule {
        let blocks_readers = self.blocks_readers && waits.has_locks;
        let is_long_lived = self.is_pessimistic || waits.is_extended || has_long_ttl(self.bytes);
        if self
            .progress_timeout
            .is_some_and(|timeout| waited >= timeout / 2)
        {
            Rule::Fail
        } else if blocks_readers && is_long_lived && waited >= GIVE_UP_AFTER {
            Rule::GiveUp
        } else if !blocks_readers && (self.is_pessimistic || self.bytes > LARGE_BYTES) {
            Rule::KeepAlive
        } else if waits.has_locks && waits.may_be_in_cycle {
            Rule::GiveUp
        } else {
            Rule::LetExpire
        }
    }
}

/// Finds a pessimistic lock that shows that transactions queue for its key: the key has passed on
/// from the `last` holder, or the lock has less than the usual TTL, like those that `transact`
/// takes.
pub(super) fn find_busy_key_lock<'a>(
    locks: &'a [TxnLock],
    last: Option<&TxnLock>,
    usual_ttl: Duration,
) -> Option<&'a TxnLock> {
    // The last lock, if its holder no longer has any of the locks.
    let released = last.filter(|last| locks.iter().all(|lock| lock.txn != last.txn));
    let mut pessimistic = locks
        .iter()
        .filter(|lock| lock.kind == LockKind::Pessimistic);
    pessimistic.find(|lock| {
        released.is_some_and(|previous| previous.key == lock.key)
            || lock.ttl_ms < millis(usual_ttl.min(DEFAULT_TTL))
    })
}

/// Whether a blocked prewrite should time out instead of being resent. A prewrite that is in flight
/// at the deadline would make the commit undetermined. `round_trip` is the duration of the last
/// resend, if there was one.
pub(super) fn is_too_late_to_resend(time_left: Duration, round_trip: Option<Duration>) -> bool {
    round_trip.is_some_and(|round_trip| time_left <= round_trip)
}

/// The state that the prewrites and the heartbeats of one commit share.
#[derive(Default)]
pub(super) struct LockWaits {
    /// No heartbeat is sent before this time.
    suspended_until: Instant,
    /// Whether a heartbeat may have extended the primary lock.
    is_extended: bool,
    /// Whether a prewrite has locked its keys.
    pub(super) has_locks: bool,
    /// Whether a transaction is waiting for the commit's locks, or the commit has met the lock of a
    /// busy key.
    pub(super) may_be_in_cycle: bool,
    /// The time at which the commit last looked for waiters.
    checked_at: Instant,
    /// The lock for which the commit has followed [`Rule::GiveUp`].
    pub(super) given_up_for: Option<TxnLock>,
}

impl LockWaits {
    /// Whether a heartbeat may be sent now. If so, the lock counts as extended.
    pub(super) fn allow_heartbeat(&mut self, now: Instant) -> bool {
        let is_allowed = now >= self.suspended_until;
        self.is_extended |= is_allowed;
        is_allowed
    }

    /// Decides whether a batch that `lock` blocks looks for the commit's waiters now. If so, this
    /// records the check, so that the other batches skip it, and returns the interval between
    /// checks.
    ///
    /// The interval is also the maximum age of a cached list of waiters, since the previous check
    /// may have seen an older list already.
    pub(super) fn begin_check_for_waiters(
        &mut self,
        commit: WaitingCommit,
        lock: LockKind,
        since: Instant,
        now: Instant,
    ) -> Option<Duration> {
        let waited = now.since(since);
        let interval = match lock {
            LockKind::Pessimistic => WAITERS_INTERVAL,
            LockKind::Prewrite => WAITERS_INTERVAL_BEHIND_COMMIT,
        };
        let interval = interval.max(waited.min(SUSPENSION) / 4);
        let is_due = self.has_locks
            && commit.rule(self, waited) == Rule::LetExpire
            && now >= since.max(self.checked_at) + interval;
        if is_due {
            self.checked_at = now;
        }
        is_due.then_some(interval)
    }

    /// Handles the `lock` of a busy key. A commit that yields to locks fails with a write conflict.
    /// Any other commit is from now on treated as part of a cycle of waits.
    pub(super) fn on_busy_key(&mut self, commit: WaitingCommit, lock: &TxnLock) -> Result<()> {
        if commit.yields_to_locks {
            return Err(lock_conflict(lock, commit.start_ts));
        }
        self.may_be_in_cycle = true;
        Ok(())
    }

    /// Applies the [`Rule`] to a batch that `lock` blocks. Its wait began at `since`.
    pub(super) fn on_blocked(
        &mut self,
        commit: WaitingCommit,
        lock: &TxnLock,
        since: Instant,
        now: Instant,
    ) -> Result<()> {
        match commit.rule(self, now.since(since)) {
            Rule::Fail => return Err(locked(std::slice::from_ref(lock))),
            Rule::LetExpire => self.suspended_until = now + SUSPENSION,
            Rule::GiveUp => {
                self.given_up_for = Some(lock.clone());
                return Err(lock_conflict(lock, commit.start_ts));
            }
            Rule::KeepAlive => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb::{LockInfo, Op};

    use super::*;

    #[test]
    fn a_key_is_busy_if_its_pessimistic_lock_is_brief_or_has_passed_on() {
        let lock = |key: &'static str, lock_version, op: Op, lock_ttl| {
            TxnLock::from(LockInfo {
                key: key.into(),
                lock_version,
                lock_type: op.into(),
                lock_ttl,
                ..LockInfo::default()
            })
        };
        for (op, ttl_ms, last, is_busy) in [
            (Op::PessimisticLock, 20_000, None, false),
            (Op::PessimisticLock, 19_999, None, true),
            (Op::PessimisticLock, 20_000, Some(("k", 2)), false),
            (Op::PessimisticLock, 20_000, Some(("k", 1)), true),
            (Op::PessimisticLock, 20_000, Some(("other", 1)), false),
            (Op::Put, 3_000, Some(("k", 1)), false),
        ] {
            let locks = [lock("k", 2, op, ttl_ms)];
            let last = last.map(|(key, txn)| lock(key, txn, op, ttl_ms));
            let found = find_busy_key_lock(&locks, last.as_ref(), Duration::from_secs(30));
            assert_eq!(found.is_some(), is_busy, "{op:?}, {ttl_ms}, {last:?}");
        }
    }

    #[test]
    fn a_commit_with_locks_looks_for_waiters_at_growing_intervals() {
        let commit = WaitingCommit {
            start_ts: 1.into(),
            yields_to_locks: false,
            is_pessimistic: false,
            blocks_readers: true,
            bytes: 1,
            progress_timeout: None,
        };
        for (has_locks, lock, expected) in [
            (true, LockKind::Pessimistic, &[5, 10, 100, 200][..]),
            (true, LockKind::Prewrite, &[100, 200]),
            (false, LockKind::Pessimistic, &[]),
        ] {
            let mut waits = LockWaits {
                has_locks,
                ..LockWaits::default()
            };
            let checks = [0, 5, 6, 10, 100, 120, 200].into_iter().filter(|now| {
                let now = Instant::from_millis(*now);
                waits
                    .begin_check_for_waiters(commit, lock, Instant::ZERO, now)
                    .is_some()
            });
            assert_eq!(Vec::from_iter(checks), expected, "{lock:?}");
        }
    }

    #[test]
    fn the_kind_of_a_commit_and_its_waiting_time_decide_its_rule() {
        use Rule::{Fail, GiveUp, KeepAlive, LetExpire};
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
            ("has locks, in cycle", 1, 0, GiveUp),
            ("in cycle", 1, 0, LetExpire),
            ("has locks, in cycle", LARGE_BYTES + 1, 0, KeepAlive),
            ("pessimistic, abandoned", 1, 9, KeepAlive),
            ("pessimistic, abandoned", 1, 10, Fail),
        ] {
            let waiter = WaitingCommit {
                is_pessimistic: kind.contains("pessimistic"),
                blocks_readers: kind.contains("async"),
                bytes,
                start_ts: 1.into(),
                yields_to_locks: false,
                progress_timeout: kind.contains("abandoned").then(|| Duration::from_secs(20)),
            };
            let waits = LockWaits {
                is_extended: kind.contains("extended"),
                has_locks: kind.contains("has locks"),
                may_be_in_cycle: kind.contains("in cycle"),
                ..LockWaits::default()
            };
            let found = waiter.rule(&waits, Duration::from_secs(waited));
            assert_eq!(found, rule, "{kind}, {bytes} bytes, {waited} s");
            let is_first = !waiter.is_pessimistic && bytes > 256 << 10;
            assert_eq!(waiter.locks_primary_first(), is_first);
        }
    }
}
