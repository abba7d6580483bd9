//! Keys and values as text. What is printed can be written on a command line again.

use tikv::Key;
use tikv::error::Escaped;

/// The help on escapes.
pub(crate) const ESCAPES: &str = r#"Keys and values are text with these escapes. Put them in single quotes in a shell.
  \xNN      the byte with two hexadecimal digits
  \n \r \t  newline, carriage return, tab
  \\ \" \'  backslash, double quote, single quote
  \u{N}     the Unicode character with this hexadecimal number, in UTF-8
  \empty    as a whole argument: the empty key or value
Any other backslash is an error."#;

/// The empty key as a word.
const EMPTY: &str = r"\empty";

/// A key as one word that [`parse`] accepts. A shell does not split it or take it for a pattern when it substitutes a
/// command's output, and a command does not take it for an option.
pub(crate) fn word(key: &Key) -> String {
    if key.is_empty() {
        return EMPTY.into();
    }
    let mut word = String::new();
    // The escapes that `Key` prints contain none of these characters.
    for letter in key.to_string().chars() {
        let is_special = match letter {
            ' ' | '*' | '?' | '[' => true,
            '-' => word.is_empty(),
            // The extended patterns of bash and ksh.
            '(' => word.ends_with(['+', '@', '!']),
            _ => false,
        };
        if is_special {
            word += &format!("\\x{:02x}", u32::from(letter));
        } else if letter.is_whitespace() {
            word.extend(letter.escape_unicode());
        } else {
            word.push(letter);
        }
    }
    word
}

/// The bytes that a text with [escapes](ESCAPES) stands for.
pub(crate) fn parse(text: &str) -> Result<Key, String> {
    if text == EMPTY {
        return Ok(Key::EMPTY);
    }
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    // Binary data has an escape every few bytes, for which `split_once` is slow.
    while let Some(index) = rest.bytes().position(|byte| byte == b'\\') {
        let (plain, escape) = (&rest[..index], &rest[index + 1..]);
        bytes.extend_from_slice(plain.as_bytes());
        let mut letters = escape.chars();
        match letters.next() {
            Some('n') => bytes.push(b'\n'),
            Some('r') => bytes.push(b'\r'),
            Some('t') => bytes.push(b'\t'),
            Some(same @ ('\\' | '"' | '\'')) => bytes.push(same as u8),
            Some('x') => {
                let byte = escape.get(1..3).and_then(hexadecimal);
                let advice = r"\x needs two hexadecimal digits; write \\ for a backslash";
                bytes.push(byte.ok_or(advice)? as u8);
                letters = escape[3..].chars();
            }
            Some('u') => {
                let braces = escape[1..]
                    .strip_prefix('{')
                    .and_then(|rest| rest.split_once('}'));
                let (hex, after) =
                    braces.ok_or(r"write \u{..} for a character, or \\ for a backslash")?;
                let letter = hexadecimal(hex).and_then(char::from_u32);
                let letter = letter
                    .ok_or_else(|| format!("\\u{{{}}} is no character", Escaped::new(hex)))?;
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

fn hexadecimal(digits: &str) -> Option<u32> {
    // `from_str_radix` accepts a sign.
    u32::from_str_radix(digits, 16)
        .ok()
        .filter(|_| !digits.starts_with('+'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_key_parses_to_the_same_bytes() {
        let odd = "a\\b\n\u{85}ü\"'".as_bytes();
        for bytes in [&b"plain"[..], b"\x00\xFF\x7F\t", odd, b"\xE2\x82", b""] {
            let key = Key::from(bytes);
            let quoted = format!("{key:?}");
            assert_eq!(parse(&quoted[1..quoted.len() - 1]).as_ref(), Ok(&key));
            assert_eq!(parse(&key.to_string()), Ok(key));
        }
        for wrong in [
            "\\",
            "\\x",
            "\\xg0",
            "\\xü",
            "\\u{110000}",
            "\\u41",
            "\\q",
            "\\x+1",
            "a\\empty",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_key_is_printed_as_one_word() {
        for (key, printed) in [
            ("user/a-1_(b).c", "user/a-1_(b).c"),
            ("", r"\empty"),
            (r"\empty", r"\\empty"),
            ("a b\u{a0}", r"a\x20b\u{a0}"),
            ("*?[a]", r"\x2a\x3f\x5ba]"),
            ("@(a)", r"@\x28a)"),
            ("--raw", r"\x2d-raw"),
        ] {
            assert_eq!(word(&key.into()), printed);
            assert_eq!(parse(printed), Ok(key.into()));
        }
        for pair in 0..=u16::MAX {
            let key = Key::from(pair.to_be_bytes());
            let word = word(&key);
            assert!(!word.contains(char::is_whitespace), "{word}");
            assert_eq!(parse(&word), Ok(key));
        }
    }
}
