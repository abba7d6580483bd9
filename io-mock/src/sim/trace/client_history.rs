//! Records what clients do and see, from their requests and the responses that reach them. An
//! application need not record anything itself.
//!
//! Requests do not say what a call returned to the application. A transaction counts as committed
//! once its client has learned that, as failed once its client rolls it back, and as undetermined
//! otherwise.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tikv_core::driver::Instant;
use tikv_core::wire::{Command, Response};
use tikv_core::{Key, KeyRange, Timestamp, Value};
use tikv_proto::kvrpcpb::{self, KvPair, Op};

use crate::cluster::request_hook;
use crate::history::{History, Outcome, Query, RawId, Recorder, TxnId};
use crate::request::{context, region_error};
use crate::sim::client_id::ClientId;

type Row = (Key, Value);

/// The history of the clients that are recorded.
#[derive(Default)]
pub(crate) struct ClientHistory {
    pub(crate) recorder: Recorder,
    clients: BTreeSet<ClientId>,
    transactions: BTreeMap<Timestamp, TxnId>,
    /// Raw writes without a response, by the request's number.
    raw_writes: BTreeMap<u64, Vec<RawId>>,
    /// Keys that were written with a TTL. They may be absent without a deletion.
    expiring: BTreeSet<Bytes>,
    /// The ranges whose versions any client has erased, outside of a transaction.
    erased: Vec<KeyRange>,
    /// The keys whose values a transaction has read with their locks, by its start timestamp.
    pub(crate) read_with_lock: BTreeSet<(Timestamp, Key)>,
}

impl ClientHistory {
    /// Records a client from now on.
    pub(crate) fn add(&mut self, client: ClientId) {
        self.clients.insert(client);
    }

    /// The history without the values of erased keys, which no commit explains.
    pub(crate) fn without_erased_values(&self) -> History {
        let mut history = self.recorder.lock().clone();
        for erased in &self.erased {
            for txn in &mut history.transactions {
                txn.reads.retain(|read| match &read.query {
                    Query::Keys(keys) => !keys.iter().any(|key| erased.contains(key)),
                    Query::Range { range, .. } => {
                        !range.contains(erased.start()) && !erased.contains(range.start())
                    }
                });
                // The reads of a `RecordedClient` refer to the indexes of its writes.
                if txn.reads.iter().all(|read| read.own_writes == 0) {
                    let gone = txn.writes.extract_if(.., |(key, _)| erased.contains(key));
                    txn.locked.extend(gone.map(|(key, _)| key));
                }
            }
        }
        history
    }

    /// A client sends a request.
    pub(crate) fn on_request(
        &mut self,
        now: Instant,
        client: ClientId,
        request: u64,
        command: &Command,
    ) {
        self.erased.extend(erased_range(command));
        if !self.clients.contains(&client) {
            return;
        }
        let recorder = self.recorder.clone();
        let history = &mut recorder.lock();
        match command {
            Command::Prewrite(prewrite) => {
                let id = self.transaction(history, client, prewrite.start_version);
                for mutation in &prewrite.mutations {
                    record_write(history, id, mutation);
                }
                history.commit_invoked(id, now);
            }
            Command::Flush(flush) => {
                let id = self.transaction(history, client, flush.start_ts);
                for mutation in &flush.mutations {
                    record_write(history, id, mutation);
                }
                history.commit_invoked(id, now);
            }
            Command::BatchRollback(rollback) => {
                let id = self.transaction(history, client, rollback.start_version);
                let outcome = Outcome::Failed("rolled back by its client".to_owned());
                history.commit_returned(id, now, outcome);
            }
            command => {
                if has_ttl(command) {
                    self.expiring.extend(request_hook::keys(command));
                }
                let writes = raw_writes(command).into_iter();
                let ids = writes.map(|(key, value)| history.raw_write(client.0, now, key, value));
                let ids: Vec<RawId> = ids.collect();
                if !ids.is_empty() {
                    self.raw_writes.insert(request, ids);
                }
            }
        }
    }

    /// A client receives the response to a request that it sent at `sent`.
    pub(crate) fn on_response(
        &mut self,
        (sent, now): (Instant, Instant),
        client: ClientId,
        request: u64,
        command: &Command,
        response: &Response,
    ) {
        if !self.clients.contains(&client) || region_error(response).is_some() {
            return;
        }
        let recorder = self.recorder.clone();
        let history = &mut recorder.lock();
        match (command, response) {
            (Command::Commit(commit), Response::Commit(reply)) if reply.error.is_none() => {
                let id = self.transaction(history, client, commit.start_version);
                let outcome = Outcome::Committed(commit.commit_version.into());
                history.commit_returned(id, now, outcome);
            }
            (Command::Prewrite(prewrite), Response::Prewrite(reply)) if reply.errors.is_empty() => {
                let id = self.transaction(history, client, prewrite.start_version);
                if reply.one_pc_commit_ts != 0 {
                    let outcome = Outcome::Committed(reply.one_pc_commit_ts.into());
                    history.commit_returned(id, now, outcome);
                }
                if reply.one_pc_commit_ts != 0 || reply.min_commit_ts != 0 {
                    history.mark_async_commit(id);
                }
            }
            (Command::PessimisticLock(lock), Response::PessimisticLock(reply))
                if reply.errors.is_empty() =>
            {
                let id = self.transaction(history, client, lock.start_version);
                for (i, mutation) in lock.mutations.iter().enumerate() {
                    // Locked in spite of a newer version, which is the one that was returned.
                    let newer = reply.results.get(i);
                    let newer = newer.map_or(0, |locked| locked.locked_with_conflict_ts);
                    let for_update_ts = lock.for_update_ts.max(newer).into();
                    let key = Key::from(mutation.key.clone());
                    if lock.return_values {
                        self.read_with_lock
                            .insert((lock.start_version.into(), key.clone()));
                    }
                    history.lock_again(id, key, for_update_ts);
                }
            }
            (Command::RawGet(get), Response::RawGet(reply))
                if reply.not_found && self.expiring.contains(&get.key) => {}
            (_, response) if is_refused_raw_write(response) => _ = self.raw_writes.remove(&request),
            (Command::RawGet(get), Response::RawGet(reply)) if reply.error.is_empty() => {
                let value = (!reply.not_found).then(|| reply.value.clone().into());
                history.raw_read(client.0, sent, now, get.key.clone().into(), value);
            }
            (command, response) => {
                for id in self.raw_writes.remove(&request).unwrap_or_default() {
                    history.raw_write_ok(id, now);
                }
                if let Some((version, query, rows)) = read(command, response) {
                    let id = self.transaction(history, client, version);
                    history.read_at(id, version.into(), query, rows);
                }
            }
        }
    }

    /// The transaction, or the snapshot, of this timestamp.
    fn transaction(&mut self, history: &mut History, client: ClientId, start_ts: u64) -> TxnId {
        let start_ts = Timestamp::from_u64(start_ts);
        *self.transactions.entry(start_ts).or_insert_with(|| {
            let id = history.begin(client.0, Instant::ZERO);
            history.began(id, start_ts);
            id
        })
    }
}

fn record_write(history: &mut History, id: TxnId, mutation: &kvrpcpb::Mutation) {
    let (key, value) = (
        Key::from(mutation.key.clone()),
        Value::from(mutation.value.clone()),
    );
    match mutation.op() {
        Op::Put => history.write(id, key, Some(value)),
        Op::Insert => history.insert(id, key, value),
        Op::Del => history.write(id, key, None),
        Op::Lock => history.lock(id, key),
        Op::SharedLock => history.lock_shared(id, key),
        _ => {}
    }
}

fn erased_range(command: &Command) -> Option<KeyRange> {
    let (start, end) = match command {
        Command::DeleteRange(delete) => (&delete.start_key, &delete.end_key),
        Command::UnsafeDestroyRange(destroy) => (&destroy.start_key, &destroy.end_key),
        _ => return None,
    };
    let end = (!end.is_empty()).then(|| Key::from(end.clone()));
    Some(KeyRange::new(start.clone(), end))
}

fn has_ttl(command: &Command) -> bool {
    match command {
        Command::RawPut(request) => request.ttl > 0,
        Command::RawCompareAndSwap(request) => request.ttl > 0,
        Command::RawBatchPut(request) => request.ttls.iter().any(|ttl| *ttl > 0),
        _ => false,
    }
}

fn is_refused_raw_write(response: &Response) -> bool {
    match response {
        Response::RawPut(reply) => !reply.error.is_empty(),
        Response::RawBatchPut(reply) => !reply.error.is_empty(),
        Response::RawDelete(reply) => !reply.error.is_empty(),
        Response::RawBatchDelete(reply) => !reply.error.is_empty(),
        _ => false,
    }
}

/// The raw writes of a request, `None` as the value of a deletion.
fn raw_writes(command: &Command) -> Vec<(Key, Option<Value>)> {
    let put = |key: &Bytes, value: &Bytes| (key.clone().into(), Some(value.clone().into()));
    match command {
        Command::RawPut(request) => vec![put(&request.key, &request.value)],
        Command::RawBatchPut(request) => {
            let pairs = request.pairs.iter();
            pairs.map(|pair| put(&pair.key, &pair.value)).collect()
        }
        Command::RawDelete(request) => vec![(request.key.clone().into(), None)],
        Command::RawBatchDelete(request) => {
            let keys = request.keys.iter();
            keys.map(|key| (key.clone().into(), None)).collect()
        }
        _ => Vec::new(),
    }
}

/// The query and the result of a successful read, with its version. Reads of the latest version
/// have none.
fn read(command: &Command, response: &Response) -> Option<(u64, Query, Vec<Row>)> {
    // Such a read ignores locks, so it may miss a commit below its version.
    if context(command).is_some_and(|it| it.isolation_level() == kvrpcpb::IsolationLevel::Rc) {
        return None;
    }
    let (version, query, rows) = match (command, response) {
        (Command::Get(get), Response::Get(reply)) if reply.error.is_none() => {
            let key = Key::from(get.key.clone());
            let value = (!reply.not_found).then(|| (key.clone(), reply.value.clone().into()));
            let rows = value.into_iter().collect();
            (get.version, Query::Keys(vec![key]), rows)
        }
        (Command::BatchGet(get), Response::BatchGet(reply)) if reply.error.is_none() => {
            let found = rows(&reply.pairs)?;
            let keys: Vec<Key> = get.keys.iter().cloned().map(Key::from).collect();
            let row = |key: &Key| found.iter().find(|(other, _)| other == key).cloned();
            let rows = keys.iter().filter_map(row).collect();
            (get.version, Query::Keys(keys), rows)
        }
        (Command::Scan(scan), Response::Scan(reply))
            if reply.error.is_none() && !scan.key_only && scan.sample_step == 0 =>
        {
            let rows = rows(&reply.pairs)?;
            // The region may end before the range does, so only what the rows span is certain.
            let (first, last) = (rows.first()?.0.clone(), rows.last()?.0.clone());
            let range = KeyRange::from(first.clone().min(last.clone())..=first.max(last));
            let query = Query::Range {
                range,
                limit: usize::MAX,
                reverse: scan.reverse,
            };
            (scan.version, query, rows)
        }
        _ => return None,
    };
    (version != u64::MAX).then_some((version, query, rows))
}

/// The rows of a response; `None` if one of them is locked.
fn rows(pairs: &[KvPair]) -> Option<Vec<Row>> {
    let row = |pair: &KvPair| {
        let is_read = pair.error.is_none();
        is_read.then(|| (pair.key.clone().into(), pair.value.clone().into()))
    };
    pairs.iter().map(row).collect()
}
