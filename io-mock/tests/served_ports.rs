//! A stopped server refuses connections and starts again at its port, whatever else the system does.
#![cfg(target_os = "linux")]

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::thread;
use std::time::Duration;

use futures_util::FutureExt;
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tokio::net::TcpSocket;

async fn serve() -> (GrpcCluster, [SocketAddr; 2]) {
    let cluster = GrpcCluster::builder().stores(1).start().await.unwrap();
    let addresses = [cluster.pd_address(), cluster.stores().next().unwrap().1];
    (cluster, addresses)
}

/// Whether the system may give the port to a socket that asks for any.
fn is_free(address: SocketAddr) -> bool {
    TcpSocket::new_v4().unwrap().bind(address).is_ok()
}

#[tokio::test]
async fn stopped_servers_keep_their_ports() {
    let (cluster, addresses) = serve().await;
    cluster.stop_store(1).await;
    cluster.stop_pd().await;
    for address in addresses {
        assert!(!is_free(address), "{address}");
        let refused = TcpStream::connect(address).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    }
    cluster.start_store(1).await.unwrap();
    cluster.start_pd().await.unwrap();
    for address in addresses {
        TcpStream::connect(address).unwrap();
    }
}

/// A child process has a copy of every socket until it has loaded its program.
#[tokio::test]
async fn servers_restart_while_other_threads_start_processes() {
    let (cluster, addresses) = serve().await;
    let starting = thread::spawn(|| {
        for _ in 0..200 {
            assert!(Command::new("true").status().unwrap().success());
        }
    });
    loop {
        cluster.stop_store(1).await;
        cluster.stop_pd().await;
        for address in addresses {
            assert!(TcpStream::connect(address).is_err(), "{address}");
        }
        cluster.start_store(1).await.unwrap();
        cluster.start_pd().await.unwrap();
        if starting.is_finished() {
            break;
        }
    }
    starting.join().unwrap();
}

#[tokio::test]
async fn a_store_whose_port_was_taken_stays_stopped() {
    let (cluster, [_, store]) = serve().await;
    cluster.stop_store(1).await;
    // A test may put its own server in the place of a store.
    let _substitute = TcpListener::bind(store).unwrap();
    let error = cluster.start_store(1).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AddrInUse);
    assert!(!cluster.with(|cluster, _| cluster.is_up(1)));
    assert!(error.to_string().contains(&store.to_string()), "{error}");
}

#[tokio::test]
async fn a_store_starts_after_a_stop_that_was_dropped() {
    let (cluster, [_, store]) = serve().await;
    assert!(cluster.stop_store(1).now_or_never().is_none());
    cluster.start_store(1).await.unwrap();
    tokio::task::yield_now().await;
    TcpStream::connect(store).unwrap();

    let network = Network::new();
    let builder = GrpcCluster::builder().stores(1).network(&network);
    let cluster = builder.start().await.unwrap();
    assert!(cluster.stop_store(1).now_or_never().is_none());
    cluster.start_store(1).await.unwrap();
    let store = cluster.stores().next().unwrap().1.to_string();
    network.connect(&store, None).await.unwrap();
}

#[tokio::test]
async fn a_stopped_cluster_frees_its_ports() {
    // No other test uses this address, so none takes the ports.
    let builder = GrpcCluster::builder().pd_address(([127, 0, 0, 4], 0).into());
    let cluster = builder.stores(1).start().await.unwrap();
    cluster.stop().await;
    for address in [cluster.pd_address(), cluster.stores().next().unwrap().1] {
        // A child process of another test can have a copy of the reservation for a moment.
        let freed = (0..10_000).any(|_| {
            thread::sleep(Duration::from_millis(1));
            is_free(address)
        });
        assert!(freed, "{address}");
    }
}
