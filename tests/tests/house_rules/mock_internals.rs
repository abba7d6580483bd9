//! Keeps new internals of `tikv-mock` private. An item that rustdoc hides is still released, and
//! can never be changed again.

use std::collections::BTreeMap;

use crate::source::{Source, none, rust};

/// The number of `pub` items and fields that rustdoc hides, by top-level module.
const RELEASED: [(&str, usize); 9] = [
    ("check", 41),
    ("cluster", 637),
    ("history", 64),
    ("lib.rs", 4),
    ("planted_bug", 1),
    ("real_driver", 21),
    ("request", 7),
    ("sim", 10),
    ("workload", 32),
];

#[test]
fn new_internals_of_the_mock_are_not_public() {
    let (released, mut broken) = (BTreeMap::from(RELEASED), Vec::new());
    for (module, found) in hidden_public_items(&rust(&["io-mock/src"])) {
        let limit = released.get(module).copied().unwrap_or(0);
        if found > limit {
            broken.push(format!(
                "io-mock/src/{module}: {found} hidden `pub` items, and {limit} are released"
            ));
        }
    }
    none(
        broken,
        "Make the new item `pub(crate)`, and put a check that only this project needs into \
         `tests`. What users need belongs in a documented module. Raise a number in `RELEASED` \
         only for an item that moved there, or that rustdoc shows through a documented type.",
    );
}

#[test]
fn items_count_in_hidden_modules_and_blocks() {
    let source = |path: &str, text: &str| Source {
        path: format!("io-mock/src/{path}"),
        text: text.to_owned(),
    };
    let sources = [
        source("a/mod.rs", "#[doc(hidden)]\npub mod b;\npub mod bc;"),
        source("a/b/c.rs", "pub fn one() {}\npub(crate) fn two() {}"),
        source("a/bc.rs", "pub fn documented() {}"),
        source(
            "d.rs",
            "#[doc(hidden)]\nimpl D {\n    pub fn one() {\n    }\n}\npub fn documented() {}",
        ),
    ];
    assert_eq!(hidden_public_items(&sources), [("a", 2), ("d", 1)].into());
}

fn hidden_public_items(sources: &[Source]) -> BTreeMap<&str, usize> {
    let mut hidden_modules = Vec::new();
    for source in sources {
        for line in hidden_lines(source) {
            if let Some(name) = line.strip_prefix("pub mod ") {
                let name = name.trim_end_matches(';');
                hidden_modules.push(format!("{}/{name}/", module_path(source)));
            }
        }
    }
    let mut counts = BTreeMap::new();
    for source in sources.iter().filter(|source| !source.is_test()) {
        let path = format!("{}/", module_path(source));
        let lines = match hidden_modules.iter().any(|it| path.starts_with(it)) {
            true => source.code().map(|(_, line)| line.trim()).collect(),
            false => hidden_lines(source),
        };
        let public = lines.iter().filter(|line| line.starts_with("pub ")).count();
        if public > 0 {
            let top = module_path(source).split('/').nth(2).unwrap_or("lib.rs");
            *counts.entry(top).or_default() += public;
        }
    }
    counts
}

/// The path of a file without `.rs`, `/mod.rs` or `/lib.rs`.
fn module_path(source: &Source) -> &str {
    let path = source.path.trim_end_matches(".rs");
    path.trim_end_matches("/mod").trim_end_matches("/lib")
}

/// The first line of each item with `doc(hidden)`, and the block that this line opens.
fn hidden_lines(source: &Source) -> Vec<&str> {
    let (mut hidden, mut lines) = (Vec::new(), source.code().map(|(_, line)| line));
    let is_attribute = |line: &str| line.trim().starts_with("#[");
    while lines.any(|line| is_attribute(line) && line.contains("doc(hidden)")) {
        let is_item = |line: &&str| !is_attribute(line) && !line.trim().starts_with("//");
        let Some(item) = lines.find(is_item) else {
            break;
        };
        hidden.push(item.trim());
        if item.ends_with('{') {
            // rustfmt closes a block at the indentation of its first line.
            let end = item.replace(item.trim(), "}");
            let block = lines.by_ref().take_while(|line| !line.starts_with(&end));
            hidden.extend(block.map(str::trim));
        }
    }
    hidden
}
