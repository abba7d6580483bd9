//! New connections fail while open ones work, as when DNS is down. The workload `side-effects` has
//! longer outages, in several zones.

use std::sync::Arc;

use futures_util::future::join_all;
use tikv::TransactionClient;
use tikv::driver::{Action, TokioDriver};

use super::*;
use crate::wrapper::Wrapper;

/// The two ways in which attempts to connect fail: at once, or never.
const FAILURES: [fn(&Network, &str); 2] = [
    |network, address| network.refuse_connects(address),
    |network, address| network.black_hole_connects(address),
];

async fn failed_reads(client: &TransactionClient, concurrent: usize) -> usize {
    let read = async |_| client.snapshot().await?.get("k").await;
    let mut failed = 0;
    for _ in 0..10 {
        let results = join_all((0..concurrent).map(read)).await;
        failed += results.iter().filter(|result| result.is_err()).count();
        sleep(secs(1)).await;
    }
    failed
}

/// A client whose connections are old enough to be replaced after a timeout.
async fn old_client(setup: &Setup, batch_size: usize) -> TransactionClient {
    let mut config = setup.config();
    config.grpc.max_batch_size = batch_size;
    let client = config.connect(&setup.pd).await.unwrap();
    let client = client.with_timeout(secs(1));
    assert_eq!(failed_reads(&client, 1).await, 0);
    client
}

#[tokio::test(start_paused = true)]
async fn a_timeout_does_not_cut_the_client_off_from_a_store() {
    for fail_connects in FAILURES {
        for (batch_size, pause) in [(128, 2), (128, 8), (0, 2), (0, 8)] {
            let setup = Setup::new().await;
            let client = old_client(&setup, batch_size).await;
            fail_connects(&setup.network, &setup.store);
            setup.cluster.pause_store(1);
            let (read, ()) = tokio::join!(client.get("k"), sleep(secs(pause)));
            read.unwrap_err();
            setup.cluster.resume_store(1);
            sleep(secs(2)).await;
            // So many reads would open further connections.
            assert_eq!(failed_reads(&client, 40).await, 0, "{batch_size} {pause}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_store_stays_in_use() {
    for fail_connects in FAILURES {
        let setup = Setup::new().await;
        let client = old_client(&setup, 128).await;
        fail_connects(&setup.network, &setup.store);
        setup.cluster.set_store_latency(1, secs(2));
        client.get("k").await.unwrap_err();
        sleep(secs(10)).await;
        assert_eq!(failed_reads(&client.with_timeout(secs(3)), 1).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn the_connection_to_pd_is_kept_until_its_replacement_works() {
    for fail_connects in FAILURES {
        let setup = Setup::new().await;
        let client = old_client(&setup, 128).await.with_timeout(secs(4));
        let time_out = async || {
            setup.cluster.pause_pd(0, true);
            client.current_timestamp().await.unwrap_err();
            setup.cluster.pause_pd(0, false);
            sleep(secs(1)).await;
            assert_eq!(failed_reads(&client.with_timeout(secs(1)), 1).await, 0);
        };
        fail_connects(&setup.network, &setup.pd);
        time_out().await;
        assert_eq!(setup.network.connections_made(&setup.pd), 1);

        setup.network.heal(&setup.pd);
        time_out().await;
        assert!(setup.network.connections_made(&setup.pd) > 1);
        assert_eq!(setup.network.connections(&setup.pd).len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_swap_borrows_a_connection_only_if_the_store_responds_on_it() {
    for is_dead in [false, true] {
        let setup = Setup::new().await;
        let raw = setup.config().connect_raw(&setup.pd).await.unwrap();
        let raw = raw.with_timeout(secs(2)).with_atomic();
        raw.get("k").await.unwrap();
        setup.network.refuse_connects(&setup.store);
        if is_dead {
            setup.store_connections()[0].mute();
        }
        match raw.compare_and_swap("k", None::<&str>, "v").await {
            Ok(_) => assert!(!is_dead),
            Err(error) => assert!(is_dead && !error.is_undetermined(), "{error}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_put_that_never_had_a_connection_is_not_undetermined() {
    for is_grouped in [false, true] {
        let setup = Setup::new().await;
        setup.network.black_hole_connects(&setup.store);
        // In real time, the timer of an attempt may fire after that of its caller.
        let driver = Wrapper::new(Arc::new(TokioDriver::new(&setup.config()).unwrap()));
        let driver = driver.on_start(|inner, mut action, reply| {
            if let Action::Send(rpc) = &mut action {
                rpc.deadline = rpc.deadline + Duration::from_millis(5);
            }
            inner.start(action, reply)
        });
        let client = TransactionClient::connect_on(Arc::new(driver), &setup.pd, Default::default());
        let mut client = client.await.unwrap().with_timeout(secs(1));
        if is_grouped {
            client = client.with_group_commit();
        }

        let puts =
            join_all((0..8).map(|number| client.put(format!("k{number}"), "v").into_future()));
        for result in puts.await {
            let error = result.unwrap_err();
            assert!(error.is_temporary() && !error.is_undetermined(), "{error}");
            assert!(error.to_string().contains(&setup.store), "{error}");
        }
        setup.network.heal(&setup.store);
        sleep(secs(30)).await;
        assert_eq!(
            client.snapshot().await.unwrap().scan(..).count().await,
            Ok(0)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_store_is_found_at_its_new_address_within_a_second() {
    for fail_connects in FAILURES {
        for outage_ms in [1_500, 4_200, 7_700, 60_100] {
            let setup = Setup::new().await;
            let raw = setup.raw(setup.config()).await;
            let raw = raw.with_timeout(Duration::from_millis(300));
            fail_connects(&setup.network, &setup.store);
            setup.network.reset(&setup.store);
            last_failure(&raw, Duration::from_millis(outage_ms))
                .await
                .unwrap();

            setup.network.alias("new-pod:20160", &setup.store);
            setup.cluster.advertise_store(1, "new-pod:20160");
            let failing = last_failure(&raw, secs(10)).await.unwrap_or_default();
            assert!(failing.as_millis() <= 1_300, "{outage_ms}: {failing:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_borrowed_connection_outlives_its_idle_batch_stream() {
    let setup = Setup::new().await;
    let raw = setup.config().connect_raw(&setup.pd).await.unwrap();
    let raw = raw.with_atomic();
    raw.get("k").await.unwrap();
    setup.network.refuse_connects(&setup.store);
    setup.cluster.set_store_latency(1, secs(2));
    let end = Instant::now() + setup.config().grpc.idle_timeout + secs(10);
    while Instant::now() < end {
        raw.compare_and_swap("k", None::<&str>, "v").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn puts_of_a_group_are_not_undetermined_at_a_store_that_is_known_to_be_lost() {
    for timeout_ms in [30, 47, 113] {
        let setup = Setup::new().await;
        let link = tikv_mock::network::Link::default().latency(Duration::from_millis(5));
        setup.network.set_default_link(link);
        setup.network.refuse_connects(&setup.store);
        let client = setup.config().connect(&setup.pd).await.unwrap();
        client.with_timeout(secs(1)).get("k").await.unwrap_err();
        let client = client.with_timeout(Duration::from_millis(timeout_ms));
        let client = client.with_group_commit();
        let put_often = async |caller: u64| {
            sleep(Duration::from_millis(caller * 7)).await;
            for number in 0..10 {
                let put = client.put(format!("k{caller}/{number}"), "v");
                let error = put.await.unwrap_err();
                assert!(!error.is_undetermined(), "{timeout_ms}: {error}");
            }
        };
        join_all((0..16).map(put_often)).await;
    }
}

/// Both prewrites of an async commit are executed, and their responses are late. One is resent to a
/// new leader that accepts no connection, and its first response then arrives at any time.
#[tokio::test(start_paused = true)]
async fn a_resend_without_a_connection_does_not_make_a_commit_count_as_failed() {
    let millis = Duration::from_millis;
    for response_ms in (900..2_500).step_by(100) {
        let network = Network::new();
        let builder = GrpcCluster::builder().network(&network).regions(["m"]);
        let cluster = builder.start().await.unwrap();
        let stores = Vec::from_iter(cluster.stores().map(|(_, address)| address.to_string()));
        let regions = cluster.regions();
        cluster.transfer_leader(regions[0], 1);
        cluster.transfer_leader(regions[1], 3);
        // Without a user timeout, so that the connections outlast the commit.
        let wires = network.clone();
        let connector = tikv::Connector::new(move |to| wires.connect(to.address(), None));
        let config = Config::default().with_connector(connector);
        let client = config.connect(cluster.pd_endpoints());
        let client = client.await.unwrap().with_timeout(secs(8));
        tokio::try_join!(client.get("a"), client.get("z")).unwrap();
        let txn = client.begin().await.unwrap();
        txn.put("a", "new").await.unwrap();
        txn.put("z", "new").await.unwrap();

        // An attempt to connect to store 2 fails after 300 ms.
        let link = tikv_mock::network::Link::default().latency(millis(150));
        network.set_link(&stores[1], link);
        network.refuse_connects(&stores[1]);
        let late = [&stores[0], &stores[2]].map(|store| network.connections(store));
        late.iter().flatten().for_each(Connection::lose_responses);
        let faults = async {
            sleep(millis(100)).await;
            cluster.transfer_leader(regions[0], 2);
            cluster.with(|it, now| it.remove_peer(now, regions[0], 3));
            sleep(millis(response_ms - 100)).await;
            late[0].iter().for_each(Connection::heal);
        };
        let error = tokio::join!(txn.commit(), faults).0.unwrap_err();
        assert!(error.is_undetermined(), "{response_ms}: {error}");
    }
}
