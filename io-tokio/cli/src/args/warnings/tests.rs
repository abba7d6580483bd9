//! Each pair of options that clap knows is used, refused, or named in a warning.

use clap::{Arg, CommandFactory, FromArgMatches};

use crate::args::Args;

const CONNECTS: &str = "pd ca cert client-key address-map keyspace timeout json";
const RANGE: &str = "prefix from to";
const TARGET: &str =
    "target target-keyspace target-ca target-cert target-client-key target-address-map";
const FEED: &str = "barrier-ttl max-bytes spill-dir spill-max-bytes no-split";
const FILE: &str = "no-header prefix rename raw max-value-bytes json";
const READS: &str = "rate page-size";

/// The options that the code of a command obeys. A new option fails the test until it is here, or
/// is refused, or causes a warning. `--json` and `--yes` are obeyed by printing or asking nothing.
fn used(command: &str, has: impl Fn(&str) -> bool) -> String {
    let only_if = |holds, options| if holds { options } else { "" };
    let options: &[&str] = match command {
        "get" => &[CONNECTS, "raw allow-missing value-file at"],
        "put" => &[CONNECTS, "raw max-value-bytes value-file ttl"],
        "delete" => &[CONNECTS, "raw prefix yes"],
        "scan" => &[
            CONNECTS,
            RANGE,
            "raw limit all keys-only count at",
            only_if(!has("count"), "reverse"),
        ],
        "watch" => &[CONNECTS, RANGE, FEED, "after old-values barrier"],
        "export" => &[
            CONNECTS,
            RANGE,
            READS,
            "raw output at min-rows base64",
            only_if(has("output"), "overwrite barrier-ttl"),
            only_if(!has("raw"), "barrier-ttl"),
        ],
        "import" if has("check") => &[FILE, "check"],
        "import" if has("verify") => &[CONNECTS, FILE, READS, "verify"],
        "import" => &[
            CONNECTS,
            FILE,
            READS,
            "overwrite only-missing dry-run",
            only_if(has("overwrite"), "max-deletes"),
            only_if(
                !has("dry-run") && !has("no-header"),
                "spill-dir spill-max-bytes",
            ),
        ],
        "mirror" if has("source-lost") => &[RANGE, TARGET, "source-lost end forget timeout json"],
        "mirror" if has("forget") => &[CONNECTS, RANGE, TARGET, "forget"],
        "mirror" if has("end") && !has("once") => &[CONNECTS, RANGE, TARGET, "end"],
        "mirror" if has("status") && !has("once") => &[CONNECTS, RANGE, TARGET, "status max-lag"],
        "mirror" if has("verify") && !has("once") => &[CONNECTS, RANGE, TARGET, READS, "verify"],
        "mirror" => &[
            CONNECTS,
            RANGE,
            TARGET,
            READS,
            // The first two depend on the checkpoint, so the mirror warns of them itself.
            "overwrite max-deletes once dry-run spill-dir spill-max-bytes",
            only_if(!has("dry-run"), FEED),
            only_if(has("once"), "verify status max-lag end"),
        ],
        "stores" => &[CONNECTS, "long check"],
        "regions" => &[CONNECTS, RANGE, "raw check"],
        "locks" => &[CONNECTS, RANGE, "older-than resolve"],
        "gc" if has("remove-barrier") => &[CONNECTS, "remove-barrier"],
        "gc" if has("status") => &[CONNECTS, "status"],
        "gc" => &[CONNECTS, "keep yes"],
        "bench" => &[
            CONNECTS,
            "raw max-value-bytes callers time keys value-bytes",
            only_if(has("workload"), "workload distribution"),
            only_if(!has("workload"), "reads"),
            only_if(!has("raw"), "group-commit"),
        ],
        _ => &[],
    };
    options.join(" ")
}

/// The options without which this one is refused.
fn needed(option: &str) -> &'static [&'static str] {
    match option {
        "cert" | "client-key" => &["ca", "cert", "client-key"],
        "target-cert" | "target-client-key" => &["target-ca", "target-cert", "target-client-key"],
        "ttl" | "max-value-bytes" => &["raw"],
        "barrier-ttl" => &["barrier"],
        "max-lag" => &["status"],
        "source-lost" => &["end"],
        "distribution" => &["workload"],
        _ => &[],
    }
}

fn with_value(option: &Arg) -> String {
    let name = option.get_long().unwrap();
    let value = match name {
        _ if !option.get_action().takes_values() => return format!("--{name}"),
        "address-map" | "target-address-map" | "rename" => "a=b",
        "timeout" | "ttl" | "barrier-ttl" | "after" | "at" | "max-lag" | "older-than" | "keep"
        | "time" => "1s",
        "workload" => "a",
        "distribution" => "uniform",
        _ => "1",
    };
    format!("--{name}={value}")
}

/// The warnings of a line; `None` if it is refused.
fn warnings(parser: &mut clap::Command, line: &str) -> Option<String> {
    let words = ["tikv"].into_iter().chain(line.split_whitespace());
    let matches = parser.try_get_matches_from_mut(words).ok()?;
    Args::from_arg_matches(&matches).unwrap().check().ok()?;
    Some(super::of(&matches).join("\n"))
}

#[test]
fn no_option_of_a_pair_is_silently_ignored() {
    let mut parser = Args::command();
    parser.build();
    for command in parser
        .clone()
        .get_subcommands()
        .filter(|it| it.get_name() != "help")
    {
        let name = command.get_name();
        let options = || {
            command
                .get_arguments()
                .filter_map(|it| Some((it.get_long()?, it)))
                .filter(|it| it.0 != "help")
        };
        for (first, _) in options() {
            let mut is_accepted = false;
            for ((second, _), with_needed) in options()
                .filter(|it| it.0 >= first)
                .flat_map(|it| [(it, false), (it, true)])
            {
                let mut given = vec![first, second, "target"];
                if with_needed {
                    let more = [needed(first), needed(second)].concat();
                    // The line would be the same as the previous one.
                    if more.is_empty() {
                        continue;
                    }
                    given.extend(more);
                }
                let has = |option: &str| given.contains(&option);
                let operands = match name {
                    "put" if !has("value-file") => "k v",
                    "delete" if has("prefix") => "",
                    "get" | "put" | "delete" | "import" => "k",
                    "completions" => "bash",
                    _ => "",
                };
                let words: Vec<_> = options()
                    .filter(|it| has(it.0))
                    .map(|it| with_value(it.1))
                    .collect();
                let line = format!("{name} {operands} {}", words.join(" "));
                let Some(warnings) = warnings(&mut parser, &line) else {
                    continue;
                };
                is_accepted = true;
                for option in [first, second] {
                    let is_used = used(name, has).split(' ').any(|it| it == option);
                    let is_named = warnings.contains(&format!("`--{option}` has no effect"));
                    assert_ne!(is_used, is_named, "--{option} in `{line}`: {warnings}");
                }
            }
            // Otherwise a wrong value in this test would hide all pairs of an option.
            let needs_raw_data = ["raw", "max-value-bytes"].contains(&first)
                && ["watch", "mirror", "locks", "gc"].contains(&name);
            assert_eq!(is_accepted, !needs_raw_data, "{name} --{first}");
        }
    }
}

#[test]
fn values_that_are_probably_mistakes_cause_warnings() {
    for (line, start) in [
        (
            "import f --prefix= --overwrite",
            "`--prefix` is empty, so it selects all keys of the file",
        ),
        (
            "import f --rename==a --overwrite",
            "OLD of `--rename` is empty",
        ),
        ("export --prefix=", "`--prefix` is empty"),
        ("mirror --target t --prefix=", "`--prefix` is empty"),
        ("mirror --target t --from= --overwrite", "`--from` is empty"),
        ("locks --resolve --prefix=", "`--prefix` is empty"),
        (
            "watch --spill-dir d --spill-max-bytes 0",
            "`--spill-dir` has no effect",
        ),
        ("--raw stores", "`--raw` has no effect in `stores`"),
        (r"import f --prefix \empty --overwrite", ""),
        ("scan --prefix user/*", "`--prefix` is not a pattern"),
        ("export --prefix user/*/name", "`--prefix` is not a pattern"),
        ("delete --prefix *", "`--prefix` is not a pattern"),
        ("delete a user/*", "a key is not a pattern"),
        ("get user/*", "a key is not a pattern"),
        (r"delete user/\x2a", ""),
        ("put user/* *", ""),
        ("put k -", "the value is the character `-`"),
        ("put k --value-file -", ""),
        (r#"put k {"a":"x\ny"}"#, "this JSON is changed"),
        (r#"put k ["\"a\""]"#, "this JSON is changed"),
        (r#"put k ["C:\\new"]"#, "this JSON is changed"),
        (r#"put k {"a":"x"}"#, ""),
        (r#"put k {"a":1}\n"#, ""),
        (r"put k x\ny", ""),
    ] {
        let found = warnings(&mut Args::command(), line).unwrap();
        assert!(
            found.starts_with(start) && found.is_empty() == start.is_empty(),
            "{line}: {found}"
        );
    }
}
