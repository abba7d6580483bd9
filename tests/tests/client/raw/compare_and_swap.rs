//! Raw compare-and-swap: what it does, and that it is never done twice.

use std::time::Duration;

use futures_util::future::{BoxFuture, abortable, pending, select};
use tikv_core::wire::proto::kvrpcpb;
use tikv_core::{Error, ErrorKind, Result};
use tikv_mock::cluster::store::{CrashKind, CrashPoint};
use tikv_mock::sim::{Sim, Simulation};
use tikv_mock::{Cluster, Failure};

#[test]
fn compare_and_swap() -> Result<()> {
    let cluster = Cluster::builder().split_raw_at(["b"]).start();
    pollster::block_on(async {
        let plain = cluster.raw_client().await?;
        let refused = plain.compare_and_swap("a", Some("1"), "2").await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::InvalidArgument);

        let raw = plain.with_atomic();
        raw.put("a", "1").await?;
        let swap = raw.compare_and_swap("a", Some("9"), "2").await?;
        assert!(!swap.swapped);
        assert_eq!(swap.previous.as_deref(), Some(&b"1"[..]));
        assert_eq!(raw.get("a").await?.as_deref(), Some(&b"1"[..]));
        let swap = raw.compare_and_swap("a", Some("1"), "2").await?;
        assert!(swap.swapped);
        assert_eq!(swap.previous.as_deref(), Some(&b"1"[..]));
        assert_eq!(raw.get("a").await?.as_deref(), Some(&b"2"[..]));

        // An empty value is not the absence of one.
        assert!(!raw.compare_and_swap("z", Some(""), "1").await?.swapped);
        let swap = raw.compare_and_swap("z", None, "").await?;
        assert_eq!((swap.swapped, swap.previous), (true, None));
        assert!(!raw.compare_and_swap("z", None, "1").await?.swapped);
        let swap = raw.compare_and_swap("z", Some(""), "1").await?;
        assert_eq!((swap.swapped, swap.previous), (true, Some("".into())));

        // TiKV would take such a key here, but nowhere else.
        let too_long = raw.compare_and_swap(vec![b'k'; 9_000], None, "1").await;
        assert!(
            matches!(too_long, Err(Error::KeyTooLarge { .. })),
            "{too_long:?}"
        );
        Ok(())
    })
}

#[path = "../../../../io-tokio/examples/lease/lead.rs"]
mod example;
use example::lead;

use crate::{add_rule, clear_rules};

#[test]
fn a_lease_is_refused_until_its_holder_releases_it() -> Result<()> {
    let cluster = Cluster::builder().server_version("8.5.0").raw_ttl().start();
    pollster::block_on(async {
        let raw = cluster.raw_client().await?;
        let led = lead(&raw, "ann", 1, async {
            assert_eq!(lead(&raw, "bob", 1, async {}).await, Ok(false));
        });
        assert!(led.await?);
        assert!(lead(&raw, "bob", 1, async {}).await?);
        assert_eq!(raw.get("leader").await?, Some("nobody".into()));
        Ok(())
    })
}

#[test]
fn a_leader_that_crashes_is_replaced() -> Result<()> {
    let cluster = Cluster::builder().raw_ttl().start();
    pollster::block_on(async {
        let raw = cluster.raw_client().await?;
        // The call is dropped during its work.
        let (crashed, crash) = abortable(pending::<()>());
        let work = async {
            crash.abort();
            pending().await
        };
        select(Box::pin(lead(&raw, "ann", 1, work)), crashed).await;
        assert!(!lead(&raw, "bob", 1, async {}).await?);
        cluster.advance_time(Duration::from_secs(30));
        assert!(lead(&raw, "bob", 1, async {}).await?);
        Ok(())
    })
}

#[test]
fn a_leader_whose_release_has_failed_can_lead_again() -> Result<()> {
    let cluster = Cluster::builder().raw_ttl().start();
    pollster::block_on(async {
        let raw = cluster.raw_client().await?;
        let hasty = raw.with_timeout(Duration::from_secs(1));
        let work = async { add_rule(&cluster, |_| Some(Failure::ServerIsBusy)) };
        assert!(lead(&hasty, "ann", 1, work).await?);
        clear_rules(&cluster);
        assert!(!lead(&raw, "bob", 1, async {}).await?);
        assert!(lead(&raw, "ann", 2, async {}).await?);
        assert!(lead(&raw, "bob", 2, async {}).await?);
        Ok(())
    })
}

#[test]
fn a_key_is_deleted_if_it_holds_the_value() -> Result<()> {
    let cluster = Cluster::start();
    pollster::block_on(async {
        let plain = cluster.raw_client().await?;
        let refused = plain.compare_and_delete("a", "1").await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::InvalidArgument);

        let raw = plain.with_atomic();
        for (held, swapped) in [(None, false), (Some("2"), false), (Some("1"), true)] {
            if let Some(held) = held {
                raw.put("a", held).await?;
            }
            let swap = raw.compare_and_delete("a", "1").await?;
            assert_eq!(
                (swap.swapped, swap.previous),
                (swapped, held.map(Into::into))
            );
        }
        assert_eq!(raw.get("a").await?, None);
        Ok(())
    })
}

/// Such a store would write a value instead, and report success.
#[test]
fn compare_and_delete_is_refused_on_a_store_that_lacks_it() -> Result<()> {
    for (version, is_known) in [("8.5.4", false), ("v9.0.0", true), ("10.1.0", true)] {
        let cluster = Cluster::builder()
            .config(|config| config.store_version = version.into())
            .start();
        pollster::block_on(async {
            let raw = cluster.raw_client().await?.with_atomic();
            raw.put("a", "1").await?;
            let deleted = raw.compare_and_delete("a", "1").await;
            let error = deleted.err().map(|error| error.to_string());
            assert_eq!(error.is_none(), is_known, "{version}: {error:?}");
            assert!(error.is_none_or(|error| error.contains(version)));
            assert_eq!(raw.get("a").await?.is_none(), is_known);
            Ok::<_, Error>(())
        })?;
    }
    Ok(())
}

/// Wherever the leader stops, the client says either that nothing happened or that it does not know,
/// and the value was not swapped twice.
#[test]
fn a_swap_whose_response_is_lost_is_undetermined_and_not_repeated() {
    let lost = CrashPoint::Proposed { survives: false };
    for (end, point, outcome, held) in [
        (CrashKind::StoreCrash, CrashPoint::Applied, None, "2"),
        (CrashKind::StoreCrash, lost, None, "1"),
        (CrashKind::LeaderStepDown, CrashPoint::Applied, None, "2"),
        (CrashKind::LeaderStepDown, lost, None, "1"),
        (
            CrashKind::LeaderStepDown,
            CrashPoint::BeforePropose,
            Some(true),
            "2",
        ),
    ] {
        Simulation::seed(1).start_without_faults().run(async |sim| {
            let raw = sim.raw_client().await.expect("all is well").with_atomic();
            raw.put("a", "1").await.expect("all is well");
            let swap = {
                let raw = raw.clone();
                async move { raw.compare_and_swap("a", Some("1"), "2").await }
            };
            match (
                while_the_leader_stops(&sim, end, point, swap).await,
                outcome,
            ) {
                (Ok(swap), Some(swapped)) => assert_eq!(swap.swapped, swapped),
                (Err(error), None) => {
                    assert!(error.is_undetermined(), "{end:?} {point:?}: {error}")
                }
                (result, _) => panic!("{end:?} {point:?}: {result:?}"),
            }
            let value = raw.get("a").await.expect("all is well again");
            assert_eq!(value.as_deref(), Some(held.as_bytes()), "{end:?} {point:?}");
            Ok(())
        });
    }
}

/// Repeated, it could overwrite what a compare-and-swap has written since.
#[test]
fn an_atomic_write_whose_response_is_lost_is_undetermined_and_not_repeated() {
    Simulation::seed(1).start_without_faults().run(async |sim| {
        let plain = sim.raw_client().await.expect("all is well");
        let atomic = plain.with_atomic();
        let (deletes, reads) = (atomic.clone(), plain.clone());
        let message = kvrpcpb::RawPutRequest {
            key: "a".into(),
            value: "2".into(),
            for_cas: true,
            ..Default::default()
        };
        let put: BoxFuture<'static, Result<()>> =
            Box::pin(async move { atomic.put("a", "1").await });
        let sent = Box::pin(async move { plain.send(message).to_key("a").await.map(drop) });
        let delete = Box::pin(async move { deletes.compare_and_delete("a", "2").await.map(drop) });
        for write in [put, sent, delete] {
            let (end, point) = (CrashKind::LeaderStepDown, CrashPoint::Applied);
            let written = while_the_leader_stops(&sim, end, point, write).await;
            let error = written.expect_err("the response was lost");
            assert!(error.is_undetermined(), "{error}");
        }
        assert_eq!(reads.get("a").await.expect("all is well again"), None);
        Ok(())
    });
}

/// Makes a call whose write stops the leader at `point`. The leader is back after five seconds.
async fn while_the_leader_stops<T: Send + 'static>(
    sim: &Sim,
    end: CrashKind,
    point: CrashPoint,
    call: impl Future<Output = T> + Send + 'static,
) -> T {
    let (region, leader) = sim.with_cluster(|cluster, _| {
        let region = cluster.regions().iter().next().expect("there is one");
        let (id, leader) = (region.meta.id, region.leader.expect("it is led"));
        cluster.crash_next_write_at(leader, end, point);
        (id, leader)
    });
    let call = sim.spawn(call);
    sim.sleep(Duration::from_secs(5)).await;
    sim.with_cluster(|cluster, now_ms| {
        cluster.start_store(now_ms, leader);
        cluster.elect(now_ms, region, leader);
        cluster.send_region_heartbeat(region);
    });
    call.await
}
