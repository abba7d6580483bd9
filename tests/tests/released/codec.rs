//! The bytes of every encoding in `codec`. Applications store keys that are made of them.

use std::fmt::Debug;

use tikv::codec::{self, DecodeError};

type Decode<T> = fn(&[u8]) -> Result<(T, &[u8]), DecodeError>;

/// Checks both directions, with other bytes before and after the number.
fn check<T: Copy + Debug + PartialEq>(
    encode: fn(&mut Vec<u8>, T),
    decode: Decode<T>,
    table: &[(T, &[u8])],
) {
    for &(number, bytes) in table {
        let mut key = b"head".to_vec();
        encode(&mut key, number);
        assert_eq!(key, [b"head", bytes].concat(), "{number:?}");
        let followed = [bytes, b"tail"].concat();
        assert_eq!(decode(&followed), Ok((number, &b"tail"[..])));
    }
}

#[test]
fn bytes_keep_their_released_encoding() {
    let table: [(&[u8], &[u8]); 8] = [
        (b"", b"\0\0\0\0\0\0\0\0\xf7"),
        (b"\0", b"\0\0\0\0\0\0\0\0\xf8"),
        (b"\xff\0\xf7", b"\xff\0\xf7\0\0\0\0\0\xfa"),
        (b"abcdefg", b"abcdefg\0\xfe"),
        (b"abcdefgh", b"abcdefgh\xff\0\0\0\0\0\0\0\0\xf7"),
        (b"abcdefghi", b"abcdefgh\xffi\0\0\0\0\0\0\0\xf8"),
        (b"abcdefghijklmno", b"abcdefgh\xffijklmno\0\xfe"),
        (
            b"abcdefghijklmnop",
            b"abcdefgh\xffijklmnop\xff\0\0\0\0\0\0\0\0\xf7",
        ),
    ];
    for (plain, encoded) in table {
        assert_eq!(codec::encode(plain), encoded);
        assert_eq!(codec::encoded_len(plain.len()), encoded.len());
        assert_eq!(codec::decode(encoded), Ok(plain.into()));
        let followed = [encoded, b"tail"].concat();
        let decoded = codec::decode_prefix(&followed);
        assert_eq!(decoded, Ok((plain.into(), &b"tail"[..])));
    }
}

#[test]
fn signed_numbers_keep_their_released_encoding() {
    let ascending: &[(i64, &[u8])] = &[
        (i64::MIN, b"\0\0\0\0\0\0\0\0"),
        (-1, b"\x7f\xff\xff\xff\xff\xff\xff\xff"),
        (0, b"\x80\0\0\0\0\0\0\0"),
        (0x0102_0304_0506_0708, b"\x81\x02\x03\x04\x05\x06\x07\x08"),
        (i64::MAX, b"\xff\xff\xff\xff\xff\xff\xff\xff"),
    ];
    check(codec::encode_int, codec::decode_int, ascending);
    let descending: &[(i64, &[u8])] = &[
        (i64::MIN, b"\xff\xff\xff\xff\xff\xff\xff\xff"),
        (-1, b"\x80\0\0\0\0\0\0\0"),
        (0, b"\x7f\xff\xff\xff\xff\xff\xff\xff"),
        (0x0102_0304_0506_0708, b"\x7e\xfd\xfc\xfb\xfa\xf9\xf8\xf7"),
        (i64::MAX, b"\0\0\0\0\0\0\0\0"),
    ];
    check(codec::encode_int_desc, codec::decode_int_desc, descending);
}

#[test]
fn unsigned_numbers_keep_their_released_encoding() {
    let ascending: &[(u64, &[u8])] = &[
        (0, b"\0\0\0\0\0\0\0\0"),
        (0x0102_0304_0506_0708, b"\x01\x02\x03\x04\x05\x06\x07\x08"),
        (u64::MAX, b"\xff\xff\xff\xff\xff\xff\xff\xff"),
    ];
    check(codec::encode_uint, codec::decode_uint, ascending);
    let descending: &[(u64, &[u8])] = &[
        (0, b"\xff\xff\xff\xff\xff\xff\xff\xff"),
        (0x0102_0304_0506_0708, b"\xfe\xfd\xfc\xfb\xfa\xf9\xf8\xf7"),
        (u64::MAX, b"\0\0\0\0\0\0\0\0"),
    ];
    check(codec::encode_uint_desc, codec::decode_uint_desc, descending);
}

#[test]
fn unsigned_varints_keep_their_released_encoding() {
    check(
        codec::encode_comparable_uvarint,
        codec::decode_comparable_uvarint,
        &[
            (0, b"\x08"),
            (239, b"\xf7"),
            (240, b"\xf8\xf0"),
            (255, b"\xf8\xff"),
            (256, b"\xf9\x01\0"),
            (0xffff, b"\xf9\xff\xff"),
            (0x01_0203, b"\xfa\x01\x02\x03"),
            (0x0102_0304, b"\xfb\x01\x02\x03\x04"),
            (1 << 32, b"\xfc\x01\0\0\0\0"),
            (1 << 40, b"\xfd\x01\0\0\0\0\0"),
            (1 << 48, b"\xfe\x01\0\0\0\0\0\0"),
            (1 << 56, b"\xff\x01\0\0\0\0\0\0\0"),
            (u64::MAX, b"\xff\xff\xff\xff\xff\xff\xff\xff\xff"),
        ],
    );
}

#[test]
fn signed_varints_keep_their_released_encoding() {
    check(
        codec::encode_comparable_varint,
        codec::decode_comparable_varint,
        &[
            (i64::MIN, b"\0\x80\0\0\0\0\0\0\0"),
            (-(1 << 56), b"\0\xff\0\0\0\0\0\0\0"),
            (-(1 << 48), b"\x01\xff\0\0\0\0\0\0"),
            (-(1 << 40), b"\x02\xff\0\0\0\0\0"),
            (-(1 << 32), b"\x03\xff\0\0\0\0"),
            (-(1 << 24), b"\x04\xff\0\0\0"),
            (-0x1_0000, b"\x05\xff\0\0"),
            (-0xffff, b"\x06\0\x01"),
            (-256, b"\x06\xff\0"),
            (-255, b"\x07\x01"),
            (-1, b"\x07\xff"),
            (0, b"\x08"),
            (239, b"\xf7"),
            (240, b"\xf8\xf0"),
            (0x01_0203, b"\xfa\x01\x02\x03"),
            (i64::MAX, b"\xff\x7f\xff\xff\xff\xff\xff\xff\xff"),
        ],
    );
}

#[test]
fn invalid_encodings_fail_with_their_released_errors() {
    let table: [(&[u8], DecodeError); 4] = [
        (b"abcdefgh\xff", DecodeError::Truncated),
        (b"abcdefgh\xf6", DecodeError::BadMarker(0xf6)),
        (b"abcdefgh\xfe", DecodeError::BadPadding),
        (b"abcdefg\0\xfexy", DecodeError::Trailing(2)),
    ];
    for (bytes, error) in table {
        assert_eq!(codec::decode(bytes), Err(error));
    }
    assert_eq!(codec::decode_int(&[0; 7]), Err(DecodeError::Truncated));
    let negative = codec::decode_comparable_uvarint(b"\x07\xff");
    assert_eq!(negative, Err(DecodeError::BadMarker(7)));
    let too_large = codec::decode_comparable_varint(&[0xff; 9]);
    assert_eq!(too_large, Err(DecodeError::BadMarker(0xff)));
}
