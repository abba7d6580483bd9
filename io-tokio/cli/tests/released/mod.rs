//! Format 1 of the command line: the commands, flags, output and exit statuses that scripts depend on.
//!
//! All expected values are literals, taken from the releases `764d7d0` to 0.1.3.
//! If a test here fails, repair the code and keep the value. New commands, flags and JSON fields do
//! not fail these tests. `src/copy/tests/released.rs` reads the files and records that the releases
//! have written.

mod cluster;
mod data;
#[cfg(target_os = "linux")]
mod recipes;
mod times;
mod usage;

use serde_json::Value;

use crate::program::Ended;

impl Ended {
    /// The message of a run that must have failed with status 1.
    #[track_caller]
    fn failure(self) -> String {
        assert_eq!(self.status, Some(1), "{self:?}");
        let last = self.error.lines().last().unwrap_or_default();
        let message = last.strip_prefix("error: ");
        message.unwrap_or_else(|| panic!("{self:?}")).to_owned()
    }

    /// Checks that each line is a JSON object with at least the expected fields, and returns the objects.
    #[track_caller]
    fn json(self, expected: &[Value]) -> Vec<Value> {
        let out = self.ok();
        let lines = out.lines().map(|line| serde_json::from_str(line).unwrap());
        let lines: Vec<Value> = lines.collect();
        assert_eq!(lines.len(), expected.len(), "{out}");
        for (line, expected) in lines.iter().zip(expected) {
            for (name, value) in expected.as_object().unwrap() {
                assert_eq!(line.get(name), Some(value), "{name} in {line}");
            }
        }
        lines
    }
}

/// Compares a text with a pattern in which `#` stands for a decimal number.
#[track_caller]
fn assert_matches(text: &str, pattern: &str) {
    let mut parts = pattern.split('#');
    let mut rest = text.strip_prefix(parts.next().unwrap());
    for part in parts {
        rest = rest
            .filter(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
            .map(|rest| rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.'))
            .and_then(|rest| rest.strip_prefix(part));
    }
    assert_eq!(rest, Some(""), "{text:?} does not match {pattern:?}");
}
