//! Runs the fuzz targets on each input of their corpus, without libFuzzer and its instrumented
//! build.
//!
//! `fuzz/corpus/TARGET` has the inputs that were written by hand or have found a bug, and
//! `fuzz/corpus/TARGET.tar.gz` those that a fuzzer has kept for their coverage.

use std::fs;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{application, codec, frame, parser, simulation};

fn corpus() -> PathBuf {
    // This is also the right path from `tests`.
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus")
}

/// Passes each input of a target, the archived ones too, to each of its checks.
fn replay(target: &str, checks: &[fn(&[u8])]) {
    let (archive, archived) = (format!("{target}.tar.gz"), tempfile::tempdir().unwrap());
    let mut tar = Command::new("tar");
    tar.current_dir(corpus()).arg("-xzf").arg(archive);
    assert!(
        tar.arg("-C")
            .arg(archived.path())
            .status()
            .unwrap()
            .success()
    );
    replay_folder(&corpus().join(target), checks);
    replay_folder(archived.path(), checks);
}

fn replay_folder(folder: &Path, checks: &[fn(&[u8])]) {
    let inputs: Vec<_> = fs::read_dir(folder).unwrap().collect();
    assert!(!inputs.is_empty(), "{} is empty", folder.display());
    for input in inputs {
        let path = input.unwrap().path();
        let data = fs::read(&path).unwrap();
        let result = catch_unwind(|| checks.iter().for_each(|check| check(&data)));
        assert!(result.is_ok(), "{} fails", path.display());
    }
}

#[test]
fn codec() {
    let checks = [codec::memcomparable, codec::ranges, codec::catalogue];
    replay("codec", &checks);
}

#[test]
fn frame() {
    replay("frame", &[frame::answers, frame::requests, frame::stream]);
}

#[test]
fn operation() {
    replay("operation", &[application::run]);
}

#[test]
fn parser() {
    replay("parser", &[parser::run]);
}

/// `.ci/run` replays the archive too, with the optimized simulator.
#[test]
fn simulation() {
    replay_folder(&corpus().join("simulation"), &[simulation::run]);
}
