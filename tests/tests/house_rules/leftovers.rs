//! Finds marks of unfinished work, and paths of one machine, in code and documents.

use crate::source::{files, none};

#[test]
fn nothing_is_left_unfinished_or_belongs_elsewhere() {
    let marks = ["TODO", "FIXME", "XXX"];
    let paths = ["/home/", "/root/", "/Users/"];
    let endings = [".rs", ".md", ".toml", ".yml", ".proto", "justfile", "run"];
    let mut broken = Vec::new();
    for source in files(&["."], &endings) {
        if source.path.ends_with("house_rules/leftovers.rs") {
            continue;
        }
        for (index, line) in source.text.lines().enumerate() {
            let mut words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
            let mark = words.find(|word| marks.contains(&word.trim_end_matches('s')));
            let path = paths.into_iter().find(|path| line.contains(path));
            if let Some(found) = mark.or(path) {
                broken.push(format!("{}:{}: {found}", source.path, index + 1));
            }
        }
    }
    none(
        broken,
        "Finish the work or open an issue for it, and write paths that hold on every machine.",
    );
}
