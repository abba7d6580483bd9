//! What commands print: text with colours where the terminal has them and `NO_COLOR` is not set, or JSON.

use std::io::{self, Write};

use anstyle::{AnsiColor, Style};
use serde_json::Value;

/// The style of keys and names.
pub(crate) const NAME: Style = AnsiColor::Cyan.on_default();
/// The style of failures.
pub(crate) const ERROR: Style = AnsiColor::Red.on_default().bold();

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
            false => writeln!(
                anstream::stdout(),
                "{NAME}{name}{}  {rest}",
                NAME.render_reset()
            ),
        }
    }
}
