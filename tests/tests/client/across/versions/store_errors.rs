//! Errors and responses of stores that differ by version, and timestamps that could stop a store.

use tikv_core::txn::buffer::FlagOp;
use tikv_core::wire::Response;
use tikv_core::{AssertionLevel, Error, KeyRange, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::cluster::pd::tso::service::TsoService;
use tikv_proto::kvrpcpb;

use super::{MINUTE, SECOND, VERSIONS};
use crate::{calm, fail, fail_once, two_phase, writing};

/// `RegionNotFound`, which is frequent right after a split, leaves open whether the prewrite was applied.
#[test]
fn a_failed_assertion_after_an_undetermined_prewrite_is_a_definite_failure() {
    for version in VERSIONS {
        calm(&[]).server_version(version).run(async |sim| {
            let options = TransactionOptions::optimistic().assertions(AssertionLevel::Strict);
            let txn = sim.client().await?.begin_with(options).await?;
            let flags = [FlagOp::SetAssertExist];
            txn.buffer().put_with_flags(b"k", b"1", &flags)?;
            fail_once(&sim, "Prewrite", Failure::RegionNotFound);
            let error = txn.commit().await.unwrap_err();
            assert!(matches!(error, Error::AssertionFailed(_)), "{error}");
            Ok(())
        });
    }
}

#[test]
fn a_repeated_commit_whose_lock_is_gone_is_a_definite_failure() {
    for version in VERSIONS {
        calm(&[]).server_version(version).run(async |sim| {
            let (client, other) = (sim.client().await?, sim.client().await?);
            let txn = writing(&client, &["k"]).await?;
            fail_once(&sim, "Commit", Failure::StaleCommand);
            fail(&sim, "Commit", Failure::Delay(2 * SECOND));
            let rolls_back = async {
                sim.sleep(SECOND).await;
                let now = other.current_timestamp().await?;
                let locks = other.locks().resolve(KeyRange::all()).started_before(now);
                locks.roll_back_open().await
            };
            let (committed, resolved) = futures_util::future::join(txn.commit(), rolls_back).await;
            assert_eq!(resolved?, 1);
            let error = committed.unwrap_err();
            assert!(error.is_retryable(), "{version}: {error}");
            assert!(error.to_string().contains("locks expired or were lost"));
            Ok(())
        });
    }
}

#[test]
fn a_timeout_of_the_snapshot_is_retried() {
    for command in ["PessimisticLock", "Prewrite", "Commit"] {
        calm(&[]).run(async |sim| {
            let options = TransactionOptions::pessimistic().async_commit(false);
            let txn = sim
                .client()
                .await?
                .begin_with(options.one_pc(false))
                .await?;
            fail_once(&sim, command, Failure::SnapshotTimeout);
            txn.put("k", "1").await?;
            txn.commit().await?;
            assert_eq!(sim.cluster().get("k").as_deref(), Some(&b"1"[..]));
            Ok(())
        });
    }
}

#[test]
fn a_lock_that_a_store_lists_twice_is_listed_once() {
    calm(&[]).run(async |sim| {
        let lock = |key: &'static str, op: kvrpcpb::Op| kvrpcpb::LockInfo {
            key: key.into(),
            primary_lock: "a".into(),
            lock_version: 7,
            lock_type: op.into(),
            ..Default::default()
        };
        let (pessimistic, put) = (kvrpcpb::Op::PessimisticLock, kvrpcpb::Op::Put);
        let locks = [
            ("a", pessimistic),
            ("a", pessimistic),
            ("b", pessimistic),
            ("b", put),
        ];
        let response = Response::ScanLock(kvrpcpb::ScanLockResponse {
            locks: locks.map(|(key, op)| lock(key, op)).to_vec(),
            ..Default::default()
        });
        fail_once(&sim, "ScanLock", Failure::Reply(Box::new(response)));
        let (mut scan, mut found) = (
            sim.client().await?.locks().scan(KeyRange::all()),
            Vec::new(),
        );
        while let Some(lock) = scan.try_next().await? {
            found.push((lock.key().to_string(), lock.is_pessimistic()));
        }
        assert_eq!(found, [("a".into(), true), ("b".into(), false)]);
        Ok(())
    });
}

#[test]
fn lock_resolution_waits_for_the_clock_of_the_default_keyspace_group() {
    calm(&[]).keyspace("shop").run(async |sim| {
        sim.with_cluster(|cluster, now_ms| {
            let pd = cluster.pd_mut();
            pd.set_tso_service(now_ms, Some(TsoService { primary: Some(0) }));
            pd.set_keyspace_group(1, 7, 2 * SECOND);
        });
        let client = sim.client().await?.with_timeout(MINUTE);
        let txn = client.begin_with(two_phase()).await?;
        txn.put("k", "1").await?;
        fail_once(&sim, "Commit", Failure::Delay(20 * SECOND));
        let reads = async {
            sim.sleep(SECOND).await;
            let read = client.snapshot().await?.get("k").await?;
            let lock = client.locks().scan(KeyRange::all()).try_next().await?;
            Ok::<_, Error>((read, lock.is_some()))
        };
        let (committed, read) = futures_util::future::join(txn.commit(), reads).await;
        assert_eq!(committed.and(read)?, (None, true));
        sim.with_cluster(|cluster, _| assert_eq!(cluster.protocol_violations(), []));
        Ok(())
    });
}
