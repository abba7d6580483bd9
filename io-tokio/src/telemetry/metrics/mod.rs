//! Passes metric events to the `metrics` facade, and so to the recorder that the application has
//! installed. Names and labels are those of client-go, so that its dashboards work.
//!
//! `series` writes to the facade, with the caches of `key_cache` and `handles`; the latter depends
//! on `global_recorder`. Each other file defines and records the metrics of one subject.

#[macro_use]
mod series;

mod admin;
mod calls;
mod cluster;
mod connections;
mod feeds;
mod global_recorder;
mod handles;
mod key_cache;
mod requests;
mod routing;
mod txn;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use tikv_core::driver::{AdminMeasure, CallResult, Event, Measure, RoutingMeasure};

pub(crate) use self::connections::PoolMeter;
pub(crate) use self::series::Series;

use self::global_recorder::RecorderId;
use self::series::Description;
use super::stats::IoStats;
use crate::config::MetricsConfig;
use crate::runtime::sync::lock;
use crate::runtime::thread_end;

/// The metrics of a driver.
#[derive(Debug)]
pub(crate) struct Metrics {
    pub(crate) series: Arc<Series>,
    /// The recorder that has last received the descriptions.
    described_to: Mutex<Option<RecorderId>>,
    calls: calls::CallTypes,
    stores: cluster::Stores,
    gc: admin::GcWorkers,
    feeds: feeds::Feeds,
}

impl Metrics {
    pub(crate) fn new(config: &MetricsConfig) -> Self {
        let metrics = Metrics {
            series: Arc::new(Series::new(config)),
            described_to: Mutex::new(None),
            calls: calls::CallTypes::new(),
            stores: cluster::Stores::default(),
            gc: admin::GcWorkers::default(),
            feeds: feeds::Feeds::default(),
        };
        metrics.describe();
        metrics
    }

    /// Describes the metrics if the recorder has changed, as when it is installed after `connect`.
    fn describe(&self) {
        let recorder = metrics::with_recorder(RecorderId::of);
        let previous = lock(&self.described_to).replace(recorder);
        if previous == Some(recorder) {
            return;
        }
        for metric in descriptions() {
            self.series
                .describe(connections::as_configured(&self.series, metric));
        }
    }

    pub(crate) fn record(&self, measure: &Measure<'_>) {
        let series = &*self.series;
        match *measure {
            // A call that is dropped reports one of these results from its destructor.
            Measure::CallEnded(ended)
                if matches!(ended.result, CallResult::Dropped | CallResult::Timeout) =>
            {
                thread_end::in_destructor(|| self.calls.record(series, ended))
            }
            Measure::CallEnded(ended) => self.calls.record(series, ended),
            Measure::Request(ended) => {
                requests::record(series, ended);
                routing::on_request(series, ended);
                cluster::on_request(series, ended);
            }
            Measure::Cluster(cluster) => self.stores.record(series, cluster),
            Measure::Liveness {
                client,
                store,
                is_unreachable,
            } => self
                .stores
                .set_liveness(series, client, store, is_unreachable),
            Measure::Routing(RoutingMeasure::PreferLeader { store, is_leader }) => {
                self.stores.count_flow(store, is_leader)
            }
            Measure::Routing(measure) => routing::record(series, measure),
            Measure::Txn(measure) => txn::record(series, measure),
            Measure::Admin(AdminMeasure::GcWorker { is_running }) => {
                self.gc.on_worker_changed(series, is_running)
            }
            Measure::Admin(measure) => admin::record(series, measure),
            Measure::Feed(measure) => self.feeds.record(series, measure),
            _ => {
                calls::record(series, measure);
                txn::record_step(series, measure);
            }
        }
    }

    /// Updates the metrics that follow from a log event.
    pub(crate) fn on_event(&self, event: &Event) {
        admin::on_event(&self.series, &self.gc, event);
    }

    /// Sets the gauges of the driver, and rewrites the series that must outlast an idle timeout.
    /// `before` is the previous reading.
    pub(crate) fn record_driver(&self, now: &IoStats, before: &IoStats) {
        global_recorder::detect();
        self.describe();
        connections::record_driver(&self.series, now, before);
        self.calls.keep_alive(&self.series);
        admin::keep_alive(&self.series);
        feeds::keep_alive(&self.series);
        for store in self.stores.ids() {
            requests::keep_alive(&self.series, store);
        }
        self.series.rewrite_kept();
        self.series.record_postponed();
    }

    /// The addresses of the stores that a client knows.
    pub(crate) fn store_addresses(&self) -> BTreeSet<Arc<str>> {
        self.stores.addresses()
    }

    /// Resets the gauges after the driver has closed.
    pub(crate) fn on_closed(&self) {
        self.reset_gauges();
        self.series.record_postponed();
    }

    fn reset_gauges(&self) {
        self.stores.clear(&self.series);
        self.gc.clear(&self.series);
        self.feeds.clear(&self.series);
        let nothing = IoStats::default();
        connections::record_driver(&self.series, &nothing, &nothing);
    }
}

impl Drop for Metrics {
    /// Resets the gauges. Otherwise another driver with the same labels would keep the last values
    /// alive.
    fn drop(&mut self) {
        self.reset_gauges();
    }
}

fn descriptions() -> impl Iterator<Item = &'static Description> {
    let tables = [
        calls::TABLE,
        requests::TABLE,
        txn::TABLE,
        routing::TABLE,
        cluster::TABLE,
        connections::TABLE,
        admin::TABLE,
        feeds::TABLE,
    ];
    tables.into_iter().flatten().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_book_lists_every_metric() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/src/metrics.md");
        let page = std::fs::read_to_string(page).unwrap();
        for metric in descriptions() {
            let kind = format!("{:?}", metric.kind).to_lowercase();
            let labels: Vec<String> = metric.labels.iter().map(|it| format!("`{it}`")).collect();
            let name = metric.name;
            let labels = labels.join(", ");
            let about = metric.about;
            let row = format!("| `{name}` | {kind} | {labels} | {about} |");
            assert!(page.lines().any(|line| line == row), "{row}");
        }
    }
}
