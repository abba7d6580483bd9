//! Deliberate bugs of the simulated cluster, to show that the checkers find them.
//!
//! They exist only in a build with the feature `mutations`, or with `debug-mutations` and debug
//! assertions. The wrong behaviour of each is in a file `planted.rs` beside the code that it
//! affects. An enabled bug affects the current thread only.

tikv_core::planted_bugs! {
    /// A store ignores locks in reads.
    IgnoreLocks = "store-ignores-locks",
    /// A store does not check prewrites for write conflicts.
    IgnoreConflicts = "store-ignores-conflicts",
    /// A store acknowledges some commits without applying them.
    LoseCommits = "store-loses-commits",
    /// A store commits the lock on a key even if it belongs to another transaction.
    CommitAnyLock = "store-commits-any-lock",
    /// A store commits below the `min_commit_ts` that it returned to a reader.
    CommitBelowPush = "store-commits-below-min-commit-ts",
    /// A store returns a raised `min_commit_ts` without storing it.
    ForgetPush = "store-drops-min-commit-ts-push",
    /// A store writes no rollback record.
    ForgetRollbacks = "store-omits-rollback-records",
    /// A store commits a lock when asked to roll it back.
    CommitRolledBack = "store-commits-rolled-back",
    /// A store omits the last row of a scan.
    LoseLastRow = "store-loses-last-row",
    /// A store reads at a version one second too old.
    ReadBehind = "store-reads-stale-snapshot",
    /// A store acknowledges raw deletions without applying them.
    LoseRawDeletes = "store-loses-raw-deletes",
    /// A store sometimes returns no value for a raw read.
    LoseRawReads = "store-loses-raw-reads",
    /// A store acknowledges a write before it is applied, and loses it when its leader changes.
    AnswerBeforeApply = "store-acks-before-apply",
    /// PD returns timestamps that are two seconds old to every other client.
    TimestampsBehind = "pd-returns-old-timestamps",
    /// A store grants a pessimistic lock that another transaction holds.
    GrantTwice = "store-grants-lock-twice",
    /// A store grants pessimistic locks without checking for newer writes.
    GrantOverNewer = "store-skips-lock-conflict-check",
    /// A store does not wake waiters when a lock is released.
    WakeNobody = "store-loses-lock-wakeups",
    /// A store does not detect deadlocks.
    FindNoDeadlock = "store-misses-deadlocks",
    /// A store does not check that a pessimistic lock still exists at prewrite.
    PrewriteUnlocked = "store-skips-pessimistic-lock-check",
    /// A store ignores `max_ts` when it chooses a commit timestamp.
    ForgetReads = "store-ignores-max-ts",
    /// A store omits the last flushed key from a response.
    LoseLastFlushed = "store-loses-last-flushed",
    /// A follower answers reads without asking its leader how far it has to be.
    SkipReadIndex = "follower-skips-read-index",
    /// A follower answers stale reads for which it lacks data.
    IgnoreSafeTs = "follower-ignores-safe-ts",
}

/// The bug that is enabled on this thread. Always `None` in a build without planted bugs.
pub fn active() -> Option<Bug> {
    tikv_core::planted_bug::COMPILED_IN
        .then(|| ACTIVE.get())
        .flatten()
}
