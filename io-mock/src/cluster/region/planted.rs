//! The [planted bugs](crate::planted_bug) of replica reads.
//!
//! In a build without planted bugs, these functions have no effect.

use crate::cluster::types::RegionError;
use crate::planted_bug::{Bug, planted};

/// Lets a follower serve a stale read above its safe timestamp.
pub(super) fn local_read(can_serve: Result<bool, RegionError>) -> Result<bool, RegionError> {
    match can_serve {
        Err(_) if planted(Bug::IgnoreSafeTs) => Ok(true),
        can_serve => can_serve,
    }
}

/// Lets a follower serve a replica read without a read index.
pub(super) fn needs_read_index(is_needed: bool) -> bool {
    is_needed && !planted(Bug::SkipReadIndex)
}
