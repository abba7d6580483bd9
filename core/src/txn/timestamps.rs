//! The timestamps at which transactions, snapshots and GC rounds start.

use std::time::Duration;

use super::lock::ttl::millis;
use crate::base::{Error, Result, Timestamp, boxed};
use crate::call::Call;
use crate::cluster::TimestampSource;
use crate::plant;

/// Fetches a timestamp that is above those of all finished commits.
pub(crate) async fn new_timestamp(
    oracle: &TimestampSource,
    call: &mut Call<'_>,
) -> Result<Timestamp> {
    plant!(BeginInThePast => boxed(oracle.low_resolution(call)).await);
    oracle.timestamp(call).await
}

/// The timestamp of `age` ago.
pub(crate) fn before(now: Timestamp, age: Duration) -> Result<Timestamp> {
    match now.physical_ms().checked_sub(millis(age)) {
        None | Some(0) => Err(Error::invalid_argument(format!(
            "{age:?} ago is before the first timestamp"
        ))),
        Some(ms) => Ok(Timestamp::new(ms, 0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_timestamp_must_be_after_the_epoch() {
        let now = Timestamp::new(10_000, 7);
        let ago = |ms| before(now, Duration::from_millis(ms));
        assert_eq!(ago(0), Ok(Timestamp::new(10_000, 0)));
        assert_eq!(ago(9_000), Ok(Timestamp::new(1_000, 0)));
        assert!(ago(10_000).is_err() && ago(10_001).is_err());
        assert!(before(now, Duration::MAX).is_err());
    }
}
