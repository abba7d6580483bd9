//! The gRPC stream of a change feed: its start, its end, and its connection.

use std::sync::Arc;

use tikv::driver::TokioDriver;
use tikv::feed::ChangeFeed;
use tikv::{Error, TransactionClient, TransactionOptions};
use tikv_mock::ChangeDataControl;
use tikv_mock::network::Link;

use super::*;
use crate::common::feed::next_keys;

impl Setup {
    fn service(&self) -> ChangeDataControl {
        self.cluster.cluster().change_data()
    }

    /// A feed of `a..c` whose registration has reached the store.
    async fn feed(&self, client: &TransactionClient) -> ChangeFeed {
        let feed = client.watch("a".."c").await.unwrap();
        sleep(secs(2)).await;
        assert_eq!(self.service().stats().open_calls, 1);
        feed
    }

    async fn assert_follows(&self, feed: &mut ChangeFeed, key: &'static str) {
        self.cluster.cluster().put(key, "v");
        assert_eq!(next_keys(feed).await, [key]);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_are_sent_before_the_response_headers() {
    let setup = Setup::with(GrpcCluster::builder().regions(["b"])).await;
    // The store sends its headers with the first message.
    setup.service().hold_scans(true);
    let config = setup.config();
    let timeout = config.requests.timeout;
    let client = config.connect(&setup.pd).await.unwrap();
    let mut feed = setup.feed(&client).await;
    sleep(timeout).await;
    let stats = setup.service().stats();
    assert_eq!((stats.calls, stats.pending_scans, stats.rows), (1, 2, 0));
    setup.service().hold_scans(false);
    setup.assert_follows(&mut feed, "b").await;
    assert_eq!(setup.service().stats().calls, 1);
}

#[tokio::test(start_paused = true)]
async fn dropping_a_feed_or_closing_its_client_or_driver_closes_its_stream() {
    for has_messages in [false, true] {
        for end in ["drop", "close the client", "close the driver"] {
            let setup = Setup::new().await;
            setup.service().hold_scans(!has_messages);
            let driver = Arc::new(TokioDriver::new(&setup.config()).unwrap());
            let client =
                TransactionClient::connect_on(driver.clone(), &setup.pd, Default::default());
            let client = client.await.unwrap();
            let mut feed = Some(setup.feed(&client).await);
            let connections = setup.store_connections();
            match end {
                "drop" => feed = None,
                "close the client" => _ = client.clone().close(secs(1)).await,
                _ => driver.close().await,
            }
            // The store sends no message in this time, so a failed send can't be what closes the
            // stream. The feed is not polled.
            sleep(secs(1) / 100).await;
            let stats = setup.service().stats();
            let found = (stats.calls, stats.open_calls, stats.registrations);
            assert_eq!(found, (1, 0, 0), "{end}, messages: {has_messages}");
            if let Some(feed) = &mut feed {
                while feed.try_next().await.unwrap().is_some() {}
                assert_eq!(client.watch("a".."c").await.unwrap_err(), Error::Closed);
            } else {
                assert!(connections.iter().all(Connection::is_open));
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_feed_keeps_its_connection_beyond_the_idle_timeout() {
    for has_messages in [false, true] {
        let setup = Setup::new().await;
        setup.service().hold_scans(!has_messages);
        let mut config = setup.config();
        config.grpc.idle_timeout = secs(1);
        let client = config.connect(&setup.pd).await.unwrap();
        let mut feed = setup.feed(&client).await;
        sleep(secs(30)).await;
        setup.service().hold_scans(false);
        setup.assert_follows(&mut feed, "a").await;
        assert_eq!(setup.service().stats().calls, 1);
        let open = || {
            let connections = setup.store_connections();
            connections.iter().filter(|it| it.is_open()).count()
        };
        assert_eq!(open(), 1);
        drop(feed);
        sleep(secs(1)).await;
        assert_eq!(open(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_feed_resumes_after_a_fault_of_its_store_or_its_connection() {
    let setup = Setup::new().await;
    let client = setup.config().connect(&setup.pd).await.unwrap();
    let mut feed = setup.feed(&client).await;
    for fault in ["a restart", "a reset", "a loss of packets", "a silent call"] {
        let (connections, calls) = (setup.store_connections(), setup.service().stats().calls);
        match fault {
            "a restart" => {
                setup.cluster.stop_store(1).await;
                sleep(secs(3)).await;
                setup.cluster.start_store(1).await.unwrap();
            }
            "a reset" => connections.iter().for_each(Connection::reset),
            "a loss of packets" => connections.iter().for_each(Connection::lose_packets),
            // The feed uses the newest connection. Health checks succeed on another one.
            _ => connections.last().unwrap().lose_packets(),
        }
        setup.assert_follows(&mut feed, fault).await;
        assert!(setup.service().stats().calls > calls, "{fault}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_sends_only_a_small_window_of_unread_rows() {
    let setup = Setup::new().await;
    let link = Link::default().latency(secs(1) / 10).buffer_bytes(64 << 20);
    setup.network.set_link(&setup.store, link);
    let client = setup.config().connect(&setup.pd).await.unwrap();
    let start = client.current_timestamp().await.unwrap();
    // The row of each key is a message that exceeds the flow control window.
    let keys = ["a1", "a2", "a3", "a4"];
    for key in keys {
        setup.cluster.cluster().put(key, vec![0; 3 << 20]);
    }
    setup.service().hold_scans(true);
    let mut feed = client.watch("a".."c").after(start).await.unwrap();
    sleep(secs(2)).await;
    setup.service().hold_scans(false);
    // The client has not received anything yet.
    sleep(secs(1) / 20).await;
    let sent = setup.service().stats().rows;
    assert!((1..=2).contains(&sent), "{sent}");
    let mut found = next_keys(&mut feed).await;
    found.extend(next_keys(&mut feed).await);
    assert_eq!(found, keys);
}

#[tokio::test(start_paused = true)]
async fn a_long_outage_is_a_temporary_error() {
    let setup = Setup::new().await;
    let client = setup.config().connect(&setup.pd).await.unwrap();
    let mut feed = setup.feed(&client).await;
    setup.cluster.stop_store(1).await;
    let error = loop {
        match feed.try_next().await {
            Ok(batch) => assert_eq!(batch.unwrap().changes, []),
            Err(error) => break error,
        }
    };
    assert!(error.is_temporary(), "{error}");
    setup.cluster.start_store(1).await.unwrap();
    setup.assert_follows(&mut feed, "a").await;
}

#[tokio::test(start_paused = true)]
async fn a_connection_on_which_only_pings_get_a_response_is_replaced() {
    let setup = Setup::new().await;
    let client = setup.config().connect(&setup.pd).await.unwrap();
    let mut feed = setup.feed(&client).await;
    setup.store_connections().last().unwrap().mute();
    let began = tokio::time::Instant::now();
    setup.assert_follows(&mut feed, "a").await;
    assert!(began.elapsed() < secs(15));
}

#[tokio::test(start_paused = true)]
async fn no_transaction_starts_at_the_timestamp_of_a_commit() {
    let setup = Setup::new().await;
    // Within one interval of PD's clock.
    setup
        .cluster
        .with(|cluster, now_ms| cluster.pd_mut().jump_tso(now_ms + 10_000));
    let client = setup.config().connect(&setup.pd).await.unwrap();
    for _ in 0..10 {
        let commit_ts = client.put("a", "1").await.unwrap().commit_ts.unwrap();
        assert_eq!(
            client.begin().await.unwrap().start_timestamp(),
            commit_ts.next()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn no_transaction_starts_at_the_commit_after_a_lock_conflict() -> tikv::Result<()> {
    let setup = Setup::new().await;
    setup.tick_like_pd();
    let client = setup.config().connect(&setup.pd).await?;
    let mut consecutive = 0;
    for _ in 0..10 {
        let options = TransactionOptions::pessimistic().causal_consistency(true);
        let txn = client.begin_with(options).await?;
        client.put("a", "1").await?;
        txn.put("a", "2").await?;
        let start_ts = client.begin().await?.start_timestamp();
        consecutive += u32::from(txn.for_update_timestamp().next() == start_ts);
        let commit_ts = txn.commit().await?.commit_ts.unwrap();
        assert_ne!(commit_ts, start_ts);
        assert!(commit_ts < client.current_timestamp().await?);
    }
    assert!(consecutive > 0);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_message_that_takes_40_seconds_does_not_restart_the_feed() {
    let setup = Setup::with(GrpcCluster::builder().regions(["b"])).await;
    setup
        .network
        .set_link(&setup.store, Link::default().bytes_per_second(50_000));
    let client = setup.config().connect(&setup.pd).await.unwrap();
    let mut feed = setup.feed(&client).await;
    setup.cluster.cluster().put("a", vec![1; 2_000_000]);
    assert_eq!(next_keys(&mut feed).await, ["a"]);
    assert_eq!(setup.service().stats().scans, 2);
}

#[tokio::test(start_paused = true)]
async fn the_feeds_of_many_clients_fill_one_connection_before_opening_another() {
    let setup = Setup::new().await;
    let mut config = setup.config();
    config.grpc.idle_timeout = secs(1) / 10;
    let (driver, mut feeds) = (Arc::new(TokioDriver::new(&config).unwrap()), Vec::new());
    for _ in 0..100 {
        let client = TransactionClient::connect_on(driver.clone(), &setup.pd, Default::default());
        feeds.push(client.await.unwrap().watch("a".."c").await.unwrap());
        sleep(secs(1) / 5).await;
    }
    setup.assert_follows(&mut feeds[99], "a").await;
    let open = setup
        .store_connections()
        .into_iter()
        .filter(Connection::is_open);
    assert_eq!((setup.service().stats().open_calls, open.count()), (100, 2));
}

#[tokio::test(start_paused = true)]
async fn a_store_that_hangs_does_not_take_the_slots_of_other_stores() {
    let network = Network::new();
    let starts = (1..30).map(|index| format!("k/{index:02}"));
    let builder = GrpcCluster::builder()
        .network(&network)
        .stores(3)
        .regions(starts);
    let (cluster, mut config) = (builder.start().await.unwrap(), config_on(&network));
    config.stores.max_in_flight = 8.try_into().ok();
    let client = config.connect(cluster.pd_endpoints()).await.unwrap();
    let mut all = client.watch("k/".."l").await.unwrap();
    all.try_next().await.unwrap();
    cluster.pause_store(1);
    sleep(secs(15)).await;
    let began = Instant::now();
    let mut one = client.watch("k/01".."k/02").await.unwrap();
    one.try_next().await.unwrap();
    assert!(began.elapsed() < secs(2));
}

#[tokio::test(start_paused = true)]
async fn a_quiet_feed_does_not_wait_for_the_rows_of_a_busy_one() {
    for is_dropped in [false, true] {
        let setup = Setup::new().await;
        setup
            .network
            .set_link(&setup.store, Link::default().bytes_per_second(1_000_000));
        let client = setup.config().connect(&setup.pd).await.unwrap();
        let busy = client.watch("k".."l").await.unwrap();
        let mut quiet = setup.feed(&client).await;
        // These rows take a minute to transfer on this link.
        (0..1_200).for_each(|index| {
            setup
                .cluster
                .cluster()
                .put(format!("k{index}"), vec![1; 50_000])
        });
        let (_busy, began) = (Some(busy).filter(|_| !is_dropped), Instant::now());
        setup.assert_follows(&mut quiet, "a").await;
        assert!(began.elapsed() < secs(15), "{:?}", began.elapsed());
    }
}
