//! The metrics of change feeds.

use std::collections::BTreeMap;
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
    REGISTRATIONS: Counter "feed_registrations_total" ["cause"] Count
        "Subscriptions to regions, each with a scan: start, pass, or the end of the one before.";
    ERRORS: Counter "feed_errors_total" ["type"] Count
        "Errors that feeds have returned: temporary, or final.";
    PASSES: Counter "feed_passes_total" [] Count
        "Times that a feed has read its range again, for changes that it could not keep.";
}

/// The last lag and memory of each running feed.
#[derive(Debug, Default)]
pub(super) struct Feeds(Mutex<BTreeMap<usize, (Duration, usize)>>);

impl Feeds {
    pub(super) fn record(&self, series: &Series, measure: FeedMeasure) {
        match measure {
            FeedMeasure::Reading {
                feed,
                lag,
                held_bytes,
            } => self.update(series, |feeds| _ = feeds.insert(feed, (lag, held_bytes))),
            FeedMeasure::Ended { feed } => self.update(series, |feeds| _ = feeds.remove(&feed)),
            FeedMeasure::Registration { cause } => series.count(&REGISTRATIONS, [cause], 1),
            FeedMeasure::Error { is_temporary } => {
                series.count(
                    &ERRORS,
                    [if is_temporary { "temporary" } else { "final" }],
                    1,
                );
            }
            FeedMeasure::Pass => series.count(&PASSES, [], 1),
            _ => {}
        }
    }

    pub(super) fn clear(&self, series: &Series) {
        // A program without feeds has none of these series.
        if !lock(&self.0).is_empty() {
            self.update(series, BTreeMap::clear);
        }
    }

    fn update(
        &self,
        series: &Series,
        change: impl FnOnce(&mut BTreeMap<usize, (Duration, usize)>),
    ) {
        let mut feeds = lock(&self.0);
        change(&mut feeds);
        let lag = feeds.values().map(|(lag, _)| *lag).max();
        let held: usize = feeds.values().map(|(_, bytes)| bytes).sum();
        series.set(&LAG, [], lag.unwrap_or_default().as_secs_f64());
        series.set(&HELD, [], held as f64);
        // `increase` misses the first error of a series that does not exist before it.
        series.count(&ERRORS, ["final"], 0);
    }
}
