//! The round trips to other zones that each kind of call waits for: the table in the book's
//! `zones.md`. `tests/peers/go/zones` makes the same calls with client-go.

use std::time::Duration;

use futures_util::future::join_all;
use tikv::read::ReplicaRead;
use tikv::{
    Config, Connector, RawClient, Result, Snapshot, Timestamp, TransactionClient,
    TransactionOptions,
};
use tikv_mock::network::{Link, Network};
use tikv_mock::server::GrpcCluster;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const DISTANT: Duration = Duration::from_millis(100);
const RARE: Duration = Duration::from_secs(3);
const FREQUENT: Duration = Duration::from_millis(50);
const AGE: Duration = Duration::from_secs(30);

/// Three zones with a store each. The client is in that of store 3, away from PD and the leader.
struct Zones {
    cluster: GrpcCluster,
    client: TransactionClient,
    raw: RawClient,
    old: Timestamp,
}

impl Zones {
    /// Starts the cluster, and makes the first calls of a kind.
    async fn after_first(call: &str) -> Self {
        let network = Network::new();
        let builder = GrpcCluster::builder().resolved_ts_interval(SECOND);
        let cluster = builder.network(&network).start().await.unwrap();
        network.set_default_link(Link::default().latency(DISTANT / 2));
        for (store, address) in cluster.stores() {
            assert!(cluster.with(|it, _| it.label_store(store, "zone", &store.to_string())));
            if store == 3 {
                network.set_link(address, Link::default());
            }
        }
        let connector = Connector::new(move |to| network.connect(to.address(), None));
        let mut config = Config::default().with_connector(connector);
        config.timeout = Some(2 * SECOND);
        let client = config
            .clone()
            .connect(cluster.pd_endpoints())
            .await
            .unwrap();
        let zones = Zones {
            raw: config.connect_raw(cluster.pd_endpoints()).await.unwrap(),
            old: client.current_timestamp().await.unwrap(),
            client,
            cluster,
        };
        for number in 0..3 {
            sleep(RARE).await;
            zones.time(call, &format!("first/{number}")).await.unwrap();
        }
        zones
    }

    async fn time(&self, call: &str, key: &str) -> Result<Duration> {
        let (client, mut began) = (&self.client, Instant::now());
        let near = |snapshot: Snapshot| snapshot.with_labels([("zone", "3")]);
        let stale = async |age| client.stale_snapshot(age).await.map(near);
        match call {
            "raw `get`" => _ = self.raw.get(key).await?,
            "raw `put`" => self.raw.put(key, "v").await?,
            "`get`" => _ = client.get(key).await?,
            "`put`" => _ = client.put(key, "v").await?,
            "a transaction that reads and writes a key" => {
                let txn = client.begin().await?;
                txn.get(key).await?;
                txn.put(key, "v").await?;
                txn.commit().await?;
            }
            "the same with a lock" => {
                let txn = client.begin_with(TransactionOptions::pessimistic()).await?;
                txn.get_for_update(key).await?;
                txn.put(key, "v").await?;
                txn.commit().await?;
            }
            "the commit of a transaction that is 2 s old" => {
                let txn = client.begin().await?;
                txn.put(key, "v").await?;
                sleep(2 * SECOND).await;
                began = Instant::now();
                txn.commit().await?;
            }
            "a new snapshot and `get`" => _ = client.snapshot().await?.get(key).await?,
            "`get` in an old snapshot" => _ = client.snapshot_at(self.old).get(key).await?,
            "the same at a follower in the zone" => {
                let snapshot = near(client.snapshot_at(self.old));
                snapshot
                    .with_replica_read(ReplicaRead::Mixed)
                    .get(key)
                    .await?;
            }
            "a stale `get`" => _ = stale(AGE).await?.get(key).await?,
            "a stale `get` of an hour ago" => _ = stale(3600 * SECOND).await?.get(key).await?,
            "a stale `batch_get`" => _ = stale(AGE).await?.batch_get([key, "z"]).await?,
            "a stale scan" => _ = stale(AGE).await?.scan(key..).into_vec().await?,
            "a stale `get` at the safe timestamp" => {
                let safe = client.oracle().safe_timestamp(Some("3")).await?;
                near(client.snapshot_at(safe))
                    .with_stale_read(true)
                    .get(key)
                    .await?;
            }
            "a low-resolution timestamp" => _ = client.oracle().low_resolution().await?,
            other => panic!("the table has an unknown call: {other}"),
        }
        Ok(began.elapsed())
    }

    /// The time of the slowest of some calls, which start at a fixed interval.
    async fn slowest(&self, call: &str, count: u32, interval: Duration) -> Result<Duration> {
        let calls = (1..=count).map(async |number| {
            sleep(number * interval).await;
            self.time(call, &format!("{interval:?}/{number}")).await
        });
        let mut times = join_all(calls).await.into_iter();
        times.try_fold(Duration::ZERO, |slowest, time| Ok(slowest.max(time?)))
    }

    async fn cell(&self, call: &str, count: u32, interval: Duration) -> String {
        match self.slowest(call, count, interval).await {
            Ok(time) => format!("{:.0}", time.div_duration_f64(DISTANT)),
            Err(error) if error.is_temporary() => "fails".into(),
            Err(error) => panic!("{call}: {error}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn calls_wait_for_the_round_trips_that_the_book_lists() {
    let page = include_str!("../../docs/src/zones.md");
    let rows = Vec::from_iter(page.lines().filter(|line| line.starts_with("| ")).skip(1));
    assert_eq!(rows.len(), 15);
    let mut wrong = Vec::new();
    for row in rows {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        let (call, listed) = (
            cells[1],
            [2, 3, 4].map(|it| cells[it].split_once(" · ").unwrap().0),
        );
        let zones = Zones::after_first(call).await;
        let rare = zones.cell(call, 8, RARE).await;
        let frequent = zones.cell(call, 100, FREQUENT).await;
        zones.cluster.stop_pd().await;
        let found = [rare, frequent, zones.cell(call, 10, 2 * SECOND).await];
        if found != listed {
            wrong.push(format!("{call}: {found:?}"));
        }
        zones.cluster.stop().await;
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(start_paused = true)]
async fn no_stale_read_waits_while_pd_hangs_or_has_no_leader() {
    for call in ["a stale `get`", "a stale `get` of an hour ago"] {
        for fault in ["none", "hangs", "no leader"] {
            let zones = Zones::after_first(call).await;
            zones.cluster.pause_pd(0, fault == "hangs");
            if fault == "no leader" {
                zones.cluster.set_pd_leader(None);
            }
            let slowest = zones.slowest(call, 400, FREQUENT).await.unwrap();
            assert!(slowest <= DISTANT / 20, "{call}, {fault}: {slowest:?}");
            zones.cluster.stop().await;
        }
    }
}
