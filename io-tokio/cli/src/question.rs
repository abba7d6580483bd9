//! The confirmation of a command that destroys data.

use std::fmt::Display;
use std::io::{self, BufRead, IsTerminal, Read, Write};

/// Whether a person can see a question and reply to it.
pub(crate) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Prints the effect of a command, and returns whether the user wants it.
pub(crate) fn is_confirmed(effect: impl Display) -> io::Result<bool> {
    write!(io::stderr(), "{effect}\nContinue? [y/N] ")?;
    let mut reply = String::new();
    io::stdin().lock().take(1024).read_line(&mut reply)?;
    Ok(["y", "yes"].contains(&&*reply.trim().to_lowercase()))
}
