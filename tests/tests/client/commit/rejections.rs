//! The details that a caller and the log get when TiKV rejects a commit.

use std::time::Duration;

use tikv_core::driver::Event;
use tikv_core::wire::Response;
use tikv_core::{Error, ErrorKind};
use tikv_mock::Failure;
use tikv_proto::kvrpcpb::{self, KeyError};

use crate::{ClientRecord, calm, fail, fail_for_key, fail_once, writing};

#[test]
fn key_errors_without_a_variant_can_be_matched() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let commit = async |error: KeyError| {
            let reply = Response::Prewrite(kvrpcpb::PrewriteResponse {
                errors: vec![error],
                ..Default::default()
            });
            fail_once(&sim, "Prewrite", Failure::Reply(Box::new(reply)));
            let error = writing(&client, &["k"]).await?.commit().await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Server);
            Ok::<_, Error>(error)
        };
        let flags = |error: &Error| (error.is_commit_ts_too_large(), error.is_txn_not_found());
        let error = commit(KeyError {
            commit_ts_too_large: Some(kvrpcpb::CommitTsTooLarge { commit_ts: 7 }),
            ..Default::default()
        })
        .await?;
        assert!(matches!(error, Error::Aborted { .. }), "{error}");
        assert_eq!(flags(&error), (true, false));
        let too_large = error;
        let error = commit(KeyError {
            txn_not_found: Some(Default::default()),
            ..Default::default()
        })
        .await?;
        assert!(matches!(error, Error::Protocol { .. }), "{error}");
        assert_eq!(flags(&error), (false, true));
        // A store's text may be the same by accident.
        for own in [too_large, error] {
            let (Error::Aborted { message } | Error::Protocol { message }) = own else {
                panic!("{own:?} has another variant");
            };
            let echo = KeyError {
                abort: message.to_string(),
                ..Default::default()
            };
            assert_eq!(flags(&commit(echo).await?), (false, false));
        }
        let aborted = KeyError {
            abort: "another reason".into(),
            ..Default::default()
        };
        for other in [aborted, KeyError::default()] {
            assert_eq!(flags(&commit(other).await?), (false, false));
        }
        Ok(())
    });
}

#[test]
fn a_status_check_that_does_not_find_its_transaction_can_be_matched() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        sim.cluster().leave_lock("k", Duration::from_millis(1));
        sim.sleep(Duration::from_secs(5)).await;
        let error = KeyError {
            txn_not_found: Some(Default::default()),
            ..Default::default()
        };
        let reply = Response::CheckTxnStatus(kvrpcpb::CheckTxnStatusResponse {
            error: Some(error.into()),
            ..Default::default()
        });
        fail(&sim, "CheckTxnStatus", Failure::Reply(Box::new(reply)));
        let error = client.snapshot().await?.get("k").await.unwrap_err();
        assert!(matches!(error, Error::Protocol { .. }), "{error}");
        assert!(error.is_txn_not_found() && !error.is_commit_ts_too_large());
        Ok(())
    });
}

#[test]
fn the_records_of_a_secondary_key_without_its_lock_are_reported() {
    calm(&["m"]).run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        sim.cluster().put("z", "earlier");
        let txn = writing(&client, &["a", "z"]).await?;
        let started = txn.start_timestamp();
        // A store acknowledges a prewrite that it has not stored.
        let reply = Box::new(Response::Prewrite(Default::default()));
        fail_for_key(&sim, "Prewrite", "z", Failure::Reply(reply));
        txn.commit().await?;
        sim.sleep(Duration::from_secs(1)).await;
        let rejected = record.events.select(|event| match event {
            Event::CommitRejected { start_ts, mvcc, .. } => Some((*start_ts, mvcc.clone())),
            _ => None,
        });
        let [(start_ts, mvcc)] = &rejected[..] else {
            panic!("{rejected:?}");
        };
        assert_eq!(*start_ts, started);
        for part in [r#"key: "z", lock: none"#, r#"short_value: "earlier""#] {
            assert!(mvcc.contains(part), "{mvcc}");
        }
        let is_left = |event: &Event| matches!(event, Event::LocksLeft { .. });
        assert_eq!(record.events.count_if(is_left), 1);
        Ok(())
    });
}
