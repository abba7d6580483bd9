//! Classifies a failed attempt to connect: whether another attempt can help, and what to check.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use tikv_core::driver::TransportError;

use super::connection::NotHttp2;
use crate::net::address::Address;
use crate::net::tls::Rejection;

const OUT_OF_FILES_HINT: &str = "\
    the limit on open files is reached; raise it, as with `ulimit -n`, since a client \
    needs at least one for each store";
const OTHER_PROTOCOL_HINT: &str = "\
    the port does not speak plain gRPC: it may belong to a web server, be a status \
    port, or require TLS";
const CLOSED_IN_TLS_HINT: &str = "\
    the server closed the connection during the TLS handshake; check that TLS is \
    enabled on the server";

/// The step at which connecting failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectStage {
    Stream,
    Tls,
    Http2,
}

impl ConnectStage {
    pub(crate) fn timed_out(self, limit: Duration) -> io::Error {
        let what = match self {
            ConnectStage::Stream => "no connection",
            ConnectStage::Tls => "the connection was accepted, but there was no TLS handshake",
            ConnectStage::Http2 => "the connection was accepted, but the server sent nothing",
        };
        let message = format!("{what} within {limit:?} (grpc.connect_timeout)");
        io::Error::new(ErrorKind::TimedOut, message)
    }
}

/// A failed attempt to connect.
#[derive(Debug)]
pub(crate) struct ConnectFailure {
    pub(crate) error: io::Error,
    pub(crate) stage: ConnectStage,
    /// The address that was used instead of the server's own.
    pub(crate) mapped: Option<Address>,
    /// Whether any connection of the driver has succeeded.
    pub(crate) has_connected: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectVerdict {
    Permanent,
    Temporary,
    /// The server closed the connection without a reason. The core adds what to check if this
    /// persists.
    Closed,
}

/// The classification of a [`ConnectFailure`].
struct ConnectDiagnosis {
    verdict: ConnectVerdict,
    /// The advice for the error message.
    hint: Option<&'static str>,
}

impl ConnectVerdict {
    fn with_hint(self, hint: &'static str) -> ConnectDiagnosis {
        ConnectDiagnosis {
            verdict: self,
            hint: Some(hint),
        }
    }

    fn without_hint(self) -> ConnectDiagnosis {
        ConnectDiagnosis {
            verdict: self,
            hint: None,
        }
    }
}

impl ConnectFailure {
    pub(crate) fn into_error(self, address: &Arc<str>) -> TransportError {
        let ConnectDiagnosis { verdict, hint } = self.classify();
        let mut message = match hint {
            Some(hint) => format!("{hint} ({})", self.error),
            None => self.error.to_string(),
        };
        if let Some(mapped) = &self.mapped {
            message += &format!(" (grpc.address_map replaces the address with {mapped})");
        }
        let address = address.clone();
        let message = message.into();
        match verdict {
            ConnectVerdict::Permanent => TransportError::Address { address, message },
            ConnectVerdict::Temporary => TransportError::Connect { address, message },
            ConnectVerdict::Closed => TransportError::Broken {
                address,
                message,
                sent: false,
            },
        }
    }

    fn classify(&self) -> ConnectDiagnosis {
        if let Some(rejection) = Rejection::of(&self.error) {
            let verdict = self.rejection_verdict(rejection);
            return verdict.with_hint(rejection_hint(rejection));
        }
        if is_out_of_files(&self.error) {
            return ConnectVerdict::Temporary.with_hint(OUT_OF_FILES_HINT);
        }
        if self.error.get_ref().is_some_and(|it| it.is::<NotHttp2>()) {
            return ConnectVerdict::Permanent.with_hint(OTHER_PROTOCOL_HINT);
        }

        let is_closed = matches!(
            self.error.kind(),
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
        );
        match self.stage {
            // The server may only be stopping, so the attempt is worth repeating.
            ConnectStage::Tls if is_closed => {
                ConnectVerdict::Temporary.with_hint(CLOSED_IN_TLS_HINT)
            }
            ConnectStage::Http2 if is_closed => ConnectVerdict::Closed.without_hint(),
            // This includes an unknown host: its DNS name may appear when the server starts.
            _ => ConnectVerdict::Temporary.without_hint(),
        }
    }

    fn rejection_verdict(&self, rejection: Rejection) -> ConnectVerdict {
        match rejection {
            Rejection::NotTls => ConnectVerdict::Permanent,
            Rejection::Handshake => ConnectVerdict::Temporary,
            // Once the certificates have worked, a rejection probably means that they are being
            // renewed.
            _ if self.has_connected => ConnectVerdict::Temporary,
            _ => ConnectVerdict::Permanent,
        }
    }
}

/// The advice for a rejected TLS handshake.
fn rejection_hint(rejection: Rejection) -> &'static str {
    match rejection {
        Rejection::NotTls => "the server does not speak TLS",
        Rejection::ServerName => {
            "the server's certificate needs its host as a subject alternative name, since the \
             common name is ignored; or set `Tls::server_name` to an alternative name that it \
             has"
        }
        Rejection::ServerIssuer => {
            "the server's certificate was rejected; check it against the CA of `Config::tls`, \
             that the server sends its intermediate certificates, and that RSA keys have at \
             least 2048 bits"
        }
        Rejection::ServerExpired => {
            "the server's certificate was rejected; renew it, or check the clock of this \
             machine"
        }
        Rejection::ServerCertificate => {
            "the server's certificate was rejected; it needs X.509 version 3, \
             basicConstraints=CA:FALSE or none, serverAuth if it has an extendedKeyUsage, no \
             unknown critical extension, and issuers with CA:TRUE whose constraints allow it"
        }
        Rejection::ServerAlgorithm => {
            "the server's certificate was rejected; with ring, its chain must use RSA of 2048 \
             to 8192 bits or ECDSA with P-256 or P-384, with SHA-256 or SHA-384, or Ed25519"
        }
        Rejection::Handshake => {
            "the server refused the TLS handshake; it may require a client certificate, or its \
             key may not be RSA, ECDSA with P-256 or P-384, or Ed25519"
        }
        Rejection::ClientCertificate => {
            "the server requires a valid client certificate; check `Tls::identity_files`: it \
             must be unexpired, from the server's CA, have clientAuth if it has an \
             extendedKeyUsage, and match `cert-allowed-cn`"
        }
    }
}

/// Whether the process or the system has no file descriptor left. The standard library has no kind
/// for that, and the layers that add context keep only the text of the system's error.
fn is_out_of_files(error: &io::Error) -> bool {
    // WSAEMFILE; or ENFILE and EMFILE.
    let codes: &[i32] = if cfg!(windows) { &[10_024] } else { &[23, 24] };
    let text = error.to_string();
    codes
        .iter()
        .any(|code| text.contains(&io::Error::from_raw_os_error(*code).to_string()))
}

#[cfg(all(test, feature = "tls"))]
mod tests {
    use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

    use super::ConnectStage::{Http2, Stream, Tls};
    use super::ConnectVerdict::{Closed, Permanent, Temporary};
    use super::*;

    #[test]
    fn a_failure_is_permanent_only_if_a_retry_cannot_succeed() {
        let tls = |error: Error| io::Error::new(ErrorKind::InvalidData, error);
        let certificate = |error: CertificateError| tls(error.into());
        let refused = || tls(Error::AlertReceived(AlertDescription::CertificateRequired));
        let plain = tls(InvalidMessage::InvalidContentType.into());
        let not_listening = ErrorKind::ConnectionRefused.into();
        let wrong_name = certificate(CertificateError::NotValidForName);
        let unknown_issuer = || certificate(CertificateError::UnknownIssuer);
        let not_valid_yet = certificate(CertificateError::NotValidYet);
        for (error, stage, has_connected, expected) in [
            (not_listening, Stream, false, Temporary),
            (ErrorKind::UnexpectedEof.into(), Tls, false, Temporary),
            (ErrorKind::ConnectionReset.into(), Http2, false, Closed),
            (Http2.timed_out(Duration::ZERO), Http2, false, Temporary),
            (io::Error::other(NotHttp2), Http2, true, Permanent),
            (plain, Tls, true, Permanent),
            (wrong_name, Tls, false, Permanent),
            (unknown_issuer(), Tls, false, Permanent),
            (unknown_issuer(), Tls, true, Temporary),
            (not_valid_yet, Tls, false, Temporary),
            (refused(), Http2, false, Permanent),
            (refused(), Http2, true, Temporary),
        ] {
            let failure = ConnectFailure {
                error,
                stage,
                mapped: None,
                has_connected,
            };
            let verdict = failure.classify().verdict;
            assert_eq!(verdict, expected, "{failure:?}");
        }
    }
}
