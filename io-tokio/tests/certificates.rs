//! Verification of server and client certificates that a private authority has issued.

use std::path::PathBuf;

use crate::common::feed::next_keys;
use crate::common::simulated::*;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::{TempDir, tempdir};
use tikv::Tls;
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tokio::time::Instant;

type Authority = CertifiedIssuer<'static, KeyPair>;
/// A certificate and its key, in PEM.
type Identity = (String, String);

fn authority_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn authority(name: &str) -> Authority {
    CertifiedIssuer::self_signed(authority_params(name), KeyPair::generate().unwrap()).unwrap()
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

fn save(directory: &TempDir, name: &str, pem: &str) -> PathBuf {
    let path = directory.path().join(name);
    std::fs::write(&path, pem).unwrap();
    path
}

async fn start(network: &Network, client_ca: &str, server: &Identity) -> GrpcCluster {
    let directory = tempdir().unwrap();
    save(&directory, "cert.pem", &server.0);
    save(&directory, "key.pem", &server.1);
    save(&directory, "client-ca.pem", client_ca);
    let builder = GrpcCluster::builder()
        .network(network)
        .tls(directory.path());
    builder.start().await.unwrap()
}

/// Writes a key to a cluster that has the identity `server`. Both sides trust `ca`.
async fn write(ca: &str, server: Identity, client: Option<Identity>) -> tikv::Result<()> {
    let network = Network::new();
    let cluster = start(&network, ca, &server).await;
    let mut tls = Tls::ca_pem(ca).server_name("tikv");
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
async fn a_change_feed_uses_the_certificates() {
    let (ca, network) = (authority("ours"), Network::new());
    let cluster = start(&network, &ca.pem(), &issue(&ca, "tikv", 4000)).await;
    let (certificate, key) = issue(&ca, "client", 4000);
    let tls = Tls::ca_pem(ca.pem()).server_name("tikv");
    let config = config_on(&network).with_tls(tls.identity_pem(certificate, key));
    let client = config.connect(cluster.pd_endpoints()).await.unwrap();
    let mut feed = client.watch("a".."c").await.unwrap();
    client.put("b", "v").await.unwrap();
    assert_eq!(next_keys(&mut feed).await, ["b"]);
}

#[tokio::test(start_paused = true)]
async fn both_sides_need_a_valid_certificate_of_the_authority() {
    let (ca, other) = (authority("ours"), authority("other"));
    let valid = || issue(&ca, "tikv", 4000);
    write(&ca.pem(), valid(), Some(valid())).await.unwrap();

    let rejection = async |server, client| {
        let began = Instant::now();
        let error = write(&ca.pem(), server, client).await.unwrap_err();
        // The TCP and TLS handshakes, and the server's check of the client certificate.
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

/// Concatenates files in the form that a Windows editor saves, without a final line break.
fn joined(files: &[&str]) -> String {
    let saved = |pem: &&str| format!("\u{feff}{}", pem.trim_end().replace('\n', "\r\n"));
    files.iter().map(saved).collect()
}

fn without_third_line(pem: &str) -> String {
    let line = pem.split_inclusive('\n').nth(2).unwrap();
    pem.replace(line, "")
}

#[tokio::test(start_paused = true)]
async fn both_sides_use_every_authority_issuer_and_key_of_a_bundle() {
    let (old, new) = (authority("old"), authority("new"));
    let key = KeyPair::generate().unwrap();
    let issuer = CertifiedIssuer::signed_by(authority_params("issuer"), key, &new).unwrap();
    let identity = || {
        let (own, former) = (issue(&issuer, "tikv", 4000), issue(&old, "tikv", 2000));
        let chain = joined(&[&own.0, &issuer.pem()]);
        (chain, joined(&[&former.1, &own.1]))
    };
    let ca = joined(&[&old.pem(), &new.pem()]);
    write(&ca, identity(), Some(identity())).await.unwrap();
}

#[test]
fn a_refusal_names_the_file_and_the_certificate() {
    let (ca, directory) = (authority("ours"), tempdir().unwrap());
    let (own, key) = issue(&ca, "app", 4000);
    let (ca, key) = (ca.pem(), save(&directory, "key.pem", &key));
    let line = own.lines().count() + 1;
    let damaged = save(
        &directory,
        "damaged.pem",
        &(own.clone() + &without_third_line(&ca)),
    );
    let is_damaged = format!("damaged.pem) is not valid PEM: certificate 2 at line {line} ");
    let reversed = save(&directory, "reversed.pem", &(ca.clone() + &own));
    let large = save(&directory, "large.pem", &ca);
    let file = std::fs::File::options().write(true).open(&large);
    file.unwrap().set_len(64 << 20).unwrap();
    let with_chain = |chain| Tls::ca_pem(&*ca).identity_files(chain, &key);
    for (tls, part) in [
        (Tls::ca_file(&damaged), &*is_damaged),
        (with_chain(&damaged), &is_damaged),
        (with_chain(&reversed), "the key belongs to certificate 2"),
        (Tls::ca_file(&large), "large.pem: the limit"),
        (with_chain(&large), "large.pem: the limit"),
    ] {
        let error = tikv::Config::default().with_tls(tls).validate();
        let error = error.unwrap_err().to_string();
        assert!(error.contains(part), "{part}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_authority_that_was_skipped_is_named_only_if_it_may_be_missing() {
    let mut params = authority_params("unusual");
    // rustls refuses an extension that is repeated.
    let constraints = rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 19], vec![0x30, 0]);
    params.custom_extensions.push(constraints);
    let unusual = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let usual = authority("usual");
    let (ca, valid) = (unusual.pem() + &usual.pem(), || issue(&usual, "tikv", 4000));
    write(&ca, valid(), Some(valid())).await.unwrap();

    for (server, is_named) in [
        (issue(&unusual, "tikv", 4000), true),
        (issue(&usual, "tikv", 2000), false),
    ] {
        let error = write(&ca, server, Some(valid())).await.unwrap_err();
        let error = error.to_string();
        assert!(error.contains("certificate was rejected"), "{error}");
        let named = "certificate 1 at line 1 can't be an authority";
        assert_eq!(error.contains(named), is_named, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_bundle_that_is_damaged_during_a_renewal_is_named_until_it_is_repaired() {
    let (network, directory) = (Network::new(), tempdir().unwrap());
    let (ca, next) = (authority("ours"), authority("next"));
    let identity = issue(&ca, "tikv", 4000);
    let cluster = start(&network, &ca.pem(), &identity).await;
    let tls = Tls::ca_file(save(&directory, "ca.pem", &ca.pem())).server_name("tikv");
    let config = config_on(&network).with_tls(tls.identity_pem(identity.0, identity.1));
    let raw = config.connect_raw(cluster.pd_endpoints()).await.unwrap();
    let raw = raw.with_timeout(std::time::Duration::from_secs(5));
    // Each of these requests has a connection of its own.
    let version = async || {
        let request = tikv::HttpRequest::get("/pd/api/v1/version");
        raw.pd().http(request).await
    };

    save(
        &directory,
        "ca.pem",
        &(next.pem() + &without_third_line(&ca.pem())),
    );
    let error = version().await.unwrap_err().to_string();
    assert!(error.contains("certificate 2 at line"), "{error}");
    save(&directory, "ca.pem", &joined(&[&next.pem(), &ca.pem()]));
    version().await.unwrap();
}

#[cfg(unix)]
fn make_fifo(path: &std::path::Path) {
    let made = std::process::Command::new("mkfifo").arg(path).status();
    assert!(made.unwrap().success());
}

/// The runtime has one thread, which also writes the FIFO.
#[cfg(unix)]
#[tokio::test]
async fn a_pipe_is_read_once_for_all_clients_and_connections() {
    let (network, directory) = (Network::new(), tempdir().unwrap());
    let ca = authority("ours");
    let identity = issue(&ca, "tikv", 4000);
    let cluster = start(&network, &ca.pem(), &identity).await;
    let path = directory.path().join("pipe");
    make_fifo(&path);
    let connect = async || {
        let tls = Tls::ca_file(&path).identity_files(&path, &path);
        let config = config_on(&network).with_tls(tls.server_name("tikv"));
        config.connect_raw(cluster.pd_endpoints()).await.unwrap()
    };
    let bundle = identity.0.clone() + &identity.1 + &ca.pem();
    let write = async { std::fs::write(&path, bundle).unwrap() };
    let (first, ()) = tokio::join!(biased; connect(), write);
    let second = connect().await;
    std::fs::remove_file(&path).unwrap();
    let third = connect().await;
    save(&directory, "pipe", "another file");
    for raw in [first, second, third] {
        // This request has a connection of its own.
        let request = tikv::HttpRequest::get("/pd/api/v1/version");
        raw.pd().http(request).await.unwrap();
    }
    // A program may connect again after it has dropped all its clients.
    std::fs::remove_file(&path).unwrap();
    connect().await;
}

#[cfg(unix)]
#[tokio::test]
async fn a_fifo_that_is_written_again_renews_its_contents() {
    let directory = tempdir().unwrap();
    let path = directory.path().join("pipe");
    make_fifo(&path);
    let config = tikv::Config::default().with_tls(Tls::ca_file(&path));
    for (contents, is_valid) in [("junk".into(), false), (authority("ours").pem(), true)] {
        let path = path.clone();
        std::thread::spawn(move || std::fs::write(path, contents));
        let is_used = || config.validate().is_ok() == is_valid;
        crate::common::eventually("the contents are used", is_used).await;
    }
}

/// File systems such as ext4 reuse an inode at once, and with musl a file has no creation time.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_new_fifo_does_not_get_the_contents_of_a_removed_one() {
    let directory = tempdir().unwrap();
    let contents = [("junk".into(), false), (authority("ours").pem(), true)];
    for (index, (contents, is_valid)) in contents.into_iter().cycle().take(24).enumerate() {
        // Two of three FIFOs also have the path of the one before.
        let path = directory.path().join(format!("pipe{}", index / 3));
        make_fifo(&path);
        let writer = std::thread::spawn({
            let path = path.clone();
            move || std::fs::write(path, contents)
        });
        let config = tikv::Config::default().with_tls(Tls::ca_file(&path));
        if is_valid {
            config.validate().unwrap();
        }
        let is_used = || config.validate().is_ok() == is_valid && writer.is_finished();
        crate::common::eventually("the contents are used", is_used).await;
        std::fs::remove_file(&path).unwrap();
    }
}

/// A FIFO that has been read gets a thread that waits for a renewal. That thread may start only
/// after the path has been given to another FIFO.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_replaced_fifo_does_not_take_the_contents_of_the_next_one() {
    let directory = tempdir().unwrap();
    let path = directory.path().join("pipe");
    // They are made in advance, so that no time passes between a read and the replacement.
    let fifos: Vec<_> = (0..24)
        .map(|index| path.with_extension(index.to_string()))
        .inspect(|fifo| make_fifo(fifo))
        .collect();
    for fifo in fifos {
        std::fs::rename(fifo, &path).unwrap();
        let config = tikv::Config::default().with_tls(Tls::ca_file(&path));
        let path = path.clone();
        std::thread::spawn(move || std::fs::write(path, "junk"));
        crate::common::eventually("the FIFO is read", || config.validate().is_err()).await;
        let error = config.validate().unwrap_err().to_string();
        assert!(error.contains("not in PEM"), "{error}");
    }
}

/// The servers' guide makes such certificates for clients, and real servers accept them.
const VERSION_1: &str = include_str!("data/version_1.pem");

fn issue_with(by: &Authority, change: fn(&mut CertificateParams)) -> Identity {
    let mut params = CertificateParams::new(["tikv".to_owned()]).unwrap();
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, by).unwrap();
    (certificate.pem(), key.serialize_pem())
}

fn add_critical_extension(params: &mut CertificateParams) {
    let mut extension = rcgen::CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
}

#[test]
fn a_client_certificate_that_rustls_cannot_parse_is_only_compared_with_its_key() {
    let ca = authority("ours");
    let (other, other_key) = issue(&ca, "other", 4000);
    let validate = |chain: &str, keys: &str| {
        let tls = Tls::ca_pem(ca.pem()).identity_pem(chain, keys);
        let checked = tikv::Config::default().with_tls(tls).validate();
        checked.map_err(|error| error.to_string())
    };
    for (own, key) in [
        (VERSION_1.into(), VERSION_1.into()),
        issue_with(&ca, add_critical_extension),
    ] {
        validate(&own, &key).unwrap();
        validate(&own, &(other_key.clone() + &key)).unwrap();
        let error = validate(&own, &other_key).unwrap_err();
        assert!(error.contains("the keys differ"), "{error}");
        let error = validate(&(other.clone() + &own), &key).unwrap_err();
        assert!(error.contains("belongs to certificate 2"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_invalid_server_certificate_is_not_blamed_on_its_trusted_authority() {
    let ca = authority("ours");
    let as_authority = issue_with(&ca, |it| {
        it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    });
    let for_clients = issue_with(&ca, |it| {
        it.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    });
    for (server, advice) in [
        (as_authority, "CA:FALSE"),
        (for_clients, "serverAuth"),
        (issue_with(&ca, add_critical_extension), "critical"),
        ((VERSION_1.into(), VERSION_1.into()), "version 3"),
        (issue(&ca, "tikv", 2000), "renew"),
    ] {
        let error = write(&ca.pem(), server, None).await.unwrap_err();
        let error = error.to_string();
        assert!(error.contains(advice), "{error}");
        assert!(!error.contains("against the CA"), "{error}");
    }
}
