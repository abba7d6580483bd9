//! A whole run of the simulator, decoded from the input. `io-mock/src/workload/input.rs` describes
//! the bytes. The checks of the run's workload and the client's invariants decide whether it fails.
//!
//! `TIKV_FUZZ_MUTATE=NAME` enables a planted bug of the client, which the fuzzer should then find.

use std::sync::LazyLock;

use tikv_core::planted_bug::{self, Bug};
use tikv_mock::workload::Workload;

static BUG: LazyLock<Option<Bug>> = LazyLock::new(|| {
    let name = std::env::var("TIKV_FUZZ_MUTATE").ok()?;
    let bug = Bug::ALL.iter().find(|bug| bug.name() == name).copied();
    assert!(bug.is_some(), "the client has no planted bug {name:?}");
    bug
});

/// Reads `TIKV_FUZZ_MUTATE`. Call it before the fuzzer starts, which would blame a mistyped name on
/// its first input.
pub fn init() {
    LazyLock::force(&BUG);
}

/// Makes the run that the input describes.
///
/// # Panics
///
/// If the run fails. The message is its report.
pub fn run(data: &[u8]) {
    planted_bug::set(*BUG);
    let mutate = BUG.map_or(String::new(), |bug| format!(" --mutate {}", bug.name()));
    let replay = format!("just replay-input FILE{mutate}");
    let result = Workload::run_input(data, |_, run| run.replay_command(replay));
    if let Err(failure) = result {
        panic!("{failure}");
    }
}
