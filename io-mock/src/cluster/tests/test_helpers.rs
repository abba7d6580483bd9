//! Helpers for requests with several keys, and short names for key errors.

use bytes::Bytes;
use tikv_proto::kvrpcpb::prewrite_request::{ForUpdateTsConstraint, PessimisticAction};
use tikv_proto::kvrpcpb::{
    self, Assertion, AssertionLevel, Context, KeyError, Mutation, Op, PrewriteRequest,
    PrewriteResponse,
};

use super::{NOW, TestCluster, mutation, put};
use crate::cluster::key::Key;
use crate::cluster::mvcc::engine::Modify;
use crate::cluster::mvcc::lock::{KeyLock, SharedLocks};
use crate::cluster::mvcc::write_record::{WriteKind, WriteRecord};

/// Builds a prewrite.
#[derive(Clone)]
pub(super) struct PrewriteBuilder {
    pub(super) request: PrewriteRequest,
    pub(super) retry: bool,
}

/// A prewrite of a transaction.
pub(super) fn prewrite_of(primary: &[u8], start_ts: u64) -> PrewriteBuilder {
    PrewriteBuilder {
        request: PrewriteRequest {
            primary_lock: Bytes::copy_from_slice(primary),
            start_version: start_ts,
            lock_ttl: 100,
            ..Default::default()
        },
        retry: false,
    }
}

impl PrewriteBuilder {
    /// Adds a mutation.
    pub(super) fn with(mut self, m: Mutation) -> Self {
        self.request.mutations.push(m);
        self
    }

    /// Adds puts.
    pub(super) fn put(mut self, keys: &[&[u8]]) -> Self {
        self.request
            .mutations
            .extend(keys.iter().map(|k| put(k, b"v")));
        self
    }

    /// Makes the transaction pessimistic, with one action for each key.
    pub(super) fn pessimistic(mut self, for_update_ts: u64, actions: &[PessimisticAction]) -> Self {
        self.request.for_update_ts = for_update_ts;
        self.request.pessimistic_actions = actions.iter().map(|&a| a.into()).collect();
        self
    }

    /// Uses 1PC, with a maximum commit version.
    pub(super) fn one_pc(mut self, max_commit_ts: u64) -> Self {
        self.request.try_one_pc = true;
        self.request.max_commit_ts = max_commit_ts;
        self
    }

    /// Uses async commit, with a maximum commit version.
    pub(super) fn by_locks(mut self, secondaries: &[&[u8]], max_commit_ts: u64) -> Self {
        self.request.use_async_commit = true;
        let secondaries = secondaries.iter().map(|k| Bytes::copy_from_slice(k));
        self.request.secondaries = secondaries.collect();
        self.request.max_commit_ts = max_commit_ts;
        self
    }

    /// Sets `min_commit_ts`.
    pub(super) fn min(mut self, min_commit_ts: u64) -> Self {
        self.request.min_commit_ts = min_commit_ts;
        self
    }

    /// Marks the request as repeated.
    pub(super) fn again(mut self) -> Self {
        self.retry = true;
        self
    }

    /// Sets an assertion for all keys.
    pub(super) fn assert(mut self, assertion: Assertion, level: AssertionLevel) -> Self {
        for m in &mut self.request.mutations {
            m.set_assertion(assertion);
        }
        self.request.set_assertion_level(level);
        self
    }

    /// Sets the expected `for_update_ts` of pessimistic locks, by index.
    pub(super) fn granted_at(mut self, versions: &[(u32, u64)]) -> Self {
        let constraint = |&(index, expected_for_update_ts): &(u32, u64)| ForUpdateTsConstraint {
            index,
            expected_for_update_ts,
        };
        self.request.for_update_ts_constraints = versions.iter().map(constraint).collect();
        self
    }
}

/// Prepares the state for a case.
pub(super) type Prepare = fn(&mut TestCluster);

/// The short name of a key error; empty if there is none.
pub(super) fn error_name(error: Option<&KeyError>) -> &'static str {
    let Some(error) = error else { return "" };
    if error.locked.is_some() {
        return "locked";
    }
    if let Some(conflict) = &error.conflict {
        return conflict.reason().as_str_name();
    }
    let names = [
        (error.already_exist.is_some(), "exists"),
        (error.assertion_failed.is_some(), "assertion"),
        (error.txn_not_found.is_some(), "no transaction"),
        (error.txn_lock_not_found.is_some(), "no lock"),
        (error.commit_ts_expired.is_some(), "expired"),
        (error.primary_mismatch.is_some(), "not the primary"),
        (
            error.abort.contains("PessimisticLockNotFound"),
            "lock missing",
        ),
    ];
    let found = names.iter().find(|(holds, _)| *holds);
    found.map_or("abort", |(_, name)| name)
}

/// The write conflict of an optimistic transaction.
pub(super) const OPTIMISTIC: &str = "Optimistic";
/// A version newer than `for_update_ts`.
pub(super) const RETRY: &str = "PessimisticRetry";
/// The transaction has been rolled back.
pub(super) const SELF_ROLLED_BACK: &str = "SelfRolledBack";

impl TestCluster {
    /// Raises the `max_ts` of all stores.
    pub(super) fn max_ts(&mut self, ts: u64) {
        let stores: Vec<_> = self.cluster.store_ids().collect();
        for store in stores {
            assert_eq!(self.cluster.raise_max_ts(NOW, store, ts), Ok(()));
        }
    }

    /// The `max_ts` of the leader of a key's region.
    pub(super) fn served(&self, k: &[u8]) -> u64 {
        let (_, store) = self.to(k);
        self.cluster.store(store).expect("a store").max_ts.get()
    }

    /// Sends a prewrite.
    pub(super) fn run(&mut self, prewrite: PrewriteBuilder) -> PrewriteResponse {
        let first = prewrite.request.mutations.first().map(|m| m.key.clone());
        let (context, store) = self.to(&first.unwrap_or_default());
        let context = context.map(|context| {
            Box::new(Context {
                is_retry_request: prewrite.retry,
                ..*context
            })
        });
        let request = PrewriteRequest {
            context,
            ..prewrite.request
        };
        let response = self.cluster.kv_prewrite(NOW, store, request);
        assert_eq!(response.region_error, None);
        response
    }

    /// Sends a prewrite and returns the name of its first error.
    pub(super) fn try_run(&mut self, prewrite: PrewriteBuilder) -> &'static str {
        error_name(self.run(prewrite).errors.first())
    }

    /// Sends a prewrite that must succeed.
    pub(super) fn must_run(&mut self, prewrite: PrewriteBuilder) -> PrewriteResponse {
        let response = self.run(prewrite);
        assert_eq!(response.errors, []);
        response
    }

    /// Writes and commits a value.
    pub(super) fn write(&mut self, k: &[u8], v: &[u8], start_ts: u64, commit_ts: u64) {
        self.must_prewrite_put(k, v, k, start_ts);
        self.must_commit(k, start_ts, commit_ts);
    }

    /// Deletes a key and commits.
    pub(super) fn erase(&mut self, k: &[u8], start_ts: u64, commit_ts: u64) {
        self.must_prewrite_delete(k, k, start_ts);
        self.must_commit(k, start_ts, commit_ts);
    }

    /// Commits a key without a change.
    pub(super) fn touch(&mut self, k: &[u8], start_ts: u64, commit_ts: u64) {
        self.must_prewrite_lock(k, k, start_ts);
        self.must_commit(k, start_ts, commit_ts);
    }

    /// Acquires a shared lock.
    pub(super) fn share(
        &mut self,
        k: &[u8],
        pk: &[u8],
        start_ts: u64,
        for_update_ts: u64,
    ) -> kvrpcpb::PessimisticLockResponse {
        let request = kvrpcpb::PessimisticLockRequest {
            mutations: vec![mutation(Op::SharedPessimisticLock, k, b"")],
            lock_ttl: 2000,
            ..Default::default()
        };
        self.lock_one(request, k, pk, start_ts, for_update_ts)
    }

    /// Acquires a shared lock; must succeed.
    pub(super) fn must_share(&mut self, k: &[u8], pk: &[u8], start_ts: u64, for_update_ts: u64) {
        let response = self.share(k, pk, start_ts, for_update_ts);
        assert_eq!((response.region_error, response.errors), (None, vec![]));
    }

    /// The shared locks of a key.
    pub(super) fn shared(&self, k: &[u8]) -> SharedLocks {
        match self.cluster.engine().lock(&Key::encode(k)) {
            Some(KeyLock::Shared(shared)) => shared.clone(),
            other => panic!("no shared locks: {other:?}"),
        }
    }

    /// Writes shared locks that no command would write.
    pub(super) fn set_shared(&mut self, k: &[u8], mut shared: SharedLocks) {
        shared.written = shared.listed();
        let change = Modify::PutLock(Key::encode(k), KeyLock::Shared(shared));
        self.cluster.engine.apply(change);
    }

    /// Resolves transactions in the region of the first key: start and commit versions. Commit
    /// version 0 means a rollback.
    pub(super) fn resolve_all(&mut self, fates: &[(u64, u64)]) {
        let (context, store) = self.to(b"");
        let info = |&(txn, status): &(u64, u64)| kvrpcpb::TxnInfo {
            txn,
            status,
            ..Default::default()
        };
        let request = kvrpcpb::ResolveLockRequest {
            context,
            txn_infos: fates.iter().map(info).collect(),
            ..Default::default()
        };
        let response = self.cluster.kv_resolve_lock(NOW, store, request);
        assert_eq!((response.region_error, response.error), (None, None));
    }

    /// Flushes one key of a pipelined transaction. Returns the name of the error.
    pub(super) fn flush(&mut self, start_ts: u64, generation: u64, m: Mutation) -> &'static str {
        let (context, store) = self.to(&m.key);
        let request = kvrpcpb::FlushRequest {
            context,
            primary_key: m.key.clone(),
            mutations: vec![m],
            start_ts,
            generation,
            assertion_level: AssertionLevel::Strict.into(),
            lock_ttl: 100,
            min_commit_ts: 0,
        };
        let response = self.cluster.kv_flush(NOW, store, request);
        assert_eq!(response.region_error, None);
        error_name(response.errors.first())
    }

    /// Marks a record with an overlapped rollback and a GC fence.
    pub(super) fn fence(&mut self, k: &[u8], commit_ts: u64, fence: u64) {
        let record = self.written(k, commit_ts).expect("there must be a record");
        let record = WriteRecord {
            overlapped_rollback: true,
            gc_fence: Some(fence),
            ..record
        };
        let change = Modify::PutWrite(Key::encode(k), commit_ts, record);
        self.cluster.engine.apply(change);
    }

    /// The commit version of the newest record at or below `ts`, with its start version and kind.
    pub(super) fn seek(&self, k: &[u8], ts: u64) -> Option<(u64, u64, WriteKind)> {
        let key = Key::encode(k);
        let (commit_ts, write) = self.cluster.engine().history(&key)?.seek(ts)?;
        Some((commit_ts, write.start_ts, write.kind))
    }

    /// The commit version of a transaction on a key.
    pub(super) fn commit_of(&self, k: &[u8], start_ts: u64) -> Option<u64> {
        let key = Key::encode(k);
        let history = self.cluster.engine().history(&key)?;
        let mut records = history.from(u64::MAX);
        let own = records.find(|(_, w)| w.start_ts == start_ts && w.kind != WriteKind::Rollback);
        own.map(|(commit_ts, _)| commit_ts)
    }
}
