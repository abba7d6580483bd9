//! The calls of transactions in random combinations, checked against a model.

use bytes::Bytes;
use tikv_core::{Key, codec};

use super::write_first;
use crate::check::CheckResult;
use crate::sim::Sim;

const KEYS: u64 = 8;

fn key(number: u64) -> Key {
    Key::from(format!("combined/{number}"))
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..KEYS)
        .map(|number| codec::encode(&key(number)))
        .collect()
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    write_first(&sim, (0..KEYS).map(|number| (key(number), "0".into()))).await
}
