//! The visible effects of the options of connections, with other values than their defaults.

use std::sync::Arc;

use futures_util::future::try_join_all;
use tikv::driver::TokioDriver;
use tikv_mock::network::Link;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_connection_that_loses_packets_is_given_up_after_the_keepalive_timeout() {
    for timeout in [1, 7] {
        let setup = Setup::new().await;
        let mut config = setup.config();
        (config.grpc.connections, config.grpc.keepalive_timeout) = (1, secs(timeout));
        let raw = setup.raw(config).await;
        setup.store_connections()[0].lose_packets();
        let began = Instant::now();
        raw.get("k").await.unwrap();
        assert_eq!(began.elapsed().as_secs(), timeout);
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_needs_a_round_trip_for_each_window() {
    let one_way = Duration::from_millis(50);
    for (window_bytes, round_trips) in [(1 << 20, 1..3), (1 << 16, 8..20)] {
        let setup = Setup::new().await;
        let link = Link::default().latency(one_way).buffer_bytes(4 << 20);
        setup.network.set_link(&setup.store, link);
        let mut config = setup.config();
        (config.grpc.connections, config.grpc.window_bytes) = (1, window_bytes);
        let raw = setup.raw(config).await;
        raw.put("k", vec![7; 1 << 19]).await.unwrap();
        let began = Instant::now();
        assert_eq!(raw.get("k").await.unwrap().unwrap().len(), 1 << 19);
        let took = began.elapsed().as_millis() / (2 * one_way).as_millis();
        assert!(round_trips.contains(&took), "{took} with {window_bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_has_at_most_max_batch_size_requests() {
    for (max_batch_size, frames) in [(128, 1), (4, 5), (1, 20)] {
        let setup = Setup::new().await;
        let mut config = setup.config();
        (config.grpc.connections, config.grpc.max_batch_size) = (1, max_batch_size);
        let driver = TokioDriver::new(&config).unwrap();
        let raw = RawClient::connect_on(Arc::new(driver.clone()), &setup.pd, Default::default());
        let raw = raw.await.unwrap();
        raw.get("k").await.unwrap();
        let before = driver.stats().frames;
        try_join_all((0..20).map(|_| raw.get("k"))).await.unwrap();
        assert_eq!(driver.stats().frames - before, frames, "{max_batch_size}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_of_several_rows_fails_above_max_read_bytes() {
    let setup = Setup::new().await;
    let mut config = setup.config();
    config.grpc.max_read_bytes = 2500;
    let raw = setup.raw(config).await;
    let rows = [("a", 1000), ("b", 1000), ("c", 3000)];
    raw.batch_put(rows.map(|(key, len)| (key, vec![7; len])))
        .await
        .unwrap();
    let began = Instant::now();
    let scan = async |to, rows| {
        raw.scan("a"..to)
            .page_size(rows)
            .into_vec()
            .await
            .map(|it| it.len())
    };
    let get = async |keys: &[&str]| raw.batch_get(keys.iter().copied()).await.map(|it| it.len());
    assert_eq!((scan("c", 9).await, get(&["a", "b"]).await), (Ok(2), Ok(2)));
    for failed in [scan("d", 9).await, get(&["a", "c"]).await] {
        assert!(
            matches!(failed, Err(tikv::Error::InvalidArgument { .. })),
            "{failed:?}"
        );
    }
    assert_eq!((scan("d", 1).await, get(&["c"]).await), (Ok(3), Ok(1)));
    assert!(began.elapsed() < secs(1), "the failed reads were retried");
}
