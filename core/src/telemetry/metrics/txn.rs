//! Metric events of transactions and of the lock resolver.

use std::time::Duration;

use crate::base::CommitMode;

/// A metric event of a transaction or of the lock resolver. Strings are client-go's label values.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum TxnMeasure {
    /// A commit has begun.
    Writes {
        /// The number of keys.
        keys: usize,
        /// The size of the keys and values, in bytes.
        bytes: usize,
        /// Whether its source is internal work of the application.
        is_internal: bool,
    },
    /// A commit has keys with one kind of assertion.
    Assertions {
        /// `exist`, `not-exist`, `unknown` or `none`.
        kind: &'static str,
        /// The number of keys.
        keys: u64,
    },
    /// A step has grouped its keys by region.
    Regions {
        /// The name of its requests, such as `Prewrite`.
        command: &'static str,
        /// The number of regions.
        regions: usize,
        /// Whether its source is internal work of the application.
        is_internal: bool,
    },
    /// The batches of a step have waited for the limit of concurrent requests.
    BatchesWaited(Duration),
    /// A commit has failed, with the protocol that it had reached.
    CommitFailed(CommitMode),
    /// TiKV has declined a commit in one phase.
    OnePhaseFallback,
    /// A commit has ended.
    CommitBackoff {
        /// The number of its backoffs.
        count: u64,
        /// Their total time.
        time: Duration,
    },
    /// A commit has waited for PD to pass its minimum commit timestamp.
    CommitTsLag {
        /// The number of timestamps that it has fetched.
        attempts: u32,
        /// The duration.
        time: Duration,
        /// Whether the last timestamp was high enough.
        is_ok: bool,
    },
    /// A commit, flush or lock request has had a write conflict.
    WriteConflict,
    /// The locks of an ended transaction could not be removed.
    CleanupFailed {
        /// Whether the transaction is committed.
        is_committed: bool,
    },
    /// A heartbeat has ended.
    Heartbeat {
        /// The duration.
        time: Duration,
        /// Whether it has extended the primary lock.
        is_ok: bool,
    },
    /// The heartbeats of a transaction have ended after this time.
    HeartbeatsEnded(Duration),
    /// A heartbeat was not sent because its transaction is too old.
    LifetimeReached,
    /// A statement has requested (`new`), reused or acquired locks with fair locking.
    FairLocks {
        /// `new`, `derived`, `locked_with_conflict` or `non_force_lock`.
        kind: &'static str,
        /// The number of keys.
        keys: usize,
    },
    /// A request of a batch get has ended, such as with `ok` or `lock_error`.
    BatchGet(&'static str),
    /// The lock resolver has taken an action, such as `query_txn_status`.
    Resolver(&'static str),
    /// A background task of the lock resolver has begun or ended.
    ResolverTask {
        /// The kind, such as `read_resolve`.
        task: &'static str,
        /// Whether it has begun.
        is_running: bool,
    },
    /// The number of calls in a successful commit of a client with group commit.
    #[doc(hidden)] // For the drivers of this workspace.
    GroupCommit(usize),
}
