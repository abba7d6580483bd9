//! Laws of the parsers of files and of typed text: no input makes one panic, and each reads what
//! its writer has written.
//!
//! The first byte of an input selects the parser. It is a letter in the corpus, so that a file of
//! it can be read and written by hand.

mod connection;
mod text;

use crate::copy::laws as export;

/// The laws of one parser.
type Laws = fn(&[u8]);

const PARSERS: [(u8, Laws); 10] = [
    (b'a', connection::address),
    (b'c', text::commit_token),
    (b'e', connection::endpoints),
    (b'f', export::file),
    (b'k', text::key),
    (b'p', connection::pem),
    (b'r', export::typed_rows),
    (b't', text::time),
    (b'u', text::units),
    (b'w', export::written_file),
];

/// Checks the laws of the parser that the input selects.
pub fn run(data: &[u8]) {
    let Some((&first, rest)) = data.split_first() else {
        return;
    };
    let named = PARSERS.iter().find(|(letter, _)| *letter == first);
    let (_, laws) = named.unwrap_or(&PARSERS[usize::from(first) % PARSERS.len()]);
    laws(rest);
}
