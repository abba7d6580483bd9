//! Requests to a region with one replica. (client-go: `region_request_test.go`)

use super::*;
use crate::{ErrorKind, Timestamp};

/// Repeated stale commands back off here. (client-go: TestOnRegionError)
#[test]
fn on_region_error() {
    let sender = Sender::new("one");
    sender.stores.answer(|_| "K");
    sender.expect("put", &["1L"; 10].join(" "), "again:stale_command miss*9 x");
}

/// (client-go: TestOnSendFailByResourceGroupThrottled)
#[test]
fn on_send_fail_by_resource_group_throttled() {
    let sender = Sender::new("one");
    sender.stores.fail_with("Throttled");
    let error = sender.expect("put", "1L", "failed").cause.unwrap();
    assert!(matches!(error, Error::Throttled { .. }), "{error}");
    assert_undisturbed(&sender);
}

/// (client-go: TestOnSendFailedWithStoreRestart)
#[test]
fn on_send_failed_with_store_restart() {
    let sender = Sender::new("one");
    sender.expect("put", "1L", "ok");
    sender.stores.fail_with("C");
    let error = sender.expect("put", "1L", "again lost*1 x").cause.unwrap();
    assert!(matches!(error, Error::Transport(_)), "{error}");
    sender.restart();
    sender.expect("put", "1L", "ok");
}

/// (client-go: TestOnSendFailedWithCloseKnownStoreThenUseNewOne)
#[test]
fn on_send_failed_with_close_known_store_then_use_new_one() {
    check(
        "
        put two l2 |   | 2L    | ok
        +put       | C | 2L 1L | ok lost*1
        ",
    );
}

/// A caller cancels by dropping the future. (client-go: TestOnSendFailedWithCancelled)
#[test]
fn on_send_failed_with_cancelled() {
    let sender = Sender::new("one");
    sender.expect("put", "1L", "ok");
    sender.stores.fail_with("H");
    sender.expect("put dropped", "1L", "dropped");
    assert_undisturbed(&sender);
}

/// (client-go: TestNoReloadRegionWhenCtxCanceled, TestNoReloadRegionForGrpcWhenCtxCanceled)
#[test]
fn no_reload_region_when_ctx_canceled() {
    let sender = Sender::new("one");
    let error = sender.expect("put expired", "", "failed").cause.unwrap();
    assert_eq!(error.kind(), ErrorKind::DeadlineExceeded);
    assert_undisturbed(&sender);
    sender.expect("put dropped", "1L", "dropped");
    assert_undisturbed(&sender);
    // The status `CANCELLED`, while the caller still waits.
    sender.stores.fail_with("grpc1");
    sender.expect("put", "1L 1L", "ok rpc*1");
    assert_undisturbed(&sender);
}

/// Checks that the store has not failed, and that the region as first loaded serves a request.
#[track_caller]
fn assert_undisturbed(sender: &Sender) {
    let store = sender.world.store(1);
    assert_eq!((store.fail_epoch(), store.outage_cause()), (0, None));
    sender.expect("put", "1L", "ok");
    assert_eq!(sender.world.lookups(), 1);
}

/// (client-go: TestSendReqCtx)
#[test]
fn send_req_ctx() {
    let sender = Sender::new("one");
    let epoch = sender.world.locate_id(1).ver_id().epoch();
    for request in ["put", "put follower"] {
        let report = sender.expect(request, "1L", "ok");
        let context = &report.attempts[0].context;
        assert_eq!((context.region_id, context.region_epoch), (1, Some(epoch)));
        assert_eq!(context.peer, Some(peer(1, 1)));
    }
}

/// (client-go: TestOnMaxTimestampNotSyncedError)
#[test]
fn on_max_timestamp_not_synced_error() {
    check("write one budget5 | MaxTs,MaxTs | 1L 1L 1L | ok maxTsNotSynced*2");
}

/// (client-go: TestGetRegionByIDFromCache)
#[test]
fn get_region_by_id_from_cache() {
    let sender = Sender::new("");
    let world = &sender.world;
    let first = sender.world.locate_id(1);
    sender.stores.fail_with("Epoch");
    sender.expect("read", "1L", "again:epoch_not_match x");
    assert!(!first.is_valid(world.now()));
    assert!(world.locate_id(1).is_valid(world.now()));
    assert_eq!(world.lookups(), 2);
    let old = first.ver_id().epoch();
    let conf_ver = old.conf_ver + 1;
    for (start, version) in [("a", old.version), ("b", conf_ver + 1)] {
        let cached = world.locate_id(1);
        let newer = data(1, start, "", conf_ver, version);
        let cache = world.cache();
        let stores = &world.cluster.stores.table;
        cache.on_epoch_not_match(&cached, vec![newer], 1, stores, world.now());
        let found = world.locate_id(1).ver_id().epoch();
        assert_eq!((found.conf_ver, found.version), (conf_ver, version));
    }
    assert_eq!(world.lookups(), 2);
}

/// (client-go: TestCloseConnectionOnStoreNotMatch)
#[test]
fn close_connection_on_store_not_match() {
    let sender = Sender::new("one");
    sender.stores.fail_with("Store");
    sender.expect("read", "1L", "again:store_not_match x");
    assert_eq!(*sender.stores.closed.lock(), ["store:1"]);
}

/// A unary call reports its timeout as the status `DEADLINE_EXCEEDED`, not as the driver's own.
/// (client-go: TestKVReadTimeoutWithDisableBatchClient)
#[test]
fn kv_read_timeout_with_disable_batch_client() {
    check(
        "
        read one T10 | grpc4 | 1L | again
        +read T100   | H     | 1L | again
        ",
    );
}

/// (client-go: TestClusterIDInReq)
#[test]
fn cluster_id_in_req() {
    let report = Sender::new("one").expect("read", "1L", "ok");
    assert_eq!(report.each(|at| at.context.cluster_id), [1]);
}

/// The error stands for the sender's text: it has no failure of a store to report. (client-go:
/// TestRegionRequestSenderString)
#[test]
fn region_request_sender_string() {
    let sender = Sender::new("one");
    let region = sender.world.locate_id(1);
    sender.world.invalidate(&region);
    let report = sender.send_to(&region, "read");
    assert_eq!(report.mismatch("", "again x"), None);
    assert_eq!(report.cause, Some(Error::NoReplica { region: 1 }));
}

/// The error after the last backoff names the reason and the target. (client-go:
/// TestBackoffErrWithRPCContext)
#[test]
fn backoff_err_with_rpc_context() {
    for (error, expected) in [
        ("DiskFull", &["store 1", "region 1", "disk_full"][..]),
        ("C!", &["store 1", "store:1", "refused"]),
    ] {
        let sender = Sender::new("one");
        sender.stores.answer(move |_| error);
        let text = sender.send("put budget5").cause.unwrap().to_string();
        assert!(expected.iter().all(|part| text.contains(part)), "{text}");
    }
}

/// The error after the last backoff names the store that was contacted: the replica's, or the one
/// that forwards. (client-go: TestRPCContextString)
#[test]
fn rpc_context_string() {
    for (client, is_forwarded) in [("", false), ("fwd lost1", true)] {
        let sender = Sender::new(client);
        sender.stores.answer(|_| "C!");
        let report = sender.send("put budget5");
        let last = report.attempts.last().unwrap();
        assert_eq!((last.store, last.via.is_some()), (1, is_forwarded));
        let contacted = last.via.unwrap_or(1);
        let error = report.cause.unwrap();
        let text = error.to_string();
        assert!(text.contains(&format!("store {contacted}: ")), "{text}");
        let Error::Unavailable(error) = error else {
            panic!("{text}");
        };
        let Error::Transport(failure) = &error.last else {
            panic!("{text}");
        };
        assert_eq!((failure.region, failure.store), (Some(1), Some(contacted)));
    }
}

/// (client-go: TestRegionRequestValidateReadTS)
#[test]
fn region_request_validate_read_ts() {
    let world = World::new(1);
    let now = world.driver.block_on(world.client.current_timestamp());
    let now = now.unwrap();
    let past = Timestamp::new(now.physical_ms() - 1, 1);
    let future = Timestamp::new(now.physical_ms() + 60_000, 0);
    for (version, valid) in [
        (now, [true, true]),
        (past, [true, true]),
        (future, [false, false]),
        (Timestamp::MAX, [true, false]),
    ] {
        for (stale, valid) in [false, true].into_iter().zip(valid) {
            let snapshot = world.client.snapshot_at(version).with_stale_read(stale);
            let read = world.driver.block_on(async { snapshot.get("k").await });
            let refusal = (!valid).then_some(ErrorKind::InvalidArgument);
            let error = read.err();
            assert_eq!(error.as_ref().map(Error::kind), refusal, "{version:?}");
            let reason = if version == future {
                "is in the future"
            } else {
                "a stale read needs the version of a timestamp"
            };
            assert!(error.is_none_or(|it| it.to_string().contains(reason)));
            let sent = std::mem::take(&mut world.servers().attempts);
            assert_eq!(sent.len(), usize::from(valid));
        }
    }
    // For a next-generation cluster, client-go drops the flag before the check.
    let world = world.fresh_with(|config| config.next_gen = true);
    let latest = world.client.snapshot_at(Timestamp::MAX);
    let stale = latest.with_stale_read(true);
    let read = world.driver.block_on(async { stale.get("k").await });
    assert_eq!(read.unwrap_err().kind(), ErrorKind::InvalidArgument);
}
