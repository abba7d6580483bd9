//! Callers that compete for a key, on servers with the timing of real ones. `check::progress` has
//! the rules.
//!
//! No bound on time holds under random faults, so there are none. A run has at most one server in
//! trouble, and knows which calls need it. Clients have the default options.
//!
//! | module | contents |
//! |---|---|
//! | `operation` | the calls |
//! | `situation` | the callers and the trouble that a seed draws |
//! | `contention` | callers that make one call after the other |
//! | `overlap` | transactions on several keys that partly overlap |
//! | `transfers` | transactions of different modes on the same keys, across regions |
//! | `bookings` | serializable transactions that write to the range that they scan |
//! | `overload` | calls that arrive faster than their key can be written |
//! | `recovery` | calls that wait for a server that returns, or for locks that nobody releases |
//! | `waits` | calls beside futures that are not polled, and the reasons for waits and errors |

mod bookings;
mod contention;
mod operation;
mod overlap;
mod overload;
mod recovery;
mod situation;
mod transfers;
mod waits;

use std::time::Duration;

use bytes::Bytes;
use tikv_core::{ProtocolConfig, TransactionClient, codec};

use self::operation::{BUSY_KEY, OTHER_KEY};
use crate::check::{CheckResult, Violation};
use crate::cluster::types::StoreId;
use crate::sim::{Sim, SimConfig, SimRng};

pub(super) fn split_keys() -> Vec<Bytes> {
    vec![codec::encode(OTHER_KEY.as_bytes())]
}

/// Sets up two regions and three members of PD, in one data centre.
pub(super) fn configure(config: &mut SimConfig) {
    let rng = &mut SimRng::stream(config.seed, "network of progress");
    (config.stores, config.regions) = (3, 2);
    config.pd_members = 3;
    let latency = &mut config.latency;
    latency.min = Duration::from_micros(rng.range(300..=2_000));
    (latency.typical, latency.max) = (latency.min * 3 / 2, latency.min * 4);
}

/// Runs the workload and all its checks.
pub(super) async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("progress");
    sim.shared.lock().streams.remove_in_flight_limit();
    if leader_of(&sim, BUSY_KEY) == leader_of(&sim, OTHER_KEY) {
        sim.cluster().move_leader_of(OTHER_KEY);
    }
    let mut clients = Vec::new();
    for _ in 0..sim.limit_clients([1, 1, 2, 3][rng.index(4)]).max(1) {
        clients.push(connect(&sim).await?);
    }
    match rng.below(5) {
        0 => {
            overload::run(&sim, &clients, rng).await?;
            overlap::run(&sim, &clients, rng).await?;
            transfers::run(&sim, &clients, rng).await?;
            bookings::run(&sim, &clients, rng).await?;
        }
        _ => contention::run(&sim, &clients, rng).await?,
    }
    recovery::run(&sim).await?;
    let check = sim.check();
    check.protocol_checks()?;
    check.clients_of_one_run()?;
    waits::run(&sim).await
}

async fn connect(sim: &Sim) -> Result<TransactionClient, Violation> {
    let (driver, config) = (sim.cluster().driver(), ProtocolConfig::default());
    Ok(TransactionClient::connect_on(driver, sim.pd_endpoints(), config).await?)
}

fn leader_of(sim: &Sim, key: &str) -> StoreId {
    let key = codec::encode(key.as_bytes());
    let leader = sim.with_cluster(|cluster, _| cluster.regions().find(&key)?.leader);
    leader.expect("no fault takes the leader of a region")
}

/// The time of a short transaction without conflicts: five round trips and a write.
fn transaction_time(sim: &Sim) -> Duration {
    sim.config().latency.typical * 10 + sim.timing().write_max()
}
