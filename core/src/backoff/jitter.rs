//! The delays whose bounds and jitter the application chooses. No clock.

use std::time::Duration;

use super::delays::DELAY_DOUBLINGS_MAX;
use crate::base::Random;

/// The random part of the delays of [`Backoff::wait_between`](crate::Backoff::wait_between). It
/// keeps clients that have failed together from retrying together.
///
/// The *full delay* doubles with each wait, from the first delay up to the longest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Jitter {
    /// Exactly the full delay.
    None,
    /// Between zero and the full delay.
    Full,
    /// Between half of the full delay and all of it. The default.
    #[default]
    Equal,
    /// Between the first delay and three times the previous one, and at most the longest. The
    /// delays grow on average, but one may be shorter than the one before.
    Decorrelated,
}

/// A sequence of delays.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Delays {
    first: Duration,
    longest: Duration,
    completed: u8,
    previous: Duration,
}

impl Delays {
    /// The delays stay at `first` if that is the longer one.
    pub(crate) fn new(first: Duration, longest: Duration) -> Self {
        Delays {
            first,
            longest: longest.max(first),
            completed: 0,
            previous: first,
        }
    }

    pub(crate) fn draw(&mut self, jitter: Jitter, random: &Random) -> Duration {
        let below = |end: Duration| {
            let micros = u64::try_from(end.as_micros()).unwrap_or(u64::MAX);
            Duration::from_micros(random.below(micros))
        };
        let doublings = self.completed.min(DELAY_DOUBLINGS_MAX);
        let doubled = self.first.saturating_mul(1 << doublings);
        let full = doubled.min(self.longest);
        self.completed = self.completed.saturating_add(1);
        self.previous = match jitter {
            Jitter::None => full,
            Jitter::Full => below(full),
            Jitter::Equal => full / 2 + below(full / 2),
            Jitter::Decorrelated => {
                let spread = self.previous.saturating_mul(3).saturating_sub(self.first);
                (self.first + below(spread)).min(self.longest)
            }
        };
        self.previous
    }
}
