//! The results of calls that are in flight when the driver is closed or its runtime shuts down.

use std::time::{Duration, Instant};

use crate::common::*;
use tikv::{Error, RawClient, TransactionClient};
use tikv_core::ProtocolConfig;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

/// Commits new keys until the client is closed. Returns the last key and the result of its commit.
async fn commit_until_closed(
    client: TransactionClient,
    prefix: String,
) -> (String, tikv::Result<()>) {
    for n in 0.. {
        let key = format!("{prefix}/{n}");
        let committed = async {
            let txn = client.begin().await?;
            txn.put(key.as_str(), "1").await?;
            txn.commit().await.map(drop)
        };
        if let Err(error) = committed.await {
            return (key, Err(error));
        }
    }
    unreachable!()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_the_driver_reports_no_applied_commit_as_failed() {
    let cluster = serve().await;
    let reader = tikv::connect(cluster.pd_endpoints()).await.unwrap();
    let mut undetermined = 0;
    for round in 0..8 {
        let (driver, config) = (driver(), ProtocolConfig::default());
        let client = TransactionClient::connect_on(shared(&driver), cluster.pd_endpoints(), config);
        let client = client.await.unwrap();
        let mut tasks: JoinSet<_> = (0..32)
            .map(|task| commit_until_closed(client.clone(), format!("{round}/{task}")))
            .collect();
        eventually("commits are under way", || driver.stats().answers > 200).await;
        driver.close().await;

        let closed = Instant::now();
        let snapshot = reader.snapshot().await.unwrap();
        while let Some(ended) = tasks.join_next().await {
            let (key, result) = ended.unwrap();
            let error = result.unwrap_err();
            if error.is_undetermined() {
                undetermined += 1;
                continue;
            }
            assert_eq!(error, Error::Closed);
            let found = snapshot.get(key.as_str()).await.unwrap();
            assert_eq!(found, None, "{key} was reported as failed");
        }
        assert!(closed.elapsed() < PATIENCE / 4, "{:?}", closed.elapsed());
    }
    assert!(undetermined > 0, "no commit was cut off");
}

#[test]
fn calls_fail_at_once_when_the_runtime_of_their_client_has_ended() {
    let (first, second) = (Runtime::new().unwrap(), Runtime::new().unwrap());
    let cluster = second.block_on(serve());
    let pd = cluster.pd_endpoints();
    let (client, raw, driver) = first.block_on(async {
        let client = tikv::connect(pd.clone()).await.unwrap();
        let (driver, config) = (driver(), ProtocolConfig::default());
        let raw = RawClient::connect_on(shared(&driver), pd, config);
        (client, raw.await.unwrap(), driver)
    });
    let txn = first.block_on(client.begin()).unwrap();
    first.block_on(txn.get("k")).unwrap();
    // The region has no leader, so this call is still retrying when the runtime shuts down.
    cluster.with(|cluster, _| {
        let region = cluster.regions().ids().next().unwrap();
        cluster.clear_leader(region);
    });
    let waiting = raw.clone();
    let waiting = second.spawn(async move { waiting.get("k").await });
    second.block_on(eventually("it is under way", || {
        driver.stats().requests > 0
    }));
    drop(first);

    let began = Instant::now();
    second.block_on(async {
        assert_eq!(waiting.await.unwrap(), Err(Error::Closed));
        assert_eq!(raw.get("k").await, Err(Error::Closed));
        assert_eq!(txn.get("l").await, Err(Error::Closed));
        txn.put("k", "v").await.unwrap();
        assert_eq!(txn.commit().await, Err(Error::Closed));
        assert_eq!(client.begin().await.map(drop), Err(Error::Closed));
        let bounded = client.with_timeout(Duration::from_secs(60));
        let error = bounded.begin().await.map(drop).unwrap_err();
        assert!(error.to_string().contains("runtime"), "{error}");
    });
    assert!(began.elapsed() < PATIENCE / 4, "{:?}", began.elapsed());
}

#[tokio::test]
async fn calls_on_a_closed_client_fail_with_closed() {
    let cluster = serve().await;
    let client = tikv::connect(cluster.pd_endpoints()).await.unwrap();
    let open = client.begin().await.unwrap();
    open.put("k", "v").await.unwrap();
    assert_eq!(client.clone().close(PATIENCE).await.left, 0);
    assert_eq!(open.commit().await, Err(Error::Closed));
    assert_eq!(client.begin().await.map(drop), Err(Error::Closed));

    let raw = tikv::connect_raw(cluster.pd_endpoints()).await.unwrap();
    raw.clone().close(PATIENCE).await;
    assert_eq!(raw.put("k", "v").await, Err(Error::Closed));
}
