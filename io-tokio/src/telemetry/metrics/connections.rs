//! The metrics of the connections to stores, and of their BatchCommands streams.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tikv_core::batch_commands::mux::{ConnectionReading, ConnectionStatus};
use tikv_core::driver::{Endpoint, Instant, TransportError};

use super::series::{Description, Histogram, Kind, Metric, Series, decimal};
use crate::runtime::sync::lock;
use crate::telemetry::pool_event::{Outcome, PoolEvent};
use crate::telemetry::stats::IoStats;

metrics! {
    STATE: Gauge "grpc_connection_state" ["connection_id", "store_ip", "grpc_state"] Count
        "1 for the current state of each connection with a batch stream.";
    ESTABLISH: Histogram "batch_client_wait_connection_establish" [] Seconds
        "Duration of an attempt to connect, in seconds.";
    UNAVAILABLE: Histogram "batch_client_unavailable_seconds" [] Seconds
        "Time from the first attempt to reopen a broken stream until it connects.";
    RESET: Histogram "batch_client_reset" [] Seconds
        "Seconds taken to close idle or misdirected connections.";
    NO_CONNECTION: Counter "batch_client_no_available_connection_total" [] Count
        "Requests refused because all connections of their group were down.";
    PANICS: Counter "panic_total" ["type"] Count
        "Panics in the task of a connection.";
    QUEUED: Gauge "batch_pending_requests" [] Count
        "Requests that wait to be sent.";
    IN_FLIGHT: Gauge "requests_in_flight" [] Count
        "Batched requests without a response; cancelled ones count up to 20 s (90 s with `grpc.max_in_flight`).";
    BACKGROUND: Gauge "background_tasks" [] Count
        "Background tasks of the driver.";
    FRAMES: Counter "batch_frames_total" [] Count
        "Batches sent to stores.";
    BATCH_SIZE: Histogram "batch_requests" ["target"] Count
        "Requests in a batch.";
    ARRIVALS: Histogram "batch_head_arrival_interval_seconds" ["target"] Seconds
        "Interval between the first requests of successive batches.";
    SEND_LOOP: Histogram "batch_send_loop_duration_seconds" ["target", "step"] Seconds
        "Time from the previous batch until the next has a request (wait-head), and until it is sent (send).";
    SEND_TAIL: Histogram "batch_send_tail_latency_seconds" ["target"] Seconds
        "Time that a batch waited to be sent, if over 20 ms.";
    STAGES: Histogram "batch_request_stage_duration_seconds" ["store", "stage", "result"] Seconds
        "Time of a request in the queue (batch_wait), in flight (recv_wait) and, if it got a response, in total (done).";
    RECV_LOOP: Histogram "batch_stream_recv_loop_duration_seconds" ["target", "conn", "forward", "step"] Seconds
        "Time spent waiting for a batch of responses (recv), and delivering it (process).";
    RECV_TAIL: Histogram "batch_stream_recv_tail_latency_seconds" ["target", "conn", "forward"] Seconds
        "Time spent waiting for a batch of responses, if over 20 ms.";
    TIKV_TAIL: Histogram "batch_stream_tikv_send_tail_latency_seconds" ["target", "conn", "forward"] Seconds
        "Time from TiKV to the client by their wall clocks, if over 10 ms.";
    CANCELLED_TAIL: Histogram "batch_stream_canceled_entry_tail_latency_seconds" ["target", "conn", "forward"] Seconds
        "Latency of responses to cancelled or timed-out requests in `requests_in_flight`.";
    TRACKED: Counter "batch_stream_tracked_request_count" ["target", "conn", "forward"] Count
        "Requests sent on a stream.";
    RETIRED: Counter "batch_stream_retired_request_count" ["target", "conn", "forward"] Count
        "Requests of a stream that have ended.";
    COMPLETED: Counter "batch_stream_completed_response_count" ["target", "conn", "forward"] Count
        "Responses that matched a request.";
    OUTDATED: Counter "batch_stream_outdated_response_count" ["target", "conn", "forward"] Count
        "Responses that matched no request.";
}

/// client-go's form of `QUEUED`.
static PENDING: Metric<Histogram, 1> = Metric::new(Description {
    name: "batch_pending_requests",
    kind: Kind::Histogram,
    labels: &["target"],
    unit: metrics::Unit::Count,
    about: "Requests that were queued when a batch was taken.",
});

/// The description of a metric, whose type may depend on the configuration.
pub(super) fn as_configured<'a>(series: &Series, metric: &'a Description) -> &'a Description {
    if series.config.pending_requests_histogram && metric.name == PENDING.description.name {
        return &PENDING.description;
    }
    metric
}

/// Sets the gauges of the driver. `before` is the previous reading.
pub(super) fn record_driver(series: &Series, now: &IoStats, before: &IoStats) {
    if !series.config.pending_requests_histogram {
        series.set(&QUEUED, [], now.queued as f64);
    }
    series.set(&IN_FLIGHT, [], now.in_flight as f64);
    series.set(&BACKGROUND, [], now.background as f64);
    series.count(&FRAMES, [], now.frames.saturating_sub(before.frames));
}

/// Records the metrics of one pool.
#[derive(Debug)]
pub(crate) struct PoolMeter {
    series: Arc<Series>,
    target: Arc<str>,
    /// The store that executes the requests.
    store: u64,
    /// The address of that store, if the target is a proxy.
    forward_to: Option<Arc<str>>,
    history: Mutex<History>,
}

#[derive(Debug)]
struct History {
    /// The arrival of the first request of the next batch.
    head_at: Instant,
    /// The arrival of the first request of the previous batch.
    last_head_at: Option<Instant>,
    /// The time at which the previous batch was sent.
    last_sent_at: Option<Instant>,
    connections: Vec<ConnectionHistory>,
    /// The number of successive refreshes in which no connection was open, and no client knew the
    /// store or its proxy.
    absences: u32,
}

#[derive(Clone, Debug, Default)]
struct ConnectionHistory {
    /// The number of requests sent on the connection.
    tracked: u64,
    /// The number of sent requests that have been counted as ended.
    retired: u64,
    /// The time since which the connection waits for a frame.
    receiving_since: Instant,
    is_broken: bool,
    /// The first attempt to reopen the connection since it broke.
    reopening_since: Option<Instant>,
}

impl ConnectionHistory {
    /// Counts the requests that have ended since the last reading as retired. Returns their number.
    fn retire_ended(&mut self, reading: &ConnectionReading) -> u64 {
        // The reading and `tracked` are not taken under one lock, so either of them may lack the
        // newest frame. The subtractions therefore saturate.
        let ended = self.tracked.saturating_sub(reading.in_flight as u64);
        let newly_ended = ended.saturating_sub(self.retired);
        self.retired += newly_ended;
        newly_ended
    }
}

impl PoolMeter {
    pub(crate) fn new(
        series: Arc<Series>,
        to: &Endpoint,
        forward_to: Option<&Endpoint>,
        connections: usize,
    ) -> Self {
        PoolMeter {
            series,
            target: to.address().clone(),
            store: forward_to.unwrap_or(to).store_id().unwrap_or_default(),
            forward_to: forward_to.map(|it| it.address().clone()),
            history: Mutex::new(History {
                head_at: Instant::ZERO,
                last_head_at: None,
                last_sent_at: None,
                connections: vec![ConnectionHistory::default(); connections.max(1)],
                absences: 0,
            }),
        }
    }

    pub(crate) fn record(&self, now: Instant, event: PoolEvent<'_>) {
        let series = &*self.series;
        match event {
            PoolEvent::HeadArrived => lock(&self.history).head_at = now,
            PoolEvent::NoConnection => series.count(&NO_CONNECTION, [], 1),
            PoolEvent::FrameSent {
                conn,
                requests,
                pending,
            } => self.on_sent(now, conn, requests, pending),
            PoolEvent::FrameReceived {
                conn,
                at,
                tikv_send_time_ns,
                before,
                after,
            } => {
                self.on_received(now, conn, at, tikv_send_time_ns);
                let matched =
                    (after.completed - before.completed) + (after.discarded - before.discarded);
                self.with_labels(conn, |labels| {
                    series.count(&COMPLETED, labels, matched);
                    series.count(&OUTDATED, labels, after.outdated - before.outdated);
                });
            }
            PoolEvent::LateResponse { conn, sent_at } => {
                self.with_labels(conn, |labels| {
                    series.time(&CANCELLED_TAIL, labels, now.since(sent_at))
                });
            }
            PoolEvent::RequestEnded {
                queued_at,
                sent_at,
                outcome,
            } => self.on_ended(now, queued_at, sent_at, outcome),
            PoolEvent::Connected { conn, began, is_ok } => {
                self.on_connected(now, conn, began, is_ok)
            }
            PoolEvent::Broken { conn } => lock(&self.history).connections[conn].is_broken = true,
            // One task both owns the stream and receives from it, so each panic gets the label of
            // client-go's receive loop.
            PoolEvent::Panicked => series.count(&PANICS, ["batch-recv-loop"], 1),
            PoolEvent::Recycled(began) => series.time(&RESET, [], now.since(began)),
        }
    }

    /// Sets the gauges of the connections, given the addresses of the known stores. If a store has
    /// left the cluster, its gauges are reset once, and then left to the recorder's idle timeout.
    pub(crate) fn refresh(
        &self,
        readings: &[ConnectionReading],
        store_addresses: &BTreeSet<Arc<str>>,
    ) {
        let is_connected = readings
            .iter()
            .any(|it| it.status == ConnectionStatus::Ready);
        let mut addresses = self.forward_to.iter().chain([&self.target]);
        let is_present = is_connected || addresses.all(|it| store_addresses.contains(it));

        let mut history = lock(&self.history);
        let absences = if is_present {
            0
        } else {
            history.absences.saturating_add(1)
        };
        history.absences = absences;
        drop(history);

        if absences <= ABSENCES_MAX {
            self.record_connections(readings, absences == ABSENCES_MAX);
        }
    }

    /// Sets the gauges of the connections. If `is_closed`, all states are 0. Also counts the
    /// requests that have ended since the last reading.
    pub(crate) fn record_connections(&self, readings: &[ConnectionReading], is_closed: bool) {
        for (conn, reading) in readings.iter().enumerate() {
            let id = if self.forward_to.is_some() {
                format!("{}-to-{}", self.target, self.store)
            } else {
                format!("{}-{conn}", self.target)
            };
            for (status, name) in STATES {
                let is_current = !is_closed && status == reading.status;
                self.series
                    .set(&STATE, [&id, &self.target, name], is_current.into());
            }

            let retired = lock(&self.history).connections[conn].retire_ended(reading);
            self.with_labels(conn, |labels| self.series.count(&RETIRED, labels, retired));
        }
    }

    fn on_sent(&self, now: Instant, conn: usize, requests: u64, pending: usize) {
        let series = &*self.series;
        let target = &*self.target;
        let mut history = lock(&self.history);
        history.connections[conn].tracked += requests;
        // Requests that are left in the queue begin the next batch.
        let head_at = std::mem::replace(&mut history.head_at, now);
        let last_head_at = history.last_head_at.replace(head_at);
        let last_sent_at = history.last_sent_at.replace(now);
        drop(history);

        series.observe(&BATCH_SIZE, [target], requests as f64);
        if series.config.pending_requests_histogram {
            series.observe(&PENDING, [target], pending as f64);
        }
        if let (Some(last_head_at), Some(last_sent_at)) = (last_head_at, last_sent_at) {
            series.time(&ARRIVALS, [target], head_at.since(last_head_at));
            series.time(
                &SEND_LOOP,
                [target, "wait-head"],
                head_at.since(last_sent_at),
            );
            series.time(&SEND_LOOP, [target, "send"], now.since(last_sent_at));
        }
        if now.since(head_at) > TAIL {
            series.time(&SEND_TAIL, [target], now.since(head_at));
        }
        self.with_labels(conn, |labels| series.count(&TRACKED, labels, requests));
    }

    fn on_received(&self, now: Instant, conn: usize, at: Instant, tikv_send_time_ns: u64) {
        let series = &*self.series;
        let since = std::mem::replace(
            &mut lock(&self.history).connections[conn].receiving_since,
            now,
        );
        let waited = at.since(since);
        let delay = time_since_sent(tikv_send_time_ns);

        self.with_labels(conn, |labels @ [target, index, forward]| {
            series.time(&RECV_LOOP, [target, index, forward, "recv"], waited);
            series.time(
                &RECV_LOOP,
                [target, index, forward, "process"],
                now.since(at),
            );
            if waited > TAIL {
                series.time(&RECV_TAIL, labels, waited);
            }
            if let Some(delay) = delay.filter(|delay| *delay > TAIL / 2) {
                series.time(&TIKV_TAIL, labels, delay);
            }
        });
    }

    fn on_ended(
        &self,
        now: Instant,
        queued_at: Instant,
        sent_at: Option<Instant>,
        outcome: Outcome<'_>,
    ) {
        let store = &*decimal(self.store);
        let record_stage =
            |stage, result, time| self.series.time(&STAGES, [store, stage, result], time);
        let result = match outcome {
            Outcome::Response => "ok",
            Outcome::Cancelled => "canceled",
            Outcome::Failed(TransportError::Deadline { .. }) => "timeout",
            Outcome::Failed(TransportError::Closed { .. }) => "closed",
            Outcome::Failed(_) => "failed",
        };
        let Some(sent_at) = sent_at else {
            return record_stage("batch_wait", result, now.since(queued_at));
        };
        record_stage("batch_wait", "ok", sent_at.since(queued_at));
        record_stage("recv_wait", result, now.since(sent_at));
        if let Outcome::Response = outcome {
            record_stage("done", result, now.since(queued_at));
        }
    }

    fn on_connected(&self, now: Instant, conn: usize, began: Instant, is_ok: bool) {
        self.series.time(&ESTABLISH, [], now.since(began));
        let mut history = lock(&self.history);
        let connection = &mut history.connections[conn];
        connection.receiving_since = now;
        // Streams are reopened on demand, so the time before the first attempt is no outage.
        if connection.is_broken {
            connection.is_broken = false;
            connection.reopening_since = Some(began);
        }
        if is_ok && let Some(since) = connection.reopening_since {
            connection.reopening_since = None;
            drop(history);
            self.series.time(&UNAVAILABLE, [], now.since(since));
        }
    }

    /// Calls `record` with the labels `target`, `conn` and `forward` of a stream.
    fn with_labels(&self, conn: usize, record: impl FnOnce([&str; 3])) {
        let forward = if self.forward_to.is_some() { "1" } else { "0" };
        record([&self.target, &decimal(conn as u64), forward]);
    }
}

/// The wall-clock time since TiKV sent a frame. `None` if its time is missing or in the future.
fn time_since_sent(tikv_send_time_ns: u64) -> Option<Duration> {
    if tikv_send_time_ns == 0 {
        return None;
    }
    let sent = UNIX_EPOCH.checked_add(Duration::from_nanos(tikv_send_time_ns))?;
    SystemTime::now().duration_since(sent).ok()
}

const STATES: [(ConnectionStatus, &str); 4] = [
    (ConnectionStatus::Idle, "IDLE"),
    (ConnectionStatus::Connecting, "CONNECTING"),
    (ConnectionStatus::Ready, "READY"),
    (ConnectionStatus::TransientFailure, "TRANSIENT_FAILURE"),
];

/// The number of refreshes, one per second, after which an unknown store counts as removed. A new
/// store is unknown until a client next lists the stores.
const ABSENCES_MAX: u32 = 60;

/// The latency above which the tail histograms record (client-go: `batchSendTailLatThreshold`).
const TAIL: Duration = Duration::from_millis(20);
