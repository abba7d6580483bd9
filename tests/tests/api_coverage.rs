//! Every public method of the client that sends requests is called by some workload of the simulator.
//!
//! The methods are read from the source of `tikv-core`, so a new one fails this test until a workload calls it with
//! `call!` or `start!` (`io-mock/src/workload/calls.rs`). The calls are observed in runs without faults.
//!
//! Every public method that changes state without a request is called by the model of the API, or
//! by a workload. The model also draws every `FlagOp`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use tikv_mock::sim::RunLimits;
use tikv_mock::workload::Workload;
use tikv_mock::{Faults, ServerVersion};

/// Methods that start requests in the background, which their signatures do not show.
const IN_BACKGROUND: [&str; 2] = ["Barrier::leave", "Gc::worker"];
/// Types whose futures and streams send no request.
const WITHOUT_REQUESTS: [&str; 2] = ["RequestStream", "Runtime"];
/// Short runs, by seed, that together call the methods. They only save time: a search follows for
/// each method that they miss, so a change of a workload needs no change here.
const FIRST_RUNS: [(Workload, u64); 13] = [
    (Workload::Admin, 7),
    (Workload::Admin, 21),
    (Workload::Admin, 27),
    (Workload::Admin, 30),
    (Workload::Combined, 3),
    (Workload::Combined, 11),
    (Workload::Feed, 0),
    (Workload::Gc, 0),
    (Workload::Healing, 0),
    (Workload::RawRegister, 0),
    (Workload::ReplicaReads, 0),
    (Workload::Serializable, 11),
    (Workload::TxnRegister, 0),
];
/// The folders of the core whose types an application uses. Only drivers use those of the others.
const OF_APPLICATIONS: [&str; 2] = ["api", "txn"];
/// Methods whose signatures do not show that they change state.
const HIDDEN_CHANGES: [&str; 3] = [
    "Transaction::commit_token",
    "Transaction::fair_locking",
    "Transaction::savepoint",
];
/// The types whose methods the model calls, each with the source text before such a call.
const IN_MODEL: [(&str, &str); 3] = [
    ("MemBuffer", "buffer"),
    ("Snapshot", "snapshot()"),
    ("Transaction", ""),
];
/// The search ends earlier once every method was called.
const SEEDS: u64 = 60;

/// A public method.
struct Method {
    receiver: String,
    name: String,
    is_async: bool,
    /// Whether it takes `&mut self`, or takes `&self` and returns no data.
    changes_state: bool,
    /// The words of its return type.
    returns: Vec<String>,
}

pub(crate) fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.filter(|word| !word.is_empty())
}

/// The text without what is between angle brackets.
pub(crate) fn without_generics(text: &str) -> String {
    let mut depth = 0;
    let is_outside = |c: &char| {
        depth += i32::from(*c == '<');
        let is_outside = depth == 0;
        depth -= i32::from(*c == '>');
        is_outside
    };
    text.replace("->", "").chars().filter(is_outside).collect()
}

/// The text after the closing parenthesis of these arguments.
fn result_of(arguments: &str) -> &str {
    let mut depth = 1;
    let end = arguments.find(|c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        depth == 0
    });
    end.map_or("", |end| arguments[end + 1..].trim())
}

/// The methods of a source that `rustfmt` has formatted, and the types that can be awaited or streamed.
fn parse(source: &str) -> (Vec<Method>, BTreeSet<String>) {
    let (mut methods, mut lazy) = (Vec::new(), BTreeSet::new());
    for (at, _) in source.match_indices("\nimpl") {
        let (head, body) = source[at..].split_once('{').expect("a block");
        let head = without_generics(head);
        let receiver = match words(&head).collect::<Vec<_>>()[..] {
            [.., "Future" | "IntoFuture" | "Stream", "for", receiver] => {
                lazy.insert(receiver.to_owned());
                continue;
            }
            ["impl", receiver] | ["impl", receiver, "where", ..] => receiver,
            _ => continue,
        };
        let body = body.split("\n}").next().unwrap_or_default();
        for item in body.split("\n    pub ").skip(1) {
            let signature = item.split('{').next().unwrap_or_default();
            let Some((qualifiers, rest)) = signature.split_once("fn ") else {
                continue;
            };
            let rest = rest.split("\n    where").next().unwrap_or_default();
            // Arguments on lines of their own may be closures, whose results are not the method's.
            let end = &rest[rest.find("\n    )").unwrap_or(0)..];
            let returns = end.rsplit_once(") -> ").map_or("", |(_, returns)| returns);
            let name = words(rest).next().expect("a name");
            if name == "try_next" {
                lazy.insert(receiver.to_owned());
            }
            let (_, arguments) = rest.split_once('(').expect("arguments");
            let result = result_of(arguments);
            let has_no_data =
                ["", "-> Result<()>"].contains(&result) || result.contains("DerefMut");
            let receives = |form| rest.contains(form);
            methods.push(Method {
                changes_state: receives("&mut self") || receives("&self") && has_no_data,
                receiver: receiver.to_owned(),
                name: name.to_owned(),
                is_async: qualifiers.contains("async"),
                returns: words(returns).map(str::to_owned).collect(),
            });
        }
    }
    (methods, lazy)
}

/// The methods that are async, or return a future, a stream, or a builder of one. The options of a builder do not
/// count.
fn sending_methods(source: &str) -> BTreeSet<String> {
    let (methods, lazy) = parse(source);
    let sends = |method: &&Method| {
        let is_lazy = |word: &String| {
            let is_future = word.ends_with("Future") || word.ends_with("Stream");
            is_future || (lazy.contains(word) && *word != method.receiver)
        };
        (method.is_async || method.returns.iter().any(is_lazy))
            && !WITHOUT_REQUESTS.contains(&method.receiver.as_str())
    };
    let name = |method: &Method| format!("{}::{}", method.receiver, method.name);
    methods.iter().filter(sends).map(name).collect()
}

/// The methods that change state and send no request.
fn changing_methods(source: &str) -> BTreeSet<String> {
    let changing = parse(source)
        .0
        .into_iter()
        .filter(|it| it.changes_state && !it.is_async);
    let names = changing.map(|it| format!("{}::{}", it.receiver, it.name));
    &names.collect::<BTreeSet<_>>() - &sending_methods(source)
}

/// The source of folders, which are relative to the workspace, without comments.
fn code_of(folders: &[String]) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let text: String = folders.iter().map(|it| read_all(&root.join(it))).collect();
    let code = text.lines().filter(|it| !it.trim_start().starts_with("//"));
    code.flat_map(|line| [line, "\n"]).collect()
}

/// All Rust files of a folder as one text.
pub(crate) fn read_all(folder: &Path) -> String {
    let read = |entry: std::io::Result<fs::DirEntry>| match entry.unwrap().path() {
        path if path.is_dir() => read_all(&path),
        path if path.extension().is_some_and(|it| it == "rs") => fs::read_to_string(path).unwrap(),
        _ => String::new(),
    };
    fs::read_dir(folder).unwrap().map(read).collect()
}

/// The methods that a run calls, and the options that it sets.
pub(crate) fn calls_of(workload: Workload, seed: u64, limits: &RunLimits) -> BTreeSet<String> {
    let run = workload.simulation_on(Some(ServerVersion::MASTER), seed, limits);
    let report = workload.try_run(run);
    report.unwrap_or_else(|failure| panic!("{failure}")).calls
}

#[test]
fn every_method_that_sends_requests_is_called_by_a_workload() {
    let source = read_all(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../core/src"));
    let mut missing = sending_methods(&source);
    // Drivers use it to perform the client's actions.
    missing.retain(|method| !method.starts_with("Io::"));
    assert!(
        missing.len() > 80,
        "the source was not understood: {missing:?}"
    );
    missing.extend(IN_BACKGROUND.map(str::to_owned));
    let limits = RunLimits {
        clients: Some(2),
        ..RunLimits::faults(Faults::none())
    };
    for (workload, seed) in FIRST_RUNS {
        let calls = calls_of(workload, seed, &limits);
        missing.retain(|method| !calls.contains(method));
    }
    // A workload that has found nothing new for a while skips most seeds.
    let mut idle_seeds = vec![0; Workload::ALL.len()];
    for seed in 0..SEEDS {
        for (workload, idle) in Workload::ALL.iter().zip(&mut idle_seeds) {
            let has_most_calls = matches!(workload, Workload::Admin | Workload::Combined);
            let is_skipped = *idle >= 3 && !has_most_calls && seed % 10 != 9;
            if missing.is_empty() || is_skipped {
                continue;
            }
            let calls = calls_of(*workload, seed, &limits);
            *idle = if missing.is_disjoint(&calls) {
                *idle + 1
            } else {
                0
            };
            missing.retain(|method| !calls.contains(method));
        }
    }
    assert!(missing.is_empty(), "no workload has called {missing:#?}");
}

#[test]
fn every_method_that_changes_state_is_called_by_the_model_or_a_workload() {
    let exempt = [
        // It only restarts the delays of the application's own retry loop.
        "Backoff::reset",
        // These are hidden, and the tests of the compatibility layer call them.
        "Transaction::check_lock_conflicts",
        "Transaction::continue_in",
        "Transaction::make_unpushable",
        "Transaction::note_writers_of",
    ];
    let core = code_of(&OF_APPLICATIONS.map(|it| format!("core/src/{it}")));
    let mut missing = changing_methods(&core);
    assert!(
        missing.len() > 30,
        "the source was not understood: {missing:?}"
    );
    missing.extend(HIDDEN_CHANGES.map(str::to_owned));
    let model = code_of(&["tests/src/searches/model".into()]);
    let workloads = code_of(&["io-mock/src/workload".into()]);
    missing.retain(|method| {
        let (receiver, name) = method.split_once("::").unwrap();
        match IN_MODEL.iter().find(|it| it.0 == receiver) {
            // `option_coverage.rs` observes in runs that workloads call the other setters.
            Some(_) if name.starts_with("set_") && receiver != "MemBuffer" => ![&model, &workloads]
                .iter()
                .any(|it| it.contains(&format!(".{name}("))),
            Some((_, before)) => !model.contains(&format!("{before}.{name}(")),
            None => !workloads.contains(&format!("{}.{name}(", receiver.to_lowercase())),
        }
    });
    assert_eq!(missing, BTreeSet::from(exempt.map(str::to_owned)));
}

#[test]
fn every_operation_on_flags_is_drawn_by_the_model() {
    let core = code_of(&["core/src/txn/buffer".into()]);
    let (_, variants) = core.split_once("pub enum FlagOp {").expect("the enum");
    let mut missing = Vec::from_iter(words(variants.split('}').next().unwrap_or_default()));
    assert!(
        missing.len() > 20,
        "the source was not understood: {missing:?}"
    );
    let cases = include_str!("../src/searches/model/buffer_cases.rs");
    missing.retain(|op| !cases.contains(&format!(", {op}),")));
    assert!(missing.is_empty(), "the model never draws {missing:?}");
}

#[test]
fn every_method_that_sends_requests_is_in_the_table_of_timeouts() {
    let exempt = [
        // They have a time limit of their own.
        "Backoff::wait",
        "Backoff::wait_between",
        "RawClient::close",
        "RawClient::connect_on",
        "TransactionClient::close",
        "TransactionClient::connect_on",
        // They wait for changes, without a timeout.
        "ChangeFeed::try_next",
        "Pd::watch_keyspaces",
        "Watch::try_next",
        // They succeed in an outage: see `client/across/outages/hung_store.rs`.
        "FairLocking::finish",
        "Transaction::rollback",
    ];
    let table = include_str!("../src/searches/every_call.rs");
    let source = read_all(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../core/src"));
    let mut missing = sending_methods(&source);
    missing.retain(|it| !it.starts_with("Io::") && !table.contains(&format!("\"{it}\" =>")));
    assert_eq!(missing, BTreeSet::from(exempt.map(str::to_owned)));
}

#[test]
fn methods_are_found_in_every_form() {
    let source = "
impl<M: Into<Key>> Client<M> {
    pub async fn get(&self) -> Result<()> {}
    pub fn boxed(&self) -> BoxFuture<'_, ()> {}
    pub fn opaque(
        &self,
    ) -> impl Future<Output = ()> {}
    pub fn split<F>(&self, task: F) -> Split<'_>
    where
        F: Fn() -> bool,
    {}
    pub fn scan(&self) -> Rows {}
    pub fn name(&self) -> String {}
    pub(crate) async fn inner(&self) {}
}
impl<'t> Split<'t> {
    pub fn wait(self) -> Split<'t> {}
}
impl<'t> IntoFuture for Split<'t> {
}
impl Rows {
    pub async fn try_next(&mut self) {}
}
";
    let expected = ["boxed", "get", "opaque", "scan", "split"].map(|it| format!("Client::{it}"));
    let expected = expected.into_iter().chain(["Rows::try_next".to_owned()]);
    assert_eq!(sending_methods(source), expected.collect());
}

#[test]
fn changes_of_state_are_found_in_every_form() {
    let source = "
impl Buffer {
    pub fn new() -> Self {}
    pub fn stage(&mut self) -> Stage {}
    pub fn undo(&self, to: Point) -> Result<()> {}
    pub fn set_hook(&self, hook: impl Fn(Key) -> bool) {}
    pub fn inner(&self) -> impl DerefMut<Target = Inner> {}
    pub fn len(&self) -> usize {}
    pub async fn flush(&self) -> Result<()> {}
    pub(crate) fn close(&mut self) {}
}
";
    let expected = ["inner", "set_hook", "stage", "undo"].map(|it| format!("Buffer::{it}"));
    assert_eq!(changing_methods(source), BTreeSet::from(expected));
}
