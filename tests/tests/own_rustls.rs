//! An application that uses rustls beside the clients. `.ci/dependents` also builds this file
//! alone, with the default features of the newest rustls.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tikv_mock::server::GrpcCluster;

/// Writes with the native client and reads with the layer, each over its own connections.
async fn use_both_clients(pd: &str, directory: &Path, key: &str) {
    let (ca, private) = (directory.join("cert.pem"), directory.join("key.pem"));
    let config = tikv::Config::default().with_tls(tikv::Tls::ca_file(&ca));
    let native = config.connect_raw(pd).await.unwrap();
    native.put(key, "v").await.unwrap();

    let config = tikv_client::Config::default().with_security(&ca, &ca, private);
    let config = config.with_timeout(Duration::from_secs(30));
    let layer = tikv_client::RawClient::new_with_config(vec![pd], config);
    let value = layer.await.unwrap().get(key.to_owned()).await;
    assert_eq!(value.unwrap(), Some(b"v".to_vec()));
}

/// Sends a request to PD's HTTP API with the provider that the features of rustls select.
fn use_own_rustls(pd: &str, directory: &Path) {
    let mut roots = RootCertStore::empty();
    let ca = CertificateDer::from_pem_file(directory.join("cert.pem"));
    roots.add(ca.unwrap()).unwrap();
    #[allow(deprecated, reason = "applications call it, also on the newest rustls")]
    let builder = ClientConfig::builder();
    let config = builder.with_root_certificates(roots).with_no_client_auth();
    let connection = ClientConnection::new(config.into(), "localhost".try_into().unwrap());
    let socket = TcpStream::connect(pd).unwrap();
    let limit = Duration::from_secs(30);
    socket.set_read_timeout(Some(limit)).unwrap();
    let mut stream = StreamOwned::new(connection.unwrap(), socket);
    let request = b"GET /pd/api/v1/version HTTP/1.1\r\nhost: localhost\r\n\r\n";
    stream.write_all(request).unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
}

/// No other test of this program may install a provider.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_clients_work_before_and_after_the_application_uses_rustls() {
    let directory = std::env::temp_dir().join(format!("tikv-own-rustls-{}", std::process::id()));
    let cluster = GrpcCluster::builder().tls(&directory).start().await;
    let cluster = cluster.unwrap();
    let pd = cluster.pd_address().to_string();

    use_both_clients(&pd, &directory, "before").await;
    assert!(CryptoProvider::get_default().is_none());
    tokio::task::block_in_place(|| use_own_rustls(&pd, &directory));
    assert!(CryptoProvider::get_default().is_some());
    use_both_clients(&pd, &directory, "after").await;
    std::fs::remove_dir_all(&directory).unwrap();
}
