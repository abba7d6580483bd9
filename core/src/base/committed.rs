//! The result of a commit.

use super::time::Timestamp;

/// How a transaction was committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CommitMode {
    /// First all keys were locked, then the primary was committed. Also if there was nothing to write.
    #[default]
    TwoPhase,
    /// Async commit: every key was prewritten (client-go: `SetEnableAsyncCommit`).
    Async,
    /// One-phase commit: one prewrite committed everything (client-go: `SetEnable1PC`).
    OnePhase,
}

/// The result of a commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Committed {
    /// When it was committed; `None` if there was nothing to write.
    pub commit_ts: Option<Timestamp>,
    /// How (client-go: `TxnInfo`).
    pub mode: CommitMode,
}
