//! Work that can be done in parts makes progress, although the conditions that slow it down never
//! end. Each seed runs one episode, without random faults.
//!
//! The rule: if the smallest part takes at most half of the time that a request has, a caller that
//! continues after temporary errors finishes within the time of [`World::time_limit`]. If a call
//! can't continue, its error says what to change, and the caller that follows the advice finishes.
//!
//! | module | contents |
//! |---|---|
//! | `world` | the link, the limit of a request, the rows, and the bound |
//! | `scans` | scans of snapshots, of transactions and of raw data |
//! | `whole_calls` | batch reads, and other calls that return all their results at once |
//! | `locks` | lock scans, and the resolution of locks |
//! | `range_tasks` | range tasks that resume from their checkpoints |
//! | `feeds` | change feeds with a backlog, or with many distant regions |
//! | `large_writes` | transactions for which a store writes much more than it receives |

mod feeds;
mod large_writes;
mod locks;
mod range_tasks;
mod scans;
mod whole_calls;
mod world;

use std::time::Duration;

use bytes::Bytes;

#[cfg(doc)]
use self::world::World;
use crate::check::CheckResult;
use crate::sim::{Sim, SimConfig};

/// The workload splits its regions by itself, since their bounds depend on the kind of client.
pub(super) fn split_keys() -> Vec<Bytes> {
    Vec::new()
}

/// Sets up three stores and a steady latency. Only streams have a limited bandwidth.
pub(super) fn configure(config: &mut SimConfig) {
    config.stores = 3;
    config.regions = 1;
    config.batch_commands = true;
    config.time_limit = Duration::from_secs(24 * 3_600);
    let latency = &mut config.latency;
    latency.min = Duration::from_micros(300);
    latency.typical = latency.min * 3 / 2;
    latency.max = latency.min * 2;
}

/// Runs the workload and all its checks.
pub(super) async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("slow-work");
    sim.shared.lock().streams.remove_in_flight_limit();
    // Older stores have neither feeds nor pipelined transactions.
    super::feed::upgrade_stores_without_feeds(&sim);
    match rng.below(21) {
        0..=7 => scans::run(&sim, rng).await?,
        8..=11 => whole_calls::run(&sim, rng).await?,
        12..=13 => locks::run(&sim, rng).await?,
        14..=15 => range_tasks::run(&sim, rng).await?,
        16..=19 => feeds::run(&sim, rng).await?,
        _ => large_writes::run(&sim, rng).await?,
    }
    sim.check().protocol_checks()
}
