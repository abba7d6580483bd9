//! Runs the fuzz targets on each input of their corpus, without libFuzzer and its instrumented
//! build. `just fuzz` searches for new inputs.

// These modules are the library `tikv-fuzz`, which is not part of the workspace.
#![allow(unreachable_pub)]

#[path = "../../fuzz/src/application.rs"]
mod application;
#[path = "../../fuzz/src/codec.rs"]
mod codec;
#[path = "../../fuzz/src/faulty_server.rs"]
mod faulty_server;
#[path = "../../fuzz/src/frame.rs"]
mod frame;
#[path = "../../fuzz/src/script.rs"]
mod script;
#[path = "../../fuzz/src/world.rs"]
mod world;

use std::fs;
use std::panic::catch_unwind;
use std::path::Path;
use std::process::Command;

/// Passes each input of a target, the archived ones too, to each of its checks.
fn replay(target: &str, checks: &[fn(&[u8])]) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus");
    let archived = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("corpus-{target}"));
    let _ = fs::remove_dir_all(&archived);
    fs::create_dir_all(&archived).unwrap();
    let archive = corpus.join(format!("{target}.tar.gz"));
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(archive).arg("-C").arg(&archived);
    assert!(tar.status().unwrap().success());

    for folder in [corpus.join(target), archived] {
        let inputs: Vec<_> = fs::read_dir(&folder).unwrap().collect();
        assert!(!inputs.is_empty(), "{} is empty", folder.display());
        for input in inputs {
            let path = input.unwrap().path();
            let data = fs::read(&path).unwrap();
            let result = catch_unwind(|| checks.iter().for_each(|check| check(&data)));
            assert!(result.is_ok(), "{} fails", path.display());
        }
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn codec() {
        let checks = [codec::memcomparable, codec::ranges, codec::catalogue];
        replay("codec", &checks);
    }

    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn frame() {
        replay("frame", &[frame::answers, frame::requests, frame::stream]);
    }

    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn operation() {
        replay("operation", &[application::run]);
    }
}
