//! The gauges of the stores and of PD.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tikv_core::driver::{ClusterState, EndedRequest, Event};

use super::series::{Series, decimal};
use crate::runtime::sync::lock;

metrics! {
    LIVENESS: Gauge "store_liveness_state" ["store"] Count
        "0 if the store is reachable, 1 if its last health check has failed.";
    PD_LIVENESS: Gauge "pd_liveness_state" [] Count
        "0 if PD is reachable and has a leader, 1 if not.";
    INFO: Gauge "store_info" ["store", "address"] Count
        "1 for the current address of each store.";
    SLOWNESS: Gauge "store_slow_score" ["store"] Count
        "100 while the client finds the store slow or busy, else 1.";
    FEEDBACK: Gauge "feedback_slow_score" ["store"] Count
        "The slow score that the store reports, from 1 to 100; 0 before the first.";
    FEEDBACK_OPS: Counter "health_feedback_ops_counter" ["scope", "type"] Count
        "Periodic health evaluations and feedback requests; the scope is the store.";
    FLOWS: Gauge "prefer_leader_flows_gauge" ["type", "store"] Count
        "Reads that prefer the leader, in the last refresh interval of the stores.";
    QUEUED_BYTES: Gauge "queued_write_bytes" [] Bytes
        "Size of the writes that are queued or in flight.";
    TSO_INTERVAL: Gauge "low_resolution_tso_update_interval_seconds" [] Seconds
        "Maximum age of a low-resolution timestamp.";
}

/// The stores of the last reading.
#[derive(Debug, Default)]
pub(super) struct Stores(Mutex<BTreeMap<u64, KnownStore>>);

#[derive(Debug, Default)]
struct KnownStore {
    address: Arc<str>,
    /// The reads since the last reading, in the order of `FLOW_TYPES`.
    flows: [u64; 2],
}

const FLOW_TYPES: [&str; 2] = ["ToFollower", "ToLeader"];

impl Stores {
    pub(super) fn record(&self, series: &Series, cluster: &ClusterState) {
        let mut known = lock(&self.0);
        let mut before = std::mem::take(&mut *known);
        for store in &cluster.stores {
            let (id, address) = (&*decimal(store.id), store.address.clone());
            let old = before.remove(&store.id).unwrap_or_default();
            if !old.address.is_empty() && old.address != address {
                series.set(&INFO, [id, &old.address], 0.0);
            }
            series.keep(&INFO, [id, &address], 1.0);
            series.keep(&LIVENESS, [id], store.is_down.into());
            series.keep(&SLOWNESS, [id], if store.is_slow { 100.0 } else { 1.0 });
            series.keep(&FEEDBACK, [id], store.slow_score.unwrap_or(0).into());
            series.count(&FEEDBACK_OPS, [id, "tick"], 1);
            for (kind, reads) in FLOW_TYPES.into_iter().zip(old.flows) {
                series.keep(&FLOWS, [kind, id], reads as f64);
            }
            known.insert(
                store.id,
                KnownStore {
                    address,
                    flows: [0; 2],
                },
            );
        }
        before
            .iter()
            .for_each(|(id, store)| forget(series, &decimal(*id), &store.address));
        series.keep(&PD_LIVENESS, [], cluster.is_pd_down.into());
        series.keep(&QUEUED_BYTES, [], cluster.queued_bytes as f64);
        series.keep(
            &TSO_INTERVAL,
            [],
            cluster.low_resolution_interval.as_secs_f64(),
        );
    }

    pub(super) fn count_flow(&self, store: u64, is_leader: bool) {
        lock(&self.0).entry(store).or_default().flows[usize::from(is_leader)] += 1;
    }

    /// Updates the liveness of a store or of PD before the next reading.
    pub(super) fn on_event(&self, series: &Series, event: &Event) {
        let (store, state) = match *event {
            Event::StoreReachable { store, .. } => (store, 0.0),
            Event::StoreUnreachable { store, .. } => (store, 1.0),
            Event::PdAvailable { .. } => return series.keep(&PD_LIVENESS, [], 0.0),
            Event::PdUnavailable { .. } => return series.keep(&PD_LIVENESS, [], 1.0),
            _ => return,
        };
        // So that the next reading resets the gauge if the store is removed by then.
        lock(&self.0).entry(store).or_default();
        series.keep(&LIVENESS, [&decimal(store)], state);
    }
}

/// Sets the gauges of a removed store to 0, and leaves them to the idle timeout.
fn forget(series: &Series, id: &str, address: &str) {
    for gauge in [&LIVENESS, &SLOWNESS, &FEEDBACK] {
        series.set(gauge, [id], 0.0);
    }
    for kind in FLOW_TYPES {
        series.set(&FLOWS, [kind, id], 0.0);
    }
    if !address.is_empty() {
        series.set(&INFO, [id, address], 0.0);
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
