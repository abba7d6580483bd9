//! Callers that meet locks of one transaction share the requests that resolve them.

use std::time::Duration;

use futures_util::future::join_all;
use tikv_core::Result;
use tikv_core::wire::Command;
use tikv_mock::Failure;
use tikv_proto::kvrpcpb;

use crate::{Requests, calm, client_with, fail, leader_of};

/// Readers of a next-gen cluster let TiKV remove locks asynchronously. Writers must not take the
/// response to such a request for the end of their locks. (client-go: `TestCollapseResolveLock`)
#[test]
fn async_requests_are_collapsed_apart_from_others() {
    const KEYS: [&str; 4] = ["k1", "k2", "k3", "k4"];
    for (readers, expected) in [(0, &[false][..]), (4, &[true]), (2, &[false, true])] {
        calm(&["b"]).run(async move |sim| {
            let client = client_with(&sim, |config| config.next_gen = true).await?;
            let start_ts = client.current_timestamp().await?;
            sim.with_cluster(|cluster, now_ms| {
                let (store, context) = leader_of(cluster, KEYS[0]);
                let put = |key: &'static str| kvrpcpb::Mutation {
                    key: key.into(),
                    value: "left".into(),
                    ..Default::default()
                };
                let request = kvrpcpb::PrewriteRequest {
                    context: Some(Box::new(context)),
                    mutations: KEYS.map(put).into(),
                    primary_lock: "a".into(),
                    start_version: start_ts.as_u64(),
                    lock_ttl: 10,
                    txn_size: 10_000,
                    ..Default::default()
                };
                assert_eq!(cluster.kv_prewrite(now_ms, store, request).errors, []);
            });
            sim.sleep(Duration::from_secs(3)).await;

            let seen = Requests::record(&sim);
            fail(
                &sim,
                "ResolveLock",
                Failure::Delay(Duration::from_millis(300)),
            );
            let caller = async |(index, key): (usize, &'static str)| -> Result<()> {
                let txn = client.begin().await?;
                if index < readers {
                    assert_eq!(txn.batch_get([key, "k5"]).await?, [None, None]);
                } else {
                    txn.put(key, "new").await?;
                }
                txn.commit().await.map(drop)
            };
            let results = join_all(KEYS.into_iter().enumerate().map(&caller)).await;
            results.into_iter().collect::<Result<()>>()?;
            sim.sleep(Duration::from_secs(1)).await;

            let mut sent = seen.select(|request| match &request.message {
                Command::ResolveLock(it) => Some((it.is_async, it.keys.len())),
                _ => None,
            });
            sent.sort_unstable();
            let whole_region = expected.iter().map(|is_async| (*is_async, 0));
            assert_eq!(sent, Vec::from_iter(whole_region), "{readers} readers");
            Ok(())
        });
    }
}

/// (client-go: `TestCollapseResolveLock`)
#[test]
fn requests_that_name_keys_or_transactions_are_not_collapsed() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let seen = Requests::record(&sim);
        fail(
            &sim,
            "ResolveLock",
            Failure::Delay(Duration::from_millis(300)),
        );
        let resolve = async |(keys, txns): (usize, usize)| {
            let txn = kvrpcpb::TxnInfo {
                txn: 10,
                status: 20,
                ..Default::default()
            };
            let (start_version, commit_version) = if txns == 0 { (10, 20) } else { (0, 0) };
            let request = kvrpcpb::ResolveLockRequest {
                start_version,
                commit_version,
                keys: vec!["foo".into(); keys],
                txn_infos: vec![txn; txns],
                ..Default::default()
            };
            client.send(request).to_key("foo").await.map(drop)
        };
        let (whole, batch, lite) = ((0, 0), (0, 1), (1, 0));
        for requests in [vec![lite; 2], vec![batch; 2], vec![whole, batch, lite]] {
            let results = join_all(requests.iter().copied().map(&resolve)).await;
            results.into_iter().collect::<Result<()>>()?;
            let mut sent = seen.take_selected(|request| match &request.message {
                Command::ResolveLock(it) => Some((it.keys.len(), it.txn_infos.len())),
                _ => None,
            });
            sent.sort_unstable();
            assert_eq!(sent, requests);
        }
        Ok(())
    });
}
