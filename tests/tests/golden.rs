//! The simulated cluster answers as a real TiKV did, in the recordings that are kept here.
//!
//! They are a selection from larger ones. Each scenario of `hand` is a
//! state of a key crossed with a command, as its name says, or a special one. From these were taken
//! all special ones, and of the others the fewest that show every state, every command, and every
//! form of answer that each command was given in any state. A form is the answer with its numbers,
//! keys and values made alike. `random` holds random histories of a few transactions on three keys,
//! the fewest that show every form of answer of every method. `raw-v1` and `raw-v2` are random
//! histories of raw requests, in both forms of storage, and complete.
//!
//! `v8.5.7` has recordings of that release: the scenarios whose responses differ from those of
//! `master`, a few for each command and kind of difference, and every tenth of the others.
//!
//! Responses are compared byte for byte, apart from times, execution details and message texts. The
//! recordings contain no deadlocks. To replay others, run `cargo run --release -p tikv-tests --bin
//! golden -- FILES`, with `--server-version` if they are not from `master`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use tikv_mock::ServerVersion;
use tikv_mock::cluster::Config;
use tikv_tests::golden::replay::Replayer;
use tikv_tests::golden::scenario::{self, Scenario, Step};

fn recording(name: &str) -> Vec<Scenario> {
    let file: PathBuf = [
        env!("CARGO_MANIFEST_DIR"),
        "tests",
        "data",
        "golden",
        &format!("{name}.jsonl.gz"),
    ]
    .iter()
    .collect();
    scenario::read(Path::new(&file)).expect("a recording")
}

fn replayer() -> Replayer {
    Replayer::new(Config::default()).expect("descriptors")
}

/// The first difference of each scenario that has one.
fn differences(name: &str, version: ServerVersion) -> Vec<String> {
    let replayer = replayer().server_version(version);
    let mut different = Vec::new();
    for scenario in recording(name) {
        let difference = replayer.first_difference(&scenario);
        if let Some(difference) = difference.expect("requests and answers") {
            different.push(format!("{}: {difference}", scenario.name));
        }
    }
    different
}

fn must_be_equal_on(name: &str, version: ServerVersion) {
    let different = differences(name, version);
    assert_eq!(different.len(), 0, "{}", different.join("\n"));
}

fn must_be_equal(name: &str) {
    must_be_equal_on(name, ServerVersion::MASTER);
}

#[test]
fn the_recording_of_a_release_matches_that_version_and_not_master() {
    for name in ["v8.5.7/hand", "v8.5.7/random"] {
        must_be_equal_on(name, "8.5.7".parse().expect("a version"));
        assert!(!differences(name, ServerVersion::MASTER).is_empty());
    }
}

#[test]
fn commands_in_each_state_get_the_recorded_responses() {
    must_be_equal("hand");
}

#[test]
fn random_histories_get_the_recorded_responses() {
    must_be_equal("random");
}

#[test]
fn raw_histories_get_the_recorded_responses() {
    must_be_equal("raw-v1");
    must_be_equal("raw-v2");
}

#[test]
fn the_selection_has_every_state_command_and_special_scenario() {
    let scenarios = recording("hand");
    let names = scenarios.iter().map(|scenario| scenario.name.as_str());
    let (mut states, mut commands, mut specials) = (BTreeSet::new(), BTreeSet::new(), 0);
    for name in names {
        match name.split_once('+') {
            Some((state, command)) => {
                states.insert(state);
                commands.insert(command);
            }
            None => specials += 1,
        }
    }
    assert_eq!((states.len(), commands.len(), specials), (51, 137, 10));
}

#[test]
fn a_wrong_response_is_reported_at_its_step() {
    let replayer = replayer();
    let mut scenario = recording("raw-v1").swap_remove(0);
    let reads = |step: &Step| matches!(step, Step::Call(asked, _) if asked.rpc == "RawGet");
    let step = scenario.steps.iter().position(reads).expect("a read");
    if let Step::Call(_, answer) = &mut scenario.steps[step] {
        // The answer's last field, the absence of a value, becomes its opposite.
        *answer = if answer.is_empty() {
            vec![0x28, 1]
        } else {
            Vec::new()
        };
    }
    let difference = replayer.first_difference(&scenario);
    let difference = difference.expect("requests and answers");
    assert_eq!(difference.map(|difference| difference.step), Some(step));
}
