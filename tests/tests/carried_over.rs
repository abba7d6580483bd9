//! Every test of client-go, every test of the servers that the simulated cluster is held to, and
//! every known incident of other clients is accounted for: by a test here that exists, as waiting
//! for the part it is about, or as impossible, with the reason. `docs/src/testing.md` describes
//! the tables.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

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

/// What a test that is not carried over yet may be waiting for.
const AREAS: [&str; 18] = [
    "admin",
    "async commit and one-phase commit",
    "buffer",
    "commit",
    "configuration",
    "execution details",
    "gc",
    "interceptors",
    "keyspaces",
    "latches",
    "locks",
    "observability",
    "pd",
    "pessimistic",
    "pipelined",
    "raw",
    "resource control",
    "routing",
];
const MORE_AREAS: [&str; 6] = [
    "flashback",
    "reads",
    "rpc",
    "store",
    "tests against a cluster",
    "tiflash",
];

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

#[derive(Debug, PartialEq)]
enum Fate {
    /// Tests here, as `path::function`.
    Carried(Vec<(String, String)>),
    Pending,
    Impossible,
}

fn fate(text: &str) -> Result<Fate, String> {
    if let Some(area) = text.strip_prefix("pending: ") {
        return match AREAS.iter().chain(&MORE_AREAS).any(|known| *known == area) {
            true => Ok(Fate::Pending),
            false => Err(format!(
                "{area:?} is no area; there are {AREAS:?} and {MORE_AREAS:?}"
            )),
        };
    }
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
        let (mut carried, mut pending, mut impossible) = (0, 0, 0);
        for (number, line) in table.text.lines().enumerate() {
            let mut complain = |what: String| {
                broken.push(format!("{}:{}: {what}", table.path, number + 1));
            };
            match fate(line.rsplit('\t').next().unwrap_or_default()) {
                Err(error) => complain(error),
                Ok(Fate::Pending) => pending += 1,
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
        println!(
            "{}: {carried} carried over, {pending} pending, {impossible} n/a",
            table.path
        );
    }
    assert!(
        broken.is_empty(),
        "\n{}\n\nA test that was renamed, moved or removed takes its row along.\n",
        broken.join("\n")
    );
}

/// The items of the sources that users see: their first lines, which name them, and all of their words.
#[derive(Default)]
struct Items {
    all: Vec<Vec<String>>,
    by_name: BTreeMap<String, Vec<usize>>,
    words: BTreeSet<String>,
}

impl Items {
    fn of_sources() -> Self {
        let mut items = Items::default();
        let folders = ["core/src", "io-tokio/src", "io-mock/src", "proto/src"];
        let mut folders: Vec<PathBuf> = folders.iter().map(|folder| root().join(folder)).collect();
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
                let path = entry.path();
                if path.is_dir() {
                    folders.push(path);
                } else if let Ok(text) = fs::read_to_string(&path) {
                    items.add(&text);
                }
            }
        }
        items
    }

    fn add(&mut self, source: &str) {
        for line in source.lines() {
            let code = line.split("//").next().unwrap_or_default();
            if code.starts_with(|first: char| first.is_ascii_alphabetic()) {
                for name in words(code) {
                    let places = self.by_name.entry(name.to_owned()).or_default();
                    places.push(self.all.len());
                }
                self.all.push(Vec::new());
            }
            for word in words(code) {
                if !self.words.contains(word) {
                    self.words.insert(word.to_owned());
                }
                if let Some(item) = self.all.last_mut() {
                    item.push(word.to_owned());
                }
            }
        }
    }

    fn named(&self, name: &str) -> impl Iterator<Item = &Vec<String>> {
        let places = self.by_name.get(name).into_iter().flatten();
        places.map(|place| &self.all[*place])
    }

    /// Whether an item of this name has a member of that one, maybe by a macro: `call_options!(clone Snapshot);`
    fn has_member(&self, name: &str, member: &str) -> bool {
        let has_member = |item: &Vec<String>| item.iter().any(|word| word == member);
        let is_macro = |item: &&Vec<String>| item[0] == "macro_rules";
        self.named(name)
            .any(|item| has_member(item) || self.named(&item[0]).filter(is_macro).any(has_member))
    }

    /// Whether all names exist in a cell such as `Transaction::get`, `Config::txn.max_age` or `requests{type="Get"}`.
    fn have(&self, cell: &str) -> bool {
        let path = words(cell.split('{').next().unwrap_or_default());
        let is_module = |name: &&str| name.starts_with(|first: char| first.is_ascii_lowercase());
        let path: Vec<&str> = path.skip_while(is_module).collect();
        let is_there = match path[..] {
            [] | [_] => true,
            [name, member] => self.has_member(name, member),
            // The type of a field follows its name.
            [name, field, member] => self.named(name).any(|item| {
                let mut pairs = item.windows(2).filter(|pair| pair[0] == field);
                pairs.any(|pair| self.has_member(&pair[1], member))
            }),
            _ => false,
        };
        is_there && words(cell).all(|word| self.words.contains(word))
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let is_part = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let words = text.split(move |letter| !is_part(letter));
    words.filter(|word| !word.is_empty())
}

/// Each row names what takes the place of an exported name of client-go, or says why nothing does.
#[test]
fn every_exported_name_of_client_go_has_its_place() {
    let items = Items::of_sources();
    let mut broken = Vec::new();
    let rows = include_str!("data/client-go-api-map.tsv").lines().skip(1);
    let rows = rows.chain(include_str!("data/client-go-metrics.tsv").lines().skip(1));
    assert_eq!(rows.clone().count(), 1694);
    for row in rows {
        let columns: Vec<&str> = row.split('\t').collect();
        let [_, _, symbol, place, note, _] = columns[..] else {
            panic!("not six columns: {row}");
        };
        match place {
            "n/a" if !note.is_empty() => {}
            _ if place != "pending" && items.have(place) => {}
            _ => broken.push(format!("{symbol}: {place}")),
        }
    }
    assert!(broken.is_empty(), "\n{}\n", broken.join("\n"));
}

#[test]
fn each_name_of_a_cell_is_looked_up() {
    let mut items = Items::default();
    items.add(
        "macro_rules! options {\n    set_name\n}\n\
         pub struct Config {\n    pub txn: TxnConfig, // not max_size\n}\n\
         struct TxnConfig {\n    max_age: u64,\n}\n\
         options!(Config);\n",
    );
    for (cell, expected) in [
        ("Config", true),
        ("options::Config::txn", true),
        ("Config::txn.max_age", true),
        ("Config::set_name", true),
        ("max_age{txn=\"Config\"}", true),
        ("Config::max_age", false),
        ("Config::txn.txn", false),
        ("Config::max_size", false),
        ("TxnConfig::set_name", false),
        ("max_age{txn=\"other\"}", false),
    ] {
        assert_eq!(items.have(cell), expected, "{cell}");
    }
}

#[test]
fn a_row_has_one_of_three_fates() {
    assert_eq!(fate("pending: raw"), Ok(Fate::Pending));
    assert_eq!(fate("n/a: there is no such thing"), Ok(Fate::Impossible));
    let carried = fate("core/src/wire/tso/mod.rs::one, core/src/base/time.rs::two");
    let one = ("core/src/wire/tso/mod.rs".to_owned(), "one".to_owned());
    let two = ("core/src/base/time.rs".to_owned(), "two".to_owned());
    assert_eq!(carried, Ok(Fate::Carried(vec![one, two])));
    for nonsense in ["", "pending", "pending: later", "n/a: no", "some words"] {
        assert!(fate(nonsense).is_err(), "{nonsense}");
    }
}
