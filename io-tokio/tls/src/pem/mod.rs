//! Certificates and keys from PEM bundles. Each certificate is used or reported, and no error
//! repeats any of the data.

mod sections;
#[cfg(all(test, feature = "ring"))]
mod tests;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{Error, RootCertStore};

use crate::der;
use sections::Section;

/// The size limit of a file. The bundles of operating systems have less than 1 MiB.
pub const FILE_BYTES_MAX: u64 = 16 << 20;

/// OpenSSL's label of a certificate that is followed by the purposes for which it is trusted.
const TRUSTED: &str = "TRUSTED CERTIFICATE";
/// The label of a container of certificates that is not unpacked.
const PKCS7: &str = "PKCS7";

/// The position of a certificate or key in a bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{item} {number} at line {line}")]
pub struct Position {
    item: &'static str,
    /// Counts the certificates, or the keys, from 1.
    number: usize,
    /// Counts the lines from 1.
    line: usize,
}

/// The damaged part of a section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// Its first line.
    #[error("has no -----BEGIN line of its own; keep the line breaks, and remove quotes")]
    Begin,
    /// Its last line.
    #[error("has no matching -----END line; check that it is complete")]
    End,
    /// The lines between them.
    #[error("is damaged; check that it is complete")]
    Data,
}

/// The reason that a bundle is refused. Its text continues a sentence that names the bundle.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Problem {
    /// It has no section at all.
    #[error("is not in PEM")]
    NotPem,
    /// It has other sections only.
    #[error("has no certificate")]
    NoCertificate,
    /// It has other sections only.
    #[error("has no private key")]
    NoKey,
    /// Its key needs a password.
    #[error("is encrypted; decrypt it, for example with `openssl pkey`")]
    Encrypted,
    /// A certificate or key is damaged.
    #[error("is not valid PEM: {0} {1}")]
    Damaged(Position, Damage),
    /// No certificate can be an authority.
    #[error("has no valid certificate: {0}")]
    NoAuthority(Skipped),
    /// The end-entity certificate is not the first of its chain.
    #[error("is in the wrong order: the key belongs to {0}; put it first, before its issuers")]
    Order(Position),
    /// Not returned: the peer decides whether it accepts a certificate.
    #[error(
        "is not valid ({0}); it must be of X.509 version 3, which `openssl x509 -req` makes with `-extfile`"
    )]
    InvalidCertificate(String),
    /// The crypto provider can't load the key.
    #[error(
        "can't be used ({0}); check that it is complete, that it belongs to the certificate, and that it is RSA, \
         ECDSA with P-256 or P-384, or Ed25519; RSA needs 2048, 3072 or 4096 bits, and ECDSA a named curve"
    )]
    InvalidKey(String),
    /// The key is that of another certificate.
    #[error("does not belong to the certificate")]
    KeyMismatch,
}

/// Reads a file.
///
/// # Errors
///
/// Those of the file system, and [`io::ErrorKind::FileTooLarge`] above [`FILE_BYTES_MAX`].
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // The size in the metadata is 0 for pipes and devices.
    let mut file = File::open(path)?.take(FILE_BYTES_MAX + 1);
    if file.read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        let limit = FILE_BYTES_MAX >> 20;
        let message = format!("the limit for a file of certificates or keys is {limit} MiB");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// The side whose certificates the authorities sign.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    /// A client verifies servers.
    Server,
    /// A server verifies clients.
    Client,
}

/// An intact certificate that can't be an authority.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{position} can't be an authority: {reason}")]
pub struct Skipped {
    position: Position,
    reason: String,
}

/// The authorities of a bundle.
#[derive(Debug)]
pub struct Authorities {
    /// At least one.
    pub roots: RootCertStore,
    /// The others. They are no error, because the bundles of operating systems have some.
    pub skipped: Vec<Skipped>,
}

/// Reads all authorities of a bundle.
///
/// # Errors
///
/// If any certificate is damaged, or none can be an authority.
pub fn authorities(pem: &[u8], peer: Peer) -> Result<Authorities, Problem> {
    let (mut roots, mut skipped) = (RootCertStore::empty(), Vec::new());
    for section in sections::find(pem, |label| is_certificate(label) || label == PKCS7)? {
        let mut skip = |reason: &str| {
            let (position, reason) = (section.position, reason.to_owned());
            skipped.push(Skipped { position, reason });
        };
        if section.label == PKCS7 {
            skip("it is in PKCS #7; convert it with `openssl pkcs7 -print_certs`");
            continue;
        }
        let (certificate, settings) = certificate(&section)?;
        if !is_trusted_for(peer, &settings) {
            skip("its trust settings do not allow it");
        } else if let Err(error) = roots.add(certificate) {
            skip(&cause(&error));
        }
    }
    if roots.is_empty() {
        let first = skipped.into_iter().next();
        return Err(first.map_or(Problem::NoCertificate, Problem::NoAuthority));
    }
    Ok(Authorities { roots, skipped })
}

/// The bundle that [`identity`] refuses.
#[derive(Clone, Debug, PartialEq)]
pub enum IdentityProblem {
    /// That of the certificates.
    Chain(Problem),
    /// That of the keys.
    Key(Problem),
}

/// Reads a chain of certificates, and finds the key of its first one among all keys.
///
/// # Errors
///
/// If any certificate is damaged, or no key fits. The error is then that of the first key that
/// can't be loaded, if there is one.
pub fn identity(
    chain: &[u8],
    keys: &[u8],
    provider: &CryptoProvider,
) -> Result<CertifiedKey, IdentityProblem> {
    use IdentityProblem::{Chain, Key};

    let sections = sections::find(chain, is_certificate).map_err(Chain)?;
    let chain = sections.iter().map(|section| Ok(certificate(section)?.0));
    let chain: Vec<_> = chain.collect::<Result<_, _>>().map_err(Chain)?;
    if chain.is_empty() {
        return Err(Chain(Problem::NoCertificate));
    }
    let keys = sections::find(keys, |label| label.ends_with("PRIVATE KEY")).map_err(Key)?;
    let (mut loaded, mut failure) = (Vec::new(), None);
    for key in keys.iter().map(|section| key(section, provider)) {
        match key {
            Ok(key) => loaded.push(key),
            Err(problem) => failure = failure.or(Some(problem)),
        }
    }
    let key_of = |certificate: &[u8]| {
        loaded
            .iter()
            .find(|key| may_belong_to(&***key, certificate))
    };
    if let Some(key) = key_of(&chain[0]) {
        return Ok(CertifiedKey::new(chain, key.clone()));
    }
    let with_key = chain.iter().position(|it| key_of(it).is_some());
    Err(match (failure, with_key) {
        (Some(problem), _) => Key(problem),
        (None, Some(index)) => Chain(Problem::Order(sections[index].position)),
        (None, None) if loaded.is_empty() => Key(Problem::NoKey),
        (None, None) => Key(Problem::KeyMismatch),
    })
}

/// Whether a field of the certificate is the public part of the key. The comparison of rustls
/// refuses certificates that real servers accept, such as those of X.509 version 1.
fn may_belong_to(key: &dyn SigningKey, certificate: &[u8]) -> bool {
    // Not every provider exposes the public key.
    let Some(public) = key.public_key() else {
        return true;
    };
    let signed_fields = der::contents(der::contents(certificate));
    der::elements(signed_fields).any(|field| field.contents == der::contents(&public))
}

fn is_certificate(label: &str) -> bool {
    [
        "CERTIFICATE",
        "X509 CERTIFICATE",
        "X.509 CERTIFICATE",
        TRUSTED,
    ]
    .contains(&label)
}

/// Decodes a certificate, and returns the trust settings after it. Only the framing is checked:
/// a lost or repeated line breaks it, and an unusual certificate does not.
fn certificate(section: &Section) -> Result<(CertificateDer<'static>, Vec<u8>), Problem> {
    let mut bytes = section.der()?;
    let outer = der::first(&bytes).filter(|outer| {
        let tags = der::elements(outer.contents).map(|it| it.tag);
        outer.tag == der::SEQUENCE
            && tags.eq([der::SEQUENCE, der::SEQUENCE, der::BIT_STRING])
            && (outer.rest.is_empty() || section.label == TRUSTED)
            && der::is_complete(&bytes)
    });
    let outer = outer.ok_or_else(|| section.damaged(Damage::Data))?;
    let settings = bytes.split_off(bytes.len() - outer.rest.len());
    Ok((bytes.into(), settings))
}

/// Evaluates OpenSSL's `X509_CERT_AUX`, which may list trusted and rejected purposes.
fn is_trusted_for(peer: Peer, settings: &[u8]) -> bool {
    const REJECTED: u8 = 0xa0;
    // The object identifiers of RFC 5280, 4.2.1.12.
    const ANY_PURPOSE: &[u8] = &[0x55, 0x1d, 0x25, 0];
    let purpose: &[u8] = match peer {
        Peer::Server => &[0x2b, 6, 1, 5, 5, 7, 3, 1],
        Peer::Client => &[0x2b, 6, 1, 5, 5, 7, 3, 2],
    };
    der::elements(der::contents(settings)).all(|list| {
        let mut purposes = der::elements(list.contents);
        let is_listed = purposes.any(|it| [purpose, ANY_PURPOSE].contains(&it.contents));
        match list.tag {
            der::SEQUENCE => is_listed,
            REJECTED => !is_listed,
            _ => true,
        }
    })
}

fn key(section: &Section, provider: &CryptoProvider) -> Result<Arc<dyn SigningKey>, Problem> {
    let key = match section.label.as_str() {
        _ if section.is_encrypted() => return Err(Problem::Encrypted),
        "PRIVATE KEY" => PrivateKeyDer::Pkcs8(section.der()?.into()),
        "RSA PRIVATE KEY" => PrivateKeyDer::Pkcs1(section.der()?.into()),
        "EC PRIVATE KEY" => PrivateKeyDer::Sec1(section.der()?.into()),
        _ => return Err(Problem::InvalidKey("not PKCS #8, PKCS #1 or SEC 1".into())),
    };
    let loaded = provider.key_provider.load_private_key(key);
    loaded.map_err(|error| Problem::InvalidKey(cause(&error)))
}

/// rustls calls every certificate that of a peer, and a wrong key an unexpected error.
fn cause(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(cause) => cause.to_string(),
        Error::General(cause) => cause.clone(),
        _ => error.to_string(),
    }
}
