//! Failures, their exit statuses, and other messages on standard error.

use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;

use anstyle::{AnsiColor, Style};

/// Why a command has failed, as it is printed.
pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A failed raw write that may have been applied.
#[derive(Debug)]
struct UndeterminedRawWrite(tikv::Error);

impl Display for UndeterminedRawWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the result of the write is undetermined: {}", self.0)
    }
}

impl std::error::Error for UndeterminedRawWrite {}

/// Classifies the error of a raw write. The client repeats such a write after a lost response, and its error does not
/// say whether an attempt was applied.
pub(crate) fn of_raw_write(error: tikv::Error) -> Failure {
    match error.is_temporary() {
        true => UndeterminedRawWrite(error).into(),
        false => error.into(),
    }
}

/// Takes a closed standard output for success: the reader has seen enough, as in `tikv scan | head`.
pub(crate) fn ignore_closed_pipe(result: Result<(), Failure>) -> Result<(), Failure> {
    result.or_else(
        |failure| match failure.downcast_ref().map(io::Error::kind) {
            Some(io::ErrorKind::BrokenPipe) => Ok(()),
            _ => Err(failure),
        },
    )
}

/// Prints the failure of a command, if any, and returns the exit status.
pub(crate) fn report(result: Result<(), Failure>) -> ExitCode {
    let Err(failure) = ignore_closed_pipe(result) else {
        return ExitCode::SUCCESS;
    };
    let message = failure.to_string();
    // The library names its own API.
    let hint = match message.contains("Config::with_tls") || message.contains("Tls::") {
        true => "; on the command line, `--ca`, `--cert` and `--client-key` name the TLS files",
        false => "",
    };
    note(format_args!("{ERROR}error:{ERROR:#} {message}{hint}"));
    let is_undetermined = failure.is::<UndeterminedRawWrite>()
        || failure
            .downcast_ref()
            .is_some_and(tikv::Error::is_undetermined);
    match is_undetermined {
        true => ExitCode::from(UNDETERMINED),
        false => ExitCode::FAILURE,
    }
}

/// Reports a probable mistake that does not change the exit status.
pub(crate) fn warn(message: impl Display) {
    note(format_args!("{WARNING}warning:{WARNING:#} {message}"));
}

/// Prints a line on standard error. If that fails, the exit status must still be the command's own.
pub(crate) fn note(message: impl Display) {
    let _ = writeln!(anstream::stderr(), "{message}");
}

/// The exit status after a write that may have been applied. Clap uses 2 for syntax errors.
const UNDETERMINED: u8 = 3;
const ERROR: Style = AnsiColor::Red.on_default().bold();
const WARNING: Style = AnsiColor::Yellow.on_default().bold();
