//! Order-preserving encodings of numbers.
//!
//! An encoder appends to a buffer. A decoder reads from the start of a slice and returns the rest.
//! Functions with `desc` in their name reverse the order. (client-go: `util/codec/number.go`)

use bytes::BufMut;

use super::DecodeError;

/// Turns the order of signed numbers into that of unsigned ones (client-go: `EncodeIntToCmpUint`).
const SIGN: u64 = 1 << 63;

/// Writes a signed number in eight bytes.
///
/// ```
/// use tikv_core::codec::{decode_int, encode_int};
///
/// let mut key = b"order/".to_vec();
/// encode_int(&mut key, -7);
/// assert_eq!(decode_int(&key[6..]), Ok((-7, &[][..])));
/// ```
pub fn encode_int(buf: &mut impl BufMut, number: i64) {
    buf.put_u64(number as u64 ^ SIGN);
}

/// Reads a number written by [`encode_int`].
pub fn decode_int(bytes: &[u8]) -> Result<(i64, &[u8]), DecodeError> {
    let (number, rest) = decode_uint(bytes)?;
    Ok(((number ^ SIGN) as i64, rest))
}

/// Writes a signed number in eight bytes, in descending order.
pub fn encode_int_desc(buf: &mut impl BufMut, number: i64) {
    encode_int(buf, !number);
}

/// Reads a number written by [`encode_int_desc`].
pub fn decode_int_desc(bytes: &[u8]) -> Result<(i64, &[u8]), DecodeError> {
    let (number, rest) = decode_int(bytes)?;
    Ok((!number, rest))
}

/// Writes an unsigned number in eight bytes.
pub fn encode_uint(buf: &mut impl BufMut, number: u64) {
    buf.put_u64(number);
}

/// Reads a number written by [`encode_uint`].
pub fn decode_uint(bytes: &[u8]) -> Result<(u64, &[u8]), DecodeError> {
    let (number, rest) = bytes.split_first_chunk().ok_or(DecodeError::Truncated)?;
    Ok((u64::from_be_bytes(*number), rest))
}

/// Writes an unsigned number in eight bytes, in descending order.
pub fn encode_uint_desc(buf: &mut impl BufMut, number: u64) {
    encode_uint(buf, !number);
}

/// Reads a number written by [`encode_uint_desc`].
pub fn decode_uint_desc(bytes: &[u8]) -> Result<(u64, &[u8]), DecodeError> {
    let (number, rest) = decode_uint(bytes)?;
    Ok((!number, rest))
}

/// The one-byte encoding of zero. A lower first byte gives the length of a negative number.
const ZERO: u8 = 8;
/// The largest number in the short form, of one byte.
const SHORT_MAX: u64 = 239;
/// The first byte of a larger number is this plus the number of bytes that follow.
const LONG: u8 = 247;

/// Writes an unsigned number in one to nine bytes. Small numbers are shorter.
pub fn encode_comparable_uvarint(buf: &mut impl BufMut, number: u64) {
    if number <= SHORT_MAX {
        buf.put_u8(number as u8 + ZERO);
        return;
    }
    let bytes = number.to_be_bytes();
    let len = 8 - number.leading_zeros() as usize / 8;
    buf.put_u8(LONG + len as u8);
    buf.put_slice(&bytes[8 - len..]);
}

/// Reads a number written by [`encode_comparable_uvarint`].
pub fn decode_comparable_uvarint(bytes: &[u8]) -> Result<(u64, &[u8]), DecodeError> {
    let (first, rest) = bytes.split_first().ok_or(DecodeError::Truncated)?;
    match first {
        0..ZERO => Err(DecodeError::BadMarker(*first)),
        ZERO..=LONG => Ok(((first - ZERO).into(), rest)),
        _ => decode_long(rest, first - LONG, 0),
    }
}

/// Writes a signed number in one to nine bytes. Numbers near zero are shorter.
pub fn encode_comparable_varint(buf: &mut impl BufMut, number: i64) {
    if number >= 0 {
        return encode_comparable_uvarint(buf, number as u64);
    }
    let len = 8 - number.unsigned_abs().leading_zeros() as usize / 8;
    buf.put_u8(ZERO - len as u8);
    buf.put_slice(&number.to_be_bytes()[8 - len..]);
}

/// Reads a number written by [`encode_comparable_varint`].
pub fn decode_comparable_varint(bytes: &[u8]) -> Result<(i64, &[u8]), DecodeError> {
    let (first, rest) = bytes.split_first().ok_or(DecodeError::Truncated)?;
    let is_negative = *first < ZERO;
    let (number, rest) = if is_negative {
        decode_long(rest, ZERO - first, u8::MAX)?
    } else {
        decode_comparable_uvarint(bytes)?
    };
    let number = number as i64;
    if (number < 0) != is_negative {
        return Err(DecodeError::BadMarker(*first));
    }
    Ok((number, rest))
}

/// Reads the last `len` bytes of a number whose other bytes are all `fill`.
fn decode_long(bytes: &[u8], len: u8, fill: u8) -> Result<(u64, &[u8]), DecodeError> {
    let len = usize::from(len);
    let (last, rest) = bytes.split_at_checked(len).ok_or(DecodeError::Truncated)?;
    let mut number = [fill; 8];
    number[8 - len..].copy_from_slice(last);
    Ok((u64::from_be_bytes(number), rest))
}

#[cfg(test)]
mod tests {
    use quickcheck::quickcheck;

    use super::*;

    fn encoded<T>(write: fn(&mut Vec<u8>, T), number: T) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&mut bytes, number);
        bytes
    }

    #[test]
    fn known_encodings() {
        assert_eq!(encoded(encode_int, 0), [0x80, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(
            encoded(encode_int, -1),
            [0x7F, 255, 255, 255, 255, 255, 255, 255]
        );
        let signed: [(i64, &[u8]); 9] = [
            (0, &[0x08]),
            (239, &[0xF7]),
            (240, &[0xF8, 0xF0]),
            (256, &[0xF9, 1, 0]),
            (-1, &[0x07, 0xFF]),
            (-255, &[0x07, 0x01]),
            (-256, &[0x06, 0xFF, 0x00]),
            (i64::MIN, &[0x00, 0x80, 0, 0, 0, 0, 0, 0, 0]),
            (i64::MAX, &[0xFF, 0x7F, 255, 255, 255, 255, 255, 255, 255]),
        ];
        for (number, expected) in signed {
            assert_eq!(
                encoded(encode_comparable_varint, number),
                expected,
                "{number}"
            );
            assert_eq!(decode_comparable_varint(expected), Ok((number, &[][..])));
        }
    }

    #[test]
    fn a_truncated_or_out_of_range_number_is_an_error() {
        for bytes in [&[][..], &[0xF9, 1], &[0x06, 0xFF]] {
            assert_eq!(decode_comparable_varint(bytes), Err(DecodeError::Truncated));
        }
        assert_eq!(decode_int(&[1, 2]), Err(DecodeError::Truncated));
        let bad_marker = |marker| Some(DecodeError::BadMarker(marker));
        let negative = [0x07, 0xFF];
        assert_eq!(decode_comparable_uvarint(&negative).err(), bad_marker(7));
        // Above the largest signed number, and below the smallest.
        let above = [0xFF; 9];
        let below = [0; 9];
        assert_eq!(decode_comparable_varint(&above).err(), bad_marker(0xFF));
        assert_eq!(decode_comparable_varint(&below).err(), bad_marker(0));
    }

    type Read<T> = fn(&[u8]) -> Result<(T, &[u8]), DecodeError>;

    /// Checks an encoding of two numbers: their order, and the round trip.
    fn check<T: Copy + Ord>(
        write: fn(&mut Vec<u8>, T),
        read: Read<T>,
        (a, b): (T, T),
        descends: bool,
    ) -> bool {
        let one = encoded(write, a);
        let other = encoded(write, b);
        let order = if descends { b.cmp(&a) } else { a.cmp(&b) };
        let followed = [&one[..], &[9]].concat();
        one.cmp(&other) == order && read(&followed) == Ok((a, &[9]))
    }

    quickcheck! {
        fn signed_numbers_keep_their_order(a: i64, b: i64, shift: u32) -> bool {
            let both = (a >> (shift % 64), b >> (shift % 64));
            check(encode_int, decode_int, both, false)
                && check(encode_int_desc, decode_int_desc, both, true)
                && check(encode_comparable_varint, decode_comparable_varint, both, false)
        }

        fn unsigned_numbers_keep_their_order(a: u64, b: u64, shift: u32) -> bool {
            let both = (a >> (shift % 64), b >> (shift % 64));
            check(encode_uint, decode_uint, both, false)
                && check(encode_uint_desc, decode_uint_desc, both, true)
                && check(encode_comparable_uvarint, decode_comparable_uvarint, both, false)
        }
    }
}
