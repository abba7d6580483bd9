//! The keys and the client of an episode.

use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use tikv_core::{Key, KeyRange, ProtocolConfig, Result, TransactionClient};

use crate::sim::{Sim, SimDriver, SimRng};
use crate::workload::calls::Caller;

/// The number of keys. Each has the value [`FIRST_VALUE`] at first, and may start a region.
pub(super) const KEYS: u64 = 12;
pub(super) const FIRST_VALUE: &str = "first";

#[derive(Clone)]
pub(super) struct Episode {
    pub(super) sim: Sim,
    name: &'static str,
    driver: SimDriver,
    pub(super) client: TransactionClient,
    /// The client's `stores.max_in_flight`.
    pub(super) max_in_flight: Option<NonZeroU32>,
}

impl Episode {
    pub(super) async fn begin(sim: &Sim, name: &'static str) -> Result<Self> {
        Self::begin_with(sim, name, |_| {}).await
    }

    /// Begins an episode that needs a change of the drawn configuration.
    pub(super) async fn begin_with(
        sim: &Sim,
        name: &'static str,
        change: fn(&mut ProtocolConfig),
    ) -> Result<Self> {
        let rng = &mut sim.rng(&format!("layout of episode {name}"));
        let mut config = draw_config(rng);
        change(&mut config);
        sim.log(|| format!("episode {name} with {:?}, {:?}", config.stores, config.txn));
        let cluster = sim.cluster();
        // The locks of other episodes must not be in its regions, where they would delay a feed.
        cluster.split_at(format!("wait/{name}/"));
        cluster.split_at(format!("wait/{name}0"));
        let split_percent = [0, 30, 100][rng.index(3)];
        for number in 0..KEYS {
            let key = key(name, number);
            cluster.put(key.clone(), FIRST_VALUE);
            if rng.below(100) < split_percent {
                cluster.split_at(key);
            }
        }

        let (driver, max_in_flight) = (sim.driver(), config.stores.max_in_flight);
        let shared = sim.share(&driver);
        let client = TransactionClient::connect_on(shared, sim.pd_endpoints(), config).await?;
        Ok(Episode {
            sim: sim.clone(),
            name,
            driver,
            client,
            max_in_flight,
        })
    }

    pub(super) fn rng(&self) -> SimRng {
        self.sim.rng(&format!("episode {}", self.name))
    }

    pub(super) fn key(&self, number: u64) -> Key {
        key(self.name, number)
    }

    /// The range of the keys from `first` on, and below `end`.
    pub(super) fn range(&self, first: u64, end: u64) -> KeyRange {
        (self.key(first)..self.key(end)).into()
    }

    /// The client with a timeout, and the caller that checks its calls.
    pub(super) fn with_timeout(&self, timeout: Option<Duration>) -> (Caller, TransactionClient) {
        let client = timeout.map_or(self.client.clone(), |it| self.client.with_timeout(it));
        (Caller::new(&self.sim, &self.driver, timeout), client)
    }
}

fn key(episode: &str, number: u64) -> Key {
    Key::from(format!("wait/{episode}/{number:02}"))
}

/// Draws small values for the limits that make calls wait for each other.
fn draw_config(rng: &mut SimRng) -> ProtocolConfig {
    let mut config = ProtocolConfig::default();
    if rng.bool() {
        config.stores.max_in_flight = NonZeroU32::new(rng.log_uniform(4..=16) as u32);
    }
    if rng.bool() {
        config.txn.local_latches = NonZeroUsize::new(16);
    }
    if rng.bool() {
        config.txn.commit_concurrency = rng.range(1..=4) as usize;
    }
    if rng.bool() {
        config.txn.flush_min_keys = rng.range(1..=4) as usize;
        config.txn.flush_min_bytes = 0;
        config.txn.flush_max_bytes = rng.log_uniform(16..=256) as usize;
    }
    config.txn.async_commit = rng.below(4) > 0;
    config.txn.one_pc = rng.below(4) > 0;
    config
}
