//! Private keys, and the signatures with which their owner proves its identity.

use std::sync::Arc;

use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaEncoding, RsaKeyPair};
use rustls::SignatureScheme::{self, *};
use rustls::crypto::KeyProvider;
use rustls::pki_types::{AlgorithmIdentifier, PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, SignatureAlgorithm};
use zeroize::Zeroizing;

use crate::der::{self, BIT_STRING, SEQUENCE};

pub(super) const EC_SCHEMES: &[SignatureScheme] =
    &[ED25519, ECDSA_NISTP384_SHA384, ECDSA_NISTP256_SHA256];

/// PSS comes first, because TLS 1.3 allows nothing else.
pub(super) const RSA_SCHEMES: &[SignatureScheme] = &[
    RSA_PSS_SHA512,
    RSA_PSS_SHA384,
    RSA_PSS_SHA256,
    RSA_PKCS1_SHA512,
    RSA_PKCS1_SHA384,
    RSA_PKCS1_SHA256,
];

fn rsa_padding(scheme: SignatureScheme) -> Option<&'static dyn RsaEncoding> {
    Some(match scheme {
        RSA_PSS_SHA512 => &signature::RSA_PSS_SHA512,
        RSA_PSS_SHA384 => &signature::RSA_PSS_SHA384,
        RSA_PSS_SHA256 => &signature::RSA_PSS_SHA256,
        RSA_PKCS1_SHA512 => &signature::RSA_PKCS1_SHA512,
        RSA_PKCS1_SHA384 => &signature::RSA_PKCS1_SHA384,
        RSA_PKCS1_SHA256 => &signature::RSA_PKCS1_SHA256,
        _ => return None,
    })
}

#[derive(Debug)]
pub(super) struct Loader;

impl KeyProvider for Loader {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        let key = Zeroizing::new(key);
        let bytes = key.secret_der();
        let pair = match *key {
            PrivateKeyDer::Pkcs1(_) => RsaKeyPair::from_der(bytes).ok().map(Pair::Rsa),
            PrivateKeyDer::Sec1(_) => [alg_id::ECDSA_P256, alg_id::ECDSA_P384]
                .into_iter()
                .find_map(|curve| Pair::from_pkcs8(&to_pkcs8(curve, bytes))),
            PrivateKeyDer::Pkcs8(_) => Pair::from_pkcs8(bytes),
            _ => None,
        };
        let pair = pair.ok_or_else(|| Error::General("ring does not accept the key".into()))?;
        Ok(Arc::new(Key(Arc::new(pair))))
    }
}

/// Wraps a key in a `PrivateKeyInfo` (RFC 5208), the only form in which ring reads ECDSA keys.
fn to_pkcs8(algorithm: AlgorithmIdentifier, key: &[u8]) -> Zeroizing<Vec<u8>> {
    const VERSION_0: &[u8] = &[0x02, 1, 0];
    const OCTET_STRING: u8 = 0x04;
    let algorithm = der::encode(SEQUENCE, &[&algorithm]);
    let key = Zeroizing::new(der::encode(OCTET_STRING, &[key]));
    der::encode(SEQUENCE, &[VERSION_0, &algorithm, &key]).into()
}

/// ring's `Debug` shows only the public key.
#[derive(Debug)]
enum Pair {
    Rsa(RsaKeyPair),
    P256(EcdsaKeyPair),
    P384(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl Pair {
    fn from_pkcs8(bytes: &[u8]) -> Option<Self> {
        let ecdsa = |curve| EcdsaKeyPair::from_pkcs8(curve, bytes, &SystemRandom::new());
        (RsaKeyPair::from_pkcs8(bytes).map(Pair::Rsa))
            .or_else(|_| ecdsa(&signature::ECDSA_P256_SHA256_ASN1_SIGNING).map(Pair::P256))
            .or_else(|_| ecdsa(&signature::ECDSA_P384_SHA384_ASN1_SIGNING).map(Pair::P384))
            // OpenSSL does not store the public key that the checked call needs.
            .or_else(|_| Ed25519KeyPair::from_pkcs8_maybe_unchecked(bytes).map(Pair::Ed25519))
            .ok()
    }

    fn sign(&self, scheme: SignatureScheme, message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        match self {
            Pair::Rsa(pair) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                let signed = pair.sign(rsa_padding(scheme)?, &random, message, &mut signature);
                signed.is_ok().then_some(signature)
            }
            Pair::P256(pair) | Pair::P384(pair) => {
                Some(pair.sign(&random, message).ok()?.as_ref().to_vec())
            }
            Pair::Ed25519(pair) => Some(pair.sign(message).as_ref().to_vec()),
        }
    }
}

#[derive(Debug)]
struct Key(Arc<Pair>);

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let own = match *self.0 {
            Pair::Rsa(_) => RSA_SCHEMES,
            Pair::P256(_) => &[ECDSA_NISTP256_SHA256],
            Pair::P384(_) => &[ECDSA_NISTP384_SHA384],
            Pair::Ed25519(_) => &[ED25519],
        };
        let scheme = own.iter().find(|scheme| offered.contains(scheme))?;
        Some(Box::new(KeyWithScheme(self.0.clone(), *scheme)))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let (algorithm, key) = match &*self.0 {
            Pair::Rsa(pair) => (alg_id::RSA_ENCRYPTION, pair.public_key().as_ref()),
            Pair::P256(pair) => (alg_id::ECDSA_P256, pair.public_key().as_ref()),
            Pair::P384(pair) => (alg_id::ECDSA_P384, pair.public_key().as_ref()),
            Pair::Ed25519(pair) => (alg_id::ED25519, pair.public_key().as_ref()),
        };
        let algorithm = der::encode(SEQUENCE, &[&algorithm]);
        // The first byte counts the unused bits.
        let key = der::encode(BIT_STRING, &[&[0], key]);
        Some(der::encode(SEQUENCE, &[&algorithm, &key]).into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match *self.0 {
            Pair::Rsa(_) => SignatureAlgorithm::RSA,
            Pair::P256(_) | Pair::P384(_) => SignatureAlgorithm::ECDSA,
            Pair::Ed25519(_) => SignatureAlgorithm::ED25519,
        }
    }
}

#[derive(Debug)]
struct KeyWithScheme(Arc<Pair>, SignatureScheme);

impl Signer for KeyWithScheme {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = self.0.sign(self.1, message);
        signature.ok_or_else(|| Error::General("ring could not sign the handshake".into()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.1
    }
}
