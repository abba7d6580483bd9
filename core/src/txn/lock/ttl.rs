//! The TTL of prewrite locks.

use std::time::Duration;

/// The minimum lock TTL (client-go: `defaultLockTTL`).
const MIN_TTL_MS: u64 = 3_000;
/// Milliseconds per square root of a mebibyte (client-go: `ttlFactor`).
const TTL_FACTOR: f64 = 6_000.0;
const MEBIBYTE: f64 = 1024.0 * 1024.0;

/// The TTL in milliseconds of the locks of a transaction of `size` bytes that began `elapsed` ago.
/// It grows with the size, up to `managed`. Beyond that, heartbeats keep the locks alive.
pub(crate) fn lock_ttl_ms(size: usize, elapsed: Duration, managed: Duration) -> u64 {
    let managed_ms = millis(managed).max(MIN_TTL_MS);
    let by_size = TTL_FACTOR * (size as f64 / MEBIBYTE).sqrt();
    let by_size = (by_size as u64).clamp(MIN_TTL_MS, managed_ms);
    by_size.saturating_add(millis(elapsed))
}

/// Whether the locks of a transaction of `size` bytes live longer than the minimum.
pub(crate) fn has_long_ttl(size: usize) -> bool {
    lock_ttl_ms(size, Duration::ZERO, Duration::MAX) > MIN_TTL_MS
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_ttl_grows_with_the_size_and_age_of_the_transaction() {
        const MIB: usize = 1024 * 1024;
        let managed = Duration::from_secs(20);
        for (size, elapsed_ms, expected) in [
            (0, 0, 3_000),
            (16 * 1024 - 1, 0, 3_000),
            (64 * 1024, 0, 3_000),
            (MIB, 0, 6_000),
            (4 * MIB, 0, 12_000),
            (400 * MIB, 0, 20_000),
            (MIB, 700, 6_700),
        ] {
            let ttl = lock_ttl_ms(size, Duration::from_millis(elapsed_ms), managed);
            assert_eq!(ttl, expected, "{size} bytes, {elapsed_ms} ms old");
        }
    }
}
