//! Features that a store lacks are refused before anything is sent.

use tikv_core::error::Feature;
use tikv_core::txn::buffer::FlagOp;
use tikv_core::wire::Response;
use tikv_core::{ErrorKind, Result, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_proto::{coprocessor, kvrpcpb, pdpb};

use super::{SECOND, put, refusal};
use crate::{Requests, WAY, calm, fail_once, lock_on};

async fn lock_shared(client: &TransactionClient) -> Result<()> {
    let txn = client.begin_pessimistic().await?;
    txn.put("primary", "1").await?;
    let locked = txn.lock_keys(["k"]).shared().await;
    // A refusal leaves the transaction usable.
    txn.commit().await?;
    locked.map(drop)
}

#[test]
fn a_feature_is_refused_only_on_versions_that_lack_it() {
    for (version, pipelined, shared, delete) in [
        ("8.5.0", false, false, false),
        ("8.5.2", true, false, false),
        ("8.5.5", true, false, false),
        ("8.5.6", true, true, false),
        ("master", true, true, true),
    ] {
        calm(&[]).server_version(version).run(async |sim| {
            let check = |result: Result<()>, feature, is_supported: bool| match is_supported {
                true => result,
                false => {
                    assert_eq!(refusal(result, feature).version.as_deref(), Some(version));
                    Ok(())
                }
            };
            let client = sim.client().await?;
            put(&client, "1").await?;
            let arrivals = Requests::record(&sim);

            let begun = client.begin_with(TransactionOptions::pipelined()).await;
            check(begun.map(drop), Feature::PipelinedTransactions, pipelined)?;

            let one = client.snapshot().await?.get_with_commit_ts("k").await;
            check(one.map(drop), Feature::ReadCommitTimestamps, shared)?;
            let snapshot = client.snapshot().await?;
            let many = snapshot.batch_get_with_commit_ts(["absent"]).await;
            check(many.map(drop), Feature::ReadCommitTimestamps, shared)?;
            assert_eq!(
                arrivals.count("Get") + arrivals.count("BatchGet") > 0,
                shared
            );

            check(lock_shared(&client).await, Feature::SharedLocks, shared)?;
            assert_eq!(arrivals.count("PessimisticLock"), 1 + usize::from(shared));
            assert_eq!(sim.cluster().get("k").as_deref(), Some(&b"1"[..]));

            let raw = sim.raw_client().await?.with_atomic();
            let deleted = raw.compare_and_delete("raw", "1").await;
            check(deleted.map(drop), Feature::CompareAndDelete, delete)?;
            assert_eq!(arrivals.count("RawCompareAndSwap"), usize::from(delete));
            Ok(())
        });
    }
}

#[test]
fn the_error_names_feature_server_and_versions() {
    let run = calm(&[]).server_version("8.5.7").store_version(3, "8.5.5");
    run.run(async |sim| {
        let error = lock_shared(&sim.client().await?).await.unwrap_err();
        assert!(!error.is_retryable() && !error.is_temporary());
        assert_eq!(error.kind(), ErrorKind::Server);
        let text = error.to_string();
        for part in ["shared locks", "store 3 at ", "version 8.5.5", "8.5.6"] {
            assert!(text.contains(part), "{text}");
        }
        let raw = sim.raw_client().await?.with_atomic();
        let error = raw.compare_and_delete("raw", "1").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument);
        Ok(())
    });
}

#[test]
fn a_store_without_a_readable_version_has_no_optional_feature() {
    for text in ["", "nightly", "9.0.0-beta.1"] {
        calm(&[]).reported_store_version(2, text).run(async |sim| {
            let client = sim.client().await?;
            put(&client, "1").await?;
            refusal(lock_shared(&client).await, Feature::SharedLocks);
            Ok(())
        });
    }
}

#[test]
fn a_shared_lock_in_the_buffer_stops_the_commit_before_its_first_prewrite() {
    calm(&["g"]).server_version("8.5.5").run(async |sim| {
        let client = sim.client().await?;
        put(&client, "1").await?;
        let txn = client.begin_pessimistic().await?;
        txn.put("a", "1").await?;
        let flags = [FlagOp::SetKeyLocked, FlagOp::SetKeyLockedInShareMode];
        txn.buffer().update_flags(b"k", &flags)?;
        let arrivals = Requests::record(&sim);
        refusal(txn.commit().await, Feature::SharedLocks);
        sim.sleep(SECOND).await;
        assert_eq!(arrivals.count("Prewrite"), 0);
        assert!(lock_on(&sim, "a").is_none());
        assert_eq!(sim.cluster().get("k").as_deref(), Some(&b"1"[..]));
        Ok(())
    });
}

#[test]
fn requests_of_the_application_are_checked_too() {
    calm(&[]).server_version("8.5.5").run(async |sim| {
        let client = sim.client().await?;
        let now = client.current_timestamp().await?.as_u64();
        let arrivals = Requests::record(&sim);
        let lock = kvrpcpb::PessimisticLockRequest {
            mutations: vec![kvrpcpb::Mutation {
                op: kvrpcpb::Op::SharedPessimisticLock.into(),
                key: "k".into(),
                ..Default::default()
            }],
            start_version: now,
            for_update_ts: now,
            ..Default::default()
        };
        let send = || client.send(lock.clone());
        refusal(send().to_key("k").await, Feature::SharedLocks);
        refusal(send().to_store(1).await, Feature::SharedLocks);
        let limited = coprocessor::Request {
            max_keys_read: 1,
            ..Default::default()
        };
        let sent = client.send(limited).to_key("k").await;
        refusal(sent, Feature::CoprocessorLimits);
        assert_eq!(arrivals.count("PessimisticLock"), 0);
        assert_eq!(arrivals.count("Coprocessor"), 0);
        Ok(())
    });
}

#[test]
fn a_feature_is_refused_until_the_last_store_has_it() {
    calm(&[]).server_version("8.5.0").run(async |sim| {
        let client = sim.client().await?;
        for store in 1..=3 {
            let lack = refusal(lock_shared(&client).await, Feature::SharedLocks);
            assert!(
                lack.server.starts_with(&format!("store {store} ")),
                "{lack}"
            );
            sim.cluster().upgrade_store(store, "8.5.7");
        }
        lock_shared(&client).await?;

        // PD admits a store of an older release of the same line.
        sim.cluster().upgrade_store(2, "8.5.5");
        sim.sleep(11 * SECOND).await;
        refusal(lock_shared(&client).await, Feature::SharedLocks);
        Ok(())
    });
}

#[test]
fn a_supported_feature_costs_no_request() {
    calm(&[]).server_version("8.5.7").run(async |sim| {
        let client = sim.client().await?;
        let arrivals = Requests::record(&sim);
        lock_shared(&client).await?;
        assert_eq!(arrivals.count("GetAllStores"), 0);
        Ok(())
    });
}

#[test]
fn a_feature_is_not_refused_by_an_outdated_list() {
    calm(&[]).server_version("8.5.7").run(async |sim| {
        let raw = sim.raw_client().await?.with_atomic();
        raw.put("k", "1").await?;
        sim.cluster().upgrade("master");
        let outage = sim.cluster().stop_pd();
        let hurried = raw.with_timeout(SECOND);
        let error = hurried.compare_and_delete("k", "1").await.unwrap_err();
        assert!(error.is_temporary(), "{error}");
        drop(outage);
        assert!(raw.compare_and_delete("k", "1").await?.swapped);
        Ok(())
    });
}

#[test]
fn listing_the_stores_counts_towards_the_timeout_of_begin() {
    calm(&[]).server_version("8.5.0").run(async |sim| {
        let client = sim.client().await?;
        sim.cluster().upgrade("8.5.7");
        client.current_timestamp().await?;
        let (hurried, began) = (client.with_timeout(3 * WAY), sim.now());
        let begun = hurried.begin_with(TransactionOptions::pipelined()).await;
        assert!(begun.is_err_and(|error| error.is_temporary()));
        assert_eq!(sim.now().since(began), 3 * WAY);
        Ok(())
    });
}

#[test]
fn connect_refuses_a_cluster_older_than_the_release_line() {
    calm(&[]).server_version("8.1.0").run(async |sim| {
        let lack = refusal(sim.client().await, Feature::MinimumVersion);
        assert_eq!(lack.version.as_deref(), Some("8.1.0"));
        assert!(lack.needed.contains("8.5.0"), "{lack}");
        refusal(sim.raw_client().await, Feature::MinimumVersion);
        Ok(())
    });
}

/// As before the first store has started.
fn not_bootstrapped() -> Failure {
    let error = pdpb::Error {
        r#type: pdpb::ErrorType::NotBootstrapped.into(),
        message: "cluster is not bootstrapped".into(),
    };
    let header = pdpb::ResponseHeader {
        error: Some(error),
        ..Default::default()
    };
    Failure::Reply(Box::new(Response::GetAllStores(
        pdpb::GetAllStoresResponse {
            header: Some(header),
            ..Default::default()
        },
    )))
}

#[test]
fn stores_that_connect_could_not_list_are_checked_later() {
    calm(&[]).server_version("8.1.0").run(async |sim| {
        fail_once(&sim, "GetAllStores", not_bootstrapped());
        let client = sim.client().await?;
        refusal(put(&client, "1").await, Feature::MinimumVersion);
        Ok(())
    });
    calm(&[]).store_version(3, "8.5.1").run(async |sim| {
        fail_once(&sim, "GetAllStores", not_bootstrapped());
        let client = sim.client().await?;
        let begun = client.begin_with(TransactionOptions::pipelined()).await;
        refusal(begun, Feature::PipelinedTransactions);
        Ok(())
    });
}
