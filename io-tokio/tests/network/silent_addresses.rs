//! Servers that have closed their connections, and whose addresses drop packets, as after the
//! deletion of a pod.

use tikv::TransactionClient;
use tikv_mock::network::Link;

use super::*;

const REGIONS: usize = 30;

/// Three stores and three members of PD, and a client that has used each region.
struct Pods {
    network: Network,
    cluster: GrpcCluster,
    client: TransactionClient,
}

impl Pods {
    /// The first store leads all regions.
    async fn start(change: impl FnOnce(&mut Config)) -> Self {
        let network = Network::new();
        let builder = GrpcCluster::builder().network(&network).pd_members(3);
        let cluster = builder.regions((1..REGIONS).map(key)).start().await;
        let cluster = cluster.unwrap();
        move_leaders(&cluster, 0);
        let mut config = config_on(&network);
        change(&mut config);
        let client = config.connect(cluster.pd_endpoints()).await.unwrap();
        for number in 0..REGIONS {
            client.put(key(number), "v").await.unwrap();
        }
        Pods {
            network,
            cluster,
            client: client.with_timeout(secs(30)),
        }
    }

    /// Closes the connections to a store, and lets its address drop packets.
    async fn silence_store(&self, index: usize) {
        let (_, address) = self.cluster.stores().nth(index).unwrap();
        self.network.reset(address);
        self.network.black_hole_connects(address);
        sleep(millis(100)).await;
    }

    async fn silence_pd_leader(&self) {
        self.cluster.set_pd_leader(None);
        self.network.reset(self.cluster.pd_address());
        self.network.black_hole_connects(self.cluster.pd_address());
        sleep(millis(100)).await;
    }
}

fn key(number: usize) -> String {
    format!("key/{number:02}")
}

fn millis(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

fn move_leaders(cluster: &GrpcCluster, index: usize) {
    let (store, _) = cluster.stores().nth(index).unwrap();
    for region in cluster.regions() {
        cluster.transfer_leader(region, store);
    }
}

/// The time that a call takes to succeed.
async fn time_of<T>(call: impl IntoFuture<Output = tikv::Result<T>>) -> Duration {
    let began = Instant::now();
    call.await.unwrap();
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_request_finds_the_new_leader() {
    for batch_size in [128, 0] {
        for kind in ["get", "put", "lock", "get without retries"] {
            let pods = Pods::start(|config| config.grpc.max_batch_size = batch_size).await;
            move_leaders(&pods.cluster, 1);
            pods.silence_store(0).await;
            let client = &pods.client;
            let time = match kind {
                "get" => time_of(client.get(key(7))).await,
                "put" => time_of(client.put(key(7), "new")).await,
                "lock" => {
                    let txn = client.begin_pessimistic().await.unwrap();
                    time_of(txn.get_for_update(key(7))).await
                }
                _ => time_of(client.with_retries(false).get(key(7))).await,
            };
            assert!(time < millis(600), "{kind}, {batch_size}: {time:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_store_delays_the_reads_of_its_regions_only_once() {
    let pods = Pods::start(|_| {}).await;
    move_leaders(&pods.cluster, 2);
    pods.silence_store(0).await;
    let read_all = async {
        for number in 0..REGIONS {
            pods.client.get(key(number)).await?;
        }
        Ok(())
    };
    let time = time_of(read_all).await;
    assert!(time < millis(700), "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn another_replica_names_the_leader_while_pd_is_down() {
    let pods = Pods::start(|_| {}).await;
    let snapshot = pods.client.snapshot().await.unwrap();
    move_leaders(&pods.cluster, 1);
    pods.silence_store(0).await;
    pods.cluster.stop_pd().await;
    let time = time_of(snapshot.get(key(7))).await;
    assert!(time < secs(1), "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn pd_names_the_new_address_of_a_store_that_still_leads() {
    let pods = Pods::start(|_| {}).await;
    let (store, address) = pods.cluster.stores().next().unwrap();
    pods.network.alias("old:20160", address);
    pods.cluster.advertise_store(store, "old:20160");
    // The client learns that address from its next list of the stores.
    sleep(secs(11)).await;
    pods.client.get(key(7)).await.unwrap();

    let nowhere = pods.network.listen("10.9.9.9:1".parse().unwrap()).unwrap();
    pods.network.black_hole_connects(nowhere.address());
    pods.network.alias("old:20160", nowhere.address());
    pods.network.reset(address);
    pods.network.alias("new:20160", address);
    pods.cluster.advertise_store(store, "new:20160");
    sleep(millis(100)).await;
    let time = time_of(pods.client.put(key(7), "new")).await;
    assert!(time < millis(600), "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn a_call_finds_a_leader_that_is_elected_while_it_waits() {
    for election_ms in [200, 900, 1_600, 3_700, 10_000] {
        let pods = Pods::start(|config| config.grpc.connect_timeout = secs(20)).await;
        pods.silence_store(0).await;
        let elect = async {
            sleep(millis(election_ms)).await;
            move_leaders(&pods.cluster, 1);
        };
        let (time, ()) = tokio::join!(time_of(pods.client.get(key(7))), elect);
        assert!(time < millis(election_ms + 600), "{time:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_to_pd_find_its_new_leader() {
    for election_ms in [0, 1_300] {
        let pods = Pods::start(|_| {}).await;
        pods.silence_pd_leader().await;
        let elect = async {
            sleep(millis(election_ms)).await;
            pods.cluster.set_pd_leader(Some(2));
        };
        let regions = pods.client.regions();
        let (timestamp, stores, ()) = tokio::join!(
            time_of(pods.client.current_timestamp()),
            time_of(regions.stores()),
            elect
        );
        let limit = millis(election_ms + 800);
        assert!(timestamp.max(stores) < limit, "{timestamp:?} {stores:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_stays_with_a_connection_that_is_only_slow_to_open() {
    for set_up in [300, 600, 1_100, 3_100].map(millis) {
        let pods = Pods::start(|_| {}).await;
        let (follower, _) = pods.cluster.stores().nth(1).unwrap();
        pods.cluster.pause_store(follower);
        let link = Link::default().set_up(set_up);
        pods.network.set_default_link(link);
        let stores = pods.cluster.stores().map(|(_, address)| address);
        for address in stores.chain([pods.cluster.pd_address()]) {
            pods.network.reset(address);
        }
        sleep(millis(100)).await;
        let client = pods.client.with_retries(false);
        let limit = set_up + millis(50);
        if set_up < secs(3) {
            let time = time_of(client.current_timestamp()).await;
            assert!(time < limit, "{set_up:?}: {time:?}");
        }
        pods.client.current_timestamp().await.unwrap();
        let time = time_of(client.put(key(7), "new")).await;
        assert!(time < limit, "{set_up:?}: {time:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn calls_with_short_timeouts_find_the_new_leader() {
    let pods = Pods::start(|_| {}).await;
    move_leaders(&pods.cluster, 1);
    pods.silence_store(0).await;
    let client = pods.client.with_timeout(millis(100));
    let mut failed = 0;
    for number in 0..REGIONS {
        failed += usize::from(client.get(key(number)).await.is_err());
    }
    assert!(failed <= 5, "{failed}");
}

#[tokio::test(start_paused = true)]
async fn a_replica_read_goes_to_a_replica_that_responds() {
    let pods = Pods::start(|_| {}).await;
    let snapshot = pods.client.snapshot().await.unwrap();
    let snapshot = snapshot.with_replica_read(tikv::ReplicaRead::Follower);
    pods.silence_store(1).await;
    let read_all = async {
        for number in 0..REGIONS {
            snapshot.get(key(number)).await?;
        }
        Ok(())
    };
    let time = time_of(read_all).await;
    assert!(time < millis(600), "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn calls_that_wait_at_a_silent_store_share_one_leader_search() {
    let pods = Pods::start(|_| {}).await;
    let snapshot = pods.client.snapshot().await.unwrap();
    pods.silence_store(0).await;
    let before = pods.cluster.cluster().requests();
    let reads = futures_util::future::join_all((0..REGIONS).map(|it| snapshot.get(key(it))));
    assert!(tokio::time::timeout(secs(4), reads).await.is_err());
    let requests = pods.cluster.cluster().requests() - before;
    // In each round, PD gets up to three requests, and each other replica one.
    assert!(requests <= 9 * 5, "{requests}");
}

#[tokio::test(start_paused = true)]
async fn calls_to_one_region_share_one_leader_search_while_pd_is_down() {
    let pods = Pods::start(|_| {}).await;
    let snapshot = pods.client.snapshot().await.unwrap();
    pods.silence_store(0).await;
    pods.cluster.stop_pd().await;
    let before = pods.cluster.cluster().requests();
    let read = |number| snapshot.get(format!("{}/{number}", key(7)));
    let reads = futures_util::future::join_all((0..200).map(read));
    assert!(tokio::time::timeout(secs(4), reads).await.is_err());
    let requests = pods.cluster.cluster().requests() - before;
    assert!(requests <= 9 * 2, "{requests}");
}

#[tokio::test(start_paused = true)]
async fn staggered_calls_to_one_region_share_one_leader_search() {
    let pods = Pods::start(|_| {}).await;
    let snapshot = pods.client.snapshot().await.unwrap();
    pods.silence_store(0).await;
    // Another region has elected its leader earlier.
    let (store, _) = pods.cluster.stores().nth(1).unwrap();
    pods.cluster
        .transfer_leader(pods.cluster.regions()[0], store);
    snapshot.get(key(0)).await.unwrap();
    let before = pods.cluster.cluster().requests();
    let read = async |number: u64| {
        sleep(millis(10 * number)).await;
        snapshot.get(format!("{}/{number}", key(7))).await
    };
    let reads = futures_util::future::join_all((0..400).map(read));
    assert!(tokio::time::timeout(secs(4), reads).await.is_err());
    let requests = pods.cluster.cluster().requests() - before;
    assert!(requests <= 9 * 6, "{requests}");
}

#[tokio::test(start_paused = true)]
async fn a_stale_read_without_retries_stays_with_a_slow_leader() {
    let pods = Pods::start(|_| {}).await;
    let client = pods.client.with_retries(false);
    // The followers can't serve a timestamp this new.
    let now = client.current_timestamp().await.unwrap();
    let snapshot = client.snapshot_at(now).with_stale_read(true);
    let (_, address) = pods.cluster.stores().next().unwrap();
    pods.network
        .set_link(address, Link::default().set_up(secs(1)));
    pods.network.reset(address);
    sleep(millis(50)).await;
    let reads = (0..REGIONS).map(|number| snapshot.get(key(number)));
    futures_util::future::try_join_all(reads).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_leader_search_reads_a_key_that_api_v2_accepts_without_a_keyspace() {
    let network = Network::new();
    let config = tikv_mock::cluster::Config {
        api_version: tikv_proto::kvrpcpb::ApiVersion::V2,
        ..Default::default()
    };
    let builder = GrpcCluster::builder().config(config).network(&network);
    let cluster = builder.start().await.unwrap();
    move_leaders(&cluster, 0);
    let client = config_on(&network).connect(cluster.pd_endpoints());
    let client = client.await.unwrap().with_retries(false);
    client.put("m1", "v").await.unwrap();
    let (_, address) = cluster.stores().next().unwrap();
    network.set_link(address, Link::default().set_up(secs(2)));
    network.reset(address);
    sleep(millis(100)).await;
    // The client would mistake a follower that refused the key for the leader.
    assert_eq!(client.get("m1").await.unwrap().unwrap(), "v");
}

#[tokio::test(start_paused = true)]
async fn a_call_fails_and_names_a_store_if_every_store_stays_silent() {
    let pods = Pods::start(|_| {}).await;
    for index in 0..3 {
        pods.silence_store(index).await;
    }
    let error = pods.client.put(key(7), "new").await.unwrap_err();
    assert!(error.is_temporary(), "{error}");
    assert!(error.to_string().contains("last cause: store"), "{error}");
}
