//! The result of a commit.

use super::time::Timestamp;

/// The commit protocol: two-phase commit (2PC), async commit or one-phase commit (1PC).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CommitMode {
    /// Two-phase commit: all keys were prewritten, then the primary was committed. Also the mode of
    /// a transaction without writes.
    #[default]
    TwoPhase,
    /// Async commit: every key was prewritten (client-go: `SetEnableAsyncCommit`).
    Async,
    /// One-phase commit: one prewrite committed everything (client-go: `SetEnable1PC`).
    OnePhase,
    /// The client has [settled](crate::TransactionClient::with_auto_settle) the commit, which does
    /// not show its protocol.
    Unknown,
}

/// The result of a commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Committed {
    /// The commit timestamp; `None` if there was nothing to write.
    pub commit_ts: Option<Timestamp>,
    /// The commit protocol: 2PC, async commit or 1PC (client-go: `TxnInfo`).
    pub mode: CommitMode,
    /// Whether the transaction qualified for async commit, but was committed in two phases
    /// (client-go: `AsyncCommitFallback`).
    pub async_commit_fallback: bool,
    /// Whether the transaction qualified for 1PC, but was committed in another mode. A transaction
    /// that is known in advance to need several requests does not qualify (client-go:
    /// `OnePCFallback`).
    pub one_pc_fallback: bool,
}

/// The result of [`settle`](crate::TransactionClient::settle).
///
/// It is exhaustive, since a program has to handle each case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use = "the transaction may not be committed"]
pub enum Outcome {
    /// The transaction is committed at this timestamp.
    Committed(Timestamp),
    /// The transaction is not committed, and never will be. Running it again is safe.
    NotCommitted,
    /// GC has reached the transaction's start timestamp, and may have removed its records. The
    /// transaction may or may not be committed.
    TooOld,
}
