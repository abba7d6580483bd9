//! Syntax errors: their tips, and the escaping of the arguments that they repeat. No I/O.

use std::ffi::OsString;

use clap::builder::ValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Command, Error};
use tikv::error::Escaped;

use super::warnings::{JSON_HINT, is_json, unquoted_time};

/// The commands of other tools, such as etcdctl and redis-cli, and the commands that do their work.
/// Clap would suggest the most similar name: `get` for `set`, and `stores` for `restore`.
const COMMANDS: &[(&str, &str)] = &[
    ("get mget read", "`get` reads keys"),
    ("put set write insert update", "`put` writes a value"),
    ("delete del rm remove", "`delete` deletes keys"),
    (
        "scan keys list ls range",
        "`scan` prints the rows of a range",
    ),
    ("count dbsize", "`scan --count` counts the rows of a range"),
    ("backup dump save", "`export --output FILE` writes a backup"),
    (
        "snapshot",
        "`export --output FILE` writes a backup, and `import FILE` restores it",
    ),
    ("restore load", "`import FILE` restores a backup"),
    (
        "status health endpoint ping info",
        "`stores` shows the state of the stores",
    ),
];

/// Commands, options that they lack, and the tip. No command means all commands, and [`OPERAND`] stands
/// for any argument that is no option.
const ARGUMENTS: &[(&str, &str, &str)] = &[
    ("", "--endpoints --host", "`--pd` names the addresses of PD"),
    ("watch", "--rev", "`--after` sets the start"),
    (
        "get",
        "--prefix --from --to --limit --all --keys-only",
        "`get` reads single keys; `scan --prefix PREFIX` reads a range",
    ),
    (
        "get scan",
        "--count --count-only",
        "`scan --count` counts the rows of a range",
    ),
    // In `scan`, `--rev` is short for `--reverse`, which clap suggests.
    ("get", "--rev", "`--at TIME` reads an earlier state"),
    ("get scan", "--after", "`--at TIME` reads an earlier state"),
    (
        "delete",
        "--from --to --all",
        "`delete` takes keys, or `--prefix PREFIX`",
    ),
    (
        "scan watch regions locks",
        OPERAND,
        "`--prefix PREFIX` selects the keys, or `--from KEY` and `--to KEY`",
    ),
    (
        "export",
        OPERAND,
        "`--output FILE` names the file, and `--prefix PREFIX` selects the keys",
    ),
    (
        "mirror",
        OPERAND,
        "`--target ADDRESS` names the target, and `--prefix PREFIX` selects the keys",
    ),
    (
        "put",
        OPERAND,
        "`put` takes one key and one value; a value with spaces needs quotes, and an expiry needs `--raw --ttl`",
    ),
];

const OPERAND: &str = "OPERAND";

/// Parses a command line, whose first word is the program.
pub(super) fn parse(mut parser: Command, words: &[OsString]) -> Result<ArgMatches, Error> {
    let mut error = match parser.clone().try_get_matches_from(words) {
        Ok(matches) => return Ok(matches),
        Err(error) => error,
    };
    // Clap takes PEM text for an unknown option and repeats it, but it may be a private key.
    if error.to_string().contains("-----BEGIN") {
        let message = "an argument is PEM text; `--ca`, `--cert`, `--client-key` and `--value-file` take the \
                       path of a file";
        return Err(parser.error(ErrorKind::InvalidValue, message));
    }
    let is_about_value = matches!(
        error.kind(),
        ErrorKind::UnknownArgument | ErrorKind::ValueValidation
    );
    let tip = unquoted_time(words)
        .filter(|_| is_about_value)
        .or_else(|| tip(&error, &command_name(&parser, words).unwrap_or_default()));
    escape_arguments(&mut error);
    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
    Err(error)
}

/// The command of a line, which an error of clap does not name. This parses no value, since the
/// parsers of values would print their warnings again.
fn command_name(parser: &Command, words: &[OsString]) -> Option<String> {
    let global_options = parser.get_arguments().cloned().map(|option| {
        if option.get_action().takes_values() {
            option.value_parser(ValueParser::os_string())
        } else {
            option
        }
    });
    let outline = Command::new("tikv")
        .args(global_options)
        .allow_external_subcommands(true);
    let matches = outline.try_get_matches_from(words).ok()?;
    matches.subcommand_name().map(str::to_owned)
}

/// The tip for an error in `command`, if it is a common mistake.
fn tip(error: &Error, command: &str) -> Option<&'static str> {
    let has = |list: &str, word: &str| list.split(' ').any(|listed| listed == word);
    let context = |kind| error.get(kind).map(ContextValue::to_string);
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let typed = context(ContextKind::InvalidSubcommand)?.to_lowercase();
            let (_, tip) = COMMANDS.iter().find(|(names, _)| has(names, &typed))?;
            Some(tip)
        }
        ErrorKind::UnknownArgument => {
            let typed = context(ContextKind::InvalidArg)?;
            let is_option = typed.starts_with('-') && typed != "-";
            let argument = if is_option { &typed } else { OPERAND };
            let (_, _, tip) = ARGUMENTS.iter().find(|(commands, arguments, _)| {
                (commands.is_empty() || has(commands, command)) && has(arguments, argument)
            })?;
            Some(tip)
        }
        // JSON has escapes that a value does not have, such as `\u00e9`.
        ErrorKind::ValueValidation if command == "put" => {
            let typed = context(ContextKind::InvalidValue)?;
            let is_value = context(ContextKind::InvalidArg)?.contains("VALUE");
            (is_value && typed.contains('\\') && is_json(typed.as_bytes())).then_some(JSON_HINT)
        }
        _ => None,
    }
}

/// Escapes the arguments that a syntax error repeats.
fn escape_arguments(error: &mut Error) {
    let escaped = |(kind, value): (ContextKind, &ContextValue)| match value {
        ContextValue::String(text) => {
            let escaped = Escaped::new(text).to_string();
            (escaped != *text).then_some((kind, escaped))
        }
        _ => None,
    };
    for (kind, text) in error.context().filter_map(escaped).collect::<Vec<_>>() {
        error.insert(kind, ContextValue::String(text));
        // A tip repeats the argument between clap's own escape sequences.
        error.remove(ContextKind::Suggested);
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Args;

    fn message(line: &str) -> String {
        let words = Vec::from_iter(["tikv"].into_iter().chain(line.split(' ')).map(Into::into));
        let error = parse(Args::command(), &words).unwrap_err();
        assert_eq!(error.exit_code(), 2, "{line}");
        error.to_string()
    }

    #[test]
    fn a_common_mistake_has_only_the_right_tip() {
        for (line, tip) in [
            ("scan --prefix u --at 5m ago", "needs quotes"),
            ("scan --at=1h 30m", "needs quotes"),
            ("scan --at 2026-01-31T09:00 UTC", "needs quotes"),
            ("scan --at 5 min ago", "needs quotes"),
            ("export --at=2026-01-31 9:00", "needs quotes"),
            ("watch --after 2026-01-31 09:00Z", "needs quotes"),
            ("scan --at 5m user/", "`--prefix PREFIX`"),
            ("set k v", "`put`"),
            ("SET k v", "`put`"),
            ("--raw GET k", "`get`"),
            ("restore backup.jsonl", "`import FILE`"),
            ("backup", "`export --output FILE`"),
            ("snapshot restore f", "`import FILE`"),
            ("endpoint health", "`stores`"),
            ("--endpoints pd:2379 get k", "`--pd`"),
            ("get k --endpoints=pd:2379", "`--pd`"),
            ("watch --rev 3", "`--after`"),
            ("get --prefix user/", "`scan --prefix PREFIX`"),
            ("--pd get get user/ --prefix", "`scan --prefix PREFIX`"),
            ("get --prefix=user/", "`scan --prefix PREFIX`"),
            ("get k --rev 5", "`--at TIME`"),
            ("scan --count-only", "`scan --count`"),
            ("scan user/", "`--prefix PREFIX`"),
            ("scan \u{1b}[2J", "`--prefix PREFIX`"),
            ("watch user/", "`--prefix PREFIX`"),
            ("export backup.jsonl", "`--output FILE`"),
            ("export -", "`--output FILE`"),
            ("mirror pd:2379", "`--target ADDRESS`"),
            ("put k two words", "needs quotes"),
            (r#"put k {"a":"\u00e9"}"#, "`--value-file"),
        ] {
            let message = message(line);
            let tips = Vec::from_iter(message.lines().filter(|row| row.contains("tip: ")));
            assert!(
                tips.len() == 1 && tips[0].contains(tip),
                "{line}: {message}"
            );
            assert!(!message.contains('\u{1b}'), "{line}");
        }
    }

    #[test]
    fn other_mistakes_keep_the_tips_of_clap() {
        for (line, tip) in [
            ("exprot", "'export'"),
            ("scan --prefx a", "'--prefix'"),
            ("scan --rev", "'--reverse'"),
            ("get -k", "'-- -k'"),
        ] {
            assert!(message(line).contains(tip), "{line}: {}", message(line));
        }
    }
}
