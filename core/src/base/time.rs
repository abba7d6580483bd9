//! Two kinds of time, never mixed: [`Instant`] for deadlines, [`Timestamp`] for versions.
//!
//! Neither is read here: instants come from the driver, timestamps from PD's timestamp oracle.

use std::fmt;
use std::ops::{Add, Sub};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

/// A point on the driver's monotonic clock, in nanoseconds since the driver started.
///
/// Only differences and comparisons are meaningful. Arithmetic saturates, so that a deadline far
/// away is [`Instant::FAR_FUTURE`] instead of an overflow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(u64);

impl Instant {
    /// The driver's start.
    pub const ZERO: Instant = Instant(0);
    /// Later than every deadline.
    pub const FAR_FUTURE: Instant = Instant(u64::MAX);

    /// The instant `nanos` nanoseconds after the driver's start.
    pub const fn from_nanos(nanos: u64) -> Self {
        Instant(nanos)
    }

    /// The instant `millis` milliseconds after the driver's start.
    pub const fn from_millis(millis: u64) -> Self {
        Instant(millis.saturating_mul(1_000_000))
    }

    /// Nanoseconds since the driver's start.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Whole milliseconds since the driver's start.
    pub const fn as_millis(self) -> u64 {
        self.0 / 1_000_000
    }

    /// The time since `earlier`, zero if `earlier` is not earlier.
    pub const fn since(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Claims work that is done at most once in an `interval`. `last` is the time of the last claim, in
/// nanoseconds.
pub(crate) fn claim_interval(last: &AtomicU64, now: Instant, interval: Duration) -> bool {
    let claim = |at| (now >= Instant::from_nanos(at) + interval).then_some(now.as_nanos());
    last.fetch_update(Relaxed, Relaxed, claim).is_ok()
}

/// The earlier of two limits; `None` is no limit.
pub(crate) fn earliest<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
    one.into_iter().chain(other).min()
}

impl Add<Duration> for Instant {
    type Output = Instant;
    #[inline]
    fn add(self, rhs: Duration) -> Instant {
        let nanos = u64::try_from(rhs.as_nanos()).unwrap_or(u64::MAX);
        Instant(self.0.saturating_add(nanos))
    }
}

impl Sub for Instant {
    type Output = Duration;
    fn sub(self, rhs: Instant) -> Duration {
        self.since(rhs)
    }
}

/// A timestamp of PD's oracle: 46 bits of milliseconds since the Unix epoch, 18 bits of counter.
///
/// Transactions have a start and a commit timestamp. A snapshot sees all commits at or below its
/// timestamp. (client-go: `oracle.ComposeTS`)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(u64);

/// The number of bits in the logical part of a [`Timestamp`].
pub(crate) const LOGICAL_BITS: u32 = 18;

impl Timestamp {
    /// Before every transaction.
    pub const ZERO: Timestamp = Timestamp(0);
    /// The largest timestamp. A read at it returns the latest committed version.
    pub const MAX: Timestamp = Timestamp(u64::MAX);

    /// Composes a timestamp. The logical part must be below 2^18, or it overflows into the physical
    /// part.
    pub const fn new(physical_ms: u64, logical: u64) -> Self {
        Timestamp((physical_ms << LOGICAL_BITS).wrapping_add(logical))
    }

    /// Creates a timestamp from its wire format.
    pub const fn from_u64(value: u64) -> Self {
        Timestamp(value)
    }

    /// Returns the timestamp in its wire format.
    pub const fn as_u64(self) -> u64 {
        self.0
    }

    /// Milliseconds since the Unix epoch.
    pub const fn physical_ms(self) -> u64 {
        self.0 >> LOGICAL_BITS
    }

    /// The counter within the millisecond.
    pub const fn logical(self) -> u64 {
        self.0 & ((1 << LOGICAL_BITS) - 1)
    }

    /// The first timestamp of a point in time; [`Timestamp::ZERO`] for one before 1970
    /// (client-go: `oracle.GoTimeToTS`).
    pub fn from_time(time: SystemTime) -> Self {
        let since = time
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        Timestamp::new(ms.min(u64::MAX >> LOGICAL_BITS), 0)
    }

    /// The wall-clock time, in whole milliseconds (client-go: `oracle.GetTimeFromTS`).
    pub fn to_time(self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.physical_ms())
    }

    /// Whether no timestamp was given ([`Timestamp::ZERO`] means "none" on the wire).
    pub const fn is_zero(self) -> bool {
        self.0 == 0
    }

    /// The next timestamp, [`Timestamp::MAX`] at the end.
    pub const fn next(self) -> Timestamp {
        Timestamp(self.0.saturating_add(1))
    }

    /// The timestamp before this one; zero for zero.
    #[must_use]
    pub const fn previous(self) -> Self {
        Timestamp::from_u64(self.as_u64().saturating_sub(1))
    }
}

impl From<u64> for Timestamp {
    fn from(value: u64) -> Self {
        Timestamp(value)
    }
}

impl From<Timestamp> for u64 {
    fn from(value: Timestamp) -> Self {
        value.0
    }
}

/// Parses the decimal number that `Display` writes.
impl std::str::FromStr for Timestamp {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Timestamp)
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timestamp_is_parsed_as_it_is_displayed() {
        assert_eq!(Timestamp::MAX.to_string().parse(), Ok(Timestamp::MAX));
        assert!("4.6e17".parse::<Timestamp>().is_err());
    }

    #[test]
    fn instants_saturate_at_both_ends() {
        assert_eq!(
            Instant::FAR_FUTURE + Duration::from_secs(1),
            Instant::FAR_FUTURE
        );
        assert_eq!(Instant::ZERO + Duration::MAX, Instant::FAR_FUTURE);
        assert_eq!(Instant::ZERO - Instant::from_millis(3), Duration::ZERO);
        assert_eq!(
            Instant::from_millis(5) - Instant::from_millis(3),
            Duration::from_millis(2)
        );
    }

    #[test]
    fn timestamps_split_into_milliseconds_and_counter() {
        let ts = Timestamp::new(1_700_000_000_000, 42);
        assert_eq!((ts.physical_ms(), ts.logical()), (1_700_000_000_000, 42));
        assert_eq!(Timestamp::from(ts.as_u64()), ts);
        assert_eq!(Timestamp::MAX.next(), Timestamp::MAX);
        assert_eq!(
            Timestamp::from_time(ts.to_time()),
            Timestamp::new(ts.physical_ms(), 0)
        );
        let long_ago = SystemTime::UNIX_EPOCH - Duration::from_secs(1);
        assert_eq!(Timestamp::from_time(long_ago), Timestamp::ZERO);
    }
}
