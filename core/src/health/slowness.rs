//! The signals that a store is slow, and the time for which each applies. (client-go:
//! `StoreHealthStatus`)
//!
//! | signal | duration |
//! |---|---|
//! | the slow score in responses | while 80 or more; without reports it falls by 20 a minute |
//! | read latency far above that of other stores, or its own | a minute; slow probes extend it |
//! | a failure, a busy error, or a leader that has left while requests hung | 15 s |
//!
//! Latency is compared with the median of the stores, because a comparison with a store's own past
//! alone misses constant slowness.

use std::time::Duration;

use super::read_times::RoundLatency;
use crate::base::Instant;

/// The reason for which reads avoid a store that passes its health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AvoidReason {
    /// The store has failed a health check lately.
    Failed,
    Busy,
    /// Another store has taken over a region while a request had no response.
    LeaderLeft,
    SlowScore,
    Latency,
    Unresponsive,
}

/// The description of an [`AvoidReason`] in reports.
pub(crate) struct AvoidDescription {
    /// The name in metrics.
    pub(crate) label: &'static str,
    /// The text in the log.
    pub(crate) text: &'static str,
}

impl AvoidReason {
    /// The description in reports. `None` for a failure, which is reported as an outage instead.
    pub(crate) fn description(self) -> Option<AvoidDescription> {
        let describe = |label, text| Some(AvoidDescription { label, text });
        match self {
            Self::Failed => None,
            Self::Busy => describe("avoid_store_busy", "it refuses requests as busy"),
            Self::LeaderLeft => describe(
                "avoid_store_leader_left",
                "requests got no response, and another store has taken over their region",
            ),
            Self::SlowScore => describe("avoid_store_slow_score", "it reports a high slow score"),
            Self::Latency => describe(
                "avoid_store_latency",
                "its reads take much longer than usual",
            ),
            Self::Unresponsive => describe(
                "avoid_store_unresponsive",
                "it does not respond to a test read in time, and other stores do",
            ),
        }
    }
}

/// The median of the stores' mean latencies; `None` for fewer than two stores. Of two middle values
/// the lower one is used, so that at least half of the stores are not slow.
pub(super) fn median(mut means: Vec<Duration>) -> Option<Duration> {
    means.sort_unstable();
    (means.len() > 1).then(|| means[(means.len() - 1) / 2])
}

/// The signals that a store is slow.
#[derive(Debug, Default)]
pub(super) struct SlownessSignals {
    /// The time until which the store counts as slow because of `marked_for`.
    marked_until: Instant,
    marked_for: Option<AvoidReason>,
    /// The time until which the store counts as slow because of its read latency.
    high_latency_until: Instant,
    /// The latency threshold that the store last exceeded.
    latency_threshold: Duration,
    /// The store's read latency in rounds below the threshold.
    usual_latency: Option<Duration>,
    score: Option<ScoreReport>,
}

/// A slow score, and the time at which the store reported it.
#[derive(Clone, Copy, Debug)]
struct ScoreReport {
    score: u8,
    at: Instant,
}

impl SlownessSignals {
    pub(super) fn slow_until(&self) -> Instant {
        self.marked_until
            .max(self.high_latency_until)
            .max(self.score_until())
    }

    /// The signal that applies `now`. If several apply, returns the signal that usually lasts
    /// longest.
    pub(super) fn reason(&self, now: Instant) -> Option<AvoidReason> {
        if now < self.score_until() {
            return Some(AvoidReason::SlowScore);
        }
        if now < self.high_latency_until {
            return Some(AvoidReason::Latency);
        }
        if now < self.marked_until {
            return self.marked_for;
        }
        None
    }

    /// Whether the client's own signals mark the store as slow, whatever its score.
    pub(super) fn is_slow_by_client_signals(&self, now: Instant) -> bool {
        now < self.marked_until.max(self.high_latency_until)
    }

    /// Whether to request health feedback. Reads avoid a slow store, so they can't show a recovery.
    pub(super) fn needs_feedback(&self, now: Instant) -> bool {
        now < self.high_latency_until.max(self.score_until())
    }

    pub(super) fn score(&self) -> Option<u8> {
        self.score.map(|report| report.score)
    }

    pub(super) fn mark(&mut self, reason: AvoidReason, now: Instant) {
        // The first reason stays, so that the log does not alternate between two. `Failed` is not
        // logged as an avoidance, so any other reason replaces it.
        if now >= self.marked_until || self.marked_for == Some(AvoidReason::Failed) {
            self.marked_for = Some(reason);
        }
        self.marked_until = now + SLOW_MARK;
    }

    /// The time until which the slow score applies without a new report.
    fn score_until(&self) -> Instant {
        match self.score {
            Some(ScoreReport { score, at }) if score >= SLOW_SCORE => {
                let above = u32::from(score - SLOW_SCORE);
                at + (SCORE_POINT * above).max(SCORE_FRESH)
            }
            _ => Instant::ZERO,
        }
    }

    pub(super) fn on_slow_score(&mut self, score: u8, now: Instant) {
        // Two connections can deliver an old and a new score in either order.
        if let Some(last) = self.score
            && last.score != score
            && now.since(last.at) < SCORE_INTERVAL
        {
            return;
        }
        self.score = Some(ScoreReport { score, at: now });
    }

    /// Marks the store as slow if the `latency` of its reads is far above the `typical` one of all
    /// stores or, without that, above its own usual latency. A round in which only a short pause has
    /// raised the latency changes nothing.
    pub(super) fn on_latency_round(
        &mut self,
        latency: RoundLatency,
        typical: Option<Duration>,
        now: Instant,
    ) {
        let latency_threshold = match typical.or(self.usual_latency) {
            Some(typical) => (typical * HIGH_LATENCY_FACTOR).max(typical + HIGH_LATENCY_MARGIN),
            None => HIGH_LATENCY_ABSOLUTE,
        };
        let is_high = |mean| mean >= latency_threshold.min(HIGH_LATENCY_ABSOLUTE);
        let mean = latency.mean;
        if is_high(latency.trimmed_mean) {
            self.latency_threshold = latency_threshold;
            self.high_latency_until = now + HIGH_LATENCY_MARK;
        } else if !is_high(mean) {
            self.usual_latency = Some(self.usual_latency.map_or(mean, |usual| (usual + mean) / 2));
        }
    }

    /// Extends the mark for high latency if a request for health feedback was slow too.
    pub(super) fn on_feedback(&mut self, elapsed: Duration, now: Instant) {
        if now < self.high_latency_until && elapsed >= self.latency_threshold {
            self.high_latency_until = now + HIGH_LATENCY_MARK;
        }
    }
}

/// The lowest slow score of a slow store.
const SLOW_SCORE: u8 = 80;
/// The shortest interval between two changes of the score.
pub(super) const SCORE_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time for which a score applies.
const SCORE_FRESH: Duration = Duration::from_secs(15);
/// The time in which a score falls by one without a new report.
const SCORE_POINT: Duration = Duration::from_secs(3);
/// The time for which a failure marks a store as slow.
const SLOW_MARK: Duration = Duration::from_secs(15);

/// A slow store has at least this multiple of the typical latency.
const HIGH_LATENCY_FACTOR: u32 = 3;
/// A slow store also exceeds the typical latency by at least this much.
const HIGH_LATENCY_MARGIN: Duration = Duration::from_millis(10);
/// A latency that is slow whatever the typical one is.
const HIGH_LATENCY_ABSOLUTE: Duration = Duration::from_secs(30);
/// The time for which high latency marks a store as slow: the same as for a score of 100.
const HIGH_LATENCY_MARK: Duration = Duration::from_secs(60);
