//! Builds the configuration of rustls from the options. An error names the file that is wrong.

use std::borrow::Cow;
use std::io;
use std::sync::Arc;

use tikv_tls::pem::{self, IdentityProblem, Peer, Problem, Skipped};
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::{ClientIdentity, Pem, PemFile, Tls, is_contents};

/// The purpose of a file.
#[derive(Clone, Copy)]
pub(super) enum Role {
    Ca,
    Certificate,
    Key,
}

/// The result of reading the files of [`Tls`].
pub(super) struct LoadedTls {
    pub(super) config: ClientConfig,
    /// The certificates of the CA file that can't be authorities.
    pub(super) skipped: Vec<Skipped>,
}

impl Tls {
    /// Whether a file is a pipe that has not ended yet. Begins to read each pipe, since one program
    /// may write them in any order.
    pub(super) fn awaits_pipe(&self) -> bool {
        let identity_pems = self.identity.iter().flat_map(|it| [&it.chain, &it.key]);
        let mut is_waiting = false;
        for pem in identity_pems.chain([&self.ca]) {
            is_waiting |= pem.awaits_pipe();
        }
        is_waiting
    }

    /// Reads all files.
    pub(super) fn load(&self) -> Result<LoadedTls, String> {
        let authorities = pem::authorities(&self.ca.read(Role::Ca)?, Peer::Server);
        let authorities = authorities.map_err(|problem| self.ca.explain(Role::Ca, &problem))?;

        let provider = crypto_provider()?;
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(authorities.roots);
        let config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some(identity) => {
                let resolver = SingleCertAndKey::from(load_identity(identity, &provider)?);
                builder.with_client_cert_resolver(Arc::new(resolver))
            }
        };
        Ok(LoadedTls {
            config,
            skipped: authorities.skipped,
        })
    }
}

/// The default provider of the process, or else the one over ring.
fn crypto_provider() -> Result<Arc<CryptoProvider>, &'static str> {
    let provider = CryptoProvider::get_default().cloned();
    #[cfg(feature = "tls")]
    let provider = provider.or_else(|| Some(Arc::new(tikv_tls::provider::ring())));
    provider.ok_or(
        "rustls has no crypto provider; call `CryptoProvider::install_default` first, or enable the feature `tls`",
    )
}

fn load_identity(
    identity: &ClientIdentity,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, String> {
    let ClientIdentity { chain, key } = identity;
    let certificates = chain.read(Role::Certificate)?;
    let keys = key.read(Role::Key)?;
    pem::identity(&certificates, &keys, provider).map_err(|problem| match problem {
        IdentityProblem::Chain(problem) => chain.explain(Role::Certificate, &problem),
        IdentityProblem::Key(Problem::KeyMismatch) => format!(
            "the keys differ; check that {} belongs to the certificate ({chain:?})",
            key.name(Role::Key)
        ),
        IdentityProblem::Key(problem) => key.explain(Role::Key, &problem),
    })
}

impl Pem {
    fn awaits_pipe(&self) -> bool {
        let Pem::File(PemFile { path, pipe }) = self else {
            return false;
        };
        pipe.read(path)
            .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    fn read(&self, role: Role) -> Result<Cow<'_, [u8]>, String> {
        match self {
            Pem::Bytes(bytes) => Ok(bytes.into()),
            Pem::File(PemFile { path, pipe }) => match pipe.read(path) {
                Ok(bytes) => Ok(bytes.into()),
                Err(_) if is_contents(path) => Err(format!(
                    "{} is given as its contents instead of a path; pass the path of a file, or use `Tls::ca_pem` and \
                     `Tls::identity_pem`",
                    self.name(role)
                )),
                Err(error) => Err(format!("can't read {}: {error}", path.display())),
            },
        }
    }

    fn explain(&self, role: Role, problem: &Problem) -> String {
        let advice = match (problem, role, self) {
            (Problem::NotPem, _, Pem::File(_)) => {
                "; convert it to text that begins with -----BEGIN"
            }
            (Problem::NotPem, _, Pem::Bytes(_)) => {
                "; pass the contents of the file; `Tls::ca_file` and `Tls::identity_files` take paths"
            }
            (Problem::NoCertificate, Role::Ca, _) => {
                "; pass the CA certificate in PEM format, not a key"
            }
            (Problem::NoCertificate, ..) => {
                "; check that the certificate and the key are not swapped"
            }
            (Problem::NoKey, ..) => "; pass the key of the client certificate",
            _ => "",
        };
        format!("{} {problem}{advice}", self.name(role))
    }

    pub(super) fn name(&self, role: Role) -> String {
        let role = match role {
            Role::Ca => "the CA file or data",
            Role::Certificate => "the client certificate",
            Role::Key => "the client key",
        };
        format!("{role} ({self:?})")
    }
}
