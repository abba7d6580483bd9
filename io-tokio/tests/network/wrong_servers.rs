//! The host name of a server temporarily resolves to another server, which accepts connections and
//! responds.

use futures_util::future::join_all;
use tikv::request::proto::meta_storagepb::PutRequest;
use tikv_mock::network::Link;
use tokio::time::timeout;

use super::*;
use crate::common::feed::next_keys;

const LEADER: &str = "pd-0:2379";
const STORE: &str = "tikv-0:20160";

async fn with_names(members: u64) -> Setup {
    let setup = Setup::with(GrpcCluster::builder().pd_members(members)).await;
    setup.network.alias(LEADER, &setup.pd);
    setup.cluster.advertise_pd_member(0, LEADER);
    setup.network.alias(STORE, &setup.store);
    setup.cluster.advertise_store(1, STORE);
    setup
}

/// Breaks the connections to `name`, and resolves it to `wrong` for 30 s. Calls fail meanwhile, and
/// must succeed 15 s after it resolves to `right` again. That allows for the keepalive of a stream
/// to which the wrong server never responds.
async fn assert_recovers(
    network: &Network,
    [name, wrong, right]: [&str; 3],
    call: impl AsyncFn() -> tikv::Result<()>,
) {
    call().await.unwrap();
    network.alias(name, wrong);
    network.reset(name);
    let began = Instant::now();
    while began.elapsed() < secs(30) {
        assert!(call().await.is_err(), "{wrong} has served the call");
        sleep(secs(1)).await;
    }
    network.alias(name, right);
    let began = Instant::now();
    while let Err(error) = call().await {
        assert!(began.elapsed() < secs(15), "after {wrong}: {error}");
        sleep(secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_raw_client_recovers_after_the_address_of_pd_led_to_a_wrong_server() {
    for members in [3, 1] {
        let setup = with_names(members).await;
        let config = tikv_mock::cluster::Config {
            cluster_id: 4711,
            ..Default::default()
        };
        let foreign = GrpcCluster::builder().config(config);
        let foreign = foreign.network(&setup.network).start().await.unwrap();
        let mut others = setup.cluster.pd_endpoints().split_off(1);
        others.extend([foreign.pd_address().to_string(), setup.store.clone()]);
        for wrong in &others {
            let raw = setup.config().connect_raw(LEADER).await.unwrap();
            let raw = raw.with_timeout(secs(2));
            let call = async || raw.regions().stores().await.map(drop);
            assert_recovers(&setup.network, [LEADER, wrong, &setup.pd], call).await;
            raw.put("k", "v").await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_recovers_after_the_address_of_the_leader_led_to_a_follower() {
    let setup = with_names(3).await;
    let pd = setup.config().connect_raw(LEADER).await.unwrap().pd();
    let mut watch = pd.watch_metadata("/a"..="/a", None).await.unwrap();
    setup
        .network
        .alias(LEADER, &setup.cluster.pd_endpoints()[1]);
    setup.network.reset(LEADER);
    assert!(timeout(secs(3), watch.try_next()).await.is_err());
    setup.network.alias(LEADER, &setup.pd);
    let writer = setup.config().connect_raw(LEADER).await.unwrap();
    let put = PutRequest {
        key: "/a".into(),
        ..Default::default()
    };
    writer.pd().send(put).await.unwrap();
    let changes = timeout(secs(10), watch.try_next()).await.unwrap();
    assert_eq!(changes.unwrap().unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn requests_recover_after_the_address_of_a_store_led_to_pd() {
    for max_batch_size in [128, 0] {
        let setup = with_names(1).await;
        let mut config = setup.config();
        (config.timeout, config.grpc.max_batch_size) = (Some(secs(2)), max_batch_size);
        let raw = setup.raw(config).await;
        let route = [STORE, &setup.pd, &setup.store];
        assert_recovers(&setup.network, route, async || raw.get("k").await.map(drop)).await;
        // This request is never batched.
        let checksum = async || raw.checksum("a".."z").await.map(drop);
        assert_recovers(&setup.network, route, checksum).await;
    }
}

/// The client's ordinary requests reach the right store, so none of them gets `StoreNotMatch`.
/// Several feeds, or one with many regions, always have a registration on their stream.
#[tokio::test(start_paused = true)]
async fn change_feeds_recover_after_the_address_of_a_store_led_to_another_store() {
    for (count, regions) in [(1, 1), (8, 1), (1, 60)] {
        let network = Network::new();
        let cluster = GrpcCluster::builder().stores(3).network(&network);
        let cluster = cluster.regions((1..regions).map(|index| format!("b{index:02}")));
        let cluster = cluster.start().await.unwrap();
        let stores = Vec::from_iter(cluster.stores().map(|(_, address)| address));
        network.alias(STORE, stores[0]);
        network.set_link(STORE, Link::default().latency(Duration::from_millis(100)));
        cluster.advertise_store(1, STORE);
        let client = config_on(&network).connect(cluster.pd_endpoints()).await;
        let client = client.unwrap();
        // This opens all connections for ordinary requests.
        for read in join_all((0..100).map(|_| client.get("a"))).await {
            read.unwrap();
        }
        network.alias(STORE, stores[1]);
        let mut feeds = Vec::new();
        for _ in 0..count {
            feeds.push(client.watch("b".."c").await.unwrap());
            sleep(Duration::from_millis(130)).await;
        }
        client.put("b", "v").await.unwrap();
        assert!(timeout(secs(3), next_keys(&mut feeds[0])).await.is_err());
        network.alias(STORE, stores[0]);
        let keys = timeout(secs(15), join_all(feeds.iter_mut().map(next_keys))).await;
        let keys = keys.unwrap_or_else(|_| panic!("{count} feeds of {regions} regions are stuck"));
        assert_eq!(keys, vec![["b"]; count]);
    }
}

#[tokio::test(start_paused = true)]
async fn clients_recover_from_random_faults() {
    run_with_random_faults(0..2).await;
}

mod slow {
    #[tokio::test(start_paused = true)]
    #[ignore = "slow: `just slow` runs it"]
    async fn clients_recover_from_random_faults() {
        super::run_with_random_faults(2..12).await;
    }
}

/// For each seed, random names resolve to random servers, and a firewall drops connections.
async fn run_with_random_faults(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let (mut rng, network) = (oorandom::Rand32::new(seed), Network::new());
        let builder = GrpcCluster::builder()
            .pd_members(3)
            .stores(3)
            .regions(["h", "p"]);
        let cluster = builder.network(&network).start().await.unwrap();
        let mut addresses = cluster.pd_endpoints();
        addresses.extend(cluster.stores().map(|(_, address)| address.to_string()));
        let names = Vec::from_iter((0..6).map(|index| format!("server-{index}:1")));
        let repair_names = || (0..6).for_each(|it| network.alias(&names[it], &addresses[it]));
        repair_names();
        for index in 0..3 {
            cluster.advertise_pd_member(index, &names[index]);
            cluster.advertise_store(index as u64 + 1, &names[index + 3]);
        }
        let mut config = config_on(&network);
        (config.timeout, config.forwarding) = (Some(secs(2)), seed % 3 == 0);
        config.grpc.max_batch_size = if seed % 4 == 1 { 0 } else { 128 };
        let raw = config.clone().connect_raw(&names[..3]).await.unwrap();
        let client = config.connect(&names[..3]).await.unwrap();
        let calls = async || {
            let (stores, keys) = (raw.regions(), ["a", "k", "z"]);
            let read = async { client.snapshot().await?.batch_get(keys).await };
            tokio::try_join!(stores.stores(), raw.batch_get(keys), raw.checksum(..), read).map(drop)
        };
        for _ in 0..12 {
            let [name, wrong] = [(); 2].map(|()| rng.rand_range(0..6) as usize);
            network.alias(&names[name], &addresses[wrong]);
            let fault =
                [Connection::reset, Connection::lose_packets][rng.rand_range(0..2) as usize];
            network.connections(&names[name]).iter().for_each(fault);
            _ = calls().await;
        }
        repair_names();
        // Twice the number of connections to a store, since calls use them in turn.
        let (began, mut in_a_row) = (Instant::now(), 0);
        while in_a_row < 8 {
            let result = calls().await;
            assert!(began.elapsed() < secs(30), "seed {seed}: {result:?}");
            in_a_row = result.map_or(0, |()| in_a_row + 1);
            sleep(Duration::from_millis(100)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_pd_without_a_leader_gets_few_new_connections() {
    let setup = Setup::new().await;
    let raw = setup.raw(setup.config()).await.with_timeout(secs(60));
    setup.cluster.set_pd_leader(None);
    raw.regions().stores().await.unwrap_err();
    let connections = setup.network.connections_made(&setup.pd);
    assert!(connections <= 10, "{connections}");
}

#[tokio::test(start_paused = true)]
async fn many_callers_of_timestamps_open_one_connection_a_second() {
    let setup = Setup::new().await;
    let client = setup.config().connect(&setup.pd).await.unwrap();
    let client = client.with_timeout(secs(10));
    setup.cluster.set_pd_leader(None);
    let results = join_all((0..50).map(|_| client.current_timestamp())).await;
    assert!(results.iter().all(Result::is_err));
    let connections = setup.network.connections_made(&setup.pd);
    assert!(connections <= 12, "{connections}");
}
