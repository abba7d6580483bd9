//! The suite for a real cluster of at least three stores. Run it with `--test-threads=1`.
//!
//! | variable | meaning |
//! |---|---|
//! | `TEST_PD_ADDRS` | `host:port`, several separated by commas. Without it, each test serves a `tikv-mock` cluster |
//! | `SERVER_VERSION` | the version of that `tikv-mock` cluster, such as `8.5.0`; default `master-2026-12` |
//! | `KEYSPACE` | the keyspace, in a cluster with API v2 |
//! | `DISPOSABLE_CLUSTER` | `1` lets tests advance the GC safe point and the external timestamp of that cluster. Otherwise they serve their own. `--include-ignored` adds GC rounds, of 100 s each |
//! | `TRANSFERS` | how many transfers each caller of `transfers` attempts |
//! | `FEED_SECONDS` | how long the writers of `feed` run. It needs `DISPOSABLE_CLUSTER` |
//!
//! No test reads `PD_ADDRS`: it is the command line's variable, and may name a production cluster.
//!
//! The tests leave keys and regions behind, mostly under `real/`.
//!
//! They also delete keys under fixed prefixes, and skip features that the stores lack. With
//! `TRANSFERS=400` or `FEED_SECONDS=600`, those tests run long enough to restart servers meanwhile.

mod anomalies;
mod basics;
mod coprocessor;
mod feed;
mod gc;
mod locking;
mod one_call;
mod pd;
mod raw;
mod reads;
mod recovery;
mod safe_timestamps;
mod shared_locks;
mod transfers;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use tikv::driver::ProtocolConfig;
use tikv::{
    Config, Connector, KeyRange, RawClient, Result, Timestamp, TransactionClient,
    TransactionOptions,
};
use tikv_mock::Cluster;
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tikv_tests::conformance::if_supported;
use tikv_tests::kit::Wrapper;

const MINUTE: Duration = Duration::from_secs(60);

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|it| !it.trim().is_empty())
}

fn mock_version() -> String {
    variable("SERVER_VERSION").unwrap_or_else(|| "master-2026-12".to_owned())
}

/// The cluster under test.
struct Target {
    pd: tikv::Endpoints,
    config: Config,
    _mock: Option<Cluster>,
}

impl Target {
    async fn new() -> Self {
        let mut config = Config::default();
        if let Some(pd) = variable("TEST_PD_ADDRS") {
            config.keyspace = variable("KEYSPACE").as_deref().map(Into::into);
            let pd = pd
                .split(',')
                .map(|it| it.trim().to_owned())
                .collect::<Vec<_>>()
                .into();
            return Target {
                pd,
                config,
                _mock: None,
            };
        }
        println!("running on tikv-mock: TEST_PD_ADDRS is not set");
        Self::mock().await
    }

    async fn mock() -> Self {
        let cluster = Cluster::builder().server_version(&*mock_version()).start();
        let pd = cluster.serve().await.expect("loopback ports are free");
        Target {
            pd,
            config: Config::default(),
            _mock: Some(cluster),
        }
    }

    /// A cluster for changes that affect all its users and cannot be undone.
    async fn disposable() -> Self {
        if variable("DISPOSABLE_CLUSTER").as_deref() == Some("1") {
            return Self::new().await;
        }
        println!("running on tikv-mock: DISPOSABLE_CLUSTER is not 1");
        Self::mock().await
    }

    /// A `tikv-mock` cluster on a simulated network, for a test with a paused clock.
    async fn in_virtual_time() -> (Self, GrpcCluster) {
        let network = Network::new();
        let builder = GrpcCluster::builder().server_version(&*mock_version());
        let builder = builder.resolved_ts_interval(Duration::from_secs(1));
        let served = builder.network(&network).start().await.expect("it starts");
        let connector = Connector::new(move |to| network.connect(to.address(), None));
        let target = Target {
            pd: served.pd_endpoints().into(),
            config: Config::default().with_connector(connector),
            _mock: None,
        };
        (target, served)
    }

    /// The real cluster, or else one in virtual time: for a test that waits, on one thread.
    async fn without_real_waits() -> (Self, Option<GrpcCluster>) {
        if variable("TEST_PD_ADDRS").is_some() {
            return (Self::new().await, None);
        }
        println!("running on tikv-mock: TEST_PD_ADDRS is not set");
        tokio::time::pause();
        let (target, served) = Self::in_virtual_time().await;
        (target, Some(served))
    }

    /// A client whose actions pass through a wrapper of its driver.
    async fn wrapped(
        &self,
        wrap: impl FnOnce(Wrapper) -> Wrapper,
        change: impl FnOnce(&mut ProtocolConfig),
    ) -> Result<TransactionClient> {
        let driver = wrap(Wrapper::new(self.client().await?.driver()));
        let mut config = ProtocolConfig::default();
        config.keyspace = self.config.keyspace.clone();
        change(&mut config);
        TransactionClient::connect_on(Arc::new(driver), self.pd.clone(), config).await
    }

    async fn client(&self) -> Result<TransactionClient> {
        let client = self.config.clone().connect(self.pd.clone()).await?;
        client.ready(MINUTE).await?;
        Ok(client)
    }

    /// A client for calls that affect the whole cluster.
    async fn outside_keyspace(&self) -> Result<TransactionClient> {
        let mut config = self.config.clone();
        config.keyspace = None;
        config.connect(self.pd.clone()).await
    }

    async fn raw_client(&self) -> Result<RawClient> {
        let client = self.config.clone().connect_raw(self.pd.clone()).await?;
        client.ready(MINUTE).await?;
        Ok(client)
    }
}

/// A prefix that no other test or run uses.
struct Prefix(String);

impl Prefix {
    /// Splits regions so that the keys `a`, `b` and `c` are in three of them.
    async fn new(client: &TransactionClient) -> Result<Self> {
        let now = u64::from(client.current_timestamp().await?);
        let prefix = Prefix(format!("real/{now}/"));
        client.regions().split_at(prefix.keys(["b", "c"])).await?;
        Ok(prefix)
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.0)
    }

    fn keys<const N: usize>(&self, names: [&str; N]) -> [String; N] {
        names.map(|name| self.key(name))
    }

    fn range(&self) -> KeyRange {
        KeyRange::prefix(&*self.0)
    }
}

/// The options of a pipelined transaction, if the cluster supports those.
async fn pipelined(client: &TransactionClient) -> Result<Option<TransactionOptions>> {
    let begun = if_supported(client.begin_with(TransactionOptions::pipelined()).await)?;
    Ok(begun.map(|_| TransactionOptions::pipelined()))
}

/// Each kind of transaction that the cluster supports, with each of its commit protocols.
async fn all_modes(client: &TransactionClient) -> Result<Vec<TransactionOptions>> {
    let two_phase = |options: TransactionOptions| options.async_commit(false).one_pc(false);
    let mut modes = vec![
        TransactionOptions::optimistic(),
        two_phase(TransactionOptions::optimistic()),
        TransactionOptions::pessimistic(),
        two_phase(TransactionOptions::pessimistic()),
    ];
    modes.extend(pipelined(client).await?);
    Ok(modes)
}

/// Sets all keys to one value, and returns the commit timestamp.
async fn write(client: &TransactionClient, keys: &[String], value: &str) -> Result<Timestamp> {
    let txn = client.begin().await?;
    txn.batch_put(keys.iter().map(|key| (key, value))).await?;
    Ok(txn.commit().await?.commit_ts.expect("it has written"))
}

fn number(value: Option<&[u8]>) -> u64 {
    value.map_or(0, |value| {
        String::from_utf8_lossy(value).parse().expect("a number")
    })
}

/// Polls for a change that servers make in the background.
async fn eventually(what: &str, holds: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    eventually_within(MINUTE, what, holds).await
}

async fn eventually_within(
    limit: Duration,
    what: &str,
    mut holds: impl AsyncFnMut() -> Result<bool>,
) -> Result<()> {
    let deadline = tokio::time::Instant::now() + limit;
    let mut polls = tokio::time::interval(Duration::from_millis(50));
    while !holds().await? {
        polls.tick().await;
        assert!(
            tokio::time::Instant::now() < deadline,
            "not within {limit:?}: {what}"
        );
    }
    Ok(())
}

async fn has_no_locks(client: &TransactionClient, prefix: &Prefix) -> Result<bool> {
    Ok(client
        .locks()
        .scan(prefix.range())
        .try_next()
        .await?
        .is_none())
}

#[test]
fn the_cluster_of_the_command_line_is_not_used() {
    let pd = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    pd.set_nonblocking(true).unwrap();
    let mut suite = std::process::Command::new(std::env::current_exe().unwrap());
    suite.env("PD_ADDRS", pd.local_addr().unwrap().to_string());
    let ended = suite
        .env_remove("TEST_PD_ADDRS")
        .arg("one_call::")
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&ended.stdout);
    assert!(pd.accept().is_err(), "a test has connected");
    assert!(
        ended.status.success() && !printed.contains(" 0 passed"),
        "{printed}"
    );
}
