//! The order of waiters, what wakes them up, and their responses.

use tikv_proto::kvrpcpb::prewrite_request::PessimisticAction::DoPessimisticCheck;
use tikv_proto::kvrpcpb::{
    CheckTxnStatusRequest, PessimisticLockKeyResult, PessimisticLockKeyResultType,
    PessimisticLockRequest, PessimisticLockResponse, PessimisticRollbackRequest, PrewriteRequest,
    ResolveLockRequest, TxnInfo,
};

use super::wake_up::{forced, lock_request, locked, only_error, release, result_type, shared};
use crate::cluster::Config;
use crate::cluster::lock_wait::{WAIT_MS_MAX, WAKE_UP_DELAY_MS, WaiterId};
use crate::cluster::tests::{NOW, TestCluster, put, ts};

/// The result of a force-lock request.
#[derive(Debug, PartialEq)]
enum Got {
    /// The lock.
    Empty,
    /// The lock and the requested value.
    Value(Option<&'static str>),
    /// The lock, and whether the key has a value.
    Existence(bool),
    /// The lock, and the commit version of a newer version.
    Conflict(u64, Option<&'static str>),
}

/// The expected result of a force-lock request with these options.
fn must_get(request: &PessimisticLockRequest, response: &PessimisticLockResponse, expected: Got) {
    assert_eq!(
        (&response.region_error, &response.errors[..]),
        (&None, &[][..])
    );
    let mut result = PessimisticLockKeyResult::default();
    let (value, existence) = match expected {
        Got::Empty => (None, false),
        Got::Value(value) => (value, value.is_some()),
        Got::Existence(existence) => (None, existence),
        Got::Conflict(conflict_ts, value) => {
            let conflict = PessimisticLockKeyResultType::LockResultLockedWithConflict;
            result.r#type = conflict.into();
            result.locked_with_conflict_ts = conflict_ts;
            (value, value.is_some())
        }
    };
    result.value = value.unwrap_or_default().into();
    result.existence = existence;
    assert_eq!(response.results, [result], "{request:?}");
}

impl TestCluster {
    /// Checks that this request has finished waiting, and no other.
    fn must_wake(&mut self, now_ms: u64, waiter_id: WaiterId) -> PessimisticLockResponse {
        let mut finished = self.finished(now_ms);
        assert_eq!(finished.len(), 1, "{finished:?}");
        let (other, response) = finished.remove(0);
        assert_eq!(other, waiter_id);
        response
    }
}

#[test]
fn test_simple_push_pop() {
    let mut b = TestCluster::new();
    for (key, start_ts) in [(b"k1", 10), (b"k2", 11)] {
        b.must_lock(key, key, 5, 5);
        b.must_wait(NOW, lock_request(key, start_ts));
    }
    assert_eq!(b.lock_wait_info(1).len(), 2);
    for (key, left) in [(b"k1", 1), (b"k2", 0)] {
        b.must_rollback(key, 5);
        assert_eq!(b.last_waiter_id(NOW).len(), 1);
        // At the next release there is no waiter.
        b.must_lock(key, key, 6, 6);
        b.must_rollback(key, 6);
        assert_eq!(b.last_waiter_id(NOW + WAKE_UP_DELAY_MS), []);
        assert_eq!(b.lock_wait_info(1).len(), left);
    }
    assert_eq!(b.cluster.next_timer_ms(), None);
}

#[test]
fn test_popping_priority() {
    let mut b = TestCluster::new();
    b.must_lock(b"k1", b"k1", 5, 5);
    // A request may be repeated.
    let last_waiter_id =
        [10, 20, 12, 13, 12].map(|start_ts| b.must_wait(NOW, lock_request(b"k1", start_ts)));
    for (holder, next) in [(5, 0), (6, 2), (7, 4), (8, 3), (9, 1)] {
        if holder > 5 {
            b.must_lock(b"k1", b"k1", holder, holder);
        }
        b.must_rollback(b"k1", holder);
        let response = b.must_wake(NOW, last_waiter_id[next]);
        assert_eq!(release(&response), (holder, 0));
    }
    assert_eq!(b.cluster.next_timer_ms(), None);
}

#[test]
fn test_removing_by_token() {
    let mut b = TestCluster::new();
    b.must_lock(b"k1", b"k1", 5, 5);
    let wait = |b: &mut TestCluster, start_ts, wait_timeout| {
        let request = lock_request(b"k1", start_ts);
        let request = PessimisticLockRequest {
            wait_timeout,
            ..request
        };
        b.must_wait(NOW, request)
    };
    let waits = [(10, 0), (11, 100), (12, 0), (13, 200), (14, 0)];
    let last_waiter_id = waits.map(|(start_ts, wait_timeout)| wait(&mut b, start_ts, wait_timeout));
    assert_eq!(b.last_waiter_id(NOW + 150), [last_waiter_id[1]]);
    assert_eq!(b.last_waiter_id(NOW + 250), [last_waiter_id[3]]);
    assert_eq!(b.lock_wait_info(1).len(), 3);
    for (holder, next) in [(5, 0), (6, 2), (7, 4)] {
        if holder > 5 {
            b.must_lock(b"k1", b"k1", holder, holder);
        }
        b.must_rollback(b"k1", holder);
        assert_eq!(b.last_waiter_id(NOW), [last_waiter_id[next]]);
    }
    assert_eq!(b.cluster.next_timer_ms(), None);
}

#[test]
fn test_pop_shared_group() {
    let mut b = TestCluster::new();
    b.must_lock(b"k1", b"k1", 5, 5);
    let group = [10, 11, 12].map(|start_ts| b.must_wait(NOW, shared(b"k1", start_ts)));
    let alone = b.must_wait(NOW, lock_request(b"k1", 20));
    b.must_rollback(b"k1", 5);
    let finished = b.finished(NOW);
    let last_waiter_id: Vec<_> = finished.iter().map(|(waiter_id, _)| *waiter_id).collect();
    assert_eq!(last_waiter_id, group);
    assert!(
        finished
            .iter()
            .all(|(_, response)| release(response) == (5, 0))
    );
    b.must_lock(b"k1", b"k1", 7, 7);
    b.must_rollback(b"k1", 7);
    assert_eq!(release(&b.must_wake(NOW, alone)), (7, 0));
    assert_eq!(b.cluster.next_timer_ms(), None);
}

#[test]
fn test_waiter_manager_timeout() {
    for (asked, waits) in [(1000, WAIT_MS_MAX), (100, 100), (3000, WAIT_MS_MAX)] {
        let mut b = TestCluster::new();
        b.must_lock(b"k", b"k", 20, 20);
        let request = PessimisticLockRequest {
            wait_timeout: asked,
            ..lock_request(b"k", 10)
        };
        let waiter_id = b.must_wait(NOW, request);
        assert_eq!(b.last_waiter_id(NOW + waits - 1), []);
        let response = b.must_wake(NOW + waits, waiter_id);
        assert_eq!(locked(&response).lock_version, 20);
    }
}

#[test]
fn test_waiter_on_timeout() {
    let mut b = TestCluster::new();
    for key in [b"k1", b"k2"] {
        b.must_lock(key, key, 5, 5);
    }
    let times_out = b.must_wait(NOW, lock_request(b"k1", 10));
    let finished = b.must_wait(NOW, lock_request(b"k2", 20));
    b.must_rollback(b"k2", 5);
    assert_eq!(release(&b.must_wake(NOW, finished)), (5, 0));
    // Only a request that has not been woken up reaches its timeout.
    let response = b.must_wake(NOW + WAIT_MS_MAX, times_out);
    assert_eq!(locked(&response).lock_version, 5);
}

#[test]
fn test_duration_to_last_update() {
    let mut b = TestCluster::new();
    for key in [b"k1", b"k2"] {
        b.must_lock(key, key, 5, 5);
    }
    let takes = b.must_wait(NOW, forced(b"k1", 20));
    let changed = b.must_wait(NOW, forced(b"k1", 30));
    let unchanged = b.must_wait(NOW, forced(b"k2", 40));
    let (context, store) = b.to(b"k1");
    let request = PessimisticRollbackRequest {
        context,
        start_version: 5,
        for_update_ts: 5,
        keys: vec!["k1".into()],
    };
    b.cluster.kv_pessimistic_rollback(NOW + 300, store, request);
    assert!(b.must_wake(NOW + 300, takes).errors.is_empty());
    let finished = b.finished(NOW + WAIT_MS_MAX);
    let told = finished.iter().map(|(waiter_id, response)| {
        let lock = locked(response);
        (
            *waiter_id,
            lock.lock_version,
            lock.duration_to_last_update_ms,
        )
    });
    let told: Vec<_> = told.collect();
    assert_eq!(told, [(changed, 20, WAIT_MS_MAX - 300), (unchanged, 5, 0)]);
}

#[test]
fn test_wake_up() {
    // ResolveLock of a whole region ignores in-memory locks.
    let mut b = TestCluster::with(Config {
        in_memory_pessimistic_locks: false,
        ..Config::default()
    });
    let keys: [&[u8]; 3] = [b"a", b"b", b"c"];
    let block = |b: &mut TestCluster, keys: &[&'static [u8]], start_ts| {
        let waits = keys.iter();
        waits
            .map(|key| b.must_wait(NOW, lock_request(key, start_ts)))
            .collect::<Vec<_>>()
    };
    let must_wake = |b: &mut TestCluster, last_waiter_id: Vec<WaiterId>, by: (u64, u64)| {
        let finished = b.finished(NOW);
        let who: Vec<_> = finished.iter().map(|(waiter_id, _)| *waiter_id).collect();
        assert_eq!(who, last_waiter_id);
        for (_, response) in &finished {
            assert_eq!(release(response), by);
        }
    };
    let prewrite = |b: &mut TestCluster, keys: &[&[u8]], start_ts| {
        keys.iter()
            .for_each(|key| b.must_prewrite_put(key, b"v", b"a", start_ts));
    };
    let lock = |b: &mut TestCluster, keys: &[&[u8]], start_ts| {
        keys.iter()
            .for_each(|key| b.must_lock(key, b"a", start_ts, start_ts));
    };

    prewrite(&mut b, &keys, 10);
    let blocked = block(&mut b, &keys, 15);
    keys.iter().for_each(|key| b.must_commit(key, 10, 20));
    must_wake(&mut b, blocked, (10, 20));

    for (start_ts, pessimistic) in [(30, false), (31, true)] {
        let take = if pessimistic { lock } else { prewrite };
        take(&mut b, &keys[..1], start_ts);
        let blocked = block(&mut b, &keys[..1], 35);
        b.must_cleanup(b"a", start_ts, 0);
        must_wake(&mut b, blocked, (start_ts, 0));
    }

    for (start_ts, pessimistic) in [(40, false), (41, true)] {
        let take = if pessimistic { lock } else { prewrite };
        take(&mut b, &keys, start_ts);
        let blocked = block(&mut b, &keys, 45);
        keys.iter().for_each(|key| b.must_rollback(key, start_ts));
        must_wake(&mut b, blocked, (start_ts, 0));
    }

    lock(&mut b, &keys, 50);
    let blocked = block(&mut b, &keys, 55);
    keys.iter()
        .for_each(|key| b.pessimistic_rollback(key, 50, 50));
    must_wake(&mut b, blocked, (50, 0));

    let resolve = |b: &mut TestCluster, request: ResolveLockRequest| {
        let (context, store) = b.to(b"a");
        let request = ResolveLockRequest { context, ..request };
        let response = b.cluster.kv_resolve_lock(NOW, store, request);
        assert_eq!((response.region_error, response.error), (None, None));
    };
    for (start_version, commit_version) in [(60, 0), (61, 62)] {
        prewrite(&mut b, &keys, start_version);
        let blocked = block(&mut b, &keys, 65);
        let request = ResolveLockRequest {
            start_version,
            commit_version,
            keys: keys.iter().map(|key| (*key).into()).collect(),
            ..Default::default()
        };
        resolve(&mut b, request);
        must_wake(&mut b, blocked, (start_version, commit_version));
    }

    lock(&mut b, &keys, 70);
    let committed: [&[u8]; 3] = [b"d", b"e", b"f"];
    prewrite(&mut b, &committed, 75);
    let rolled_back = block(&mut b, &keys, 76);
    let committed = block(&mut b, &committed, 76);
    let txn_infos = [(70, 0), (75, 76)].map(|(txn, status)| TxnInfo {
        txn,
        status,
        ..Default::default()
    });
    let request = ResolveLockRequest {
        txn_infos: txn_infos.into(),
        ..Default::default()
    };
    resolve(&mut b, request);
    let finished = b.finished(NOW);
    for (waiter_id, response) in &finished {
        let by = release(response);
        assert_eq!(rolled_back.contains(waiter_id), by == (70, 0));
        assert_eq!(committed.contains(waiter_id), by == (75, 76));
    }
    assert_eq!(finished.len(), 6);

    let start_ts = ts(100, 0);
    let (context, store) = b.to(b"k");
    let response = b.prewrite(PrewriteRequest {
        mutations: vec![put(b"k", b"v")],
        primary_lock: "k".into(),
        start_version: start_ts,
        lock_ttl: 100,
        ..Default::default()
    });
    assert!(response.errors.is_empty());
    let blocked = block(&mut b, &[b"k"], 105);
    for (now, expired) in [(150, false), (201, true)] {
        let request = CheckTxnStatusRequest {
            context: context.clone(),
            primary_key: "k".into(),
            lock_ts: start_ts,
            caller_start_ts: ts(110, 0),
            current_ts: ts(now, 0),
            ..Default::default()
        };
        let response = b.cluster.kv_check_txn_status(NOW, store, request);
        assert_eq!((response.region_error, response.error), (None, None));
        let expected = if expired { blocked.clone() } else { Vec::new() };
        must_wake(&mut b, expected, (start_ts, 0));
    }
}

/// What TiKV's test does not cover.
#[test]
fn one_phase_commits_and_checks_of_secondary_locks_wake_waiters() {
    let mut b = TestCluster::new();
    // A 1PC commit removes the pessimistic lock.
    b.must_lock(b"k", b"k", 10, 10);
    let waiter_id = b.must_wait(NOW, lock_request(b"k", 20));
    b.heart_beat(b"k", 10, 60_000);
    assert_eq!(b.last_waiter_id(NOW), []);
    let response = b.prewrite(PrewriteRequest {
        mutations: vec![put(b"k", b"v")],
        primary_lock: "k".into(),
        start_version: 10,
        for_update_ts: 10,
        pessimistic_actions: vec![DoPessimisticCheck.into()],
        try_one_pc: true,
        ..Default::default()
    });
    assert_eq!(response.one_pc_commit_ts, 11);
    assert_eq!(release(&b.must_wake(NOW, waiter_id)), (10, 11));
    // CheckSecondaryLocks rolls back a pessimistic lock.
    b.must_lock(b"k", b"k", 30, 30);
    let waiter_id = b.must_wait(NOW, lock_request(b"k", 40));
    assert_eq!(b.check_secondary(b"k", 30), (0, false));
    assert_eq!(release(&b.must_wake(NOW, waiter_id)), (30, 0));
    // A prewrite replaces the pessimistic lock without a release.
    b.must_lock(b"k", b"k", 50, 50);
    let waiter_id = b.must_wait(NOW, lock_request(b"k", 60));
    b.must_prewrite_pessimistic(b"k", 50, 50);
    assert_eq!(b.last_waiter_id(NOW), []);
    let response = b.must_wake(NOW + WAIT_MS_MAX, waiter_id);
    assert_eq!(locked(&response).lock_version, 50);
    assert_eq!(locked(&response).duration_to_last_update_ms, 0);
}

#[test]
fn test_acquire_pessimistic_lock_resumed() {
    // Each request waits for its own lock and continues after the release.
    let resume = |b: &mut TestCluster, requests: &[PessimisticLockRequest]| {
        let mut answers = Vec::new();
        for request in requests {
            let key = &request.mutations[0].key;
            b.must_lock(key, key, 5, 50);
            let waiter_id = b.must_wait(NOW, request.clone());
            b.pessimistic_rollback(key, 5, 50);
            answers.push(b.must_wake(NOW, waiter_id));
        }
        answers
    };
    let late = |key, start_ts, for_update_ts| PessimisticLockRequest {
        for_update_ts,
        ..forced(key, start_ts)
    };
    let mut b = TestCluster::new();
    let requests = [
        late(b"k1", 20, 25),
        late(b"k2", 20, 25),
        late(b"k3", 21, 26),
    ];
    for (request, answer) in requests.iter().zip(resume(&mut b, &requests)) {
        must_get(request, &answer, Got::Empty);
        let (key, start_ts) = (&request.mutations[0].key, request.start_version);
        b.must_pessimistic_locked(key, start_ts, request.for_update_ts);
        b.pessimistic_rollback(key, start_ts, request.for_update_ts);
    }
    b.must_prewrite_put(b"k1", b"v1", b"k1", 30);
    b.must_commit(b"k1", 30, 35);
    b.must_prewrite_put(b"k3", b"v3", b"k3", 28);
    b.must_commit(b"k3", 28, 29);
    let requests = [
        forced(b"k1", 31),
        PessimisticLockRequest {
            return_values: true,
            ..forced(b"k3", 33)
        },
        PessimisticLockRequest {
            check_existence: true,
            ..forced(b"k4", 34)
        },
        forced(b"k5", 35),
    ];
    let answers = resume(&mut b, &requests);
    let expected = [
        Got::Conflict(35, Some("v1")),
        Got::Value(Some("v3")),
        Got::Existence(false),
        Got::Empty,
    ];
    for ((request, answer), expected) in requests.iter().zip(&answers).zip(expected) {
        must_get(request, answer, expected);
    }
    b.must_pessimistic_locked(b"k1", 31, 35);
    b.must_pessimistic_locked(b"k3", 33, 33);
    b.must_pessimistic_locked(b"k4", 34, 34);
    b.must_pessimistic_locked(b"k5", 35, 35);

    // Another transaction has the lock when the request continues: it waits again.
    b.must_lock(b"k2", b"k2", 5, 5);
    let normal = b.must_wait(NOW, lock_request(b"k2", 30));
    let waits = b.must_wait(NOW, forced(b"k2", 32));
    b.pessimistic_rollback(b"k2", 5, 5);
    b.must_wake(NOW, normal);
    b.must_prewrite_put(b"k2", b"v2", b"k2", 30);
    assert_eq!(b.last_waiter_id(NOW + WAKE_UP_DELAY_MS), []);
    b.must_locked(b"k2", 30);
    b.must_rollback(b"k2", 30);
    let answer = b.must_wake(NOW + WAKE_UP_DELAY_MS, waits);
    must_get(&forced(b"k2", 32), &answer, Got::Empty);
}

#[test]
fn test_pessimistic_lock_resumable() {
    for in_memory_pessimistic_locks in [false, true] {
        for (return_values, check_existence) in
            [(false, false), (false, true), (true, false), (true, true)]
        {
            let mut b = TestCluster::with(Config {
                in_memory_pessimistic_locks,
                ..Config::default()
            });
            resumable(&mut b, return_values, check_existence);
        }
        let mut b = TestCluster::with(Config {
            in_memory_pessimistic_locks,
            ..Config::default()
        });
        b.must_lock(b"k21", b"k21", 10, 10);
        let [twenty, fifty, thirty, forty] =
            [20, 50, 30, 40].map(|start_ts| b.must_wait(NOW, forced(b"k21", start_ts)));
        for (holder, next) in [(10, twenty), (20, thirty), (30, forty), (40, fifty)] {
            b.pessimistic_rollback(b"k21", holder, holder);
            let answer = b.must_wake(NOW, next);
            must_get(&forced(b"k21", holder + 10), &answer, Got::Empty);
            assert_eq!(b.last_waiter_id(NOW + WAKE_UP_DELAY_MS), []);
        }
    }
}

fn resumable(b: &mut TestCluster, return_values: bool, check_existence: bool) {
    let asked = |value: Option<&'static str>| {
        if return_values {
            Got::Value(value)
        } else if check_existence {
            Got::Existence(value.is_some())
        } else {
            Got::Empty
        }
    };
    let request = |key: &'static [u8]| PessimisticLockRequest {
        return_values,
        check_existence,
        ..forced(key, 25)
    };
    b.must_prewrite_put(b"k1", b"v1", b"k1", 10);
    b.must_commit(b"k1", 10, 20);
    b.must_prewrite_put(b"k2", b"v2", b"k2", 30);
    b.must_commit(b"k2", 30, 40);
    b.must_lock(b"k3", b"k3", 20, 20);
    for (key, value, start_ts) in [(b"k4", b"v4", 30), (b"k5", b"v5", 30), (b"k6", b"v6", 10)] {
        b.must_prewrite_put(key, value, key, start_ts);
    }

    let granted = b.must_not_wait(request(b"k1"));
    must_get(&request(b"k1"), &granted, asked(Some("v1")));
    let granted = b.must_not_wait(request(b"k2"));
    must_get(&request(b"k2"), &granted, Got::Conflict(40, Some("v2")));
    let refused = b.must_not_wait(PessimisticLockRequest {
        wait_timeout: -1,
        ..request(b"k3")
    });
    assert!(only_error(&refused).locked.is_some());
    let failed = PessimisticLockKeyResultType::LockResultFailed;
    assert_eq!(result_type(&refused), failed);

    let [k3, k4, k5, k6] = [b"k3", b"k4", b"k5", b"k6"].map(|key| b.must_wait(NOW, request(key)));
    b.pessimistic_rollback(b"k3", 20, 20);
    must_get(&request(b"k3"), &b.must_wake(NOW, k3), asked(None));
    b.must_commit(b"k4", 30, 40);
    let four = b.must_wake(NOW, k4);
    must_get(&request(b"k4"), &four, Got::Conflict(40, Some("v4")));
    b.must_rollback(b"k5", 30);
    let five = b.must_wake(NOW, k5);
    must_get(&request(b"k5"), &five, Got::Conflict(30, None));
    b.must_commit(b"k6", 10, 20);
    must_get(&request(b"k6"), &b.must_wake(NOW, k6), asked(Some("v6")));

    for (key, for_update_ts, got) in [
        (b"k1", 25, asked(Some("v1"))),
        (b"k2", 40, Got::Conflict(40, Some("v2"))),
        (b"k3", 25, asked(None)),
        (b"k4", 40, Got::Conflict(40, Some("v4"))),
        (b"k5", 30, Got::Conflict(30, None)),
        (b"k6", 25, asked(Some("v6"))),
    ] {
        b.must_pessimistic_locked(key, 25, for_update_ts);
        // A repeated request gets the same response.
        let again = b.must_not_wait(request(key));
        must_get(&request(key), &again, got);
    }
}

#[test]
fn test_get_lock_wait_info_api() {
    let mut b = TestCluster::new();
    b.must_lock(b"a", b"a", 20, 20);
    b.must_wait(NOW, lock_request(b"a", 30));
    let entries = b.lock_wait_info(1);
    assert_eq!(entries.len(), 1);
    assert_eq!((entries[0].txn, entries[0].wait_for_txn), (30, 20));
    assert_eq!(entries[0].key, "a");
    assert_eq!(entries[0].resource_group_tag, "tag 30");
}
