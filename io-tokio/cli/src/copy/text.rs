//! Keys, values and large numbers as strings of JSON.

use std::hint::select_unpredictable;
use std::sync::LazyLock;

use base64::Engine;
use serde::{Deserialize, Serialize};
use tikv::error::needs_escape;
use tikv::{Key, KeyRange};

use crate::key::parse;
use crate::output::escape_json;

/// Bytes, with the escapes of `scan --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Text(pub(super) Key);

impl TryFrom<String> for Text {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.contains('\\') {
            true => parse(&text).map(Text),
            false => Ok(Text(text.into())),
        }
    }
}

impl From<Text> for String {
    fn from(text: Text) -> String {
        text.0.to_string()
    }
}

/// A number in a string, since `jq` and others round numbers above 2^53.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Digits(pub(super) u64);

impl TryFrom<String> for Digits {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse().map(Digits)
    }
}

impl From<Digits> for String {
    fn from(digits: Digits) -> String {
        digits.0.to_string()
    }
}

/// A range as the fields `from` and `to`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Bounds {
    pub(crate) from: Text,
    pub(crate) to: Option<Text>,
}

impl Bounds {
    pub(crate) fn of(range: &KeyRange) -> Self {
        let (from, to) = (Text(range.start().clone()), range.end().cloned().map(Text));
        Bounds { from, to }
    }

    pub(crate) fn range(&self) -> KeyRange {
        KeyRange::new(&self.from.0, self.to.clone().map(|to| to.0))
    }
}

/// Describes the keys, by the options that select them.
impl std::fmt::Display for Bounds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let from = quoted(&self.from.0);
        match self.to.as_ref().map(|to| quoted(&to.0)) {
            Some(to) => write!(f, "the keys `--from {from} --to {to}`"),
            None if self.from.0.is_empty() => f.write_str("ALL keys"),
            None => write!(f, "all keys `--from {from}`"),
        }
    }
}

/// A key as an argument for a shell.
pub(crate) fn quoted(key: &Key) -> String {
    format!("'{}'", crate::key::word(key).replace('\'', r"\x27"))
}

/// Appends what `scan --json` prints between the quotes. It is several times as fast as serializing
/// a [`Text`].
pub(crate) fn write_text(out: &mut Vec<u8>, bytes: &[u8]) {
    /// The text of each byte that is ASCII or no part of a character, in a size that is fast to
    /// copy; and its length.
    static SINGLE: LazyLock<[([u8; 8], usize); 256]> = LazyLock::new(|| {
        std::array::from_fn(|byte| {
            let text = as_scan_prints(&[byte as u8]);
            (
                std::array::from_fn(|index| text[index % text.len()]),
                text.len(),
            )
        })
    });

    // Without a branch for each byte, the compiler vectorizes this.
    let is_plain = |byte: u8| (b' '..=b'~').contains(&byte) & (byte != b'"') & (byte != b'\\');
    if bytes.iter().fold(true, |all, byte| all & is_plain(*byte)) {
        return out.extend_from_slice(bytes);
    }
    let (single, mut rest) = (&*SINGLE, bytes);
    while let [byte, after @ ..] = rest {
        // A character beyond ASCII begins with a lead byte and a continuation byte.
        if (*byte >= 0xc2) & (after.first().unwrap_or(&0) & 0xc0 == 0x80)
            && let Some((encoded, after)) = rest.split_at_checked(byte.leading_ones() as usize)
            && let Ok(char) = str::from_utf8(encoded)
        {
            match char.contains(needs_escape) {
                true => out.extend(as_scan_prints(encoded)),
                false => out.extend(encoded),
            }
            rest = after;
        } else {
            let (text, len) = &single[usize::from(*byte)];
            out.extend(text);
            out.truncate(out.len() - text.len() + len);
            rest = after;
        }
    }
}

/// Reads what [`write_text`] has appended, and returns the input from the closing quote on. It is
/// several times as fast as deserializing a [`Text`], to which it leaves other spellings. It does
/// not check the syntax, so the caller must verify a checksum.
pub(crate) fn read_text(input: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (plain, mut rest) = input.split_at(memchr::memchr2(b'"', b'\\', input)?);
    if rest.starts_with(b"\"") {
        return Some((plain.to_vec(), rest));
    }
    let mut out = Vec::with_capacity(input.len());
    out.extend(plain);
    loop {
        // In binary data, no branch could predict whether the next byte is escaped.
        let next: [u8; 8] = *rest.first_chunk()?;
        let is_hex =
            u64::from_le_bytes(next) & 0xff_ffff == u64::from_le_bytes(*b"\\\\x\0\0\0\0\0");
        match select_unpredictable(is_hex, 0, next[0]) {
            b'"' => break,
            b'\\' => rest = read_escape(rest, &mut out)?,
            byte => {
                let digit = |letter: u8| (letter & 0xf) + 9 * (letter >> 6);
                out.push(select_unpredictable(
                    is_hex,
                    digit(next[3]) << 4 | digit(next[4]),
                    byte,
                ));
                rest = &rest[1 + 4 * usize::from(is_hex)..];
            }
        }
    }
    out.shrink_to_fit();
    Some((out, rest))
}

/// Appends the bytes of an escape other than `\xNN`, and returns the input after it.
fn read_escape<'a>(input: &'a [u8], out: &mut Vec<u8>) -> Option<&'a [u8]> {
    let numbered = |hex| char::from_u32(u32::from_str_radix(str::from_utf8(hex).ok()?, 16).ok()?);
    let (letter, rest) = match &input[1..] {
        [b'"', rest @ ..] => ('"', rest),
        [b'\\', b'n', rest @ ..] => ('\n', rest),
        [b'\\', b'r', rest @ ..] => ('\r', rest),
        [b'\\', b't', rest @ ..] => ('\t', rest),
        [b'\\', b'\\', b'\\', rest @ ..] => ('\\', rest),
        [b'\\', b'u', b'{', rest @ ..] => {
            let end = memchr::memchr(b'}', rest)?;
            (numbered(&rest[..end])?, &rest[end + 1..])
        }
        [b'u', rest @ ..] => (
            numbered(rest.get(..4)?).filter(|it| *it != '\\')?,
            &rest[4..],
        ),
        _ => return None,
    };
    out.extend(letter.encode_utf8(&mut [0; 4]).as_bytes());
    Some(rest)
}

/// Whether bytes are not text. A text with a few escapes stays readable.
pub(crate) fn is_binary(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_err() || bytes.iter().fold(false, |any, byte| any | (*byte < b'\t'))
}

pub(crate) fn write_base64(out: &mut Vec<u8>, bytes: &[u8]) -> std::io::Result<()> {
    let start = out.len();
    out.resize(start + bytes.len().div_ceil(3) * 4, 0);
    base64()
        .encode_slice(bytes, &mut out[start..])
        .map(drop)
        .map_err(std::io::Error::other)
}

pub(crate) fn read_base64(text: &[u8]) -> Option<Vec<u8>> {
    base64().decode(text).ok()
}

fn base64() -> &'static impl Engine {
    #[cfg(target_arch = "x86_64")]
    {
        use base64::engine::{Simd, general_purpose::PAD};

        static ENGINE: LazyLock<Simd> = LazyLock::new(|| Simd::standard(PAD));
        &*ENGINE
    }
    #[cfg(not(target_arch = "x86_64"))]
    &base64::engine::general_purpose::STANDARD
}

fn as_scan_prints(bytes: &[u8]) -> Vec<u8> {
    let json = serde_json::Value::from(Key::from(bytes).to_string());
    let quoted = escape_json(&json.to_string());
    quoted.as_bytes()[1..quoted.len() - 1].to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fast_path_prints_as_scan_does_and_can_be_read() {
        let pairs = (0..=u16::MAX).map(|pair| pair.to_be_bytes().to_vec());
        let others = ["", r"\empty", "a\u{2028}\u{202e}€😀\"", "\u{feff}"];
        let others = others.map(|text| text.as_bytes().to_vec());
        for bytes in pairs.chain(others).chain([b"\xf0\x9f\x98a\xff".to_vec()]) {
            let mut text = Vec::new();
            write_text(&mut text, &bytes);
            assert_eq!(text, as_scan_prints(&bytes));
            let read: Text = serde_json::from_slice(&[b"\"", &*text, b"\""].concat()).unwrap();
            assert_eq!(*read.0, *bytes);
            let rest = br#"","crc":1}"#;
            text.extend(rest);
            assert_eq!(read_text(&text), Some((bytes, &rest[..])));
        }
    }
}
