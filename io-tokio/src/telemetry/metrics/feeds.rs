//! The metrics of change feeds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use tikv_core::driver::FeedMeasure;

use super::series::Series;
use crate::runtime::sync::lock;

metrics! {
    LAG: Gauge "feed_lag_seconds" [] Seconds
        "Age of the last checkpoint that the application has taken, of the running feed that is furthest behind.";
    HELD: Gauge "feed_held_bytes" [] Bytes
        "Memory of running change feeds that counts against their `max_bytes`.";
    SPILLED: Gauge "feed_spilled_bytes" [] Bytes
        "Changes that running feeds keep on disk.";
    BEHIND: Counter "feed_behind_total" ["cause"] Count
        "Warnings of feeds that do not catch up: region, store, pd, lock, backlog, disk or consumer.";
    REGISTRATIONS: Counter "feed_registrations_total" ["cause"] Count
        "Subscriptions to regions. Each makes its store scan the region.";
    ERRORS: Counter "feed_errors_total" ["type"] Count
        "Errors that feeds have returned: temporary, or final.";
    PASSES: Counter "feed_passes_total" [] Count
        "Times that a feed has read its range again, for changes that it could not keep.";
}

/// The last readings of the running feeds.
#[derive(Debug, Default)]
pub(super) struct Feeds(Mutex<FeedReadings>);

/// The readings with their maximum and sums. These are updated with each reading instead of being
/// calculated anew, because each feed reports every second.
#[derive(Debug, Default)]
struct FeedReadings {
    by_feed: BTreeMap<usize, FeedReading>,
    /// The lag and the id of each feed, so that the last entry has the maximum.
    lags: BTreeSet<(Duration, usize)>,
    held_bytes: usize,
    spilled_bytes: u64,
}

#[derive(Debug, Default)]
struct FeedReading {
    lag: Duration,
    held_bytes: usize,
    spilled_bytes: u64,
}

impl FeedReadings {
    fn remove(&mut self, feed: usize) -> FeedReading {
        let reading = self.by_feed.remove(&feed).unwrap_or_default();
        self.lags.remove(&(reading.lag, feed));
        self.held_bytes -= reading.held_bytes;
        self.spilled_bytes -= reading.spilled_bytes;
        reading
    }

    fn update_feed(&mut self, feed: usize, change: impl FnOnce(&mut FeedReading)) {
        let mut reading = self.remove(feed);
        change(&mut reading);
        self.lags.insert((reading.lag, feed));
        self.held_bytes += reading.held_bytes;
        self.spilled_bytes += reading.spilled_bytes;
        self.by_feed.insert(feed, reading);
    }
}

impl Feeds {
    pub(super) fn record(&self, series: &Series, measure: FeedMeasure) {
        match measure {
            FeedMeasure::Reading {
                feed,
                lag,
                held_bytes,
            } => self.update(series, |feeds| {
                feeds.update_feed(feed, |reading| {
                    reading.lag = lag;
                    reading.held_bytes = held_bytes;
                });
            }),
            FeedMeasure::Spilled { feed, bytes } => self.update(series, |feeds| {
                feeds.update_feed(feed, |reading| reading.spilled_bytes = bytes);
            }),
            FeedMeasure::Behind { cause } => series.count(&BEHIND, [cause], 1),
            FeedMeasure::Ended { feed } => self.update(series, |feeds| _ = feeds.remove(feed)),
            FeedMeasure::Registration { cause } => series.count(&REGISTRATIONS, [cause], 1),
            FeedMeasure::Error { is_temporary } => {
                let kind = if is_temporary { "temporary" } else { "final" };
                series.count(&ERRORS, [kind], 1);
            }
            FeedMeasure::Pass => series.count(&PASSES, [], 1),
            _ => {}
        }
    }

    pub(super) fn clear(&self, series: &Series) {
        // A program without feeds has none of these gauges.
        if !lock(&self.0).by_feed.is_empty() {
            self.update(series, |feeds| *feeds = FeedReadings::default());
        }
    }

    /// Changes the readings, and exports the new maximum and sums.
    fn update(&self, series: &Series, change: impl FnOnce(&mut FeedReadings)) {
        let mut feeds = lock(&self.0);
        change(&mut feeds);
        let lag = feeds.lags.last().map(|(lag, _)| *lag);
        series.set(&LAG, [], lag.unwrap_or_default().as_secs_f64());
        series.set(&HELD, [], feeds.held_bytes as f64);
        series.set(&SPILLED, [], feeds.spilled_bytes as f64);
    }
}

/// Keeps the counter of final errors, even if no feed is known: a feed may fail before its first
/// reading.
pub(super) fn keep_alive(series: &Series) {
    series.count(&ERRORS, ["final"], 0);
}
