//! Reads the source files of the workspace.

use std::fs;
use std::path::{Path, PathBuf};

/// A source file of the workspace.
pub(crate) struct Source {
    /// From the root of the workspace, with slashes.
    pub(crate) path: String,
    pub(crate) text: String,
}

impl Source {
    /// Whether it holds tests and nothing else.
    pub(crate) fn is_test(&self) -> bool {
        let in_src = self.path.split("/src/").nth(1);
        match in_src {
            Some(rest) => rest
                .split('/')
                .any(|part| part == "tests" || part.ends_with("tests.rs")),
            None => true,
        }
    }

    /// The numbered lines before the tests, which stand at the end of a file.
    pub(crate) fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let tests = self.text.find("\n#[cfg(test)]\nmod ").filter(|start| {
            self.text[*start..]
                .lines()
                .nth(2)
                .is_some_and(|l| l.ends_with('{'))
        });
        let code = &self.text[..tests.unwrap_or(self.text.len())];
        code.lines()
            .enumerate()
            .map(|(number, line)| (number + 1, line))
    }

    /// The lines of code without comments and without what stands between quotes.
    pub(crate) fn bare_code(&self) -> impl Iterator<Item = (usize, String)> {
        self.code().map(|(number, line)| {
            let line = line.split("//").next().unwrap_or_default();
            let outside: String = line.split('"').step_by(2).collect();
            (number, outside)
        })
    }
}

pub(crate) fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

const NOT_WRITTEN_BY_HAND: [&str; 5] = [".git", "artifacts", "corpus", "generated", "target"];

/// Every file under these folders whose name ends so.
pub(crate) fn files(folders: &[&str], endings: &[&str]) -> Vec<Source> {
    let mut found = Vec::new();
    let mut folders: Vec<PathBuf> = folders.iter().map(|folder| root().join(folder)).collect();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            if path.is_dir() {
                if !NOT_WRITTEN_BY_HAND.contains(&name.as_str()) {
                    folders.push(path);
                }
            } else if endings.iter().any(|ending| name.ends_with(ending))
                && let Ok(text) = fs::read_to_string(&path)
            {
                let path = path.strip_prefix(root()).unwrap_or(&path);
                let path = path.to_string_lossy().replace('\\', "/");
                found.push(Source { path, text });
            }
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    assert!(
        !found.is_empty(),
        "no file was found; has a folder been renamed?"
    );
    found
}

pub(crate) fn rust(folders: &[&str]) -> Vec<Source> {
    files(folders, &[".rs"])
}

pub(crate) const CRATES: [&str; 6] = ["proto", "core", "io-mock", "io-tokio", "tests", "fuzz"];

/// Fails with all that was found, not only the first.
pub(crate) fn none(broken: Vec<String>, what_to_do: &str) {
    assert!(
        broken.is_empty(),
        "\n{}\n\n{what_to_do}\n",
        broken.join("\n")
    );
}
