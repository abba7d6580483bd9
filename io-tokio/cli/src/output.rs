//! What commands print: text with colours where the terminal has them and `NO_COLOR` is not set, or JSON.

use std::io::{self, Write};

use anstyle::{AnsiColor, Style};
use serde_json::Value;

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
            true => writeln!(anstream::stdout(), "{json}"),
            false => writeln!(anstream::stdout(), "{NAME}{name}{NAME:#}  {rest}"),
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
        if !self.json {
            return self.line(name, rest, &Value::Null);
        }
        let fields = parts.iter().filter_map(Value::as_object).flatten();
        let fields = fields.map(|(name, value)| format!("{}:{value}", Value::from(&**name)));
        writeln!(
            anstream::stdout(),
            "{{{}}}",
            fields.collect::<Vec<_>>().join(",")
        )
    }

    /// Prints one line: only its name, or the JSON.
    pub(crate) fn name(self, name: impl std::fmt::Display, json: &Value) -> io::Result<()> {
        match self.json {
            true => writeln!(anstream::stdout(), "{json}"),
            false => writeln!(anstream::stdout(), "{NAME}{name}{NAME:#}"),
        }
    }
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
