//! Finds the arguments that have no effect, or probably not the intended one. No I/O.
//!
//! They cause warnings and not errors, since released scripts pass them.

#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use serde::de::IgnoredAny;
use serde_json::Value;
use tikv::config::deserialize_duration;

use crate::key::parse;

const CONNECTION: &str = "pd ca cert client-key address-map keyspace";
const SPILL: &str = "spill-dir spill-max-bytes";
const FEED: &str = "barrier-ttl max-bytes no-split";
const LIMITS: &str = "rate page-size";
const FIRST_COPY: &str = "overwrite max-deletes";

/// Commands, conditions, and the options that have no effect if all conditions hold. A condition is
/// an option that is given, `!option` for one that is not, or `option=value`.
const UNUSED: &[(&str, &str, &[&str])] = &[
    (
        "get delete scan export stores regions",
        "",
        &["max-value-bytes"],
    ),
    ("stores", "", &["raw"]),
    ("scan", "count", &["reverse"]),
    (
        "completions",
        "",
        &[CONNECTION, "timeout raw max-value-bytes json"],
    ),
    ("watch import mirror", "spill-max-bytes=0", &["spill-dir"]),
    ("export", "output=-", &["overwrite"]),
    ("export", "raw output=-", &["barrier-ttl"]),
    ("import", "check", &[CONNECTION, "timeout", LIMITS, SPILL]),
    ("import", "verify", &[SPILL]),
    ("import", "dry-run", &[SPILL]),
    ("import", "no-header", &[SPILL]),
    // A raw row that has expired deletes its key.
    ("import", "no-header !raw", &["max-deletes"]),
    ("import", "!overwrite", &["max-deletes"]),
    ("mirror", "dry-run", &[FEED]),
    ("mirror", "verify !once", &[FIRST_COPY, FEED, SPILL]),
    ("mirror", "status !once", &[FIRST_COPY, FEED, SPILL, LIMITS]),
    (
        "mirror",
        "forget",
        &["once", FIRST_COPY, FEED, SPILL, LIMITS],
    ),
    (
        "mirror",
        "source-lost",
        &["once", FIRST_COPY, FEED, SPILL, LIMITS, CONNECTION],
    ),
    ("mirror", "end !once", &[FIRST_COPY, FEED, SPILL, LIMITS]),
];

/// Commands, conditions, and the effect of an empty value, as from a shell variable that is not set.
/// Only the first row that applies is printed.
const EMPTY: &[(&str, &str, &str)] = &[
    (
        "import",
        "prefix= overwrite",
        "`--prefix` is empty, so it selects all keys of the file, and `--overwrite` applies to its whole range",
    ),
    (
        "import export mirror watch",
        "prefix=",
        "`--prefix` is empty, so it selects all keys",
    ),
    (
        "locks",
        "prefix= resolve",
        "`--prefix` is empty, so it selects all keys",
    ),
    (
        "mirror",
        "from= overwrite",
        "`--from` is empty, so `--overwrite` applies from the first key on",
    ),
];

/// A value this long is a timestamp, so a key such as `s` after it is no unit.
const TIMESTAMP_DIGITS: usize = 18;

pub(super) const JSON_HINT: &str =
    "a backslash in a value begins an escape; `--value-file` writes JSON unchanged";

/// The advice for a command line in which the word after a time looks like a part of that time.
pub(super) fn unquoted_time(words: &[OsString]) -> Option<&'static str> {
    let word = |index: usize| words.get(index).and_then(|it| it.to_str());
    let next = (0..words.len()).find_map(|index| match word(index)?.split_once('=') {
        Some(("--at" | "--after", _)) => Some(index + 1),
        _ => matches!(word(index)?, "--at" | "--after").then_some(index + 2),
    })?;
    let is_time_of_day = |text: &str| {
        text.split_once(':').is_some_and(|(hour, rest)| {
            hour.parse::<u8>().is_ok() && rest.starts_with(|c: char| c.is_ascii_digit())
        })
    };
    // As in `1h 30m` and `5 min`.
    let is_duration = |text: String| deserialize_duration::<_, Duration>(Value::from(text)).is_ok();
    let value = word(next - 1)?.rsplit('=').next()?;
    let rest = word(next)?;
    let continues = is_time_of_day(rest)
        || matches!(rest, "ago" | "UTC")
        || (!rest.is_empty()
            && value.len() < TIMESTAMP_DIGITS
            && is_duration(format!("{value} {rest}")));
    continues.then_some("a time with a space needs quotes, as in '2026-01-31 09:00Z' or '10m ago'")
}

pub(super) fn of(matches: &ArgMatches) -> Vec<String> {
    let Some((command, matches)) = matches.subcommand() else {
        return Vec::new();
    };
    let applies = |commands: &str, conditions: &str| {
        commands.split(' ').any(|it| it == command)
            && conditions.split_whitespace().all(|it| holds(matches, it))
    };
    let (mut warnings, mut named) = (Vec::new(), Vec::new());
    for (_, conditions, options) in UNUSED.iter().filter(|it| applies(it.0, it.1)) {
        for option in options.iter().flat_map(|it| it.split(' ')) {
            if holds(matches, option) && !named.contains(&option) {
                named.push(option);
                let conditions: String = conditions.split_whitespace().map(describe).collect();
                warnings.push(format!(
                    "`--{option}` has no effect in `{command}`{conditions}"
                ));
            }
        }
    }
    warnings.extend(
        EMPTY
            .iter()
            .find(|it| applies(it.0, it.1))
            .map(|it| it.2.into()),
    );
    if applies("import", "overwrite")
        && value(matches, "rename").is_some_and(|it| it.starts_with('='))
    {
        warnings.push("OLD of `--rename` is empty, so it selects all keys of the file".into());
    }
    warnings.extend(pattern_warning(command, matches).map(Into::into));
    if command == "put" {
        warnings.extend(value(matches, "value").and_then(value_warning));
    }
    warnings
}

/// The warning about a `*` in a prefix, or in a key to read or delete. Output other than JSON has this
/// character as an escape, so a script that passes those keys gets no warning.
fn pattern_warning(command: &str, matches: &ArgMatches) -> Option<&'static str> {
    let has_star = |argument| {
        let texts = matches.try_get_raw(argument).ok().flatten();
        texts.is_some_and(|mut texts| texts.any(|text| text.as_encoded_bytes().contains(&b'*')))
    };
    if has_star("prefix") {
        return Some(
            "`--prefix` is not a pattern, so `*` matches only itself; leave it out, or write \\x2a if the keys contain it",
        );
    }
    match command {
        "get" if has_star("keys") => Some(
            "a key is not a pattern, so `*` matches only itself; use `scan --prefix` for a range, or write \\x2a if the key contains a `*`",
        ),
        "delete" if has_star("keys") => Some(
            "a key is not a pattern, so `*` matches only itself; use `delete --prefix` for a range, or write \\x2a if the key contains a `*`",
        ),
        _ => None,
    }
}

/// The warning about the value of `put`, as it was typed.
fn value_warning(text: &str) -> Option<String> {
    if text == "-" {
        return Some(
            "the value is the character `-`; `--value-file -` reads standard input".into(),
        );
    }
    let stored = parse(text).ok()?;
    // Also if the result is valid JSON, as after `"C:\\new"`: that change is the hardest to notice.
    let is_changed = is_json(text.as_bytes()) && *stored != *text.as_bytes();
    is_changed.then(|| format!("this JSON is changed before it is stored: {JSON_HINT}"))
}

pub(super) fn is_json(text: &[u8]) -> bool {
    serde_json::from_slice::<IgnoredAny>(text).is_ok()
}

fn holds(matches: &ArgMatches, condition: &str) -> bool {
    match (condition.strip_prefix('!'), condition.split_once('=')) {
        (Some(option), _) => !holds(matches, option),
        (_, Some((option, wanted))) => value(matches, option) == Some(wanted),
        _ => matches.value_source(&condition.replace('-', "_")) == Some(ValueSource::CommandLine),
    }
}

/// The text of an option, or its default.
fn value<'a>(matches: &'a ArgMatches, option: &str) -> Option<&'a str> {
    matches.get_raw(&option.replace('-', "_"))?.next()?.to_str()
}

fn describe(condition: &str) -> String {
    match condition.strip_prefix('!') {
        Some(option) => format!(" without `--{option}`"),
        None if condition == "output=-" => " to standard output".into(),
        None => format!(" with `--{condition}`"),
    }
}
