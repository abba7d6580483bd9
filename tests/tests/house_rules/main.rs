//! House rules that a compiler cannot see. Each says, when it is broken, where and what to do.

mod imports;
mod layout;
mod leftovers;
mod mock_internals;
mod processes;
mod source;
mod statics;
mod style;

use std::fs;
use std::process::Command;

use source::{CRATES, Source, files, none, root, rust};

/// What a program could do or learn besides what it is told.
const IMPURE: [(&str, &str); 19] = [
    ("std::net", "a socket"),
    ("std::fs", "a file"),
    ("std::thread", "a thread"),
    ("std::process", "a process"),
    ("std::env", "the environment"),
    ("std::os", "the system"),
    ("Instant::now", "a clock"),
    ("SystemTime::now", "a clock"),
    (".elapsed()", "a clock"),
    ("println!", "the standard output"),
    ("print!", "the standard output"),
    ("dbg!", "the standard error"),
    ("RandomState", "a random hasher"),
    ("DefaultHasher", "a hasher that may change"),
    ("getrandom", "the system's randomness"),
    ("rand::", "unseeded chance"),
    ("std::sync::mpsc", "a channel between threads"),
    ("Condvar", "a thread that waits"),
    ("thread::sleep", "a thread that waits"),
];

fn impurities(sources: &[Source]) -> Vec<String> {
    let mut broken = Vec::new();
    for source in sources.iter().filter(|source| !source.is_test()) {
        for (number, line) in source.bare_code() {
            for (token, what) in IMPURE {
                if line.contains(token) {
                    broken.push(format!("{}:{number}: {token} reaches {what}", source.path));
                }
            }
            let is_map = ["HashMap<", "HashSet<"]
                .iter()
                .any(|map| line.contains(map));
            if is_map && !line.contains("FixedState") {
                broken.push(format!(
                    "{}:{number}: a map without `FixedState`",
                    source.path
                ));
            }
        }
        let text: String = source.bare_code().map(|(_, line)| line).collect();
        for used in text.split("std::collections::").skip(1) {
            let used = used.split(';').next().unwrap_or_default();
            if used.contains("HashMap") || used.contains("HashSet") {
                broken.push(format!("{}: the standard library's hash map", source.path));
            }
        }
    }
    broken
}

#[test]
fn the_core_is_pure() {
    none(
        impurities(&rust(&["core/src"])),
        "The core performs no I/O, reads no clock and draws no unseeded chance. What it needs it \
         asks its driver for (`Io`), or is handed; maps are ordered or have a fixed hasher.",
    );
}

#[test]
fn the_simulator_is_deterministic() {
    let parts = ["sim", "cluster", "check", "workload"].map(|part| format!("io-mock/src/{part}"));
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    let mut broken = impurities(&rust(&parts));
    // tokio's paused clock is virtual, and the watchdog only ends a run that would never end.
    // `panics.rs` only asks whether its own thread is unwinding.
    let allowed = [
        ("paused_tokio.rs", "a clock"),
        ("runtime/panics.rs", "std::thread reaches"),
        ("watchdog.rs", ""),
    ];
    broken.retain(|it| {
        !allowed
            .iter()
            .any(|(file, what)| it.contains(file) && it.contains(what))
    });
    none(
        broken,
        "One seed must be one run: time comes from the simulation, chance from one of its streams, \
         and maps are ordered.",
    );
}

#[test]
fn no_runtime_is_under_the_core() {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let tree = Command::new(cargo)
        .args([
            "tree",
            "--offline",
            "-p",
            "tikv-core",
            "-e",
            "normal",
            "--prefix",
            "none",
        ])
        .current_dir(root())
        .output()
        .expect("cargo can be run");
    let errors = String::from_utf8_lossy(&tree.stderr);
    assert!(tree.status.success(), "cargo tree failed: {errors}");
    let forbidden = [
        "async-executor",
        "async-io",
        "async-std",
        "chrono",
        "getrandom",
        "h2",
        "hyper",
        "libc",
        "log",
        "mio",
        "parking_lot",
        "rand",
        "rustls",
        "smol",
        "socket2",
        "time",
        "tokio",
        "tonic",
        "tower",
        "tracing",
    ];
    let names: Vec<String> = String::from_utf8_lossy(&tree.stdout)
        .lines()
        .filter_map(|line| line.split_whitespace().next().map(str::to_owned))
        .collect();
    assert!(
        names.iter().any(|name| name == "prost"),
        "is this a tree? {names:?}"
    );
    let broken = names
        .into_iter()
        .filter(|name| forbidden.contains(&name.as_str()))
        .map(|name| format!("tikv-core depends on {name}"))
        .collect();
    none(
        broken,
        "The core has no runtime, no I/O and no system randomness under it. `cargo tree -p \
         tikv-core -e normal -i NAME` says who brings it.",
    );
}

#[test]
fn a_region_error_cannot_go_unjudged() {
    let path = "core/src/routing/region_error.rs";
    let text = fs::read_to_string(root().join(path)).expect("the verdicts on region errors");
    assert!(
        text.contains("deny(clippy::wildcard_enum_match_arm)"),
        "{path}: the match over region errors must deny wildcards, so that an error of a newer \
         TiKV is judged and does not fall into `_`",
    );
}

#[test]
fn a_call_cannot_end_uncounted() {
    let mut broken = Vec::new();
    for source in rust(&["core/src"]) {
        if source.is_test() || source.path.ends_with("call/counted.rs") {
            continue;
        }
        let counts = |line: &str| {
            ["Io::new(", "Io::owned(", "io.end("]
                .iter()
                .any(|it| line.contains(it))
        };
        let lines = source.bare_code().filter(|(_, line)| counts(line));
        broken.extend(lines.map(|(number, _)| format!("{}:{number}", source.path)));
    }
    none(
        broken,
        "Run a call of the application in `counted!`, which records its result. A step takes the \
         call's `Io`, or `Io::unmeasured`.",
    );
}

#[test]
fn every_file_says_what_it_is() {
    let broken = rust(&CRATES)
        .into_iter()
        .filter(|source| !source.path.contains("/src/") || !source.is_test())
        .filter(|source| !source.text.starts_with("//!"))
        .map(|source| source.path)
        .collect();
    none(
        broken,
        "A file's first lines say what it is, who calls it, and what is deliberately absent: begin \
         with `//!`.",
    );
}

const LINES_MAX: usize = 800;

#[test]
fn no_file_is_too_long() {
    let mut broken = Vec::new();
    for source in rust(&[
        "proto/src",
        "core/src",
        "io-mock/src",
        "io-tokio/src",
        "io-tokio/compat/src",
        "io-tokio/tls/src",
        "tests/src",
    ]) {
        if source.is_test() {
            continue;
        }
        let lines = source.code().count();
        if lines > LINES_MAX {
            broken.push(format!("{}: {lines} lines before its tests", source.path));
        }
    }
    none(
        broken,
        "A file has one subject. Split it by subject; 800 lines are too many.",
    );
}

#[test]
fn no_test_file_is_left_out() {
    let mut broken = Vec::new();
    for package in ["io-mock", "io-tokio", "tests"] {
        let read = |file: &str| fs::read_to_string(root().join(package).join(file)).unwrap();
        let (manifest, main) = (read("Cargo.toml"), read("tests/main.rs"));
        for entry in fs::read_dir(root().join(package).join("tests")).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let Some(module) = name.strip_suffix(".rs") else {
                continue;
            };
            let is_built = main.contains(&format!("\nmod {module};"))
                || manifest.contains(&format!("\"tests/{name}\""));
            if !is_built {
                broken.push(format!("{package}/tests/{name}"));
            }
        }
    }
    none(broken, "Name them as modules in main.rs beside them.");
}

#[test]
fn published_crates_say_what_they_are() {
    let mut broken = Vec::new();
    for manifest in files(&["proto", "core", "io-mock", "io-tokio"], &["Cargo.toml"]) {
        if manifest.text.contains("\npublish = false\n") {
            continue;
        }
        for field in ["description", "license", "rust-version"] {
            if !manifest.text.lines().any(|line| line.starts_with(field)) {
                broken.push(format!("{}: no {field}", manifest.path));
            }
        }
        if !manifest.text.contains("[lints]\nworkspace = true") {
            broken.push(format!(
                "{}: the workspace's lints are not switched on",
                manifest.path
            ));
        }
    }
    none(broken, "Complete the manifest.");
}
