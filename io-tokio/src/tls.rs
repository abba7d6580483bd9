//! TLS: whom a client trusts, and how it shows who it is.

#[cfg(feature = "tls")]
use std::borrow::Cow;
use std::fmt;
use std::path::PathBuf;

/// TLS: which authorities are trusted, and the certificate of the client. All of it in PEM. (client-go: `Security`)
///
/// Files are read again for each new connection, so certificates can be renewed while the client runs.
///
/// ```
/// use tikv::{Config, Tls};
///
/// let tls = Tls::ca_file("/etc/tikv/ca.pem").identity_files("/etc/tikv/client.pem", "/etc/tikv/client-key.pem");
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

#[cfg(feature = "tls")]
impl Pem {
    fn read(&self) -> Result<Cow<'_, [u8]>, String> {
        let pem: Cow<'_, [u8]> = match self {
            Pem::Bytes(bytes) => bytes.into(),
            Pem::File(path) => std::fs::read(path)
                .map_err(|error| format!("can't read {}: {error}", path.display()))?
                .into(),
        };
        let is_pem = pem.windows(PEM_BEGIN.len()).any(|part| part == PEM_BEGIN);
        match (is_pem, self) {
            (true, _) => Ok(pem),
            (false, Pem::File(path)) => Err(format!("{} is not in PEM", path.display())),
            (false, Pem::Bytes(_)) => Err(
                "a certificate or key is not in PEM; pass the contents of the file; `Tls::ca_file` and \
                 `Tls::identity_files` take paths"
                    .into(),
            ),
        }
    }
}

#[cfg(feature = "tls")]
const PEM_BEGIN: &[u8] = b"-----BEGIN ";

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

    /// Shows the certificate in this file to servers that ask for one.
    #[must_use]
    pub fn identity_files(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.identity = Some((Pem::File(certificate.into()), Pem::File(key.into())));
        self
    }

    /// Shows this certificate to servers that ask for one.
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

    /// Reads all there is, and says what is wrong with it.
    #[cfg(feature = "tls")]
    pub(crate) fn check(&self) -> Result<(), String> {
        let anywhere = tonic::transport::Endpoint::from_static("https://localhost");
        self.secure(anywhere).map(drop)
    }

    #[cfg(not(feature = "tls"))]
    pub(crate) fn check(&self) -> Result<(), String> {
        Err("TLS needs the feature `tls`, which is not enabled".into())
    }

    /// Makes connections to an endpoint secure.
    #[cfg(feature = "tls")]
    pub(crate) fn secure(
        &self,
        endpoint: tonic::transport::Endpoint,
    ) -> Result<tonic::transport::Endpoint, String> {
        use tonic::transport::{Certificate, ClientTlsConfig, Identity};

        let ca = self.ca.read()?;
        // Otherwise no authority would be trusted, and the error would blame the server's certificate.
        if !String::from_utf8_lossy(&ca).contains("-----BEGIN CERTIFICATE-----") {
            return Err(format!(
                "the CA file or data ({:?}) has no certificate; pass the CA certificate in PEM format, not a key",
                self.ca
            ));
        }
        let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca));
        if let Some((certificate, key)) = &self.identity {
            tls = tls.identity(Identity::from_pem(certificate.read()?, key.read()?));
        }
        if let Some(name) = &self.server_name {
            tls = tls.domain_name(name);
        }
        let secured = endpoint.tls_config(tls);
        secured.map_err(|error| crate::status::chain(&error).to_string())
    }

    #[cfg(not(feature = "tls"))]
    pub(crate) fn secure(
        &self,
        _: tonic::transport::Endpoint,
    ) -> Result<tonic::transport::Endpoint, String> {
        Err(self.check().err().unwrap_or_default())
    }
}

impl fmt::Debug for Pem {
    /// Shows no key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Pem::Bytes(bytes) => write!(f, "{} bytes", bytes.len()),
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
