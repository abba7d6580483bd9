//! Commits in each mode, and their failures.

mod assertions;
mod async_recovery;
mod auto_settling;
mod background_work;
mod commit_after;
mod failures;
mod isolation;
mod large_batches;
mod latches;
mod late_prewrites;
mod modes;
mod mutations;
mod options;
mod pipelined;
mod rejections;
mod serializable;
mod settling;
mod slow_commits;
mod stale_command;
pub(crate) mod waiting_commits;
