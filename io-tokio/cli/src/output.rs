//! What commands print: text with colours where the terminal has them and `NO_COLOR` is not set, or JSON.
//! Both are escaped here, so no text of a server can add a line or control the terminal.

use std::io::{self, Write};

use anstyle::{AnsiColor, Style};
use serde_json::Value;
use tikv::error::{Escaped, needs_escape};

/// The style of keys and names.
const NAME: Style = AnsiColor::Cyan.on_default();

#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    pub(crate) json: bool,
}

impl Output {
    /// Prints one line: its name and the rest, or the JSON.
    pub(crate) fn line(
        self,
        name: impl std::fmt::Display,
        rest: impl std::fmt::Display,
        json: &Value,
    ) -> io::Result<()> {
        match self.json {
            true => print_json(&json.to_string()).map(drop),
            false => print_text(name, rest).map(drop),
        }
    }

    /// As [`line`](Self::line), with one JSON object that has the fields of all `parts`, in their order. A `Value` would
    /// sort them, and move the fields that scripts know.
    pub(crate) fn joined_line(
        self,
        name: impl std::fmt::Display,
        rest: impl std::fmt::Display,
        parts: &[Value],
    ) -> io::Result<()> {
        self.measured_line(name, rest, parts).map(drop)
    }

    /// As [`joined_line`](Self::joined_line), and returns the bytes of the line without its colours.
    pub(crate) fn measured_line(
        self,
        name: impl std::fmt::Display,
        rest: impl std::fmt::Display,
        parts: &[Value],
    ) -> io::Result<usize> {
        if !self.json {
            return print_text(name, rest);
        }
        let fields = parts.iter().filter_map(Value::as_object).flatten();
        let fields = fields.map(|(name, value)| format!("{}:{value}", Value::from(&**name)));
        print_json(&format!("{{{}}}", fields.collect::<Vec<_>>().join(",")))
    }

    /// Prints one line: only its name, or the JSON.
    pub(crate) fn name(self, name: impl std::fmt::Display, json: &Value) -> io::Result<()> {
        let name = Escaped::whole(name);
        match self.json {
            true => print_json(&json.to_string()).map(drop),
            false => writeln!(anstream::stdout(), "{NAME}{name}{NAME:#}"),
        }
    }
}

fn print_text(name: impl std::fmt::Display, rest: impl std::fmt::Display) -> io::Result<usize> {
    let (name, rest) = (
        Escaped::whole(name).to_string(),
        Escaped::whole(rest).to_string(),
    );
    writeln!(anstream::stdout(), "{NAME}{name}{NAME:#}  {rest}")?;
    Ok(name.len() + rest.len() + "  \n".len())
}

fn print_json(json: &str) -> io::Result<usize> {
    let line = escape_json(json);
    writeln!(anstream::stdout(), "{line}").map(|()| line.len() + 1)
}

/// Makes JSON safe for a terminal. `serde_json` escapes only the characters below a space. The others can
/// occur only in strings, whose values JSON's own escapes do not change.
pub(crate) fn escape_json(json: &str) -> String {
    let mut line = String::with_capacity(json.len());
    for char in json.chars() {
        match needs_escape(char) {
            true => line += &format!("\\u{:04x}", u32::from(char)),
            false => line.push(char),
        }
    }
    line
}

/// Adds a field `NAME_str` for each of these fields, with its numbers as strings. Many readers of JSON round numbers
/// above 2^53.
pub(crate) fn with_strings(mut json: Value, names: &[&str]) -> Value {
    for name in names {
        json[format!("{name}_str")] = as_strings(&json[name]);
    }
    json
}

fn as_strings(value: &Value) -> Value {
    match value {
        Value::Number(number) => number.to_string().into(),
        Value::Array(values) => values.iter().map(as_strings).collect(),
        other => other.clone(),
    }
}

/// A number with its noun, such as `1 row` or `2 rows`.
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
