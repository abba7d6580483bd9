//! The variable-length numbers of Go's `encoding/binary` and of Protocol Buffers. They do not keep
//! the order of numbers, so they are for values and not for keys.

use bytes::BufMut;

use super::DecodeError;

/// Set in each byte that another one follows.
const MORE: u8 = 0x80;
const LEN_MAX: usize = 10;

/// Writes an unsigned number in one to ten bytes. **The encoding does not keep the order.**
pub fn encode_uvarint(buf: &mut impl BufMut, mut number: u64) {
    while number >= u64::from(MORE) {
        buf.put_u8(number as u8 | MORE);
        number >>= 7;
    }
    buf.put_u8(number as u8);
}

/// Reads a number written by [`encode_uvarint`].
pub fn decode_uvarint(bytes: &[u8]) -> Result<(u64, &[u8]), DecodeError> {
    let mut number = 0;
    for (index, byte) in bytes.iter().enumerate() {
        if index == LEN_MAX - 1 && *byte > 1 {
            return Err(DecodeError::BadMarker(*byte));
        }
        number |= u64::from(byte & !MORE) << (7 * index);
        if byte & MORE == 0 {
            return Ok((number, &bytes[index + 1..]));
        }
    }
    Err(DecodeError::Truncated)
}

/// Writes a signed number in one to ten bytes, in zigzag encoding. **The encoding does not keep the
/// order.**
pub fn encode_varint(buf: &mut impl BufMut, number: i64) {
    encode_uvarint(buf, ((number << 1) ^ (number >> 63)) as u64);
}

/// Reads a number written by [`encode_varint`].
pub fn decode_varint(bytes: &[u8]) -> Result<(i64, &[u8]), DecodeError> {
    let (zigzag, rest) = decode_uvarint(bytes)?;
    Ok(((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_encodings() {
        let known: [(i64, &[u8]); 6] = [
            (0, &[0]),
            (-1, &[1]),
            (63, &[0x7E]),
            (-65, &[0x81, 1]),
            (i64::MAX, &[0xFE, 255, 255, 255, 255, 255, 255, 255, 255, 1]),
            (i64::MIN, &[255, 255, 255, 255, 255, 255, 255, 255, 255, 1]),
        ];
        for (number, expected) in known {
            let mut bytes = Vec::new();
            encode_varint(&mut bytes, number);
            assert_eq!(bytes, expected);
            bytes.push(9);
            assert_eq!(decode_varint(&bytes), Ok((number, &[9][..])));
        }
        assert_eq!(decode_uvarint(&[0xAC, 2]), Ok((300, &[][..])));
        assert_eq!(decode_uvarint(&[0x80]), Err(DecodeError::Truncated));
        assert_eq!(decode_uvarint(&[255; 11]), Err(DecodeError::BadMarker(255)));
    }
}
