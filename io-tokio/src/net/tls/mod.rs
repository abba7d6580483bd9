//! The TLS options: trusted authorities and the client certificate.

#[cfg(feature = "tls-no-provider")]
mod file;
#[cfg(feature = "tls-no-provider")]
mod handshake;
#[cfg(feature = "tls-no-provider")]
mod load;

use std::fmt;
#[cfg(not(feature = "tls-no-provider"))]
use std::io;
use std::path::{Path, PathBuf};

#[cfg(not(feature = "tls-no-provider"))]
use super::connector::BoxStream;

/// The TLS options: the trusted certificate authorities and the client certificate, all in PEM.
/// (client-go: `Security`)
///
/// Files are read again for each new connection, so certificates can be renewed while the client
/// runs. A file may have up to 16 MiB, with comments and other sections. All certificates of a
/// bundle are used, and a damaged one is an error that gives its line. If an intact certificate
/// can't be an authority, it is skipped, and the error for a server with an unknown issuer names
/// it. The client's certificate comes first, before its issuers. If there are several keys, the key
/// that fits the client's certificate is used.
///
/// A file may be a pipe, such as a FIFO or `/dev/stdin`. The process keeps its contents for all
/// clients and for all options that name it, until a FIFO is written again. The first read blocks
/// for at most 0.2 s. If the pipe takes longer, connecting waits for it until its timeout, and only
/// then are the contents checked. **A piped private key thus stays in memory after its clients are
/// dropped.** To avoid that, read the pipe yourself and pass its bytes.
///
/// The client uses the default `CryptoProvider` of rustls if the process has one. Otherwise it uses
/// **this project's own provider** over ring. Fixes to the providers of rustls do not reach this
/// provider. The client installs no provider, and enables none in the application's rustls. To use
/// a stock provider, enable its feature of `rustls`, and call for example
/// `rustls::crypto::ring::default_provider().install_default()` before you connect.
///
/// A server's certificate must be of X.509 version 3, must not have `CA:TRUE`, and needs its host
/// as a subject alternative name. The client's key must not be encrypted. With ring, the key must
/// be RSA (2048, 3072 or 4096 bits), ECDSA (P-256 or P-384) or Ed25519.
///
/// ```
/// use tikv::{Config, Tls};
///
/// let tls = Tls::ca_file("/etc/tikv/ca.pem")
///     .identity_files("/etc/tikv/client.pem", "/etc/tikv/client-key.pem");
/// let config = Config::default().with_tls(tls);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Deserialize),
    serde(try_from = "Files")
)]
#[doc(alias = "Security")]
pub struct Tls {
    ca: Pem,
    identity: Option<ClientIdentity>,
    server_name: Option<String>,
}

/// The client's certificate, followed by its issuers, and its private key.
#[derive(Clone, PartialEq, Eq)]
struct ClientIdentity {
    chain: Pem,
    key: Pem,
}

#[derive(Clone, PartialEq, Eq)]
enum Pem {
    Bytes(Vec<u8>),
    File(PemFile),
}

#[derive(Clone)]
struct PemFile {
    path: PathBuf,
    #[cfg(feature = "tls-no-provider")]
    pipe: file::KeptPipe,
}

impl PartialEq for PemFile {
    fn eq(&self, other: &Self) -> bool {
        self.path == other.path
    }
}

impl Eq for PemFile {}

impl Pem {
    fn file(path: impl Into<PathBuf>) -> Self {
        Pem::File(PemFile {
            path: path.into(),
            #[cfg(feature = "tls-no-provider")]
            pipe: Default::default(),
        })
    }
}

/// Whether a supposed path is probably the contents of a file: PEM, its Base64 encoding, or its
/// body alone.
fn is_contents(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/= ".contains(c);
    let is_pem = text.contains("-----") || text.trim_end().contains('\n');
    // In Base64, `-----` begins with `LS0tLS`, and any DER sequence begins with `M`.
    let is_encoded_pem = text.starts_with("LS0tLS");
    let is_body = text.starts_with('M') && text.len() >= 64 && text.chars().all(is_base64);
    is_pem || is_encoded_pem || is_body
}

impl Tls {
    fn new(ca: Pem) -> Self {
        Tls {
            ca,
            identity: None,
            server_name: None,
        }
    }

    /// Trusts servers whose certificate was signed by one of the authorities in this file.
    pub fn ca_file(path: impl Into<PathBuf>) -> Self {
        Tls::new(Pem::file(path))
    }

    /// Trusts servers whose certificate was signed by one of these authorities.
    pub fn ca_pem(pem: impl Into<Vec<u8>>) -> Self {
        Tls::new(Pem::Bytes(pem.into()))
    }

    /// Presents the client certificate in this file to servers that request one.
    #[must_use]
    pub fn identity_files(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.identity = Some(ClientIdentity {
            chain: Pem::file(certificate),
            key: Pem::file(key),
        });
        self
    }

    /// Presents this client certificate to servers that request one.
    #[must_use]
    pub fn identity_pem(
        mut self,
        certificate: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Self {
        self.identity = Some(ClientIdentity {
            chain: Pem::Bytes(certificate.into()),
            key: Pem::Bytes(key.into()),
        });
        self
    }

    /// Expects this name in the certificate of every server, instead of the host in its address.
    #[must_use]
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    #[cfg(not(feature = "tls-no-provider"))]
    pub(crate) fn check(&self) -> Result<(), String> {
        Err("TLS needs the feature `tls`, which is not enabled".into())
    }

    #[cfg(not(feature = "tls-no-provider"))]
    pub(crate) async fn connect(
        &self,
        _: &str,
        _: HttpVersion,
        stream: BoxStream,
    ) -> io::Result<BoxStream> {
        self.check().map(|()| stream).map_err(io::Error::other)
    }
}

/// The protocol that runs on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HttpVersion {
    One,
    Two,
}

/// The reason that a handshake cannot succeed with the present options and certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "tls-no-provider"), expect(dead_code))]
pub(crate) enum Rejection {
    NotTls,
    ServerName,
    ServerIssuer,
    ServerExpired,
    /// The server's certificate breaks a rule of rustls, which other clients may not have.
    ServerCertificate,
    /// A key or a signature of the server's chain is of a kind that the provider lacks.
    ServerAlgorithm,
    /// The server has ended the handshake without naming a certificate.
    Handshake,
    ClientCertificate,
}

#[cfg(not(feature = "tls-no-provider"))]
impl Rejection {
    pub(crate) fn of(_: &io::Error) -> Option<Self> {
        None
    }
}

impl fmt::Debug for ClientIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&(&self.chain, &self.key), f)
    }
}

impl fmt::Debug for Pem {
    /// Omits the private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Pem::Bytes(bytes) => write!(f, "{} bytes", bytes.len()),
            Pem::File(file) if is_contents(&file.path) => f.write_str("not shown"),
            Pem::File(file) => write!(f, "{}", file.path.display()),
        }
    }
}

/// The form of [`Tls`] in a configuration file: paths.
#[cfg(feature = "serde")]
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Files {
    ca: PathBuf,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    server_name: Option<String>,
}

#[cfg(feature = "serde")]
impl TryFrom<Files> for Tls {
    type Error = &'static str;

    fn try_from(files: Files) -> Result<Self, &'static str> {
        let identity = match (files.cert, files.key) {
            (Some(cert), Some(key)) => Some(ClientIdentity {
                chain: Pem::file(cert),
                key: Pem::file(key),
            }),
            (None, None) => None,
            _ => return Err("set both `cert` and `key`, or neither"),
        };
        Ok(Tls {
            identity,
            server_name: files.server_name,
            ..Tls::ca_file(files.ca)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_omits_the_private_key() {
        let tls = Tls::ca_pem("ca").identity_pem("certificate", "secret");
        assert!(!format!("{tls:?}").contains("secret"));
    }

    #[cfg(feature = "tls")]
    #[test]
    fn an_error_says_what_is_wrong() {
        for (tls, part) in [
            (Tls::ca_pem("/etc/ca.pem"), "`Tls::ca_file`"),
            (
                Tls::ca_pem("-----BEGIN PUBLIC KEY-----\nAAAA\n-----END PUBLIC KEY-----\n"),
                "has no certificate",
            ),
            (
                Tls::ca_file("/nowhere/ca.pem"),
                "can't read /nowhere/ca.pem",
            ),
        ] {
            let error = tls.check().unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }
}
