//! Passes the metric events of the core to the `metrics` facade, and so to the recorder that the
//! application has installed.
//!
//! Names and labels are those of client-go, so that its dashboards work. An operator finds the
//! table in the book.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use metrics::{Key, KeyName, Label, Level, Metadata, Unit, with_recorder};
use tikv_core::CommitMode;
use tikv_core::driver::{
    BackoffKind, CallResult, ClusterState, EndedCall, EndedRequest, Event, Measure, ReadFrom,
};

use super::stats::IoStats;
use crate::config::MetricsConfig;
use crate::runtime::sync::{lock, read, write};

/// Defines the metrics: field, name, kind, unit and description.
macro_rules! metrics {
    ($($metric:ident = $name:literal, $describe:ident, $unit:ident, $about:literal;)*) => {
        /// The metrics of a client, with their full names.
        #[derive(Debug)]
        pub(crate) struct Metrics {
            /// The labels of every series.
            labels: Vec<Label>,
            /// The types of calls whose series are kept alive.
            call_types: RwLock<BTreeSet<&'static str>>,
            /// The address of each store, and whether it is down.
            stores: Mutex<BTreeMap<u64, (Arc<str>, bool)>>,
            is_pd_down: Mutex<bool>,
            $( $metric: KeyName, )*
        }

        impl Metrics {
            pub(crate) fn new(config: &MetricsConfig) -> Self {
                let label = |(name, value): (&String, &String)| Label::new(name.clone(), value.clone());
                let metrics = Metrics {
                    labels: config.labels.iter().map(label).collect(),
                    call_types: RwLock::new(COMMON_CALLS.into()),
                    stores: Mutex::default(),
                    is_pd_down: Mutex::default(),
                    $( $metric: KeyName::from(format!("{}{}", config.prefix, $name)), )*
                };
                with_recorder(|recorder| {
                    $( recorder.$describe(metrics.$metric.clone(), Some(Unit::$unit), $about.into()); )*
                });
                metrics
            }
        }

        /// Name and description of each, for the book.
        #[cfg(test)]
        const TABLE: &[(&str, &str)] = &[$(($name, $about)),*];
    };
}

metrics! {
    calls = "calls_total", describe_counter, Count, "calls of the application, by `type` and `result`";
    pd_liveness = "pd_liveness_state", describe_gauge, Count, "0 if PD responds and has a leader, 1 if not";
    store_info = "store_info", describe_gauge, Count, "1 for the current `address` of each `store`";
    txn_calls = "txn_cmd_duration_seconds", describe_histogram, Seconds, "calls of clients, except raw reads and writes, by `type`";
    raw_calls = "rawkv_cmd_seconds", describe_histogram, Seconds, "raw reads and writes, by `type`";
    requests = "request_seconds", describe_histogram, Seconds, "requests to stores and PD, every attempt by itself, by `type`, `store`, `stale_read` and `scope` (`true`: internal requests)";
    network = "rpc_net_latency_seconds", describe_histogram, Seconds, "what a request took beyond its time in TiKV, by `store`";
    region_errors = "region_err_total", describe_counter, Count, "requests that TiKV refused because of the region, by `type` and `store`";
    rpc_errors = "rpc_err_total", describe_counter, Count, "requests without a response, by `type` and `store`";
    timestamps = "ts_future_wait_seconds", describe_histogram, Seconds, "timestamps from PD";
    backoffs = "backoff_seconds", describe_histogram, Seconds, "pauses before something is tried again, by `type`";
    locks = "lock_resolver_locks_total", describe_counter, Count, "locks of other transactions that were in the way";
    lock_time = "lock_resolver_seconds", describe_histogram, Seconds, "finding out what became of the transactions that hold locks";
    latches = "local_latch_wait_seconds", describe_histogram, Seconds, "commits that wait for others of this client";
    written_keys = "txn_write_kv_num", describe_histogram, Count, "keys of a transaction that commits";
    written_bytes = "txn_write_size_bytes", describe_histogram, Bytes, "bytes of a transaction that commits";
    commit_steps = "txn_commit_step_seconds", describe_histogram, Seconds, "steps of commits, by `type`: `prewrite`, `get_commit_ts`, `commit_ts_lag`, `commit`";
    commits = "commit_txn_counter", describe_counter, Count, "commits in two phases (`type` is `ok`), and those that have failed (`err`)";
    async_commits = "async_commit_txn_counter", describe_counter, Count, "async commits";
    one_phase_commits = "one_pc_txn_counter", describe_counter, Count, "commits in one phase";
    flushed_keys = "pipelined_flush_len", describe_histogram, Count, "keys of a flush of a pipelined transaction";
    flushed_bytes = "pipelined_flush_size", describe_histogram, Bytes, "bytes written by a flush of a pipelined transaction";
    flushes = "pipelined_flush_duration", describe_histogram, Seconds, "duration of a flush of a pipelined transaction";
    throttled = "pipelined_flush_throttle_seconds", describe_histogram, Seconds, "pauses of pipelined transactions, to leave room for others";
    region_loads = "load_region_total", describe_counter, Count, "regions that were looked up at PD, by `reason`";
    region_load_time = "load_region_cache_seconds", describe_histogram, Seconds, "time that calls waited for region lookups at PD";
    liveness = "store_liveness_state", describe_gauge, Count, "0 if a `store` responds, 1 if not";
    units = "resource_group_request_units", describe_histogram, Count, "request units of a request, by `type` (`read`, `write`)";
    units_wait = "resource_group_wait_seconds", describe_histogram, Seconds, "requests that wait until their resource group has request units again";
    queued = "batch_pending_requests", describe_gauge, Count, "requests that wait to be sent";
    in_flight = "requests_in_flight", describe_gauge, Count, "requests without a response, for 20 s also those that timed out";
    background = "background_tasks", describe_gauge, Count, "tasks that go on after the call that began them";
    frames = "batch_frames_total", describe_counter, Count, "messages to stores, each with one or more requests";
}

impl Metrics {
    pub(crate) fn record(&self, measure: &Measure<'_>) {
        match *measure {
            Measure::Call { call, time } => match call.strip_prefix("raw_") {
                Some(call) => self.time(&self.raw_calls, time, [("type", raw_label(call))]),
                None => self.time(&self.txn_calls, time, [("type", call)]),
            },
            Measure::CallEnded(ended) => self.record_call(ended),
            Measure::Cluster(cluster) => self.record_cluster(cluster),
            Measure::Request(ended) => self.record_request(ended),
            Measure::Timestamp(time) => self.time(&self.timestamps, time, []),
            Measure::Backoff { kind, pause } => {
                self.time(&self.backoffs, pause, [("type", backoff_label(kind))]);
            }
            Measure::ResolvedLocks { count, time } => {
                self.count(&self.locks, count, []);
                self.time(&self.lock_time, time, []);
            }
            Measure::LocalLatch(time) => self.time(&self.latches, time, []),
            Measure::Prewrite { keys, bytes, time } => {
                self.observe(&self.written_keys, keys as f64, []);
                self.observe(&self.written_bytes, bytes as f64, []);
                self.time(&self.commit_steps, time, [("type", "prewrite")]);
            }
            Measure::CommitTimestamp(time) => {
                self.time(&self.commit_steps, time, [("type", "get_commit_ts")]);
            }
            Measure::CommitTimestampLag(time) => {
                self.time(&self.commit_steps, time, [("type", "commit_ts_lag")]);
            }
            Measure::CommitPrimary(time) => {
                self.time(&self.commit_steps, time, [("type", "commit")]);
            }
            Measure::Commit { mode } => match mode {
                Some(CommitMode::Async) => self.count(&self.async_commits, 1, [OK]),
                Some(CommitMode::OnePhase) => self.count(&self.one_phase_commits, 1, [OK]),
                Some(_) => self.count(&self.commits, 1, [OK]),
                None => self.count(&self.commits, 1, [FAILED]),
            },
            Measure::Flush { keys, bytes, time } => {
                self.observe(&self.flushed_keys, keys as f64, []);
                self.observe(&self.flushed_bytes, bytes as f64, []);
                self.time(&self.flushes, time, []);
            }
            Measure::RequestUnitsWait(time) => self.time(&self.units_wait, time, []),
            Measure::RequestUnits { read, write } => {
                for (kind, units) in [("read", read), ("write", write)] {
                    if units > 0.0 {
                        self.observe(&self.units, units, [("type", kind)]);
                    }
                }
            }
            Measure::WriteThrottle(pause) => self.time(&self.throttled, pause, []),
            Measure::RegionLoad { reason, time } => {
                self.count(&self.region_loads, 1, [("reason", reason)]);
                self.time(&self.region_load_time, time, []);
            }
            // A later version of the core measures something new.
            _ => {}
        }
    }

    fn record_request(&self, ended: &EndedRequest<'_>) {
        let store = Label::new("store", ended.request.store.to_string());
        let yes_or_no = |is_so: bool| if is_so { "true" } else { "false" };
        let is_stale = ended.read_from == Some(ReadFrom::Stale);
        let labels = [
            ("type", ended.request.command),
            ("stale_read", yes_or_no(is_stale)),
            ("scope", yes_or_no(ended.is_internal)),
        ];
        let key = self.key(&self.requests, labels, Some(&store));
        observe(&key, ended.time.as_secs_f64());
        let count_error = |name, error| count(&self.key(name, [("type", error)], Some(&store)), 1);
        let Some(response) = ended.response else {
            if let Some(error) = ended.error {
                count_error(&self.rpc_errors, error);
            }
            return;
        };
        let in_tikv = response.server.time.total;
        if !in_tikv.is_zero() {
            let key = self.key(&self.network, [], Some(&store));
            observe(&key, ended.time.saturating_sub(in_tikv).as_secs_f64());
        }
        if let Some(error) = response.region_error {
            count_error(&self.region_errors, error);
        }
    }

    fn record_call(&self, ended: &EndedCall) {
        let is_known = read(&self.call_types).contains(ended.call);
        if !is_known {
            write(&self.call_types).insert(ended.call);
        }
        let labels = [("type", ended.call), ("result", ended.result.name())];
        self.count(&self.calls, 1, labels);
    }

    pub(crate) fn record_cluster(&self, cluster: &ClusterState) {
        let stores = cluster.stores.iter();
        let stores = stores.map(|store| (store.id, (store.address.clone(), store.is_down)));
        let before = std::mem::replace(&mut *lock(&self.stores), stores.collect());
        for (id, (address, _)) in before {
            let now = lock(&self.stores).get(&id).cloned();
            if now.is_none_or(|now| now.0 != address) {
                self.write_store(id, &address, false, false);
            }
        }
        *lock(&self.is_pd_down) = cluster.is_pd_down;
        self.write_liveness();
    }

    /// Updates the liveness of a store or of PD from a log event.
    pub(crate) fn on_event(&self, event: &Event) {
        match event {
            Event::StoreReachable { store, .. } | Event::StoreUnreachable { store, .. } => {
                let is_down = matches!(event, Event::StoreUnreachable { .. });
                lock(&self.stores).entry(*store).or_default().1 = is_down;
            }
            Event::PdAvailable { .. } => *lock(&self.is_pd_down) = false,
            Event::PdUnavailable { .. } => *lock(&self.is_pd_down) = true,
            _ => return,
        }
        self.write_liveness();
    }

    fn write_liveness(&self) {
        for (id, (address, is_down)) in &*lock(&self.stores) {
            self.write_store(*id, address, true, *is_down);
        }
        self.gauge(&self.pd_liveness, usize::from(*lock(&self.is_pd_down)));
    }

    fn write_store(&self, id: u64, address: &str, exists: bool, is_down: bool) {
        let store = Label::new("store", id.to_string());
        set(&self.key(&self.liveness, [], Some(&store)), is_down.into());
        if !address.is_empty() {
            let address = vec![Label::new("address", address.to_owned())];
            let key = self.key(&self.store_info, [], Some(&store));
            set(&key.with_extra_labels(address), exists.into());
        }
    }

    /// Sets the gauges of the driver. `before` is the previous reading.
    pub(crate) fn record_driver(&self, now: &IoStats, before: &IoStats) {
        self.write_liveness();
        // `increase()` misses the first failure unless the series exists before it.
        for call in read(&self.call_types).iter() {
            for result in CallResult::ALL {
                self.count(&self.calls, 0, [("type", call), ("result", result.name())]);
            }
        }
        self.gauge(&self.queued, now.queued);
        self.gauge(&self.in_flight, now.in_flight);
        self.gauge(&self.background, now.background);
        self.count(&self.frames, now.frames.saturating_sub(before.frames), []);
    }

    fn key<const N: usize>(&self, name: &KeyName, labels: Labels<N>, store: Option<&Label>) -> Key {
        let labels = labels.map(|(name, value)| Label::from_static_parts(name, value));
        let labels = self
            .labels
            .iter()
            .cloned()
            .chain(labels)
            .chain(store.cloned());
        Key::from_parts(name.clone(), labels.collect::<Vec<Label>>())
    }

    fn time<const N: usize>(&self, name: &KeyName, time: Duration, labels: Labels<N>) {
        self.observe(name, time.as_secs_f64(), labels);
    }

    fn observe<const N: usize>(&self, name: &KeyName, value: f64, labels: Labels<N>) {
        observe(&self.key(name, labels, None), value);
    }

    fn count<const N: usize>(&self, name: &KeyName, by: u64, labels: Labels<N>) {
        count(&self.key(name, labels, None), by);
    }

    fn gauge(&self, name: &KeyName, value: usize) {
        set(&self.key(name, [], None), value as f64);
    }
}

/// client-go's label of a raw call.
fn raw_label(call: &'static str) -> &'static str {
    match call {
        "scan" => "raw_scan",
        "checksum" => "raw_checksum",
        other => other,
    }
}

/// client-go's label of a backoff, which is not always its name in errors.
fn backoff_label(kind: BackoffKind) -> &'static str {
    match kind {
        BackoffKind::TiflashRpc => "tikvRPC",
        BackoffKind::TxnLockFast => "tikvLockFast",
        BackoffKind::TikvServerBusy | BackoffKind::TiflashServerBusy => "serverBusy",
        other => other.name(),
    }
}

/// Names and values.
type Labels<const N: usize> = [(&'static str, &'static str); N];

fn observe(key: &Key, value: f64) {
    with_recorder(|recorder| recorder.register_histogram(key, &METADATA).record(value));
}

fn count(key: &Key, by: u64) {
    with_recorder(|recorder| recorder.register_counter(key, &METADATA).increment(by));
}

fn set(key: &Key, value: f64) {
    with_recorder(|recorder| recorder.register_gauge(key, &METADATA).set(value));
}

/// The calls whose series exist before their first use.
const COMMON_CALLS: [&str; 11] = [
    "timestamp",
    "get",
    "batch_get",
    "scan",
    "lock_keys",
    "commit",
    "transact",
    "raw_get",
    "raw_put",
    "raw_delete",
    "raw_scan",
];

const OK: (&str, &str) = ("type", "ok");
const FAILED: (&str, &str) = ("type", "err");

static METADATA: Metadata<'static> = Metadata::new("tikv", Level::INFO, Some(module_path!()));

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_book_lists_every_metric() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/src/observability.md");
        let page = std::fs::read_to_string(page).unwrap();
        for (name, about) in TABLE {
            let is_listed = |line: &str| {
                line.starts_with(&format!("| `{name}` ")) && line.ends_with(&format!("| {about} |"))
            };
            assert!(page.lines().any(is_listed), "{name}: {about}");
        }
    }
}
