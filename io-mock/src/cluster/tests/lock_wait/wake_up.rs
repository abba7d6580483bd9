//! Waiting for locks: wake-ups, their order, and the responses.

use bytes::Bytes;
use tikv_proto::deadlock::WaitForEntry;
use tikv_proto::kvrpcpb::prewrite_request::PessimisticAction::DoPessimisticCheck;
use tikv_proto::kvrpcpb::write_conflict::Reason;
use tikv_proto::kvrpcpb::{
    GetLockWaitInfoRequest, KeyError, LockInfo, Op, PessimisticLockKeyResultType,
    PessimisticLockRequest, PessimisticLockResponse, PessimisticLockWakeUpMode,
    PessimisticRollbackRequest,
};

use crate::cluster::error::GrpcCode;
use crate::cluster::key::Key;
use crate::cluster::lock_wait::{CommandReply, WAIT_MS_MAX, WAKE_UP_DELAY_MS, WaiterId};
use crate::cluster::tests::{NOW, TestCluster, mutation, put};
use crate::cluster::types::StoreId;
use crate::request;

/// A lock request for one key with the longest possible wait.
pub(in crate::cluster::tests) fn lock_request(key: &[u8], start_ts: u64) -> PessimisticLockRequest {
    PessimisticLockRequest {
        mutations: vec![mutation(Op::PessimisticLock, key, b"")],
        primary_lock: Bytes::copy_from_slice(key),
        start_version: start_ts,
        for_update_ts: start_ts,
        lock_ttl: 3000,
        ..Default::default()
    }
}

pub(in crate::cluster::tests) fn forced(key: &[u8], start_ts: u64) -> PessimisticLockRequest {
    PessimisticLockRequest {
        wake_up_mode: PessimisticLockWakeUpMode::WakeUpModeForceLock.into(),
        ..lock_request(key, start_ts)
    }
}

pub(in crate::cluster::tests) fn shared(key: &[u8], start_ts: u64) -> PessimisticLockRequest {
    PessimisticLockRequest {
        mutations: vec![mutation(Op::SharedPessimisticLock, key, b"")],
        ..lock_request(key, start_ts)
    }
}

impl TestCluster {
    pub(in crate::cluster::tests) fn begin(
        &mut self,
        now_ms: u64,
        request: PessimisticLockRequest,
    ) -> CommandReply<PessimisticLockResponse> {
        let (mut context, store) = self.to(&request.mutations[0].key);
        if let Some(context) = &mut context {
            let tag = format!("tag {}", request.start_version);
            context.resource_group_tag = tag.into();
        }
        let request = PessimisticLockRequest { context, ..request };
        self.cluster.begin_pessimistic_lock(now_ms, store, request)
    }

    pub(in crate::cluster::tests) fn must_wait(
        &mut self,
        now_ms: u64,
        request: PessimisticLockRequest,
    ) -> WaiterId {
        match self.begin(now_ms, request) {
            CommandReply::Waiting(waiter_id) => waiter_id,
            CommandReply::Ready(response) => panic!("must wait, but got {response:?}"),
        }
    }

    pub(in crate::cluster::tests) fn must_not_wait(
        &mut self,
        request: PessimisticLockRequest,
    ) -> PessimisticLockResponse {
        match self.begin(NOW, request) {
            CommandReply::Ready(response) => response,
            CommandReply::Waiting(_) => panic!("must be answered at once"),
        }
    }

    pub(in crate::cluster::tests) fn must_prewrite_pessimistic(
        &mut self,
        key: &[u8],
        start_ts: u64,
        for_update_ts: u64,
    ) {
        let value = put(key, b"value");
        let error =
            self.pessimistic_prewrite(value, key, start_ts, for_update_ts, DoPessimisticCheck);
        assert_eq!(error, None);
    }

    /// The finished waits and their responses.
    pub(in crate::cluster::tests) fn finished(
        &mut self,
        now_ms: u64,
    ) -> Vec<(WaiterId, PessimisticLockResponse)> {
        let finished = self.cluster.take_finished_waits(now_ms).into_iter();
        finished
            .map(|(waiter_id, answer)| (waiter_id, answer.expect("the store is up")))
            .collect()
    }

    /// The waiting transactions of a store, with the lock holders.
    pub(in crate::cluster::tests) fn lock_wait_info(
        &mut self,
        store: StoreId,
    ) -> Vec<WaitForEntry> {
        let request = GetLockWaitInfoRequest::default();
        self.cluster.get_lock_wait_info(NOW, store, request).entries
    }

    pub(in crate::cluster::tests) fn last_waiter_id(&mut self, now_ms: u64) -> Vec<WaiterId> {
        let finished = self.finished(now_ms).into_iter();
        finished.map(|(waiter_id, _)| waiter_id).collect()
    }
}

pub(in crate::cluster::tests) fn only_error(response: &PessimisticLockResponse) -> &KeyError {
    assert_eq!(response.errors.len(), 1, "{response:?}");
    &response.errors[0]
}

pub(in crate::cluster::tests) fn locked(response: &PessimisticLockResponse) -> &LockInfo {
    only_error(response).locked.as_ref().expect("locked")
}

/// The release in a conflict error: start and commit version of the holder.
pub(in crate::cluster::tests) fn release(response: &PessimisticLockResponse) -> (u64, u64) {
    let conflict = only_error(response).conflict.as_ref().expect("a conflict");
    assert_eq!(conflict.reason(), Reason::PessimisticRetry);
    (conflict.conflict_ts, conflict.conflict_commit_ts)
}

pub(in crate::cluster::tests) fn result_type(
    response: &PessimisticLockResponse,
) -> PessimisticLockKeyResultType {
    assert_eq!(response.results.len(), 1, "{response:?}");
    response.results[0].r#type()
}

#[test]
fn wakes_smallest_start_ts_first() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    let thirty = b.must_wait(NOW, lock_request(b"k", 30));
    let twenty = b.must_wait(NOW, lock_request(b"k", 20));
    let forty = b.must_wait(NOW, lock_request(b"k", 40));
    b.must_rollback(b"k", 10);
    let finished = b.finished(NOW);
    assert_eq!(finished.len(), 1);
    assert_eq!(finished[0].0, twenty);
    assert_eq!(release(&finished[0].1), (10, 0));
    // A request that arrived after the release is not woken up, nor are those behind it.
    b.must_lock(b"k", b"k", 20, 20);
    let late = b.must_wait(NOW + 1, lock_request(b"k", 35));
    assert_eq!(b.last_waiter_id(NOW + WAKE_UP_DELAY_MS - 1), []);
    let at = NOW + WAKE_UP_DELAY_MS;
    assert_eq!(b.cluster.next_timer_ms(), Some(at));
    let finished = b.finished(at);
    assert_eq!(finished.len(), 1);
    assert_eq!(finished[0].0, thirty);
    assert_eq!(release(&finished[0].1), (10, 0));
    b.must_rollback(b"k", 20);
    assert_eq!(b.last_waiter_id(NOW), [late]);
    assert_eq!(b.last_waiter_id(NOW + WAKE_UP_DELAY_MS), [forty]);
    assert_eq!(b.cluster.next_timer_ms(), None);
}

#[test]
fn later_release_restarts_the_wake_up_delay() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    let last_waiter_id: Vec<WaiterId> = [20, 30, 40]
        .map(|start_ts| b.must_wait(NOW, lock_request(b"k", start_ts)))
        .into();
    b.must_rollback(b"k", 10);
    assert_eq!(b.last_waiter_id(NOW), last_waiter_id[..1]);
    b.must_lock(b"k", b"k", 20, 20);
    // All releases of this test have the same time, so the delay starts there.
    b.must_prewrite_pessimistic(b"k", 20, 20);
    b.must_commit(b"k", 20, 50);
    let finished = b.finished(NOW);
    assert_eq!((finished.len(), finished[0].0), (1, last_waiter_id[1]));
    assert_eq!(release(&finished[0].1), (20, 50));
    let finished = b.finished(NOW + WAKE_UP_DELAY_MS);
    assert_eq!((finished.len(), finished[0].0), (1, last_waiter_id[2]));
    assert_eq!(release(&finished[0].1), (20, 50));
}

#[test]
fn lock_wait_reaches_its_timeout() {
    for (asked, waits) in [(0, WAIT_MS_MAX), (200, 200), (60_000, WAIT_MS_MAX)] {
        let mut b = TestCluster::new();
        b.must_lock(b"k", b"k", 10, 10);
        let request = PessimisticLockRequest {
            wait_timeout: asked,
            ..lock_request(b"k", 20)
        };
        let waiter_id = b.must_wait(NOW, request);
        assert_eq!(b.cluster.next_timer_ms(), Some(NOW + waits));
        assert_eq!(b.last_waiter_id(NOW + waits - 1), []);
        let finished = b.finished(NOW + waits);
        assert_eq!((finished.len(), finished[0].0), (1, waiter_id));
        assert_eq!(locked(&finished[0].1).lock_version, 10);
        assert_eq!(locked(&finished[0].1).duration_to_last_update_ms, 0);
        assert!(finished[0].1.results.is_empty());
        // There are no more waiters.
        b.must_rollback(b"k", 10);
        assert_eq!(b.last_waiter_id(NOW + 60_000), []);
    }
}

#[test]
fn no_wait_lock_returns_immediately() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    let no_wait = |request| PessimisticLockRequest {
        wait_timeout: -1,
        ..request
    };
    let response = b.must_not_wait(no_wait(lock_request(b"k", 20)));
    assert_eq!(locked(&response).lock_version, 10);
    assert!(response.results.is_empty());
    let response = b.must_not_wait(no_wait(forced(b"k", 20)));
    assert_eq!(locked(&response).lock_version, 10);
    assert_eq!(
        result_type(&response),
        PessimisticLockKeyResultType::LockResultFailed
    );
    assert_eq!(b.cluster.next_timer_ms(), None);
}

#[test]
fn force_lock_acquires_the_free_lock() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    let twenty = b.must_wait(NOW, forced(b"k", 20));
    let thirty = b.must_wait(NOW, forced(b"k", 30));
    b.must_prewrite_pessimistic(b"k", 10, 10);
    b.must_commit(b"k", 10, 25);
    let finished = b.finished(NOW);
    assert_eq!((finished.len(), finished[0].0), (1, twenty));
    // The result has the newer version.
    let result = &finished[0].1.results[0];
    assert_eq!(
        result.r#type(),
        PessimisticLockKeyResultType::LockResultLockedWithConflict
    );
    assert_eq!(result.locked_with_conflict_ts, 25);
    assert_eq!(result.value, "value");
    assert!(finished[0].1.errors.is_empty());
    b.must_pessimistic_locked(b"k", 20, 25);
    // The next one waits for the new holder. Its timeout error names that lock.
    assert_eq!(b.last_waiter_id(NOW + WAKE_UP_DELAY_MS), []);
    let finished = b.finished(NOW + WAIT_MS_MAX);
    assert_eq!((finished.len(), finished[0].0), (1, thirty));
    assert_eq!(locked(&finished[0].1).lock_version, 20);
    assert_eq!(
        locked(&finished[0].1).duration_to_last_update_ms,
        WAIT_MS_MAX
    );
    assert_eq!(
        result_type(&finished[0].1),
        PessimisticLockKeyResultType::LockResultFailed
    );
}

#[test]
fn delayed_wake_up_stops_at_a_force_lock() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    let normal = b.must_wait(NOW, lock_request(b"k", 20));
    let next = b.must_wait(NOW, lock_request(b"k", 30));
    let takes = b.must_wait(NOW, forced(b"k", 40));
    let last = b.must_wait(NOW, lock_request(b"k", 50));
    b.must_rollback(b"k", 10);
    assert_eq!(b.last_waiter_id(NOW), [normal]);
    assert_eq!(b.last_waiter_id(NOW + WAKE_UP_DELAY_MS), [next, takes]);
    b.must_pessimistic_locked(b"k", 40, 40);
    b.must_rollback(b"k", 40);
    assert_eq!(b.last_waiter_id(NOW), [last]);
}

#[test]
fn a_force_lock_waits_again_if_another_transaction_locks_the_key_first() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    let normal = b.must_wait(NOW, lock_request(b"k", 20));
    let takes = b.must_wait(NOW, forced(b"k", 30));
    b.must_rollback(b"k", 10);
    assert_eq!(b.last_waiter_id(NOW), [normal]);
    b.must_lock(b"k", b"k", 20, 20);
    // The timeout counts from the start of the wait.
    assert_eq!(b.last_waiter_id(NOW + WAKE_UP_DELAY_MS), []);
    assert_eq!(b.cluster.next_timer_ms(), Some(NOW + WAIT_MS_MAX));
    b.must_rollback(b"k", 20);
    assert_eq!(b.last_waiter_id(NOW + WAKE_UP_DELAY_MS), [takes]);
    b.must_pessimistic_locked(b"k", 30, 30);
}

#[test]
fn shared_lock_waiters_wake_up_together() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    let first = b.must_wait(NOW, shared(b"k", 20));
    let second = b.must_wait(NOW, shared(b"k", 30));
    let alone = b.must_wait(NOW, lock_request(b"k", 40));
    b.must_rollback(b"k", 10);
    assert_eq!(b.last_waiter_id(NOW), [first, second]);
    assert_eq!(b.last_waiter_id(NOW + WAKE_UP_DELAY_MS), [alone]);
}

#[test]
fn all_shared_force_locks_succeed_together() {
    let both = |start_ts| PessimisticLockRequest {
        mutations: vec![mutation(Op::SharedPessimisticLock, b"k", b"")],
        ..forced(b"k", start_ts)
    };
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    let first = b.must_wait(NOW, both(20));
    let second = b.must_wait(NOW, both(30));
    b.must_rollback(b"k", 10);
    for (waiter_id, answer) in b.cluster.take_finished_waits(NOW) {
        assert!([first, second].contains(&waiter_id));
        let answer = answer.expect("an answer");
        assert_eq!(answer.errors, []);
        let kind = PessimisticLockKeyResultType::LockResultNormal;
        assert_eq!(answer.results[0].r#type(), kind);
    }
    // The last one holds the lock, although both succeeded.
    b.must_pessimistic_locked(b"k", 30, 30);
    assert!(b.cluster.take_finished_waits(NOW + WAIT_MS_MAX).is_empty());
    // The lock stays with the holder after the rejected request.
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    b.must_wait(NOW, both(20));
    let absent = both(30);
    b.must_wait(
        NOW,
        PessimisticLockRequest {
            lock_only_if_exists: true,
            return_values: true,
            ..absent
        },
    );
    b.must_rollback(b"k", 10);
    assert_eq!(b.cluster.take_finished_waits(NOW).len(), 2);
    b.must_pessimistic_locked(b"k", 20, 20);
}

#[test]
fn two_txn_deadlock_is_detected() {
    let mut b = TestCluster::new();
    b.must_lock(b"a", b"a", 10, 10);
    b.must_lock(b"b", b"b", 20, 20);
    let waiter_id = b.must_wait(NOW, lock_request(b"b", 10));
    let response = b.must_not_wait(lock_request(b"a", 20));
    let deadlock = only_error(&response).deadlock.as_ref().expect("a deadlock");
    assert_eq!((deadlock.lock_ts, &deadlock.lock_key[..]), (10, &b"a"[..]));
    assert_eq!(deadlock.deadlock_key_hash, farmhash::fingerprint64(b"b"));
    let chain = deadlock.wait_chain.iter();
    let chain: Vec<_> = chain
        .map(|entry| {
            let tag = entry.resource_group_tag.clone();
            (entry.txn, entry.wait_for_txn, entry.key.clone(), tag)
        })
        .collect();
    let expected = [
        (10, 20, Bytes::from("b"), Bytes::from("tag 10")),
        (20, 10, Bytes::from("a"), Bytes::from("tag 20")),
    ];
    assert_eq!(chain, expected);
    // The other one waits on and acquires the lock later.
    b.must_rollback(b"b", 20);
    assert_eq!(b.last_waiter_id(NOW), [waiter_id]);
}

#[test]
fn deadlock_of_three_needs_all_waits() {
    for gives_up in [false, true] {
        let mut b = TestCluster::new();
        for (key, start_ts) in [(b"a", 10), (b"b", 20), (b"c", 30)] {
            b.must_lock(key, key, start_ts, start_ts);
        }
        let first = PessimisticLockRequest {
            wait_timeout: 100,
            ..lock_request(b"b", 10)
        };
        let first = b.must_wait(NOW, first);
        b.must_wait(NOW, lock_request(b"c", 20));
        if gives_up {
            assert_eq!(b.last_waiter_id(NOW + 100), [first]);
            b.must_wait(NOW, lock_request(b"a", 30));
            continue;
        }
        let response = b.must_not_wait(forced(b"a", 30));
        let deadlock = only_error(&response).deadlock.as_ref().expect("a deadlock");
        let chain = deadlock.wait_chain.iter();
        let chain: Vec<_> = chain.map(|one| (one.txn, one.wait_for_txn)).collect();
        assert_eq!(chain, [(10, 20), (20, 30), (30, 10)]);
        assert_eq!(
            result_type(&response),
            PessimisticLockKeyResultType::LockResultFailed
        );
    }
}

#[test]
fn first_lock_cannot_cause_a_deadlock() {
    let mut b = TestCluster::new();
    b.must_lock(b"a", b"a", 10, 10);
    b.must_lock(b"b", b"b", 20, 20);
    b.must_wait(NOW, lock_request(b"b", 10));
    let request = PessimisticLockRequest {
        is_first_lock: true,
        ..lock_request(b"a", 20)
    };
    b.must_wait(NOW, request);
}

#[test]
fn deadlock_is_detected_after_a_new_lock() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    b.must_lock(b"other", b"other", 30, 30);
    b.must_wait(NOW, lock_request(b"other", 20));
    let first = b.must_wait(NOW, forced(b"k", 20));
    let second = b.must_wait(NOW, forced(b"k", 30));
    b.must_rollback(b"k", 10);
    // The first one acquires the lock, while it waits for the second: the second may not wait for
    // it.
    let finished = b.finished(NOW);
    let last_waiter_id: Vec<WaiterId> = finished.iter().map(|(waiter_id, _)| *waiter_id).collect();
    assert_eq!(last_waiter_id, [second, first]);
    assert!(only_error(&finished[0].1).deadlock.is_some());
    assert_eq!(
        result_type(&finished[0].1),
        PessimisticLockKeyResultType::LockResultFailed
    );
    b.must_pessimistic_locked(b"k", 20, 20);
}

#[test]
fn a_restart_ends_the_waits_of_a_store() {
    let mut b = TestCluster::new();
    b.must_lock(b"a", b"a", 10, 10);
    b.must_lock(b"b", b"b", 20, 20);
    let waiter_id = b.must_wait(NOW, lock_request(b"b", 10));
    let store = b.to(b"a").1;
    b.cluster.stop_store(store);
    let finished = b.cluster.take_finished_waits(NOW);
    assert_eq!(finished.len(), 1);
    assert_eq!(finished[0].0, waiter_id);
    assert_eq!(
        finished[0].1.as_ref().map_err(|error| error.code),
        Err(GrpcCode::Unavailable)
    );
    assert_eq!(b.cluster.next_timer_ms(), None);
}

#[test]
fn lock_wait_survives_leader_change() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    let (context, _) = b.to(b"k");
    let region = context.expect("a context").region_id;
    let normal = b.must_wait(NOW, lock_request(b"k", 20));
    assert!(b.cluster.transfer_leader(NOW, region, 2));
    // The release happens on another store, so the wait ends with its timeout.
    b.must_rollback(b"k", 10);
    assert_eq!(b.last_waiter_id(NOW), []);
    let finished = b.finished(NOW + WAIT_MS_MAX);
    assert_eq!((finished.len(), finished[0].0), (1, normal));
    assert_eq!(locked(&finished[0].1).lock_version, 10);
}

#[test]
fn force_lock_checks_the_region_when_it_wakes_up() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    let (context, _) = b.to(b"k");
    let region = context.expect("a context").region_id;
    let takes = b.must_wait(NOW, forced(b"k", 20));
    b.cluster
        .split(NOW, region, &[Key::encode(b"z").encoded().clone()]);
    assert_eq!(b.last_waiter_id(NOW), []);
    b.must_rollback(b"k", 10);
    let finished = b.finished(NOW);
    assert_eq!((finished.len(), finished[0].0), (1, takes));
    let error = finished[0].1.region_error.as_ref().expect("a region error");
    assert!(error.epoch_not_match.is_some());
    assert_eq!(
        result_type(&finished[0].1),
        PessimisticLockKeyResultType::LockResultFailed
    );
    assert!(finished[0].1.errors.is_empty());
    b.must_unlocked(b"k");
}

#[test]
fn exclusive_request_waits_for_all_shared_holders() {
    let mut b = TestCluster::new();
    for start_ts in [10, 20] {
        assert!(b.must_not_wait(shared(b"k", start_ts)).errors.is_empty());
    }
    // The first exclusive request only closes the shared lock.
    assert_eq!(
        locked(&b.must_not_wait(lock_request(b"k", 30))).lock_version,
        0
    );
    let alone = b.must_wait(NOW, lock_request(b"k", 30));
    let told = b.lock_wait_info(1);
    assert_eq!((told.len(), told[0].wait_for_txn), (1, 0));
    // Each member blocks it.
    b.must_lock(b"other", b"other", 30, 30);
    for start_ts in [10, 20] {
        let response = b.must_not_wait(lock_request(b"other", start_ts));
        let deadlock = only_error(&response).deadlock.as_ref().expect("a deadlock");
        let chain = deadlock.wait_chain.iter();
        let chain: Vec<_> = chain.map(|one| (one.txn, one.wait_for_txn)).collect();
        assert_eq!(chain, [(30, start_ts), (start_ts, 30)]);
    }
    // The release of one member changes nothing, the last one wakes it up.
    b.pessimistic_rollback(b"k", 10, 10);
    assert_eq!(b.last_waiter_id(NOW + 1), []);
    b.pessimistic_rollback(b"k", 20, 20);
    let finished = b.finished(NOW + 2);
    assert_eq!((finished.len(), finished[0].0), (1, alone));
    assert_eq!(release(&finished[0].1), (20, 0));
}

#[test]
fn shared_lock_holder_can_wait_for_the_exclusive_lock() {
    let mut b = TestCluster::new();
    for start_ts in [10, 20] {
        assert!(b.must_not_wait(shared(b"k", start_ts)).errors.is_empty());
    }
    b.must_not_wait(lock_request(b"k", 10));
    b.must_wait(NOW, lock_request(b"k", 10));
    // If both wait, that is a deadlock.
    let response = b.must_not_wait(lock_request(b"k", 20));
    assert!(only_error(&response).deadlock.is_some());
}

#[test]
fn timeout_comes_before_a_later_release() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    let (context, store) = b.to(b"k");
    let request = PessimisticLockRequest {
        context: context.clone(),
        wait_timeout: 100,
        ..lock_request(b"k", 20)
    };
    let begun = request::start_store_request(&mut b.cluster, NOW, store, request.into());
    let Ok(CommandReply::Waiting(waiter_id)) = begun else {
        panic!("must wait, but got {begun:?}")
    };
    // The timeout was before the release, although nothing has handled it then.
    let release = PessimisticRollbackRequest {
        context,
        keys: vec!["k".into()],
        start_version: 10,
        for_update_ts: 10,
    };
    let released = request::handle_store_request(&mut b.cluster, NOW + 101, store, release.into());
    assert!(released.is_ok());
    let finished = b.finished(NOW + 101);
    assert_eq!((finished.len(), finished[0].0), (1, waiter_id));
    assert_eq!(locked(&finished[0].1).lock_version, 10);
}

#[test]
fn lock_wait_info_lists_all_waiters() {
    let mut b = TestCluster::new();
    b.must_lock(b"k", b"k", 10, 10);
    b.must_wait(NOW, lock_request(b"k", 20));
    let told = b.lock_wait_info(1);
    assert_eq!(told.len(), 1);
    assert_eq!((told[0].txn, told[0].wait_for_txn), (20, 10));
    assert_eq!(told[0].key, "k");
    assert_eq!(told[0].key_hash, farmhash::fingerprint64(b"k"));
    assert_eq!(told[0].resource_group_tag, "tag 20");
    assert_eq!(b.lock_wait_info(2), []);
    b.must_rollback(b"k", 10);
    assert_eq!(b.lock_wait_info(1), []);
}
