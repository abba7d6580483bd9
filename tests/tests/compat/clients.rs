//! Connecting, blocking calls, and the maintenance of locks and old versions.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tikv::request::Command;
use tikv::request::proto::kvrpcpb::{Mutation, PrewriteRequest};
use tikv_client::transaction::ResolveLocksOptions;
use tikv_client::{Backoff, Config, Error, RawClient, Result, RetryOptions, SyncTransactionClient};
use tikv_client::{Timestamp, TimestampExt, TransactionClient, TransactionOptions};
use tikv_mock::cluster::{self, ClusterState};
use tikv_mock::{Cluster, Failure, Simulation};
use tikv_tests::kit::{Requests, add_rule, fail};
use tokio::time::Instant;

use super::{key, key_error, names, start};

#[tokio::test]
async fn endpoints_may_have_any_scheme_and_keyspaces_are_separate() -> Result<()> {
    let tikv = Cluster::builder().keyspace("shop").start();
    tikv.serve().await?;
    tikv.put("a", "1");
    let address = tikv.pd_endpoints().remove(0).replace("http://", "");
    let shop = Config::default().with_keyspace("shop");
    for (scheme, config, keys) in [
        ("", shop.clone(), "a"),
        ("http://", shop.clone().with_timeout(Duration::MAX), "a"),
        ("https://", Config::default().with_default_keyspace(), ""),
    ] {
        let endpoints = vec![format!("{scheme}{address}")];
        let client = TransactionClient::new_with_config(endpoints, config).await?;
        let mut txn = client.begin_optimistic().await?;
        assert_eq!(names(txn.scan(.., 9).await?), keys);
        txn.put(vec![b'k'; 9000], "1").await?;
        assert!(
            key_error(txn.commit().await.unwrap_err())
                .abort
                .contains("KeyTooLarge")
        );
    }
    let raw = RawClient::new_with_config(vec![&address], shop.clone()).await?;
    raw.put(key("b"), "2").await?;
    assert_eq!(names(raw.scan(.., 9).await?), "b");

    let missing = Config::default().with_keyspace("missing");
    let missing = RawClient::new_with_config(vec![&address], missing).await;
    assert!(matches!(missing, Err(Error::KeyspaceNotFound(name)) if name == "missing"));
    let secure = shop.with_security("no-ca.pem", "no-cert.pem", "no-key.pem");
    let error = RawClient::new_with_config(vec![&address], secure)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("no-ca.pem"), "{error}");
    Ok(())
}

#[test]
fn blocking_calls_work_only_outside_of_a_runtime() -> Result<()> {
    let (tikv, runtime) = (Cluster::start(), tokio::runtime::Runtime::new()?);
    runtime.block_on(tikv.serve())?;
    let client = SyncTransactionClient::new(tikv.pd_endpoints())?;
    let mut txn = client.begin_pessimistic()?;
    txn.put(key("a"), "1")?;
    let mut snapshot = client.snapshot(txn.commit()?.unwrap(), TransactionOptions::default());
    assert_eq!(names(snapshot.scan(.., 9)?), "a");

    let _inside = runtime.enter();
    assert!(matches!(
        snapshot.get(key("a")),
        Err(Error::NestedRuntimeError(_))
    ));
    let connected = SyncTransactionClient::new(tikv.pd_endpoints());
    assert!(matches!(connected, Err(Error::NestedRuntimeError(_))));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn resolving_spares_live_locks_and_a_cleanup_does_not() -> Result<()> {
    let (tikv, client) = start().await;
    tikv.leave_lock("a", Duration::from_secs(1));
    tikv.leave_lock("c", Duration::from_secs(600));
    let now = client.current_timestamp().await?;
    let locks = client.scan_locks(&now, key("a")..key(""), 1024).await?;
    assert_eq!(names(locks.iter().map(|lock| lock.key.clone())), "a c");
    let first = Timestamp::from_version(locks[0].lock_version);
    assert_eq!(client.scan_locks(&first, .., 1024).await?, locks[..1]);

    let backoff = Backoff::no_jitter_backoff(1000, 1000, 5);
    assert_eq!(
        client
            .resolve_locks(locks.clone(), now.clone(), backoff)
            .await?,
        locks[1..]
    );
    for (async_commit_only, resolved) in [(true, 0), (false, 1)] {
        let options = ResolveLocksOptions {
            async_commit_only,
            ..Default::default()
        };
        assert_eq!(
            client
                .cleanup_locks(.., &now, options)
                .await?
                .resolved_locks,
            resolved
        );
    }
    tikv.assert_no_locks();
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_locks_of_many_transactions_are_resolved_concurrently() -> Result<()> {
    let (tikv, client) = start().await;
    for number in 0..64 {
        let ttl = Duration::from_secs(if number == 63 { 600 } else { 1 });
        tikv.leave_lock(format!("k{number:02}"), ttl);
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    let now = client.current_timestamp().await?;
    let locks = client.scan_locks(&now, .., 1024).await?;
    let delay = Duration::from_millis(100);
    add_rule(&tikv, move |it| it.store.map(|_| Failure::Delay(delay)));
    let began = Instant::now();
    let live = client.resolve_locks(locks.clone(), now.clone(), Backoff::no_backoff());
    assert_eq!(live.await?, locks[63..]);
    assert!(began.elapsed() < 8 * delay, "{:?}", began.elapsed());
    assert_eq!(client.scan_locks(&now, .., 1024).await?, locks[63..]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_cleanup_of_async_commits_scans_each_region_once() -> Result<()> {
    let (tikv, client) = start().await;
    tikv.leave_lock("c", Duration::from_secs(600));
    for name in ["d", "e", "f"] {
        let request = PrewriteRequest {
            mutations: vec![Mutation {
                key: name.into(),
                value: "2".into(),
                ..Default::default()
            }],
            primary_lock: name.into(),
            start_version: client.current_timestamp().await?.version(),
            lock_ttl: 600_000,
            use_async_commit: true,
            ..Default::default()
        };
        client.native().send(request).to_key(name).await?;
    }
    let requests = Requests::record(&tikv);
    let options = ResolveLocksOptions {
        async_commit_only: true,
        ..Default::default()
    };
    let now = client.current_timestamp().await?;
    let result = client.cleanup_locks(.., &now, options).await?;
    assert_eq!(result.resolved_locks, 3);
    assert_eq!(requests.count("ScanLock"), 2);
    assert_eq!(tikv.get("e"), Some("2".into()));
    let left = client.scan_locks(&now, .., 1024).await?;
    assert_eq!(names(left.into_iter().map(|lock| lock.key)), "c");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn gc_is_refused_beside_a_keyspace_with_its_own_safe_point() -> Result<()> {
    let tikv = Cluster::builder()
        .server_version("master")
        .keyspace("shop")
        .start();
    let own = [("gc_management_type".to_owned(), "keyspace_level".to_owned())];
    tikv.with(|cluster, now_ms| cluster.create_keyspace(now_ms, "own", own.into()))
        .unwrap();
    for name in ["shop", "own"] {
        let client = TransactionClient::from(tikv.in_keyspace(name).client().await?);
        let error = client
            .gc(client.current_timestamp().await?)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("keyspace own"), "{error}");
        assert!(client.native().gc().safe_point().await?.is_zero());
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn gc_stops_at_a_barrier_and_waits_until_clients_know_the_safe_point() -> Result<()> {
    for version in ["8.5.7", "master"] {
        let tikv = Cluster::builder().server_version(version).start();
        let client = TransactionClient::from(tikv.client().await?);
        let (gc, at) = (
            client.native().gc(),
            client.native().current_timestamp().await?,
        );
        let _barrier = gc.barrier("backup", at, Duration::from_secs(600)).await?;
        let began = Instant::now();
        assert!(!client.gc(client.current_timestamp().await?).await?);
        assert_eq!(gc.collected_safe_point().await?, at.previous());
        assert_eq!(began.elapsed().as_secs(), 100);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn gc_in_a_keyspace_ends_with_its_client_and_spares_another_cluster() -> Result<()> {
    let tikv = Cluster::builder().keyspace("shop").start();
    let round = |client: &tikv::TransactionClient| client.gc().run(Duration::ZERO).all_keyspaces();
    let (closed, open) = (tikv.client().await?, tikv.client().await?);
    let running = tokio::spawn(round(&closed).into_future());
    tokio::time::sleep(Duration::from_secs(3)).await;
    closed.close(Duration::ZERO).await;
    assert_eq!(running.await.unwrap().unwrap_err(), tikv::Error::Closed);

    tikv.with(|state, now_ms| {
        let config = cluster::Config {
            cluster_id: 2,
            ..state.config().clone()
        };
        *state = ClusterState::new(config, now_ms);
    });
    let error = round(&open).await.unwrap_err();
    assert!(
        matches!(error, tikv::Error::ClusterIdMismatch { .. }),
        "{error}"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn locks_that_a_split_has_moved_are_resolved() -> Result<()> {
    let (tikv, client) = start().await;
    let options = tikv::TransactionOptions::pessimistic().heartbeats(false);
    let txn = client.native().begin_with(options).await?;
    txn.lock_keys(["a", "b", "c", "x", "y"]).await?;
    tokio::time::sleep(Duration::from_secs(25)).await;
    let now = client.current_timestamp().await?;
    let locks = client.scan_locks(&now, .., 100).await?;
    tikv.split_at("m");
    let live = client.resolve_locks(locks, now.clone(), Backoff::no_backoff());
    assert_eq!(live.await?, []);
    assert_eq!(client.scan_locks(&now, .., 100).await?, []);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_notices_that_the_locks_are_gone() -> Result<()> {
    let (_tikv, client) = start().await;
    let txn = client.native().begin_pessimistic().await?;
    txn.lock_keys(["a"]).await?;
    let now = client.current_timestamp().await?;
    client.cleanup_locks(.., &now, Default::default()).await?;
    assert_eq!(txn.send_heartbeat().await?, None);
    assert!(txn.locks_expired());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn gc_resolves_the_locks_of_all_keyspaces() -> Result<()> {
    for version in ["8.5.7", "master"] {
        let tikv = Cluster::builder()
            .server_version(version)
            .keyspace("shop")
            .keyspace("blog")
            .start();
        let client = TransactionClient::from(tikv.client().await?);
        let old = client.current_timestamp().await?;
        tikv.in_keyspace("blog")
            .leave_lock("a", Duration::from_secs(600));
        let now = client.current_timestamp().await?;
        let future = Timestamp {
            physical: now.physical + 60_000,
            ..now
        };
        assert!(matches!(
            client.gc(future).await,
            Err(Error::StringError(_))
        ));
        assert!(client.gc(now.clone()).await?);
        tikv.assert_no_locks();
        let collected = client.native().gc().collected_safe_point().await?;
        assert_eq!(collected.as_u64(), now.version());
        assert!(!client.gc(old).await?);
    }
    Ok(())
}

#[tokio::test]
async fn unsafe_destroy_range_treats_an_empty_end_key_as_unbounded() -> Result<()> {
    for (from, to, left) in [
        ("b", "", "a"),
        ("", "b", "b c"),
        ("c", "a", "a b c"),
        ("", "", ""),
    ] {
        let (_tikv, client) = start().await;
        client.unsafe_destroy_range(key(from)..key(to)).await?;
        let mut snapshot = client.snapshot(client.current_timestamp().await?, Default::default());
        assert_eq!(names(snapshot.scan(.., 9).await?), left);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_retries_to_the_end_of_a_long_schedule() -> Result<()> {
    let (tikv, client) = start().await;
    let long = Backoff::no_jitter_backoff(30_000, 30_000, 3);
    let options = TransactionOptions::new_optimistic()
        .retry_options(RetryOptions::new(long, Backoff::no_backoff()));
    let mut snapshot = client.snapshot(client.current_timestamp().await?, options);
    fail(&tikv, "Get", Failure::NotLeader);
    let began = Instant::now();
    snapshot.get(key("a")).await.unwrap_err();
    assert_eq!(began.elapsed().as_secs(), 3 * 30 + 4 * 2);
    Ok(())
}

#[test]
fn a_simulated_client_has_its_timeout_and_the_options_of_the_seed() {
    let name = "a_simulated_client_has_its_timeout_and_the_options_of_the_seed";
    Simulation::new(name)
        .runs(2)
        .run_with_error(async |sim| -> Result<()> {
            sim.start_faults();
            sim.sleep(Duration::from_secs(3)).await;
            sim.stop_faults().await;
            let client = TransactionClient::new(Vec::<String>::new()).await?;
            let snapshot = client.snapshot(client.current_timestamp().await?, Default::default());
            let (page_size, scans) = (sim.config().scan_page_size, AtomicUsize::new(0));
            add_rule(&sim, move |it| {
                let Command::Scan(scan) = &it.message else {
                    return None;
                };
                assert!(scan.limit <= page_size, "{} > {page_size}", scan.limit);
                let is_first = scans.fetch_add(1, Ordering::Relaxed) == 0;
                is_first.then_some(Failure::Delay(Duration::from_secs(15)))
            });
            let began = Instant::now();
            assert!(snapshot.native().scan(..).try_next().await?.is_none());
            assert!(
                (2..10).contains(&began.elapsed().as_secs()),
                "{:?}",
                began.elapsed()
            );
            Ok(())
        });
}
