//! Values that expire.

use std::time::Duration;

use tikv_core::{Error, Result, Ttl};
use tikv_mock::Cluster;

use super::calm_raw;
use crate::{Requests, WAY};

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Whether a value has about so many seconds left.
fn is_about(ttl: Option<Ttl>, left: u64) -> bool {
    matches!(ttl, Some(Ttl::In(ttl)) if (secs(left - 10)..=secs(left)).contains(&ttl))
}

#[test]
fn ttl() -> Result<()> {
    let cluster = Cluster::builder().raw_ttl().start();
    pollster::block_on(async {
        let raw = cluster.raw_client().await?;
        raw.put_with_ttl("key", "value", secs(200)).await?;
        raw.put("forever", "").await?;
        cluster.advance_time(secs(100));
        let left = raw.ttl("key").await?;
        assert!(is_about(left, 100), "{left:?}");
        cluster.advance_time(secs(100));
        assert_eq!(raw.get("key").await?, None);
        assert_eq!(raw.ttl("key").await?, None);
        assert_eq!(raw.ttl("forever").await?, Some(Ttl::Never));
        Ok(())
    })
}

#[test]
fn each_value_of_a_batch_has_its_own_time_to_live() -> Result<()> {
    let cluster = Cluster::builder().raw_ttl().split_raw_at(["b"]).start();
    pollster::block_on(async {
        let raw = cluster.raw_client().await?;
        let refused = raw.batch_put_with_ttl([("a", "1", secs(9)), ("b", "2", secs(0))]);
        let refused = refused.await;
        assert!(
            matches!(refused, Err(Error::InvalidArgument { .. })),
            "{refused:?}"
        );
        assert_eq!(raw.ttl("a").await?, None);
        // The last of several for one key wins.
        let rows = [
            ("c", "1", secs(100)),
            ("a", "2", secs(200)),
            ("b", "3", secs(300)),
            ("c", "4", secs(400)),
        ];
        raw.batch_put_with_ttl(rows).await?;
        for (key, left) in [("a", 200), ("b", 300), ("c", 400)] {
            let ttl = raw.ttl(key).await?;
            assert!(is_about(ttl, left), "{key}: {ttl:?}");
        }
        assert_eq!(raw.get("c").await?.as_deref(), Some(&b"4"[..]));
        Ok(())
    })
}

/// TiKV would panic.
#[test]
fn ttl_calls_are_refused_in_a_cluster_without_ttl() {
    calm_raw(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let raw = sim.raw_client().await?;
        raw.put("key", "value").await?;
        for refused in [
            raw.ttl("key").await.map(drop),
            raw.put_with_ttl("key", "new", secs(9)).await,
            raw.batch_put_with_ttl([("key", "new", secs(9))]).await,
        ] {
            let error = refused.unwrap_err();
            assert!(error.to_string().contains("ttl is not enabled"), "{error}");
        }
        assert_eq!(seen.count("RawGetKeyTtl"), 0);
        assert_eq!(raw.get("key").await?.as_deref(), Some(&b"value"[..]));
        Ok(())
    });
}

/// TiKV reports the tombstone of API v2 as a value that never expires.
#[test]
fn a_deleted_key_has_no_time_to_live() {
    calm_raw(&[]).keyspace("cache").run(async |sim| {
        let raw = sim.raw_client().await?;
        raw.put_with_ttl("session", "ann", secs(60)).await?;
        raw.delete("session").await?;
        assert_eq!(raw.ttl("session").await?, None);
        raw.put("session", "").await?;
        assert_eq!(raw.ttl("session").await?, Some(Ttl::Never));
        Ok(())
    });
}

/// TiKV adds the time to live to its clock in whole seconds.
#[test]
fn a_value_expires_up_to_a_second_early() {
    calm_raw(&[]).keyspace("cache").run(async |sim| {
        let raw = sim.raw_client().await?;
        let mut lifetimes = Vec::new();
        for pause_ms in [0, 0, 400, 800] {
            sim.sleep(Duration::from_millis(pause_ms)).await;
            let began = sim.now();
            raw.put_with_ttl("lease", "ann", secs(3)).await?;
            while raw.get("lease").await?.is_some() {}
            lifetimes.push(sim.now() - began);
        }
        let possible = secs(2)..secs(3) + 10 * WAY;
        let is_possible = |time| possible.contains(time);
        assert!(lifetimes.iter().all(is_possible), "{lifetimes:?}");
        assert!(lifetimes[3] < Duration::from_millis(2_500), "{lifetimes:?}");
        Ok(())
    });
}

#[test]
fn a_swap_sets_the_time_to_live_only_if_it_succeeds() -> Result<()> {
    let with_keyspace = Cluster::builder().keyspace("cache").start();
    for cluster in [Cluster::builder().raw_ttl().start(), with_keyspace] {
        pollster::block_on(async {
            let raw = cluster.raw_client().await?.with_atomic();
            let swap = async |previous, value, ttl| {
                let swap = raw.compare_and_swap_with_ttl("lease", previous, value, secs(ttl));
                swap.await.map(|swap| swap.swapped)
            };
            let zero = swap(None, "ann", 0).await;
            assert!(matches!(zero, Err(Error::InvalidArgument { .. })));
            assert!(swap(None, "ann", 100).await?);
            assert!(!swap(None, "bob", 900).await?);
            assert!(is_about(raw.ttl("lease").await?, 100));
            assert!(swap(Some("ann"), "ann", 200).await?);
            assert!(is_about(raw.ttl("lease").await?, 200));
            cluster.advance_time(secs(200));
            assert!(!swap(Some("ann"), "ann", 200).await?);
            assert!(swap(None, "bob", 200).await?);
            Ok::<_, Error>(())
        })?;
    }
    Ok(())
}
