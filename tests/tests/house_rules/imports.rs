//! Finds the imports between the modules of a crate: `use` declarations, and paths in code that
//! start with `crate` or `super`. Re-exports are followed to the definition.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::{Source, rust};

/// A path from the root of a crate.
pub(crate) type ItemPath = Vec<String>;

/// Pairs of modules with the same parent, of which the first (or a child of it) uses the second.
/// Tests do not count, and a module and its own children may use each other.
pub(crate) fn between_siblings(folder: &str) -> BTreeSet<(ItemPath, ItemPath)> {
    let sources = rust(&[folder]);
    let modules: BTreeMap<ItemPath, String> = sources
        .iter()
        .filter(|source| !source.is_test() && !source.path.contains("/test_"))
        .map(|source| (module_of(source, folder), code_of(source)))
        .collect();

    let (mut uses, mut aliases) = (Vec::new(), BTreeMap::new());
    for (module, code) in &modules {
        for (path, name) in paths_in(code) {
            let Some(path) = absolute(&path, module, &modules) else {
                continue;
            };
            let alias = name.map(|name| [&module[..], &[name]].concat());
            if let Some(alias) = alias.filter(|alias| !modules.contains_key(alias)) {
                aliases.insert(alias, path.clone());
            }
            uses.push((module, path));
        }
    }

    let mut imports = BTreeSet::new();
    for (from, path) in uses {
        let mut to = definition(path, &aliases);
        while !to.is_empty() && !modules.contains_key(&to) {
            to.pop();
        }
        if let Some(last) = from.iter().zip(&to).position(|(a, b)| a != b) {
            imports.insert((from[..=last].to_vec(), to[..=last].to_vec()));
        }
    }
    imports
}

fn module_of(source: &Source, folder: &str) -> ItemPath {
    let file = source.path[folder.len() + 1..].trim_end_matches(".rs");
    let names = file
        .split('/')
        .filter(|name| !["mod", "lib", "main"].contains(name));
    names.map(str::to_owned).collect()
}

fn code_of(source: &Source) -> String {
    source.bare_code().map(|(_, line)| line + "\n").collect()
}

/// The paths in some code, each with the name that it declares if it is in a `use`.
fn paths_in(code: &str) -> Vec<(String, Option<String>)> {
    let is_in_path = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
    let mut paths = Vec::new();
    for statement in code.split(';') {
        let mut starts = statement.rmatch_indices("use ").map(|(start, _)| start);
        let start = starts.find(|&start| !statement[..start].ends_with(is_in_path));
        let (code, tree) = statement.split_at(start.unwrap_or(statement.len()));
        let inline = code.split(|c| !is_in_path(c));
        let inline = inline.filter(|it| it.starts_with("crate::") || it.starts_with("super::"));
        paths.extend(inline.map(|path| (path.to_owned(), None)));

        let mut prefixes = vec![String::new()];
        for part in tree
            .trim_start_matches("use ")
            .split_inclusive(['{', ',', '}'])
        {
            let text = part.trim_end_matches(['{', ',', '}']).trim();
            let path = format!("{}{text}", prefixes.last().unwrap());
            if part.ends_with('{') {
                prefixes.push(path);
                continue;
            }
            if !text.is_empty() {
                let (path, alias) = path.split_once(" as ").unwrap_or((&path, ""));
                let path = path.trim_end_matches("::self");
                let name = path.rsplit("::").next().filter(|_| alias.is_empty());
                paths.push((path.to_owned(), Some(name.unwrap_or(alias).to_owned())));
            }
            if part.ends_with('}') {
                prefixes.pop();
            }
        }
    }
    paths
}

/// `None` for a path into another crate.
fn absolute(path: &str, module: &[String], all: &BTreeMap<ItemPath, String>) -> Option<ItemPath> {
    let mut found = module.to_vec();
    for (index, name) in path.split("::").enumerate() {
        match name {
            "crate" => found.clear(),
            "super" => drop(found.pop()),
            "self" => {}
            _ => {
                found.push(name.to_owned());
                if index == 0 && !all.contains_key(&found) {
                    return None;
                }
            }
        }
    }
    Some(found)
}

fn definition(mut path: ItemPath, aliases: &BTreeMap<ItemPath, ItemPath>) -> ItemPath {
    // A macro is exported under its own name, so a chain of aliases may have no end.
    for _ in 0..10 {
        let alias = (1..=path.len()).find_map(|len| Some((aliases.get(&path[..len])?, len)));
        let Some((target, len)) = alias else { break };
        path = [target, &path[len..]].concat();
    }
    path
}

#[test]
fn all_forms_of_import_are_found() {
    let code =
        "pub(crate) use a::{self, b::{C, D as E},\n F}; fn reuse () { super::g::h(crate::I) }";
    let found = paths_in(code);
    let found: Vec<_> = found
        .iter()
        .map(|(path, name)| (&**path, name.as_deref()))
        .collect();
    let expected = [
        ("a", Some("a")),
        ("a::b::C", Some("C")),
        ("a::b::D", Some("E")),
        ("a::F", Some("F")),
        ("super::g::h", None),
        ("crate::I", None),
    ];
    assert_eq!(found, expected);
}
