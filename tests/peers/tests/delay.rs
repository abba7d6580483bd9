//! The proxies of `just compare --delay`.

#[path = "../benches/compare/delay.rs"]
mod delay;

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use tikv_mock::server::GrpcCluster;

use delay::{Delay, connect_to_echo, loopback};

#[test]
fn messages_are_delayed_side_by_side_and_in_order() {
    let hold = Duration::from_millis(300);
    let mut client = connect_to_echo(Some(hold)).unwrap();
    let (sent, began): (Vec<u8>, _) = ((0..50).collect(), Instant::now());
    for byte in &sent {
        client.write_all(&[*byte]).unwrap();
        std::thread::sleep(Duration::from_millis(1));
    }
    let mut received = vec![0; sent.len()];
    client.read_exact(&mut received).unwrap();
    assert_eq!(received, sent);
    assert!((hold..hold * 10).contains(&began.elapsed()));
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_and_stores_are_behind_proxies() {
    let wanted = Duration::from_millis(50);
    let builder = GrpcCluster::builder().pd_members(3);
    let cluster = builder.start().await.unwrap();
    cluster.set_pd_leader(Some(2));
    let delay = Delay::calibrate(wanted).unwrap();
    let least = wanted - Duration::from_micros(300);
    assert!(delay.measured[1] >= least);
    let proxies = delay
        .proxies(&cluster.pd_address().to_string())
        .await
        .unwrap();
    let client = tikv::connect(proxies.pd.as_str()).await.unwrap();
    // The first read also connects.
    for _ in 0..3 {
        let began = Instant::now();
        client.snapshot().await.unwrap().get("k").await.unwrap();
        assert!(began.elapsed() >= least * 2);
    }
    for store in client.regions().stores().await.unwrap() {
        assert!(
            cluster
                .stores()
                .all(|(_, it)| it.to_string() != *store.address)
        );
    }
}

/// This only parses the addresses.
#[test]
fn only_loopback_is_accepted() {
    for (address, is_accepted) in [
        ("127.0.0.1:2379", true),
        ("http://localhost:2379", true),
        ("[::1]:20160", true),
        ("https://127.0.0.1:2379", false),
        ("192.0.2.1:2379", false),
        ("pd.invalid:2379", false),
        ("127.0.0.1", false),
    ] {
        assert_eq!(loopback(address).is_ok(), is_accepted, "{address}");
    }
}
