//! A crypto provider for rustls that calls ring directly.
//!
//! rustls has one as well, behind its feature `ring`. But Cargo would turn that feature on for the
//! whole application, and `ClientConfig::builder()` panics if `aws-lc-rs`, the default, is on too.
//! This provider has the same algorithms. It only connects the traits of rustls to ring, and leaves
//! out QUIC and the export of keys.
//!
//! # Planned removal
//!
//! This module has its own record protection, nonces and signing code, and fixes to rustls's
//! provider do not reach it. So it gets corrections only: no new algorithm and no new feature.
//!
//! The development version of rustls 0.24 removes the reason for it. The provider on ring is the
//! separate crate `rustls-ring` there, rustls has no feature that selects a provider, and
//! `ClientConfig::builder` takes one as its argument. When this project moves to that version,
//! [`ring()`] returns `rustls_ring::DEFAULT_PROVIDER`, and the rest of this folder is deleted.

mod exchange;
mod hash;
mod record;
mod sign;
#[cfg(test)]
mod tests;

use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::CipherSuite::*;
use rustls::SignatureScheme as Scheme;
use rustls::crypto::{
    CipherSuiteCommon, CryptoProvider, GetRandomFailed, KeyExchangeAlgorithm, SecureRandom,
    WebPkiSupportedAlgorithms,
};
use rustls::pki_types::SignatureVerificationAlgorithm;
use rustls::{CipherSuite, SupportedCipherSuite, Tls12CipherSuite, Tls13CipherSuite};
use webpki::ring as verify;

use hash::{SHA256, SHA384, Sha2};
use record::{AES_128, AES_256, Aead, CHACHA20};
use sign::{EC_SCHEMES as EC, RSA_SCHEMES as RSA};

/// Returns the provider. Nothing is installed for the process.
pub fn ring() -> CryptoProvider {
    let tls13 = TLS13.iter().map(SupportedCipherSuite::Tls13);
    let tls12 = TLS12.iter().map(SupportedCipherSuite::Tls12);
    CryptoProvider {
        cipher_suites: tls13.chain(tls12).collect(),
        kx_groups: exchange::GROUPS.iter().map(|it| it as _).collect(),
        signature_verification_algorithms: WebPkiSupportedAlgorithms {
            all: ALGORITHMS,
            mapping: VERIFIERS,
        },
        secure_random: &Random,
        key_provider: &sign::Loader,
    }
}

// Each list is in the order of preference.
static TLS13: [Tls13CipherSuite; 3] = [
    tls13(TLS13_AES_256_GCM_SHA384, &AES_256, &SHA384),
    tls13(TLS13_AES_128_GCM_SHA256, &AES_128, &SHA256),
    tls13(TLS13_CHACHA20_POLY1305_SHA256, &CHACHA20, &SHA256),
];

#[rustfmt::skip]
static TLS12: [Tls12CipherSuite; 6] = [
    tls12(TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, EC, &AES_256, &SHA384),
    tls12(TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, EC, &AES_128, &SHA256),
    tls12(TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, EC, &CHACHA20, &SHA256),
    tls12(TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, RSA, &AES_256, &SHA384),
    tls12(TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, RSA, &AES_128, &SHA256),
    tls12(TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256, RSA, &CHACHA20, &SHA256),
];

/// For certificates. webpki's own list depends on the features that the application turns on.
static ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] = &[
    verify::ECDSA_P256_SHA256,
    verify::ECDSA_P256_SHA384,
    verify::ECDSA_P384_SHA256,
    verify::ECDSA_P384_SHA384,
    verify::ED25519,
    verify::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
    verify::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
    verify::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
    verify::RSA_PKCS1_2048_8192_SHA256,
    verify::RSA_PKCS1_2048_8192_SHA384,
    verify::RSA_PKCS1_2048_8192_SHA512,
    verify::RSA_PKCS1_2048_8192_SHA256_ABSENT_PARAMS,
    verify::RSA_PKCS1_2048_8192_SHA384_ABSENT_PARAMS,
    verify::RSA_PKCS1_2048_8192_SHA512_ABSENT_PARAMS,
];

/// TLS 1.3 uses only the first algorithm of a scheme. In TLS 1.2, a scheme names no curve.
#[rustfmt::skip]
static VERIFIERS: &[(Scheme, &[&dyn SignatureVerificationAlgorithm])] = &[
    (Scheme::ECDSA_NISTP384_SHA384, &[verify::ECDSA_P384_SHA384, verify::ECDSA_P256_SHA384]),
    (Scheme::ECDSA_NISTP256_SHA256, &[verify::ECDSA_P256_SHA256, verify::ECDSA_P384_SHA256]),
    (Scheme::ED25519, &[verify::ED25519]),
    (Scheme::RSA_PSS_SHA512, &[verify::RSA_PSS_2048_8192_SHA512_LEGACY_KEY]),
    (Scheme::RSA_PSS_SHA384, &[verify::RSA_PSS_2048_8192_SHA384_LEGACY_KEY]),
    (Scheme::RSA_PSS_SHA256, &[verify::RSA_PSS_2048_8192_SHA256_LEGACY_KEY]),
    (Scheme::RSA_PKCS1_SHA512, &[verify::RSA_PKCS1_2048_8192_SHA512]),
    (Scheme::RSA_PKCS1_SHA384, &[verify::RSA_PKCS1_2048_8192_SHA384]),
    (Scheme::RSA_PKCS1_SHA256, &[verify::RSA_PKCS1_2048_8192_SHA256]),
];

const fn common(suite: CipherSuite, aead: &Aead, hash: &'static Sha2) -> CipherSuiteCommon {
    CipherSuiteCommon {
        suite,
        hash_provider: hash,
        confidentiality_limit: aead.records_max,
    }
}

const fn tls13(suite: CipherSuite, aead: &'static Aead, hash: &'static Sha2) -> Tls13CipherSuite {
    Tls13CipherSuite {
        common: common(suite, aead, hash),
        hkdf_provider: &hash.hkdf,
        aead_alg: aead,
        quic: None,
    }
}

const fn tls12(
    suite: CipherSuite,
    sign: &'static [Scheme],
    aead: &'static Aead,
    hash: &'static Sha2,
) -> Tls12CipherSuite {
    Tls12CipherSuite {
        common: common(suite, aead, hash),
        prf_provider: &hash.prf,
        kx: KeyExchangeAlgorithm::ECDHE,
        sign,
        aead_alg: aead,
    }
}

#[derive(Debug)]
struct Random;

impl SecureRandom for Random {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        SystemRandom::new().fill(bytes).or(Err(GetRandomFailed))
    }
}
