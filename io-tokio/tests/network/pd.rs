//! Connections to PD through tunnels and proxies, and addresses that change.

use tikv::TransactionClient;
use tikv_mock::network::Link;

use super::*;

async fn connect(setup: &Setup) -> TransactionClient {
    let client = setup.config().connect(&setup.pd).await.unwrap();
    client.current_timestamp().await.unwrap();
    client
}

#[tokio::test(start_paused = true)]
async fn a_tunnel_that_takes_seconds_to_open_is_used_with_the_default_options() {
    let setup = Setup::new().await;
    let tunnel = Link::default().set_up(Duration::from_millis(2_500));
    setup.network.set_default_link(tunnel);
    let client = connect(&setup).await;
    client.snapshot().await.unwrap().get("k").await.unwrap();
    // One attempt began in each second, and the first has succeeded.
    assert_eq!(setup.network.connections_made(&setup.pd), 3);
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_behind_a_load_balancer_does_not_delay_connecting_for_long() {
    let setup = Setup::new().await;
    let silent = crate::common::simulated::greet_on(&setup.network, b"");
    setup.network.alias("balancer:2379", silent);
    let began = Instant::now();
    let next_server = async {
        sleep(Duration::from_millis(1_500)).await;
        setup.network.alias("balancer:2379", &setup.pd);
    };
    let (client, ()) = tokio::join!(setup.config().connect("balancer:2379"), next_server);
    client.unwrap();
    assert!(began.elapsed() < secs(4), "{:?}", began.elapsed());
}

/// A proxy that speaks HTTP/2 completes the handshake by itself, before it has reached the server.
#[tokio::test(start_paused = true)]
async fn a_new_connection_survives_the_timeout_of_its_first_request() {
    let setup = Setup::new().await;
    setup.cluster.pause_pd(0, true);
    let resume = async {
        sleep(secs(3)).await;
        setup.cluster.pause_pd(0, false);
    };
    tokio::join!(connect(&setup), resume);
    assert_eq!(setup.network.connections_made(&setup.pd), 1);
}

#[tokio::test(start_paused = true)]
async fn timestamps_resume_after_a_fault_of_their_stream() {
    let faults = [
        (Connection::send_malformed_trailers as fn(&Connection), 1),
        (Connection::reset, 1),
        (|it| it.go_away(0), 1),
        (Connection::lose_packets, 5),
        (Connection::mute, 5),
    ];
    for (index, (fault, limit)) in faults.into_iter().enumerate() {
        let setup = Setup::new().await;
        let client = connect(&setup).await;
        sleep(secs(10)).await;
        setup.network.connections(&setup.pd).iter().for_each(fault);
        let began = Instant::now();
        client.snapshot().await.unwrap().get("k").await.unwrap();
        assert!(
            began.elapsed() < secs(limit),
            "fault {index}: {:?}",
            began.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_given_endpoint_is_asked_when_no_known_member_responds() {
    let setup = Setup::new().await;
    for name in ["old:2379", "new:2379"] {
        setup.network.alias(name, &setup.pd);
    }
    setup.cluster.advertise_pd_member(0, "old:2379");
    let client = connect(&setup).await;
    setup.cluster.advertise_pd_member(0, "new:2379");
    setup.network.partition("old:2379");
    client.current_timestamp().await.unwrap();
    assert_eq!(setup.network.connections_made("new:2379"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_follower_forwards_requests_and_timestamps_to_the_leader() {
    let setup = Setup::with(GrpcCluster::builder().pd_members(3)).await;
    let mut config = setup.config();
    config.forwarding = true;
    setup.network.refuse_connects(&setup.pd);
    let client = config
        .connect(&setup.cluster.pd_endpoints()[1..])
        .await
        .unwrap();
    client
        .transact(async |txn| txn.put("k", "v").await)
        .await
        .unwrap();
    assert_eq!(setup.network.connections_made(&setup.pd), 0);
}
