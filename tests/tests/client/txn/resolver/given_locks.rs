//! Status checks and resolution of locks that the caller has met in requests of its own.

use std::time::Duration;

use tikv_core::wire::Command;
use tikv_core::{ErrorKind, Lock, Result, Timestamp, TransactionClient};
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb::{LockInfo, Mutation, Op, PrewriteRequest};

use crate::{Requests, calm, client_with, lock_on};

const TTL: Duration = Duration::from_secs(10);

/// Prewrites three keys of one region and abandons them. Returns the lock on the second.
async fn abandon(
    client: &TransactionClient,
    keys: [&'static str; 3],
    use_async_commit: bool,
) -> Result<LockInfo> {
    let mutation = |key: &'static str| Mutation {
        op: Op::Put.into(),
        key: key.into(),
        value: "1".into(),
        ..Default::default()
    };
    let start_ts = client.current_timestamp().await?;
    let secondaries = keys[1..].iter().filter(|_| use_async_commit);
    let request = PrewriteRequest {
        mutations: keys.map(mutation).into(),
        primary_lock: keys[0].into(),
        start_version: start_ts.as_u64(),
        lock_ttl: TTL.as_millis() as u64,
        txn_size: 3,
        use_async_commit,
        secondaries: secondaries.map(|key| (*key).into()).collect(),
        ..Default::default()
    };
    let reply = client.send(request.clone()).to_key(keys[0]).await?;
    assert_eq!(reply.message.errors, []);
    let blocked = PrewriteRequest {
        mutations: vec![mutation(keys[1])],
        start_version: client.current_timestamp().await?.as_u64(),
        ..request
    };
    let mut errors = client.send(blocked).to_key(keys[1]).await?.message.errors;
    let lock = errors.pop().and_then(|error| error.locked);
    Ok(LockInfo::clone(&lock.expect("the key is locked")))
}

/// Records the name and the flag `is_txn_file` of each status check and resolution.
fn record_flags(sim: &Sim) -> impl Fn() -> Vec<(&'static str, bool)> + use<> {
    let requests = Requests::record(sim);
    move || {
        let mut flags = requests.take_selected(|request| match &request.message {
            Command::CheckTxnStatus(it) => Some(("status", it.is_txn_file)),
            Command::ResolveLock(it) if it.keys.is_empty() => Some(("region", it.is_txn_file)),
            Command::ResolveLock(it) => Some(("keys", it.is_txn_file)),
            _ => None,
        });
        flags.dedup();
        flags
    }
}

#[test]
fn resolve_for_write_returns_the_time_until_the_first_live_lock_expires() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let first = Lock::from(abandon(&client, ["a", "b", "c"], false).await?);
        sim.sleep(TTL / 2).await;
        let second = Lock::from(abandon(&client, ["x", "y", "z"], false).await?);
        let (locks, start_ts) = (client.locks(), client.current_timestamp().await?);
        let both = [second.clone(), first.clone()];
        for removed in [&first, &second] {
            let left = locks.resolve_for_write(start_ts, both.clone()).await?;
            let left = left.expect("a transaction is alive");
            let expected = client.oracle().time_left(removed);
            assert!(
                left.abs_diff(expected) < Duration::from_millis(100),
                "{left:?} {expected:?}"
            );
            assert!(left > Duration::from_secs(2) && lock_on(&sim, "y").is_some());
            sim.sleep(left + Duration::from_millis(100)).await;
            client.current_timestamp().await?;
        }
        assert!(lock_on(&sim, "b").is_none());
        assert_eq!(locks.resolve_for_write(start_ts, both).await?, None);
        assert!(lock_on(&sim, "y").is_none());

        let future = Timestamp::new(start_ts.physical_ms() + 600_000, 0);
        let error = locks.resolve_for_write(future, [first]).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        Ok(())
    });
}

#[test]
fn a_shared_lock_is_resolved_only_through_its_holders() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let shared = Lock::from(LockInfo {
            key: "k".into(),
            lock_type: Op::SharedLock.into(),
            ..Default::default()
        });
        assert!(shared.is_shared());
        let start_ts = client.current_timestamp().await?;
        let error = client
            .locks()
            .resolve_for_write(start_ts, [shared])
            .await
            .unwrap_err();
        assert!(error.to_string().contains("shared_lock_infos"), "{error}");
        Ok(())
    });
}

/// The simulated stores have no file-based transactions, so the flag is added to an ordinary lock.
#[test]
fn the_flag_of_a_file_based_transaction_reaches_the_store() {
    for (threshold, use_async_commit, scope) in [
        (512, false, "keys"),
        (1, false, "region"),
        (512, true, "keys"),
    ] {
        calm(&[]).run(async move |sim| {
            let client = client_with(&sim, |it| it.txn.resolve_lock_lite_threshold = threshold);
            let (client, flags) = (client.await?, record_flags(&sim));
            for (is_txn_file, keys) in [(true, ["a", "b", "c"]), (false, ["x", "y", "z"])] {
                let lock = Lock::from(LockInfo {
                    is_txn_file,
                    ..abandon(&client, keys, use_async_commit).await?
                });
                assert_eq!((lock.is_txn_file(), lock.txn_size()), (is_txn_file, 3));
                sim.sleep(TTL * 2).await;
                let start_ts = client.current_timestamp().await?;
                assert_eq!(
                    client.locks().resolve_for_write(start_ts, [lock]).await?,
                    None
                );
                sim.sleep(Duration::from_secs(1)).await;
                assert_eq!(flags(), [("status", is_txn_file), (scope, is_txn_file)]);
            }
            Ok(())
        });
    }
}

#[test]
fn the_lite_threshold_decides_whether_other_locks_of_the_transaction_are_removed() {
    for (threshold, is_removed) in [(4, false), (3, true)] {
        calm(&[]).run(async move |sim| {
            let client = client_with(&sim, |it| it.txn.resolve_lock_lite_threshold = threshold);
            let client = client.await?;
            abandon(&client, ["a", "b", "c"], false).await?;
            sim.sleep(TTL * 2).await;
            let txn = client.begin().await?;
            txn.put("b", "2").await?;
            txn.commit().await?;
            assert_eq!(lock_on(&sim, "c").is_none(), is_removed);
            Ok(())
        });
    }
}
