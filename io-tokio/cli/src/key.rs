//! Keys and values as text. What is printed can be written on a command line again.

use tikv::Key;

/// The bytes that a text stands for: `\xNN`, `\n`, `\r`, `\t`, `\\`, `\"`, `\'` and `\u{..}` are escapes, as in what
/// is printed.
pub(crate) fn parse(text: &str) -> Result<Key, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((plain, escape)) = rest.split_once('\\') {
        bytes.extend_from_slice(plain.as_bytes());
        let mut letters = escape.chars();
        match letters.next() {
            Some('n') => bytes.push(b'\n'),
            Some('r') => bytes.push(b'\r'),
            Some('t') => bytes.push(b'\t'),
            Some(same @ ('\\' | '"' | '\'')) => bytes.push(same as u8),
            Some('x') => {
                let byte = escape
                    .get(1..3)
                    .and_then(|hex| u8::from_str_radix(hex, 16).ok());
                bytes.push(byte.ok_or("\\x needs two hexadecimal digits")?);
                letters = escape[3..].chars();
            }
            Some('u') => {
                let braces = escape[1..]
                    .strip_prefix('{')
                    .and_then(|rest| rest.split_once('}'));
                let (hex, after) = braces.ok_or("write \\u{..}")?;
                let letter = u32::from_str_radix(hex, 16).ok().and_then(char::from_u32);
                let letter = letter.ok_or_else(|| format!("\\u{{{hex}}} is no character"))?;
                bytes.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
                letters = after.chars();
            }
            _ => return Err("write \\\\ for a backslash".into()),
        }
        rest = letters.as_str();
    }
    bytes.extend_from_slice(rest.as_bytes());
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_printed_can_be_read() {
        let odd = "a\\b\n\u{85}ü\"'".as_bytes();
        for bytes in [&b"plain"[..], b"\x00\xFF\x7F\t", odd, b"\xE2\x82", b""] {
            let key = Key::from(bytes);
            let quoted = format!("{key:?}");
            assert_eq!(parse(&quoted[1..quoted.len() - 1]).as_ref(), Ok(&key));
            assert_eq!(parse(&key.to_string()), Ok(key));
        }
        for wrong in ["\\", "\\x", "\\xg0", "\\xü", "\\u{110000}", "\\u41", "\\q"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
