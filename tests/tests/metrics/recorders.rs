//! The driver reuses the handles of a global recorder. Each update must still reach the series that
//! a lookup would have returned.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{panic, thread};

use futures_util::future::try_join_all;
use metrics::{
    Counter, CounterFn, Gauge, Histogram, Key, KeyName, Label, Metadata, Recorder, SharedString,
    Unit,
};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use metrics_util::MetricKindMask;
use tikv::TransactionClient;
use tracing::Instrument;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use super::scene::{Exporter, Scene, recorder, sleep_ms};
use crate::child;

/// A counter and a histogram of the caller's task, and a histogram of the connection's task.
const OF_GETS: [&str; 3] = [
    "async_send_req_total{result=ok}",
    "txn_cmd_duration_seconds_count{type=get}",
    "batch_request_stage_duration_seconds_count{stage=done}",
];

/// Runs a test without and with `metrics.reuse_handles`, each in a process of its own.
fn in_new_processes(test: impl AsyncFnOnce(TransactionClient)) {
    if child::argument().is_some() {
        return with_client(test);
    }
    for argument in ["default", "reuse"] {
        child::run(argument).unwrap_or_else(|failure| panic!("{argument}: {failure}"));
    }
}

fn reuses_handles() -> bool {
    child::argument().is_some_and(|it| it == "reuse")
}

/// Runs a test on a paused clock, with a client that has made calls without a recorder.
fn with_client(test: impl AsyncFnOnce(TransactionClient)) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let mut scene = Scene::small().await;
        scene.config.metrics.reuse_handles = reuses_handles();
        let client = scene.client().await;
        get(&client, 3).await;
        test(client).await;
    });
}

/// Installs the global recorder, and waits until the driver has found it.
async fn install(recorder: impl Recorder + Sync + 'static) {
    assert!(metrics::set_global_recorder(recorder).is_ok());
    sleep_ms(1100).await;
}

async fn get(client: &TransactionClient, calls: u64) {
    let calls = (0..calls).map(|_| client.get("k"));
    try_join_all(calls).await.unwrap();
}

#[track_caller]
fn expect_gets(exporter: &Exporter, gets: u64) {
    exporter.expect(&OF_GETS.map(|series| (series, gets)));
}

/// Adds the current span and tenant as labels, and keeps the keys of all lookups.
struct ContextLabels(PrometheusRecorder);

static LOOKUPS: Mutex<Vec<Key>> = Mutex::new(Vec::new());

tokio::task_local! {
    static TENANT: &'static str;
}

fn with_context(key: &Key) -> Key {
    LOOKUPS.lock().unwrap().push(key.clone());
    let span = tracing::Span::current().metadata();
    let span = span.map(|it| Label::new("span", it.name()));
    let tenant = TENANT.try_with(|it| Label::new("tenant", *it)).ok();
    key.with_extra_labels(Vec::from_iter(span.into_iter().chain(tenant)))
}

fn lookups_of(name: &str, label: &str) -> u128 {
    let is_it =
        |key: &&Key| key.name().ends_with(name) && key.labels().any(|it| it.value() == label);
    LOOKUPS.lock().unwrap().iter().filter(is_it).count() as u128
}

impl Recorder for ContextLabels {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        self.0.register_counter(&with_context(key), metadata)
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.0.register_gauge(key, metadata)
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        self.0.register_histogram(&with_context(key), metadata)
    }
}

#[test]
fn a_series_is_looked_up_at_most_once_in_10_ms() {
    in_new_processes(async |client| {
        let global = recorder();
        let exporter = Exporter(global.handle());
        install(ContextLabels(global)).await;
        let began = Instant::now();
        get(&client, 500).await;
        for _ in 0..20 {
            let puts = (0..10).map(|n| client.put(format!("a{n}"), "v"));
            try_join_all(puts).await.unwrap();
        }
        let most = 1 + began.elapsed().as_millis() / 10;
        assert!(lookups_of("batch_request_stage_duration_seconds", "done") <= most);
        assert!(lookups_of("one_pc_txn_counter", "ok") <= most);
        match lookups_of("txn_cmd_duration_seconds", "get") {
            lookups if reuses_handles() => assert!(lookups <= most, "{lookups} > {most}"),
            lookups => assert_eq!(lookups, 500),
        }
        exporter.expect(&[(OF_GETS[0], 700), (OF_GETS[1], 500), (OF_GETS[2], 700)]);
    });
}

#[test]
fn a_late_recorder_gets_every_update_from_its_installation_on() {
    in_new_processes(async |client| {
        let global = recorder();
        let exporter = Exporter(global.handle());
        get(&client, 1).await;
        metrics::set_global_recorder(global).unwrap();
        get(&client, 2).await;
        expect_gets(&exporter, 2);
        sleep_ms(1100).await;
        get(&client, 2).await;
        expect_gets(&exporter, 4);
    });
}

#[test]
fn local_recorders_at_one_address_each_get_their_own_updates() {
    in_new_processes(async |client| {
        let global = recorder();
        let exporter = Exporter(global.handle());
        install(global).await;
        for round in 1..=5 {
            get(&client, 1).await;
            for gets in 1..=3 {
                let local = recorder();
                let _installed = metrics::set_default_local_recorder(&local);
                // The driver must not take this one for the global recorder.
                sleep_ms(if round % 2 == 0 { 1100 } else { 0 }).await;
                get(&client, gets).await;
                expect_gets(&Exporter(local.handle()), gets);
            }
            expect_gets(&exporter, round);
        }
    });
}

#[test]
fn a_series_that_was_removed_as_idle_returns_with_its_next_update() {
    const IDLE: Duration = Duration::from_millis(15);
    in_new_processes(async |client| {
        let global = PrometheusBuilder::new().idle_timeout(MetricKindMask::ALL, Some(IDLE));
        let global = global.build_recorder();
        let exporter = Exporter(global.handle());
        install(global).await;
        for gets in 1..=3 {
            get(&client, gets).await;
            expect_gets(&exporter, gets);
            // The exporter has the system's clock.
            thread::sleep(2 * IDLE);
            let scrape = exporter.scrape();
            assert_eq!(OF_GETS.map(|series| scrape.sum(series)), [None; 3]);
        }
    });
}

#[test]
fn by_default_a_recorder_can_take_labels_from_the_current_span_and_task() {
    if child::argument().is_none() {
        return child::run("default").unwrap();
    }
    with_client(async |client| {
        let own_spans = Targets::new().with_target(module_path!(), LevelFilter::INFO);
        tracing_subscriber::registry().with(own_spans).init();
        let global = recorder();
        let exporter = Exporter(global.handle());
        install(ContextLabels(global)).await;
        for _ in 0..5 {
            tokio::join!(
                get(&client, 1).instrument(tracing::info_span!("cart")),
                get(&client, 2).instrument(tracing::info_span!("order")),
                TENANT.scope("small", get(&client, 3)),
                TENANT.scope("large", get(&client, 4)),
            );
        }
        let labels = ["span=cart", "span=order", "tenant=small", "tenant=large"];
        for (label, gets) in labels.into_iter().zip([5, 10, 15, 20]) {
            exporter.expect(&[
                (&format!("async_send_req_total{{{label}}}"), gets),
                (
                    &format!("txn_cmd_duration_seconds_count{{type=get,{label}}}"),
                    gets,
                ),
            ]);
        }
    });
}

/// Returns counters that panic when they are dropped.
struct PanickingHandles;

struct PanickingCounter;

static DROPPED: AtomicU64 = AtomicU64::new(0);

impl Recorder for PanickingHandles {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(Arc::new(PanickingCounter))
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

impl CounterFn for PanickingCounter {
    fn increment(&self, _: u64) {}
    fn absolute(&self, _: u64) {}
}

impl Drop for PanickingCounter {
    fn drop(&mut self) {
        DROPPED.fetch_add(1, Ordering::Relaxed);
        panic::resume_unwind(Box::new("a handle is dropped"));
    }
}

#[test]
fn a_handle_that_panics_when_its_thread_ends_does_not_abort_the_process() {
    if child::argument().is_none() {
        return child::run("reuse").unwrap();
    }
    let calling = thread::spawn(|| {
        with_client(async |client| {
            install(PanickingHandles).await;
            get(&client, 3).await;
        });
        DROPPED.load(Ordering::Relaxed)
    });
    let before_the_end = calling.join().unwrap();
    assert!(DROPPED.load(Ordering::Relaxed) > before_the_end);
}

#[tokio::test(start_paused = true)]
async fn an_early_and_a_late_recorder_get_the_description_of_the_configured_type() {
    for is_late in [false, true] {
        let recorder = PrometheusBuilder::new().build_recorder();
        let mut scene = Scene::small().await;
        scene.config.metrics.pending_requests_histogram = true;
        let install = || metrics::set_default_local_recorder(&recorder);
        let _early = (!is_late).then(install);
        let client = scene.client().await;
        let _late = is_late.then(install);
        sleep_ms(20_000).await;
        get(&client, 1).await;
        recorder.handle().run_upkeep();
        let help = "# HELP tikv_client_batch_pending_requests Requests that were queued when";
        assert!(recorder.handle().render().contains(help), "{is_late}");
    }
}
