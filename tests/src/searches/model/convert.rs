//! Converts keys, values, options and errors between the reference's types and the client's.

use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::stats::Stats;
use tikv_core::{
    AssertionLevel, CommitMode, Committed, DiskFullPolicy, Error, KeyRange, KvPair, LockKeys,
    Priority, ReplicaRead, Result, Scan, ScanForUpdate, Snapshot, Timestamp, TraceContext,
    Transaction, TransactionOptions,
};

use super::calls::*;

pub(crate) const SHORT_WAIT: Duration = Duration::from_millis(50);

/// The assertion levels, with the default first.
const LEVELS: [AssertionLevel; 3] = [
    AssertionLevel::Strict,
    AssertionLevel::Fast,
    AssertionLevel::Off,
];
/// A timeout above TiKV's limit for a lock wait, so that the client resolves expired locks.
const OTHER_TIMEOUT: Duration = Duration::from_millis(1_200);
const LABELS: [(&str, &str); 1] = [("zone", "eu-1")];

pub(crate) fn key_of(key: Key) -> tikv_core::Key {
    vec![key as u8; key_len(key)].into()
}

pub(crate) fn keys_of(keys: &[Key]) -> Vec<tikv_core::Key> {
    keys.iter().copied().map(key_of).collect()
}

pub(crate) fn bytes_of(value: Val) -> Bytes {
    vec![value.byte; value.len].into()
}

pub(crate) fn val_of(bytes: &[u8]) -> Val {
    let value = Val {
        byte: bytes.first().copied().unwrap_or(0),
        len: bytes.len(),
    };
    assert_eq!(bytes_of(value), bytes, "no call has written this value");
    value
}

pub(crate) fn values(values: impl IntoIterator<Item = Option<Bytes>>) -> Reply {
    Reply::Values(values.into_iter().map(|it| Some(val_of(&it?))).collect())
}

pub(crate) fn versions<T: Into<Option<Timestamp>>>(all: Vec<Option<(Bytes, T)>>) -> Reply {
    let version = |(value, ts): (Bytes, T)| (val_of(&value), ts.into().map(Timestamp::as_u64));
    Reply::Versions(all.into_iter().map(|it| it.map(version)).collect())
}

pub(crate) fn rows(rows: impl IntoIterator<Item = KvPair>) -> Reply {
    let row = |row: KvPair| {
        let key = KEYS.into_iter().find(|key| key_of(*key) == *row.key());
        (
            key.expect("no call has written this key"),
            val_of(row.value()),
        )
    };
    Reply::Rows(rows.into_iter().map(row).collect())
}

pub(crate) fn committed(committed: Committed) -> Reply {
    let protocol = match committed.mode {
        CommitMode::OnePhase => Protocol::OnePhase,
        CommitMode::Async => Protocol::Async,
        _ => Protocol::TwoPhase,
    };
    Reply::Committed(committed.commit_ts.map(Timestamp::as_u64), protocol)
}

pub(crate) fn mode_of(txn: &Transaction) -> Mode {
    match txn.mode() {
        tikv_core::Mode::Pessimistic => Mode::Pessimistic,
        tikv_core::Mode::Pipelined => Mode::Pipelined,
        _ => Mode::Optimistic,
    }
}

pub(crate) fn kind_of(error: &Error) -> Kind {
    match error {
        Error::WriteConflict(_) => Kind::WriteConflict,
        Error::Restart { .. } => Kind::Restart,
        Error::Deadlock(_) => Kind::Deadlock,
        Error::KeyExists { .. } => Kind::KeyExists,
        Error::AssertionFailed(_) => Kind::AssertionFailed,
        Error::Locked(_) => Kind::Locked,
        Error::DeadlineExceeded(_) => Kind::DeadlineExceeded,
        Error::Undetermined(_) => Kind::Undetermined,
        Error::KeyTooLarge { .. } => Kind::KeyTooLarge,
        Error::EntryTooLarge { .. } => Kind::EntryTooLarge,
        Error::TransactionTooLarge { .. } => Kind::TransactionTooLarge,
        Error::EmptyValue { .. } => Kind::EmptyValue,
        Error::InvalidArgument { .. } => Kind::InvalidArgument,
        Error::TransactionEnded => Kind::TransactionEnded,
        Error::Unsupported(_) => Kind::Unsupported,
        Error::TooManyRequests { .. } => Kind::TooManyRequests,
        Error::CommitTsLag { .. } => Kind::CommitTsLag,
        _ => Kind::Other,
    }
}

fn duration(wait: Wait) -> Duration {
    match wait {
        Wait::Zero => Duration::ZERO,
        Wait::Short => SHORT_WAIT,
        Wait::Long => Duration::from_secs(10),
    }
}

/// A callback for `commit_check` and `memory_hook`.
fn hook<T>(accepts: bool) -> impl Fn(T) -> Result<()> {
    move |_| {
        accepts
            .then_some(())
            .ok_or_else(|| Error::invalid_argument("the hook refuses"))
    }
}

fn is_sent(key: &tikv_core::Key) -> bool {
    *key != key_of(FILTERED)
}

fn replica_read(replicas: Replicas) -> ReplicaRead {
    match replicas {
        Replicas::Leader => ReplicaRead::Leader,
        Replicas::Follower => ReplicaRead::Follower,
        Replicas::Learner => ReplicaRead::Learner,
        Replicas::PreferLeader => ReplicaRead::PreferLeader,
        Replicas::Mixed | Replicas::ByKeys => ReplicaRead::Mixed,
    }
}

fn by_keys(keys: usize) -> ReplicaRead {
    if keys > 1 {
        ReplicaRead::Mixed
    } else {
        ReplicaRead::Leader
    }
}

fn isolation(level: Isolation) -> tikv_core::Isolation {
    match level {
        Isolation::Snapshot => tikv_core::Isolation::Snapshot,
        Isolation::ReadCommitted => tikv_core::Isolation::ReadCommitted,
        Isolation::ReadCommittedCheck => tikv_core::Isolation::ReadCommittedCheck,
    }
}

pub(crate) fn options(Begin(mode, opts): &Begin, start_ts: Timestamp) -> TransactionOptions {
    let options = match mode {
        Mode::Optimistic => TransactionOptions::optimistic(),
        Mode::Pessimistic => TransactionOptions::pessimistic(),
        Mode::Pipelined => TransactionOptions::pipelined(),
        Mode::Serializable => TransactionOptions::serializable(),
    };
    opts.iter().fold(options, |options, opt| match *opt {
        Opt::FlushConcurrency(count) => options.flush_concurrency(count),
        Opt::ResolveConcurrency(count) => options.resolve_concurrency(count),
        Opt::WriteThrottle { percent } => options.write_throttle(f64::from(percent) / 100.0),
        Opt::LockTimeout(wait) => options.lock_timeout(duration(wait)),
        Opt::FailOnExpiredLocks(on) => options.fail_on_expired_locks(on),
        Opt::StartTs(_) => options.start_ts(start_ts),
        Opt::Assertions { level } => options.assertions(LEVELS[level]),
        Opt::AsyncCommit(on) => options.async_commit(on),
        Opt::OnePc(on) => options.one_pc(on),
        Opt::CausalConsistency(on) => options.causal_consistency(on),
        Opt::ResolveLocks(on) => options.resolve_locks(on),
        Opt::FailOnLocks(on) => options.fail_on_locks(on),
        Opt::CommitLockTimeout => options.commit_lock_timeout(SHORT_WAIT),
        Opt::Heartbeats(on) => options.heartbeats(on),
        Opt::DiskFull => options.disk_full(DiskFullPolicy::AllowedOnAlmostFull),
        Opt::TxnSource => options.txn_source(1),
        Opt::CommitCheck { accepts } => options.commit_check(hook(accepts)),
        Opt::Filter {
            sees_deletions: true,
        } => options.write_filter(|key, _, _| is_sent(key)),
        #[expect(deprecated, reason = "it must keep working")]
        Opt::Filter { .. } => options.mutation_filter(|key, _, _| is_sent(key)),
        Opt::MemoryHook { accepts } => options.memory_hook(hook(accepts)),
        other => panic!("{other:?} is no option of `TransactionOptions`"),
    })
}

pub(crate) fn set(txn: &Transaction, opt: Opt, ts: Timestamp) -> Result<()> {
    match opt {
        Opt::Assertions { level } => txn.set_assertions(LEVELS[level])?,
        Opt::AsyncCommit(on) => txn.set_async_commit(on)?,
        Opt::OnePc(on) => txn.set_one_pc(on)?,
        Opt::CausalConsistency(on) => txn.set_causal_consistency(on)?,
        Opt::ResolveLocks(on) => txn.set_resolve_locks(on)?,
        Opt::DiskFull => txn.set_disk_full(DiskFullPolicy::AllowedOnAlmostFull)?,
        Opt::TxnSource => txn.set_txn_source(1)?,
        Opt::CommitCheck { accepts } => txn.set_commit_check(hook(accepts))?,
        Opt::Filter { .. } => txn.set_write_filter(|key, _, _| is_sent(key))?,
        Opt::MemoryHook { accepts } => txn.set_memory_hook(hook(accepts))?,
        Opt::CommitAfter(_) => txn.set_commit_after(ts, SHORT_WAIT),
        Opt::Timeout => txn.set_timeout(OTHER_TIMEOUT),
        Opt::Retries(on) => txn.set_retries(on),
        Opt::Hints => {
            txn.set_priority(Priority::High);
            txn.set_request_source("model");
            txn.set_resource_group("");
            txn.set_resource_tag("tag");
            txn.set_trace(TraceContext::new("trace"));
            txn.set_backoff_weight(NonZeroU32::MIN);
            txn.set_stats(&Stats::new());
            txn.set_task_id(7);
            txn.set_fill_cache(false);
        }
        Opt::Replicas(Replicas::ByKeys) => txn.set_replica_read_by(by_keys),
        Opt::Replicas(replicas) => txn.set_replica_read(replica_read(replicas)),
        Opt::Labels => txn.set_labels(LABELS),
        Opt::StaleRead(on) => txn.set_stale_read(on),
        Opt::BusyThreshold => txn.set_busy_threshold(SHORT_WAIT),
        Opt::AttemptTimeout(on) => txn.set_attempt_timeout(on.then_some(SHORT_WAIT)),
        Opt::Stores => txn.set_stores([2]),
        Opt::Isolation(level) => txn.set_isolation(isolation(level)),
        other => panic!("{other:?} has no setter"),
    }
    Ok(())
}

pub(crate) fn snapshot_with(snapshot: &Snapshot, opt: Opt) -> Snapshot {
    match opt {
        Opt::FailOnLocks(on) => snapshot.with_fail_on_locks(on),
        Opt::Timeout => snapshot.with_timeout(OTHER_TIMEOUT),
        Opt::Retries(on) => snapshot.with_retries(on),
        Opt::Hints => snapshot
            .with_priority(Priority::Low)
            .with_request_source("model")
            .with_resource_group("")
            .with_resource_tag("tag")
            .with_trace(TraceContext::new("trace"))
            .with_backoff_weight(NonZeroU32::MIN)
            .with_stats(&Stats::new())
            .with_task_id(7)
            .with_fill_cache(false),
        Opt::Replicas(Replicas::ByKeys) => snapshot.with_replica_read_by(by_keys),
        Opt::Replicas(replicas) => snapshot.with_replica_read(replica_read(replicas)),
        Opt::Labels => snapshot.with_labels(LABELS),
        Opt::StaleRead(on) => snapshot.with_stale_read(on),
        Opt::BusyThreshold => snapshot.with_busy_threshold(SHORT_WAIT),
        Opt::AttemptTimeout(true) => snapshot.with_attempt_timeout(SHORT_WAIT),
        Opt::AttemptTimeout(false) => snapshot.without_attempt_timeout(),
        Opt::Stores => snapshot.with_stores([2]),
        Opt::Isolation(level) => snapshot.with_isolation(isolation(level)),
        other => panic!("{other:?} is no option of a snapshot"),
    }
}

pub(crate) fn lock_keys(
    txn: &Transaction,
    keys: &[Key],
    opts: &[LockOpt],
    ts: Timestamp,
) -> LockKeys {
    opts.iter()
        .fold(txn.lock_keys(keys_of(keys)), |call, opt| match *opt {
            LockOpt::Wait(Wait::Zero) => call.no_wait(),
            LockOpt::Wait(wait) => call.lock_timeout(duration(wait)),
            LockOpt::ReturnValues => call.return_values(),
            LockOpt::OnlyIfExists => call.only_if_exists(),
            LockOpt::Shared => call.shared(),
            LockOpt::ForUpdateTs(_) => call.for_update_ts(ts),
        })
}

pub(crate) async fn locked(call: LockKeys) -> Result<Reply> {
    let locked = call.await?;
    let found = |key: Key| {
        let found = locked.get(key_of(key))?;
        let (exists, already_locked) = (found.exists, found.already_locked);
        let value = locked.clone().into_value(key_of(key)).map(|it| val_of(&it));
        Some(LockedKey {
            key,
            value,
            exists,
            already_locked,
        })
    };
    let keys = KEYS.into_iter().filter_map(found).collect();
    Ok(Reply::Locked(keys, locked.max_conflict_ts().is_some()))
}

pub(crate) fn range(opts: &[ScanOpt]) -> KeyRange {
    let (mut start, mut end) = (tikv_core::Key::EMPTY, None);
    for opt in opts {
        match *opt {
            ScanOpt::From(key) => start = key_of(key),
            ScanOpt::Before(key) => end = Some(key_of(key)),
            _ => {}
        }
    }
    KeyRange::new(start, end)
}

pub(crate) fn scan(scan: Scan, opts: &[ScanOpt]) -> Scan {
    opts.iter().fold(scan, |scan, opt| match *opt {
        ScanOpt::Limit(rows) => scan.limit(rows),
        ScanOpt::Reverse => scan.reverse(),
        ScanOpt::KeysOnly => scan.keys_only(),
        ScanOpt::PageSize(rows) => scan.page_size(rows),
        ScanOpt::Prefetch(pages) => scan.prefetch(pages),
        ScanOpt::Sample => scan.sample(2),
        _ => scan,
    })
}

pub(crate) fn scan_for_update(txn: &Transaction, opts: &[ScanOpt]) -> ScanForUpdate {
    opts.iter()
        .fold(txn.scan_for_update(range(opts)), |scan, opt| match *opt {
            ScanOpt::Limit(rows) => scan.limit(rows),
            ScanOpt::Reverse => scan.reverse(),
            ScanOpt::SkipLocked => scan.skip_locked(),
            _ => scan,
        })
}
