//! Sequential round trips with the handshakes of new connections.

use tikv_mock::network::Link;

use super::*;

/// Far above the resolution of tokio's timers.
const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Starts a cluster whose links have the latency of `ROUND_TRIP`.
async fn far(stores: u64) -> (Network, GrpcCluster) {
    let network = Network::new();
    network.set_default_link(Link::default().latency(ROUND_TRIP / 2));
    let cluster = GrpcCluster::builder().network(&network).stores(stores);
    let cluster = cluster.start().await.unwrap();
    (network, cluster)
}

fn round_trips_since(began: Instant) -> f64 {
    began.elapsed().div_duration_f64(ROUND_TRIP)
}

#[tokio::test(start_paused = true)]
async fn a_new_client_connects_only_to_pd_and_to_the_store_that_it_reads() {
    let (network, cluster) = far(20).await;
    let (pd, began) = (cluster.pd_address().to_string(), Instant::now());
    let client = config_on(&network).connect(&pd).await.unwrap();
    // One round trip each: TCP handshake, HTTP/2 handshake, list of members, list of stores.
    assert_eq!(round_trips_since(began), 4.0);
    assert_eq!(network.connections_open(), 1);

    let began = Instant::now();
    let snapshot = client.snapshot().await.unwrap();
    assert_eq!(round_trips_since(began), 1.0);
    snapshot.get("k").await.unwrap();
    // One round trip each: timestamp, region lookup, the two handshakes with the store, get.
    assert_eq!(round_trips_since(began), 5.0);
    assert_eq!(network.connections_made(&pd), 1);
    let stores = cluster.stores();
    let used = stores.filter(|(_, address)| network.connections_made(address) > 0);
    assert_eq!(used.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn staggered_callers_wait_little_more_than_a_round_trip_for_a_timestamp() {
    const CALLERS: u64 = 16;
    const CALLS: u64 = 30;
    let (network, cluster) = far(1).await;
    let pd = cluster.pd_address().to_string();
    let client = &config_on(&network).connect(&pd).await.unwrap();
    client.current_timestamp().await.unwrap();
    let callers = (0..CALLERS).map(|caller| async move {
        let (mut waited, mut random) = (0.0, caller);
        for _ in 0..CALLS {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            sleep(Duration::from_millis((random >> 33) % 200)).await;
            let began = Instant::now();
            client.current_timestamp().await.unwrap();
            let taken = round_trips_since(began);
            // Less than a round trip would mean that the call has joined a batch in flight.
            assert!((1.0..1.3).contains(&taken), "{taken}");
            waited += taken;
        }
        waited
    });
    let waited: f64 = futures_util::future::join_all(callers).await.iter().sum();
    let mean = waited / (CALLERS * CALLS) as f64;
    assert!(mean <= 1.15, "{mean}");
}
