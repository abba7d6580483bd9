//! The TLS handshake on rustls, and its errors.

use std::io;
use std::sync::Arc;

use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, Error, InvalidMessage, RootCertStore,
};

use super::{HttpVersion, Pem, Rejection, Role, Tls};
use crate::net::connector::BoxStream;

const ALPN_HTTP2: &[u8] = b"h2";

impl Tls {
    /// Reads all files, and names the first part that is wrong.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.load()?;
        match self.server_name.as_deref().map(ServerName::try_from) {
            Some(Err(_)) => Err("`server_name` must be a host, without a scheme or port".into()),
            _ => Ok(()),
        }
    }

    /// Runs the handshake with `host`.
    pub(crate) async fn connect(
        &self,
        host: &str,
        version: HttpVersion,
        stream: BoxStream,
    ) -> io::Result<BoxStream> {
        // It was possible when the client was made, so after an error a file is being replaced.
        let mut config = self.load().map_err(io::Error::other)?;
        // Without ALPN, a server speaks HTTP/1.1.
        let alpn = (version == HttpVersion::Two).then_some(ALPN_HTTP2);
        config.alpn_protocols.extend(alpn.map(Vec::from));
        let name = self.server_name.as_deref().unwrap_or(host).to_owned();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::new(config));
        let stream = connector.connect(name, stream).await?;
        if stream.get_ref().1.alpn_protocol() != alpn {
            return Err(io::Error::other("the server did not negotiate HTTP/2"));
        }
        Ok(Box::new(stream))
    }

    fn load(&self) -> Result<ClientConfig, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.ca.certificates(Role::Ca)?);
        if roots.is_empty() {
            let ca = self.ca.name(Role::Ca);
            return Err(format!("{ca} has no valid certificate"));
        }
        let provider = CryptoProvider::get_default().cloned();
        // Later versions of rustls prefer a provider that needs a larger C build.
        #[allow(deprecated)]
        let provider = provider.unwrap_or_else(|| Arc::new(ring::default_provider()));
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots);
        Ok(match &self.identity {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain = certificate.certificates(Role::Certificate)?;
                let der = PrivateKeyDer::from_pem_slice(&key.read(Role::Key)?);
                let der = der.map_err(|_| key.incomplete(Role::Key))?;
                let config = builder.with_client_auth_cert(chain, der);
                config.map_err(|error| identity_error(&error, certificate, key))?
            }
        })
    }
}

impl Pem {
    fn certificates(&self, role: Role) -> Result<Vec<CertificateDer<'static>>, String> {
        let pem = self.read(role)?;
        let certificates: Result<_, _> = CertificateDer::pem_slice_iter(&pem).collect();
        certificates.map_err(|_| self.incomplete(role))
    }

    /// The parser's own error may quote a line of a key.
    fn incomplete(&self, role: Role) -> String {
        let name = self.name(role);
        format!("{name} is not valid PEM; check that it is complete")
    }
}

/// rustls names no file, and calls the client's own certificate that of a peer.
fn identity_error(error: &Error, certificate: &Pem, key: &Pem) -> String {
    let (name, key) = (certificate.name(Role::Certificate), key.name(Role::Key));
    match error {
        Error::InvalidCertificate(cause) => format!(
            "{name} is not valid ({cause}); it must be of X.509 version 3, which `openssl x509 -req` makes with `-extfile`"
        ),
        Error::InconsistentKeys(_) => {
            format!(
                "the keys differ; check that {key} belongs to the certificate ({certificate:?})"
            )
        }
        _ => format!(
            "{key} can't be used ({error}); check that it is complete, that it belongs to the certificate \
             ({certificate:?}), and that it is RSA, ECDSA with P-256 or P-384, or Ed25519"
        ),
    }
}

impl Rejection {
    pub(crate) fn of(error: &io::Error) -> Option<Self> {
        use AlertDescription as Alert;
        use CertificateError as Certificate;

        Some(match error.get_ref()?.downcast_ref()? {
            Error::InvalidMessage(InvalidMessage::InvalidContentType) => Rejection::NotTls,
            // A certificate that was just issued, and a clock that is behind.
            Error::InvalidCertificate(
                Certificate::NotValidYet | Certificate::NotValidYetContext { .. },
            ) => return None,
            Error::InvalidCertificate(
                Certificate::NotValidForName | Certificate::NotValidForNameContext { .. },
            ) => Rejection::ServerName,
            Error::InvalidCertificate(_) => Rejection::ServerCertificate,
            Error::AlertReceived(
                Alert::BadCertificate
                | Alert::CertificateExpired
                | Alert::CertificateRequired
                | Alert::CertificateRevoked
                | Alert::CertificateUnknown
                | Alert::UnknownCA
                | Alert::UnsupportedCertificate,
            ) => Rejection::ClientCertificate,
            _ => return None,
        })
    }
}
