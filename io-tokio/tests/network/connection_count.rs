//! The number of connections to a store follows its load.

use futures_util::future::join_all;
use tikv::Connector;
use tikv_mock::Failure;

use super::*;

/// With and without batching.
const BATCH_SIZES: [usize; 2] = [128, 0];

#[tokio::test(start_paused = true)]
async fn scans_of_many_stores_open_one_connection_to_each() {
    for batch_size in BATCH_SIZES {
        let network = Network::new();
        let builder = GrpcCluster::builder().stores(40).even_regions(200);
        let cluster = builder.network(&network).start().await.unwrap();
        let mut config = config_on(&network);
        config.grpc.max_batch_size = batch_size;
        let client = config.connect(cluster.pd_endpoints()).await.unwrap();
        for _ in 0..3 {
            let snapshot = client.snapshot().await.unwrap();
            snapshot.scan(..).count().await.unwrap();
        }
        for (_, address) in cluster.stores() {
            assert_eq!(network.connections_made(address), 1, "{batch_size}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn further_connections_open_under_load_and_do_not_return_after_an_idle_time() {
    for batch_size in BATCH_SIZES {
        let setup = Setup::new().await;
        let mut config = setup.config();
        config.grpc.max_batch_size = batch_size;
        let raw = config.connect_raw(&setup.pd).await.unwrap();
        let connections_after = async |callers: usize| {
            let failed = join_all((0..callers).map(|_| failed_gets(&raw, 5))).await;
            assert_eq!(failed, vec![0; callers]);
            setup.store_connections().len()
        };
        for (callers, expected) in [(1, 1), (8, 1), (9, 2), (500, 4)] {
            assert_eq!(connections_after(callers).await, expected, "{batch_size}");
        }
        sleep(secs(600)).await;
        assert_eq!(connections_after(1).await, 1, "{batch_size}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_few_readers_of_large_values_use_all_connections() {
    for batch_size in BATCH_SIZES {
        let setup = Setup::new().await;
        let mut config = setup.config();
        config.grpc.max_batch_size = batch_size;
        let writer = setup.config().connect_raw(&setup.pd).await.unwrap();
        writer.put("k", vec![7; 100_000]).await.unwrap();
        let raw = config.connect_raw(&setup.pd).await.unwrap();
        let failed = join_all((0..4).map(|_| failed_gets(&raw, 5))).await;
        assert_eq!(failed, [0; 4]);
        assert_eq!(setup.store_connections().len(), 1 + 4, "{batch_size}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_a_request_does_not_wait_on_the_same_silent_stream() {
    let setup = Setup::new().await;
    let mut config = setup.config();
    config.requests.timeout = secs(2);
    config.requests.write_execution_limit = secs(1);
    let raw = config.connect_raw(&setup.pd).await.unwrap();
    raw.get("k").await.unwrap();
    setup.store_connections()[0].mute();
    let began = Instant::now();
    raw.get("k").await.unwrap();
    assert!(began.elapsed() < secs(3), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_limit_on_open_files_is_not_blamed_on_the_address_of_a_store() {
    let setup = Setup::new().await;
    let (network, store) = (setup.network.clone(), setup.store.clone());
    let connector = Connector::new(move |to| {
        let is_refused = to.address() == store;
        let connecting = network.connect(to.address(), None);
        async move {
            if is_refused {
                let emfile = if cfg!(windows) { 10_024 } else { 24 };
                return Err(std::io::Error::from_raw_os_error(emfile));
            }
            connecting.await
        }
    });
    let config = Config::default().with_connector(connector);
    let raw = config.connect_raw(&setup.pd).await.unwrap();
    let text = raw.get("k").await.unwrap_err().to_string();
    assert!(text.contains("ulimit -n"), "{text}");
    assert!(!text.contains("--advertise-addr"), "{text}");
}

/// TiKV checks `cert-allowed-cn` at the start of each gRPC call.
#[tokio::test(start_paused = true)]
async fn a_write_that_is_refused_for_its_common_name_is_not_undetermined() {
    let refusal = "Common name check fail, reason: x509_common_name from peer is shop";
    for batch_size in BATCH_SIZES {
        for (message, is_undetermined) in [(refusal, false), ("token expired", true)] {
            let setup = Setup::new().await;
            let mut config = setup.config();
            config.grpc.max_batch_size = batch_size;
            let raw = config.connect_raw(&setup.pd).await.unwrap();
            // A timeout could pass while a request is in flight, which is always undetermined.
            let raw = raw.with_atomic().with_retry_timeout(secs(1));
            raw.get("k").await.unwrap();
            let cluster = setup.cluster.cluster();
            cluster.on_request(|it| (it.command == "RawPut").then_some(Failure::Delay(secs(60))));
            let refuse_all = async {
                loop {
                    sleep(Duration::from_millis(10)).await;
                    for connection in setup.store_connections() {
                        connection
                            .send_trailers(&[("grpc-status", "16"), ("grpc-message", message)]);
                    }
                }
            };
            let error = tokio::select! {
                written = raw.put("k", "v") => written.unwrap_err(),
                () = refuse_all => unreachable!(),
            };
            assert_eq!(error.is_undetermined(), is_undetermined, "{error}");
        }
    }
}
