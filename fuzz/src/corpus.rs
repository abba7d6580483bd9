//! Runs the fuzz targets on their corpus, without libFuzzer and its instrumented build.
//!
//! `fuzz/corpus/TARGET` has the inputs that were written by hand or have found a bug, and
//! `fuzz/corpus/TARGET.tar.gz` those that a fuzzer has kept for their coverage.

use std::fs;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::{application, codec, frame, parser, simulation};

fn corpus() -> PathBuf {
    // This is also the right path from `tests`.
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus")
}

/// Passes each input of a target, the archived ones too, to each of its checks.
fn replay_all(target: &str, checks: &[fn(&[u8])]) {
    replay(&inputs_in(&corpus().join(target)), checks);
    replay(&inputs_in(unpack(target).path()), checks);
}

/// Returns a temporary folder with the archived inputs of a target.
fn unpack(target: &str) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    tar.current_dir(corpus());
    tar.arg("-xzf").arg(format!("{target}.tar.gz"));
    tar.arg("-C").arg(folder.path());
    assert!(tar.status().unwrap().success());
    folder
}

/// Returns the files of a folder, in the order of their names.
fn inputs_in(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap();
    let mut inputs: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    assert!(!inputs.is_empty(), "{} is empty", folder.display());
    inputs.sort();
    inputs
}

fn replay(inputs: &[PathBuf], checks: &[fn(&[u8])]) {
    for path in inputs {
        let data = fs::read(path).unwrap();
        let result = catch_unwind(|| checks.iter().for_each(|check| check(&data)));
        assert!(result.is_ok(), "{} fails", path.display());
    }
}

#[test]
fn codec() {
    let checks = [codec::memcomparable, codec::ranges, codec::catalogue];
    replay_all("codec", &checks);
}

#[test]
fn frame() {
    replay_all("frame", &[frame::answers, frame::requests, frame::stream]);
}

/// `.ci/run` replays the whole archive, with an optimized `replay-operation`.
#[test]
fn operation() {
    let archived = unpack("operation");
    let mut inputs = inputs_in(&corpus().join("operation"));
    inputs.extend(inputs_in(archived.path()).into_iter().step_by(10));
    replay(&inputs, &[application::run]);
}

#[test]
fn parser() {
    replay_all("parser", &[parser::run]);
}

/// `.ci/run` replays the archive too, with the optimized simulator.
#[test]
fn simulation() {
    replay(&inputs_in(&corpus().join("simulation")), &[simulation::run]);
}
