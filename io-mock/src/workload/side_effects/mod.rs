//! The client's checks of health do no harm. Each seed runs one episode, without random faults.
//!
//! | module | contents |
//! |---|---|
//! | `world` | the zones, the regions, and the calls of a client |
//! | `passing_fault` | *no lasting harm*: soon after a fault, an old client does as well as a new one |
//! | `no_connects` | *no lasting harm*: calls on open connections succeed while new ones fail |
//! | `new_pd` | *no lasting harm*: the client follows PD to new addresses, although calls are dropped |
//! | `overload` | 100 stores that are all slow or busy, and reads that prefer a zone without replicas |
//! | `cost` | *bounded cost*: the limits for the checks of every episode |

mod cost;
mod new_pd;
mod no_connects;
mod overload;
mod passing_fault;
mod world;

use std::time::Duration;

use bytes::Bytes;

use crate::check::CheckResult;
use crate::sim::{Sim, SimConfig, SimRng};

/// The workload splits its regions by itself, since their bounds depend on the kind of client.
pub(super) fn split_keys() -> Vec<Bytes> {
    Vec::new()
}

/// Sets up three stores, three members of PD, and a steady latency within a zone.
pub(super) fn configure(config: &mut SimConfig) {
    let rng = &mut SimRng::stream(config.seed, "network of side-effects");
    config.stores = 3;
    config.regions = 1;
    config.pd_members = 3;
    let latency = &mut config.latency;
    latency.min = Duration::from_micros(rng.range(200..=500));
    latency.typical = latency.min * 3 / 2;
    latency.max = latency.min * 2;
}

/// Runs the workload and all its checks.
pub(super) async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("side-effects");
    sim.shared.lock().streams.remove_in_flight_limit();
    sim.shared.lock().checks = Some(Vec::new());
    // Only real drivers have several connections to a server, and they are too slow for 100 stores.
    match (rng.below(10), sim.has_real_drivers()) {
        (0, _) => new_pd::run(&sim, rng).await?,
        (1..=5, true) => no_connects::run(&sim, rng).await?,
        (1, false) => overload::of_stores(&sim, rng).await?,
        (2, false) => overload::without_preferred_replica(&sim, rng).await?,
        _ => passing_fault::run(&sim, rng).await?,
    }
    let checks = sim.shared.lock().checks.take().unwrap_or_default();
    cost::check_stores(&checks)?;
    sim.check().protocol_checks()
}
