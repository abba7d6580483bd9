//! Deliberate bugs in the protocol, to prove that the simulation finds them.
//!
//! A bug replaces one expression, or the result of one function, through [`plant!`](crate::plant).
//! A wrong result that needs more than an expression is computed in a file `planted.rs` beside
//! the function. Unless [`COMPILED_IN`] is true, the compiler removes all of it.
//!
//! An enabled bug affects the current thread only, so simulations can run in parallel.

/// Whether this build contains the bugs: with the feature `mutations`, or with `debug-mutations`
/// and debug assertions.
pub const COMPILED_IN: bool = cfg!(any(
    feature = "mutations",
    all(feature = "debug-mutations", debug_assertions)
));

/// `plant!(Bug => wrong, else right)` is the expression `right`, unless that bug is enabled.
///
/// The other forms stand first in a function, and return a wrong result from it:
/// `plant!(Bug => result)` if that bug is enabled, `plant!(option)` if the option is `Some`.
/// `plant!(Bug => return)` returns no value.
#[doc(hidden)]
#[macro_export]
macro_rules! plant {
    ($bug:ident => return) => {
        if $crate::planted_bug::COMPILED_IN
            && $crate::planted_bug::is_planted($crate::planted_bug::Bug::$bug)
        {
            return;
        }
    };
    ($bug:ident => $wrong:expr, else $right:expr) => {
        if $crate::planted_bug::COMPILED_IN
            && $crate::planted_bug::is_planted($crate::planted_bug::Bug::$bug)
        {
            $wrong
        } else {
            $right
        }
    };
    ($bug:ident => $wrong:expr) => {
        if $crate::planted_bug::COMPILED_IN
            && $crate::planted_bug::is_planted($crate::planted_bug::Bug::$bug)
        {
            return $wrong;
        }
    };
    ($wrong:expr) => {
        if $crate::planted_bug::COMPILED_IN
            && let Some(wrong) = $wrong
        {
            return wrong;
        }
    };
}

/// Defines the enum `Bug`, and `set` and `planted` for the bug that the current thread enables.
#[doc(hidden)]
#[macro_export]
macro_rules! planted_bugs {
    ($( $(#[doc = $doc:literal])* $bug:ident = $name:literal, )*) => {
        /// A deliberate bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Bug {
            $( $(#[doc = $doc])* $bug, )*
        }

        impl Bug {
            /// All bugs.
            pub const ALL: &[Bug] = &[$( Bug::$bug, )*];

            /// The name on the command line.
            pub const fn name(self) -> &'static str {
                match self {
                    $( Bug::$bug => $name, )*
                }
            }

            /// The description of the bug.
            pub fn what(self) -> &'static str {
                match self {
                    $( Bug::$bug => concat!($( $doc ),*).trim(), )*
                }
            }
        }

        thread_local! {
            static ACTIVE: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
        }

        /// Enables this bug on the current thread, or none.
        pub fn set(bug: Option<Bug>) {
            ACTIVE.set(bug);
        }

        /// Whether this bug is enabled on the current thread.
        pub(crate) fn planted(bug: Bug) -> bool {
            $crate::planted_bug::COMPILED_IN && ACTIVE.get() == Some(bug)
        }
    };
}

planted_bugs! {
    /// Reports a definite failure when the response to the primary's commit was lost.
    FailAfterLostCommit = "fail-after-lost-commit",
    /// Reports a commit as failed if its caller stops waiting while the primary is being committed.
    UnansweredIsFailed = "unanswered-is-failed",
    /// Reports success when the response to the primary's commit was lost.
    SucceedAfterLostCommit = "succeed-after-lost-commit",
    /// Reports success once all keys are prewritten, and commits the primary in the background.
    AcknowledgeBeforeCommit = "acknowledge-before-commit",
    /// Commits just above the start timestamp instead of at a new timestamp from PD.
    CommitWithoutTimestamp = "commit-without-timestamp",
    /// Does not get a new timestamp before the prewrites of an async or one-phase commit.
    PrewriteWithoutTimestamp = "prewrite-without-timestamp",
    /// Reports a definite failure when the response to a one-phase commit was lost.
    FailAfterLostOnePhase = "fail-after-lost-one-phase",
    /// Commits an async commit at the lowest `min_commit_ts` of its locks instead of the highest.
    CommitAtLowestMinimum = "commit-at-lowest-minimum",
    /// Omits a key from the secondaries in the primary lock of an async commit.
    OmitSecondaries = "omit-secondaries",
    /// Commits the secondary keys just above the primary's commit timestamp.
    SecondariesAtAnotherTime = "secondaries-at-another-time",
    /// Treats a prewrite that failed with a write conflict as successful.
    IgnoreWriteConflict = "ignore-write-conflict",
    /// Treats an insert that failed because its key exists as successful.
    IgnoreKeyExists = "ignore-key-exists",
    /// Sends an insert as a put, which does not check that the key is absent.
    InsertAsPut = "insert-as-put",
    /// Omits deletions from a commit.
    OmitDeletes = "omit-deletes",
    /// Requests a pessimistic lock again after a reset of the buffer, which hides its loss.
    LockAgainAfterReset = "lock-again-after-reset",
    /// Omits from a commit the keys that were locked but not written.
    OmitLockedKeys = "omit-locked-keys",
    /// Ignores, in reads, the locks of transactions that are about to commit.
    SkipLockResolution = "skip-lock-resolution",
    /// Ignores the lock of a transaction that committed before the read timestamp.
    PassCommittedLocks = "pass-committed-locks",
    /// Ignores, in reads of the latest version, all locks that an earlier read could ignore.
    LatestRemembersLocks = "latest-remembers-locks",
    /// Reads the value in the lock of a transaction that committed after the read timestamp.
    ReadTheFuture = "read-the-future",
    /// Rolls back the remaining locks of a committed transaction.
    RollBackCommitted = "roll-back-committed",
    /// Does not resolve the locks that a read has met.
    NeverCleanUp = "never-clean-up",
    /// Uses the cached timestamp as the start timestamp of a transaction.
    BeginInThePast = "begin-in-the-past",
    /// Ignores the transaction's own writes in its reads.
    BlindToOwnWrites = "blind-to-own-writes",
    /// Continues a scan in the next region after one page, although the region has more rows.
    OnePageARegion = "one-page-a-region",
    /// Begins a page of a reverse scan with the last row of the previous page.
    RepeatRowsInReverse = "repeat-rows-in-reverse",
    /// Omits locked rows from the result of a scan or a batch.
    SkipLockedRows = "skip-locked-rows",
    /// Omits from a batch the keys whose region has changed.
    OmitMovedKeys = "omit-moved-keys",
    /// Keeps using a cached region after `EpochNotMatch`.
    IgnoreEpochChange = "ignore-epoch-change",
    /// Replaces cached regions by older versions of them.
    AcceptOlderRegions = "accept-older-regions",
    /// Never probes a store again after it did not respond.
    LostStoreUnwatched = "lost-store-unwatched",
    /// Treats a write as not applied although its leader had proposed it before losing the region.
    StaleIsRefused = "stale-is-refused",
    /// Treats a write as not applied because its region has left the store that had proposed it.
    NotFoundIsRefused = "not-found-is-refused",
    /// Rolls back an expired async commit without checking its secondary locks.
    RollBackByPrimary = "roll-back-by-primary",
    /// Retries without a limit, with almost no backoff.
    NeverBackOff = "never-back-off",
    /// Reports a failed raw write as successful.
    RawWriteAlwaysDone = "raw-write-always-done",
    /// Retries a raw compare-and-swap that may have been executed.
    RepeatSwaps = "repeat-swaps",
    /// Treats `DataIsNotReady` in a stale read as an empty result.
    NotReadyIsEmpty = "not-ready-is-empty",
    /// Sends a stale read as such to the leader, which then does not raise its `max_ts`.
    StaleReadToLeader = "stale-read-to-leader",
    /// Caches the results of reads that ignore locks for the other reads of a snapshot.
    KeepUncheckedReads = "keep-unchecked-reads",
    /// Never extends the timeout of an attempt, although every replica has exceeded it.
    NeverPatient = "never-patient",
    /// Does not check in the prewrite that the pessimistic locks still exist.
    SkipLockChecks = "skip-lock-checks",
    /// Commits with any pessimistic lock, even one that was taken by a late request after the first
    /// one was lost.
    CommitWithLateLocks = "commit-with-late-locks",
    /// Does not report to a statement that the keys it locks were written after its read.
    HideConflicts = "hide-conflicts",
    /// Reads locked keys at the start timestamp of a pessimistic transaction.
    ReadBeforeLock = "read-before-lock",
    /// Uses the same generation for all flushes of a pipelined transaction.
    RepeatGeneration = "repeat-generation",
    /// Commits a pipelined transaction while its last writes are being flushed.
    CommitBeforeFlush = "commit-before-flush",
    /// Gives each attempt its full timeout, even beyond the deadline of the call.
    AttemptsOutliveCalls = "attempts-outlive-calls",
    /// Reads and commits below the safe point, where versions are missing.
    IgnoreSafePoint = "ignore-safe-point",
    /// Rolls back a transaction whose start timestamp a GC barrier protects.
    RollBackAtBarrier = "roll-back-at-barrier",
    /// Reports a GC barrier as set although a PD with service safe points has not stored it.
    TrustLateBarrier = "trust-late-barrier",
    /// Requests a shared lock without checking the versions of the stores.
    SharedLockToOldStore = "shared-lock-to-old-store",
    /// Clears the conflicts of the running statement when a dropped one is cancelled.
    ForgetKeptConflicts = "forget-kept-conflicts",
    /// Caches the results of stale reads for the other reads of a transaction.
    CacheStaleReads = "cache-stale-reads",
    /// Returns the error of a pessimistic `transact` closure without checking that its locks were
    /// held.
    TrustFailedBody = "trust-failed-body",
    /// Rolls back a lock request that timed out only once, before it may arrive.
    UndoBeforeResponse = "undo-before-response",
    /// Returns rows from `scan_for_update` that were read before a rollback to a savepoint.
    LockScanKeepsOwnWrites = "lock-scan-keeps-own-writes",
    /// Rolls back keys for which no request was sent.
    RollBackUnsent = "roll-back-unsent",
    /// Lets work that no caller waits for continue until its backoff budget is used up.
    UnboundedBackground = "unbounded-background",
    /// Lets a malformed trailer end the task of a stream, which the driver does not notice.
    StreamPanicNotReported = "stream-panic-not-reported",
    /// Keeps a stream to a store on which only pings get a response.
    SilentStreamKept = "silent-stream-kept",
    /// Reads at the maximum timestamp without checking the version of the store.
    LatestFromOldStore = "latest-from-old-store",
    /// Skips the rest of a region whose rows did not fit into the request that read it ahead.
    LookAheadSkipsRest = "look-ahead-skips-rest",
    /// Lets scans skip a range whose deletions were undone.
    SkipUndoneDeletions = "skip-undone-deletions",
    /// Runs the lock calls of a transaction together even if they have a key in common.
    JoinCallsOnOneKey = "join-calls-on-one-key",
    /// Locks a key at the caller's timestamp, although a rollback up to it may still arrive.
    LockBelowLateRollback = "lock-below-late-rollback",
    /// Queries PD's members only after a failure, and so keeps forwarding its requests.
    KeepForwarding = "keep-forwarding",
    /// Never retries a method that PD has lacked, even after an upgrade.
    KeepOldPdMethods = "keep-old-pd-methods",
    /// Treats the last received prewrite of a key as the newest, even during a change feed's scan.
    FeedTrustsLastPrewrite = "feed-trusts-last-prewrite",
    /// Ignores the commits that a change feed receives during a scan.
    FeedDropsEarlyCommits = "feed-drops-early-commits",
    /// Reports a deletion for a commit whose prewrite a change feed does not have.
    FeedGuessesValue = "feed-guesses-value",
    /// Lets a lower resolved timestamp replace that of a change feed's piece.
    FeedResolvedFalls = "feed-resolved-falls",
    /// Keeps both copies of a change that a new registration repeats.
    FeedKeepsDuplicates = "feed-keeps-duplicates",
    /// Does not check the safe point after a change feed's scan.
    FeedSkipsSafePoint = "feed-skips-safe-point",
    /// Registers a change feed in the region that begins at the end of its range.
    FeedRegistersBesideRange = "feed-registers-beside-range",
    /// Ignores the conflicts of keys that a `transact` attempt writes beside those it has locked.
    TrustUnreservedKeys = "trust-unreserved-keys",
    /// Commits a serializable transaction without validating its reads.
    SkipValidation = "skip-validation",
    /// Validates the rows that a scan has returned, but not the gaps between them.
    RereadOnlyRows = "reread-only-rows",
    /// Does not validate the keys that a read has found absent.
    OmitAbsentKeys = "omit-absent-keys",
    /// Does not validate the last row of a scan with a limit.
    IntervalOmitsLastRow = "interval-omits-last-row",
    /// Validates and commits at a timestamp from before the prewrites.
    TimestampBeforePrewrite = "timestamp-before-prewrite",
    /// Ignores the locks of other transactions during a validation.
    BypassForeignLocks = "bypass-foreign-locks",
    /// Lets readers push a validated commit, and does not validate at the new timestamp.
    PushedWithoutValidation = "pushed-without-validation",
    /// Ignores, during a validation, the locks that reads at the start timestamp could ignore.
    InheritResolvedLocks = "inherit-resolved-locks",
    /// Validates with `RcCheckTS` at the start timestamp, which does not raise `max_ts` far enough.
    ValidateAtStart = "validate-at-start",
    /// Treats a check for absence as a lock, and does not validate its key.
    TrustAbsenceChecks = "trust-absence-checks",
    /// Waits for the locks of all transactions during a validation.
    AlwaysWait = "always-wait",
    /// Waits for the locks of younger transactions during a validation, instead of older ones.
    WaitForYounger = "wait-for-younger",
    /// Clears the read set at a rollback to a savepoint.
    UndoClearsReads = "undo-clears-reads",
    /// Treats a row that an undone write had hidden from a scan as a new row.
    CompareHiddenRows = "compare-hidden-rows",
    /// Validates rows that a scan has fetched but not returned.
    RecordPrefetchedRows = "record-prefetched-rows",
    /// Settles without `rollback_if_not_exist`.
    SettleLeavesNoRecord = "settle-leaves-no-record",
    /// Settles with `resolving_pessimistic_lock`.
    SettleAsPessimistic = "settle-as-pessimistic",
    /// Settles with `BatchRollback`, whose record is not protected.
    SettleByBatchRollback = "settle-by-batch-rollback",
    /// Settles with `force_sync_commit` before it has checked the secondaries.
    SettleForcesAtOnce = "settle-forces-at-once",
    /// Settles an async commit as committed although a secondary has an ordinary lock.
    SettleIgnoresFallback = "settle-ignores-fallback",
    /// Settles as not committed without loading the safe point.
    SettleSkipsSafePoint = "settle-skips-safe-point",
    /// Settles without the safe point if it finds a rollback record.
    SettleTrustsRollbackRecord = "settle-trusts-rollback-record",
    /// Settles a pessimistic async commit while the prewrite of an unlocked key can complete it.
    SettleTrustsUnlockedKeys = "settle-trusts-unlocked-keys",
    /// Takes a commit that its call could not settle for one that is not committed.
    AutoSettleAssumesRollback = "auto-settle-assumes-rollback",
    /// Keeps the locks of a blocked commit although another transaction waits for them.
    IgnoreWaiters = "ignore-waiters",
    /// Repeats an attempt that locks without a backoff, although it has not waited in TiKV.
    LockAgainAtOnce = "lock-again-at-once",
    /// Gives each closure of a group the stored value, without the writes of the others.
    GroupHidesWrites = "group-hides-writes",
    /// Returns `Keep` or a closure's error before the value that it has seen is committed.
    GroupTrustsUncommitted = "group-trusts-uncommitted",
    /// Repeats the writes of a group whose commit is undetermined.
    GroupRetriesUndetermined = "group-retries-undetermined",
    /// Returns a definite timeout to a call whose write is in the commit of a group.
    GroupTimeoutIsDefinite = "group-timeout-is-definite",
    /// Repeats the other calls of a group after one has timed out, without stopping their commit.
    GroupCommitsWithdrawn = "group-commits-withdrawn",
    /// Gives a group a timestamp that was requested before some of its calls began.
    GroupKeepsOldTimestamp = "group-keeps-old-timestamp",
    /// Makes all keys of a group wait for the lock on one of them.
    GroupWaitsForLocks = "group-waits-for-locks",
    /// Makes a group wait for the closure of a call that is not polled.
    GroupWaitsForPolls = "group-waits-for-polls",
    /// Makes calls run alone because the closures of others have used up the time of their groups.
    GroupBlamesMissedClosures = "group-blames-missed-closures",
    /// Makes an update that writes nothing wait for the lock that the others of its group need.
    GroupDelaysKeep = "group-delays-keep",
    /// Commits a key in a group although another call of the client has its turn.
    GroupIgnoresTurns = "group-ignores-turns",
    /// Commits a group in both halves of a region that has split.
    GroupSpansRegions = "group-spans-regions",
    /// Makes all keys of a group wait for the local latch of one of them.
    GroupWaitsForLatches = "group-waits-for-latches",
    /// Sleeps through a backoff although the server that it waits for serves other calls again.
    SleepThroughRecovery = "sleep-through-recovery",
    /// Keeps an unsent request at a silent address until the attempt to connect times out.
    WaitAtSilentAddress = "wait-at-silent-address",
    /// Waits in TiKV for each lock of an ended transaction.
    WaitForEachAbandonedLock = "wait-for-each-abandoned-lock",
    /// Extends the locks of open transactions after their client is closed.
    HeartbeatsAfterClose = "heartbeats-after-close",
    /// Checks no route after a request has timed out, was dropped, or was refused as busy.
    NoCheckAfterMiss = "no-check-after-miss",
    /// Keeps a sent request at its store although another one leads.
    StayAtFormerLeader = "stay-at-former-leader",
    /// Ignores the response to a request that was sent again elsewhere.
    IgnoreFirstResponse = "ignore-first-response",
    /// Sends a raw write to the new leader while it is in flight at the former one.
    ResendRawWrites = "resend-raw-writes",
    /// Waits for permits and latches in the caller's future, which may not be polled.
    WaitInCaller = "wait-in-caller",
    /// Tests a store with a replica read of an old version, whatever read it has missed.
    TestAnotherRead = "test-another-read",
    /// Lets the checks of each store send PD requests, without a limit for the client.
    ChecksFloodPd = "checks-flood-pd",
    /// Uses no open connection to a server in place of one that can't be opened.
    IgnoreOpenConnections = "ignore-open-connections",
    /// Requests the same page again after a call of a scan has timed out.
    ForgetRowLimit = "forget-row-limit",
    /// Registers the pieces of a feed in the order of their keys.
    FeedRegistersByKey = "feed-registers-by-key",
    /// Limits a batch only by the bytes that are sent.
    CountOnlySentBytes = "count-only-sent-bytes",
}

/// Whether this bug is enabled on the current thread.
#[inline]
pub fn is_planted(bug: Bug) -> bool {
    planted(bug)
}
