//! A firewall or a NAT silently drops the open connections to a store, and new ones work.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_call_waits_for_only_one_of_the_silently_dropped_connections() {
    for max_batch_size in [128, 0] {
        let setup = Setup::new().await;
        let mut config = setup.config();
        (config.timeout, config.grpc.max_batch_size) = (Some(secs(5)), max_batch_size);
        let raw = setup.raw(config).await;
        // Health checks have a connection of their own.
        raw.regions().check_stores().await.unwrap();
        for idle in [61, 0] {
            sleep(secs(idle)).await;
            let connections = setup.store_connections();
            connections.iter().for_each(Connection::lose_packets);
            let began = Instant::now();
            assert_eq!(failed_gets(&raw, 16).await, 0, "{max_batch_size}, {idle}");
            assert!(began.elapsed() < secs(4), "{:?}", began.elapsed());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_keeps_its_connection_when_another_one_times_out() {
    let setup = Setup::new().await;
    let mut config = setup.config();
    config.grpc.connections = 2;
    let raw = setup.raw(config).await.with_retries(false);
    setup.cluster.set_store_latency(1, secs(6));
    setup.store_connections()[0].lose_packets();
    let second = async {
        sleep(Duration::from_millis(10)).await;
        raw.get("k").await
    };
    let (first, second) = tokio::join!(raw.get("k"), second);
    assert!(first.is_ok() != second.is_ok(), "{first:?}, {second:?}");
}

#[tokio::test(start_paused = true)]
async fn the_timeout_of_a_slow_call_closes_no_other_connection() {
    let setup = Setup::new().await;
    let raw = setup.raw(setup.config()).await.with_timeout(secs(1));
    let streams = setup.store_connections();
    raw.checksum(..).await.unwrap();
    sleep(secs(6)).await;
    setup.cluster.set_store_latency(1, secs(2));
    raw.checksum(..).await.unwrap_err();
    sleep(secs(1)).await;
    assert!(streams.iter().all(Connection::is_open));
}
