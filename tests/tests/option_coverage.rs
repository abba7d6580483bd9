//! Every public option of the client is set by some workload of the simulator, or by the model.
//!
//! The options are read from the source of `tikv-core`, so a new one fails this test until it is
//! set:
//!
//! - a method, by a workload with `set!` (`io-mock/src/workload/calls.rs`), which is observed in
//!   runs, or in the source of the model (`tests/tests/model`) if it is of one of the model's types;
//! - a field of the configuration, by an assignment such as `config.txn.max_bytes = 1`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use tikv_mock::sim::RunLimits;
use tikv_mock::workload::Workload;
use tikv_mock::{Faults, ServerVersion};

use crate::api_coverage::{read_all, without_generics, words};

/// The files and folders of the core whose types have options. Other methods that return `Self`
/// compute values, such as keys.
const WITH_OPTIONS: [&str; 3] = ["api", "call", "wire/http.rs"];
/// The types whose options the model may set.
const IN_MODEL: [&str; 6] = [
    "TransactionOptions",
    "Transaction",
    "LockKeys",
    "Scan",
    "ScanForUpdate",
    "Snapshot",
];
/// Only drivers call it, and the simulated network has no TLS.
const OF_DRIVERS: &str = "Endpoints::with_tls";
/// The search ends earlier once every option was set.
const SEEDS: u64 = 60;

/// The source of a file or a folder of the workspace, without comments.
fn source(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
    let text = match path.is_dir() {
        true => read_all(&path),
        false => fs::read_to_string(path).unwrap_or_default(),
    };
    let code = text.lines().filter(|it| !it.trim_start().starts_with("//"));
    code.flat_map(|line| [line, "\n"]).collect()
}

/// Whether a signature, from its name on, is that of a setter or of a builder's method.
fn is_option(signature: &str) -> bool {
    let signature = without_generics(signature);
    let signature = signature.split(" where").next().unwrap_or_default();
    let Some((arguments, returns)) = signature.rsplit_once(')') else {
        return false;
    };
    let has = |text, word| words(text).any(|it| it == word);
    let prefixes = ["set_", "add_", "$set", "$add"];
    let is_setter = prefixes.iter().any(|it| signature.starts_with(it));
    has(arguments, "self") && (is_setter || (has(returns, "Self") && !has(arguments, "Self")))
}

/// The options of a source that `rustfmt` has formatted, as `Type::method`.
///
/// A macro gets its options as rows that begin with their names, such as `with_x set_x x`. It has
/// an arm `@form` for each kind of type, and is called as `name!(form Type)`.
fn options(source: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let (mut receiver, mut definition, mut form) = (String::new(), "", "");
    let mut rest = source;
    for line in source.split_inclusive('\n') {
        let (from_here, code) = (rest, line.trim());
        rest = &rest[line.len()..];
        if line.starts_with("macro_rules! ") {
            (definition, form) = (from_here.split("\n}").next().unwrap_or_default(), "");
        } else if code.starts_with("(@") {
            form = words(code).next().unwrap_or_default();
        } else if code.starts_with("impl ") || code.starts_with("impl<") {
            let head = without_generics(code);
            receiver = head
                .split_whitespace()
                .nth(1)
                .unwrap_or_default()
                .to_owned();
        } else if let Some(start) = ["pub fn ", "pub const fn "]
            .iter()
            .find(|it| code.starts_with(*it))
        {
            let signature = from_here.trim_start()[start.len()..].split('{').next();
            let signature = signature.unwrap_or_default();
            if is_option(signature) {
                let name = signature.split(['(', '<']).next().unwrap_or_default();
                let (types, names) = (
                    expand_type(&receiver, definition, form, source),
                    expand_name(name, definition),
                );
                assert!(
                    !types.is_empty() && !names.is_empty(),
                    "the macro of `{receiver}::{name}` was not understood"
                );
                for receiver in types {
                    found.extend(names.iter().map(|name| format!("{receiver}::{name}")));
                }
            }
        }
    }
    found
}

/// The types for which a macro's arm is called, if `name` is its parameter.
fn expand_type<'a>(name: &'a str, definition: &str, form: &str, source: &'a str) -> Vec<&'a str> {
    if !name.starts_with('$') {
        return vec![name];
    }
    let call = format!("{}!({form}", words(definition).nth(1).unwrap_or_default());
    let calls = source.lines().filter_map(|line| line.strip_prefix(&call));
    calls.filter_map(|rest| words(rest).last()).collect()
}

/// The names in a column of a macro's rows, if `name` is its parameter.
fn expand_name<'a>(name: &'a str, definition: &'a str) -> Vec<&'a str> {
    let column = match name {
        "$with" => 0,
        "$set" => 1,
        _ if name.starts_with('$') => 2,
        _ => return vec![name],
    };
    let rows = definition
        .lines()
        .map(|line| words(line).collect::<Vec<_>>());
    let is_row = |row: &Vec<&str>| matches!(row[..], [with, set, ..] if with.starts_with("with_") && set.starts_with("set_"));
    let name = |row: Vec<&'a str>| row.get(column).copied();
    rows.filter(is_row).filter_map(name).collect()
}

/// The fields of a struct and of those inside it, each after the name of its parent.
fn fields(source: &str, parent: &str, name: &str) -> Vec<String> {
    let body = source.split_once(&format!("pub struct {name} {{"));
    let body = body.and_then(|(_, body)| body.split("\n}").next());
    let lines = body.unwrap_or_default().lines();
    let own = lines.filter_map(|line| line.strip_prefix("    pub ")?.split_once(": "));
    let expand = |(field, of): (&str, &str)| {
        let inner = fields(source, field, words(of).last().unwrap_or_default());
        // A section is no option itself, unless it can be left out.
        let is_option = inner.is_empty() || of.starts_with("Option<");
        let own = is_option.then(|| format!("{parent}.{field}"));
        own.into_iter().chain(inner)
    };
    own.flat_map(expand).collect()
}

#[test]
fn every_method_that_is_an_option_is_set_by_a_workload_or_the_model() {
    let core = WITH_OPTIONS.map(|path| source(&format!("core/src/{path}")));
    let mut missing = options(&core.concat());
    assert!(
        missing.len() > 150 && missing.remove(OF_DRIVERS),
        "the source was not understood: {missing:?}"
    );
    let model = source("tests/tests/model");
    missing.retain(|option| {
        let (receiver, name) = option.split_once("::").unwrap();
        !(IN_MODEL.contains(&receiver) && model.contains(&format!(".{name}(")))
    });
    let limits = RunLimits {
        clients: Some(2),
        ..RunLimits::faults(Faults::all())
    };
    for seed in 0..SEEDS {
        for workload in Workload::ALL {
            let has_most_options = matches!(workload, Workload::Admin | Workload::Combined);
            if missing.is_empty() || !(has_most_options || seed % 10 == 0) {
                continue;
            }
            // Unlike `master`, drawn versions come with a TiDB that collects garbage.
            let version = (*workload != Workload::Gc).then_some(ServerVersion::MASTER);
            let report = workload.try_run(workload.simulation_on(version, seed, &limits));
            let calls = report.unwrap_or_else(|failure| panic!("{failure}")).calls;
            missing.retain(|option| !calls.contains(option));
        }
    }
    assert!(missing.is_empty(), "nothing has set {missing:#?}");
}

#[test]
fn every_field_of_the_configuration_is_set_by_a_workload_or_the_model() {
    let mut missing = fields(&source("core/src/base"), "config", "ProtocolConfig");
    assert!(
        missing.len() > 50,
        "the source was not understood: {missing:?}"
    );
    // The host of a simulation configures the clients of all workloads.
    let setters = [
        "io-mock/src/workload",
        "io-mock/src/sim/runtime/host.rs",
        "tests/tests/model",
    ];
    let setters = setters.map(source).concat();
    missing.retain(|field| !setters.contains(&format!("{field} = ")));
    assert!(missing.is_empty(), "nothing assigns {missing:#?}");
}

#[test]
fn options_are_found_in_every_form() {
    let source = "
impl<M: Into<Key>> Client<M> {
    pub fn new() -> Self {}
    pub fn with_zone(&self, zone: &str) -> Self {}
    pub const fn limit(mut self, rows: usize) -> Self {}
    pub fn filter<F>(
        self,
        check: impl Fn(Key) -> bool,
    ) -> Self {}
    pub fn set_hook(&self, hook: impl Fn() -> Result<()>) -> Result<()> {}
    pub fn union(self, other: Self) -> Self {}
    pub fn name(&self) -> String {}
    pub(crate) fn inner(self) -> Self {}
}
macro_rules! shared {
    ($form:ident $Handle:ident) => {
        with_tag set_tag tag
    };
    (@clone $Handle:ident) => {
        impl $Handle {$(
            pub fn $with(&self) -> Self {}
        )*}
    };
    (@request $Handle:ident) => {
        impl<M> $Handle<M> {$(
            pub fn $bare(mut self) -> Self {}
        )*}
    };
}
shared!(clone Raw);
shared!(request Request);
";
    let of_client = ["filter", "limit", "set_hook", "with_zone"].map(|it| format!("Client::{it}"));
    let of_macros = ["Raw::with_tag", "Request::tag"].map(str::to_owned);
    assert_eq!(
        options(source),
        of_client.into_iter().chain(of_macros).collect()
    );

    let source = "
pub struct Config {
    pub timeout: Option<Duration>,
    pub pd: Pd,
}
pub struct Pd {
    pub breaker: Option<Breaker>,
}
pub struct Breaker {
    pub probes: u32,
}
";
    let expected = ["config.timeout", "pd.breaker", "breaker.probes"];
    assert_eq!(fields(source, "config", "Config"), expected);
}
