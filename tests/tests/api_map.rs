//! Compiles each path that the tables of client-go's names and tests cite, as a user's crate would.
//!
//! The paths can't be ordinary code of this test: a generic method has no name without the types of
//! its arguments. So `rustc` compiles them here, and errors of type inference don't count.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::api_coverage::{read_all, words};

const NAMES: &str = include_str!("data/client-go-api-map.tsv");
const METRICS: &str = include_str!("data/client-go-metrics.tsv");
const TESTS: &str = include_str!("data/client-go-tests.tsv");

/// A path starts with one of these, or else it is in `tikv`.
const CRATES: [&str; 3] = ["tikv", "tikv_core", "tikv_mock"];

/// The modules of the core that `tikv` re-exports as a whole.
const WHOLE_MODULES: [&str; 4] = ["buffer::", "codec::", "error::", "interceptor::"];

/// The errors of an item that exists and is public, but whose type parameters are unknown.
const INFERENCE_ERRORS: [&str; 4] = ["E0282", "E0283", "E0284", "E0790"];

#[test]
fn every_path_in_the_tables_is_public() {
    assert_eq!(NAMES.lines().skip(1).count(), 2058, "rows of names");
    let mut paths = BTreeSet::new();
    for row in NAMES.lines().skip(1) {
        let [_, _, _, target, note, _] = row.split('\t').collect::<Vec<_>>()[..] else {
            panic!("not six columns: {row}");
        };
        match target {
            "n/a" => assert!(note.len() > 10, "no reason: {row}"),
            path => _ = paths.insert(path),
        }
    }
    // The tests of metrics look for the other cells of that table in a scrape.
    let metrics = METRICS.lines().filter_map(|row| row.split('\t').nth(3));
    paths.extend(metrics.filter(|cell| cell.starts_with(char::is_uppercase)));
    let notes = [NAMES, METRICS, TESTS].into_iter().flat_map(str::lines);
    let quoted = notes.flat_map(|row| row.split('`').skip(1).step_by(2));
    paths.extend(quoted.filter(|text| text.contains("::") && text.chars().all(is_in_path)));

    let missing = Compiler::new("tables").missing(paths);
    assert!(missing.is_empty(), "not public: {missing:#?}");
}

#[test]
fn the_book_gives_the_reason_for_each_name_that_is_not_built() {
    assert_listed("## Not built", "\tnot built: ");
}

#[test]
fn the_book_gives_the_equivalent_of_each_name_that_has_only_that() {
    assert_listed("## By other means", "\tby other means: ");
}

/// Checks that the table under a heading has exactly the names whose rows have a mark.
fn assert_listed(heading: &str, mark: &str) {
    let page = include_str!("../../docs/src/client-go-map.md");
    let listed = first_column(page, heading);
    let rows = NAMES.lines().filter(|row| row.contains(mark));
    let names = Vec::from_iter(rows.filter_map(|row| row.split('\t').nth(2)));
    for name in &names {
        assert!(listed.iter().any(|it| name.contains(it)), "{name}");
    }
    for name in &listed {
        assert!(names.iter().any(|it| it.contains(name)), "{name} is built");
    }
}

/// The quoted names in the first column of the table under a heading.
fn first_column<'a>(page: &'a str, heading: &str) -> Vec<&'a str> {
    let (_, rest) = page.split_once(heading).unwrap();
    let section = rest.split("\n## ").next().unwrap_or_default();
    Vec::from_iter(section.lines().flat_map(|row| {
        let names = row.split('|').nth(1).unwrap_or_default();
        names.split('`').skip(1).step_by(2)
    }))
}

#[test]
fn a_search_of_the_documentation_finds_the_types_and_the_everyday_names() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let core = read_all(&root.join("core/src"));
    let drivers = read_all(&root.join("io-tokio/src")) + &read_all(&root.join("io-mock/src"));
    let (of_core, of_drivers) = (aliases(&core), aliases(&drivers));
    // As in rustdoc's search.
    let plain = |name: &str| name.replace('_', "").to_lowercase();
    let mut everyday = everyday_names();
    let mut missing = BTreeSet::new();
    for row in NAMES.lines().skip(1) {
        let [_, kind, symbol, target, ..] = row.split('\t').collect::<Vec<_>>()[..] else {
            panic!("too few columns: {row}");
        };
        let name = words(symbol).last().unwrap();
        // Generated messages can't have aliases.
        if target == "n/a" || target.starts_with("request::proto") {
            continue;
        }
        let is_in_module = WHOLE_MODULES.iter().any(|it| target.starts_with(it));
        let is_found = |item: &str| {
            // Stable rustdoc drops the core's aliases of a type that is re-exported by name.
            let is_member = target.ends_with(&format!("::{item}")) && is_member(target);
            let is_kept = is_in_module || is_member || item.starts_with(char::is_lowercase);
            plain(item) == plain(name)
                || of_drivers.contains(&(name, item))
                || is_kept && of_core.contains(&(name, item))
        };
        if words(target).any(is_found) {
            everyday.remove(name);
        } else if kind == "type" && is_type(target) {
            missing.insert(format!("add #[doc(alias = {name:?})] to {target}"));
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
    assert!(everyday.is_empty(), "these need an alias: {everyday:#?}");
}

/// The functions, methods and errors of client-go in the book's tables "Calls" and "Errors".
fn everyday_names() -> BTreeSet<&'static str> {
    let page = include_str!("../../docs/src/client-go-map.md");
    let cells = ["## Calls", "## Errors"].map(|heading| first_column(page, heading));
    let listed = BTreeSet::from_iter(cells.into_iter().flatten().flat_map(words));
    let rows = NAMES.lines().filter_map(|row| {
        let [_, kind, symbol, target, ..] = row.split('\t').collect::<Vec<_>>()[..] else {
            return None;
        };
        let name = words(symbol).last()?;
        let is_call_or_error = ["func", "method"].contains(&kind) || name.starts_with("Err");
        (is_call_or_error && target != "n/a" && listed.contains(name)).then_some(name)
    });
    let names = BTreeSet::from_iter(rows);
    assert!(names.len() > 40, "the tables were not found: {names:?}");
    names
}

/// Whether a path ends in a type or a trait.
fn is_type(path: &str) -> bool {
    let item = path.rsplit("::").next().unwrap_or(path);
    item.starts_with(char::is_uppercase) && !is_member(path)
}

/// Whether a path ends in a method, field or variant of a type.
fn is_member(path: &str) -> bool {
    let parent = path.rsplit("::").nth(1);
    parent.is_some_and(|it| it.starts_with(char::is_uppercase))
}

/// Each alias in a source, with each word of the line that declares its item.
fn aliases(source: &str) -> BTreeSet<(&str, &str)> {
    let (mut found, mut pending) = (BTreeSet::new(), Vec::new());
    for line in source.lines().map(str::trim_start) {
        if line.starts_with("#[doc(alias") {
            pending.extend(line.split('"').skip(1).step_by(2));
        } else if !line.starts_with(['#', '/']) {
            for alias in pending.drain(..) {
                found.extend(words(line).map(|item| (alias, item)));
            }
        }
    }
    found
}

#[test]
fn only_public_items_compile() {
    let public = [
        "Config",
        "Config::txn.max_age",
        "Error::Closed",
        "Error::KeyExists::key",
        "Transaction::get",
        "codec::encode",
        "interceptor::Interceptor::on_request",
        "request::Reply::message",
        "tikv_mock::Cluster::start",
    ];
    let others = BTreeSet::from([
        "Config::max_age",
        "Config::txn.txn",
        "Interceptor",
        "Pd::handle",
        "Transaction::no_such_method",
        "pending",
        "tikv_core::driver::Rpc::region",
        "tikv_core::routing",
    ]);
    let all = others.iter().copied().chain(public).collect();
    assert_eq!(Compiler::new("examples").missing(all), others);
}

fn is_in_path(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || "_:.".contains(letter)
}

/// The ways in which code can name an item.
#[derive(Clone, Copy)]
enum Usage {
    /// A module, type, trait, variant, function or constant.
    Import,
    /// A method or associated constant.
    Value,
    /// `Type::field`, `Enum::Variant::field` or `Type::field.field`, with the type's arguments.
    Field(&'static str),
}

impl Usage {
    /// Returns one line of code that uses the path in this way, if the path has the form for it.
    fn code(self, path: &str) -> Option<String> {
        let (item, fields) = path.split_at(path.find('.').unwrap_or(path.len()));
        let item = match item.split_once("::") {
            Some((first, _)) if CRATES.contains(&first) => item.to_owned(),
            _ => format!("tikv::{item}"),
        };
        let body = match self {
            _ if !path.chars().all(is_in_path) => return None,
            Usage::Import if fields.is_empty() => format!("use {item} as _;"),
            Usage::Value if fields.is_empty() => format!("let _ = {item};"),
            Usage::Import | Usage::Value => return None,
            Usage::Field(arguments) => {
                let (owner, field) = item.rsplit_once("::")?;
                let pattern = format!("{owner}{arguments} {{ {field}: x, .. }}");
                format!("if let {pattern} = &any() {{ let _ = &x{fields}; }}")
            }
        };
        Some(format!("const _: () = {{ fn f() {{ {body} }} }};"))
    }
}

/// Runs `rustc` on the libraries that this test was built with.
struct Compiler {
    arguments: Vec<String>,
    source: PathBuf,
}

impl Compiler {
    fn new(name: &str) -> Self {
        // Builds nothing after `cargo test --workspace`, and prints the files of the libraries.
        let build = ["build", "--workspace", "--test", "scenarios"];
        let mut cargo = Command::new(env!("CARGO"));
        // Cargo has set these for the test. Build scripts that watch them would run again.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
                cargo.env_remove(&name);
            }
        }
        let output = cargo
            .args(build)
            .args(["--offline", "--message-format=json"])
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{errors}");
        let mut arguments = BTreeSet::new();
        for artifact in messages(&output.stdout) {
            let name = artifact["target"]["name"].as_str().unwrap_or_default();
            for file in artifact["filenames"].as_array().into_iter().flatten() {
                let file = file.as_str().unwrap();
                let folder = Path::new(file).parent().unwrap();
                arguments.insert(format!("-Ldependency={}", folder.display()));
                if CRATES.contains(&name) && file.ends_with(".rlib") {
                    arguments.insert(format!("--extern={name}={file}"));
                }
            }
        }
        Compiler {
            arguments: arguments.into_iter().collect(),
            source: Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("api_map_{name}.rs")),
        }
    }

    /// Returns the paths that no usage compiles for.
    fn missing<'a>(&self, mut paths: BTreeSet<&'a str>) -> BTreeSet<&'a str> {
        let fields = [Usage::Field(""), Usage::Field("::<()>")];
        for usage in [Usage::Import, Usage::Value].into_iter().chain(fields) {
            let line = |path: &&'a str| Some((*path, usage.code(path)?));
            let mut lines: Vec<(&str, String)> = paths.iter().filter_map(line).collect();
            // An error can keep rustc from a later check, such as that of privacy.
            loop {
                let failed = self.failed_lines(&lines, usage);
                if failed.is_empty() {
                    break;
                }
                for index in failed.into_iter().rev() {
                    lines.remove(index);
                }
            }
            for (path, _) in lines {
                paths.remove(path);
            }
        }
        paths
    }

    /// Returns the indexes of the lines that do not compile.
    fn failed_lines(&self, lines: &[(&str, String)], usage: Usage) -> BTreeSet<usize> {
        let code: String = lines.iter().map(|(_, code)| format!("{code}\n")).collect();
        fs::write(&self.source, code + "fn any<T>() -> T { loop {} }").unwrap();
        let output = Command::new(std::env::var("RUSTC").unwrap_or_else(|_| "rustc".into()))
            .args(["--edition=2024", "--crate-type=lib", "--emit=metadata"])
            .args(["--error-format=json", "--cap-lints=allow", "--out-dir"])
            .arg(env!("CARGO_TARGET_TMPDIR"))
            .args(&self.arguments)
            .arg(&self.source)
            .output()
            .unwrap();
        let mut failed = BTreeSet::new();
        let mut has_inference_errors = false;
        for message in messages(&output.stderr).filter(|message| message["level"] == "error") {
            let code = message["code"]["code"].as_str().unwrap_or_default();
            let mut spans = message["spans"].as_array().into_iter().flatten();
            let span = spans.find(|span| span["is_primary"] == true);
            if matches!(usage, Usage::Value) && INFERENCE_ERRORS.contains(&code) {
                has_inference_errors = true;
            } else if let Some(span) = span {
                failed.insert(span["line_start"].as_u64().unwrap() as usize - 1);
            }
        }
        let is_explained = output.status.success() || has_inference_errors || !failed.is_empty();
        assert!(is_explained, "{}", String::from_utf8_lossy(&output.stderr));
        failed
    }
}

/// The lines of a tool's output that are JSON.
fn messages(output: &[u8]) -> impl Iterator<Item = Value> {
    let lines = output.split(|byte| *byte == b'\n');
    lines.filter_map(|line| serde_json::from_slice(line).ok())
}
