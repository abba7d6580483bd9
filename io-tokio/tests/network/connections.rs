//! Connections to a store that lose packets, are slow, or are broken by a proxy.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tikv::Connector;
use tikv::driver::TokioDriver;
use tikv_mock::Failure;
use tikv_mock::cluster::commands::coprocessor_plugin::{CoprocessorPlugin, PluginRequest};
use tikv_mock::cluster::error::GrpcError;
use tikv_mock::network::Link;
use tikv_proto::coprocessor;

use super::*;

/// Two puts succeed, one after the other, while a connection loses its packets. Returns how long they took, and the value
/// after the loss has ended.
async fn overwrite(setup: &Setup, config: Config) -> (Duration, Bytes) {
    let raw = setup.raw(config).await;
    let lossy = setup.store_connections().remove(0);
    lossy.lose_packets();
    let began = Instant::now();
    // Requests use the connections in turn.
    while began.elapsed() < secs(1) {
        raw.put("k", "old").await.unwrap();
    }
    raw.put("k", "new").await.unwrap();
    let took = began.elapsed();
    lossy.heal();
    sleep(secs(60)).await;
    (took, raw.get("k").await.unwrap().unwrap())
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_connection_delivers_no_late_write() {
    let setup = Setup::new().await;
    let (took, value) = overwrite(&setup, setup.config()).await;
    assert_eq!(value, "new");
    assert!(took < secs(4), "{took:?}");
}

/// `Connector::new` documents this limitation. Keepalive detects the dead connection in this case.
#[tokio::test(start_paused = true)]
async fn a_proxy_that_keeps_retransmitting_delivers_a_write_late() {
    let setup = Setup::new().await;
    let network = setup.network.clone();
    let proxy = Connector::new(move |to| {
        let connecting = network.connect(to.address(), None);
        async move {
            let (mut far, (mut near, client)) = (connecting.await?, tokio::io::duplex(1 << 16));
            tokio::spawn(async move {
                let (mut from_server, mut to_server) = tokio::io::split(&mut far);
                let (mut from_client, mut to_client) = tokio::io::split(&mut near);
                let up = tokio::io::copy(&mut from_client, &mut to_server);
                let _ = tokio::join!(up, tokio::io::copy(&mut from_server, &mut to_client));
            });
            Ok(client)
        }
    });
    let (took, value) = overwrite(&setup, Config::default().with_connector(proxy)).await;
    assert_eq!(value, "old");
    assert!((secs(12)..secs(14)).contains(&took), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn slow_transfers_keep_their_connection() {
    let setup = Setup::new().await;
    let mut config = setup.config();
    config.requests.timeout = secs(100);
    let raw = setup.raw(config).await.with_timeout(secs(100));
    let slow = Link::default().bytes_per_second(128 << 10);
    setup.network.set_link(&setup.store, slow);
    let (value, began) = (vec![7; 5 << 20], Instant::now());
    raw.put("k", value.clone()).await.unwrap();
    assert_eq!(raw.get("k").await.unwrap().unwrap(), value);
    assert!(began.elapsed() > secs(75));
    assert_eq!(setup.network.connections_made(&setup.store), 4);
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_keeps_its_stream() {
    let setup = Setup::new().await;
    let raw = setup.raw(setup.config()).await;
    let delay = Failure::Delay(secs(25));
    setup
        .cluster
        .cluster()
        .on_request(move |it| it.store.map(|_| delay.clone()));
    raw.get("k").await.unwrap();
    // Requests that time out do not cause their stream to be replaced either.
    last_failure(&raw.with_timeout(secs(1)), secs(60))
        .await
        .unwrap();
    assert!(setup.store_connections().len() >= 4);
    let made = setup.network.connections_made(&setup.store);
    assert_eq!(made, setup.store_connections().len());
}

#[tokio::test(start_paused = true)]
async fn streams_on_which_only_pings_get_a_response_are_replaced() {
    for (connections, muted) in [(4, 1), (4, 4), (1, 1)] {
        let setup = Setup::new().await;
        let mut config = setup.config();
        config.grpc.connections = connections;
        let raw = setup.raw(config).await.with_timeout(secs(1));
        setup.store_connections()[..muted]
            .iter()
            .for_each(Connection::mute);
        let last = last_failure(&raw, secs(60)).await.unwrap();
        assert!(last < secs(18), "{muted} of {connections}: {last:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_a_proxy_ends_costs_one_connection_and_no_call() {
    let faults: [fn(&Connection); 5] = [
        Connection::send_malformed_trailers,
        |it| it.send_trailers(&[("grpc-status", "14"), ("grpc-message", "%ff")]),
        |it| it.send_trailers(&[("grpc-status", "many")]),
        |it| it.reset_streams(2),
        Connection::reset,
    ];
    for (index, fault) in faults.iter().enumerate() {
        let setup = Setup::new().await;
        let raw = setup.raw(setup.config()).await.with_timeout(secs(1));
        fault(&setup.store_connections()[0]);
        assert_eq!(last_failure(&raw, secs(20)).await, None, "fault {index}");
        let made = setup.network.connections_made(&setup.store);
        // A failed call may lead to a health check, which has a connection of its own.
        assert!((5..=6).contains(&made), "fault {index}: {made}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_deadline_of_a_finished_request_does_not_keep_a_silent_stream() {
    let setup = Setup::new().await;
    let mut config = setup.config();
    (config.grpc.connections, config.requests.range_timeout) = (1, secs(3600));
    let raw = setup.raw(config).await;
    let delay = Failure::Delay(Duration::from_millis(400));
    setup
        .cluster
        .cluster()
        .on_request(move |it| it.store.map(|_| delay.clone()));
    let bounded = raw.with_timeout(secs(1));
    // The gets overlap, so that the stream is never idle.
    let gets = async |after| {
        sleep(Duration::from_millis(after)).await;
        last_failure(&bounded, secs(40)).await.unwrap()
    };
    let fault = async {
        raw.scan("a".."z").try_next().await.unwrap();
        sleep(secs(5)).await;
        setup.store_connections()[0].mute();
    };
    let (last, _, ()) = tokio::join!(gets(0), gets(250), fault);
    assert!(last < secs(25), "{last:?}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_call_finishes_on_a_connection_that_is_drained() {
    let setup = Setup::new().await;
    let raw = setup.raw(setup.config()).await.with_atomic();
    setup
        .cluster
        .cluster()
        .fail_next("slow", Failure::Delay(secs(20)));
    let drain = async {
        sleep(secs(1)).await;
        setup.store_connections().last().unwrap().go_away(0);
        sleep(secs(1)).await;
        raw.compare_and_swap("fast", None::<&str>, "1")
            .await
            .unwrap();
    };
    let began = Instant::now();
    let (slow, ()) = tokio::join!(raw.compare_and_swap("slow", None::<&str>, "1"), drain);
    slow.unwrap();
    assert!(began.elapsed() >= secs(20));
}

/// Responds to a batch request with messages of 64 KiB. The request's `start_ts` is their number.
struct Rows;

impl CoprocessorPlugin for Rows {
    fn coprocessor(
        &self,
        _: &PluginRequest<'_>,
        _: &coprocessor::Request,
    ) -> Option<coprocessor::Response> {
        None
    }

    fn call(
        &self,
        _: &PluginRequest<'_>,
        _: &str,
        request: &Bytes,
    ) -> Option<Result<Vec<Bytes>, GrpcError>> {
        let count = coprocessor::BatchRequest::decode(request.clone())
            .ok()?
            .start_ts;
        let response = coprocessor::BatchResponse {
            data: vec![7; 64 << 10].into(),
            ..Default::default()
        };
        Some(Ok(vec![response.encode_to_vec().into(); count as usize]))
    }
}

#[tokio::test(start_paused = true)]
async fn streams_that_are_not_read_block_no_other_call_and_can_be_read_later() {
    let cluster = tikv_mock::cluster::Config {
        coprocessor_plugin: Some(Rows.into()),
        ..Default::default()
    };
    let setup = Setup::with(GrpcCluster::builder().config(cluster)).await;
    let mut config = setup.config();
    config.grpc.window_bytes = 1 << 20;
    let client = config.connect(&setup.pd).await.unwrap();
    let open = |start_ts| {
        let batch = coprocessor::BatchRequest {
            start_ts,
            ..Default::default()
        };
        client.send(batch).to_store(1).stream()
    };
    let mut unread = [open(40), open(40)];
    for stream in &mut unread {
        stream.try_next().await.unwrap().unwrap();
    }
    sleep(secs(60)).await;
    assert!(open(2).try_next().await.unwrap().is_some());
    // Reading from the buffer postpones pings, but is no sign of a dead peer.
    for _ in 1..40 {
        sleep(secs(4)).await;
        unread[0].try_next().await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn closing_the_driver_ends_a_connection_that_is_not_read() {
    let setup = Setup::new().await;
    let tasks = || {
        tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks()
    };
    let before = tasks();
    let mut config = setup.config();
    (config.grpc.connections, config.grpc.keepalive_timeout) = (1, secs(3600));
    let driver = TokioDriver::new(&config).unwrap();
    let raw = RawClient::connect_on(Arc::new(driver.clone()), &setup.pd, Default::default());
    let raw = raw.await.unwrap().with_timeout(secs(2));
    raw.put("k", "v").await.unwrap();
    let stalled = setup.store_connections().remove(0);
    stalled.stop_reading();
    raw.put("k", vec![7; 6 << 20]).await.unwrap_err();
    driver.close().await;
    assert_eq!(setup.network.connections_open(), 0);
    stalled.heal();
    sleep(secs(1)).await;
    assert_eq!(tasks(), before);
}

#[test]
fn small_values_do_not_retain_the_memory_of_other_responses() {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    let (_setup, raw) = runtime.block_on(async {
        let setup = Setup::new().await;
        let raw = setup.raw(setup.config()).await;
        raw.put("small", "0123456789").await.unwrap();
        raw.put("large", vec![7; 200 << 10]).await.unwrap();
        (setup, raw)
    });
    let mut kept = Vec::new();
    for _ in 0..20 {
        let calls =
            async { tokio::join!(raw.get("small"), raw.batch_get(["small"]), raw.get("large")) };
        let (one, many, _) = runtime.block_on(calls);
        kept.push((one.unwrap(), many.unwrap()));
    }
    let held = -allocation_counter::measure(|| drop(kept)).bytes_current;
    assert!((1..20_000).contains(&held), "{held} bytes");
}
