//! Calls while stores are slow or stopped, or PD is down.

use tikv_client::{Backoff, Config, Error, RawClient, Result, RetryOptions};
use tikv_client::{TransactionClient, TransactionOptions as Options};
use tikv_mock::server::GrpcCluster;
use tikv_mock::{Cluster, Failure, ProtocolConfig};
use tikv_tests::kit::{Requests, add_rule, fail};
use tokio::time::{Instant, sleep};

use super::{SECOND, begin, key, lock_error, pair, start};

fn row(number: usize) -> String {
    format!("k{number:03}")
}

/// The request timeouts of the default `Config`.
fn config(tikv: &Cluster) -> ProtocolConfig {
    let mut config = tikv.client_config();
    (config.pd.timeout, config.requests.timeout) = (2 * SECOND, 2 * SECOND);
    config.requests.range_timeout = 2 * SECOND;
    config.requests.write_execution_limit = SECOND * 9 / 5;
    config
}

async fn connect(tikv: &Cluster) -> Result<TransactionClient> {
    let native =
        tikv::TransactionClient::connect_on(tikv.driver(), tikv.pd_endpoints(), config(tikv));
    Ok(native.await?.into())
}

async fn connect_raw(tikv: &Cluster) -> Result<RawClient> {
    let native = tikv::RawClient::connect_on(tikv.driver(), tikv.pd_endpoints(), config(tikv));
    Ok(native.await?.into())
}

/// Each request to a store takes most of its timeout. Health checks do not wait behind them.
fn slow_down(tikv: &Cluster) {
    add_rule(tikv, |it| {
        let is_slow = it.store.is_some() && !it.is("HealthCheck");
        is_slow.then_some(Failure::Delay(SECOND * 3 / 2))
    });
}

/// No schedule, and the shortest.
fn short_schedules() -> [Backoff; 2] {
    [Backoff::no_backoff(), Backoff::no_jitter_backoff(1, 1, 1)]
}

#[tokio::test(start_paused = true)]
async fn each_request_of_a_transaction_has_the_whole_timeout() -> Result<()> {
    for schedule in short_schedules() {
        let tikv = Cluster::builder().split_at((1..40).map(row)).start();
        tikv.put("z", "1");
        let client = connect(&tikv).await?;
        slow_down(&tikv);
        let retries = RetryOptions::new(schedule, Backoff::no_backoff());
        let options = Options::new_pessimistic().retry_options(retries);
        let mut txn = begin(&client, options.clone()).await;
        assert_eq!(
            txn.batch_get_for_update([key("a"), key("z")]).await?.len(),
            1
        );
        assert_eq!(txn.scan(.., 9).await?.len(), 1);
        txn.put(key("z"), "2").await?;
        let mut snapshot = client.snapshot(txn.commit().await?.unwrap(), options);
        sleep(5 * SECOND).await;
        assert_eq!(
            Vec::from_iter(snapshot.scan_reverse(.., 9).await?),
            [pair("z", "2")]
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn each_request_of_a_raw_call_has_the_whole_timeout() -> Result<()> {
    for schedule in short_schedules() {
        let builder = Cluster::builder().raw_ttl();
        let tikv = builder.split_raw_at((1..40).map(row)).start();
        let client = connect_raw(&tikv).await?.with_backoff(schedule);
        slow_down(&tikv);
        client.put_with_ttl(key("z"), "1", 3_600).await?;
        assert!(client.get_key_ttl_secs(key("z")).await?.is_some());
        assert_eq!(client.scan(.., 9).await?.len(), 1);
        assert_eq!(
            client.batch_scan([key("a").., key("b")..], 9).await?.len(),
            2
        );
        client.delete_range(..).await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_store_that_hangs_fails_a_call_with_its_schedule() -> Result<()> {
    for (retries, seconds) in [
        (RetryOptions::none(), 2..3),
        (RetryOptions::default_optimistic(), 21..26),
    ] {
        for command in ["Get", "Scan", "Prewrite", "Commit"] {
            let tikv = Cluster::start();
            let options = Options::new_optimistic().retry_options(retries.clone());
            let mut txn = begin(&connect(&tikv).await?, options).await;
            txn.put(key("a"), "1").await?;
            fail(&tikv, command, Failure::Delay(600 * SECOND));
            let began = Instant::now();
            let result = match command {
                "Get" => txn.get(key("b")).await.map(drop),
                "Scan" => txn.scan(.., 9).await.map(drop),
                _ => txn.commit().await.map(drop),
            };
            let took = began.elapsed();
            assert!(
                result.is_err() && seconds.contains(&took.as_secs()),
                "{command} {took:?}"
            );
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn scans_read_sparse_regions_together() -> Result<()> {
    for (step, limit) in [(299, 2), (1, 250), (2, 150), (1, 1_000), (1, 5_000)] {
        let tikv = Cluster::builder().split_at((1..300).map(row)).start();
        (0..300).step_by(step).for_each(|it| tikv.put(row(it), "1"));
        let mut txn = begin(&connect(&tikv).await?, Options::new_optimistic()).await;
        add_rule(&tikv, |it| it.store.map(|_| Failure::Delay(SECOND / 10)));
        let (began, rows) = (Instant::now(), txn.scan(.., limit).await?.len());
        assert_eq!(rows, 300_usize.div_ceil(step).min(limit as usize));
        assert!(
            began.elapsed() < 7 * SECOND,
            "{step} {limit}: {:?}",
            began.elapsed()
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn batch_scans_and_scans_of_locks_read_sparse_regions_together() -> Result<()> {
    let raw_tikv = Cluster::builder().split_raw_at((1..300).map(row)).start();
    let tikv = Cluster::builder().split_at((1..300).map(row)).start();
    let (raw, client) = (connect_raw(&raw_tikv).await?, connect(&tikv).await?);
    raw.put(key("z"), "1").await?;
    (200..300).for_each(|it| tikv.leave_lock(row(it), 600 * SECOND));
    for tikv in [&raw_tikv, &tikv] {
        add_rule(tikv, |it| it.store.map(|_| Failure::Delay(SECOND / 10)));
    }
    let now = client.current_timestamp().await?;
    for call in 0..3 {
        let began = Instant::now();
        let found = match call {
            0 => {
                let short = (0..20).map(|_| key("y")..key("z"));
                raw.batch_scan(short.chain([key("a")..key("")]), 1)
                    .await?
                    .len()
            }
            1 => client.scan_locks(&now, .., 9).await?.len(),
            _ => {
                client
                    .cleanup_locks(.., &now, Default::default())
                    .await?
                    .resolved_locks
            }
        };
        assert_eq!(found, if call == 0 { 1 } else { 100 });
        assert!(
            began.elapsed() < 7 * SECOND,
            "{call}: {:?}",
            began.elapsed()
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_batch_in_one_region_is_one_request() -> Result<()> {
    let tikv = Cluster::builder().raw_ttl().start();
    let (client, sent) = (connect_raw(&tikv).await?, Requests::record(&tikv));
    let keys = || (0..2_000).map(row);
    client
        .batch_put_with_ttl(keys().map(|it| (it, "1")), (0..2).map(|it| it * 60).cycle())
        .await?;
    assert_eq!(client.batch_get(keys()).await?.len(), 2_000);
    assert_eq!(client.scan(.., 3_000).await?.len(), 2_000);
    client.batch_delete(keys()).await?;
    assert_eq!(
        sent.select(|it| it.store.map(|_| it.message.label())),
        ["RawBatchPut", "RawBatchGet", "RawScan", "RawBatchDelete"]
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn reads_of_known_regions_need_no_pd() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = begin(&client, Options::new_optimistic()).await;
    txn.scan(.., 9).await?;
    let now = client.current_timestamp().await?;
    let _outage = tikv.stop_pd();
    sleep(50 * SECOND).await;
    let began = Instant::now();
    assert!(txn.key_exists(key("a")).await?);
    assert_eq!(txn.batch_get(["b", "c"].map(key)).await?.len(), 2);
    let mut snapshot = client.snapshot(now.clone(), Options::default());
    assert_eq!(snapshot.scan(.., 9).await?.len(), 3);
    assert_eq!(client.scan_locks(&now, .., 9).await?, []);
    assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn each_failure_of_pd_is_a_bare_internal_error() -> Result<()> {
    let (tikv, client) = start().await;
    let mut locker = begin(&client, Options::new_pessimistic()).await;
    let mut writer = begin(&client, Options::new_optimistic()).await;
    writer.get(key("a")).await?;
    writer.put(key("a"), "1").await?;
    let regions = client.native().regions();
    regions.invalidate(&regions.locate("c").await?);
    let (_outage, began) = (tikv.stop_pd(), Instant::now());
    let results = [
        writer.get(key("c")).await.map(drop),
        locker.put(key("c"), "1").await,
        writer.commit().await.map(drop),
        client.begin_optimistic().await.map(drop),
        client.current_timestamp().await.map(drop),
    ];
    for (index, result) in results.into_iter().enumerate() {
        assert!(
            matches!(result, Err(Error::InternalError { .. })),
            "{index}: {result:?}"
        );
    }
    assert!(began.elapsed() < 5 * 25 * SECOND, "{:?}", began.elapsed());
    Ok(())
}

#[tokio::test]
async fn only_a_store_that_was_never_reached_is_a_connection_error() -> Result<()> {
    let servers = GrpcCluster::builder().stores(1).start().await.unwrap();
    let options = Options::new_pessimistic().retry_options(RetryOptions::none());
    let used = TransactionClient::new(servers.pd_endpoints()).await?;
    let mut txn = begin(&used, options.clone()).await;
    txn.get(key("a")).await?;
    servers.stop_store(servers.stores().next().unwrap().0).await;
    // The client must have seen its connection end.
    sleep(SECOND / 5).await;
    let error = lock_error(txn.put(key("a"), "1").await.unwrap_err());
    assert!(matches!(error, Error::GrpcAPI(_)), "{error:?}");

    let new = TransactionClient::new(servers.pd_endpoints()).await?;
    let error = begin(&new, options).await.get(key("a")).await.unwrap_err();
    assert!(matches!(error, Error::Grpc(_)), "{error:?}");

    servers.stop_pd().await;
    let config = Config::default().with_timeout(SECOND / 10);
    let connected = TransactionClient::new_with_config(servers.pd_endpoints(), config).await;
    assert!(
        matches!(connected, Err(Error::InternalError { .. })),
        "{connected:?}"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_refused_commit_of_the_primary_is_a_bare_key_error() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = begin(&client, Options::new_pessimistic()).await;
    txn.put(key("a"), "2").await?;
    fail(&tikv, "Commit", Failure::Delay(SECOND));
    let remove_the_lock = async {
        sleep(SECOND / 2).await;
        let now = client.current_timestamp().await?;
        client.cleanup_locks(.., &now, Default::default()).await
    };
    let error = tokio::join!(txn.commit(), remove_the_lock).0.unwrap_err();
    assert!(
        matches!(&error, Error::KeyError(it) if !it.retryable.is_empty()),
        "{error:?}"
    );
    txn.rollback().await
}
