//! Decides when a batch of timestamps may follow those in flight. No I/O and no clock.
//!
//! With one batch in flight, a caller of a busy client waits half a round trip before its batch is
//! sent. So if PD is distant, several batches are in flight. The first few batches are sent at
//! once, since a timer would add up to a millisecond to the slowest calls. Further batches are
//! spread evenly, or they would leave in bursts. If PD is near, more messages would cost more than
//! the wait, so only one batch is in flight.
//!
//! A busy client sends a distant PD about eight messages in each round trip.

use std::time::Duration;

/// The longest round trip at which one batch is in flight.
const NEAR: Duration = Duration::from_micros(500);
/// While fewer batches than this are in flight to a distant PD, the next batch is sent at once.
/// Further batches are sent at a rate of this many for each round trip.
const UNPACED_MAX: u32 = 8;
/// The most batches in flight.
const BATCHES_MAX: usize = 16;

/// The pace of one stream.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The shortest round trip of the stream. It never expires: under lasting load, all recent
    /// round trips include the client's own queueing, which more messages would only make worse.
    shortest: Option<Duration>,
}

impl Pace {
    pub(super) fn on_round_trip(&mut self, time: Duration) {
        self.shortest = Some(self.shortest.map_or(time, |shortest| shortest.min(time)));
    }

    /// The time from the newest batch in flight to the next batch. `None` if the next batch has to
    /// wait for a response.
    pub(super) fn gap(&self, in_flight: usize) -> Option<Duration> {
        let round_trip = self.shortest.filter(|shortest| *shortest > NEAR)?;
        if in_flight < UNPACED_MAX as usize {
            return Some(Duration::ZERO);
        }
        (in_flight < BATCHES_MAX).then(|| round_trip / UNPACED_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_distant_oracle_gets_several_batches() {
        for (round_trips_us, in_flight, gap_us) in [
            (&[][..], 1, None),
            (&[100], 1, None),
            (&[500], 1, None),
            (&[504], 1, Some(0)),
            (&[2_000], 7, Some(0)),
            (&[2_000], 8, Some(250)),
            (&[2_000], 15, Some(250)),
            (&[2_000], 16, None),
            // The first round trip includes the opening of the stream.
            (&[3_000, 100], 1, None),
            // A saturated client is not distant.
            (&[100, 5_000, 9_000, 7_000], 1, None),
            (&[8_000, 2_000, 9_000], 8, Some(250)),
        ] {
            let mut pace = Pace::default();
            for time in round_trips_us {
                pace.on_round_trip(Duration::from_micros(*time));
            }
            let expected = gap_us.map(Duration::from_micros);
            assert_eq!(pace.gap(in_flight), expected, "{round_trips_us:?}");
        }
    }
}
