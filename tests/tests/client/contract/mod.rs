//! The promises of single calls that the model of the API cannot check, since they need a fault or
//! a certain timing; and one example for each rule that it checks.

mod counting;
mod end;
mod in_flight;
mod late_rollbacks;
mod random_calls;
mod removals;
mod retry_timeout;
mod scans;
mod several_keys;

use std::time::Duration;

use tikv_core::{KvPair, Result, TransactionClient};
use tikv_mock::sim::Sim;

use crate::client_with;

const SECOND: Duration = Duration::from_secs(1);

/// Stores `old` in these keys, and returns a client with the default options.
async fn with_old(sim: &Sim, keys: &[&str]) -> Result<TransactionClient> {
    keys.iter().for_each(|key| sim.cluster().put(*key, "old"));
    client_with(sim, |_| {}).await
}

fn rows(pairs: &[(&'static str, &'static str)]) -> Vec<KvPair> {
    let row = |(key, value): &(&str, &'static str)| KvPair::new(*key, *value);
    pairs.iter().map(row).collect()
}
