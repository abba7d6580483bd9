//! Clusters of each supported version, mixed clusters, and upgrades.

mod features;
mod gc;
mod gc_status;
mod keyspace_gc;
mod metadata_keys;
mod next_gen;
mod path_names;
mod pd;
mod store_errors;
mod upgrades;

use std::fmt::Debug;
use std::time::Duration;

use tikv_core::error::{Feature, Unsupported};
use tikv_core::{Error, Result};

use crate::put;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// The first release, the latest, and the development branch.
const VERSIONS: [&str; 3] = ["8.5.0", "8.5.7", "master"];

/// The version whose PD restricts its metadata storage.
const LATER_MASTER: &str = "master-2026-12";

#[track_caller]
fn refusal<T: Debug>(result: Result<T>, feature: Feature) -> Unsupported {
    match result {
        Err(Error::Unsupported(unsupported)) if unsupported.feature == feature => *unsupported,
        other => panic!("{feature:?} was not refused: {other:?}"),
    }
}
