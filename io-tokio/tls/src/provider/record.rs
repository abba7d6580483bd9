//! The encryption of records: RFC 8446, 5.2 for TLS 1.3; RFC 5288 and RFC 7905 for TLS 1.2.
//!
//! A nonce is the IV with the record's sequence number XORed into its end, so none repeats under
//! one key. For AES-GCM in TLS 1.2, the IV has 4 bytes and is filled with zeros. The record begins
//! with the other 8 bytes of its nonce, which the peer may choose in another way.

use ring::aead::{self, Aad, LessSafeKey, NONCE_LEN, UnboundKey};
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, KeyBlockShape, MessageDecrypter,
    MessageEncrypter, Nonce, OutboundOpaqueMessage, OutboundPlainMessage, PrefixedPayload,
    Tls12AeadAlgorithm, Tls13AeadAlgorithm, UnsupportedOperationError, make_tls12_aad,
    make_tls13_aad,
};
use rustls::{ConnectionTrafficSecrets, ContentType, Error, ProtocolVersion};

/// The same for all three algorithms.
const TAG_BYTES: usize = 16;
const PLAINTEXT_BYTES_MAX: usize = 1 << 14;

pub(super) struct Aead {
    algorithm: &'static aead::Algorithm,
    /// The number of records that one key may encrypt (RFC 8446, 5.5).
    pub(super) records_max: u64,
    tls12_iv_bytes: usize,
}

pub(super) static AES_128: Aead = Aead::gcm(&aead::AES_128_GCM);
pub(super) static AES_256: Aead = Aead::gcm(&aead::AES_256_GCM);
pub(super) static CHACHA20: Aead = Aead {
    algorithm: &aead::CHACHA20_POLY1305,
    records_max: u64::MAX,
    tls12_iv_bytes: NONCE_LEN,
};

impl Aead {
    const fn gcm(algorithm: &'static aead::Algorithm) -> Self {
        Aead {
            algorithm,
            records_max: 1 << 24,
            tls12_iv_bytes: 4,
        }
    }

    fn cipher(&self, format: Format, key: &AeadKey, iv: &[u8]) -> Box<Cipher> {
        let key = UnboundKey::new(self.algorithm, key.as_ref());
        let filled = std::array::from_fn(|index| iv.get(index).copied().unwrap_or(0));
        Box::new(Cipher {
            format,
            key: key.ok().map(LessSafeKey::new),
            iv: Iv::new(filled),
            sent_nonce_bytes: NONCE_LEN.saturating_sub(iv.len()),
        })
    }
}

impl Tls13AeadAlgorithm for Aead {
    fn encrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageEncrypter> {
        self.cipher(Format::Tls13, &key, iv.as_ref())
    }

    fn decrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageDecrypter> {
        self.cipher(Format::Tls13, &key, iv.as_ref())
    }

    fn key_len(&self) -> usize {
        self.algorithm.key_len()
    }

    fn extract_keys(
        &self,
        _: AeadKey,
        _: Iv,
    ) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

impl Tls12AeadAlgorithm for Aead {
    fn encrypter(&self, key: AeadKey, iv: &[u8], _: &[u8]) -> Box<dyn MessageEncrypter> {
        self.cipher(Format::Tls12, &key, iv)
    }

    fn decrypter(&self, key: AeadKey, iv: &[u8]) -> Box<dyn MessageDecrypter> {
        self.cipher(Format::Tls12, &key, iv)
    }

    fn key_block_shape(&self) -> KeyBlockShape {
        KeyBlockShape {
            enc_key_len: self.algorithm.key_len(),
            fixed_iv_len: self.tls12_iv_bytes,
            // The sequence number needs no key material.
            explicit_nonce_len: 0,
        }
    }

    fn extract_keys(
        &self,
        _: AeadKey,
        _: &[u8],
        _: &[u8],
    ) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Tls12,
    /// The content type is encrypted, after the data.
    Tls13,
}

/// One direction of a connection.
struct Cipher {
    format: Format,
    /// None if the key had a wrong length. Every record fails then.
    key: Option<LessSafeKey>,
    iv: Iv,
    /// The length of the end of the nonce with which a record begins.
    sent_nonce_bytes: usize,
}

impl MessageEncrypter for Cipher {
    fn encrypt(
        &mut self,
        plain: OutboundPlainMessage<'_>,
        sequence: u64,
    ) -> Result<OutboundOpaqueMessage, Error> {
        let key = self.key.as_ref().ok_or(Error::EncryptError)?;
        let Nonce(nonce) = Nonce::new(&self.iv, sequence);
        let length = self.encrypted_payload_len(plain.payload.len());
        let mut record = PrefixedPayload::with_capacity(length);
        record.extend_from_slice(&nonce[NONCE_LEN - self.sent_nonce_bytes..]);
        record.extend_from_chunks(&plain.payload);
        let (header, typ, version): (&[u8], _, _) = match self.format {
            Format::Tls12 => (
                &make_tls12_aad(sequence, plain.typ, plain.version, plain.payload.len()),
                plain.typ,
                plain.version,
            ),
            Format::Tls13 => {
                record.extend_from_slice(&[plain.typ.into()]);
                (
                    &make_tls13_aad(length),
                    ContentType::ApplicationData,
                    ProtocolVersion::TLSv1_2,
                )
            }
        };
        let nonce = aead::Nonce::assume_unique_for_key(nonce);
        let data = &mut record.as_mut()[self.sent_nonce_bytes..];
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(header), data);
        record.extend_from_slice(tag.or(Err(Error::EncryptError))?.as_ref());
        Ok(OutboundOpaqueMessage::new(typ, version, record))
    }

    fn encrypted_payload_len(&self, length: usize) -> usize {
        self.sent_nonce_bytes + length + usize::from(self.format == Format::Tls13) + TAG_BYTES
    }
}

impl MessageDecrypter for Cipher {
    fn decrypt<'a>(
        &mut self,
        mut record: InboundOpaqueMessage<'a>,
        sequence: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let key = self.key.as_ref().ok_or(Error::DecryptError)?;
        let sent = self.sent_nonce_bytes;
        let length = record.payload.len().checked_sub(sent + TAG_BYTES);
        let length = length.ok_or(Error::DecryptError)?;
        let Nonce(mut nonce) = Nonce::new(&self.iv, sequence);
        nonce[NONCE_LEN - sent..].copy_from_slice(&record.payload[..sent]);
        let header: &[u8] = match self.format {
            Format::Tls12 => &make_tls12_aad(sequence, record.typ, record.version, length),
            Format::Tls13 => &make_tls13_aad(record.payload.len()),
        };
        let nonce = aead::Nonce::assume_unique_for_key(nonce);
        // This moves the plaintext to the start.
        key.open_within(nonce, Aad::from(header), &mut record.payload, sent..)
            .or(Err(Error::DecryptError))?;
        record.payload.truncate(length);
        match self.format {
            Format::Tls12 if length > PLAINTEXT_BYTES_MAX => Err(Error::PeerSentOversizedRecord),
            Format::Tls12 => Ok(record.into_plain_message()),
            // This checks the length, too.
            Format::Tls13 => record.into_tls13_unpadded_message(),
        }
    }
}
