//! Hashes and HMAC. rustls derives keys from them.

use ring::{digest, hmac};
use rustls::crypto::hash::{Context, Hash, HashAlgorithm, Output};
use rustls::crypto::hmac::{Hmac, Key, Tag};
use rustls::crypto::tls12::PrfUsingHmac;
use rustls::crypto::tls13::HkdfUsingHmac;

pub(super) struct Sha2 {
    name: HashAlgorithm,
    digest: &'static digest::Algorithm,
    pub(super) hkdf: HkdfUsingHmac<'static>,
    pub(super) prf: PrfUsingHmac<'static>,
}

pub(super) static SHA256: Sha2 = Sha2 {
    name: HashAlgorithm::SHA256,
    digest: &digest::SHA256,
    hkdf: HkdfUsingHmac(&Ring(hmac::HMAC_SHA256)),
    prf: PrfUsingHmac(&Ring(hmac::HMAC_SHA256)),
};

pub(super) static SHA384: Sha2 = Sha2 {
    name: HashAlgorithm::SHA384,
    digest: &digest::SHA384,
    hkdf: HkdfUsingHmac(&Ring(hmac::HMAC_SHA384)),
    prf: PrfUsingHmac(&Ring(hmac::HMAC_SHA384)),
};

/// Gives a type of ring a trait of rustls.
#[derive(Clone)]
struct Ring<T>(T);

impl Hash for Sha2 {
    fn start(&self) -> Box<dyn Context> {
        Box::new(Ring(digest::Context::new(self.digest)))
    }

    fn hash(&self, data: &[u8]) -> Output {
        Output::new(digest::digest(self.digest, data).as_ref())
    }

    fn output_len(&self) -> usize {
        self.digest.output_len()
    }

    fn algorithm(&self) -> HashAlgorithm {
        self.name
    }
}

impl Context for Ring<digest::Context> {
    fn fork_finish(&self) -> Output {
        self.fork().finish()
    }

    fn fork(&self) -> Box<dyn Context> {
        Box::new(self.clone())
    }

    fn finish(self: Box<Self>) -> Output {
        Output::new(self.0.finish().as_ref())
    }

    fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }
}

impl Hmac for Ring<hmac::Algorithm> {
    fn with_key(&self, key: &[u8]) -> Box<dyn Key> {
        Box::new(Ring(hmac::Key::new(self.0, key)))
    }

    fn hash_output_len(&self) -> usize {
        self.0.digest_algorithm().output_len()
    }
}

impl Key for Ring<hmac::Key> {
    fn sign_concat(&self, first: &[u8], middle: &[&[u8]], last: &[u8]) -> Tag {
        let mut context = hmac::Context::with_key(&self.0);
        for part in [&[first], middle, &[last]].into_iter().flatten() {
            context.update(part);
        }
        Tag::new(context.sign().as_ref())
    }

    fn tag_len(&self) -> usize {
        Ring(self.0.algorithm()).hash_output_len()
    }
}
