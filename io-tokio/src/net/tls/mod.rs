//! The TLS options: trusted authorities and the client certificate.

#[cfg(feature = "tls")]
mod handshake;

#[cfg(feature = "tls")]
use std::borrow::Cow;
use std::fmt;
#[cfg(not(feature = "tls"))]
use std::io;
use std::path::{Path, PathBuf};

#[cfg(not(feature = "tls"))]
use super::connector::BoxStream;

/// The TLS options: the trusted certificate authorities and the client certificate, all in PEM.
/// (client-go: `Security`)
///
/// Files are read again for each new connection, so certificates can be renewed while the client
/// runs.
///
/// Certificates must be of X.509 version 3, and a server's needs its host as a subject alternative
/// name. A key is RSA (2048 to 4096 bits), ECDSA (P-256 or P-384) or Ed25519, and not encrypted.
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
pub struct Tls {
    ca: Pem,
    /// A certificate and its key.
    identity: Option<(Pem, Pem)>,
    server_name: Option<String>,
}

#[derive(Clone, PartialEq, Eq)]
enum Pem {
    Bytes(Vec<u8>),
    File(PathBuf),
}

/// The purpose of a file.
#[cfg(feature = "tls")]
#[derive(Clone, Copy)]
enum Role {
    Ca,
    Certificate,
    Key,
}

#[cfg(feature = "tls")]
impl Pem {
    /// Reads the data, and checks that it has a section for its role. An error repeats none of it.
    fn read(&self, role: Role) -> Result<Vec<u8>, String> {
        let refused = |problem: &str| Err(format!("{} {problem}", self.name(role)));
        let pem: Cow<'_, [u8]> = match self {
            Pem::Bytes(bytes) => bytes.into(),
            Pem::File(path) => match std::fs::read(path) {
                Ok(bytes) => bytes.into(),
                Err(_) if is_contents(path) => {
                    return refused(
                        "is given as its contents instead of a path; pass the path of a file, or use `Tls::ca_pem` and \
                         `Tls::identity_pem`",
                    );
                }
                Err(error) => return Err(format!("can't read {}: {error}", path.display())),
            },
        };
        // Editors on Windows add a byte order mark, which would hide the first section.
        let pem = pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem);
        let text = String::from_utf8_lossy(pem);
        let lines = text.split(['\n', '\r']).map(str::trim_end);
        let labels: Vec<&str> = lines
            .filter_map(|line| line.strip_prefix(PEM_BEGIN)?.strip_suffix("-----"))
            .filter(|label| !label.contains("-----"))
            .collect();
        let has_certificate = labels.contains(&"CERTIFICATE");
        let is_key =
            |label: &&str| label.ends_with("PRIVATE KEY") && !label.starts_with("ENCRYPTED");
        let has_key = labels.iter().any(is_key) && !text.contains("Proc-Type: 4,ENCRYPTED");
        match role {
            _ if !text.contains(PEM_BEGIN) => refused(match self {
                Pem::File(_) => "is not in PEM; convert it to text that begins with -----BEGIN",
                Pem::Bytes(_) => {
                    "is not in PEM; pass the contents of the file; `Tls::ca_file` and `Tls::identity_files` take paths"
                }
            }),
            _ if labels.is_empty() => refused(
                "has no -----BEGIN line of its own; keep the line breaks, and remove indentation and quotes",
            ),
            // Otherwise no authority would be trusted, and the error would blame the server's
            // certificate.
            Role::Ca if !has_certificate => {
                refused("has no certificate; pass the CA certificate in PEM format, not a key")
            }
            Role::Certificate if !has_certificate => refused(
                "has no certificate; check that the certificate and the key are not swapped",
            ),
            Role::Key if !has_key && text.contains("ENCRYPTED") => {
                refused("is encrypted; decrypt it, for example with `openssl pkey`")
            }
            Role::Key if !has_key => {
                refused("has no private key; pass the key of the client certificate")
            }
            Role::Ca | Role::Certificate | Role::Key => Ok(pem.to_vec()),
        }
    }

    fn name(&self, role: Role) -> String {
        let role = match role {
            Role::Ca => "the CA file or data",
            Role::Certificate => "the client certificate",
            Role::Key => "the client key",
        };
        format!("{role} ({self:?})")
    }
}

/// Whether a supposed path is probably the contents of a file: PEM, its Base64 encoding, or its
/// body alone.
fn is_contents(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/= ".contains(c);
    // These are the first characters of `-----` and of any DER sequence in Base64.
    let is_encoded = text.starts_with("LS0tLS")
        || text.starts_with('M') && text.len() >= 64 && text.chars().all(is_base64);
    text.contains("-----") || text.trim_end().contains('\n') || is_encoded
}

#[cfg(feature = "tls")]
const PEM_BEGIN: &str = "-----BEGIN ";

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
        Tls::new(Pem::File(path.into()))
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
        self.identity = Some((Pem::File(certificate.into()), Pem::File(key.into())));
        self
    }

    /// Presents this client certificate to servers that request one.
    #[must_use]
    pub fn identity_pem(
        mut self,
        certificate: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Self {
        self.identity = Some((Pem::Bytes(certificate.into()), Pem::Bytes(key.into())));
        self
    }

    /// Expects this name in the certificate of every server, instead of the host in its address.
    #[must_use]
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    #[cfg(not(feature = "tls"))]
    pub(crate) fn check(&self) -> Result<(), String> {
        Err("TLS needs the feature `tls`, which is not enabled".into())
    }

    #[cfg(not(feature = "tls"))]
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
#[cfg_attr(not(feature = "tls"), expect(dead_code))]
pub(crate) enum Rejection {
    NotTls,
    ServerName,
    ServerCertificate,
    ClientCertificate,
}

#[cfg(not(feature = "tls"))]
impl Rejection {
    pub(crate) fn of(_: &io::Error) -> Option<Self> {
        None
    }
}

impl fmt::Debug for Pem {
    /// Omits the private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Pem::Bytes(bytes) => write!(f, "{} bytes", bytes.len()),
            Pem::File(path) if is_contents(path) => f.write_str("not shown"),
            Pem::File(path) => write!(f, "{}", path.display()),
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
            (Some(cert), Some(key)) => Some((Pem::File(cert), Pem::File(key))),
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
    fn no_key_is_shown() {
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
