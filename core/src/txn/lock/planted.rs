//! The conditions of the planted bugs in lock resolution.

use crate::base::planted_bug::{Bug, planted};

pub(super) fn skips_resolution(is_reader: bool) -> bool {
    is_reader && planted(Bug::SkipLockResolution)
}

pub(super) fn skips_cleanup(is_reader: bool) -> bool {
    is_reader && planted(Bug::NeverCleanUp)
}
