//! Clusters, clients and drivers on a simulated network, for tests with `#[tokio::test(start_paused = true)]`.

use std::net::SocketAddr;
use std::time::Duration;

use tikv::driver::TokioDriver;
use tikv::{Config, Connector};
use tikv_mock::network::{Link, Listener, Network};
use tikv_mock::server::GrpcCluster;
use tokio::io::AsyncWriteExt;

use super::EMPTY_SETTINGS;

/// The time of a request and its response on the default link.
pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(2);

/// The default options, with connections on `network`.
pub(crate) fn config_on(network: &Network) -> Config {
    let network = network.clone();
    let connector =
        Connector::new(move |to| network.connect(to.address(), Some(to.user_timeout())));
    Config::default().with_connector(connector)
}

pub(crate) fn driver_on(network: &Network) -> TokioDriver {
    TokioDriver::new(&config_on(network)).unwrap()
}

/// A cluster with three stores.
pub(crate) async fn serve_on(network: &Network) -> GrpcCluster {
    let builder = GrpcCluster::builder().stores(3).network(network);
    builder.start().await.unwrap()
}

/// Removes the latency of a link, for tests that check the cause in an error. With latency, the
/// deadline may pass during an attempt, and is then reported as the last cause.
pub(crate) fn remove_latency(network: &Network, address: impl ToString) {
    network.set_link(address, Link::default().latency(Duration::ZERO));
}

/// Listens at a free address.
pub(crate) fn listen_on(network: &Network) -> Listener {
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    network.listen(any_port).unwrap()
}

/// An address that refuses connections.
pub(crate) fn nowhere_on(network: &Network) -> String {
    listen_on(network).address().to_string()
}

/// The address of a server that completes the HTTP/2 handshake and responds to no request.
pub(crate) fn unresponsive_server_on(network: &Network) -> String {
    greet_on(network, EMPTY_SETTINGS)
}

/// The address of a server that sends `greeting` on each connection and keeps it open.
pub(crate) fn greet_on(network: &Network, greeting: &'static [u8]) -> String {
    let mut listener = listen_on(network);
    let address = listener.address().to_string();
    tokio::spawn(async move {
        let mut kept = Vec::new();
        loop {
            let mut stream = listener.accept().await;
            let _ = stream.write_all(greeting).await;
            kept.push(stream);
        }
    });
    address
}
