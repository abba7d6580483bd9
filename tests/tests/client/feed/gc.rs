//! Feeds and garbage collection.

use tikv_core::{Error, Result, Timestamp, TransactionClient};
use tikv_mock::RegistrationError;

use super::{MINUTE, SECOND, next_error, until, write};
use crate::{WAY, calm};

/// A barrier is one below the timestamp that it protects.
async fn barriers(client: &TransactionClient) -> Result<Vec<(String, Timestamp)>> {
    let mut barriers = client.gc().status().await?.barriers;
    barriers.retain(|it| it.ttl.is_some_and(|ttl| !ttl.is_zero()));
    Ok(barriers
        .into_iter()
        .map(|it| (it.name, it.at.next()))
        .collect())
}

#[test]
fn a_feed_below_the_safe_point_fails_instead_of_leaving_a_gap() {
    calm(&[]).run(async |sim| {
        let (client, service) = (sim.client().await?, sim.cluster().change_data());
        service.refuse_registrations(9_999, RegistrationError::Congested);
        let mut feed = client.watch("a".."e").await?;
        write(&client, &[("a", "1")]).await?;
        write(&client, &[("a", "2")]).await?;
        sim.sleep(MINUTE).await;
        client.gc().run(SECOND).await?;
        sim.with_cluster(|cluster, _| cluster.run_gc());
        service.clear_faults();
        let start = feed.checkpoint();
        let late = client.watch("a".."e").after(start).await.unwrap_err();
        for error in [next_error(&mut feed).await, late] {
            assert!(matches!(error, Error::SnapshotTooOld { start_ts, .. } if start_ts == start));
        }
        assert_eq!((feed.checkpoint(), feed.try_next().await?), (start, None));
        Ok(())
    });
}

#[test]
fn a_barrier_follows_the_confirmed_checkpoint_and_outlasts_the_feed() {
    for version in ["8.5.7", "master"] {
        calm(&[]).server_version(version).run(async |sim| {
            let client = sim.client().await?;
            let watch = || client.watch("a".."e").barrier("index", 10 * MINUTE);
            let mut feed = watch().await?;
            let start = feed.checkpoint();
            let first = feed.try_next().await?.unwrap().checkpoint;
            sim.sleep(MINUTE).await;
            assert_eq!(barriers(&client).await?, [("index".into(), start)]);
            write(&client, &[("a", "1")]).await?;
            let last = write(&client, &[("a", "2")]).await?;
            sim.sleep(2 * SECOND).await;
            // It confirms the first batch. The program stops before it has saved this one.
            assert_eq!(feed.try_next().await?.unwrap().changes.len(), 2);
            sim.sleep(11 * SECOND).await;
            drop(feed);

            let report = client.gc().run(SECOND).await?;
            assert_eq!(report.safe_point, first.previous());
            sim.with_cluster(|cluster, _| cluster.run_gc());
            // A start that fails leaves it, too.
            assert!(watch().after(Timestamp::MAX).await.is_err());
            assert_eq!(barriers(&client).await?, [("index".into(), first)]);
            assert_eq!(
                until(&mut watch().after(first).await?, last).await?,
                "a=1 a=2"
            );
            sim.sleep(15 * MINUTE).await;
            assert_eq!(barriers(&client).await?, []);
            Ok(())
        });
    }
}

#[test]
fn a_feed_that_is_dropped_during_a_move_leaves_one_barrier() {
    for half_ways in 0..20 {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let mut feed = client.watch("a".."e").barrier("index", MINUTE).await?;
            let read = async { while feed.try_next().await.is_ok() {} };
            sim.within(10 * SECOND + half_ways * WAY / 2, read).await;
            drop(feed);
            sim.sleep(SECOND).await;
            assert_eq!(barriers(&client).await?.len(), 1);
            Ok(())
        });
    }
}
