//! Optimistic and pipelined transactions, and how they commit.

mod assertions;
mod commit_failures;
mod commit_modes;
mod contention;
mod latches;
mod options;
mod pipelined;
pub(crate) mod safe_point;
mod slow_commits;
mod stale_command;
mod waiting_commits;
