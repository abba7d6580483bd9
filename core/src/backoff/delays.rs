//! The rules for each [`BackoffKind`]: its first delay, its longest delay, its jitter, and whether
//! it counts against the budget. (client-go: `retry.Config`)

use crate::base::{BackoffKind, Random};

/// The base and the cap of a kind in milliseconds, and its jitter. Delay n (from 0) is the base
/// doubled n times, limited to the cap, and jittered.
const fn spec(kind: BackoffKind) -> (u32, u32, KindJitter) {
    use KindJitter::{Equal, None};
    match kind {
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
    }
}

/// The delay after `completed` backoffs of the same kind, in milliseconds. `lock_base_ms` replaces
/// the base of [`BackoffKind::TxnLockFast`].
pub(crate) fn draw_ms(kind: BackoffKind, completed: u8, lock_base_ms: u16, random: &Random) -> u64 {
    let (mut base_ms, cap_ms, jitter) = spec(kind);
    if kind == BackoffKind::TxnLockFast {
        base_ms = lock_base_ms.into();
    }
    let ms = (u64::from(base_ms) << completed.min(31)).min(u64::from(cap_ms));
    match jitter {
        KindJitter::None => ms,
        KindJitter::Equal => ms / 2 + random.below(ms / 2),
    }
}

/// The first delay of a kind, in milliseconds. Of several deferred backoffs, the one with the
/// largest is used.
pub(crate) const fn base_ms(kind: BackoffKind) -> u32 {
    let (base_ms, ..) = spec(kind);
    base_ms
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

/// Whether it is part of a wait that has an option of its own, so that turning retries off does not
/// end it: for a pessimistic lock, or for a commit timestamp.
pub(crate) fn is_requested_wait(kind: BackoffKind) -> bool {
    matches!(kind, BackoffKind::LockTaken | BackoffKind::CommitTsLag)
}
