//! The rule for text from outside the client in errors, logs, metric labels and terminals.

use std::fmt::{self, Display, Write as _};

/// Displays a text as one line of bounded length that can't control a terminal.
///
/// The characters of [`needs_escape`] get the escapes of keys, such as `\n`, `\x1b` and `\u{202e}`.
/// A text that is then longer than 4 KiB loses its middle. Backslashes stay as they are, so
/// applying this twice changes nothing more.
///
/// Errors, log events and metric labels use it already. Use it to print other texts of servers,
/// such as the labels of a store.
///
/// ```
/// use tikv_core::error::Escaped;
///
/// assert_eq!(Escaped::new("Zürich\r\n").to_string(), r"Zürich\r\n");
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Escaped<T> {
    text: T,
    max_bytes: usize,
}

impl<T: Display> Escaped<T> {
    /// Escapes a text, and shortens a long one.
    pub fn new(text: T) -> Self {
        Escaped::within(text, MAX_BYTES)
    }

    /// Escapes a text of any length.
    pub fn whole(text: T) -> Self {
        Escaped::within(text, usize::MAX)
    }

    /// Escapes one of several texts of a message, so that the words between them are kept.
    pub(super) fn part(text: T) -> Self {
        Escaped::within(text, MAX_BYTES / 3)
    }

    fn within(text: T, max_bytes: usize) -> Self {
        Escaped { text, max_bytes }
    }
}

impl<T: Display> Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        write!(text, "{}", self.text)?;
        if fitting_len(text.chars(), self.max_bytes) == text.len() {
            return write_escaped(f, &text);
        }
        // The end of a message has its cause or the next step.
        let half = (self.max_bytes - GAP.len()) / 2;
        write_escaped(f, &text[..fitting_len(text.chars(), half)])?;
        f.write_str(GAP)?;
        write_escaped(
            f,
            &text[text.len() - fitting_len(text.chars().rev(), half)..],
        )
    }
}

/// Whether [`Escaped`] escapes a character: a control character, a line or paragraph separator, or
/// a bidirectional embedding, override or isolate.
pub fn needs_escape(char: char) -> bool {
    char.is_control() || matches!(char, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// The unescaped length of the first characters that fit into `max_bytes` when they are escaped.
fn fitting_len(chars: impl Iterator<Item = char>, max_bytes: usize) -> usize {
    let mut len = 0;
    let mut escaped_len = 0;
    for char in chars {
        escaped_len += if needs_escape(char) {
            escape(char).len()
        } else {
            char.len_utf8()
        };
        if escaped_len > max_bytes {
            break;
        }
        len += char.len_utf8();
    }
    len
}

fn write_escaped(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    let mut start = 0;
    for (at, char) in text.char_indices().filter(|(_, it)| needs_escape(*it)) {
        write!(f, "{}{}", &text[start..at], escape(char))?;
        start = at + char.len_utf8();
    }
    f.write_str(&text[start..])
}

fn escape(char: char) -> String {
    if char.is_ascii() {
        (char as u8).escape_ascii().to_string()
    } else {
        char.escape_unicode().to_string()
    }
}

const MAX_BYTES: usize = 4096;
const GAP: &str = " [shortened] ";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::base::Key;

    #[test]
    fn only_characters_that_change_the_layout_are_escaped() {
        let ordinary = "Zürich 東京 שלום\u{200f} 👩\u{200d}💻 \"a\" C:\\new";
        for (text, expected) in [
            ("a\r\n\tb", r"a\r\n\tb"),
            ("\0\x1b[2J\x7f", r"\x00\x1b[2J\x7f"),
            ("\u{85}\u{9b}", r"\u{85}\u{9b}"),
            ("\u{2028}\u{2029}", r"\u{2028}\u{2029}"),
            ("\u{202e}a\u{2066}", r"\u{202e}a\u{2066}"),
            (ordinary, ordinary),
        ] {
            assert_eq!(Escaped::new(text).to_string(), expected);
        }
        for control in ('\0'..='\u{ff}').filter(|it| it.is_control()) {
            assert_eq!(escape(control), Key::from(control.to_string()).to_string());
        }
    }

    #[test]
    fn a_long_text_keeps_both_ends() {
        let longest = "a".repeat(MAX_BYTES);
        assert_eq!(Escaped::new(&longest).to_string(), longest);
        let long = format!("start{longest}end");
        let shown = Escaped::new(&long).to_string();
        assert!(shown.starts_with("starta") && shown.contains(GAP) && shown.ends_with("aend"));
        assert_eq!(Escaped::whole(&long).to_string(), long);
    }

    proptest! {
        #[test]
        fn any_text_becomes_one_short_line_that_is_not_escaped_again(
            text in "[a\\\\ü東\n\x1b\u{9b}\u{202e}]{0,40}",
            max_bytes in GAP.len()..100,
        ) {
            let once = Escaped::within(&text, max_bytes).to_string();
            prop_assert!(once.len() <= max_bytes && !once.contains(needs_escape), "{once:?}");
            prop_assert_eq!(&Escaped::within(&once, max_bytes).to_string(), &once);
        }
    }
}
