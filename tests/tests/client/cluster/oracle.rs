//! Timestamps that a client derives from PD's: cached and stale ones, the expiry of locks, and the
//! check of read timestamps. (client-go: `oracle/oracles`)

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all, select_all};
use tikv_core::driver::Action;
use tikv_core::{Error, ProtocolConfig, Result, Timestamp, TransactionClient, TransactionOptions};
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;
use tikv_tests::kit::Wrapper;

use crate::{Requests, SECOND, WAY, calm, client_with, leader_of};

/// Sets PD's clock ahead, so that its next timestamps differ in their logical part only. Returns
/// their physical part.
fn hold_pd_clock(sim: &Sim, ahead_ms: u64) -> u64 {
    sim.with_cluster(|cluster, now_ms| {
        cluster.pd_mut().jump_tso(now_ms + ahead_ms);
        now_ms + ahead_ms
    })
}

/// Takes a timestamp as another client would.
fn granted_elsewhere(sim: &Sim) -> Timestamp {
    sim.with_cluster(|cluster, now_ms| cluster.pd_mut().next_tso(now_ms).into())
}

fn plus(version: Timestamp, count: u64) -> Timestamp {
    (version.as_u64() + count).into()
}

/// Reads at a version. Returns whether the client has accepted it.
async fn is_valid(client: &TransactionClient, version: Timestamp, stale: bool) -> Result<bool> {
    match client
        .snapshot_at(version)
        .with_stale_read(stale)
        .get("k")
        .await
    {
        Ok(_) => Ok(true),
        Err(Error::InvalidArgument { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// The simulated PD takes the place of the local oracle. (client-go: `TestLocalOracle`)
#[test]
fn local_oracle() {
    calm(&[]).run(async |sim| {
        let granted: BTreeSet<_> = (0..100_000).map(|_| granted_elsewhere(&sim)).collect();
        assert_eq!(granted.len(), 100_000);
        Ok(())
    });
}

/// An expired lock has no time left, where client-go returns a negative time. (client-go:
/// `TestIsExpired`, `TestLocalOracle_UntilExpired`)
#[test]
fn is_expired_and_until_expired() {
    /// Added to the TTLs and to the age, so that there is time to fetch the locks.
    const HEAD_START_MS: u64 = 1_000;
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let start_ts = client.current_timestamp().await?;
        for (key, ttl_ms) in [("a", 5), ("b", 6), ("c", 14), ("d", 200)] {
            sim.with_cluster(|cluster, now_ms| {
                let (store, context) = leader_of(cluster, key);
                let request = kvrpcpb::PrewriteRequest {
                    context: Some(Box::new(context)),
                    mutations: vec![kvrpcpb::Mutation {
                        key: key.into(),
                        value: "v".into(),
                        ..Default::default()
                    }],
                    primary_lock: "a".into(),
                    start_version: start_ts.as_u64(),
                    lock_ttl: HEAD_START_MS + ttl_ms,
                    ..Default::default()
                };
                assert_eq!(cluster.kv_prewrite(now_ms, store, request).errors, []);
            });
        }
        let (mut scan, mut locks) = (client.locks().scan("a"..), Vec::new());
        while let Some(lock) = scan.try_next().await? {
            locks.push(lock);
        }
        let age_ms = client.current_timestamp().await?.physical_ms() - start_ts.physical_ms();
        sim.sleep(Duration::from_millis(HEAD_START_MS + 10 - age_ms))
            .await;
        let left = locks.iter().map(|lock| client.oracle().time_left(lock));
        assert_eq!(
            Vec::from_iter(left),
            [0, 0, 4, 190].map(Duration::from_millis)
        );
        Ok(())
    });
}

/// (client-go: `TestPdOracle_GetStaleTimestamp`)
#[test]
fn get_stale_timestamp() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let now = client.current_timestamp().await?;
        let stale = client.stale_snapshot(Duration::from_secs(10)).await?;
        let age_ms = now.physical_ms() - stale.timestamp().physical_ms();
        assert!(age_ms.abs_diff(10_000) <= 100, "{age_ms} ms");
        for seconds in [1_000_000_000_000, u64::MAX] {
            let refused = client.stale_snapshot(Duration::from_secs(seconds)).await;
            assert!(matches!(refused, Err(Error::InvalidArgument { .. })));
        }
        Ok(())
    });
}

/// The interval is an option of the client. (client-go:
/// `TestPdOracle_SetLowResolutionTimestampUpdateInterval`)
#[test]
fn low_resolution_timestamp_update_interval() {
    for interval in [50, 150, 500].map(Duration::from_millis) {
        calm(&[]).run(async move |sim| {
            let client =
                client_with(&sim, |it| it.oracle.low_resolution_interval = interval).await?;
            let oracle = client.oracle();
            let first = client.current_timestamp().await?;
            assert_eq!(oracle.low_resolution().await?, first);
            let mut newest = client.current_timestamp().await?;
            assert!(newest > first);

            let began = sim.now();
            for _ in 0..2 {
                let known = newest;
                while newest == known && sim.now() - began <= 3 * interval {
                    sim.sleep(Duration::from_millis(1)).await;
                    newest = oracle.low_resolution().await?;
                }
                assert!(newest > known);
            }
            let time = sim.now() - began;
            assert!(time >= 2 * interval && time <= 3 * interval, "{time:?}");
            Ok(())
        });
    }
}

/// (client-go: `TestValidateReadTS`)
#[test]
fn validate_read_ts_of_stale_reads() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        assert!(!is_valid(&client, Timestamp::MAX, true).await?);
        assert!(is_valid(&client, Timestamp::MAX, false).await?);
        assert!(is_valid(&client, 1.into(), true).await?);

        // The check takes one timestamp. client-go takes a second one, because its first may be
        // older than the read, and so accepts a version that is two ahead.
        hold_pd_clock(&sim, 10_000);
        for (ahead, expected) in [(1, true), (2, false), (3, false)] {
            let version = plus(client.current_timestamp().await?, ahead);
            assert_eq!(
                is_valid(&client, version, true).await?,
                expected,
                "{ahead} ahead"
            );
        }
        let version = plus(client.current_timestamp().await?, 3);
        granted_elsewhere(&sim);
        granted_elsewhere(&sim);
        assert!(is_valid(&client, version, true).await?);
        Ok(())
    });
}

/// Checks share their requests to PD, and one that is dropped does not fail the others.
/// (client-go: `TestValidateReadTSForStaleReadReusingGetTSResult`)
#[test]
fn validate_read_ts_for_stale_read_reusing_get_ts_result() {
    let run = calm(&[]).configure(|config| config.batch_commands = true);
    run.run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        for (round, dropped) in (1..).zip([None, None, Some(0), Some(1)]) {
            assert!(is_valid(&client, client.current_timestamp().await?, true).await?);
            // PD's clock is held, so its timestamps count those that it has granted to others.
            let probes = std::cell::Cell::new(0);
            let granted = || granted_elsewhere(&sim).as_u64() - probes.replace(probes.get() + 1);
            let asked = || (granted(), seen.count("Get"));
            let pd_ms = hold_pd_clock(&sim, round * 10_000);
            // The simulator has up to 16 requests to PD in flight. The checks wait behind those.
            let mut earlier = pin!(join_all((0..16).map(|_| client.current_timestamp())));
            assert!(earlier.as_mut().now_or_never().is_none());

            let offsets = [-2, 2, -1, 1, 0];
            let mut expected = Vec::from(offsets.map(|ms| ms <= 0));
            let versions = offsets.map(|ms| Timestamp::new(pd_ms.saturating_add_signed(ms), 0));
            let mut checks = Vec::from(versions.map(|at| Box::pin(is_valid(&client, at, true))));
            assert!(
                sim.within(WAY * 5 / 4, select_all(&mut checks))
                    .await
                    .is_none()
            );
            let before = asked();
            // Until their request has reached PD.
            while asked().0 == before.0 {
                assert!(sim.within(WAY / 8, select_all(&mut checks)).await.is_none());
            }
            let after_request = asked().0;
            if let Some(index) = dropped {
                drop(checks.remove(index));
                expected.remove(index);
            }
            assert!(
                sim.within(WAY * 3 / 4, select_all(&mut checks))
                    .await
                    .is_none()
            );
            assert_eq!(asked().1, before.1, "nothing is read before PD responds");

            let results = join_all(checks).await;
            assert_eq!(results.into_iter().collect::<Result<Vec<_>>>()?, expected);
            assert_eq!(asked().0, after_request, "they share one request");
            assert!(asked().1 > before.1);
        }
        Ok(())
    });
}

/// (client-go: `TestValidateReadTSForNormalReadDoNotAffectUpdateInterval`)
#[test]
fn validate_read_ts_for_normal_read_do_not_affect_update_interval() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        hold_pd_clock(&sim, 10_000);
        let now = client.current_timestamp().await?;
        // Each check of an unknown version takes the next timestamp.
        for (ahead, expected) in [(0, true), (1, true), (3, false), (3, true)] {
            assert_eq!(
                is_valid(&client, plus(now, ahead), false).await?,
                expected,
                "{ahead} ahead"
            );
        }
        // The last of them is cached for the whole interval of two seconds.
        sim.sleep(Duration::from_millis(1_900)).await;
        assert_eq!(client.oracle().low_resolution().await?, plus(now, 3));
        sim.sleep(Duration::from_millis(100)).await;
        assert!(client.oracle().low_resolution().await? > plus(now, 3));
        Ok(())
    });
}

/// A check does not rely on the response to an earlier one, which may be older than its version.
/// (client-go: `TestValidateReadTSFromDifferentSource`)
#[test]
fn validate_read_ts_from_different_source() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        hold_pd_clock(&sim, 10_000);
        let now = client.current_timestamp().await?;
        assert_eq!(client.oracle().low_resolution().await?, now);

        // PD has granted the timestamp of the first check, and the response is on its way.
        let mut first = Box::pin(is_valid(&client, plus(now, 1), false));
        assert!(sim.within(WAY * 3 / 2, &mut first).await.is_none());
        let others: Vec<_> = (0..11).map(|_| granted_elsewhere(&sim)).collect();
        assert_eq!(others[10], plus(now, 12));
        assert_eq!(client.oracle().low_resolution().await?, now);

        let (first, second) = join(first, is_valid(&client, others[10], false)).await;
        assert_eq!((first?, second?), (true, true));
        Ok(())
    });
}

#[test]
fn a_timestamp_is_cached_for_the_low_resolution_interval() {
    calm(&[]).run(async |sim| {
        let interval = 30 * SECOND;
        let client = client_with(&sim, |it| it.oracle.low_resolution_interval = interval).await?;
        let first = client.current_timestamp().await?;
        sim.sleep(interval - SECOND).await;
        assert_eq!(client.oracle().low_resolution().await?, first);
        sim.sleep(2 * SECOND).await;
        assert!(client.oracle().low_resolution().await? > first);
        Ok(())
    });
}

/// A client whose requests for timestamps wait for `delay` before PD serves them.
pub(crate) async fn client_with_slow_pd(
    sim: &Sim,
    delay: Duration,
    change: impl FnOnce(&mut ProtocolConfig),
) -> Result<TransactionClient> {
    let of_hook = sim.clone();
    let driver = Wrapper::new(Arc::new(sim.driver())).on_start(move |inner, action, reply| {
        let Action::Timestamp(request) = action else {
            return inner.start(action, reply);
        };
        let (sim, inner, request) = (of_hook.clone(), inner.clone(), request.clone());
        of_hook.spawn(async move {
            sim.sleep(delay).await;
            inner.start(Action::Timestamp(&request), reply);
        });
        Wrapper::HANDLED
    });
    let mut config = ProtocolConfig::default();
    config.pd.timeout = SECOND * 60;
    change(&mut config);
    TransactionClient::connect_on(Arc::new(driver), sim.pd_endpoints(), config).await
}

#[test]
fn the_timestamps_of_a_slow_pd_are_cached() {
    calm(&[]).run(async |sim| {
        let client = client_with_slow_pd(&sim, SECOND * 8, |_| {}).await?;
        let granted = client.current_timestamp().await?;
        assert_eq!(client.oracle().low_resolution().await?, granted);
        Ok(())
    });
}

#[test]
fn the_wait_for_a_first_timestamp_does_not_count_towards_max_age() {
    calm(&[]).run(async |sim| {
        let change = |config: &mut ProtocolConfig| config.txn.max_age = SECOND * 20;
        let client = client_with_slow_pd(&sim, SECOND * 40, change).await?;
        // This commit gets no timestamp, so it checks an estimate of its age.
        let options = TransactionOptions::optimistic().causal_consistency(true);
        let txn = client.begin_with(options).await?;
        txn.put("k", "v").await?;
        Ok(txn.commit().await.map(drop)?)
    });
}

#[test]
fn a_stale_snapshot_is_not_too_young_after_slow_timestamps() {
    for (delay, count) in [(8, 1), (40, 1), (40, 2)] {
        calm(&[]).run(async move |sim| {
            let client = client_with_slow_pd(&sim, SECOND * delay, |_| {}).await?;
            for _ in 0..count {
                client.current_timestamp().await?;
            }
            let stale = client.stale_snapshot(SECOND * 60).await?;
            let age_ms = granted_elsewhere(&sim).physical_ms() - stale.timestamp().physical_ms();
            assert!(
                age_ms.abs_diff(60_000) <= 100,
                "{age_ms} ms after {count} timestamps that took {delay} s"
            );
            Ok(())
        });
    }
}
