//! The history of a run: the calls of clients and what they returned, with virtual times and
//! timestamps. Checkers read it.
//!
//! Calls without a result are recorded too: a commit that was dropped is [`Outcome::Unknown`].

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tikv_core::driver::Instant;
use tikv_core::{Key, KeyRange, Timestamp, Value};

/// The operations of clients and their results.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Transactions, in the order in which they were started.
    pub transactions: Vec<Transaction>,
    /// Reads of the latest version of a key.
    pub latest: Vec<LatestRead>,
    /// Raw calls, in the order in which they were made.
    pub raw: Vec<RawCall>,
}

/// A read of the latest version of a key.
#[derive(Clone, Debug, PartialEq)]
pub struct LatestRead {
    /// The client.
    pub client: u32,
    /// The start time.
    pub invoked: Instant,
    /// The key.
    pub key: Key,
    /// The value that it returned.
    pub value: Option<Value>,
}

/// A transaction as its client saw it.
#[derive(Clone, Debug, PartialEq)]
pub struct Transaction {
    /// The client.
    pub client: u32,
    /// When `begin` was called.
    pub invoked: Instant,
    /// The start timestamp; 0 if `begin` failed.
    pub start_ts: Timestamp,
    /// Its reads.
    pub reads: Vec<Read>,
    /// Its reads of locked keys. They only hold if it commits: it may have lost a lock.
    pub reads_for_update: Vec<Read>,
    /// Its writes in order; `None` is a deletion.
    pub writes: Vec<(Key, Option<Value>)>,
    /// The written keys that must not have had a value before.
    pub inserted: Vec<Key>,
    /// Keys that it has locked, or may have by a call that was dropped.
    pub locked: Vec<Key>,
    /// The locked keys whose locks other transactions may share.
    pub shared: Vec<Key>,
    /// The `for_update_ts` of locked keys, where it is later than the start timestamp.
    pub for_update: Vec<(Key, Timestamp)>,
    /// Whether it takes pessimistic locks. The `for_update_ts` of one whose call was dropped is not
    /// known.
    pub is_pessimistic: bool,
    /// When `commit` was called.
    pub commit_invoked: Option<Instant>,
    /// When the client learned the outcome.
    pub commit_returned: Option<Instant>,
    /// The outcome that the client reported.
    pub outcome: Outcome,
    /// Whether stores have chosen the commit timestamp. PD may hand out the same one later.
    pub async_commit: bool,
}

/// The outcome of a transaction, as its client reported it.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// `commit` was not called.
    Open,
    /// The client does not know: the call was dropped, the client crashed, or the error was
    /// undetermined.
    Unknown,
    /// It is committed at this timestamp; 0 if it wrote nothing.
    Committed(Timestamp),
    /// It was rolled back, or failed with this error.
    Failed(String),
}

/// A successful read.
#[derive(Clone, Debug, PartialEq)]
pub struct Read {
    /// The timestamp that it read at.
    pub ts: Timestamp,
    /// The number of the transaction's own writes before it.
    pub own_writes: usize,
    /// The requested keys or range.
    pub query: Query,
    /// The rows that it returned, in order.
    pub rows: Vec<(Key, Value)>,
}

/// The query of a read.
#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    /// These keys.
    Keys(Vec<Key>),
    /// A range.
    Range {
        /// The range.
        range: KeyRange,
        /// The largest number of rows.
        limit: usize,
        /// Whether it starts at the end.
        reverse: bool,
    },
}

/// A raw call as its client saw it.
#[derive(Clone, Debug, PartialEq)]
pub struct RawCall {
    /// The client.
    pub client: u32,
    /// The start time.
    pub invoked: Instant,
    /// The end time; `None` if there was no result.
    pub answered: Option<Instant>,
    /// The key.
    pub key: Key,
    /// The operation.
    pub what: RawOp,
}

/// A raw operation and its result.
#[derive(Clone, Debug, PartialEq)]
pub enum RawOp {
    /// A read that returned this value.
    Read(Option<Value>),
    /// A write; `None` is a deletion.
    Write(Option<Value>),
    /// A compare-and-swap. One that was refused is recorded as a read.
    Swap {
        /// The expected value.
        from: Option<Value>,
        /// The new value; `None` is a deletion.
        to: Option<Value>,
    },
}

/// Names a transaction of a [`History`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnId(usize);

/// Names a raw call of a [`History`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawId(usize);

impl History {
    /// `begin` is called.
    pub fn begin(&mut self, client: u32, now: Instant) -> TxnId {
        self.transactions.push(Transaction {
            client,
            invoked: now,
            start_ts: Timestamp::ZERO,
            reads: Vec::new(),
            reads_for_update: Vec::new(),
            writes: Vec::new(),
            inserted: Vec::new(),
            locked: Vec::new(),
            shared: Vec::new(),
            for_update: Vec::new(),
            is_pessimistic: false,
            commit_invoked: None,
            commit_returned: None,
            outcome: Outcome::Open,
            async_commit: false,
        });
        TxnId(self.transactions.len() - 1)
    }

    /// `begin` has returned.
    pub fn began(&mut self, id: TxnId, start_ts: Timestamp) {
        self.transactions[id.0].start_ts = start_ts;
    }

    /// A read at the start timestamp has returned.
    pub fn read(&mut self, id: TxnId, query: Query, rows: Vec<(Key, Value)>) {
        let transaction = &mut self.transactions[id.0];
        let (ts, own_writes) = (transaction.start_ts, transaction.writes.len());
        transaction.reads.push(Read {
            ts,
            own_writes,
            query,
            rows,
        });
    }

    /// A read of keys that the transaction has locked has returned, with its own writes.
    pub fn read_for_update(
        &mut self,
        id: TxnId,
        ts: Timestamp,
        keys: Vec<Key>,
        rows: Vec<(Key, Value)>,
    ) {
        let transaction = &mut self.transactions[id.0];
        transaction.reads_for_update.push(Read {
            ts,
            own_writes: transaction.writes.len(),
            query: Query::Keys(keys),
            rows,
        });
    }

    /// A read at another timestamp has returned, without the transaction's own writes.
    pub fn read_at(&mut self, id: TxnId, ts: Timestamp, query: Query, rows: Vec<(Key, Value)>) {
        self.transactions[id.0].reads.push(Read {
            ts,
            own_writes: 0,
            query,
            rows,
        });
    }

    /// A read of the latest version has returned.
    pub fn read_latest(&mut self, client: u32, invoked: Instant, key: Key, value: Option<Value>) {
        self.latest.push(LatestRead {
            client,
            invoked,
            key,
            value,
        });
    }

    /// Adds a write; `None` is a deletion.
    pub fn write(&mut self, id: TxnId, key: Key, value: Option<Value>) {
        self.transactions[id.0].writes.push((key, value));
    }

    /// The last write of a transaction to a key; `Some(None)` is a deletion.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn own_write(&self, id: TxnId, key: &Key) -> Option<Option<Value>> {
        let mut writes = self.transactions[id.0].writes.iter();
        let last = writes.rfind(|(written, _)| written == key);
        last.map(|(_, value)| value.clone())
    }

    /// Adds a write to a key that must not have a value.
    pub fn insert(&mut self, id: TxnId, key: Key, value: Value) {
        let transaction = &mut self.transactions[id.0];
        // Its own earlier write hides the value.
        if transaction
            .writes
            .iter()
            .all(|(written, _)| *written != key)
        {
            transaction.inserted.push(key.clone());
        }
        transaction.writes.push((key, Some(value)));
    }

    /// Adds a locked key.
    pub fn lock(&mut self, id: TxnId, key: Key) {
        self.transactions[id.0].locked.push(key);
    }

    /// Notes that a transaction takes pessimistic locks.
    pub fn mark_pessimistic(&mut self, id: TxnId) {
        self.transactions[id.0].is_pessimistic = true;
    }

    /// Adds a locked key whose lock other transactions may share.
    pub fn lock_shared(&mut self, id: TxnId, key: Key) {
        self.transactions[id.0].shared.push(key.clone());
        self.lock(id, key);
    }

    /// Notes that a key is locked since `for_update_ts`, unless it was locked before.
    pub fn lock_for_update(&mut self, id: TxnId, key: Key, for_update_ts: Timestamp) {
        let locked = &mut self.transactions[id.0].for_update;
        if locked.iter().all(|(before, _)| *before != key) {
            locked.push((key, for_update_ts));
        }
    }

    /// Notes that a key is locked since `for_update_ts`, even if it was locked before. A statement
    /// that is run again may lock a key again, and learns of its newest version.
    pub fn lock_again(&mut self, id: TxnId, key: Key, for_update_ts: Timestamp) {
        let locked = &mut self.transactions[id.0].for_update;
        locked.retain(|(before, _)| *before != key);
        locked.push((key, for_update_ts));
    }

    /// Notes that stores have chosen the commit timestamp.
    pub fn mark_async_commit(&mut self, id: TxnId) {
        self.transactions[id.0].async_commit = true;
    }

    /// `commit` is called. The outcome is unknown until it returns.
    pub fn commit_invoked(&mut self, id: TxnId, now: Instant) {
        let transaction = &mut self.transactions[id.0];
        transaction.commit_invoked = Some(now);
        transaction.outcome = Outcome::Unknown;
    }

    /// The client learns the outcome.
    pub fn commit_returned(&mut self, id: TxnId, now: Instant, outcome: Outcome) {
        let transaction = &mut self.transactions[id.0];
        transaction.commit_returned = Some(now);
        if let Outcome::Committed(_) = outcome {
            transaction.reads.append(&mut transaction.reads_for_update);
        }
        transaction.outcome = outcome;
    }

    /// A compare-and-swap is called.
    pub fn raw_swap(
        &mut self,
        client: u32,
        now: Instant,
        key: Key,
        from: Option<Value>,
        to: Option<Value>,
    ) -> RawId {
        self.raw.push(RawCall {
            client,
            invoked: now,
            answered: None,
            key,
            what: RawOp::Swap { from, to },
        });
        RawId(self.raw.len() - 1)
    }

    /// A compare-and-swap was refused because the key held another value.
    pub fn raw_swap_refused(&mut self, id: RawId, now: Instant, held: Option<Value>) {
        self.raw[id.0].answered = Some(now);
        self.raw[id.0].what = RawOp::Read(held);
    }

    /// A raw write is called.
    pub fn raw_write(
        &mut self,
        client: u32,
        now: Instant,
        key: Key,
        value: Option<Value>,
    ) -> RawId {
        let what = RawOp::Write(value);
        self.raw.push(RawCall {
            client,
            invoked: now,
            answered: None,
            key,
            what,
        });
        RawId(self.raw.len() - 1)
    }

    /// A raw write has succeeded.
    pub fn raw_write_ok(&mut self, id: RawId, now: Instant) {
        self.raw[id.0].answered = Some(now);
    }

    /// A raw read has returned.
    pub fn raw_read(
        &mut self,
        client: u32,
        invoked: Instant,
        now: Instant,
        key: Key,
        value: Option<Value>,
    ) {
        let what = RawOp::Read(value);
        self.raw.push(RawCall {
            client,
            invoked,
            answered: Some(now),
            key,
            what,
        });
    }
}

/// A history that several tasks record.
#[derive(Clone, Debug, Default)]
pub struct Recorder {
    history: Arc<Mutex<History>>,
}

impl Recorder {
    /// Locks the history. Do not hold it across an await.
    pub fn lock(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
