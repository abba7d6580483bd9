//! Reads or creates the certificate of the servers.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rcgen::{CertificateParams, CertifiedKey, KeyPair};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig, crypto};

/// The file of the certificate. Clients must trust it.
const CERTIFICATE: &str = "cert.pem";
/// The file of its private key.
const PRIVATE_KEY: &str = "key.pem";
/// The authority of the certificates of clients. Without this file, clients need none.
const CLIENT_CA: &str = "client-ca.pem";
/// The names in a created certificate.
const NAMES: [&str; 2] = ["localhost", "127.0.0.1"];

/// Accepts TLS connections.
#[derive(Clone)]
pub(super) struct Tls(pub(super) TlsAcceptor);

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tls")
    }
}

/// Accepts TLS connections with the certificate in a directory. If there is none, creates a
/// self-signed one.
pub(super) fn acceptor(directory: &Path) -> io::Result<Tls> {
    let (certificate, key) = (directory.join(CERTIFICATE), directory.join(PRIVATE_KEY));
    if !certificate.exists() && !key.exists() {
        std::fs::create_dir_all(directory)?;
        let made = self_signed().map_err(io::Error::other)?;
        std::fs::write(&certificate, made.cert.pem())?;
        std::fs::write(&key, made.signing_key.serialize_pem())?;
    }
    let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_file_iter(&certificate)
        .and_then(Iterator::collect)
        .map_err(|error| invalid(&certificate, error))?;
    let key = PrivateKeyDer::from_pem_file(&key).map_err(|error| invalid(&key, error))?;
    let provider = Arc::new(crypto::ring::default_provider());
    let client_ca = directory.join(CLIENT_CA);
    let clients = if client_ca.exists() {
        let authority = CertificateDer::from_pem_file(&client_ca)
            .map_err(|error| invalid(&client_ca, error))?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates([authority]);
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        verifier
            .build()
            .map_err(|error| invalid(&client_ca, error))?
    } else {
        WebPkiClientVerifier::no_client_auth()
    };
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, key)
        .map_err(|error| invalid(&certificate, error))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Tls(TlsAcceptor::from(Arc::new(config))))
}

fn self_signed() -> Result<CertifiedKey<KeyPair>, rcgen::Error> {
    let params = CertificateParams::new(NAMES.map(str::to_owned))?;
    let signing_key = KeyPair::generate()?;
    let cert = params.self_signed(&signing_key)?;
    Ok(CertifiedKey { cert, signing_key })
}

fn invalid(file: &Path, error: impl std::fmt::Display) -> io::Error {
    let message = format!("{}: {error}", file.display());
    io::Error::new(io::ErrorKind::InvalidData, message)
}
