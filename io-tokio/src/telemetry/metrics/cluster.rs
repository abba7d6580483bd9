//! The gauges of the stores and of PD. Each shows the maximum of the clients of a driver, so that
//! an idle client does not hide what a busy one has found.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use tikv_core::driver::{ClusterState, EndedRequest};

use super::series::{Series, decimal};
use crate::runtime::sync::lock;

metrics! {
    LIVENESS: Gauge "store_liveness_state" ["store"] Count
        "1 if the last health check of the store has failed, else 0.";
    PD_LIVENESS: Gauge "pd_liveness_state" [] Count
        "1 while the client finds PD unreachable or without a leader, else 0.";
    INFO: Gauge "store_info" ["store", "address"] Count
        "1 for the current address of each known store.";
    SLOWNESS: Gauge "store_slow_score" ["store"] Count
        "100 while the client finds the store slow, busy or failing, else 1; ignores `feedback_slow_score`.";
    FEEDBACK: Gauge "feedback_slow_score" ["store"] Count
        "The slow score that the store reports, from 1 to 100; 0 before the first.";
    FEEDBACK_OPS: Counter "health_feedback_ops_counter" ["scope", "type"] Count
        "Periodic health evaluations and feedback requests; the scope is the store.";
    FLOWS: Gauge "prefer_leader_flows_gauge" ["type", "store"] Count
        "Read attempts that prefer the leader, between the last two store refreshes.";
    QUEUED_BYTES: Gauge "queued_write_bytes" [] Bytes
        "Size of a client's queued or in-flight writes.";
    TSO_INTERVAL: Gauge "low_resolution_tso_update_interval_seconds" [] Seconds
        "The option `oracle.low_resolution_interval`.";
}

/// The last reading of each client.
#[derive(Debug, Default)]
pub(super) struct Stores {
    readings: Mutex<Readings>,
    /// The reads of each store since the last reading, in the order of `FLOW_TYPES`. Calls take
    /// this lock, so it is never held inside the recorder.
    flows: Mutex<BTreeMap<u64, [u64; 2]>>,
}

#[derive(Debug, Default)]
struct Readings {
    /// The values of the gauges, by client id.
    of_clients: BTreeMap<usize, BTreeMap<GaugeId, u64>>,
    /// The same values by gauge, as `(value, client)`, so that the last entry is the maximum.
    of_gauges: BTreeMap<GaugeId, BTreeSet<(u64, usize)>>,
}

/// A series, with the id of its store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum GaugeId {
    Liveness(u64),
    Info(u64, Arc<str>),
    Slowness(u64),
    Feedback(u64),
    PdLiveness,
    QueuedBytes,
    TsoIntervalMicros,
}

const FLOW_TYPES: [&str; 2] = ["ToFollower", "ToLeader"];

impl Stores {
    pub(super) fn record(&self, series: &Series, cluster: &ClusterState) {
        let mut readings = lock(&self.readings);
        if cluster.is_closed {
            return readings.remove(series, cluster.client);
        }

        let interval = cluster.low_resolution_interval.as_micros() as u64;
        let mut values = BTreeMap::from([
            (GaugeId::PdLiveness, u64::from(cluster.is_pd_down)),
            (GaugeId::QueuedBytes, cluster.queued_bytes as u64),
            (GaugeId::TsoIntervalMicros, interval),
        ]);
        for store in &cluster.stores {
            let id = store.id;
            let label = &*decimal(store.id);
            values.extend([
                (GaugeId::Info(id, store.address.clone()), 1),
                (GaugeId::Liveness(id), u64::from(store.is_unreachable)),
                (GaugeId::Slowness(id), if store.is_slow { 100 } else { 1 }),
                (GaugeId::Feedback(id), store.slow_score.map_or(0, u64::from)),
            ]);
            series.count(&FEEDBACK_OPS, [label, "tick"], 1);
            let flows = lock(&self.flows).remove(&id).unwrap_or_default();
            for (kind, reads) in FLOW_TYPES.into_iter().zip(flows) {
                series.keep(&FLOWS, [kind, label], reads as f64);
            }
        }

        readings.replace(series, cluster.client, values);
        let gauges = &readings.of_gauges;
        lock(&self.flows).retain(|store, _| gauges.contains_key(&GaugeId::Liveness(*store)));
    }

    /// The stores that a client knows.
    pub(super) fn ids(&self) -> Vec<u64> {
        let id = |gauge: &GaugeId| match gauge {
            GaugeId::Liveness(store) => Some(*store),
            _ => None,
        };
        let readings = lock(&self.readings);
        readings.of_gauges.keys().filter_map(id).collect()
    }

    /// The current addresses of the stores that a client knows.
    pub(super) fn addresses(&self) -> BTreeSet<Arc<str>> {
        let address = |gauge: &GaugeId| match gauge {
            GaugeId::Info(_, address) => Some(address.clone()),
            _ => None,
        };
        let readings = lock(&self.readings);
        readings.of_gauges.keys().filter_map(address).collect()
    }

    pub(super) fn count_flow(&self, store: u64, is_leader: bool) {
        let mut flows = lock(&self.flows);
        let [to_follower, to_leader] = flows.entry(store).or_default();
        if is_leader {
            *to_leader += 1;
        } else {
            *to_follower += 1;
        }
    }

    /// Updates the liveness of a store, or of PD for `None`, before the client's next reading.
    pub(super) fn set_liveness(
        &self,
        series: &Series,
        client: usize,
        store: Option<u64>,
        is_unreachable: bool,
    ) {
        let mut readings = lock(&self.readings);
        // No reading follows for a client that is closed, or fails to connect.
        let Some(values) = readings.of_clients.get_mut(&client) else {
            return;
        };
        let gauge = store.map_or(GaugeId::PdLiveness, GaugeId::Liveness);
        let value = u64::from(is_unreachable);
        let old = values.insert(gauge.clone(), value);
        readings.change(series, client, &gauge, old, Some(value));
    }

    /// Removes the readings of all clients.
    pub(super) fn clear(&self, series: &Series) {
        let mut readings = lock(&self.readings);
        while let Some(&client) = readings.of_clients.keys().next() {
            readings.remove(series, client);
        }
    }
}

impl Readings {
    fn replace(&mut self, series: &Series, client: usize, values: BTreeMap<GaugeId, u64>) {
        let mut before = self.of_clients.remove(&client).unwrap_or_default();
        for (gauge, value) in &values {
            let old = before.remove(gauge);
            self.change(series, client, gauge, old, Some(*value));
        }
        for (gauge, old) in before {
            self.change(series, client, &gauge, Some(old), None);
        }
        self.of_clients.insert(client, values);
    }

    fn remove(&mut self, series: &Series, client: usize) {
        self.replace(series, client, BTreeMap::new());
        self.of_clients.remove(&client);
    }

    /// Changes the value of one client, and exports the new maximum.
    fn change(
        &mut self,
        series: &Series,
        client: usize,
        gauge: &GaugeId,
        old: Option<u64>,
        new: Option<u64>,
    ) {
        let values = self.of_gauges.entry(gauge.clone()).or_default();
        if let Some(old) = old {
            values.remove(&(old, client));
        }
        if let Some(new) = new {
            values.insert((new, client));
        }
        let highest = values.last().map(|(value, _)| *value as f64);
        if highest.is_none() {
            self.of_gauges.remove(gauge);
        }
        gauge.export(series, highest);
    }
}

impl GaugeId {
    /// Writes the series; `None` if no client has it any more.
    fn export(&self, series: &Series, value: Option<f64>) {
        match self {
            GaugeId::Liveness(store) => {
                let store = &*decimal(*store);
                series.keep_or_release(&LIVENESS, [store], value);
                if value.is_none() {
                    for kind in FLOW_TYPES {
                        series.release(&FLOWS, [kind, store]);
                    }
                }
            }
            GaugeId::Info(store, address) => {
                series.keep_or_release(&INFO, [&*decimal(*store), &**address], value);
            }
            GaugeId::Slowness(store) => {
                series.keep_or_release(&SLOWNESS, [&*decimal(*store)], value);
            }
            GaugeId::Feedback(store) => {
                series.keep_or_release(&FEEDBACK, [&*decimal(*store)], value);
            }
            GaugeId::PdLiveness => series.keep_or_release(&PD_LIVENESS, [], value),
            GaugeId::QueuedBytes => series.keep_or_release(&QUEUED_BYTES, [], value),
            GaugeId::TsoIntervalMicros => {
                series.keep_or_release(&TSO_INTERVAL, [], value.map(|micros| micros / 1e6));
            }
        }
    }
}

pub(super) fn on_request(series: &Series, ended: &EndedRequest<'_>) {
    if ended.request.command == "GetHealthFeedback" {
        let store = &*decimal(ended.request.store);
        series.count(&FEEDBACK_OPS, [store, "active_update"], 1);
        series.count(
            &FEEDBACK_OPS,
            [store, "active_update_err"],
            ended.failure().is_some().into(),
        );
    }
}
