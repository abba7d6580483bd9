//! Simulations without faults, which the searches share with the tests in `tests/client`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::{ProtocolConfig, Result, TransactionClient, codec};
use tikv_mock::sim::{Latency, SeededRun, Sim, Simulation};

/// One second.
pub const SECOND: Duration = Duration::from_secs(1);

/// The one-way latency of each message.
pub const WAY: Duration = Duration::from_millis(10);

/// A cluster without faults, where each message takes [`WAY`].
pub fn calm(regions: &[&'static str]) -> SeededRun {
    let split_keys = regions.iter().map(|key| codec::encode(key.as_bytes()));
    let split_keys: Vec<Bytes> = split_keys.collect();
    let count = split_keys.len() as u64 + 1;
    Simulation::seed(1)
        .start_without_faults()
        .split_keys(split_keys)
        .configure(|config| {
            config.stores = 3;
            config.regions = count;
            config.commit_batch_bytes = 16 * 1024;
            config.flush_keys = 10;
            config.scan_page_size = 256;
            config.managed_lock_ttl = Duration::from_secs(20);
            config.latency = Latency {
                min: WAY,
                typical: WAY,
                slow: 0,
                max: WAY,
            };
        })
}

/// One region without faults, where a message takes from half a [`WAY`] to one and a half.
pub fn uneven(seed: u64) -> SeededRun {
    let run = Simulation::seed(seed).start_without_faults();
    run.configure(|config| {
        (config.stores, config.regions, config.scan_page_size) = (3, 1, 256);
        config.commit_batch_bytes = 16 * 1024;
        config.managed_lock_ttl = Duration::from_secs(20);
        config.latency = Latency {
            min: WAY / 2,
            typical: WAY * 3 / 2,
            slow: 0,
            max: WAY * 3 / 2,
        };
    })
}

/// A client with other options than the defaults.
pub async fn client_with(
    sim: &Sim,
    change: impl FnOnce(&mut ProtocolConfig),
) -> Result<TransactionClient> {
    let mut config = ProtocolConfig::default();
    change(&mut config);
    TransactionClient::connect_on(Arc::new(sim.driver()), sim.pd_endpoints(), config).await
}
