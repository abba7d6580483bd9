//! Failures, their exit statuses, and other messages on standard error.

use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;

use anstyle::{AnsiColor, Style};
use tikv::driver::Why;
use tikv::error::{Escaped, TransportError};
use tikv::stats::Stats;

/// Why a command has failed, as it is printed.
pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A failed raw write that may have been applied.
#[derive(Debug, thiserror::Error)]
#[error("the result of the write is undetermined: {0}")]
struct UndeterminedRawWrite(tikv::Error);

/// A failure after a write of the same rows that may have been applied.
#[derive(Debug, thiserror::Error)]
#[error("the result of a write is undetermined, and repeating it has failed: {0}")]
pub(crate) struct AfterUndetermined(pub(crate) Failure);

/// Ctrl-C has ended a command that cleans up first.
#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
pub(crate) struct Interrupted;

/// Ctrl-C has ended a command whose requests got no response in time.
#[derive(Debug, thiserror::Error)]
#[error("interrupted while the cluster did not respond; writes in flight may still be applied")]
pub(crate) struct UnfinishedWrites;

/// An error of a mirror's target, whose options have other names.
#[derive(Debug, thiserror::Error)]
#[error("{AT_TARGET}{0}")]
struct TargetError(tikv::Error);

/// The beginnings of messages about one cluster of a mirror.
pub(crate) const AT_SOURCE: &str = "at the source: ";
pub(crate) const AT_TARGET: &str = "at the target: ";

/// Marks an error of the client as one of a mirror's target.
pub(crate) fn of_target(failure: impl Into<Failure>) -> Failure {
    match failure.into().downcast() {
        Ok(error) => TargetError(*error).into(),
        Err(other) => other,
    }
}

/// The failure of the last attempt.
pub(crate) fn last_failure(failure: &Failure) -> &Failure {
    let last = failure.downcast_ref().map(|AfterUndetermined(last)| last);
    last.unwrap_or(failure)
}

/// The client's error, of either cluster.
pub(crate) fn cause(failure: &Failure) -> Option<&tikv::Error> {
    let of_target = failure.downcast_ref().map(|TargetError(error)| error);
    of_target.or(failure.downcast_ref())
}

/// Whether a write may or may not have been applied.
pub(crate) fn is_undetermined(failure: &Failure) -> bool {
    failure.is::<UndeterminedRawWrite>()
        || failure.is::<AfterUndetermined>()
        || failure.is::<UnfinishedWrites>()
        || cause(failure).is_some_and(tikv::Error::is_undetermined)
}

/// Whether a step that is safe to repeat may succeed later.
pub(crate) fn is_temporary(failure: &Failure) -> bool {
    cause(failure).is_some_and(|error| match error {
        // A copy needs that very snapshot.
        tikv::Error::SnapshotTooOld { .. } if !failure.is::<TargetError>() => false,
        _ => error.is_temporary() || error.is_undetermined() || error.is_retryable(),
    })
}

/// The error of a read, or the failure of a write.
pub(crate) trait ClientFailure: From<tikv::Error> {
    /// The client's error, also that of a raw write.
    fn client_error(&self) -> Option<&tikv::Error>;
}

impl ClientFailure for tikv::Error {
    fn client_error(&self) -> Option<&tikv::Error> {
        Some(self)
    }
}

impl ClientFailure for Failure {
    fn client_error(&self) -> Option<&tikv::Error> {
        let of_raw_write = self.downcast_ref().map(|UndeterminedRawWrite(error)| error);
        of_raw_write.or(cause(self))
    }
}

/// Whether a call has ended while it waited for a store, and `matches` accepts the error of its last
/// request, if there is one.
fn has_ended_at_store(error: &tikv::Error, matches: fn(&TransportError) -> bool) -> bool {
    match error {
        tikv::Error::DeadlineExceeded(exceeded) => match &exceeded.last {
            Some(last) => has_ended_at_store(last, matches),
            None => matches!(exceeded.waiting_for, Why::Response | Why::CallerDeadline),
        },
        tikv::Error::Unavailable(unavailable) => has_ended_at_store(&unavailable.last, matches),
        tikv::Error::Undetermined(undetermined) => has_ended_at_store(&undetermined.cause, matches),
        tikv::Error::Transport(failure) => {
            matches(&failure.error) && failure.store.is_some() && error.is_temporary()
        }
        _ => false,
    }
}

/// Whether the time has ended during a request to a store, so that fewer bytes might have arrived.
pub(crate) fn may_be_too_large(error: &tikv::Error) -> bool {
    use TransportError::{Broken, Deadline, Status};
    // A commit is undetermined only if a store may have its request, whatever it waited for last.
    if let tikv::Error::Undetermined(commit) = error
        && matches!(commit.cause, tikv::Error::DeadlineExceeded(_))
    {
        return true;
    }
    // A request also waits unsent, behind others that fill the link.
    has_ended_at_store(error, |it| {
        matches!(it, Deadline { .. } | Broken { .. } | Status { .. })
    })
}

/// Whether a request was sent, and got no response in time.
fn is_response_timeout(error: &TransportError) -> bool {
    use TransportError::{Deadline, Status};
    const DEADLINE_EXCEEDED: u32 = 4;
    matches!(
        error,
        Deadline { sent: true, .. }
            | Status {
                code: DEADLINE_EXCEEDED,
                ..
            }
    )
}

/// The message of a failure. The library's advice after a timeout is for programs, and is replaced.
pub(crate) fn message(failure: &Failure) -> String {
    let mut message = failure.to_string();
    let Some(error) = last_failure(failure).client_error() else {
        return message;
    };
    if let Some(advice) = message.find("; if the store is healthy,") {
        message.truncate(advice);
    }
    if has_ended_at_store(error, is_response_timeout) {
        message += "; on a slow link, raise `--timeout`, and any time limit of a proxy";
    }
    message
}

/// Classifies the error of a raw write. The client repeats such a write after a lost response, and
/// its error is only that of the last attempt. So the statistics of the call have to show that
/// there was no earlier one.
pub(crate) fn of_raw_write(error: tikv::Error, stats: &Stats) -> Failure {
    let report = stats.report();
    let mut requests = report.commands.iter();
    let was_repeated = !report.errors.is_empty()
        && requests.any(|(name, sent)| name.starts_with("Raw") && sent.count > 1);
    match error.is_temporary() || was_repeated {
        true => UndeterminedRawWrite(error).into(),
        false => error.into(),
    }
}

/// Whether a request of the call got no response, and so may still be executed.
pub(crate) fn has_lost_response(stats: &Stats) -> bool {
    let errors = stats.report().errors;
    ["deadline", "broken", "status"]
        .iter()
        .any(|name| errors.contains_key(name))
}

/// Takes a closed standard output for success: the reader has seen enough, as in
/// `tikv scan | head`.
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
    let message = with_hint(message(&failure), failure.is::<TargetError>());
    print(format_args!("{ERROR}error:{ERROR:#} "), message);
    match is_undetermined(&failure) {
        true => ExitCode::from(UNDETERMINED),
        false if failure.is::<Interrupted>() => ExitCode::from(INTERRUPTED),
        false => ExitCode::FAILURE,
    }
}

/// Parts of the library's API that a message may name, and the options that correspond to them.
type Hint = (&'static [&'static str], &'static str);

const TLS_NAMES: &[&str] = &["Config::with_tls", "Config::tls", "Tls::"];
const HINTS: [Hint; 6] = [
    (
        TLS_NAMES,
        "`--ca`, `--cert` and `--client-key` name the TLS files",
    ),
    (
        &["Config::keyspace", "has raw data, such as"],
        "`--keyspace` names the keyspace",
    ),
    (
        &["watch a range within"],
        "`--prefix`, `--from` and `--to` set the range, such as `--to r` or `--from s`, and \
         `--keyspace` names the keyspace",
    ),
    (&["let the feed do so"], "leave out `--no-split`"),
    (
        &["Config::grpc.address_map"],
        "`tikv stores` shows which stores are up, and `--address-map` maps an address",
    ),
    (&["a raw client"], "`--raw` selects the raw client"),
];
const TARGET_HINTS: [Hint; 3] = [
    (
        TLS_NAMES,
        "`--target-ca`, `--target-cert` and `--target-client-key` name the TLS files",
    ),
    (
        &["Config::keyspace"],
        "`--target-keyspace` names the keyspace",
    ),
    (
        &["Config::grpc.address_map"],
        "`--target-address-map` maps an address",
    ),
];

/// The message of an error, and the options that correspond to the library's names in it.
pub(crate) fn with_hint(error: impl Display, is_of_target: bool) -> String {
    let message = error.to_string();
    let hints: &[Hint] = if is_of_target { &TARGET_HINTS } else { &HINTS };
    let hints = hints
        .iter()
        .filter(|(names, _)| names.iter().any(|name| message.contains(name)));
    let hints: Vec<&str> = hints.map(|(_, hint)| *hint).collect();
    match hints.is_empty() {
        true => message,
        false => format!("{message}; on the command line, {}", hints.join(", and ")),
    }
}

/// Reports a probable mistake that does not change the exit status.
pub(crate) fn warn(message: impl Display) {
    print(format_args!("{WARNING}warning:{WARNING:#} "), message);
}

/// Prints a line on standard error.
pub(crate) fn note(message: impl Display) {
    print("", message);
}

/// Escapes the message. If printing fails, the exit status must still be the command's own.
fn print(label: impl Display, message: impl Display) {
    let line = format!("{label}{}", Escaped::whole(message));
    match cfg!(test) {
        // The test harness captures only the output of this macro.
        true => eprintln!("{line}"),
        false => drop(writeln!(anstream::stderr(), "{line}")),
    }
}

/// The exit status after a write that may have been applied. Clap uses 2 for syntax errors.
const UNDETERMINED: u8 = 3;
/// The status that shells report for a program that Ctrl-C has ended.
pub(crate) const INTERRUPTED: u8 = 130;
const ERROR: Style = AnsiColor::Red.on_default().bold();
const WARNING: Style = AnsiColor::Yellow.on_default().bold();
