//! Ephemeral key exchange on elliptic curves.

use ring::agreement::{self, Algorithm, EphemeralPrivateKey, PublicKey, UnparsedPublicKey};
use ring::rand::SystemRandom;
use rustls::crypto::{ActiveKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::{Error, NamedGroup, PeerMisbehaved};

pub(super) static GROUPS: [Curve; 3] = [
    Curve(NamedGroup::X25519, &agreement::X25519),
    Curve(NamedGroup::secp256r1, &agreement::ECDH_P256),
    Curve(NamedGroup::secp384r1, &agreement::ECDH_P384),
];

#[derive(Debug)]
pub(super) struct Curve(NamedGroup, &'static Algorithm);

impl SupportedKxGroup for Curve {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let share =
            EphemeralPrivateKey::generate(self.1, &SystemRandom::new()).and_then(|secret| {
                Ok(Share {
                    group: self.0,
                    public: secret.compute_public_key()?,
                    secret,
                })
            });
        Ok(Box::new(share.or(Err(Error::FailedToGetRandomBytes))?))
    }

    // The default would link the tables of all finite-field groups.
    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        self.0
    }
}

struct Share {
    group: NamedGroup,
    public: PublicKey,
    secret: EphemeralPrivateKey,
}

impl ActiveKeyExchange for Share {
    /// ring refuses a point that is compressed, is not on the curve, or gives a secret of zero.
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let peer = UnparsedPublicKey::new(self.secret.algorithm(), peer);
        let shared = agreement::agree_ephemeral(self.secret, &peer, |bytes| bytes.into());
        shared.or(Err(PeerMisbehaved::InvalidKeyShare.into()))
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_ref()
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn group(&self) -> NamedGroup {
        self.group
    }
}
