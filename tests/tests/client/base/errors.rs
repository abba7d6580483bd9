//! Errors that are rare in other tests, and their texts.

use std::time::Duration;

use tikv_core::error::{BackoffKind, ConflictReason};
use tikv_core::txn::buffer::FlagOp;
use tikv_core::wire::Response;
use tikv_core::{Error, ErrorKind, Isolation, ProtocolConfig, RawClient, Timestamp};
use tikv_mock::Failure;
use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::cluster::region::errors::{entry_too_large, region_not_found};
use tikv_mock::sim::Sim;
use tikv_proto::{errorpb, kvrpcpb};

use crate::{WAY, calm, client_with, fail_once, writing};

/// The text of a write conflict with this reason.
fn conflict(error: Error, reason: ConflictReason) -> String {
    let text = error.to_string();
    let Error::WriteConflict(conflict) = error else {
        panic!("{error}");
    };
    assert_eq!(conflict.reason, reason, "{text}");
    text
}

/// Has all further requests of this name fail.
fn refuse(sim: &Sim, command: &'static str, error: errorpb::Error) {
    sim.with_cluster(|cluster, _| {
        cluster.inject_region_error(InjectedError {
            command: Some(command),
            times: u32::MAX,
            ..InjectedError::once(error)
        });
    });
}

#[test]
fn a_conflict_at_the_commit_names_both_transactions() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let optimistic = writing(&client, &["k"]).await?;
        let lazy = client.begin_pessimistic().await?;
        lazy.put("primary", "1").await?;
        let check = [FlagOp::SetNeedConstraintCheckInPrewrite];
        lazy.buffer().put_with_flags(b"k", b"1", &check)?;
        let other = writing(&client, &["k"]).await?;
        let by = other.start_timestamp();
        let at = other.commit().await?.commit_ts.expect("it has written");
        for (txn, reason) in [
            (optimistic, ConflictReason::Optimistic),
            (lazy, ConflictReason::LazyUniquenessCheck),
        ] {
            let start_ts = txn.start_timestamp();
            let text = conflict(txn.commit().await.unwrap_err(), reason);
            let expected = format!(
                "write conflict on key k: transaction {by} wrote it at {at}, after this one started at \
                 {start_ts}; retry in a new transaction"
            );
            assert_eq!(text, expected);
        }
        Ok(())
    });
}

#[test]
fn a_conflict_of_a_lock_or_a_read_names_the_timestamp_that_is_too_old() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        let before = client.current_timestamp().await?;
        let committed = writing(&client, &["k"]).await?.commit().await?;
        let at = committed.commit_ts.expect("it has written");

        let locked = txn.lock_keys(["k"]).for_update_ts(before).await;
        let text = conflict(locked.unwrap_err(), ConflictReason::PessimisticRetry);
        let expected = format!(
            "write conflict on key k: it was written at {at}, after the for_update_ts of the lock request; \
             lock the key again with a newer for_update_ts, or retry in a new transaction"
        );
        assert_eq!(text, expected);

        let snapshot = client.snapshot_at(before);
        let snapshot = snapshot.with_isolation(Isolation::ReadCommittedCheck);
        let read = snapshot.get("k").await;
        let text = conflict(read.unwrap_err(), ConflictReason::ReadCommittedCheck);
        let expected = format!(
            "write conflict on key k: it is locked, or was written after the read timestamp {before}; read at a newer timestamp"
        );
        assert_eq!(text, expected);
        Ok(())
    });
}

/// For a newer version, TiKV names the key as it is stored.
#[test]
fn a_conflict_of_a_read_names_the_callers_key() {
    for run in [calm(&[]), calm(&[]).keyspace("shop")] {
        run.run(async |sim| {
            let client = sim.client().await?;
            let snapshot = client.snapshot().await?;
            let snapshot = snapshot.with_isolation(Isolation::ReadCommittedCheck);
            for key in ["k", "four", "eight ..", "a longer key"] {
                writing(&client, &[key]).await?.commit().await?;
                let scanned = snapshot.scan(key..=key).try_next().await.map(drop);
                for read in [snapshot.get(key).await.map(drop), scanned] {
                    let text = conflict(read.unwrap_err(), ConflictReason::ReadCommittedCheck);
                    assert!(text.contains(&format!(" key {key}: ")), "{text}");
                }
            }
            Ok(())
        });
    }
}

#[test]
fn a_conflict_without_a_reason_is_a_conflict() {
    calm(&[]).run(async |sim| {
        let txn = writing(&sim.client().await?, &["k"]).await?;
        let error = kvrpcpb::KeyError {
            conflict: Some(kvrpcpb::WriteConflict {
                key: "k".into(),
                start_ts: 5,
                conflict_commit_ts: 7,
                ..Default::default()
            }),
            ..Default::default()
        };
        let response = Response::Prewrite(kvrpcpb::PrewriteResponse {
            errors: vec![error],
            ..Default::default()
        });
        fail_once(&sim, "Prewrite", Failure::Reply(Box::new(response)));
        let text = conflict(txn.commit().await.unwrap_err(), ConflictReason::Unknown);
        let expected = "write conflict on key k: it was written at 7, after this transaction started at 5; \
                        retry in a new transaction";
        assert_eq!(text, expected);
        Ok(())
    });
}

#[test]
fn a_commit_whose_lock_has_expired_names_the_expiry() {
    calm(&[]).run(async |sim| {
        let (client, other) = (sim.client().await?, sim.client().await?);
        let txn = writing(&client, &["k"]).await?;
        let rollback = kvrpcpb::BatchRollbackRequest {
            start_version: txn.start_timestamp().into(),
            keys: vec!["k".into()],
            ..Default::default()
        };
        fail_once(&sim, "Commit", Failure::Delay(Duration::from_secs(1)));
        let commit = sim.spawn(txn.commit());
        crate::until_locked(&sim, "k").await;
        other.send(rollback).to_key("k").await?;
        assert_eq!(
            commit.await.unwrap_err().to_string(),
            "transaction aborted, retry in a new one: its locks expired or were lost (TxnLockNotFound)"
        );
        Ok(())
    });
}

#[test]
fn an_oversized_write_names_the_limit_of_tikv() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |config| config.requests.max_key_bytes = 20_000).await?;
        let txn = writing(&client, &[&"k".repeat(10_000)]).await?;
        let text = txn.commit().await.unwrap_err().to_string();
        let start =
            "TiKV rejected the request: a key exceeds TiKV's storage.max-key-size (KeyTooLarge, size: ";
        assert!(text.starts_with(start), "{text}");
        assert!(text.contains(", limit: 8192); use a shorter key"), "{text}");

        refuse(&sim, "RawPut", entry_too_large(1, 9 << 20));
        let error = sim.raw_client().await?.put("k", "v").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TooLarge, "{error}");
        let text = error.to_string();
        assert!(text.contains("raftstore.raft-entry-max-size"), "{text}");
        Ok(())
    });
}

#[test]
fn a_call_that_exhausts_its_retries_names_the_reason_and_the_last_causes() {
    let error = |set: fn(&mut errorpb::Error)| {
        let mut error = errorpb::Error::default();
        set(&mut error);
        error
    };
    for (error, reason, heading, cause) in [
        (
            region_not_found(1),
            BackoffKind::RegionMiss,
            "region is unavailable",
            "region_not_found",
        ),
        (
            error(|it| it.server_is_busy = Some(Default::default())),
            BackoffKind::TikvServerBusy,
            "TiKV server is busy",
            "server_is_busy",
        ),
        (
            error(|it| it.disk_full = Some(Default::default())),
            BackoffKind::TikvDiskFull,
            "TiKV disk is full",
            "disk_full",
        ),
        (
            error(|it| it.max_timestamp_not_synced = Some(Default::default())),
            BackoffKind::MaxTsNotSynced,
            "region is unavailable (its new leader has no timestamp from PD yet)",
            "max_timestamp_not_synced",
        ),
        (
            error(|it| it.region_not_initialized = Some(Default::default())),
            BackoffKind::RegionNotInitialized,
            "region is unavailable (a replica has no data yet)",
            "region_not_initialized",
        ),
        (
            error(|it| it.is_witness = Some(Default::default())),
            BackoffKind::IsWitness,
            "region is unavailable (a witness replica has no data)",
            "is_witness",
        ),
    ] {
        calm(&[]).run(async move |sim| {
            refuse(&sim, "RawPut", error.clone());
            let error = sim.raw_client().await?.put("k", "v").await.unwrap_err();
            let (Error::Unavailable(gave_up), text) = (&error, error.to_string()) else {
                panic!("{error}");
            };
            assert_eq!(gave_up.reason, reason, "{text}");
            let start = format!("{heading}: gave up after {} attempts", gave_up.attempts);
            assert!(text.starts_with(&start) && text.contains(cause), "{text}");
            assert_eq!(gave_up.recent.len(), 3);
            for line in &gave_up.recent {
                assert!(line.starts_with("at ") && line.contains(cause), "{line}");
            }
            Ok(())
        });
    }
}

#[test]
fn a_call_that_exhausts_its_retries_at_pd_names_pd() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let _outage = sim.cluster().stop_pd();
        let error = client.current_timestamp().await.unwrap_err();
        let text = error.to_string();
        assert!(matches!(error, Error::Unavailable(it) if it.reason == BackoffKind::PdRpc));
        assert!(
            text.starts_with("PD could not serve the request: gave up"),
            "{text}"
        );
        Ok(())
    });
}

/// `NoReplica` is only ever the cause of another error.
#[test]
fn a_region_that_was_invalidated_before_the_first_attempt_has_no_replica() {
    calm(&[]).run(async |sim| {
        let mut config = ProtocolConfig::default();
        config.stores.max_in_flight = std::num::NonZeroU32::new(1);
        let driver = std::sync::Arc::new(sim.driver());
        let raw = RawClient::connect_on(driver, sim.pd_endpoints(), config).await?;
        raw.get("k").await?;
        let region = raw.regions().locate("k").await?;
        // Two requests, one after the other. The deadline passes in the pause before the second is retried.
        let keys: Vec<String> = (0..600).map(|number| number.to_string()).collect();
        let hasty = raw.with_timeout(WAY * 2 + Duration::from_millis(1));
        let read = sim.spawn(async move { hasty.batch_get(keys).await.map(drop) });
        sim.sleep(WAY).await;
        raw.regions().invalidate(&region);
        let error = read.await.unwrap_err();
        let cause = Some(Error::NoReplica { region: region.id });
        assert!(
            matches!(&error, Error::DeadlineExceeded(it) if it.last == cause),
            "{error}"
        );
        let end = format!(
            "last cause: no replica of region {} is available",
            region.id
        );
        assert!(error.to_string().ends_with(&end), "{error}");
        Ok(())
    });
}

#[test]
fn a_commit_that_would_wait_too_long_for_pds_clock_reports_the_lag() {
    calm(&[]).run(async |sim| {
        let txn = writing(&sim.client().await?, &["k"]).await?;
        let after = Timestamp::new(txn.start_timestamp().physical_ms() + 60_000, 0);
        txn.set_commit_after(after, Duration::from_secs(1));
        let error = txn.commit().await.unwrap_err();
        let Error::CommitTsLag { commit_ts, .. } = error else {
            panic!("{error}");
        };
        let lag = after.physical_ms() - commit_ts.physical_ms();
        let expected = format!(
            "PD's clock is {lag} ms behind timestamp {after}, after which this transaction must commit (because of \
             `set_commit_after` or of TiKV); retry later"
        );
        assert_eq!(error.to_string(), expected);
        Ok(())
    });
}

/// A store that rejects a client without a declared protocol version also reports that it is busy.
#[test]
fn a_rejected_protocol_version_fails_each_kind_of_call_at_once() {
    let busy = errorpb::ServerIsBusy {
        reason: "txn_protocol_incompatible".into(),
        ..Default::default()
    };
    let rejection = errorpb::Error {
        server_is_busy: Some(busy),
        ..Default::default()
    };
    for command in ["Get", "Scan", "Prewrite", "Commit", "PessimisticLock"] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            refuse(&sim, command, rejection.clone());
            let (requests, began) = (crate::Requests::record(&sim), sim.now());
            let error = match command {
                "Get" => client.get("k").await.unwrap_err(),
                "Scan" => client.snapshot().await?.scan(..).count().await.unwrap_err(),
                "Prewrite" => client.put("k", "v").await.unwrap_err(),
                "Commit" => writing(&client, &["k"]).await?.commit().await.unwrap_err(),
                _ => {
                    let txn = client.begin_pessimistic().await?;
                    txn.put("k", "v").await.unwrap_err()
                }
            };
            assert_eq!(error.kind(), ErrorKind::Server, "{error}");
            let text = error.to_string();
            assert!(text.contains("transaction protocol"), "{text}");
            assert_eq!(requests.count(command), 1, "{command}");
            assert!(sim.now() - began <= WAY * 20, "{command}");
            Ok(())
        });
    }
}
