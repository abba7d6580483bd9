//! Order-preserving, self-delimiting encodings for keys.
//!
//! Use them to build keys from several parts. The functions for numbers append to a buffer;
//! [`encode`] is for bytes that another part follows.
//!
//! TiKV stores transactional keys in this memcomparable format, so PD's region bounds are in it too
//! (client-go: `codec.EncodeBytes`). It consists of groups of eight bytes, each followed by a
//! marker: `0xFF` minus the number of padding bytes.

mod number;
mod varint;

use bytes::{BufMut, Bytes, BytesMut};

pub use self::number::{
    decode_comparable_uvarint, decode_comparable_varint, decode_int, decode_int_desc, decode_uint,
    decode_uint_desc, encode_comparable_uvarint, encode_comparable_varint, encode_int,
    encode_int_desc, encode_uint, encode_uint_desc,
};
pub use self::varint::{decode_uvarint, decode_varint, encode_uvarint, encode_varint};

const GROUP: usize = 8;
const MARKER_FULL: u8 = 0xFF;

/// An error in decoding a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// Bytes are missing at the end.
    #[error("the encoded key ends too early")]
    Truncated,
    /// A marker is invalid, or invalid for this kind of value.
    #[error("the encoded key has an impossible marker {0:#04x}")]
    BadMarker(u8),
    /// Padding that is not zero.
    #[error("the encoded key has padding that is not zero")]
    BadPadding,
    /// Bytes after the last group.
    #[error("the encoded key is followed by {0} more bytes")]
    Trailing(usize),
}

/// Returns the encoded length of `len` bytes.
pub const fn encoded_len(len: usize) -> usize {
    (len / GROUP + 1) * (GROUP + 1)
}

/// Encodes `bytes`.
pub fn encode(bytes: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(encoded_len(bytes.len()));
    let mut groups = bytes.chunks_exact(GROUP);
    for group in &mut groups {
        out.put_slice(group);
        out.put_u8(MARKER_FULL);
    }
    let rest = groups.remainder();
    let padding = GROUP - rest.len();
    out.put_slice(rest);
    out.put_bytes(0, padding);
    out.put_u8(MARKER_FULL - padding as u8);
    out.freeze()
}

/// Decodes exactly one encoded value.
pub fn decode(encoded: &[u8]) -> Result<Bytes, DecodeError> {
    let (bytes, rest) = decode_prefix(encoded)?;
    match rest.len() {
        0 => Ok(bytes),
        more => Err(DecodeError::Trailing(more)),
    }
}

/// Decodes the value at the start of `encoded`, and returns it with the remaining bytes.
pub fn decode_prefix(encoded: &[u8]) -> Result<(Bytes, &[u8]), DecodeError> {
    let mut out = BytesMut::with_capacity(encoded.len() / (GROUP + 1) * GROUP);
    let mut rest = encoded;
    loop {
        let Some((group, after)) = rest.split_at_checked(GROUP + 1) else {
            return Err(DecodeError::Truncated);
        };
        rest = after;
        let marker = group[GROUP];
        let padding = usize::from(MARKER_FULL - marker);
        if padding > GROUP {
            return Err(DecodeError::BadMarker(marker));
        }
        let (data, zeros) = group[..GROUP].split_at(GROUP - padding);
        if zeros.iter().any(|byte| *byte != 0) {
            return Err(DecodeError::BadPadding);
        }
        out.put_slice(data);
        if padding > 0 {
            return Ok((out.freeze(), rest));
        }
    }
}

/// The smallest key whose encoding is not below `bound`, which may be any bytes.
pub(crate) fn decode_up(bound: &[u8]) -> Bytes {
    let mut key = BytesMut::with_capacity(bound.len());
    let mut rest = bound;
    loop {
        let mut data = [0; GROUP];
        let len = rest.len().min(GROUP);
        data[..len].copy_from_slice(&rest[..len]);
        if rest.get(GROUP) == Some(&MARKER_FULL) {
            key.put_slice(&data);
            rest = &rest[GROUP + 1..];
            continue;
        }
        key.put_slice(&data[..last_group_len(&data, rest)]);
        return key.freeze();
    }
}

/// The number of bytes that [`decode_up`] takes from the group in which its key ends. `rest` is the
/// bound from the start of that group, and `data` has the group's bytes, padded with zeros.
fn last_group_len(data: &[u8; GROUP], rest: &[u8]) -> usize {
    // Padding is zero, so the key includes the last nonzero byte.
    let last_nonzero = data.iter().rposition(|byte| *byte != 0);
    let len_by_data = last_nonzero.map_or(0, |index| index + 1);
    let Some(marker) = rest.get(GROUP) else {
        return len_by_data;
    };
    // Every valid marker is above an invalid one, so the data alone decides.
    let padding = usize::from(MARKER_FULL - marker);
    if padding > GROUP {
        return len_by_data;
    }
    // If bytes follow the marker, the encoding that ends here is below the bound, so the key needs
    // one more byte.
    let has_trailing_bytes = rest.len() > GROUP + 1;
    let len_by_marker = GROUP - padding + usize::from(has_trailing_bytes);
    len_by_data.max(len_by_marker)
}

/// The longest key whose encoding has at most `encoded_len` bytes.
pub(crate) const fn decoded_len_max(encoded_len: usize) -> usize {
    (encoded_len / (GROUP + 1) * GROUP).saturating_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quickcheck::quickcheck;

    #[test]
    fn known_encodings() {
        let table: [(&[u8], &[u8]); 4] = [
            (b"", &[0, 0, 0, 0, 0, 0, 0, 0, 247]),
            (&[1, 2, 3], &[1, 2, 3, 0, 0, 0, 0, 0, 250]),
            (
                &[1, 2, 3, 4, 5, 6, 7, 8],
                &[1, 2, 3, 4, 5, 6, 7, 8, 255, 0, 0, 0, 0, 0, 0, 0, 0, 247],
            ),
            (
                &[1, 2, 3, 4, 5, 6, 7, 8, 9],
                &[1, 2, 3, 4, 5, 6, 7, 8, 255, 9, 0, 0, 0, 0, 0, 0, 0, 248],
            ),
        ];
        for (plain, encoded) in table {
            assert_eq!(encode(plain), encoded);
            assert_eq!(encoded_len(plain.len()), encoded.len());
            assert_eq!(decode(encoded).unwrap(), plain);
        }
    }

    #[test]
    fn an_invalid_encoding_is_refused() {
        let table: [(&[u8], DecodeError); 5] = [
            (&[], DecodeError::Truncated),
            (&[1, 2, 3, 4, 5, 6, 7, 8], DecodeError::Truncated),
            (&[1, 2, 3, 4, 5, 6, 7, 8, 255], DecodeError::Truncated),
            (&[1, 2, 3, 4, 5, 6, 7, 8, 246], DecodeError::BadMarker(246)),
            (&[1, 2, 3, 4, 5, 6, 7, 8, 250], DecodeError::BadPadding),
        ];
        for (bytes, error) in table {
            assert_eq!(decode(bytes), Err(error), "{bytes:?}");
        }
        assert_eq!(
            decode(&[0, 0, 0, 0, 0, 0, 0, 0, 247, 1]),
            Err(DecodeError::Trailing(1))
        );
    }

    #[test]
    fn the_longest_key_fits_and_one_byte_more_does_not() {
        for limit in [9, 17, 18, 8192] {
            let longest = decoded_len_max(limit);
            assert!(encoded_len(longest) <= limit, "{limit}");
            assert!(encoded_len(longest + 1) > limit, "{limit}");
        }
    }

    /// An encoded key that has one byte changed, and is then truncated.
    fn nearly_encoded(key: &[u8], change: usize, byte: u8, cut: usize) -> Vec<u8> {
        let mut bound = encode(key).to_vec();
        let len = bound.len();
        bound[change % len] = byte;
        bound.truncate(cut % (len + 1));
        bound
    }

    quickcheck! {
        fn a_bound_is_rounded_up_to_the_next_key(
            key: Vec<u8>, change: usize, byte: u8, cut: usize, other: Vec<u8>
        ) -> bool {
            let bound = nearly_encoded(&key, change, byte, cut);
            let up = decode_up(&bound);
            // The greatest keys below it: one with its last byte taken off, or made smaller.
            let shorter = up.split_last().map(|(_, before)| before.to_vec());
            let smaller = up.split_last().filter(|(last, _)| **last > 0).map(|(last, before)| {
                [before, &[last - 1], &[0xFF; 20]].concat()
            });
            encode(&up) >= bound
                && shorter.into_iter().chain(smaller).all(|below| encode(&below) < bound)
                && (encode(&other) >= bound) == (other >= up)
        }

        fn an_encoded_key_is_its_own_bound(key: Vec<u8>) -> bool {
            decode_up(&encode(&key)) == key
        }

        fn decode_undoes_encode(bytes: Vec<u8>, tail: Vec<u8>) -> bool {
            let mut encoded = encode(&bytes).to_vec();
            encoded.extend_from_slice(&tail);
            decode_prefix(&encoded) == Ok((bytes.into(), &tail[..]))
        }

        fn order_is_kept(a: Vec<u8>, b: Vec<u8>) -> bool {
            a.cmp(&b) == encode(&a).cmp(&encode(&b))
        }

        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) -> bool {
            match decode(&bytes) {
                Ok(plain) => encode(&plain) == bytes,
                Err(_) => true,
            }
        }
    }
}
