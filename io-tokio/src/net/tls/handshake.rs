//! The TLS handshake on rustls, and its errors.

use std::sync::Arc;
use std::{fmt, io};

use tikv_tls::pem::Skipped;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

use super::load::{LoadedTls, Role};
use super::{HttpVersion, Rejection, Tls};
use crate::net::connector::BoxStream;

const ALPN_HTTP2: &[u8] = b"h2";

impl Tls {
    /// Validates the PEM files and the server name, and returns the first error. If a file is a
    /// pipe that is still being read, [`connect`](Self::connect) validates the files instead.
    pub(crate) fn check(&self) -> Result<(), String> {
        if !self.awaits_pipe() {
            self.load()?;
        }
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
        // An error may be temporary: a file is being replaced, or a pipe has not ended yet.
        let LoadedTls {
            mut config,
            skipped,
        } = self.load().map_err(io::Error::other)?;
        // Without ALPN, a server speaks HTTP/1.1.
        let alpn = (version == HttpVersion::Two).then_some(ALPN_HTTP2);
        config.alpn_protocols.extend(alpn.map(Vec::from));

        let name = self.server_name.as_deref().unwrap_or(host).to_owned();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::new(config));
        let stream = connector.connect(name, stream).await;
        let stream = stream.map_err(|error| self.with_skipped(error, skipped))?;

        let (_, session) = stream.get_ref();
        if session.alpn_protocol() != alpn {
            return Err(io::Error::other("the server did not negotiate HTTP/2"));
        }
        Ok(Box::new(stream))
    }

    /// Adds the certificates that were skipped to an error that one of them may have caused.
    fn with_skipped(&self, error: io::Error, skipped: Vec<Skipped>) -> io::Error {
        match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            // An authority with the same name and another key gives a bad signature.
            Some(Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            )) if !skipped.is_empty() => {
                let ca = self.ca.name(Role::Ca);
                io::Error::new(error.kind(), SkippedIssuer { error, ca, skipped })
            }
            _ => error,
        }
    }
}

/// The server's issuer is not trusted, and may be among the certificates that were skipped.
#[derive(Debug)]
struct SkippedIssuer {
    error: io::Error,
    ca: String,
    skipped: Vec<Skipped>,
}

impl fmt::Display for SkippedIssuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SHOWN_MAX: usize = 3;
        let error = &self.error;
        let ca = &self.ca;
        let count = self.skipped.len();
        write!(
            f,
            "{error}; {count} of the certificates in {ca} can't be used"
        )?;
        let mut shown = self.skipped.iter().take(SHOWN_MAX);
        shown.try_for_each(|skipped| write!(f, "; {skipped}"))
    }
}

impl std::error::Error for SkippedIssuer {}

impl Rejection {
    pub(crate) fn of(error: &io::Error) -> Option<Self> {
        use AlertDescription as Alert;
        use CertificateError as Certificate;

        let cause = error.get_ref()?;
        if cause.is::<SkippedIssuer>() {
            return Some(Rejection::ServerIssuer);
        }
        Some(match cause.downcast_ref()? {
            Error::InvalidMessage(InvalidMessage::InvalidContentType) => Rejection::NotTls,
            // This is temporary if the certificate was just issued and the local clock is behind.
            Error::InvalidCertificate(
                Certificate::NotValidYet | Certificate::NotValidYetContext { .. },
            ) => return None,
            Error::InvalidCertificate(
                Certificate::NotValidForName | Certificate::NotValidForNameContext { .. },
            ) => Rejection::ServerName,
            Error::InvalidCertificate(Certificate::UnknownIssuer | Certificate::BadSignature) => {
                Rejection::ServerIssuer
            }
            Error::InvalidCertificate(
                Certificate::Expired | Certificate::ExpiredContext { .. },
            ) => Rejection::ServerExpired,
            // By name, because the supported versions of rustls have different variants for it.
            Error::InvalidCertificate(cause) if format!("{cause:?}").contains("Algorithm") => {
                Rejection::ServerAlgorithm
            }
            Error::AlertReceived(Alert::HandshakeFailure) => Rejection::Handshake,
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
