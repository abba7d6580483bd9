//! The calls of the API and their outcomes as plain data, for the client and for the reference.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub(crate) use tikv_core::txn::buffer::FlagOp;

/// A key is a letter, repeated [`key_len`] times.
pub(crate) type Key = char;

pub(crate) const KEYS: [Key; 7] = ['a', 'b', 'c', 'd', 'e', 'f', 'g'];
/// The key whose writes [`Opt::Filter`] does not send.
pub(crate) const FILTERED: Key = 'b';
pub(crate) const KEY_BYTES_MAX: usize = 23;
pub(crate) const ENTRY_BYTES_MAX: usize = 32;
/// The number of buffered keys at which a pipelined transaction flushes, with
/// [`Setup::flushes_early`].
pub(crate) const FLUSH_KEYS: usize = 2;
/// A timestamp that PD does not reach.
pub(crate) const FUTURE: u64 = 1 << 60;
/// The number of slots. A slot holds the handles of one transaction.
pub(crate) const SLOTS: usize = 3;

pub(crate) fn key_len(key: Key) -> usize {
    match key {
        'f' => KEY_BYTES_MAX,
        'g' => KEY_BYTES_MAX + 1,
        _ => 1,
    }
}

/// A value: one byte, repeated.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Val {
    pub(crate) byte: u8,
    pub(crate) len: usize,
}

impl Val {
    pub(crate) const EMPTY: Val = Val { byte: 0, len: 0 };
}

impl fmt::Debug for Val {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.len {
            0 => write!(f, "\"\""),
            1 => write!(f, "\"{}\"", self.byte as char),
            len => write!(f, "\"{}\" * {len}", self.byte as char),
        }
    }
}

/// The cluster and the configuration of the client.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Setup {
    pub(crate) version: Version,
    /// The keys at which regions begin.
    pub(crate) borders: Vec<Key>,
    pub(crate) page_size: u32,
    /// The index of a `PageSizing`.
    pub(crate) page_sizing: usize,
    pub(crate) max_bytes: usize,
    /// Whether `max_queued_bytes` is 1.
    pub(crate) has_short_queue: bool,
    pub(crate) flushes_early: bool,
    /// Whether `commit_batch_bytes` is 1.
    pub(crate) sends_single_keys: bool,
    /// Whether the calls of slot 0 use a client with group commit.
    pub(crate) has_group_commit: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Version {
    Master,
    V8_5_7,
    V8_5_0,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Mode {
    #[default]
    Optimistic,
    Pessimistic,
    Pipelined,
    /// Only in [`Begin`]. The transaction is optimistic.
    Serializable,
}

/// A timestamp that the caller passes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum At {
    Now,
    /// The start timestamp of the slot's last transaction.
    Start,
    /// The first timestamp of the case.
    Past,
    Zero,
    Future,
    Max,
}

/// A lock timeout. Only a long one is above the timeout of the call.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Wait {
    Zero,
    Short,
    Long,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Replicas {
    Leader,
    Follower,
    Mixed,
    Learner,
    PreferLeader,
    /// Chosen by a callback.
    ByKeys,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Isolation {
    Snapshot,
    ReadCommitted,
    ReadCommittedCheck,
}

/// An option of a transaction or a snapshot, or the setter of the same name.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Opt {
    FlushConcurrency(usize),
    ResolveConcurrency(usize),
    WriteThrottle {
        percent: u8,
    },
    LockTimeout(Wait),
    FailOnExpiredLocks(bool),
    StartTs(At),
    Assertions {
        level: usize,
    },
    AsyncCommit(bool),
    OnePc(bool),
    CausalConsistency(bool),
    ResolveLocks(bool),
    FailOnLocks(bool),
    CommitLockTimeout,
    Heartbeats(bool),
    DiskFull,
    TxnSource,
    CommitCheck {
        accepts: bool,
    },
    Filter {
        sees_deletions: bool,
    },
    MemoryHook {
        accepts: bool,
    },
    CommitAfter(At),
    Timeout,
    Retries(bool),
    /// The priority, source, tag, task id and other options that change no result.
    Hints,
    Replicas(Replicas),
    Labels,
    Stores,
    StaleRead(bool),
    BusyThreshold,
    AttemptTimeout(bool),
    Isolation(Isolation),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Begin(pub(crate) Mode, pub(crate) Vec<Opt>);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum LockOpt {
    Wait(Wait),
    ReturnValues,
    OnlyIfExists,
    Shared,
    ForUpdateTs(At),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum ScanOpt {
    From(Key),
    Before(Key),
    Limit(usize),
    Reverse,
    KeysOnly,
    PageSize(u32),
    Prefetch(usize),
    Sample,
    SkipLocked,
}

/// A call that takes rows from a scan.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Take {
    TryNext,
    IntoVec,
    Stream,
    NextPage,
    Count,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Source {
    Txn,
    Snapshot,
    Client,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Read {
    Get(Key),
    KeyExists(Key),
    GetWithCommitTs(Key),
    BatchGet(Vec<Key>),
    BatchGetWithCommitTs(Vec<Key>),
}

impl Read {
    pub(crate) fn keys(&self) -> &[Key] {
        match self {
            Read::Get(key) | Read::KeyExists(key) | Read::GetWithCommitTs(key) => {
                std::slice::from_ref(key)
            }
            Read::BatchGet(keys) | Read::BatchGetWithCommitTs(keys) => keys,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Write {
    Put(Key, Val),
    Insert(Key, Val),
    Delete(Key),
    BatchPut(Vec<(Key, Val)>),
    BatchDelete(Vec<Key>),
}

impl Write {
    /// The keys and their new values.
    pub(crate) fn pairs(&self) -> Vec<(Key, Option<Val>)> {
        match self {
            Write::Put(key, value) | Write::Insert(key, value) => vec![(*key, Some(*value))],
            Write::Delete(key) => vec![(*key, None)],
            Write::BatchPut(pairs) => pairs.iter().map(|it| (it.0, Some(it.1))).collect(),
            Write::BatchDelete(keys) => keys.iter().map(|key| (*key, None)).collect(),
        }
    }
}

/// A method of `MemBuffer` that changes it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum BufferCall {
    Put(Key, Val),
    PutWithFlags(Key, Val, Vec<FlagOp>),
    PutShared(Key, Val, Vec<FlagOp>),
    TryPut(Key, Val),
    Insert(Key, Val),
    Delete(Key),
    DeleteWithFlags(Key, Vec<FlagOp>),
    TryDelete(Key),
    UpdateFlags(Key, Vec<FlagOp>),
    Staging,
    /// Releases the stage at this depth.
    Release(usize),
    /// Cleans up the stage at this depth.
    Cleanup(usize),
    Checkpoint,
    /// Reverts to the transaction's last checkpoint, if there is one.
    RevertTo,
    Reset,
    Seal,
    DiscardValues,
    SetLimits {
        entry: usize,
        total: usize,
    },
    SetKeyLimit(usize),
}

impl BufferCall {
    /// Removes the flags with which a caller would mislead a transaction of this mode. "The caller
    /// is responsible for sensible combinations."
    pub(crate) fn keep_sensible_flags(&mut self, mode: Mode, rows: &[(Key, Val)]) {
        use FlagOp::*;
        let (BufferCall::PutWithFlags(key, _, ops)
        | BufferCall::PutShared(key, _, ops)
        | BufferCall::DeleteWithFlags(key, ops)
        | BufferCall::UpdateFlags(key, ops)) = self
        else {
            return;
        };
        ops.retain(|op| match op {
            // A pessimistic transaction records its locks in TiKV with these.
            SetKeyLocked
            | SetKeyLockedValueExists
            | SetKeyLockedValueNotExists
            | SetKeyLockedInShareMode
            | SetKeyLockedInExclusiveMode => mode != Mode::Pessimistic,
            // The key "had no stored value". Otherwise a flush would change what a read returns.
            SetNewlyInserted => mode != Mode::Pipelined || rows.iter().all(|it| it.0 != *key),
            _ => true,
        });
    }
}

/// The result of the closure of `update`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Decision {
    Put(Val),
    Delete,
    Keep,
    /// The closure of `try_update` returns `InvalidArgument`.
    Fail,
}

/// A `put`, `delete` or `update` of the client that runs together with others.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Concurrent {
    /// The key of the call.
    pub(crate) key: Key,
    pub(crate) call: Call,
    pub(crate) has_group_commit: bool,
}

/// A handle in a slot.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Handle {
    Txn,
    Statement,
    LockKeys,
    ScanForUpdate,
    Scan,
    All,
}

/// A call on the handles of one slot, or on the client. A new handle replaces the slot's old one.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Call {
    CurrentTimestamp,
    Begin(Begin),
    Read(Source, Read),
    Write(Write),
    ClientWrite(Write),
    Update(Key, Decision),
    /// Concurrent calls. Calls on locked keys are skipped.
    Concurrent(Vec<Concurrent>),
    /// The options are the bounds of the range.
    DeleteRange(Vec<ScanOpt>),
    DeleteInBatches(Vec<ScanOpt>),
    CommitToken,
    /// Settles the last token of the slot, if there is one.
    Settle,
    Buffer(BufferCall),
    GetForUpdate(Key),
    BatchGetForUpdate(Vec<Key>),
    LockKeys(Vec<Key>, Vec<LockOpt>),
    /// Creates a `LockKeys`, and does not await it.
    PrepareLockKeys(Vec<Key>, Vec<LockOpt>),
    AwaitLockKeys,
    Savepoint,
    /// Rolls back to a savepoint of any transaction, counted from the last one.
    RollbackTo(usize),
    Flush,
    SendHeartbeat,
    LocksExpired,
    /// `key_count` and `size`.
    Totals,
    /// The getters of the mode, the timestamps and the options.
    Getters,
    Set(Opt),
    SetReadTimestamp(At),
    Commit {
        keeps_clone: bool,
    },
    Rollback {
        keeps_clone: bool,
    },
    FairLocking,
    Retry,
    Finish,
    HasLocked(Key),
    TxnSnapshot,
    ClientSnapshot,
    StaleSnapshot,
    SnapshotAt(At),
    SnapshotWith(Opt),
    /// Removes a key from the cache of the snapshot.
    Evict(Key),
    Scan(Source, Vec<ScanOpt>),
    Take(Take),
    Remaining,
    ScanForUpdate(Vec<ScanOpt>),
    TakeLocked(Take),
    Drop(Handle),
    /// `transact` begins an attempt, and passes the transaction to the slot.
    Attempt(Begin),
    /// The closure of `transact` returns, perhaps with an error. The outcome is that of `transact`.
    Return(Option<Kind>),
    /// The future of `transact` is dropped while its closure runs.
    DropTransact,
    /// Another client commits a value.
    OtherPut(Key, Val),
    /// Another client crashes during its commit, and leaves a lock.
    OtherCrash(Key),
    /// The store that leads a key restarts, and loses the pessimistic locks in its memory.
    RestartLeader(Key),
    /// Time advances by the timeout of a call.
    Pause,
    /// Time advances by the TTL of a lock.
    Expire,
}

impl Call {
    /// Whether the client begins and commits the transactions of this call.
    pub(crate) fn commits_alone(&self) -> bool {
        matches!(
            self,
            Call::ClientWrite(_)
                | Call::Update(..)
                | Call::Concurrent(_)
                | Call::DeleteInBatches(_)
        )
    }
}

/// The variant of an error, or another reason why a call has no result.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Kind {
    WriteConflict,
    Restart,
    Deadlock,
    KeyExists,
    AssertionFailed,
    Locked,
    DeadlineExceeded,
    Undetermined,
    KeyTooLarge,
    EntryTooLarge,
    TransactionTooLarge,
    EmptyValue,
    InvalidArgument,
    TransactionEnded,
    Unsupported,
    TooManyRequests,
    CommitTsLag,
    /// An error that no call may return without faults.
    Other,
    /// The error of the closure of `transact`.
    Own,
    /// `transact` has begun another attempt.
    Retried,
    Dropped,
    /// A timestamp violates the named rule.
    Broken(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Protocol {
    TwoPhase,
    Async,
    OnePhase,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LockedKey {
    pub(crate) key: Key,
    pub(crate) value: Option<Val>,
    pub(crate) exists: bool,
    pub(crate) already_locked: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reply {
    Done,
    Flag(bool),
    Count(usize),
    Values(Vec<Option<Val>>),
    Versions(Vec<Option<(Val, Option<u64>)>>),
    Rows(Vec<(Key, Val)>),
    Keys(Vec<Key>),
    /// The keys, and whether there is a `max_conflict_ts`.
    Locked(Vec<LockedKey>, bool),
    Committed(Option<u64>, Protocol),
    /// The commit timestamp that `settle` has found.
    Outcome(Option<u64>),
    /// The values before and after an update, and its commit.
    Updated([Option<Val>; 2], Box<Reply>),
    /// The outcomes of concurrent calls.
    Each(Vec<Outcome>),
    Totals(usize, usize),
    /// The mode, the start and read timestamps, and the options that differ from their default.
    Getters(Mode, u64, u64, [bool; 4]),
}

pub(crate) type Outcome = Result<Reply, Kind>;

/// The commit timestamp that a write of the client has returned.
pub(crate) fn commit_ts(outcome: &Outcome) -> Option<u64> {
    let committed = match outcome.as_ref().ok()? {
        Reply::Updated(_, committed) => committed,
        reply => reply,
    };
    match committed {
        Reply::Committed(ts, _) => *ts,
        _ => None,
    }
}

/// A call that the client has run.
#[derive(Clone, Debug)]
pub(crate) struct Event {
    pub(crate) slot: usize,
    pub(crate) call: Call,
    /// The timestamp that the call was given or has fetched. The reference can't predict
    /// timestamps.
    pub(crate) ts: u64,
    pub(crate) outcome: Outcome,
    /// The message of the error, for the report.
    pub(crate) message: String,
}

impl Event {
    /// The name of the call, and `Ok` or the name of its error.
    pub(crate) fn summary(&self) -> (String, String) {
        let call = match &self.call {
            Call::Buffer(call) => format!("Buffer{call:?}"),
            call => format!("{call:?}"),
        };
        let name = call.split(['(', ' ']).next().unwrap_or_default();
        let result = match &self.outcome {
            Ok(_) => "Ok".to_owned(),
            Err(kind) => format!("{kind:?}"),
        };
        (name.to_owned(), result)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LockKind {
    Exclusive,
    Shared,
    /// The lock of a prewrite or a flush.
    Written,
}

/// The state that is compared once background work has settled.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Settled {
    /// Each lock, with the start timestamp of its transaction.
    pub(crate) locks: BTreeSet<(Key, u64, LockKind)>,
    pub(crate) data: Vec<(Key, Val)>,
    /// The type and result of the calls that were counted since the last comparison, sorted.
    pub(crate) counts: Vec<(&'static str, &'static str)>,
}

/// The timestamps in the cluster's records.
#[derive(Debug, Default)]
pub(crate) struct Records {
    /// The commit timestamp for each start timestamp.
    pub(crate) commits: BTreeMap<u64, u64>,
    /// The newest commit of each key.
    pub(crate) newest: BTreeMap<Key, u64>,
    /// The newest rollback of each key.
    pub(crate) rollbacks: BTreeMap<Key, u64>,
}
