//! Keys, values and large numbers as strings of JSON.

use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use tikv::error::needs_escape;
use tikv::{Key, KeyRange};

use crate::key::parse;
use crate::output::escape_json;

/// Bytes, with the escapes of `scan --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Text(pub(super) Key);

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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Digits(pub(super) u64);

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
pub(super) struct Bounds {
    pub(super) from: Text,
    pub(super) to: Option<Text>,
}

impl Bounds {
    pub(super) fn of(range: &KeyRange) -> Self {
        let (from, to) = (Text(range.start().clone()), range.end().cloned().map(Text));
        Bounds { from, to }
    }

    pub(super) fn range(&self) -> KeyRange {
        KeyRange::new(&self.from.0, self.to.clone().map(|to| to.0))
    }
}

/// Describes the keys, by the options that select them.
impl std::fmt::Display for Bounds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let quoted = |text: &Text| crate::key::word(&text.0).replace('\'', r"\x27");
        let from = quoted(&self.from);
        match self.to.as_ref().map(quoted) {
            Some(to) => write!(f, "the keys `--from '{from}' --to '{to}'`"),
            None if self.from.0.is_empty() => f.write_str("ALL keys"),
            None => write!(f, "all keys `--from '{from}'`"),
        }
    }
}

/// Appends what `scan --json` prints between the quotes. It is several times as fast as serializing a [`Text`].
pub(super) fn write_text(out: &mut Vec<u8>, bytes: &[u8]) {
    /// The text of each byte that is ASCII or no part of a character, in a size that is fast to copy; and its length.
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
        }
    }
}
