//! Finds the sections of PEM text (RFC 7468), and the remains of damaged ones.
//!
//! The parser of rustls silently skips a section whose first line is not exactly right. Joining
//! files makes such lines, so that parser gets only the sections that were found here.

use rustls::pki_types::pem::{PemObject, SectionKind};

use super::{Damage, Position, Problem};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";
const COMMENT_MARKS: [char; 3] = ['#', ';', '/'];
/// A line of PEM has 64 characters of Base64, and no word of a text is that long.
const DATA_CHARS_MIN: usize = 60;

pub(super) struct Section {
    pub(super) label: String,
    pub(super) position: Position,
    body: Result<String, Damage>,
}

impl Section {
    /// Decodes the body.
    pub(super) fn der(&self) -> Result<Vec<u8>, Problem> {
        let body = self.body.as_ref().map_err(|it| self.damaged(*it))?;
        // With the label of a key, decoding takes constant time.
        let pem = format!("{BEGIN}PRIVATE KEY{DASHES}\n{body}\n{END}PRIVATE KEY{DASHES}\n");
        // The parser's own error may quote a key.
        let decoded = <(SectionKind, Vec<u8>)>::from_pem_slice(pem.as_bytes());
        Ok(decoded.map_err(|_| self.damaged(Damage::Data))?.1)
    }

    pub(super) fn is_encrypted(&self) -> bool {
        let has_header = |body: &String| body.starts_with("Proc-Type:4,ENCRYPTED");
        self.label.starts_with("ENCRYPTED") || self.body.as_ref().is_ok_and(has_header)
    }

    pub(super) fn damaged(&self, damage: Damage) -> Problem {
        Problem::Damaged(self.position, damage)
    }
}

enum State {
    /// Between sections. It has the first line of any data there.
    Outside(Option<usize>),
    /// In the last section of the list, with its body so far.
    Inside(String),
    /// After a `BEGIN` line that is commented out.
    Disabled,
}

/// Returns the sections whose labels are wanted, in order. Text between sections, and sections that
/// are commented out, are skipped.
pub(super) fn find(pem: &[u8], is_wanted: fn(&str) -> bool) -> Result<Vec<Section>, Problem> {
    // Without its zeros, UTF-16 is ASCII. PowerShell appends it to files in any encoding.
    let bytes: Vec<u8> = pem.iter().copied().filter(|byte| *byte != 0).collect();
    let text = String::from_utf8_lossy(&bytes).replace("\r\n", "\n");
    let mut scanner = Scanner {
        is_wanted,
        sections: Vec::new(),
        state: State::Outside(None),
    };
    for (line, number) in text.split(['\n', '\r']).zip(1..) {
        let mut rest = Some(line);
        while let Some(line) = rest {
            // Indentation, byte order marks, and the end-of-file mark of DOS.
            rest = scanner.scan(line.trim_matches(|c: char| !c.is_ascii_graphic()), number);
        }
    }
    match scanner.sections.is_empty() && !text.contains(BEGIN) {
        true => Err(Problem::NotPem),
        false => Ok(scanner.sections),
    }
}

struct Scanner {
    is_wanted: fn(&str) -> bool,
    sections: Vec<Section>,
    state: State,
}

impl Scanner {
    /// Returns the text after an `END` marker, where the next of two joined files begins.
    fn scan<'a>(&mut self, line: &'a str, number: usize) -> Option<&'a str> {
        let marker = |prefix| line.strip_prefix(prefix)?.split_once(DASHES);
        if let Some((label, rest)) = marker(BEGIN) {
            self.state = State::Outside(None);
            if rest.is_empty() && self.push(label, number, Damage::End) {
                self.state = State::Inside(String::new());
            } else if has_data(rest) || rest.contains(END) {
                self.push(label, number, Damage::Begin);
            }
            return None;
        }
        let (end, uncommented) = (marker(END), line.trim_start_matches(COMMENT_MARKS));
        match (&mut self.state, end) {
            (State::Inside(body), None) => body.extend(line.split_whitespace()),
            (State::Inside(body), Some((label, _))) => {
                if let Some(last) = self.sections.last_mut().filter(|it| it.label == label) {
                    last.body = Ok(std::mem::take(body));
                }
            }
            _ if uncommented.trim_start().starts_with(BEGIN) => self.state = State::Disabled,
            (State::Disabled, _) if line.contains(END) => self.state = State::Outside(None),
            (State::Disabled, _) => {}
            (State::Outside(_), _) if line.starts_with('#') => {}
            (State::Outside(data), _) => {
                *data = data.or(has_data(line).then_some(number));
                if let (Some(from), Some(label)) = (*data, end_label(line)) {
                    self.state = State::Outside(None);
                    self.push(label, from, Damage::Begin);
                }
            }
        }
        let (_, rest) = end?;
        self.state = State::Outside(None);
        Some(rest)
    }

    /// Adds a section if it is wanted. It counts as damaged until it has ended properly.
    fn push(&mut self, label: &str, line: usize, damage: Damage) -> bool {
        let is_wanted = (self.is_wanted)(label);
        let number = self.sections.len() + 1;
        let item = if label.ends_with("KEY") {
            "key"
        } else {
            "certificate"
        };
        self.sections.extend(is_wanted.then(|| Section {
            label: label.to_owned(),
            position: Position { item, number, line },
            body: Err(damage),
        }));
        is_wanted
    }
}

fn has_data(line: &str) -> bool {
    let mut words = line.split(|c: char| !c.is_ascii_alphanumeric() && c != '+' && c != '/');
    words.any(|word| word.len() >= DATA_CHARS_MIN)
}

/// The label of an `END` marker anywhere in a line, even if an editor has changed its dashes.
fn end_label(line: &str) -> Option<&str> {
    let (_, rest) = line.rsplit_once("END ")?;
    let is_label = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == ' ';
    rest.split(|c| !is_label(c)).next()
}
