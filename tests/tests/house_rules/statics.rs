//! The book lists the mutable state that all clients of a process share.

use std::collections::BTreeSet;

use crate::source::{root, rust};

/// The statics that never change. Any other counts as mutable, whatever its type is called.
const CONSTANT: [&str; 7] = [
    "ABOVE_ALL",
    "LAST",
    "METADATA",
    "ONLY_TRACED",
    "PENDING",
    "SPELLINGS",
    "TABLE",
];

#[test]
fn the_book_lists_each_mutable_static() {
    let mut found = BTreeSet::new();
    let sources = rust(&["core/src", "io-tokio/src"]);
    for source in sources.iter().filter(|source| !source.is_test()) {
        let mut is_local = false;
        for (_, line) in source.bare_code() {
            is_local = line.contains("_local! {") || (is_local && line.trim() != "}");
            let mut words = line.split_whitespace().skip_while(|word| *word != "static");
            let name = words.nth(1).and_then(|word| word.strip_suffix(':'));
            // The macro that declares metrics has a variable in place of the name.
            let name =
                name.filter(|it| !is_local && !it.starts_with('$') && !CONSTANT.contains(it));
            found.extend(name.map(str::to_owned));
        }
    }
    let page = std::fs::read_to_string(root().join("docs/src/architecture.md")).unwrap();
    let table = page
        .lines()
        .skip_while(|line| *line != "| static | holds |");
    let names = table.skip(2).map_while(|row| row.split('`').nth(1));
    let listed = BTreeSet::from_iter(names.map(str::to_owned));
    assert_eq!(
        found, listed,
        "Give the state to a client, or list it in architecture.md."
    );
}
