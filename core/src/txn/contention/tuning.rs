//! The constants of the rule for busy keys. They were measured together, so run `just regress`
//! after changing one.
//!
//! A constant that ends with `_DIVISOR` gives a share: the time is divided by it.

use std::time::Duration;

// The age of a call.

/// The age at which every call is old. Earlier locks would give more commits, but writers without
/// locks would get none.
pub(super) const OLD_AGE: Duration = Duration::from_secs(1);
/// The share of its timeout after which a call is old. The rest is needed for the wait in TiKV.
pub(super) const OLD_DIVISOR: u32 = 4;
/// A call is late once only this share of its spare time is left (see `schedule`). It would
/// probably time out in its turn.
pub(super) const LATE_DIVISOR: u32 = 4;
/// A call leaves TiKV's lock queue once only this share of its spare time is left. TiKV ignores
/// the deadline, and would still grant the lock.
pub(super) const END_OF_LOCK_WAIT_DIVISOR: u32 = 6;
/// A call sends no commit once only this share of its spare time is left, since the commit would
/// probably be undetermined.
pub(super) const NO_COMMIT_DIVISOR: u32 = 10;
/// The maximum spare time. A longer timeout needs no larger margins: its commit is no slower.
pub(super) const SPARE_MAX: Duration = Duration::from_secs(10);
/// The share of its time that is kept for a pessimistic closure, whose duration is not known yet.
pub(super) const UNKNOWN_RUN_DIVISOR: u32 = 5;

// Turns.

/// The time for which any call may block others, in addition to twice its longest attempt. It is
/// far above the time of a commit, so that only a stuck call exceeds it.
pub(crate) const HOLD_MIN: Duration = Duration::from_millis(500);
/// The longest hold. It is shorter than the time for which a write without a timeout waits for a
/// lock.
pub(super) const HOLD_MAX: Duration = Duration::from_secs(60);
/// The interval at which a call renews its turn while it waits for a lock: half of `HOLD_MIN`.
pub(crate) const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
/// The share of its wait so far after which a call checks the hold of the current turn again. With
/// a constant interval, the timers of a long queue would be quadratic.
pub(super) const CHECK_DIVISOR: u32 = 8;
/// A holder that commits nothing until less than this share of its hold is left counts as stalled.
/// Its locks expire at the end of the hold, and the next call began to wait a little later.
pub(super) const STALL_DIVISOR: u32 = 5;
/// The additional hold of a shared turn. If it is slow, the key's queue in TiKV is probably long,
/// and further writes must not be released into it.
pub(super) const SHARED_GRACE: Duration = Duration::from_secs(5);
/// The most blind writes of a key that run together. TiKV executes them in sequence, and one that
/// times out in its queue there may be undetermined.
pub(super) const SHARED_MAX: usize = 16;
/// The share of their timeout for which blind writes should wait in TiKV at most. After a longer
/// wait fewer share the turn, however many clients send them.
pub(super) const SHARED_WAIT_DIVISOR: u32 = 8;
/// The most keys of a turn. A larger transaction takes the turn of its busy key only, since each
/// queue costs time.
pub(crate) const TURN_KEYS_MAX: usize = 16;
/// The most blocked calls that are overtaken. Without a limit, a long queue would be quadratic.
pub(super) const OVERTAKEN_MAX: usize = 32;
/// The most times that a call leaves the queue of a range to run beside the others. Without a
/// limit, the number of runs could be quadratic in the number of calls.
pub(super) const EARLY_RUNS_MAX: u32 = 3;

// Backoffs.

/// The least time by which a backoff is scaled, so that no call retries without a wait.
pub(super) const BACKOFF_BASE_MIN: Duration = Duration::from_millis(1);
/// The most time by which a backoff is scaled. A slower commit has probably waited for something
/// that the next one will not meet, such as a crashed client's lock.
pub(super) const BACKOFF_BASE_MAX: Duration = Duration::from_millis(100);
/// The longest backoff, so that a call notices when the conflicts have ended.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The losses of a racing call before its backoff grows. Short backoffs keep a key in use among few
/// clients, and long ones save the store's CPU time among many.
pub(super) const CONSTANT_BACKOFFS: u32 = 3;
/// The factor by which the backoff then grows with each loss. Lost attempts take the store's CPU
/// time.
pub(super) const BACKOFF_GROWTH: u32 = 3;
/// The number of losses for which a slowly growing backoff stays constant. A few clients cause
/// fewer losses than this. A growing backoff starves the call that has failed most often, unless
/// locks end its losses.
pub(super) const SLOW_CONSTANT_BACKOFFS: u32 = 7;
/// The most time by which a slowly growing backoff is scaled. Its attempts include waits for locks.
pub(super) const SLOW_BASE_MAX: Duration = Duration::from_millis(20);
/// The most times that a slowly growing backoff doubles. It then stays near a second.
pub(super) const SLOW_DOUBLINGS_MAX: u32 = 6;

// Blind writes.

/// The number of losses from which a blind write may be starving. Fewer losses happen by chance.
pub(super) const BLIND_STARVING_LOSSES: u32 = 4;
/// The maximum backoff of a blind write, as a multiple of its base. It is small, since the write
/// holds a share of the turn meanwhile.
pub(super) const BLIND_BACKOFF_FACTOR_MAX: u32 = 4;
/// The share of its timeout after which one loss to a lock counts as starvation. A blind write
/// never gets a key for which others wait in TiKV.
pub(super) const BLIND_LOCKED_DIVISOR: u32 = 10;
/// The share after which conflicts count as starvation. It is large, since a retry soon succeeds.
pub(super) const BLIND_CONFLICTS_DIVISOR: u32 = 2;
/// The time after its first loss from which a blind write is starving. This also applies to a call
/// without a timeout.
pub(super) const BLIND_TIME_LOST_MAX: Duration = Duration::from_secs(2);
/// The documented limit of a blind write without a timeout. `transact` has none.
pub(super) const BLIND_ATTEMPTS_MAX: u32 = 100;
/// The last of these attempts lock, so that conflicts alone do not use them up.
pub(super) const BLIND_LOCKING_ATTEMPTS: u32 = 10;

// Locks.

/// The TTL of an attempt's locks. After a crash they block others as long as those of an optimistic
/// commit.
pub(crate) const LOCK_TTL: Duration = Duration::from_secs(3);
/// The most keys that are locked one after the other, since each takes a round trip.
pub(super) const SINGLE_LOCKS_MAX: usize = 64;
/// The most keys whose values the lock requests return, so that the closure need not read them.
pub(crate) const LOCKED_VALUES_MAX: usize = 16;
/// The time after which an attempt that waits for a further key first looks at that key's lock. It
/// may be in a deadlock that TiKV does not detect.
pub(crate) const FIRST_LOCK_CHECK: Duration = Duration::from_millis(50);
/// A call leaves TiKV's queue only for a lock that has blocked a whole request. By default, TiKV
/// lets a request wait for a second, and the age of a lock is known to a tenth of that.
pub(super) const STUCK_LOCK_AGE_MIN: Duration = Duration::from_millis(900);
/// A wait for a lock of at least this time gives a client priority in TiKV, for the same time
/// again. The priority ends soon, or one client's backlog would stop all other clients.
pub(super) const PRIORITY_TIME: Duration = Duration::from_millis(100);
/// An older timestamp of a call's arrival is not used for its locks, since GC might pass it.
pub(super) const ARRIVAL_AGE_MAX: Duration = Duration::from_secs(60);
/// The share of `txn.max_age` after which the timestamp of a call's arrival is not used either.
pub(super) const ARRIVAL_AGE_DIVISOR: u32 = 2;
/// The longest delay of a call after a commit under locks: enough for others to begin first.
pub(super) const DELAY_AFTER_LOCKS_MAX: Duration = Duration::from_millis(20);
/// The bounds of the time between two lock requests of a late pessimistic call. It keeps its turn
/// meanwhile, so the upper one is well below the hold.
pub(crate) const LATE_INTERVAL_MIN: Duration = Duration::from_millis(1);
pub(crate) const LATE_INTERVAL_MAX: Duration = Duration::from_millis(125);
