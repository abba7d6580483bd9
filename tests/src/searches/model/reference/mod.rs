//! The reference: an in-memory implementation of the documented result of each call. It shares no
//! code with the client. This file has the state, and dispatches each call to its rule.

mod buffer;
mod concurrent;
mod ends;
mod flags;
mod locks;
mod ranges;
mod reads;
mod tokens;
mod validation;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{discriminant, take};

use self::buffer::Limits;
use self::flags::{Check, Flags};
use self::reads::{Cursor, View};
use self::validation::{Detail, ReadSet};
use super::calls::Kind::*;
use super::calls::*;
use super::choices::Choices;

#[derive(Clone, PartialEq)]
pub(crate) struct Model<'a> {
    setup: &'a Setup,
    /// The key, timestamp and write of each commit. A key that was only locked has no write.
    history: Vec<(Key, u64, Option<Option<Val>>)>,
    txns: Vec<Txn>,
    slots: [Slot; SLOTS],
    /// The transaction of each savepoint, and the length of its log while the savepoint is valid.
    savepoints: Vec<(usize, Option<usize>)>,
    /// The newest timestamp from PD.
    issued: u64,
    /// The newest timestamp of a commit that has returned.
    acknowledged: u64,
    /// The length of the history when background work had last settled.
    settled: usize,
    /// Whether background work of earlier calls may be running.
    is_busy: bool,
    /// The keys that were read at a timestamp, and may be in a cache.
    cached: BTreeSet<(Key, u64)>,
    counts: Vec<(&'static str, &'static str)>,
}

#[derive(Clone, Default, PartialEq)]
struct Slot {
    txn: Option<usize>,
    statement: Option<usize>,
    lock_keys: Option<(usize, Vec<Key>, Vec<LockOpt>, u64)>,
    snapshot: Option<View>,
    scan: Option<Cursor>,
    locking_scan: Option<Cursor>,
    /// The transaction of the last commit token.
    token: Option<usize>,
}

#[derive(Clone, Default, PartialEq)]
struct Txn {
    mode: Mode,
    opts: Opts,
    start: u64,
    read_ts: u64,
    /// The writes in order, each with the flags that its key had before.
    log: Vec<(Key, Option<Val>, Flags)>,
    /// The flags of the keys in the buffer, except those of locks. A flush takes them.
    flags: BTreeMap<Key, Flags>,
    /// The keys of each flush, with its index.
    flushed_keys: Vec<(usize, Key)>,
    /// The length of the log at the start of each open stage.
    stages: Vec<usize>,
    /// The last checkpoint, with the length of the log while it is valid.
    checkpoint: Option<Option<usize>>,
    limits: Limits,
    is_discarded: bool,
    /// Whether `flush` was called since the last automatic flush.
    is_flush_explicit: bool,
    /// Whether the buffer was reset after a flush.
    is_partial: bool,
    /// The length of the log at each flush.
    flushes: Vec<usize>,
    /// The error of a flush.
    failure: Option<Kind>,
    locks: BTreeMap<Key, locks::Lock>,
    /// The keys that an optimistic transaction locks at its commit.
    marks: BTreeSet<Key>,
    /// The keys that `only_if_exists` has left unlocked. A statement still reports their conflicts.
    skipped: BTreeSet<Key>,
    /// The read timestamp of the running statement, and whether it was retried.
    statement: Option<(u64, bool)>,
    /// Whether a call of the running statement has reported a conflict. Later calls on the
    /// statement's locks may report it again.
    has_reported: bool,
    /// The newest timestamp of a read that may have missed a commit.
    inexact_at: Option<u64>,
    /// Whether a dropped lock call may still take locks, or remove its own.
    is_locking: bool,
    /// `None` unless the transaction is serializable.
    read_set: Option<ReadSet>,
    /// The first key that the transaction would have committed when `commit_token` was called.
    token: Option<Option<Key>>,
    commit_ts: Option<u64>,
    /// Whether `settle` has rolled the transaction back.
    is_aborted: bool,
    is_managed: bool,
    /// Whether `transact` has made another attempt after this one.
    is_retried: bool,
    /// Whether `transact` has made an attempt before this one.
    is_retry: bool,
    has_crashed: bool,
    has_ended: bool,
}

#[derive(Clone, Default, PartialEq)]
struct Opts(Vec<Opt>);

impl Opts {
    fn set(&mut self, opt: Opt) {
        self.0.retain(|it| discriminant(it) != discriminant(&opt));
        self.0.push(opt);
    }

    fn has(&self, opt: Opt) -> bool {
        self.0.contains(&opt)
    }

    /// Whether an option is set, with any value.
    fn has_any(&self, opt: Opt) -> bool {
        (self.0.iter()).any(|it| discriminant(it) == discriminant(&opt))
    }
}

impl<'a> Model<'a> {
    pub(crate) fn new(setup: &'a Setup) -> Self {
        Model {
            setup,
            history: Vec::new(),
            txns: Vec::new(),
            slots: Default::default(),
            savepoints: Vec::new(),
            issued: 0,
            acknowledged: 0,
            settled: 0,
            is_busy: false,
            cached: BTreeSet::new(),
            counts: Vec::new(),
        }
    }

    pub(crate) fn apply(&mut self, cx: &Choices<'_>, slot: usize, call: &Call) -> Outcome {
        let label = self.label(slot, call);
        let outcome = self.run(cx, slot, call);
        let outcome = if cx.is_dropped { Err(Dropped) } else { outcome };
        // The pages of a scan are not compared, only its errors.
        if !matches!((label, &outcome), ("scan", Ok(_) | Err(Dropped))) {
            self.count(label, &outcome);
        }
        for t in 0..self.txns.len() {
            let holds = |slot: &Slot| {
                let scan = slot.locking_scan.as_ref().and_then(|it| it.view.txn);
                let prepared = slot.lock_keys.as_ref().map(|it| it.0);
                [slot.txn, slot.statement, scan, prepared].contains(&Some(t))
            };
            self.txns[t].has_ended |= !self.txns[t].is_managed && !self.slots.iter().any(holds);
        }
        self.is_busy = true;
        outcome
    }

    fn run(&mut self, cx: &Choices<'_>, s: usize, call: &Call) -> Outcome {
        // The calls that use these indexes are only made if the slot has the handle.
        let t = self.slots[s].txn.unwrap_or_default();
        let of_statement = self.slots[s].statement.unwrap_or_default();
        match call {
            Call::CurrentTimestamp => self.timestamp(cx)?,
            Call::Begin(begin) => self.slots[s].txn = Some(self.begin(cx, begin, false)?),
            Call::Read(source, read) => return self.read(cx, self.view(s, *source), read),
            Call::Write(write) => self.write(cx, t, write)?,
            Call::ClientWrite(write) => return self.write_alone(cx, write),
            Call::Update(key, decision) => return self.update(cx, *key, *decision),
            Call::Concurrent(calls) => return self.concurrent(cx, calls),
            Call::DeleteRange(range) => return self.delete_range(cx, t, range),
            Call::DeleteInBatches(range) => return self.delete_in_batches(cx, s, range),
            Call::CommitToken => return self.commit_token(cx, s, t),
            Call::Settle => return self.settle_commit(cx, s),
            Call::Buffer(call) => self.change_buffer(cx, t, call)?,
            Call::GetForUpdate(key) => return self.get_for_update(cx, t, &[*key]),
            Call::BatchGetForUpdate(keys) => return self.get_for_update(cx, t, keys),
            Call::LockKeys(keys, opts) => return self.lock_keys(cx, t, keys, opts, cx.ts),
            Call::PrepareLockKeys(keys, opts) => {
                self.slots[s].lock_keys = Some((t, keys.clone(), opts.clone(), cx.ts));
            }
            Call::AwaitLockKeys => {
                let (t, keys, opts, ts) = self.slots[s].lock_keys.take().unwrap();
                return self.lock_keys(cx, t, &keys, &opts, ts);
            }
            Call::Savepoint => self.savepoints.push((t, Some(self.txns[t].log.len()))),
            Call::RollbackTo(back) => self.rollback_to(cx, t, *back)?,
            Call::Flush => self.flush(cx, t)?,
            Call::SendHeartbeat => return self.send_heartbeat(cx, t),
            Call::LocksExpired => return Ok(Reply::Flag(self.txns[t].locks_expired(cx))),
            Call::Totals => return self.txns[t].totals(cx),
            Call::Getters => return Ok(self.txns[t].getters()),
            Call::Set(opt) => self.txns[t].set(cx, *opt)?,
            Call::SetReadTimestamp(_)
                if (self.txns[t].start..u64::MAX).contains(&cx.ts)
                    && self.txns[t].read_set.is_none() =>
            {
                self.txns[t].read_ts = cx.ts;
            }
            Call::SetReadTimestamp(_) => return Err(InvalidArgument),
            Call::Commit { keeps_clone } | Call::Rollback { keeps_clone } => {
                self.slots[s].txn.take_if(|_| !keeps_clone);
                cx.must(self.txns[t].is_managed, InvalidArgument);
                self.txns[t].check_open(cx)?;
                if matches!(call, Call::Commit { .. }) {
                    return self.commit(cx, t);
                }
                self.txns[t].has_ended = true;
            }
            Call::FairLocking => {
                cx.must(self.txns[t].mode != Mode::Pessimistic, InvalidArgument);
                cx.must(self.txns[t].token.is_some(), InvalidArgument);
                cx.must(self.txns[t].statement.is_some(), InvalidArgument);
                self.txns[t].check_open(cx)?;
                self.drop_handle(s, Handle::Statement);
                (self.slots[s].statement, self.txns[t].statement) = (Some(t), Some((cx.ts, false)));
            }
            Call::Retry => self.retry(cx, of_statement)?,
            Call::Finish => {
                self.slots[s].statement = None;
                let is_open = self.txns[of_statement].check_open(cx);
                self.txns[of_statement].end_statement(!cx.is_dropped || cx.either());
                is_open?;
            }
            Call::HasLocked(key) => return Ok(self.txns[of_statement].has_locked(cx, *key)),
            Call::TxnSnapshot => {
                self.slots[s].snapshot = Some(View {
                    txn: None,
                    ..self.view(s, Source::Txn)
                });
            }
            Call::ClientSnapshot | Call::StaleSnapshot | Call::SnapshotAt(_) => {
                cx.wait()?;
                if *call == Call::ClientSnapshot {
                    self.timestamp(cx)?;
                }
                let opts = Opts(vec![Opt::StaleRead(*call == Call::StaleSnapshot)]);
                self.slots[s].snapshot = Some(View {
                    ts: cx.ts,
                    opts,
                    txn: None,
                });
            }
            Call::SnapshotWith(opt) => self.slots[s].snapshot.as_mut().unwrap().opts.set(*opt),
            Call::Scan(source, opts) => {
                let view = self.view(s, *source);
                self.note_read(&view);
                self.slots[s].scan = Some(Cursor::new(view, opts));
            }
            Call::ScanForUpdate(opts) => {
                self.slots[s].locking_scan = Some(Cursor::new(self.view_for_update(t), opts));
            }
            Call::Take(how) => {
                let mut scan = self.slots[s].scan.take().unwrap();
                let before = scan.clone();
                let outcome = self.take(cx, &mut scan, *how);
                self.record_scan(&before, &scan, *how, &outcome);
                self.slots[s].scan = (!matches!(how, Take::IntoVec | Take::Count)).then_some(scan);
                return outcome;
            }
            Call::TakeLocked(how) => {
                let mut scan = self.slots[s].locking_scan.take().unwrap();
                let before = scan.clone();
                let outcome = self.take_locked(cx, &mut scan, *how == Take::IntoVec);
                self.record_scan(&before, &scan, *how, &outcome);
                self.slots[s].locking_scan = (*how != Take::IntoVec).then_some(scan);
                return outcome;
            }
            Call::Remaining => return Ok(self.remaining(cx, self.slots[s].scan.as_ref().unwrap())),
            Call::Drop(handle) => self.drop_handle(s, *handle),
            Call::Attempt(begin) => self.attempt(cx, s, begin)?,
            Call::Return(error) => self.end_attempt(cx, t, *error)?,
            Call::DropTransact => self.txns[t].has_ended = true,
            Call::OtherPut(key, value) => self.history.push((*key, cx.ts, Some(Some(*value)))),
            Call::OtherCrash(key) => self.crash(cx, *key),
            Call::RestartLeader(_) => self.txns.iter_mut().for_each(Txn::doubt_pessimistic_locks),
            Call::Evict(_) | Call::Pause => {}
            Call::Expire => self.txns.iter_mut().for_each(Txn::expire),
        }
        Ok(Reply::Done)
    }

    fn drop_handle(&mut self, s: usize, handle: Handle) {
        let (slot, is) = (&mut self.slots[s], |it| {
            handle == it || handle == Handle::All
        });
        slot.txn.take_if(|_| is(Handle::Txn));
        slot.lock_keys.take_if(|_| is(Handle::LockKeys));
        slot.scan.take_if(|_| is(Handle::Scan));
        slot.locking_scan.take_if(|_| is(Handle::ScanForUpdate));
        if let Some(t) = slot.statement.take_if(|_| is(Handle::Statement)) {
            self.txns[t].end_statement(false);
        }
    }

    /// Returns the type label of a call in the metrics. It is empty if the call is not counted.
    fn label(&self, s: usize, call: &Call) -> &'static str {
        let mode = |t: Option<usize>| t.map(|t| self.txns[t].mode);
        let prepared = self.slots[s].lock_keys.as_ref();
        let locking = |t, opts: &[LockOpt]| match mode(t) {
            Some(Mode::Pessimistic) if opts.contains(&LockOpt::Shared) => "shared_lock_keys",
            Some(Mode::Pessimistic) => "lock_keys",
            _ => "",
        };
        let is_pessimistic = mode(self.slots[s].txn) == Some(Mode::Pessimistic);
        let is_pipelined = mode(self.slots[s].txn) == Some(Mode::Pipelined);
        match call {
            Call::CurrentTimestamp | Call::ClientSnapshot | Call::StaleSnapshot => "timestamp",
            Call::Begin(begin) => ends::label_of(begin),
            Call::Write(_) | Call::GetForUpdate(_) if is_pessimistic => "lock_keys",
            Call::BatchGetForUpdate(_) if is_pessimistic => "lock_keys",
            Call::Read(_, Read::BatchGet(_) | Read::BatchGetWithCommitTs(_)) => "batch_get",
            Call::BatchGetForUpdate(_) => "batch_get",
            Call::Read(..) | Call::GetForUpdate(_) => "get",
            Call::LockKeys(_, opts) => locking(self.slots[s].txn, opts),
            Call::AwaitLockKeys => prepared.map_or("", |it| locking(Some(it.0), &it.2)),
            Call::Write(_) if is_pipelined => "pipelined_write",
            Call::Flush if is_pipelined => "flush",
            Call::SendHeartbeat if is_pessimistic => "heartbeat",
            Call::Take(_) => "scan",
            Call::TakeLocked(_) => "scan_for_update",
            Call::Retry | Call::Finish => "fair_locking",
            Call::Commit { .. } => "commit",
            Call::Rollback { .. } => "rollback",
            Call::DropTransact => "transact",
            Call::ClientWrite(Write::Put(..)) => "put",
            Call::ClientWrite(Write::Insert(..)) => "insert",
            Call::ClientWrite(Write::Delete(_)) => "delete",
            Call::ClientWrite(_) => "batch_put",
            Call::Update(..) => "update",
            Call::DeleteRange(_) => "txn_delete_range",
            Call::Settle if self.slots[s].token.is_some() => "settle",
            _ => "",
        }
    }

    fn count<T>(&mut self, label: &'static str, outcome: &Result<T, Kind>) {
        let result = match outcome {
            Ok(_) => "ok",
            // Without faults, a call times out only while it waits for a lock.
            Err(WriteConflict | Restart | Deadlock | KeyExists | Locked | DeadlineExceeded) => {
                "conflict"
            }
            Err(AssertionFailed) => "conflict",
            Err(TooManyRequests | CommitTsLag) => "unavailable",
            Err(Undetermined) => "undetermined",
            Err(Unsupported) => "error",
            Err(Dropped) => "dropped",
            Err(_) => "invalid",
        };
        self.counts
            .extend((!label.is_empty()).then_some((label, result)));
    }

    /// Completes the background work. `found` is only used to learn which expired locks were
    /// removed.
    pub(crate) fn settle(&mut self, found: &Settled) -> Settled {
        let mut locks = BTreeSet::new();
        for txn in &mut self.txns {
            txn.settle(found, &mut locks);
        }
        (self.settled, self.is_busy) = (self.history.len(), false);
        let row = |key: &Key| Some((*key, self.newest(*key)?));
        let data = KEYS.iter().filter_map(row).collect();
        self.counts.sort_unstable();
        Settled {
            locks,
            data,
            counts: take(&mut self.counts),
        }
    }
}
