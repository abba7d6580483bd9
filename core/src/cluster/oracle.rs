//! Timestamps: new ones from PD, and estimates of PD's clock from the newest one.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::{Cluster, Refresher};
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Instant, Mutex, Result, Timestamp, boxed};
use crate::call::{Call, CallOptions};
use crate::driver::Io;
use crate::pd::{GrantedTimestamp, PdClient};
use crate::task::Flights;
use crate::telemetry::metrics::AdminMeasure;

/// The largest regression of timestamps that calls wait out.
const LAG_MS_MAX: u64 = 30_000;
/// The most retries after a larger regression, which may affect only a few responses.
const FAR_RETRIES_MAX: u32 = 10;
/// The longest backoff before each of these retries.
const FAR_BACKOFF_MAX: Duration = Duration::from_millis(100);
/// The least age at which the low-resolution timestamp is refreshed before it expires.
const EARLY_REFRESH_MIN: Duration = Duration::from_secs(1);
/// The longest request whose end counts as the time at which PD has granted its timestamp is
/// `pd.timeout`, within these limits. With less, the timestamps of a slow PD would be too old to be
/// cached. The upper limit is within the margins of the safe point check.
const DATED_BY_END: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(30);
/// The longest request after which the time of the grant counts as exact. PD's clock itself
/// advances only every 50 ms.
const IGNORED_UNCERTAINTY_MAX: Duration = Duration::from_millis(100);

/// PD's timestamps (client-go: `oracle.Oracle`).
pub(crate) struct TimestampSource {
    pd: Arc<PdClient>,
    granted: Mutex<NewestGrant>,
    /// The timestamp of `granted`, to be read without the lock.
    newest: AtomicU64,
    /// PD's clock minus the driver's when that timestamp was granted, in microseconds and wrapping.
    clock_offset: AtomicU64,
    call_options: Arc<CallOptions>,
    refreshes: Arc<Flights<(), ()>>,
    /// The start of the last refresh, in nanoseconds. It limits the rate of refreshes while they
    /// fail.
    refreshed_at: AtomicU64,
    /// Refreshes the low-resolution timestamp while the application uses it.
    refresher: Arc<Refresher>,
}

/// The newest timestamp that PD has granted.
#[derive(Clone, Copy, Default)]
struct NewestGrant {
    ts: Timestamp,
    granted_at: Instant,
    /// `None` after a request of at most [`IGNORED_UNCERTAINTY_MAX`].
    uncertainty: Option<GrantUncertainty>,
}

/// How far the true time of a grant may be from its estimate.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct GrantUncertainty {
    earlier: Duration,
    later: Duration,
    /// The part of `later` that comes from the client's first request. No earlier grant shows
    /// whether PD was slow then, or the call was polled late.
    later_by_first: Duration,
}

/// The bounds of a transaction's age, if PD's clock runs as fast as the driver's. They differ after
/// a slow request for a timestamp.
#[derive(Clone, Copy)]
pub(crate) struct TxnAge {
    /// For the safe window, and for the check of `txn.max_age`.
    pub(crate) at_least: Duration,
    /// For the TTL of a lock, which counts from the start timestamp.
    pub(crate) at_most: Duration,
}

impl NewestGrant {
    /// The record of a later `grant`, whose request has ended at `ended_at`.
    ///
    /// A request ends when its future is polled, which can be minutes after the response. With that
    /// time, all versions would seem younger than they are, and skip the check of the safe point.
    /// So after a slow request, the previous grant decides. If there is none, the earliest possible
    /// time is the safe one.
    fn followed_by(self, grant: GrantedTimestamp, ended_at: Instant, timeout: Duration) -> Self {
        let GrantedTimestamp { ts, requested_at } = grant;
        let took = ended_at.since(requested_at);
        if took <= IGNORED_UNCERTAINTY_MAX {
            return NewestGrant {
                ts,
                granted_at: ended_at,
                uncertainty: None,
            };
        }

        let dated_by_end_max = timeout.clamp(*DATED_BY_END.start(), *DATED_BY_END.end());
        let mut uncertainty = GrantUncertainty::default();
        let granted_at = if took <= dated_by_end_max {
            uncertainty.earlier = took;
            ended_at
        } else if self.ts.is_zero() {
            uncertainty.later_by_first = took;
            requested_at
        } else {
            uncertainty = self.uncertainty.unwrap_or_default();
            let gap = Duration::from_millis(ts.physical_ms() - self.ts.physical_ms());
            (self.granted_at + gap).clamp(requested_at, ended_at)
        };
        uncertainty.later = ended_at.since(granted_at);
        uncertainty.later_by_first = uncertainty.later_by_first.min(uncertainty.later);
        NewestGrant {
            ts,
            granted_at,
            uncertainty: Some(uncertainty),
        }
    }
}

impl TimestampSource {
    pub(crate) fn new(pd: Arc<PdClient>, call_options: Arc<CallOptions>) -> Self {
        TimestampSource {
            pd,
            call_options,
            refreshes: Arc::default(),
            refreshed_at: AtomicU64::new(0),
            refresher: Arc::default(),
            newest: AtomicU64::new(0),
            clock_offset: AtomicU64::new(0),
            granted: Mutex::default(),
        }
    }

    /// The newest timestamp that PD has granted to this client.
    pub(crate) fn newest(&self) -> Timestamp {
        self.newest.load(Ordering::Acquire).into()
    }

    /// A new timestamp.
    ///
    /// # Errors
    ///
    /// PD did not grant one above all earlier ones in time. A lower one is never returned: a read
    /// at it could miss a commit.
    pub(crate) async fn timestamp(&self, call: &mut Call<'_>) -> Result<Timestamp> {
        let mut far_retries = 0;
        let grant = loop {
            let before = self.newest();
            match self.pd.timestamp(call).await? {
                grant if grant.ts > before => break grant,
                // A driver detects a regression only among the timestamps of one server, so a
                // regression after a change of server is caught here.
                GrantedTimestamp { ts, .. } => {
                    boxed(back_off_after_regression(
                        &self.pd,
                        call,
                        ts,
                        before,
                        &mut far_retries,
                    ))
                    .await?
                }
            }
        };
        // Another caller of the same batch may have recorded a newer timestamp, and then the lock
        // is not needed.
        if grant.ts > self.newest() {
            self.record_grant(grant, call.ended_at());
        }
        Ok(grant.ts)
    }

    fn record_grant(&self, grant: GrantedTimestamp, ended_at: Instant) {
        let mut granted = self.granted.lock();
        if grant.ts <= granted.ts {
            return;
        }
        *granted = granted.followed_by(grant, ended_at, self.call_options.config.pd.timeout);
        let NewestGrant { ts, granted_at, .. } = *granted;
        let offset = (ts.physical_ms() * 1_000).wrapping_sub(granted_at.as_nanos() / 1_000);
        // The offset is stored first: `age_of` reads it as soon as `newest` is not zero.
        self.clock_offset.store(offset, Ordering::Relaxed);
        self.newest.store(ts.as_u64(), Ordering::Release);
    }

    /// A recent timestamp, for the age of locks. It lags, so a lock may be found expired late, but
    /// never early. (client-go: `GetLowResolutionTimestamp`)
    pub(crate) async fn low_resolution(&self, call: &mut Call<'_>) -> Result<Timestamp> {
        let NewestGrant { ts, granted_at, .. } = *self.granted.lock();
        let interval = call.config().oracle.low_resolution_interval;
        if !ts.is_zero() && call.now().since(granted_at) < interval {
            return Ok(ts);
        }
        self.timestamp(call).await
    }

    /// The newest timestamp, however old it is. If it is too old for
    /// [`low_resolution`](Self::low_resolution), another one is requested in the background.
    ///
    /// # Errors
    ///
    /// The client has had no timestamp yet, and PD did not grant one in time.
    pub(crate) async fn cached(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Timestamp> {
        if self.newest().is_zero() {
            return self.timestamp(call).await;
        }
        self.refresh_at_lag(call.io(), call.config().oracle.low_resolution_interval);
        Ok(self.newest())
    }

    /// Requests a timestamp in the background if the newest one has this [`lag`](Self::lag).
    /// Returns the time at which the next request may be due.
    pub(crate) fn refresh_at_lag(self: &Arc<Self>, io: &Io<'_>, lag: Duration) -> Instant {
        let refreshed_at = Instant::from_nanos(self.refreshed_at.load(Ordering::Relaxed));
        let now = io.now();
        let due = refreshed_at.max(self.granted.lock().granted_at) + lag;
        if now < due {
            return due;
        }
        self.refreshed_at.store(now.as_nanos(), Ordering::Relaxed);
        let this = self.clone();
        let refresh = async move |io: Io<'static>| {
            // After a failure, a later use starts another request.
            let once = this.call_options.for_one_attempt();
            let mut call = Call::new(&io, &once, budget::UNLIMITED);
            let _ = this.timestamp(&mut call).await;
        };
        // `join` starts the refresh as a task. The dropped future would only wait for it.
        drop(self.refreshes.join(io, "refresh_timestamp", (), refresh));
        now + lag
    }

    /// Whether PD is known to have granted a timestamp at or above `version`.
    pub(crate) fn has_reached(&self, version: Timestamp) -> bool {
        version <= self.newest()
    }

    /// Checks that PD's time has reached `version`. A read at a later one is not repeatable: a
    /// transaction that begins after the read may commit below it. TiKV also crashes if it receives
    /// such a version. (client-go: `ValidateReadTS`)
    ///
    /// # Errors
    ///
    /// The timestamp is in the future, or PD did not respond.
    pub(crate) async fn check_reached(
        &self,
        call: &mut Call<'_>,
        version: Timestamp,
    ) -> Result<()> {
        call.note(AdminMeasure::ReadTimestampCheck);
        let now = self.timestamp(call).await?;
        if version > now {
            return Err(Error::invalid_argument(format!(
                "the timestamp {version} is in the future: PD's time is {now}"
            )));
        }
        Ok(())
    }

    /// The lag of the newest known timestamp behind PD's clock, if that runs as fast as the
    /// driver's.
    pub(crate) fn lag(&self, now: Instant) -> Duration {
        now.since(self.granted.lock().granted_at)
    }

    /// The age of a version by an estimate of PD's clock; `Duration::MAX` before the first
    /// timestamp.
    pub(crate) fn age_of(&self, version: Timestamp, now: Instant) -> Duration {
        if self.newest().is_zero() {
            return Duration::MAX;
        }
        let offset = self.clock_offset.load(Ordering::Relaxed);
        let pd_micros = offset.wrapping_add(now.as_nanos() / 1_000);
        Duration::from_micros(pd_micros.saturating_sub(version.physical_ms() * 1_000))
    }

    /// As [`age_of`](Self::age_of), for uses in which too high an age does harm: it assumes that PD
    /// was slow to grant the client's first timestamp. `None` before that timestamp.
    pub(crate) fn min_age_of(&self, version: Timestamp, now: Instant) -> Option<Duration> {
        // The lock keeps the clock offset and its uncertainty consistent.
        let granted = self.granted.lock();
        if granted.ts.is_zero() {
            return None;
        }
        let excess = granted.uncertainty.unwrap_or_default().later_by_first;
        Some(self.age_of(version, now).saturating_sub(excess))
    }

    /// The age of a transaction that began in this client at `began`. Its start timestamp may be
    /// older.
    pub(crate) fn txn_age(&self, start_ts: Timestamp, began: Instant, now: Instant) -> TxnAge {
        let local_age = now.since(began);
        // The lock keeps the clock offset and its uncertainty consistent.
        let granted = self.granted.lock();
        let estimate = match self.age_of(start_ts, now) {
            Duration::MAX => local_age,
            age => age,
        };
        let (lower, upper) = match granted.uncertainty {
            None => (estimate, estimate),
            Some(it) => (estimate.saturating_sub(it.later), estimate + it.earlier),
        };
        TxnAge {
            at_least: local_age.max(lower),
            at_most: local_age.max(upper),
        }
    }
}

impl Cluster {
    /// Records that the application uses the low-resolution timestamp. While in use, the timestamp
    /// is refreshed after half of its lifetime, or on expiry if the lifetime is short.
    pub(crate) fn keep_timestamp_current(self: &Arc<Self>, io: &Io<'_>) {
        let refresher = &self.oracle.refresher;
        if refresher.on_use(io.now()) {
            refresher.start(io, "refresh_timestamp", self, |io, cluster| {
                let lifetime = cluster.call_options.config.oracle.low_resolution_interval;
                let lag = (lifetime / 2).max(EARLY_REFRESH_MIN).min(lifetime);
                cluster.oracle.refresh_at_lag(io, lag)
            });
        }
    }
}

/// Backs off after PD has granted `ts` although it had granted `before`. Fails soon if PD stays too
/// far behind to wait for it.
async fn back_off_after_regression(
    pd: &PdClient,
    call: &mut Call<'_>,
    ts: Timestamp,
    before: Timestamp,
    far_retries: &mut u32,
) -> Result<()> {
    let lag_ms = before.physical_ms() - ts.physical_ms();
    let message = format!(
        "PD granted timestamp {ts} although it had granted {before} before; it is {lag_ms} ms behind"
    );
    let is_far = lag_ms > LAG_MS_MAX;
    if is_far {
        *far_retries += 1;
    }
    if *far_retries > FAR_RETRIES_MAX {
        return Err(Error::protocol(message));
    }
    let cap = is_far.then_some(FAR_BACKOFF_MAX);
    let cause = pd.reject_timestamp(call, message);
    call.back_off_at_most(cap, BackoffKind::PdRpc, cause).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_slow_request_is_not_taken_for_the_time_of_its_grant() {
        let at = Instant::from_millis;
        let uncertain = |earlier, later| {
            Some(GrantUncertainty {
                earlier: Duration::from_millis(earlier),
                later: Duration::from_millis(later),
                later_by_first: Duration::ZERO,
            })
        };
        let after_first = |later, later_by_first| {
            Some(GrantUncertainty {
                earlier: Duration::ZERO,
                later: Duration::from_millis(later),
                later_by_first: Duration::from_millis(later_by_first),
            })
        };
        // PD's clock is 50 s ahead of the driver's.
        let previous = NewestGrant {
            ts: Timestamp::new(51_000, 0),
            granted_at: at(1_000),
            uncertainty: uncertain(300, 0),
        };
        let first = NewestGrant {
            uncertainty: after_first(900, 900),
            ..previous
        };
        let none = NewestGrant::default();
        // Each request begins at 2 s.
        for (previous, physical_ms, ended_at, granted_at, uncertainty) in [
            (previous, 52_050, 2_100, 2_100, None),
            (previous, 52_050, 2_101, 2_101, uncertain(101, 0)),
            (previous, 52_100, 7_000, 7_000, uncertain(5_000, 0)),
            (previous, 52_100, 7_001, 2_100, uncertain(300, 4_901)),
            (previous, 59_000, 9_500, 9_000, uncertain(300, 500)),
            // PD's clock has stood still, or has jumped.
            (previous, 51_000, 9_500, 2_000, uncertain(300, 7_500)),
            (previous, 99_000, 9_500, 9_500, uncertain(300, 0)),
            (none, 52_100, 7_000, 7_000, uncertain(5_000, 0)),
            (none, 52_100, 9_500, 2_000, after_first(7_500, 7_500)),
            (first, 52_100, 7_000, 7_000, uncertain(5_000, 0)),
            (first, 52_100, 7_001, 2_100, after_first(4_901, 900)),
            (first, 59_000, 9_500, 9_000, after_first(500, 500)),
        ] {
            let grant = GrantedTimestamp {
                ts: Timestamp::new(physical_ms, 1),
                requested_at: at(2_000),
            };
            let next = previous.followed_by(grant, at(ended_at), Duration::from_secs(3));
            assert_eq!(
                (next.granted_at, next.uncertainty),
                (at(granted_at), uncertainty),
                "{physical_ms} until {ended_at}"
            );
        }
    }
}
