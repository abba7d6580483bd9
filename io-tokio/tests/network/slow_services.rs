//! The client still uses services whose latency always exceeds one of its short internal timeouts.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use tikv::TransactionClient;
use tikv::driver::{Driver, Io, Ticket, TokioDriver, TsoRequest};
use tikv::pd::ResourceGroup;
use tikv::stats::Stats;
use tikv_mock::cluster::pd::tso::service::TsoService;
use tikv_mock::network::Link;
use tikv_mock::server::GrpcCluster;
use tokio::time::{sleep, timeout};

use super::{Setup, secs};
use crate::wrapper::Wrapper;

fn round_trip(ms: u64) -> Link {
    Link::default().latency(Duration::from_millis(ms) / 2)
}

#[tokio::test(start_paused = true)]
async fn slow_members_of_pd_are_found_although_the_last_one_is_down() {
    let setup = Setup::with(GrpcCluster::builder().pd_members(3)).await;
    setup.network.set_default_link(round_trip(1200));
    setup.cluster.stop_pd_member(2).await;
    let mut config = setup.config();
    config.connect_timeout = secs(30);
    let client = config.connect(setup.cluster.pd_endpoints()).await.unwrap();
    client
        .with_timeout(secs(30))
        .current_timestamp()
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_timestamp_microservice_is_found() {
    let setup = Setup::new().await;
    let service = Some(TsoService { primary: Some(0) });
    setup
        .cluster
        .with(|it, now| it.pd_mut().set_tso_service(now, service));
    setup.network.set_default_link(round_trip(1200));
    let client = setup.config().connect(&setup.pd).await.unwrap();
    client
        .with_timeout(secs(30))
        .current_timestamp()
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_store_reports_its_safe_timestamp() {
    let setup = Setup::with(GrpcCluster::builder().resolved_ts_interval(secs(1))).await;
    setup.cluster.set_store_latency(1, secs(3));
    let client = setup.config().connect(&setup.pd).await.unwrap();
    let oracle = client.with_timeout(secs(30)).oracle();
    assert!(!oracle.safe_timestamp(None).await.unwrap().is_zero());
}

/// A client in a resource group with `rate` request units a second. A read costs about 0.5.
async fn member(setup: &Setup, rate: u64) -> TransactionClient {
    let client = setup.config().connect(&setup.pd).await.unwrap();
    let group = ResourceGroup::new("shop", rate);
    client.pd().put_resource_group(group).await.unwrap();
    let client = client.with_resource_group("shop");
    client.get("k").await.unwrap();
    client
}

#[tokio::test(start_paused = true)]
async fn a_group_below_its_rate_is_served_while_pd_is_late() {
    for (pd_ms, interval_ms, phase) in
        (0..12).map(|n| ([400, 1500, 60_000][n % 3], [25, 70][n % 2], n as u64))
    {
        let setup = Setup::new().await;
        let client = member(&setup, 33)
            .await
            .with_timeout(Duration::from_millis(100));
        let late_from = (10_000 + 430 * phase) / interval_ms;
        for number in 0..late_from + 10_000 / interval_ms {
            if number == late_from {
                setup.network.set_link(&setup.pd, round_trip(pd_ms));
            }
            let error = client.get("k").await.err();
            assert!(
                error.is_none(),
                "case {phase}, call {number}, late from {late_from}: {error:?}"
            );
            sleep(Duration::from_millis(interval_ms)).await;
        }
        setup.cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_clients_of_a_slow_pd_share_the_rate_of_their_group() {
    for (pd_ms, most) in [(100, 11.5), (800, 11.5), (1200, 11.5), (2500, 11.5)] {
        let (setup, stats) = (Setup::new().await, Stats::new());
        let mut clients = Vec::new();
        for _ in 0..5 {
            clients.push(member(&setup, 10).await.with_stats(&stats));
        }
        setup.network.set_link(&setup.pd, round_trip(pd_ms));
        // PD initially grants a new group more than its rate.
        for _ in 0..2 {
            stats.take();
            let reads = clients
                .iter()
                .map(async |it| while it.get("k").await.is_ok() {});
            timeout(secs(40), join_all(reads)).await.unwrap_err();
        }
        let rate = stats.take().request_units.read / 40.0;
        assert!((8.5..most).contains(&rate), "{pd_ms} ms: {rate}");
        setup.cluster.stop().await;
    }
}

/// Starts `reads` reads at a fixed interval, and returns the number that succeed.
async fn served(client: &TransactionClient, reads: u64, interval_ms: u64) -> u64 {
    let client = client.with_timeout(Duration::from_millis(200));
    let reads = (1..=reads).map(async |number| {
        sleep(Duration::from_millis(number * interval_ms)).await;
        u64::from(client.get("k").await.is_ok())
    });
    join_all(reads).await.into_iter().sum()
}

#[tokio::test(start_paused = true)]
async fn a_rising_load_is_served_up_to_the_rate_of_its_group() {
    for pd_ms in [2, 300, 600, 900] {
        let setup = Setup::new().await;
        let client = member(&setup, 10).await;
        assert_eq!(served(&client, 60, 1000).await, 60);
        setup.network.set_link(&setup.pd, round_trip(pd_ms));
        assert_eq!(served(&client, 200, 75).await, 200, "{pd_ms} ms");
        // The rate allows 630 reads in these 30 s, and PD grants the tokens of another 5 s in
        // advance.
        let above = served(&client, 1000, 30).await;
        assert!((550..780).contains(&above), "{pd_ms} ms: {above}");
        setup.cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_sent_timestamp_is_not_withdrawn_after_an_idle_stream_was_slow_to_connect() {
    let setup = Setup::new().await;
    let slow_set_up = Link::default().set_up(secs(1) / 2);
    setup.network.set_link(&setup.pd, slow_set_up);
    let last_ticket = Arc::new(Mutex::new(Ticket::default()));
    let started = last_ticket.clone();
    let driver = Wrapper::new(Arc::new(TokioDriver::new(&setup.config()).unwrap()));
    let driver: Arc<dyn Driver> = Arc::new(driver.on_start(move |inner, action, reply| {
        let ticket = inner.start(action, reply);
        *started.lock().unwrap() = ticket;
        ticket
    }));
    let timestamp = async |limit: Duration| {
        let request = TsoRequest {
            url: format!("http://{}", setup.pd).into(),
            cluster_id: 1,
            group: None,
            deadline: driver.now() + limit,
        };
        Io::new(&driver, "test").timestamp(&request).await
    };

    // After `grpc.idle_timeout`, the stream's task ends as soon as its only request has timed out.
    sleep(secs(200)).await;
    timestamp(secs(1) / 10).await.unwrap_err();
    sleep(secs(1)).await;
    timestamp(secs(1)).await.unwrap();

    setup.cluster.pause_pd(0, true);
    let mut sent = Box::pin(timestamp(secs(1)));
    assert!(timeout(secs(1) / 10, &mut sent).await.is_err());
    let ticket = *last_ticket.lock().unwrap();
    assert!(!driver.withdraw(ticket));
}
