//! Reads or creates the certificate of the servers.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rcgen::{CertificateParams, CertifiedKey, KeyPair};
use tikv_tls::pem::{self, IdentityProblem, Peer};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::sign::SingleCertAndKey;

/// The file of the certificate. Clients must trust it.
const CERTIFICATE: &str = "cert.pem";
/// The file of its private key.
const PRIVATE_KEY: &str = "key.pem";
/// The authorities of the certificates of clients. Without this file, clients need none.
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
    let read = |file: &Path| pem::read_file(file).map_err(|error| invalid(file, error));
    let provider = Arc::new(tikv_tls::provider::ring());
    let identity = pem::identity(&read(&certificate)?, &read(&key)?, &provider);
    let identity = identity.map_err(|problem| match problem {
        IdentityProblem::Chain(problem) => invalid(&certificate, problem),
        IdentityProblem::Key(problem) => invalid(&key, problem),
    })?;
    let client_ca = directory.join(CLIENT_CA);
    let clients = if client_ca.exists() {
        let roots = pem::authorities(&read(&client_ca)?, Peer::Client)
            .map_err(|problem| invalid(&client_ca, problem))?
            .roots;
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
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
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
