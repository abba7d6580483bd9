//! Optimistic and pipelined transactions, and how they commit.

mod assertions;
mod async_recovery;
mod background_work;
mod closures;
mod commit_after;
mod commit_failures;
mod commit_modes;
mod contention;
mod flushed_writes;
mod flushes;
mod isolation;
mod latches;
mod late_options;
mod late_prewrites;
mod mutations;
mod options;
mod pipelined;
mod rejections;
pub(crate) mod safe_point;
mod serializable;
mod settling;
mod slow_commits;
mod stale_command;
mod waiting_commits;
