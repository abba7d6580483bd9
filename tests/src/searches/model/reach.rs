//! The outcomes that the full search must reach, so that it can't pass with trivial cases only.

use std::collections::BTreeSet;

use super::calls::{Call, Event, Reply, commit_ts};

/// Each call, with the results that it must return at least once.
pub(crate) const OF_ALL_CALLS: &[&str] = &[
    "Attempt: Ok Dropped InvalidArgument Unsupported",
    "AwaitLockKeys: Ok Locked TransactionEnded",
    "BatchGetForUpdate: Ok Dropped KeyTooLarge Locked TransactionEnded",
    "Begin: Ok Dropped InvalidArgument Unsupported",
    "BufferPut: Ok EntryTooLarge TransactionEnded",
    "ClientSnapshot: Ok",
    "ClientWrite: Ok DeadlineExceeded Dropped EntryTooLarge KeyExists",
    "Commit: Ok DeadlineExceeded Dropped InvalidArgument KeyExists Locked",
    "Commit: CommitTsLag Restart TransactionEnded WriteConflict",
    "CommitToken: Ok InvalidArgument TransactionEnded",
    "CurrentTimestamp: Ok",
    "DeleteInBatches: Ok DeadlineExceeded Dropped",
    "DeleteRange: Ok Dropped InvalidArgument Locked TransactionEnded",
    "Drop: Ok",
    "DropTransact: Dropped",
    "Expire: Ok",
    "FairLocking: Ok InvalidArgument TransactionEnded",
    "Finish: Ok TransactionEnded",
    "Flush: Ok TransactionEnded WriteConflict",
    "GetForUpdate: Ok Dropped Locked TransactionEnded",
    "Getters: Ok",
    "HasLocked: Ok",
    "LockKeys: Ok Dropped InvalidArgument KeyTooLarge Locked",
    "LockKeys: TransactionEnded Unsupported WriteConflict",
    "LocksExpired: Ok",
    "OtherCrash: Ok",
    "OtherPut: Ok",
    "Pause: Ok",
    "PrepareLockKeys: Ok",
    "Read: Ok DeadlineExceeded Dropped InvalidArgument TransactionEnded Unsupported",
    "Remaining: Ok",
    "Retry: Ok Dropped TransactionEnded",
    "Return: Ok Dropped Locked Own Retried",
    "Rollback: Ok Dropped InvalidArgument TransactionEnded",
    "RollbackTo: Ok InvalidArgument TransactionEnded",
    "Savepoint: Ok",
    "Scan: Ok",
    "ScanForUpdate: Ok",
    "SendHeartbeat: Ok TransactionEnded",
    "Set: Ok InvalidArgument TransactionEnded",
    "SetReadTimestamp: Ok InvalidArgument",
    "Settle: Ok",
    "SnapshotAt: Ok",
    "SnapshotWith: Ok",
    "StaleSnapshot: Ok",
    "Take: Ok DeadlineExceeded Dropped InvalidArgument Locked",
    "TakeLocked: Ok Dropped InvalidArgument Locked TransactionEnded",
    "Totals: Ok",
    "TxnSnapshot: Ok",
    "Update: Ok DeadlineExceeded Dropped EntryTooLarge InvalidArgument KeyTooLarge",
    "Write: Ok Dropped EmptyValue EntryTooLarge KeyExists KeyTooLarge Locked",
    "Write: TransactionEnded TransactionTooLarge",
];

/// The same for the cases of the buffer.
pub(crate) const OF_THE_BUFFER: &[&str] = &[
    "BufferCheckpoint: Ok",
    "BufferCleanup: Ok InvalidArgument TransactionEnded",
    "BufferDelete: Ok",
    "BufferDeleteWithFlags: Ok",
    "BufferDiscardValues: Ok",
    "BufferInsert: Ok KeyExists",
    "BufferPut: Ok EmptyValue EntryTooLarge InvalidArgument KeyTooLarge",
    "BufferPut: TransactionEnded TransactionTooLarge",
    "BufferPutShared: Ok",
    "BufferPutWithFlags: Ok",
    "BufferRelease: Ok InvalidArgument",
    "BufferReset: Ok",
    "BufferRevertTo: Ok InvalidArgument TransactionEnded",
    "BufferSeal: Ok",
    "BufferSetKeyLimit: Ok",
    "BufferSetLimits: Ok",
    "BufferStaging: Ok",
    "BufferTryDelete: Ok TransactionTooLarge",
    "BufferTryPut: Ok TransactionTooLarge",
    "BufferUpdateFlags: Ok KeyTooLarge",
    "Commit: Ok AssertionFailed InvalidArgument KeyExists Restart WriteConflict",
    "Evict: Ok",
    "Flush: Ok InvalidArgument KeyExists",
    "GetForUpdate: Ok KeyExists",
    "RestartLeader: Ok",
];

/// Whether two concurrent calls have written one key in the same commit.
pub(crate) fn shares_a_commit(event: &Event) -> bool {
    let (Call::Concurrent(calls), Ok(Reply::Each(outcomes))) = (&event.call, &event.outcome) else {
        return false;
    };
    let mut seen = BTreeSet::new();
    let mut all = calls.iter().zip(outcomes);
    all.any(|(call, outcome)| commit_ts(outcome).is_some_and(|ts| !seen.insert((call.key, ts))))
}

/// The pairs of a call and its result that have occurred.
#[derive(Default)]
pub(crate) struct Reached(BTreeSet<(String, String)>);

impl Reached {
    pub(crate) fn add(&mut self, events: &[Event]) {
        self.0.extend(events.iter().map(Event::summary));
    }

    pub(crate) fn assert_complete(&self, wanted: &[&str]) {
        let wanted = wanted.iter().flat_map(|line| {
            let (call, results) = line.split_once(": ").unwrap();
            results
                .split(' ')
                .map(|result| (call.to_owned(), result.to_owned()))
        });
        let missing = Vec::from_iter(wanted.filter(|pair| !self.0.contains(pair)));
        assert!(missing.is_empty(), "no case has reached {missing:?}");
    }
}
