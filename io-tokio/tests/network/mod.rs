//! The driver on a simulated network with faults, in virtual time.

mod bad_connection;
mod connection_count;
mod connections;
mod connector;
mod endpoints;
mod feeds;
mod forgotten;
mod idle;
mod kept_values;
mod no_connects;
mod options;
mod overload;
mod passing_faults;
mod pd;
mod pd_http;
mod round_trips;
mod sick_stores;
mod silent_addresses;
mod slow_services;
mod unbatched;
mod unprocessed;
mod watches;
mod wrong_servers;

use std::time::Duration;

use tikv::{Config, RawClient};
use tikv_mock::network::{Connection, Network};
use tikv_mock::server::GrpcCluster;
use tokio::time::{Instant, sleep};

use crate::common::simulated::config_on;

/// A cluster with one store, and its network.
struct Setup {
    network: Network,
    cluster: GrpcCluster,
    store: String,
    pd: String,
}

impl Setup {
    async fn new() -> Self {
        Setup::with(GrpcCluster::builder()).await
    }

    async fn with(builder: tikv_mock::server::GrpcClusterBuilder) -> Self {
        let network = Network::new();
        let cluster = builder.network(&network).stores(1).start().await.unwrap();
        let store = cluster.stores().next().unwrap().1.to_string();
        Setup {
            pd: cluster.pd_address().to_string(),
            store,
            network,
            cluster,
        }
    }

    /// Makes PD's clock advance every 50 ms, like a real one. With the mock's step of 1 ms,
    /// timestamps are rarely consecutive, which hides equal ones.
    fn tick_like_pd(&self) {
        const TICK_MS: u64 = 50;
        let cluster = self.cluster.cluster();
        tokio::spawn(async move {
            loop {
                cluster.with(|state, now_ms| state.pd_mut().jump_tso(now_ms + TICK_MS));
                sleep(Duration::from_millis(TICK_MS)).await;
            }
        });
    }

    fn config(&self) -> Config {
        config_on(&self.network)
    }

    /// A client that has used each of its connections to the store.
    async fn raw(&self, config: Config) -> RawClient {
        let raw = config.connect_raw(&self.pd).await.unwrap();
        let loaded = futures_util::future::join_all((0..32).map(|_| failed_gets(&raw, 1))).await;
        assert_eq!(loaded, [0; 32]);
        assert_eq!(failed_gets(&raw, 16).await, 0);
        raw
    }

    fn store_connections(&self) -> Vec<Connection> {
        self.network.connections(&self.store)
    }
}

/// Options for a cluster with API v2 and the keyspace `shop`.
fn with_shop() -> tikv_mock::server::GrpcClusterBuilder {
    let config = tikv_mock::cluster::Config {
        api_version: tikv::request::proto::kvrpcpb::ApiVersion::V2,
        ..Default::default()
    };
    GrpcCluster::builder().config(config).keyspaces(["shop"])
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Makes `count` sequential gets, and returns the number of failures.
async fn failed_gets(raw: &RawClient, count: usize) -> usize {
    let mut failed = 0;
    for _ in 0..count {
        failed += usize::from(raw.get("k").await.is_err());
    }
    failed
}

/// Gets a key about ten times a second. Returns the time at which the last failed get ended.
async fn last_failure(raw: &RawClient, time: Duration) -> Option<Duration> {
    let (began, mut last) = (Instant::now(), None);
    while began.elapsed() < time {
        if raw.get("k").await.is_err() {
            last = Some(began.elapsed());
        }
        sleep(Duration::from_millis(100)).await;
    }
    last
}
