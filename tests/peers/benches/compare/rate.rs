//! A fixed rate of calls, which gives all clients the same load. `go/load/rate.go` does the same.

use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// The value of `--rate`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Rate {
    PerSecond(f64),
    /// A share of the slowest client's throughput, above 0 and at most 1.
    OfSlowest(f64),
}

impl FromStr for Rate {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = |text: &str, max: f64| {
            let number = text.trim().parse().ok();
            number.filter(|it| (1.0..=max).contains(it))
        };
        let rate = match text.trim().strip_suffix('%') {
            Some(percent) => number(percent, 100.0).map(|it| Rate::OfSlowest(it / 100.0)),
            None => number(text.trim().trim_end_matches("/s"), 1e7).map(Rate::PerSecond),
        };
        rate.ok_or("give 1 to 10000000 calls a second, or a share from 1% to 100%")
    }
}

/// The planned starts of the calls of one measurement, at equal intervals.
pub struct Plan {
    began: Instant,
    interval: Duration,
    calls: usize,
    /// The number of calls that callers have asked for.
    claimed: AtomicUsize,
    started: AtomicUsize,
    /// Has a permit for each call that is due.
    due: Semaphore,
}

impl Plan {
    /// Plans the first call for now.
    pub fn start(per_second: f64, seconds: f64) -> Arc<Plan> {
        let plan = Arc::new(Plan {
            began: Instant::now(),
            interval: Duration::from_secs_f64(1.0 / per_second),
            calls: (per_second * seconds).ceil() as usize,
            claimed: AtomicUsize::new(0),
            started: AtomicUsize::new(0),
            due: Semaphore::new(0),
        });
        // The runtime's timers are up to a millisecond late, which would count as latency.
        let timed = plan.clone();
        std::thread::spawn(move || {
            for n in 0..timed.calls {
                std::thread::sleep(timed.start_of(n).saturating_duration_since(Instant::now()));
                timed.due.add_permits(1);
            }
        });
        plan
    }

    /// Waits until a call is due, and returns its number and its planned start. `None` at the end.
    pub async fn next(&self) -> Option<(usize, Instant)> {
        if self.claimed.fetch_add(1, Ordering::Relaxed) >= self.calls {
            return None;
        }
        self.due.acquire().await.ok()?.forget();
        let n = self.started.fetch_add(1, Ordering::Relaxed);
        Some((n, self.start_of(n)))
    }

    fn start_of(&self, n: usize) -> Instant {
        self.began + self.interval.mul_f64(n as f64)
    }
}
