//! Every public option of the client is set by some workload of the simulator, or by the model.
//!
//! The options are read from the source of `tikv-core`, so a new one fails this test until it is
//! set:
//!
//! - a method, by a workload with `set!` (`io-mock/src/workload/calls.rs`), which is observed in
//!   runs, or in the source of the model (`tests/src/searches/model`) if it is of one of the
//!   model's types;
//! - a field of the configuration, by an assignment such as `config.txn.max_bytes = 1`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use tikv_mock::Faults;
use tikv_mock::sim::RunLimits;
use tikv_mock::workload::Workload;

use crate::api_coverage::{calls_of, read_all, without_generics, words};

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
/// Short runs, by seed, that together set the options. They only save time: a search follows for
/// each option that they miss, so a change of a workload needs no change here.
const FIRST_RUNS: [(Workload, u64); 14] = [
    (Workload::Admin, 3),
    (Workload::Admin, 18),
    (Workload::Admin, 19),
    (Workload::Admin, 37),
    (Workload::Combined, 14),
    (Workload::Combined, 15),
    (Workload::Feed, 0),
    (Workload::Feed, 4),
    (Workload::Feed, 6),
    (Workload::Gc, 0),
    (Workload::GroupCommit, 0),
    (Workload::Mixed, 12),
    (Workload::RawRegister, 0),
    (Workload::ReplicaReads, 0),
];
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
    let prefixes = ["set_", "add_"];
    let is_setter = prefixes.iter().any(|it| signature.starts_with(it));
    has(arguments, "self") && (is_setter || (has(returns, "Self") && !has(arguments, "Self")))
}

/// The options of a source that `rustfmt` has formatted, as `Type::method`.
fn options(source: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let macros = macros(source);
    let (mut receiver, mut inside, mut rest) = (String::new(), "", source);
    for line in source.split_inclusive('\n') {
        let (from_here, code) = (rest.trim_start(), line.trim());
        rest = &rest[line.len()..];
        let mut qualifiers = ["pub fn ", "pub const fn "].into_iter();
        let function = qualifiers.find_map(|it| from_here.strip_prefix(it));
        let mut names = Vec::new();
        if let Some(name) = line.strip_prefix("macro_rules! ") {
            inside = words(name).next().unwrap_or_default();
        } else if code.starts_with("impl ") || code.starts_with("impl<") {
            let head = without_generics(code);
            receiver = head.split_whitespace().nth(1).unwrap_or_default().into();
        } else if let Some(function) = function.filter(|_| !code.is_empty()) {
            let signature = function.split('{').next().unwrap_or_default();
            let name = signature.split(['(', '<']).next().unwrap_or_default();
            match name.starts_with('$') {
                true => assert_eq!(inside, "setters", "the methods of this macro are not read"),
                false => names.extend(is_option(signature).then_some(name)),
            }
        } else if let Some((name, arguments)) = code.split_once("!(") {
            names = generated(&macros, name, words(arguments).next().unwrap_or_default());
        }
        if names.is_empty() {
            continue;
        }
        for receiver in expand_type(&receiver, inside, source) {
            found.extend(names.iter().map(|name| format!("{receiver}::{name}")));
        }
    }
    found
}

/// The types for which a macro is called, if `name` is its parameter.
fn expand_type<'a>(name: &'a str, inside: &str, source: &'a str) -> Vec<&'a str> {
    if !name.starts_with('$') {
        return vec![name];
    }
    let call = format!("{inside}!(");
    let calls = source.lines().filter_map(|line| line.strip_prefix(&call));
    let types: Vec<_> = calls.filter_map(|rest| words(rest).next()).collect();
    assert!(!types.is_empty(), "no call of `{inside}` was found");
    types
}

/// The name of each macro, and the source from its definition on.
fn macros(source: &str) -> Vec<(&str, &str)> {
    let starts = source.match_indices("macro_rules! ");
    let rests = starts.map(|(at, keyword)| &source[at + keyword.len()..]);
    rests.filter_map(|rest| rest.split_once(" {")).collect()
}

/// The methods that `name!(form ..)` defines, if that macro is a table of options. Each row begins
/// with the name of its option in each form: `with_x set_x x`.
fn generated<'a>(macros: &[(&str, &'a str)], name: &str, form: &str) -> Vec<&'a str> {
    let Some(&(_, definition)) = macros.iter().find(|(it, _)| *it == name) else {
        return Vec::new();
    };
    let lines = definition.split("\n}").next().unwrap_or_default().lines();
    let rows = lines.filter(|line| line.trim_start().starts_with("with_"));
    let forms = ["clone", "transaction", "request"];
    let column = || forms.iter().position(|it| *it == form).expect("a form");
    rows.filter_map(|row| words(row).nth(column())).collect()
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
    let model = source("tests/src/searches/model");
    missing.retain(|option| {
        let (receiver, name) = option.split_once("::").unwrap();
        !(IN_MODEL.contains(&receiver) && model.contains(&format!(".{name}(")))
    });
    let limits = RunLimits {
        clients: Some(2),
        ..RunLimits::faults(Faults::all())
    };
    for (workload, seed) in FIRST_RUNS {
        let calls = calls_of(workload, seed, &limits);
        missing.retain(|option| !calls.contains(option));
    }
    for seed in 0..SEEDS {
        for workload in Workload::ALL {
            let is_due = match workload {
                Workload::Admin | Workload::Combined => true,
                // It needs several seeds to take shared locks.
                Workload::Mixed => missing.contains("LockKeys::shared"),
                Workload::Feed => missing.iter().any(|it| it.starts_with("WatchRange::")),
                _ => seed == 0,
            };
            if missing.is_empty() || !is_due {
                continue;
            }
            let calls = calls_of(*workload, seed, &limits);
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
        "tests/src/searches/model",
    ];
    let setters = setters.map(source).concat();
    missing.retain(|field| !setters.contains(&format!("{field} = ")));
    assert!(
        missing.is_empty(),
        "assign these in io-mock/src/workload/tuning.rs: {missing:#?}"
    );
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
macro_rules! table {
    ($form:ident) => {
        with_tag set_tag tag[T: Into<Bytes>]
    };
}
macro_rules! shared {
    ($Client:ident) => {
        impl $Client {
            table!(clone with);
        }
    };
}
shared!(Raw);
impl<M> Request<M> {
    table!(request with);
}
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
