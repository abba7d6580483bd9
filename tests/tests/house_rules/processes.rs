//! Finds child processes that would outlive a test that fails.

use crate::source::{CRATES, none, rust};

/// In two parts, so that this file does not contain it.
const SPAWN: &str = concat!(".spawn", "()");

/// The files that may call `Command::spawn`.
const SPAWNERS: [&str; 5] = [
    "tests/tests/process/guard.rs",
    // These children end with their input, even if the parent is killed.
    "io-tokio/benches/soak.rs",
    "tests/examples/chaos/feeds.rs",
    // These kill on drop, and do not need the search for descendants, which would delay a fault.
    "tests/examples/chaos/servers.rs",
    "tests/peers/benches/compare/recovery/clients.rs",
];

#[test]
fn a_child_process_has_a_guard() {
    let mut broken = Vec::new();
    for source in rust(&CRATES) {
        if SPAWNERS.contains(&&*source.path) {
            continue;
        }
        let lines = (1..).zip(source.text.lines());
        let spawns = lines.filter(|(_, line)| line.contains(SPAWN));
        broken.extend(spawns.map(|(number, _)| format!("{}:{number}", source.path)));
    }
    none(
        broken,
        "Start it with `ChildGuard::spawn`, of tests/tests/process/guard.rs.",
    );
}
