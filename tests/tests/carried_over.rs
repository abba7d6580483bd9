//! Every test of client-go, every test of the servers that the simulated cluster is held to, and
//! every known incident of other clients is accounted for: by a test here that exists, or as
//! impossible, with the reason.
//!
//! The tables are in `tests/tests/data`. The last column of a row is `path::function` or `n/a:
//! reason`.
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

const TABLES: [Table; 4] = [
    Table {
        path: "tests/tests/data/mutations.tsv",
        text: include_str!("data/mutations.tsv"),
        rows: 43,
    },
    Table {
        path: "tests/tests/data/client-go-tests.tsv",
        text: include_str!("data/client-go-tests.tsv"),
        rows: 699,
    },
    Table {
        path: "tests/tests/data/server-tests.tsv",
        text: include_str!("data/server-tests.tsv"),
        rows: 394,
    },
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
fn no_row_is_lost_or_stands_twice() {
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
fn a_row_has_one_of_two_fates() {
    assert_eq!(fate("n/a: there is no such thing"), Ok(Fate::Impossible));
    let carried = fate("core/src/wire/tso/mod.rs::one, core/src/base/time.rs::two");
    let one = ("core/src/wire/tso/mod.rs".to_owned(), "one".to_owned());
    let two = ("core/src/base/time.rs".to_owned(), "two".to_owned());
    assert_eq!(carried, Ok(Fate::Carried(vec![one, two])));
    for nonsense in ["", "pending", "pending: later", "n/a: no", "some words"] {
        assert!(fate(nonsense).is_err(), "{nonsense}");
    }
}
