//! The book and the README hold together: links lead somewhere, printed code is that of tested
//! files, tables name what the code has.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The README's example, compiled.
#[allow(dead_code)]
#[path = "data/readme.rs"]
mod readme;

/// Short examples of the book, compiled.
#[allow(dead_code, unused_variables)]
#[path = "data/snippets.rs"]
mod snippets;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The pages of the book, by path from the root.
fn pages() -> Vec<(String, String)> {
    let folder = root().join("docs/src");
    let names = fs::read_dir(folder).expect("docs/src is there");
    let names = names
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut names: Vec<String> = names.filter(|name| name.ends_with(".md")).collect();
    names.sort();
    names
        .into_iter()
        .map(|name| (name.clone(), read(&format!("docs/src/{name}"))))
        .collect()
}

/// What stands between `](` and `)`.
fn links(text: &str) -> impl Iterator<Item = &str> {
    text.split("](")
        .skip(1)
        .filter_map(|rest| rest.split_once(')').map(|(link, _)| link))
}

/// The text outside of code blocks.
fn prose(text: &str) -> String {
    let parts: Vec<&str> = text.split("```").step_by(2).collect();
    parts.join("\n")
}

/// The names of headings as links know them.
fn anchors(text: &str) -> BTreeSet<String> {
    let text = prose(text);
    let headings = text.lines().filter_map(|line| line.strip_prefix('#'));
    let headings = headings.map(|heading| heading.trim_start_matches('#').trim());
    let letter = |c: char| match c {
        ' ' => Some('-'),
        c if c.is_alphanumeric() || c == '-' || c == '_' => Some(c.to_ascii_lowercase()),
        _ => None,
    };
    headings
        .map(|heading| heading.chars().filter_map(letter).collect())
        .collect()
}

/// The folders of the published packages.
const PUBLISHED: [&str; 7] = [
    "core",
    "io-mock",
    "io-tokio",
    "io-tokio/cli",
    "io-tokio/compat",
    "io-tokio/tls",
    "proto",
];

/// All documents, by path from the root.
fn documents() -> Vec<String> {
    let others = [
        "README.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "docs/client-go-internals.md",
        "docs/decisions.md",
        "fuzz/README.md",
    ];
    let readmes = PUBLISHED.map(|folder| format!("{folder}/README.md"));
    let pages = pages().into_iter();
    let pages = pages.map(|(name, _)| format!("docs/src/{name}"));
    let others = others.into_iter().map(str::to_owned);
    others.chain(readmes).chain(pages).collect()
}

/// Follows a relative link of a document.
fn follow(document: &str, link: &str) -> Result<(), &'static str> {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    // The rendered book and a package contain nothing outside of their folder.
    if path.starts_with('/') || path.split('/').any(|part| part == "..") {
        return Err("leaves the folder");
    }
    // mdbook renders no page for the summary.
    if path == "SUMMARY.md" {
        return Err("not rendered");
    }
    let mut target = root().join(document);
    if !path.is_empty() {
        target.pop();
        target.push(path);
    }
    if !target.exists() {
        return Err("no such file");
    }
    let text = fs::read_to_string(target).unwrap_or_default();
    match anchor.is_empty() || anchors(&text).contains(anchor) {
        true => Ok(()),
        false => Err("no such heading"),
    }
}

#[test]
fn every_relative_link_has_a_target() {
    let mut broken = Vec::new();
    for document in documents() {
        let text = prose(&read(&document));
        for link in links(&text).filter(|link| !link.contains("://")) {
            if let Err(error) = follow(&document, link) {
                broken.push(format!("{document}: {link}: {error}"));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn source_paths_exist() {
    let (mut broken, mut checked) = (Vec::new(), 0);
    for document in documents()
        .into_iter()
        .chain([".cargo/mutants.toml".to_owned()])
    {
        for word in read(&document).split(['`', '"']) {
            let folders = [
                "core/src/",
                "io-tokio/src/",
                "io-mock/src/",
                "tests/src/",
                "tests/tests/",
            ];
            if !folders.iter().any(|folder| word.starts_with(folder)) {
                continue;
            }
            // `a/{b,c}.rs` stands for two paths.
            let (folder, rest) = word.split_once('{').unwrap_or((word, "}"));
            let (names, ending) = rest.split_once('}').unwrap();
            for path in names
                .split(',')
                .map(|name| format!("{folder}{name}{ending}"))
            {
                checked += 1;
                if !root().join(&path).exists() {
                    broken.push(format!("{document}: {path}"));
                }
            }
        }
    }
    assert!(checked > 0 && broken.is_empty(), "{broken:#?}");
}

#[test]
fn broken_links_are_noticed() {
    for (link, expected) in [
        ("gc.md#barriers", Ok(())),
        ("#start-a-cluster", Ok(())),
        ("missing.md", Err("no such file")),
        ("gc.md#missing", Err("no such heading")),
        // A comment in a shell script is not a heading.
        (
            "#a-simulated-cluster-with-its-data-in-memory",
            Err("no such heading"),
        ),
        ("../grafana-dashboard.json", Err("leaves the folder")),
        ("SUMMARY.md", Err("not rendered")),
    ] {
        let followed = follow("docs/src/getting-started.md", link);
        assert_eq!(followed, expected, "{link}");
    }
}

#[test]
fn redirects_lead_to_pages() {
    let book: toml::Table = toml::from_str(&read("docs/book.toml")).unwrap();
    for (from, to) in book["output"]["html"]["redirect"].as_table().unwrap() {
        let link = to.as_str().unwrap().replace(".html", ".md");
        assert_eq!(follow("docs/src/SUMMARY.md", &link), Ok(()), "{from}");
    }
}

#[test]
fn paths_that_are_named_exist() {
    let folders = [".ci", ".github", "docs", "fuzz", "tests"];
    for document in documents() {
        for code in prose(&read(&document)).split('`') {
            let Some((folder, _)) = code.split_once('/') else {
                continue;
            };
            if folders.contains(&folder) || PUBLISHED.contains(&folder) {
                assert!(root().join(code).exists(), "{document}: {code}");
            }
        }
    }
}

#[test]
fn every_page_is_in_the_summary() {
    let summary = read("docs/src/SUMMARY.md");
    let listed: BTreeSet<&str> = links(&summary).collect();
    let missing: Vec<String> = pages()
        .into_iter()
        .map(|(name, _)| name)
        .filter(|name| name != "SUMMARY.md" && !listed.contains(name.as_str()))
        .collect();
    assert!(
        missing.is_empty(),
        "add to docs/src/SUMMARY.md: {missing:?}"
    );
}

/// What stands in fences of a language, each with the line before it.
fn blocks<'a>(text: &'a str, language: &str) -> Vec<(&'a str, &'a str)> {
    let fence = format!("```{language}");
    let blocks = text.match_indices(&fence).filter_map(|(at, _)| {
        let (_, block) = text[at..].split_once('\n')?;
        let before = text[..at].lines().next_back().unwrap_or_default();
        Some((before, block.split_once("```")?.0))
    });
    blocks.collect()
}

/// The lines of a file between the marks of an anchor, without the indentation of the first.
fn anchored(path: &str, anchor: &str) -> Option<String> {
    let code = read(path);
    let (_, rest) = code.split_once(&format!("// ANCHOR: {anchor}\n"))?;
    let (part, _) = rest.split_once(&format!("// ANCHOR_END: {anchor}\n"))?;
    let indentation = &part[..part.len() - part.trim_start().len()];
    let lines = part.trim_end().lines();
    let lines = lines.map(|line| line.strip_prefix(indentation).unwrap_or(line));
    Some(lines.map(|line| format!("{line}\n")).collect())
}

#[test]
fn printed_code_is_that_of_tested_files() {
    let readme = read("README.md");
    let (_, after_example) = readme.split_once("```rust\n").expect("there is an example");
    let readme = ("README.md".to_owned(), after_example.to_owned());
    let of_core = ("core/README.md".to_owned(), read("core/README.md"));
    for (name, text) in pages().into_iter().chain([readme, of_core]) {
        assert!(
            !text.contains("{{#include"),
            "{name}: GitHub shows no includes"
        );
        for (before, code) in blocks(&text, "rust") {
            let source = before
                .strip_prefix("<!-- ")
                .and_then(|it| it.strip_suffix(" -->"));
            let source = source.and_then(|source| source.rsplit_once(':'));
            let Some((path, anchor)) = source else {
                panic!("{name}: write `<!-- path:anchor -->` before this code:\n{code}");
            };
            let tested = anchored(path, anchor);
            let tested = tested.unwrap_or_else(|| panic!("{path} has no anchor {anchor}"));
            assert_eq!(code, tested, "{name}: copy {anchor} from {path}");
        }
    }
}

/// The packages that printed code uses.
const PACKAGES: [&str; 8] = [
    "async-std",
    "pollster",
    "rustls",
    "tikv-core",
    "tikv-mock",
    "tikv",
    "tikv-tests",
    "tokio",
];

#[test]
fn printed_manifests_have_what_printed_code_uses() {
    let mut manifests = 0;
    let readme = ("README.md".to_owned(), read("README.md"));
    for (name, text) in pages().into_iter().chain([readme]) {
        let all = |language| blocks(&text, language).into_iter().map(|(_, block)| block);
        let (manifest, code): (String, String) = (all("toml").collect(), all("rust").collect());
        if manifest.is_empty() {
            continue;
        }
        manifests += 1;
        // The words before `::`.
        let is_in_word = |c: char| c.is_alphanumeric() || c == '_';
        let paths = code.split("::");
        let paths = paths.filter_map(|part| part.rsplit(|c| !is_in_word(c)).next());
        let paths: BTreeSet<&str> = paths.collect();
        for package in PACKAGES {
            let dependency = manifest
                .lines()
                .find_map(|line| line.strip_prefix(package)?.strip_prefix(" = "));
            let is_used = paths.contains(package.replace('-', "_").as_str());
            assert!(dependency.is_some() || !is_used, "{name}: add {package}");
            let path = dependency.and_then(|it| it.split_once("path = \"../tikv-client-rs/"));
            if let Some((folder, _)) = path.and_then(|(_, path)| path.split_once('"')) {
                let there = read(&format!("{folder}/Cargo.toml"));
                assert!(there.contains(&format!("name = \"{package}\"")), "{folder}");
            }
        }
    }
    assert!(manifests > 3, "pages print manifests");
}

/// The names that stand between `start` and a line that ends it, by what comes before `:` or an
/// opening of fields.
fn public_fields(source: &str, start: &str) -> Vec<String> {
    let (_, body) = source
        .split_once(start)
        .unwrap_or_else(|| panic!("no {start:?}"));
    body.lines()
        .take_while(|line| *line != "}")
        .filter_map(|line| line.trim().strip_prefix("pub "))
        .filter_map(|field| field.split_once(':').map(|(name, _)| name.to_owned()))
        .collect()
}

/// The names of all options, with their sections.
fn options() -> Vec<String> {
    let (core, tokio) = (
        read("core/src/base/config.rs"),
        read("io-tokio/src/config.rs"),
    );
    let mut rows = Vec::new();
    for (section, source, of) in [
        ("", &tokio, "Config"),
        ("grpc.", &tokio, "GrpcConfig"),
        ("pd.", &core, "PdConfig"),
        ("oracle.", &core, "OracleConfig"),
        ("regions.", &core, "RegionConfig"),
        ("stores.", &core, "StoreConfig"),
        ("requests.", &core, "RequestConfig"),
        ("txn.", &core, "TxnConfig"),
        ("metrics.", &tokio, "MetricsConfig"),
    ] {
        let fields = public_fields(source, &format!("pub struct {of} {{"));
        assert!(!fields.is_empty(), "{of}");
        rows.extend(fields.iter().map(|field| format!("{section}{field}")));
    }
    let sections = [
        "grpc", "pd", "oracle", "regions", "stores", "requests", "txn", "metrics",
    ];
    rows.retain(|row| !sections.contains(&row.as_str()));
    rows
}

#[test]
fn every_option_is_in_the_table() {
    let page = read("docs/src/configuration.md");
    for option in options() {
        let row = format!("| `{option}` |");
        assert!(
            page.contains(&row),
            "configuration.md has no row for {option}"
        );
    }
}

#[test]
fn the_complete_file_has_every_option_at_its_default() {
    let file = read("docs/src/tikv.toml");
    let config: tikv::Config = toml::from_str(&file).unwrap();
    assert_eq!(config, tikv::Config::default());

    let uncommented = format!("\n{file}").replace("\n# ", "\n");
    toml::from_str::<tikv::Config>(&uncommented).unwrap();
    // A connector consists of functions.
    for option in options().iter().filter(|it| *it != "connector") {
        let line = format!("\n{option} = ");
        assert!(
            uncommented.contains(&line),
            "docs/src/tikv.toml has no line for {option}"
        );
    }
}

#[test]
fn every_cargo_feature_is_in_the_table() {
    let page = read("docs/src/compatibility.md");
    for (package, folder) in [("tikv", "io-tokio"), ("tikv-mock", "io-mock")] {
        let manifest: toml::Table = toml::from_str(&read(&format!("{folder}/Cargo.toml"))).unwrap();
        let features = manifest["features"].as_table().unwrap();
        let defaults = features["default"].as_array().unwrap();
        for name in features.keys().filter(|name| *name != "default") {
            let is_default = defaults.iter().any(|it| it.as_str() == Some(name));
            let default = if is_default { "on" } else { "off" };
            let row = format!("| `{package}` | `{name}` | {default} |");
            assert!(page.contains(&row), "compatibility.md lacks {row}");
        }
    }
}

/// All files below a folder, as one text.
fn sources(folder: &Path) -> String {
    let paths = fs::read_dir(folder).unwrap().flatten().map(|it| it.path());
    let texts = paths.map(|path| match path.is_dir() {
        true => sources(&path),
        false => fs::read_to_string(path).unwrap_or_default(),
    });
    texts.collect()
}

#[test]
fn the_messages_for_troubleshooting_are_in_the_code() {
    let code = sources(&root().join("core/src")) + &sources(&root().join("io-tokio/src"));
    let page = read("docs/src/troubleshooting.md");
    let (tables, _) = page.split_once("## Other symptoms").unwrap();
    let rows = tables.lines().filter_map(|line| line.strip_prefix("| `"));
    let messages: Vec<&str> = rows.filter_map(|row| row.split('`').next()).collect();
    assert!(messages.len() > 10, "{messages:?}");
    for message in messages {
        assert!(code.contains(message), "no message contains {message:?}");
    }
}

#[test]
fn every_package_has_its_readme_and_licence() {
    for folder in PUBLISHED {
        let manifest = read(&format!("{folder}/Cargo.toml"));
        assert!(manifest.contains("readme = \"README.md\""), "{folder}");
        assert!(manifest.contains("[package.metadata.docs.rs]"), "{folder}");
        assert!(root().join(folder).join("LICENSE").exists(), "{folder}");
    }
}

#[test]
fn every_error_is_in_the_table() {
    let page = read("docs/src/troubleshooting.md");
    let source = read("core/src/base/error/mod.rs");
    let (_, body) = source
        .split_once("pub enum Error {")
        .expect("there is an error type");
    let variants = body
        .lines()
        .take_while(|line| *line != "}")
        .filter_map(|line| line.strip_prefix("    "))
        .filter(|line| line.starts_with(|c: char| c.is_ascii_uppercase()))
        .map(|line| {
            line.split(|c: char| !c.is_alphanumeric())
                .next()
                .unwrap_or_default()
        });
    let mut count = 0;
    for variant in variants {
        assert!(
            page.contains(&format!("`{variant}`")),
            "troubleshooting.md lacks `{variant}`"
        );
        count += 1;
    }
    assert!(count > 10, "only {count} variants were found");
}

#[test]
fn the_example_of_the_readme_is_the_compiled_one() {
    let readme = read("README.md");
    let (_, example) = readme.split_once("```rust\n").expect("there is an example");
    let (example, _) = example.split_once("```").expect("the example ends");
    let compiled = read("tests/tests/data/readme.rs");
    let (_, compiled) = compiled.split_once("\n\n").expect("a comment comes first");
    assert_eq!(
        example, compiled,
        "README.md and tests/tests/data/readme.rs must say the same"
    );
}

#[test]
fn the_readme_and_the_introduction_have_the_same_comparison() {
    let comparison = |path: &str| -> Vec<String> {
        let text = read(path);
        let lines = text.lines();
        let table = lines.skip_while(|line| !line.starts_with("| | this client |"));
        let rows = table.take_while(|line| line.starts_with('|'));
        rows.map(str::to_owned).collect()
    };
    let in_readme = comparison("README.md");
    assert!(in_readme.len() > 2, "README.md has no comparison");
    assert_eq!(in_readme, comparison("docs/src/introduction.md"));
}

#[test]
fn every_admin_command_and_flag_is_in_its_chapter() {
    let chapter = read("docs/src/mock-server.md");
    let verbs = read("io-mock/src/server/admin/command.rs");
    let flags = read("io-mock/src/bin/tikv-mock.rs");
    let body = |text: &str, begin: &str| {
        let (_, rest) = text.split_once(begin).expect("it has not been renamed");
        rest.split("\n}").next().unwrap_or_default().to_owned()
    };
    let (verbs, flags) = (
        body(&verbs, "pub enum AdminCommand {"),
        body(&flags, "struct Args {"),
    );
    let mut names = Vec::new();
    for line in verbs.lines() {
        let variant = line.strip_prefix("    ").and_then(|l| l.split(" {").next());
        let variant = variant.filter(|name| name.starts_with(|c: char| c.is_ascii_uppercase()));
        if let Some(variant) = variant {
            let snake: String = variant
                .char_indices()
                .flat_map(|(at, c)| {
                    let gap = (at > 0 && c.is_ascii_uppercase()).then_some('_');
                    gap.into_iter().chain([c.to_ascii_lowercase()])
                })
                .collect();
            names.push(format!("`{snake}`"));
        }
    }
    assert!(names.len() > 20, "{names:?}");
    for line in flags.lines() {
        let field = line.strip_prefix("    ").and_then(|l| l.split_once(": "));
        let field =
            field.filter(|(name, _)| name.chars().all(|c| c.is_ascii_lowercase() || c == '_'));
        if let Some((name, _)) = field {
            names.push(format!("`--{}", name.replace('_', "-")));
        }
    }
    let missing: Vec<_> = names
        .iter()
        .filter(|name| !chapter.contains(*name))
        .collect();
    assert!(
        missing.is_empty(),
        "docs/src/mock-server.md lacks {missing:?}"
    );
}
