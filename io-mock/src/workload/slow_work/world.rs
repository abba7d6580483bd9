//! The lasting conditions of an episode, its rows, and the time in which its work must end.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use tikv_core::{
    Error, Key, KeyRange, ProtocolConfig, RawClient, Result, TransactionClient, codec,
};

use crate::address_book::Node;
use crate::check::Violation;
use crate::sim::state::transport::network::Zones;
use crate::sim::{Sim, SimRng};

/// The work may take this multiple of the time that its bytes and round trips need at least.
const LEAST_TIME_FACTOR: u32 = 8;
/// The client may also use up so many limits to find the size of a request that fits.
const LIMITS_TO_ADAPT: u32 = 12;

/// The reason why a request has only a limited time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    /// The client's timeout.
    CallTimeout,
    /// The timeouts of requests. Calls have none.
    RequestTimeout,
    /// A proxy resets all connections to stores at this interval.
    StreamAge,
}

#[derive(Clone, Debug)]
pub(super) struct World {
    pub(super) limit: Limit,
    /// The time that a request has.
    pub(super) time: Duration,
    /// The bytes that pass the link in that time.
    pub(super) capacity: usize,
    /// The time of a message to a store.
    pub(super) distance: Duration,
    pub(super) regions: usize,
    pub(super) rows: usize,
    pub(super) key_bytes: usize,
    pub(super) value_bytes: usize,
    /// The rows before this one have tiny values, so that pages have grown when the others begin.
    pub(super) first_large_row: usize,
    pub(super) is_raw: bool,
}

impl World {
    /// Rows of up to half of the capacity, which together have 3 to 24 times the capacity.
    pub(super) fn draw(rng: &mut SimRng) -> Self {
        use Limit::{CallTimeout, RequestTimeout, StreamAge};
        let capacity = rng.log_uniform(16_000..=128_000);
        let row_bytes = rng.log_uniform(capacity / 50..=capacity / 2) as usize;
        let key_bytes = (rng.log_uniform(10..=3_000) as usize).min(row_bytes);
        let large_rows = (capacity * rng.log_uniform(3..=24)) as usize / row_bytes;
        let first_large_row = if key_bytes < 100 && rng.below(3) == 0 {
            rng.log_uniform(1..=600) as usize
        } else {
            0
        };
        let rows = first_large_row + large_rows;
        World {
            limit: [CallTimeout, CallTimeout, RequestTimeout, StreamAge][rng.index(4)],
            time: Duration::from_millis(rng.range(2_000..=10_000)),
            capacity: capacity as usize,
            distance: Duration::from_millis([0, 5, 40][rng.index(3)]),
            regions: (rng.log_uniform(1..=60) as usize).min(rows),
            rows,
            key_bytes,
            value_bytes: (row_bytes - key_bytes).max(1),
            first_large_row,
            is_raw: false,
        }
    }

    pub(super) fn range(&self) -> KeyRange {
        KeyRange::prefix("k")
    }

    pub(super) fn key(&self, row: usize) -> Key {
        let width = self.key_bytes;
        format!("{:_<width$}", format!("k{row:06}")).into()
    }

    pub(super) fn keys(&self) -> Vec<Key> {
        (0..self.rows).map(|row| self.key(row)).collect()
    }

    pub(super) fn value(&self, row: usize) -> Vec<u8> {
        let is_large = row >= self.first_large_row;
        vec![row as u8; if is_large { self.value_bytes } else { 1 }]
    }

    /// The size of all keys and values.
    pub(super) fn bytes(&self) -> usize {
        self.rows * self.key_bytes + (self.rows - self.first_large_row) * self.value_bytes
    }

    /// Creates the regions, whose leaders are on all stores.
    pub(super) fn build(&self, sim: &Sim) {
        sim.log(|| format!("{self:?}"));
        let bound = |region: usize| {
            let start = format!("k{:06}", region * self.rows / self.regions);
            if self.is_raw {
                return Bytes::from(start);
            }
            codec::encode(start.as_bytes())
        };
        let bounds: Vec<Bytes> = (1..self.regions).map(bound).collect();
        sim.with_cluster(|cluster, now_ms| {
            let only = cluster.regions().ids().next();
            if !bounds.is_empty() {
                cluster.split(now_ms, only.expect("a cluster has a region"), &bounds);
            }
            let regions = cluster.regions().starting_at(b"");
            let ids: Vec<_> = regions.map(|region| region.meta.id).collect();
            for (id, turn) in ids.into_iter().zip(0..) {
                cluster.transfer_leader(now_ms, id, turn % 3 + 1);
            }
        });
        let mut state = sim.shared.lock();
        let stores = state.cluster.store_ids().map(|id| (Node::Store(id), 1));
        state.network.zones = Zones {
            distance: self.distance,
            of_nodes: stores.collect(),
        };
        let regions: Vec<_> = state.cluster.regions().ids().collect();
        state.after_region_change(&regions);
    }

    /// Writes the rows, while the link is still fast.
    pub(super) async fn fill(&self, sim: &Sim) -> Result<()> {
        let pairs = (0..self.rows).map(|row| (self.key(row), self.value(row)));
        if self.is_raw {
            let client = RawClient::connect_on(
                sim.cluster().driver(),
                sim.pd_endpoints(),
                ProtocolConfig::default(),
            );
            return client.await?.batch_put(pairs).await;
        }
        pairs.for_each(|(key, value)| sim.cluster().put(key, value));
        Ok(())
    }

    fn config(&self) -> ProtocolConfig {
        let mut config = ProtocolConfig::default();
        if self.limit == Limit::RequestTimeout {
            config.requests.timeout = self.time;
            config.requests.range_timeout = self.time;
            config.requests.write_execution_limit = self.time / 2;
        }
        if self.limit == Limit::CallTimeout {
            // As the advice to raise the timeout says.
            config.requests.range_timeout = Duration::from_secs(3_600);
        }
        config
    }

    pub(super) async fn client(&self, sim: &Sim) -> Result<TransactionClient> {
        let driver = sim.cluster().driver();
        let client =
            TransactionClient::connect_on(driver, sim.pd_endpoints(), self.config()).await?;
        Ok(match self.limit {
            Limit::CallTimeout => client.with_timeout(self.time),
            Limit::RequestTimeout | Limit::StreamAge => client,
        })
    }

    pub(super) async fn raw_client(&self, sim: &Sim) -> Result<RawClient> {
        let driver = sim.cluster().driver();
        let client = RawClient::connect_on(driver, sim.pd_endpoints(), self.config()).await?;
        Ok(match self.limit {
            Limit::CallTimeout => client.with_timeout(self.time),
            Limit::RequestTimeout | Limit::StreamAge => client,
        })
    }

    /// The longest time for work that transfers `bytes`, and makes a round trip to each region.
    pub(super) fn time_limit(&self, bytes: usize) -> Duration {
        let transfer = self.time.mul_f64(bytes as f64 / self.capacity as f64);
        let least = transfer + self.distance * 2 * self.regions as u32;
        least * LEAST_TIME_FACTOR + self.time * LIMITS_TO_ADAPT
    }

    /// Runs `work` under the conditions, and checks that it ends within the
    /// [limit](Self::time_limit) for `bytes`.
    pub(super) async fn judge<T>(
        &self,
        sim: &Sim,
        name: &str,
        bytes: usize,
        work: impl Future<Output = Result<T, Violation>>,
    ) -> Result<T, Violation> {
        let rate = self.capacity as f64 / self.time.as_secs_f64();
        sim.shared.lock().network.set_rate(Some(rate as u64));
        let began = sim.now();
        let limit = self.time_limit(bytes);
        let work = pin!(sim.within(limit, work));
        let ended = match select(work, pin!(self.limit_age_of_streams(sim))).await {
            Either::Left((ended, _)) => ended,
            Either::Right((never, _)) => match never {},
        };
        sim.shared.lock().network.set_rate(None);
        let took = sim.now().since(began);
        sim.log(|| format!("{name} took {took:?} of {limit:?}"));
        ended.unwrap_or_else(|| {
            let detail = format!("{name} has not ended after {limit:?}; {self:?}");
            Err(Violation::new("slow work makes no progress", detail))
        })
    }

    async fn limit_age_of_streams(&self, sim: &Sim) -> std::convert::Infallible {
        if self.limit != Limit::StreamAge {
            return std::future::pending().await;
        }
        loop {
            sim.sleep(self.time).await;
            reset_streams(sim);
        }
    }
}

/// Resets all connections to stores. The responses that were on their way are lost.
pub(super) fn reset_streams(sim: &Sim) {
    sim.log(|| "all connections to stores are reset".to_owned());
    let mut state = sim.shared.lock();
    for (client, node) in state.network.links() {
        if matches!(node, Node::Store(_)) {
            state.reset_link(client, node);
        }
    }
    state.network.bandwidth.clear();
}

/// Returns `None` after an error after which a caller continues.
pub(super) fn unless_temporary<T>(sim: &Sim, result: Result<T>) -> Result<Option<T>, Violation> {
    match result {
        Err(error) if error.is_temporary() => {
            sim.log(|| format!("the caller continues after: {error}"));
            Ok(None)
        }
        result => Ok(Some(result?)),
    }
}

/// Checks that the error of a call that can't continue gives this advice.
pub(super) fn expect_advice(error: &Error, advice: &str) -> Result<(), Violation> {
    if error.is_temporary() && error.to_string().contains(advice) {
        return Ok(());
    }
    let detail = format!("expected {advice:?} in: {error}");
    Err(Violation::new(
        "an error does not say what to change",
        detail,
    ))
}

/// Checks that the work has returned exactly these keys.
pub(super) fn expect_keys(found: &[Key], expected: &[Key]) -> Result<(), Violation> {
    if found == expected {
        return Ok(());
    }
    let detail = format!(
        "{} keys instead of {}, or others",
        found.len(),
        expected.len()
    );
    Err(Violation::new("slow work has a wrong result", detail))
}
