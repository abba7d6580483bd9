//! Which certificates of servers and clients are accepted, under a private authority.

use crate::common::simulated::*;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tikv::Tls;
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tokio::time::Instant;

type Authority = CertifiedIssuer<'static, KeyPair>;
/// A certificate and its key, in PEM.
type Identity = (String, String);

fn authority(name: &str) -> Authority {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn issue(by: &Authority, name: &str, until_year: i32) -> Identity {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(until_year, 1, 1);
    let key = KeyPair::generate().unwrap();
    (
        params.signed_by(&key, by).unwrap().pem(),
        key.serialize_pem(),
    )
}

/// Writes a key to a cluster that has the identity `server`. Both sides trust `ca`.
async fn write(ca: &Authority, server: Identity, client: Option<Identity>) -> tikv::Result<()> {
    let directory = std::env::temp_dir().join(format!("tikv-certificates-{}", std::process::id()));
    std::fs::create_dir_all(&directory).unwrap();
    for (file, pem) in [
        ("cert.pem", server.0),
        ("key.pem", server.1),
        ("client-ca.pem", ca.pem()),
    ] {
        std::fs::write(directory.join(file), pem).unwrap();
    }
    let network = Network::new();
    let cluster = GrpcCluster::builder()
        .network(&network)
        .tls(&directory)
        .start()
        .await
        .unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
    let mut tls = Tls::ca_pem(ca.pem()).server_name("tikv");
    if let Some((certificate, key)) = client {
        tls = tls.identity_pem(certificate, key);
    }
    let config = config_on(&network).with_tls(tls);
    let raw = config.connect_raw(cluster.pd_endpoints()).await?;
    let version = tikv::HttpRequest::get("/pd/api/v1/version");
    raw.pd().http(version).await?.error_for_status()?;
    raw.put("k", "v").await
}

#[tokio::test(start_paused = true)]
async fn both_sides_need_a_valid_certificate_of_the_authority() {
    let (ca, other) = (authority("ours"), authority("other"));
    let valid = || issue(&ca, "tikv", 4000);
    write(&ca, valid(), Some(valid())).await.unwrap();

    let rejection = async |server, client| {
        let began = Instant::now();
        let error = write(&ca, server, client).await.unwrap_err();
        // TCP, TLS, and the server's verdict on the client.
        assert!(
            began.elapsed() <= 3 * ROUND_TRIP,
            "{:?}: {error}",
            began.elapsed()
        );
        error
    };
    for (server, reason) in [
        (issue(&ca, "tikv", 2000), "expired"),
        (issue(&ca, "elsewhere", 4000), "not valid for name"),
        (issue(&other, "tikv", 4000), "UnknownIssuer"),
    ] {
        let error = rejection(server, Some(valid())).await;
        assert!(error.to_string().contains(reason), "{error}");
    }
    for client in [
        None,
        Some(issue(&ca, "app", 2000)),
        Some(issue(&other, "app", 4000)),
    ] {
        let error = rejection(valid(), client).await;
        assert!(error.to_string().contains("client certificate"), "{error}");
    }
}
