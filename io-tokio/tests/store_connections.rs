//! The streams of batched commands to a store, from their first request to their end, as client-go
//! tests its `RPCClient`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tikv::driver::TokioDriver;
use tikv::{Config, config::GrpcConfig};
use tikv_core::driver::{Driver, Endpoint, Io, Rpc, TransportError};
use tikv_core::wire::{Command, Response};
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tikv_proto::kvrpcpb;
use tokio::time::{Instant, sleep, timeout};

use crate::common::simulated::*;
use crate::common::*;

/// The HTTP/2 error code `INTERNAL_ERROR`.
const INTERNAL_ERROR: u32 = 2;

/// A cluster, and a driver that sends to its first store.
struct Setup {
    network: Network,
    cluster: GrpcCluster,
    driver: TokioDriver,
    address: Arc<str>,
}

impl Setup {
    async fn new() -> Self {
        Setup::with(|_| {}).await
    }

    async fn with(change: impl FnOnce(&mut GrpcConfig)) -> Self {
        let network = Network::new();
        let cluster = serve_on(&network).await;
        let mut config = config_on(&network);
        change(&mut config.grpc);
        Setup {
            driver: TokioDriver::new(&config).unwrap(),
            address: address(&cluster, 1),
            network,
            cluster,
        }
    }

    /// Sends a request that any store serves. The first store forwards requests for other stores.
    async fn ask_store(
        &self,
        store: u64,
        priority: u32,
        timeout_ms: u64,
    ) -> Result<(), TransportError> {
        let [first, to] = [1, store].map(|id| Endpoint::store(id, address(&self.cluster, id)));
        let ask = Command::from(kvrpcpb::GetHealthFeedbackRequest::default());
        let mut rpc = Rpc::new(&to, &ask, within(&self.driver, timeout_ms));
        rpc.via = (store != 1).then_some(&first);
        rpc.priority = priority;
        let on = shared(&self.driver);
        let response = Io::new(&on, "ask").send(rpc).await?;
        let Response::GetHealthFeedback(response) = response else {
            panic!("{response:?}");
        };
        assert_eq!(response.health_feedback.map(|it| it.store_id), Some(store));
        Ok(())
    }

    async fn ask(&self, timeout_ms: u64) -> Result<(), TransportError> {
        self.ask_store(1, 0, timeout_ms).await
    }

    /// Opens the connections, and then pauses the store.
    async fn pause_store(&self) {
        self.ask(1_000).await.unwrap();
        self.cluster.pause_store(1);
    }

    /// Breaks the open connections. New ones get no response to their handshake.
    async fn break_connections(&self) {
        self.network.black_hole_connects(&self.address);
        self.network.reset(&self.address);
        sleep(ROUND_TRIP).await;
    }

    fn deadline_error(&self, sent: bool) -> Result<(), TransportError> {
        let address = self.address.clone();
        Err(TransportError::Deadline { address, sent })
    }
}

/// The connections of an address are closed on request, when idle, and with the driver.
///
/// (client-go: `TestConn`, `TestGetConnAfterClose`)
#[tokio::test(start_paused = true)]
async fn conn() {
    for max_batch_size in [0, 128] {
        let setup = Setup::with(|grpc| grpc.max_batch_size = max_batch_size).await;
        check_lives_of_connections(setup).await;
    }
}

async fn check_lives_of_connections(setup: Setup) {
    let (network, grpc) = (&setup.network, Config::default().grpc);
    let store = Endpoint::store(1, setup.address.clone());
    for life in 1..=3 {
        // Requests share the connections of their address, which all open under load.
        for asked in join_all((0..100).map(|_| setup.ask(1_000))).await {
            asked.unwrap();
        }
        if life == 2 {
            // A late request to close the old connections leaves the new ones open.
            setup.driver.reconnect(&store);
            setup.ask(1_000).await.unwrap();
        }
        assert_eq!(
            network.connections_made(&setup.address),
            life * grpc.connections
        );
        assert_eq!(network.connections_open(), grpc.connections);
        match life {
            1 => setup.driver.reconnect(&store),
            2 => sleep(grpc.idle_timeout + ROUND_TRIP).await,
            _ => setup.driver.close().await,
        }
        eventually("all are closed", || network.connections_open() == 0).await;
    }
    assert_eq!(
        setup.ask(1_000).await,
        Err(TransportError::Closed { sent: false })
    );
    assert_eq!(
        network.connections_made(&setup.address),
        3 * grpc.connections
    );
}

/// The response to an ordinary read brings the store's slow score. (client-go:
/// `TestBatchClientReceiveHealthFeedback`)
#[tokio::test(start_paused = true)]
async fn batch_client_receive_health_feedback() -> tikv::Result<()> {
    let Setup {
        cluster, driver, ..
    } = &Setup::new().await;
    let (on, pd) = (shared(driver), cluster.pd_endpoints());
    let client = tikv_core::TransactionClient::connect_on(on, pd, Default::default()).await?;
    let get = to_leader(cluster, raw_get("k"), within(driver, 1_000));
    let leader = get.rpc().to.store_id().unwrap();
    let latest = client.snapshot_at(tikv_core::Timestamp::MAX);
    for score in [1, 30, 50] {
        cluster.with(|cluster, _| cluster.set_slow_score(leader, score));
        // Each stream has feedback at most once a second.
        sleep(Duration::from_secs(2)).await;
        assert_eq!(latest.get("k").await?, None);
        let known = client.regions().cached_store(leader).expect("it was used");
        assert_eq!(known.slow_score, score.try_into().ok());
    }
    Ok(())
}

/// (client-go: `TestConcurrentCloseConnPanic`)
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_close_conn() {
    let (cluster, driver) = (serve().await, driver());
    let get = to_leader(&cluster, raw_get("k"), driver.now() + PATIENCE);
    send(&driver, get).await.unwrap();
    let close = |driver: TokioDriver| tokio::spawn(async move { driver.close().await });
    let (other, store) = (driver.clone(), Endpoint::store(1, address(&cluster, 1)));
    let close_address = tokio::spawn(async move { other.reconnect(&store) });
    for closed in join_all([close(driver.clone()), close_address, close(driver.clone())]).await {
        closed.unwrap();
    }
    assert_eq!((driver.stats().stores, driver.stats().tasks), (0, 0));
}

/// (client-go: `TestSendWhenReconnect`)
#[tokio::test(start_paused = true)]
async fn send_when_reconnect() {
    let setup = Setup::with(|grpc| {
        grpc.max_in_flight = Some(10_000);
        grpc.connect_timeout = Duration::from_secs(10);
    })
    .await;
    setup.ask(1_000).await.unwrap();
    setup.break_connections().await;
    let began = Instant::now();
    assert_eq!(setup.ask(5_000).await, setup.deadline_error(false));
    assert_eq!(began.elapsed(), Duration::from_secs(5));
}

/// (client-go: `TestBatchClientRecoverAfterServerRestart`)
#[tokio::test(start_paused = true)]
async fn batch_client_recover_after_server_restart() {
    let setup = Setup::new().await;
    for _ in 0..100 {
        setup.ask(20_000).await.unwrap();
    }
    setup.cluster.stop_store(1).await;
    for round in 0..10 {
        setup.ask(100).await.unwrap_err();
        sleep(Duration::from_millis(30 * round)).await;
    }
    setup.cluster.start_store(1).await.unwrap();
    let began = Instant::now();
    while let Err(error) = setup.ask(100).await {
        assert!(began.elapsed() < Duration::from_secs(10), "{error}");
        sleep(Duration::from_millis(100)).await;
    }
    for _ in 0..100 {
        setup.ask(20_000).await.unwrap();
    }
}

/// The attempt to connect ends long before the request's deadline. (client-go:
/// `TestFastFailRequest`)
#[tokio::test(start_paused = true)]
async fn fast_fail_request() {
    let setup = Setup::new().await;
    setup.network.black_hole_connects(&setup.address);
    let began = Instant::now();
    let error = setup.ask(20_000).await.unwrap_err();
    assert!(matches!(error, TransportError::Connect { .. }), "{error:?}");
    assert!(
        began.elapsed() < Duration::from_secs(6),
        "{:?}",
        began.elapsed()
    );
}

/// (client-go: `TestFastFailWhenNoAvailableConn`)
#[tokio::test(start_paused = true)]
async fn fast_fail_when_no_available_conn() {
    let setup = Setup::new().await;
    setup.ask(1_000).await.unwrap();
    setup.cluster.stop_store(1).await;
    sleep(ROUND_TRIP).await;
    // The first request waits for one attempt to connect, the next one for none.
    for longest in [2 * ROUND_TRIP, Duration::ZERO] {
        let began = Instant::now();
        let error = setup.ask(1_000).await.unwrap_err();
        assert!(matches!(error, TransportError::Connect { .. }), "{error:?}");
        assert!(began.elapsed() <= longest, "{:?}", began.elapsed());
    }
}

/// The error of a connection keeps its address and its cause. (client-go: `TestErrConn`)
#[tokio::test(start_paused = true)]
async fn err_conn() {
    let setup = Setup::new().await;
    setup.network.refuse_connects(&setup.address);
    let error = setup.ask(1_000).await.unwrap_err();
    let text = error.to_string();
    let boxed: Box<dyn std::error::Error> = error.into();
    let Some(TransportError::Connect { address, message }) = boxed.downcast_ref() else {
        panic!("{boxed:?}");
    };
    assert_eq!(*address, setup.address);
    assert!(
        message.contains("refused") && text.contains(&**message),
        "{text}"
    );
}

/// An error while receiving fails what is in flight, and the next request has a new stream.
/// `network/connector.rs` tests a panic while receiving. (client-go: `TestPanicInRecvLoop`)
#[tokio::test(start_paused = true)]
async fn error_in_recv_loop() {
    let setup = Setup::with(|grpc| grpc.connections = 1).await;
    setup.pause_store().await;
    let (result, ()) = tokio::join!(setup.ask(500), async {
        sleep(2 * ROUND_TRIP).await;
        setup.network.connections(&setup.address)[0].reset_streams(INTERNAL_ERROR);
    });
    let error = result.unwrap_err();
    assert!(
        !matches!(error, TransportError::Deadline { .. }),
        "{error:?}"
    );
    assert!(error.may_have_been_sent(), "{error:?}");
    setup.cluster.resume_store(1);
    setup.ask(4_000).await.unwrap();
}

/// Each forwarded store has its own connection here, so each reconnects once. (client-go:
/// `TestRecvErrorInMultipleRecvLoops`)
#[tokio::test(start_paused = true)]
async fn recv_error_in_multiple_recv_loops() {
    let setup = Setup::with(|grpc| grpc.connections = 1).await;
    for life in 1..=2 {
        for store in [1, 2, 3, 1, 2, 3] {
            setup.ask_store(store, 0, 10_000).await.unwrap();
        }
        assert_eq!(setup.network.connections_made(&setup.address), 3 * life);
        for connection in setup.network.connections(&setup.address) {
            connection.reset_streams(INTERNAL_ERROR);
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// (client-go: `TestPrioritySentLimit`)
#[tokio::test(start_paused = true)]
async fn priority_sent_limit() {
    let setup = Setup::with(|grpc| (grpc.connections, grpc.max_in_flight) = (1, Some(2))).await;
    setup.ask(1_000).await.unwrap();
    let caller = async |priority| {
        let began = Instant::now();
        for _ in 0..10 {
            setup.ask_store(1, priority, 100).await.unwrap();
        }
        began.elapsed()
    };
    let callers = |priority| join_all([priority; 10].map(&caller));
    let (medium, high) = tokio::join!(callers(8), callers(16));
    let [medium, high] = [medium, high].map(|times| times.iter().sum::<Duration>());
    assert!(2 * high < medium, "{high:?} {medium:?}");
}

/// A deadline and a dropped future, before and after the request was sent. (client-go:
/// `TestSendRequestAsyncTimeout`, `TestCancelTimeoutRetErr`)
#[tokio::test(start_paused = true)]
async fn timeout_and_cancellation() {
    for sent in [true, false] {
        let setup = Setup::new().await;
        setup.pause_store().await;
        if !sent {
            setup.break_connections().await;
        }
        assert_eq!(setup.ask(0).await, setup.deadline_error(false));
        assert_eq!(setup.ask(100).await, setup.deadline_error(sent));
        let cancelled = timeout(Duration::from_millis(100), setup.ask(60_000)).await;
        assert!(cancelled.is_err(), "{cancelled:?}");
        let stats = setup.driver.stats();
        assert_eq!(
            (stats.queued, stats.in_flight),
            (0, if sent { 2 } else { 0 })
        );

        // The driver discards the late responses.
        setup.cluster.resume_store(1);
        eventually("nothing is in flight", || {
            setup.driver.stats().in_flight == 0
        })
        .await;
    }
}

/// (client-go: `TestWriteBatchCommandsEntryProgress`,
/// `TestFormatBatchRequestTimeoutReasonNormalizesObservedSentNS`)
#[tokio::test(start_paused = true)]
async fn the_text_of_a_timeout_says_whether_the_request_was_sent() {
    let setup = Setup::new().await;
    let text = async || setup.ask(100).await.unwrap_err().to_string();
    let sent = format!("no response from {} within the deadline", setup.address);
    setup.pause_store().await;
    assert_eq!(text().await, sent);
    setup.break_connections().await;
    assert_eq!(text().await, format!("{sent} (the request was not sent)"));
}

/// (client-go: `TestSendRequestAsyncAndCloseClientOnHandle`,
/// `TestSendRequestAsyncAndCloseClientBeforeSend`)
#[tokio::test(start_paused = true)]
async fn close_client_on_handle_and_before_send() {
    for sent in [true, false] {
        let setup = Setup::new().await;
        setup.pause_store().await;
        if !sent {
            setup.break_connections().await;
        }
        let (result, ()) = tokio::join!(setup.ask(60_000), async {
            sleep(Duration::from_millis(10)).await;
            setup.driver.close().await;
        });
        assert_eq!(result, Err(TransportError::Closed { sent }));
    }
}

/// The store gets the context of the attempt, not an older one within the request. (client-go:
/// `TestSendRequestAsyncAttachContext`)
#[tokio::test(start_paused = true)]
async fn attach_context() {
    let Setup {
        cluster, driver, ..
    } = &Setup::new().await;
    let deadline = within(driver, 1_000);
    send(driver, to_leader(cluster, raw_put("foo", "v"), deadline))
        .await
        .unwrap();
    let get = kvrpcpb::RawGetRequest {
        context: Some(Box::default()),
        key: "foo".into(),
        ..Default::default()
    };
    let response = send(driver, to_leader(cluster, get, deadline)).await;
    assert_eq!(value(response).as_deref(), Some("v"));
}
