//! The rules for each [`BackoffKind`]: its first delay, its longest delay, its jitter, and whether
//! it counts against the budget. (client-go: `retry.Config`)

use crate::base::{BackoffKind, Random};

/// The most doublings of a first delay. More would overflow a 32-bit factor.
pub(super) const DELAY_DOUBLINGS_MAX: u8 = 31;

/// The delays of one kind. Delay n (from 0) is the base doubled n times, limited to the cap, and
/// jittered.
struct KindDelays {
    base_ms: u32,
    cap_ms: u32,
    jitter: KindJitter,
}

const fn delays_of(kind: BackoffKind) -> KindDelays {
    use KindJitter::{Equal, None};
    let (base_ms, cap_ms, jitter) = match kind {
        BackoffKind::TikvRpc => (100, 2_000, Equal),
        BackoffKind::TiflashRpc => (100, 2_000, Equal),
        BackoffKind::TxnLock => (100, 3_000, Equal),
        BackoffKind::TxnLockFast => (10, 3_000, Equal),
        // Constant, or the call that has waited longest would retry least often.
        BackoffKind::LockTaken => (20, 20, Equal),
        BackoffKind::PdRpc => (500, 3_000, Equal),
        BackoffKind::RegionMiss => (2, 500, None),
        BackoffKind::RegionScheduling => (2, 500, None),
        BackoffKind::TikvServerBusy => (2_000, 10_000, Equal),
        BackoffKind::TiflashServerBusy => (2_000, 10_000, Equal),
        BackoffKind::TikvDiskFull => (500, 5_000, None),
        BackoffKind::RegionRecoveryInProgress => (100, 10_000, Equal),
        BackoffKind::StaleCommand => (2, 1_000, None),
        BackoffKind::MaxTsNotSynced => (2, 500, None),
        BackoffKind::CommitTsLag => (2, 500, None),
        BackoffKind::RegionNotInitialized => (2, 1_000, None),
        BackoffKind::IsWitness => (1_000, 10_000, Equal),
    };
    KindDelays {
        base_ms,
        cap_ms,
        jitter,
    }
}

/// The delay after `completed` backoffs of the same kind, in milliseconds. `lock_base_ms` replaces
/// the base of [`BackoffKind::TxnLockFast`].
pub(crate) fn draw_ms(kind: BackoffKind, completed: u8, lock_base_ms: u16, random: &Random) -> u64 {
    let delays = delays_of(kind);
    let base_ms = if kind == BackoffKind::TxnLockFast {
        u64::from(lock_base_ms)
    } else {
        u64::from(delays.base_ms)
    };
    let doubled = base_ms << completed.min(DELAY_DOUBLINGS_MAX);
    let ms = doubled.min(u64::from(delays.cap_ms));
    match delays.jitter {
        KindJitter::None => ms,
        KindJitter::Equal => ms / 2 + random.below(ms / 2),
    }
}

/// The first delay of a kind, in milliseconds. Of several deferred backoffs, the one with the
/// largest first delay is used.
pub(crate) const fn base_ms(kind: BackoffKind) -> u32 {
    delays_of(kind).base_ms
}

/// Whether backoffs of this kind are not charged to the budget.
pub(super) const fn is_excluded(kind: BackoffKind) -> bool {
    matches!(kind, BackoffKind::TikvServerBusy)
}

/// Whether this kind waits for the lock of another transaction.
pub(super) const fn is_lock(kind: BackoffKind) -> bool {
    matches!(
        kind,
        BackoffKind::TxnLock | BackoffKind::TxnLockFast | BackoffKind::LockTaken
    )
}

/// The values of [`Jitter`](super::Jitter) that the kinds use.
enum KindJitter {
    None,
    /// Half of the delay is fixed, the other half is random.
    Equal,
}

/// Whether this kind waits for a pessimistic lock or for a commit timestamp. These waits have
/// options of their own, so turning retries off does not end them.
pub(crate) fn is_requested_wait(kind: BackoffKind) -> bool {
    matches!(kind, BackoffKind::LockTaken | BackoffKind::CommitTsLag)
}
