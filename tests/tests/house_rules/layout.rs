//! Rules for the tree: layers, import circles, module files, type names and planted bugs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::imports::between_siblings;
use crate::source::{CRATES, none, root, rust};

const LAYERED: [&str; 2] = ["core/src", "io-tokio/src"];
const ENTRIES_MAX: usize = 20;

/// The modules that `lib.rs` declares, in its order.
fn layers(folder: &str) -> Vec<String> {
    let text = fs::read_to_string(root().join(folder).join("lib.rs")).unwrap();
    let lines = text.lines().map(|line| line.trim_start_matches("pub "));
    let names = lines.filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
    names.map(str::to_owned).collect()
}

#[test]
fn a_layer_imports_only_earlier_layers() {
    let mut broken = Vec::new();
    for folder in LAYERED {
        let entries = fs::read_dir(root().join(folder)).unwrap().count();
        assert!(entries <= ENTRIES_MAX, "{folder} has {entries} entries");
        let layers = layers(folder);
        let index = |name: &String| layers.iter().position(|layer| layer == name).unwrap();
        let imports = between_siblings(folder);
        assert!(imports.len() > layers.len(), "{folder}: {imports:?}");
        for (from, to) in imports {
            if index(&from[0]) < index(&to[0]) {
                broken.push(format!("{folder}: {} uses {}", from[0], to[0]));
            }
        }
    }
    none(
        broken,
        "lib.rs has the order. Move the item down, or pass it in through a trait.",
    );
}

#[test]
fn the_book_lists_the_layers_in_order() {
    let page = fs::read_to_string(root().join("docs/src/architecture.md")).unwrap();
    for (folder, heading) in LAYERED
        .into_iter()
        .zip(["Inside the core", "Inside the tokio driver"])
    {
        let section = page
            .split("\n## ")
            .find(|it| it.starts_with(heading))
            .unwrap();
        let rows = section.lines().filter_map(|line| line.strip_prefix("| `"));
        let listed: Vec<&str> = rows.filter_map(|row| row.split('`').next()).collect();
        assert_eq!(listed, layers(folder), "architecture.md, \"{heading}\"");
    }
}

#[test]
fn no_folder_has_an_import_circle() {
    let mut broken = Vec::new();
    let others = [
        "io-mock/src",
        "io-tokio/cli/src",
        "io-tokio/compat/src",
        "io-tokio/tls/src",
        "tests/src",
        "fuzz/src",
    ];
    for folder in LAYERED.into_iter().chain(others) {
        let mut imports = between_siblings(folder);
        // An import is in no circle if nothing leads to it, or nothing leads on from it.
        loop {
            let before = imports.len();
            let (importing, imported): (BTreeSet<_>, BTreeSet<_>) = imports.iter().cloned().unzip();
            imports.retain(|(from, to)| imported.contains(from) && importing.contains(to));
            if imports.len() == before {
                break;
            }
        }
        for (from, to) in imports {
            broken.push(format!(
                "{folder}: {} uses {}",
                from.join("/"),
                to.join("/")
            ));
        }
    }
    none(broken, "Move what both need into a module below them.");
}

#[test]
fn a_module_with_children_is_a_mod_rs() {
    let paths = rust(&CRATES).into_iter().map(|source| source.path);
    let broken = paths.filter(|path| root().join(path.trim_end_matches(".rs")).is_dir());
    none(broken.collect(), "Move x.rs to x/mod.rs.");
}

#[test]
fn a_type_name_means_one_thing() {
    let mut broken = Vec::new();
    for folder in LAYERED {
        let mut definitions: BTreeMap<String, Vec<(String, bool)>> = BTreeMap::new();
        for source in rust(&[folder]).iter().filter(|source| !source.is_test()) {
            for (_, line) in source.code().filter(|(_, line)| !line.starts_with(' ')) {
                let mut words = line.split([' ', '<', '(', ';', ':']);
                let is_kind = |word: &&str| ["struct", "enum", "trait", "type"].contains(word);
                if !line.starts_with("//") && words.find(is_kind).is_some() {
                    let name = words.next().unwrap().to_owned();
                    let definition = (source.path.clone(), line.starts_with("pub "));
                    definitions.entry(name).or_default().push(definition);
                }
            }
        }
        // Public names can't change, and their modules distinguish them.
        definitions.retain(|_, all| all.len() > 1 && !all.iter().all(|(_, is_public)| *is_public));
        broken.extend(
            definitions
                .iter()
                .map(|(name, all)| format!("{name}: {all:?}")),
        );
    }
    none(broken, "Rename the private one.");
}

#[test]
fn planted_bugs_stay_out_of_algorithms() {
    let mut broken = Vec::new();
    for source in rust(&LAYERED).iter().filter(|source| !source.is_test()) {
        if source.path.ends_with("/planted.rs") || source.path.ends_with("/planted_bug.rs") {
            continue;
        }
        // The code since the last `fn`, without the calls of `plant!`.
        let (mut function, mut is_in_plant) = (String::new(), false);
        for (number, line) in source.bare_code() {
            // The expression form does not change the control flow, and may stand anywhere.
            let line = if line.contains("plant!") && line.contains(", else ") {
                line.replace("plant!", "")
            } else {
                line
            };
            let is_first = function.ends_with('{') && function.matches(['{', ';']).count() == 1;
            if line.contains("planted(") || line.contains("plant!") && !is_first {
                broken.push(format!("{}:{number}", source.path));
            }
            if is_in_plant || line.contains("plant!") {
                is_in_plant = !line.ends_with(");");
            } else if line.split_whitespace().any(|word| word == "fn") {
                function = line;
            } else {
                function.push_str(&line);
            }
        }
    }
    none(
        broken,
        "`plant!` is an expression on one line, or the first statement of a function; see core/src/base/planted_bug.rs.",
    );
}

#[test]
fn the_tests_of_the_client_mirror_the_layers_and_each_layer_names_its_command() {
    let layers = layers("core/src");
    let mut broken = Vec::new();
    for entry in fs::read_dir(root().join("tests/tests/client")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if !layers.contains(&name) && !["across", "main.rs"].contains(&&*name) {
            broken.push(format!(
                "tests/tests/client/{name} is not named after a layer"
            ));
        }
    }
    for layer in layers {
        let read = |path: String| fs::read_to_string(root().join("core/src").join(path));
        let text = read(format!("{layer}/mod.rs"))
            .or_else(|_| read(format!("{layer}.rs")))
            .unwrap();
        let command = text.lines().find(|it| it.contains("Tests: `cargo test"));
        if !command.is_some_and(|it| it.contains(&format!(" {layer}::"))) {
            broken.push(format!(
                "the comment of `{layer}` lacks the command for its tests"
            ));
        }
    }
    none(broken, "tests/tests/client/main.rs describes the layout.");
}
