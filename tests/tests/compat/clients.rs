//! Connecting, blocking calls, and the maintenance of locks and old versions.

use std::time::Duration;

use tikv_client::transaction::ResolveLocksOptions;
use tikv_client::{Backoff, Config, Error, RawClient, Result, SyncTransactionClient};
use tikv_client::{Timestamp, TimestampExt, TransactionClient, TransactionOptions};
use tikv_mock::Cluster;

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
        assert!(client.gc(now).await?);
        tikv.assert_no_locks();
        assert!(!client.gc(old).await?);
    }
    Ok(())
}

#[tokio::test]
async fn destroying_a_range_with_an_empty_end_has_no_end() -> Result<()> {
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
