//! The claim with which one of many workers runs a round.
//!
//! The safe point can't choose that worker behind a barrier: while the barrier moves, every worker
//! advances the safe point, and while it stands still, none does. So the worker of a round writes
//! the time into PD's metadata, and the others run none until that is an interval old.
//!
//! A PD that restricts its metadata storage gets the claim as an item of its global configuration.
//!
//! The claim only saves work. Concurrent rounds are safe, so a worker that can't reach the claim
//! runs its round anyway. A worker whose rounds fail writes no claim for an hour, since the fault
//! may be its own, and another worker may succeed. For the same reason, a slow round does not renew
//! its claim.
//!
//! A worker that is restarted in each round would take the claim as soon as it is free, and keep all
//! others from finishing one. So there is a second claim for taking over a round, which a worker
//! requests only after it has looked three times, and no round has ended meanwhile.

use std::time::Duration;

use bytes::Bytes;

use super::Collector;
use crate::base::{Error, Result, Timestamp};
use crate::call::counted;

/// The interval between rounds.
pub(crate) const INTERVAL: Duration = Duration::from_secs(600);
/// The margin by which PD's clock may fall short of an interval, due to latency and clock drift.
const TOLERANCE: Duration = Duration::from_secs(30);
/// The keys of the claims. A value is a timestamp, as a decimal number. A keyspace with a collector
/// of its own appends a slash and its id to the key.
pub(super) const ROUND_KEY: &str = "/tikv-rust/gc/round";
pub(super) const TAKEOVER_KEY: &str = "/tikv-rust/gc/takeover";

/// A worker's view of a claim.
pub(super) struct RoundClaim {
    key: &'static str,
    /// The last value that this worker has written.
    own: Timestamp,
}

impl RoundClaim {
    pub(super) fn new(key: &'static str) -> Self {
        RoundClaim {
            key,
            own: Timestamp::default(),
        }
    }

    /// Returns whether this worker may run a round. `now` is a timestamp that only it has.
    /// With `is_read_only`, it runs the round if the claim is free, but leaves the claim free.
    pub(super) async fn take(
        &mut self,
        gc: &Collector,
        now: Timestamp,
        is_read_only: bool,
    ) -> bool {
        let key = full_key(gc, self.key);
        let last = read(gc, &key).await;
        if last.is_ok_and(|last| !self.is_free(last, now)) {
            return false;
        }
        if is_read_only {
            return true;
        }
        // Other workers may have read the same value. `write` decides between them.
        let is_lost = write(gc, &key, now)
            .await
            .is_ok_and(|rival| !self.is_free(rival, now));
        if !is_lost {
            self.own = now;
        }
        !is_lost
    }

    /// Whether no other worker holds a claim with this value. It is `now` if the response to a
    /// write was lost, and the write repeated.
    fn is_free(&self, last: Timestamp, now: Timestamp) -> bool {
        // A value far in the future is left from a cluster that was restored with an earlier clock.
        last == self.own || last == now || is_due(last, now) || is_due(now, last)
    }
}

/// Whether `later` is an interval after `earlier`, or almost.
pub(super) fn is_due(earlier: Timestamp, later: Timestamp) -> bool {
    let lag_ms = later.physical_ms().saturating_sub(earlier.physical_ms());
    Duration::from_millis(lag_ms) >= INTERVAL - TOLERANCE
}

fn full_key(gc: &Collector, key: &'static str) -> String {
    match gc.handle.cluster.pd.codec().keyspace() {
        Some(id) => format!("{key}/{id}"),
        None => key.to_owned(),
    }
}

/// The name of a claim in the global configuration.
fn item_name(key: &str) -> &str {
    key.trim_start_matches('/')
}

/// Zero for a missing or unreadable value.
fn parse(value: &[u8]) -> Timestamp {
    let number = str::from_utf8(value)
        .ok()
        .and_then(|it| it.parse::<u64>().ok());
    number.unwrap_or(0).into()
}

async fn read(gc: &Collector, key: &str) -> Result<Timestamp> {
    counted!(gc.handle, "gc_claim", TSO_MS, |call| {
        let pd = &gc.handle.cluster.pd;
        let value = match pd.metadata(call, key.to_owned()).await {
            Err(Error::Unsupported(_)) => pd.config_item(call, item_name(key)).await?,
            value => value?,
        };
        Ok(parse(&value))
    })
    .await
}

/// Returns the value of a worker that may have written the claim at the same time.
///
/// In the metadata storage, that is the value which was replaced, so the first writer wins. The
/// global configuration does not return that one. There the value is read after the write, so two
/// workers can both win. That only repeats work.
async fn write(gc: &Collector, key: &str, claimed_at: Timestamp) -> Result<Timestamp> {
    counted!(gc.handle, "gc_claim", TSO_MS, |call| {
        let value = Bytes::from(claimed_at.as_u64().to_string());
        let pd = &gc.handle.cluster.pd;
        let replaced = pd.replace_metadata(call, key.to_owned().into(), value.clone());
        let rival = match replaced.await {
            Err(Error::Unsupported(_)) => {
                pd.store_config_item(call, item_name(key), value).await?;
                pd.config_item(call, item_name(key)).await?
            }
            replaced => replaced?,
        };
        Ok(parse(&rival))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_is_free_if_it_is_old_or_the_workers_own() {
        let minutes = |minutes: u64| Timestamp::new(minutes * 60_000, 0);
        let claim = RoundClaim {
            own: minutes(95),
            ..RoundClaim::new(ROUND_KEY)
        };
        for (last, expected) in [
            (0, true),
            (90, true),
            (91, false),
            (95, true),
            (100, true),
            (101, false),
            (110, true),
        ] {
            assert_eq!(
                claim.is_free(minutes(last), minutes(100)),
                expected,
                "{last}"
            );
        }
    }
}
