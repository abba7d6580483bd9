//! A token bucket for the request units of a resource group in this client. One token is one
//! request unit. The time is passed in. (PD's client: `controller.Limiter`)

use std::time::Duration;

use crate::base::Instant;

/// The period for which tokens are requested from PD, and the interval of consumption reports.
pub(crate) const PERIOD: Duration = Duration::from_secs(5);
/// More tokens are requested once this fraction of the last grant is left.
const RESERVE: f64 = 0.1;
/// The time before the end of a gradual grant at which the next one is requested.
const REQUEST_EARLY: Duration = Duration::from_millis(1250);
/// The interval of requests while PD grants nothing.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The number of tokens that a bucket can hold.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Capacity {
    /// Requests need no tokens.
    Unlimited,
    /// Requests need tokens, and the bucket can hold any number of them.
    Any,
    /// At most this number of tokens.
    Limited(f64),
}

/// PD's burst limit.
impl From<i64> for Capacity {
    fn from(burst_limit: i64) -> Self {
        match burst_limit {
            -1 => Capacity::Unlimited,
            // With -2, PD grants a moderate burst.
            ..=0 => Capacity::Any,
            limit => Capacity::Limited(limit as f64),
        }
    }
}

/// Tokens from PD.
#[derive(Clone, Copy, Debug)]
pub(super) struct Grant {
    pub(super) tokens: f64,
    /// The time over which the tokens accrue; zero if all are available at once.
    pub(super) over: Duration,
    pub(super) capacity: Capacity,
}

/// The tokens of one group in one client.
#[derive(Clone, Debug)]
pub(super) struct Bucket {
    /// The balance at `counted_at`. Negative if requests wait for tokens that accrue later.
    tokens: f64,
    counted_at: Instant,
    /// Tokens per second.
    rate: f64,
    capacity: Capacity,
    /// The time at which all tokens of the last grant have accrued.
    granted_until: Instant,
    /// Below this number of tokens, more are requested from PD.
    low_watermark: f64,
    /// The earliest time of that request.
    earliest_request_at: Instant,
}

/// Permits a negative balance while PD's response is late. Unlike a higher rate, it can be neither
/// saved nor reserved in advance, so it has no effect once PD has responded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Credit {
    /// The time from which the credit grows.
    pub(super) since: Instant,
    /// The rate that the credit provides together with the last grant.
    pub(super) fill_rate: f64,
}

impl Bucket {
    /// Creates a bucket with one second's worth of tokens and no refill. A request to PD is due at
    /// once.
    pub(super) fn new(fill_rate: f64, capacity: Capacity, now: Instant) -> Self {
        Bucket {
            tokens: fill_rate,
            counted_at: now,
            rate: 0.0,
            capacity: match capacity {
                Capacity::Unlimited => Capacity::Unlimited,
                Capacity::Any | Capacity::Limited(_) => Capacity::Any,
            },
            granted_until: now,
            low_watermark: f64::INFINITY,
            earliest_request_at: now,
        }
    }

    /// The current number of tokens.
    pub(super) fn available(&self, now: Instant) -> f64 {
        let accrued = self.rate * now.since(self.counted_at).as_secs_f64();
        match self.capacity {
            Capacity::Unlimited => self.tokens,
            Capacity::Any => {
                // Tokens keep accruing until PD's next response, but an idle group must not collect
                // them.
                let granted_time = self.granted_until.since(self.counted_at);
                let granted = self.tokens + self.rate * granted_time.as_secs_f64();
                (self.tokens + accrued).min(granted.max(self.rate * PERIOD.as_secs_f64()))
            }
            Capacity::Limited(limit) => (self.tokens + accrued).min(limit),
        }
    }

    /// The earliest time to request more tokens; `None` while there are enough.
    pub(super) fn next_request_at(&self, now: Instant) -> Option<Instant> {
        let is_low =
            self.capacity != Capacity::Unlimited && self.available(now) < self.low_watermark;
        is_low.then_some(self.earliest_request_at)
    }

    /// Takes tokens for a request, which has to wait for the returned time.
    ///
    /// # Errors
    ///
    /// The wait, which exceeds `limit` and may be `Duration::MAX`. No token is taken.
    pub(super) fn take(
        &mut self,
        now: Instant,
        tokens: f64,
        limit: Duration,
    ) -> Result<Duration, Duration> {
        let missing = tokens - self.available(now);
        let wait = if missing > 0.0 && self.capacity != Capacity::Unlimited {
            Duration::try_from_secs_f64(missing / self.rate).unwrap_or(Duration::MAX)
        } else {
            Duration::ZERO
        };
        if wait > limit {
            // Makes a request to PD due.
            self.low_watermark = f64::INFINITY;
            return Err(wait);
        }
        self.charge(now, tokens);
        Ok(wait)
    }

    /// The time from which the balance and the credit are enough for a request.
    pub(super) fn covered_at(&self, now: Instant, tokens: f64, credit: Credit) -> Option<Instant> {
        let from = now.max(credit.since);
        let missing = tokens - self.available(from) - self.credit_limit(credit, from);
        let wait = Duration::try_from_secs_f64(missing.max(0.0) / credit.fill_rate).ok()?;
        Some(from + wait.min(PERIOD))
    }

    /// Cancels the debt that a credit has permitted, which would stall the group if it were repaid.
    pub(super) fn write_off(&mut self, now: Instant, credit: Credit) {
        self.accrue(now);
        self.tokens += self.credit_limit(credit, now).min(-self.tokens).max(0.0);
    }

    /// The debt that a credit permits at `now`.
    fn credit_limit(&self, credit: Credit, now: Instant) -> f64 {
        (credit.fill_rate - self.rate).max(0.0) * now.since(credit.since).as_secs_f64()
    }

    /// Takes tokens, even if the balance becomes negative. A negative number returns tokens.
    pub(super) fn charge(&mut self, now: Instant, tokens: f64) {
        if self.capacity != Capacity::Unlimited {
            self.accrue(now);
            self.tokens -= tokens;
        }
    }

    /// Adds a grant. `needed` is the expected consumption until the next request to PD.
    pub(super) fn refill(&mut self, now: Instant, grant: Grant, needed: f64) {
        // The part of the previous grant that has not accrued yet is added to the new one.
        let outstanding = self.rate * self.granted_until.since(now).as_secs_f64();
        let granted = grant.tokens + outstanding;
        // The tokens up to now accrue at the old rate and capacity.
        self.accrue(now);
        self.capacity = grant.capacity;
        self.granted_until = now + grant.over;
        if grant.capacity == Capacity::Unlimited {
            self.tokens = 0.0;
            self.rate = 0.0;
        } else if grant.over.is_zero() {
            self.tokens += granted;
            self.rate = 0.0;
            // A request may need more than the limit at once, and PD has granted it.
            if let Capacity::Limited(limit) = grant.capacity {
                self.capacity = Capacity::Limited(limit.max(self.tokens));
            }
            self.low_watermark = self.tokens.min(needed) * RESERVE;
            self.earliest_request_at = now;
        } else {
            self.rate = granted / grant.over.as_secs_f64();
            let delay = grant.over.saturating_sub(REQUEST_EARLY).max(grant.over / 2);
            self.low_watermark = 1.0;
            self.earliest_request_at = now + delay;
        }
    }

    /// If the bucket is low, refills it at `fill_rate`. Used when PD has granted nothing.
    pub(super) fn refill_without_pd(&mut self, now: Instant, fill_rate: f64) {
        if self.next_request_at(now).is_some() {
            self.accrue(now);
            self.rate = fill_rate;
            self.capacity = Capacity::Limited(fill_rate);
            self.granted_until = now;
            self.earliest_request_at = now + RETRY_INTERVAL;
        }
    }

    /// Adds the accrued tokens.
    fn accrue(&mut self, now: Instant) {
        self.tokens = self.available(now);
        self.counted_at = self.counted_at.max(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOREVER: Duration = Duration::from_secs(u64::MAX / 4);

    fn at(seconds: u64) -> Instant {
        Instant::from_millis(seconds * 1000)
    }

    /// A bucket that starts with `tokens` and refills at `rate`.
    fn bucket(tokens: f64, rate: f64, capacity: Capacity) -> Bucket {
        Bucket {
            tokens,
            rate,
            capacity,
            ..Bucket::new(0.0, capacity, at(0))
        }
    }

    fn grant(tokens: f64, over_s: u64, burst_limit: i64) -> Grant {
        Grant {
            tokens,
            over: Duration::from_secs(over_s),
            capacity: burst_limit.into(),
        }
    }

    #[test]
    fn requests_wait_until_enough_tokens_have_accrued() {
        let mut bucket = bucket(2.0, 1.0, Capacity::Any);
        for (now, tokens, limit, expected) in [
            (0, 3.0, None, Ok(1)),
            (0, 3.0, None, Ok(4)),
            (3, 2.0, None, Ok(3)),
            (3, 2.0, Some(4), Err(5)),
            (5, 2000.0, Some(100), Err(2001)),
            (3, 2.0, Some(8), Ok(5)),
        ] {
            let limit = limit.map_or(FOREVER, Duration::from_secs);
            let taken = bucket.take(at(now), tokens, limit);
            let seconds = taken.map(|it| it.as_secs()).map_err(|it| it.as_secs());
            assert_eq!(seconds, expected, "{tokens} at {now}");
        }
        bucket.refill(at(5), grant(0.0, 0, -1), 0.0);
        let taken = bucket.take(at(5), 2000.0, Duration::ZERO);
        assert_eq!(taken, Ok(Duration::ZERO));
    }

    #[test]
    fn an_earlier_instant_does_not_accrue_tokens_twice() {
        let mut bucket = bucket(0.0, 100.0, Capacity::Any);
        bucket.granted_until = at(11);
        bucket.charge(at(10), 10.0);
        bucket.charge(at(9), 0.0);
        assert_eq!(bucket.available(at(11)), 1090.0);
    }

    #[test]
    fn returned_tokens_do_not_exceed_the_capacity() {
        for (capacity, expected) in [
            (Capacity::Any, 140.0),
            (Capacity::Limited(100.0), 100.0),
            (Capacity::Unlimited, 100.0),
        ] {
            let mut bucket = bucket(100.0, 0.0, capacity);
            bucket.charge(at(0), 30.0);
            bucket.charge(at(0), -70.0);
            assert_eq!(bucket.available(at(0)), expected, "{capacity:?}");
        }
    }

    #[test]
    fn tokens_are_requested_before_the_bucket_is_empty() {
        let mut bucket = Bucket::new(100.0, Capacity::Limited(100.0), at(0));
        assert_eq!(bucket.next_request_at(at(0)), Some(at(0)), "at first");
        // A tenth of what was granted, ...
        bucket.refill(at(2), grant(100.0, 0, 1000), 1000.0);
        bucket.charge(at(2), 180.0);
        assert_eq!(bucket.next_request_at(at(2)), None);
        bucket.charge(at(3), 1.0);
        assert_eq!(bucket.next_request_at(at(3)), Some(at(2)));
        // .. or of what is used until the next periodic request.
        bucket.refill(at(4), grant(181.0, 0, 1000), 100.0);
        bucket.charge(at(4), 190.0);
        assert_eq!(bucket.next_request_at(at(4)), None);
    }

    #[test]
    fn an_immediate_grant_may_exceed_the_burst_limit() {
        let mut bucket = bucket(100.0, 0.0, Capacity::Limited(100.0));
        bucket.refill(at(0), grant(80.0, 0, 100), 0.0);
        let taken = bucket.take(at(60), 180.0, Duration::ZERO);
        assert_eq!(taken, Ok(Duration::ZERO));
        // A gradual grant does not exceed it.
        bucket.refill(at(60), grant(500.0, 5, 100), 0.0);
        assert_eq!(bucket.available(at(65)), 100.0);
    }

    #[test]
    fn a_gradual_grant_accrues_evenly_and_its_remainder_carries_over() {
        let mut bucket = bucket(0.0, 0.0, Capacity::Any);
        bucket.refill(at(0), grant(500.0, 5, 1000), 0.0);
        assert_eq!(bucket.available(at(1)), 100.0);
        let taken = bucket.take(at(1), 200.0, FOREVER);
        assert_eq!(taken, Ok(Duration::from_secs(1)));
        // The next one is requested shortly before the end.
        assert_eq!(
            bucket.next_request_at(at(1)),
            Some(Instant::from_millis(3750))
        );
        bucket.charge(at(4), 200.0);
        bucket.refill(at(4), grant(400.0, 5, 1000), 0.0);
        assert_eq!(bucket.available(at(9)), 500.0);
    }

    #[test]
    fn an_idle_group_does_not_collect_tokens_after_the_end_of_a_grant() {
        for (over_s, expected) in [(1, 500.0), (5, 500.0), (10, 1000.0)] {
            let mut bucket = bucket(0.0, 0.0, Capacity::Any);
            bucket.refill(at(0), grant(100.0 * over_s as f64, over_s, 0), 0.0);
            assert_eq!(bucket.available(at(3600)), expected, "{over_s} s");
            // Requests do not have to wait for PD meanwhile.
            bucket.charge(at(3600), expected);
            assert_eq!(bucket.available(at(3601)), 100.0, "{over_s} s");
        }
    }

    #[test]
    fn without_pd_tokens_accrue_at_the_fill_rate() {
        let mut bucket = Bucket::new(100.0, Capacity::Limited(100.0), at(0));
        let taken = bucket.take(at(0), 150.0, FOREVER);
        assert_eq!(taken, Err(Duration::MAX));
        bucket.refill_without_pd(at(0), 100.0);
        let taken = bucket.take(at(0), 150.0, FOREVER);
        assert_eq!(taken, Ok(Duration::from_millis(500)));
        assert_eq!(bucket.available(at(9)), 100.0, "not more than a second's");
        // PD is queried again, but not by each request. Its grant ends the local refill.
        assert_eq!(bucket.next_request_at(at(0)), Some(at(1)));
        bucket.refill(at(9), grant(10.0, 0, 0), 0.0);
        assert_eq!(bucket.available(at(19)), 110.0);
        // A bucket with enough tokens is not refilled.
        bucket.refill_without_pd(at(19), 100.0);
        assert_eq!(bucket.available(at(20)), 110.0);
    }

    #[test]
    fn a_credit_raises_the_rate_to_that_of_the_group() {
        let since = at(1);
        let fill_rate = 100.0;
        let credit = Credit { since, fill_rate };
        let mut bucket = bucket(0.0, 20.0, Capacity::Any);
        for (now, tokens, expected) in [(0, 20.0, 1), (0, 120.0, 2), (2, 120.0, 2), (2, 220.0, 3)] {
            assert_eq!(
                bucket.covered_at(at(now), tokens, credit),
                Some(at(expected))
            );
        }
        bucket.charge(at(2), 130.0);
        bucket.write_off(at(2), credit);
        assert_eq!(bucket.available(at(2)), -10.0);
    }

    #[test]
    fn only_a_burst_limit_of_minus_one_is_unlimited() {
        use Capacity::{Any, Limited, Unlimited};
        assert_eq!(
            [-2, -1, 0, 5].map(Capacity::from),
            [Any, Unlimited, Any, Limited(5.0)]
        );
    }
}
