//! Every test of client-go, every test of the servers that the simulated cluster is held to, and
//! every known incident of other clients is accounted for: by a test here that exists, or as
//! impossible, with the reason.
//!
//! The tables are in `tests/tests/data`. The last column of a row is `path::function` or `n/a:
//! reason`. A test of client-go is carried over once: one test has its name. A test that checks a
//! part of it at another level has a name of its own, and stands in the same row. After the tests,
//! `; differs: how` marks a row that asserts another behaviour than the original, and `; in part:
//! what` one that checks less.
//!
//! - `client-go-tests.tsv`: all tests of client-go at `b75f6ef`.
//! - `server-tests.tsv`: a selection of the servers' tests.
//! - `incidents.tsv`: known bugs of other clients.
//! - `mutations.tsv`: one-off bugs.
//!
//! `just parity CHECKOUT -write` adds the new tests and names of client-go to their tables. Those
//! rows are `pending`, and fail the tests until they are filled in. The names, fields too, are in
//! `client-go-api-map.tsv`, whose paths a test compiles from outside the crate, and in
//! `client-go-metrics.tsv`, whose metrics and labels a test looks for in a scrape.
//! `client-go-signatures.tsv` is generated, so that `just parity` also reports a changed signature.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::path::Path;

/// The tests or the incidents of other projects, and what became of each here.
struct Table {
    path: &'static str,
    /// `file<TAB>test<TAB>here` or `issues<TAB>incident<TAB>here`, one a line.
    text: &'static str,
    /// No row may be lost by accident.
    rows: usize,
}

const CLIENT_GO: Table = Table {
    path: "tests/tests/data/client-go-tests.tsv",
    text: include_str!("data/client-go-tests.tsv"),
    rows: 699,
};

const SERVERS: Table = Table {
    path: "tests/tests/data/server-tests.tsv",
    text: include_str!("data/server-tests.tsv"),
    rows: 394,
};

const TABLES: [Table; 4] = [
    Table {
        path: "tests/tests/data/mutations.tsv",
        text: include_str!("data/mutations.tsv"),
        rows: 43,
    },
    CLIENT_GO,
    SERVERS,
    Table {
        path: "tests/tests/data/incidents.tsv",
        text: include_str!("data/incidents.tsv"),
        rows: 168,
    },
];

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

#[derive(Debug, PartialEq)]
enum Fate {
    /// Tests here, as `path::function`.
    Carried(Vec<(String, String)>),
    Impossible,
}

fn fate(text: &str) -> Result<Fate, String> {
    if let Some(reason) = text.strip_prefix("n/a: ") {
        return match reason.len() > 5 {
            true => Ok(Fate::Impossible),
            false => Err("why not?".to_owned()),
        };
    }
    let marked = ["; differs: ", "; in part: "].map(|mark| text.split_once(mark));
    let text = match marked.into_iter().flatten().next() {
        Some((tests, note)) if note.len() > 5 => tests,
        _ if text.contains(';') => return Err(format!("{text}: no known mark with a reason")),
        _ => text,
    };
    let tests = text.split(", ").map(|test| {
        let (path, function) = test.rsplit_once("::").ok_or("not `path::function`")?;
        Ok((path.to_owned(), function.to_owned()))
    });
    tests
        .collect::<Result<_, &str>>()
        .map(Fate::Carried)
        .map_err(|error| format!("{text}: {error}"))
}

#[test]
fn no_row_is_missing_or_duplicated() {
    for Table { path, text, rows } in &TABLES {
        assert_eq!(text.lines().count(), *rows, "rows of {path}");
        let mut seen = BTreeMap::new();
        for (number, line) in text.lines().enumerate() {
            let [file, test, _] = line.split('\t').collect::<Vec<_>>()[..] else {
                panic!("{path}:{}: not three columns: {line}", number + 1);
            };
            match seen.entry((file, test)) {
                Entry::Vacant(free) => _ = free.insert(number + 1),
                Entry::Occupied(first) => {
                    panic!("{path}:{}: stands in line {}, too", number + 1, first.get())
                }
            }
        }
    }
}

#[test]
fn every_test_that_is_named_exists() {
    let mut sources: BTreeMap<String, String> = BTreeMap::new();
    let mut broken = Vec::new();
    for table in &TABLES {
        let (mut carried, mut impossible) = (0, 0);
        for (number, line) in table.text.lines().enumerate() {
            let mut complain = |what: String| {
                broken.push(format!("{}:{}: {what}", table.path, number + 1));
            };
            match fate(line.rsplit('\t').next().unwrap_or_default()) {
                Err(error) => complain(error),
                Ok(Fate::Impossible) => impossible += 1,
                Ok(Fate::Carried(tests)) => {
                    carried += 1;
                    for (path, function) in tests {
                        let source = sources.entry(path.clone()).or_insert_with(|| {
                            fs::read_to_string(root().join(&path)).unwrap_or_default()
                        });
                        let starts = [format!("fn {function}("), format!("fn {function}<")];
                        if !starts.iter().any(|start| source.contains(start)) {
                            complain(format!("no {path}::{function}"));
                        }
                    }
                }
            }
        }
        println!("{}: {carried} carried over, {impossible} n/a", table.path);
    }
    assert!(
        broken.is_empty(),
        "\n{}\n\nA test that was renamed, moved or removed takes its row along.\n",
        broken.join("\n")
    );
}

#[test]
fn no_test_of_client_go_is_carried_over_twice() {
    let mut tests = Vec::new();
    collect_tests(root(), "", &mut tests);
    assert!(tests.len() > CLIENT_GO.rows, "{} tests", tests.len());
    let twice = second_ports(CLIENT_GO.text, SERVERS.text, &tests);
    assert!(
        twice.is_empty(),
        "\n{}\n\nAdd the assertions to the test in {}. If a test checks something else, name it \
         after that; if it checks a part of client-go's test, add it to the row, too.\n",
        twice.join("\n"),
        CLIENT_GO.path
    );
}

#[test]
fn a_second_port_is_recognized_by_its_name_or_its_comment() {
    let servers = "a.rs\ttest_gc_now\tserver.rs::test_gc_now";
    let count = |listed: &str, path: &str, source: &str| {
        let row = format!("a_test.go\tsuite/TestGCNow\tfirst.rs::gc_now{listed}");
        second_ports(&row, servers, &tests_in(path, source)).len()
    };
    let (named, citing) = (
        "#[tokio::test]\nasync fn test_gc_now() {",
        "/// (client-go:\n/// `TestGCNow`)\n#[test]\nfn part() {",
    );
    assert_eq!(count("", "first.rs", "#[test]\nfn gc_now() {"), 0);
    assert_eq!(count("", "b.rs", "#[test]\nfn a() {}\nfn gc_now() {"), 0);
    assert_eq!(count("", "server.rs", named), 0);
    assert_eq!(count("", "b.rs", named), 1);
    assert_eq!(count(", b.rs::test_gc_now", "b.rs", named), 1);
    assert_eq!(count("", "b.rs", citing), 1);
    assert_eq!(count(", b.rs::part", "b.rs", citing), 0);
}

/// A test function of this repository.
struct Test {
    path: String,
    function: String,
    /// The comments and attributes above it.
    heading: String,
}

fn collect_tests(folder: &Path, prefix: &str, tests: &mut Vec<Test>) {
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = format!("{prefix}{name}");
        if name.starts_with('.') || name == "target" {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            collect_tests(&entry.path(), &format!("{path}/"), tests);
        } else if name.ends_with(".rs") {
            tests.extend(tests_in(&path, &fs::read_to_string(entry.path()).unwrap()));
        }
    }
}

fn tests_in(path: &str, source: &str) -> Vec<Test> {
    let (mut tests, mut above) = (Vec::new(), String::new());
    for line in source.lines().map(str::trim) {
        if line.starts_with("//") || line.starts_with("#[") {
            above.extend([line, "\n"]);
            continue;
        }
        let heading = std::mem::take(&mut above);
        let is_test = heading.contains("#[test]") || heading.contains("#[tokio::test");
        let signature = line.trim_start_matches("async ").strip_prefix("fn ");
        if is_test && let Some((function, _)) = signature.and_then(|it| it.split_once('(')) {
            tests.push(Test {
                path: path.to_owned(),
                function: function.to_owned(),
                heading,
            });
        }
    }
    tests
}

/// The rows of a table that are carried over: the original's name, and the tests here.
fn carried(table: &str) -> impl Iterator<Item = (&str, Vec<(String, String)>)> {
    table.lines().filter_map(|line| {
        let mut columns = line.rsplit('\t');
        match fate(columns.next()?) {
            Ok(Fate::Carried(tests)) => Some((columns.next()?.rsplit('/').next()?, tests)),
            _ => None,
        }
    })
}

/// A name in which `TestGCNow`, `test_gc_now` and `gc_now` are equal.
fn normalized(name: &str) -> String {
    let name = name.replace('_', "").to_lowercase();
    name.strip_prefix("test").unwrap_or(&name).to_owned()
}

/// Describes each test that claims to be a test of client-go beside the one in its row.
fn second_ports(client_go: &str, servers: &str, tests: &[Test]) -> Vec<String> {
    let mut twice = Vec::new();
    // Suites of client-go share names, so a name may have several rows.
    let mut listed: BTreeMap<String, Vec<(String, String)>> = BTreeMap::new();
    for (original, here) in carried(client_go) {
        let name = normalized(original);
        if here.iter().filter(|(_, it)| normalized(it) == name).count() > 1 {
            twice.push(format!("the row of {original} has two tests of that name"));
        }
        listed.entry(name).or_default().extend(here);
    }
    // So do the tests of the servers.
    let of_servers: Vec<_> = carried(servers).flat_map(|(_, here)| here).collect();
    for test in tests {
        let this = (test.path.clone(), test.function.clone());
        let words = test
            .heading
            .split(|c: char| !c.is_alphanumeric() && c != '_');
        let cited = words.filter(|word| word.starts_with("Test"));
        let is_unlisted = |name: &&str| {
            let row = listed.get(&normalized(name));
            row.is_some_and(|row| !row.contains(&this))
        };
        if let Some(name) = cited.chain([&*test.function]).find(is_unlisted)
            && !of_servers.contains(&this)
        {
            let (path, function) = this;
            twice.push(format!("{path}::{function} is not in the row of {name}"));
        }
    }
    twice
}

#[test]
fn a_row_names_its_tests_or_a_reason_for_having_none() {
    assert_eq!(fate("n/a: there is no such thing"), Ok(Fate::Impossible));
    let carried = fate("core/src/wire/tso/mod.rs::one, core/src/base/time.rs::two");
    let one = ("core/src/wire/tso/mod.rs".to_owned(), "one".to_owned());
    let two = ("core/src/base/time.rs".to_owned(), "two".to_owned());
    assert_eq!(carried, Ok(Fate::Carried(vec![one.clone(), two])));
    let marked = fate("core/src/wire/tso/mod.rs::one; differs: it waits, and retries");
    assert_eq!(marked, Ok(Fate::Carried(vec![one])));
    assert!(fate("a.rs::one; differs: ").is_err() && fate("a.rs::one; weaker: somehow").is_err());
    for nonsense in ["", "pending", "pending: later", "n/a: no", "some words"] {
        assert!(fate(nonsense).is_err(), "{nonsense}");
    }
}
