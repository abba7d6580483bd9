//! `Transaction::set_commit_after`: commits that wait for PD's clock.

use std::time::Duration;

use tikv_core::error::BackoffKind;
use tikv_core::stats::Stats;
use tikv_core::{Error, ErrorKind, Timestamp, TransactionOptions};
use tikv_mock::sim::Sim;

use crate::{calm, two_phase, writing};

const SECOND: Duration = Duration::from_secs(1);

/// From here on, each timestamp is the one before plus one.
fn stop_pds_clock(sim: &Sim) {
    sim.with_cluster(|cluster, now_ms| cluster.pd_mut().jump_tso(now_ms + 600_000));
}

// client-go: testOptionSuite/TestSetCommitWaitUntilTSO
#[test]
fn set_commit_wait_until_tso() {
    let both = TransactionOptions::optimistic;
    let ten_seconds = Timestamp::new(10_000, 0).as_u64();
    // The bound is so many timestamps after the start. A commit without a count of retries fails.
    for (options, ahead, max_lag, retries) in [
        (two_phase(), 0, SECOND, Some(0)),
        (two_phase(), 1, SECOND, Some(1)),
        (two_phase(), 2, SECOND, Some(2)),
        (two_phase(), 1, Duration::ZERO, None),
        (two_phase(), ten_seconds, SECOND, None),
        (both(), ten_seconds, SECOND, None),
        (both().causal_consistency(true), ten_seconds, SECOND, None),
    ] {
        calm(&[]).run(async |sim| {
            let (client, stats) = (sim.client().await?, Stats::new());
            client.snapshot().await?.get("k").await?;
            stop_pds_clock(&sim);
            let txn = client.with_stats(&stats).begin_with(options).await?;
            let first_ts = txn.start_timestamp().next();
            let after = Timestamp::from(txn.start_timestamp().as_u64() + ahead);
            txn.put("k", "v").await?;
            txn.set_commit_after(after, max_lag);
            let committed = txn.clone().commit().await;
            assert_eq!(txn.commit_after(), Some((after, max_lag)));
            let report = stats.report();
            let backoffs = report.backoffs.get(&BackoffKind::CommitTsLag);
            assert_eq!(backoffs.map_or(0, |it| it.count), retries.unwrap_or(0));
            assert_eq!(report.commit.commit_ts_lag.is_zero(), backoffs.is_none());
            let lag = &report.commit;
            assert_eq!(lag.commit_ts_lag_backoffs, retries.unwrap_or(0));
            assert_eq!(lag.first_lag_ts, backoffs.map(|_| first_ts));
            assert_eq!(lag.wait_until_ts, backoffs.map(|_| after));
            match (retries, committed) {
                (Some(_), Ok(committed)) => assert_eq!(committed.commit_ts, Some(after.next())),
                (None, Err(Error::CommitTsLag { wanted, .. })) => assert_eq!(wanted, after),
                other => panic!("{ahead} ahead: {other:?}"),
            }
            let found = client.snapshot().await?.get("k").await?;
            assert_eq!(found.is_some(), retries.is_some());
            Ok(())
        });
    }

    // PD is near the bound, but does not pass it in time. In client-go the same limit ends this
    // wait; here it is the timeout of the call.
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        stop_pds_clock(&sim);
        let txn = writing(&client, &["k"]).await?;
        let after = Timestamp::from(txn.start_timestamp().as_u64() + 100);
        txn.set_commit_after(after, Duration::from_millis(1));
        txn.set_timeout(SECOND);
        let began = sim.now();
        let error = txn.commit().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
        assert!(error.to_string().contains("set_commit_after"), "{error}");
        assert!(sim.now() - began <= SECOND);
        assert_eq!(client.snapshot().await?.get("k").await?, None);
        Ok(())
    });
}

/// The limit has no default: each call names it, and the last one applies.
// client-go: testOptionSuite/TestSetCommitWaitUntilTSOTimeout
#[test]
fn set_commit_wait_until_tso_timeout() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for (limits, commits) in [(&[1][..], false), (&[1, 2], true), (&[2, 1], false)] {
            let txn = writing(&client, &["k"]).await?;
            let after = Timestamp::new(txn.start_timestamp().physical_ms() + 1_500, 0);
            assert_eq!(txn.commit_after(), None);
            for seconds in limits {
                txn.set_commit_after(after, SECOND * *seconds);
                assert_eq!(txn.commit_after(), Some((after, SECOND * *seconds)));
            }
            match txn.commit().await {
                Ok(committed) => assert!(commits && committed.commit_ts > Some(after)),
                Err(Error::CommitTsLag { .. }) => assert!(!commits),
                Err(error) => panic!("{error}"),
            }
        }
        Ok(())
    });
}

#[test]
fn each_mode_commits_after_the_timestamp_that_the_caller_sets() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let second = Duration::from_secs(1);
        let plain = TransactionOptions::optimistic;
        for options in [two_phase(), plain(), plain().causal_consistency(true)] {
            for (ahead_ms, max_lag, waits) in [
                (0, Duration::ZERO, true),
                (500, second, true),
                (500, Duration::ZERO, false),
                (3_000, second, false),
            ] {
                let txn = client.begin_with(options.clone()).await?;
                let (began, start_ts) = (sim.now(), txn.start_timestamp());
                let after = Timestamp::new(start_ts.physical_ms() + ahead_ms, 0);
                txn.set_commit_after(after, max_lag);
                txn.put("k", "1").await?;
                let committed = txn.commit().await;
                let waited = sim.now() - began;
                match committed {
                    Ok(committed) => assert!(waits && committed.commit_ts > Some(after)),
                    Err(error) => assert!(
                        !waits && matches!(error, Error::CommitTsLag { .. }),
                        "{error}"
                    ),
                }
                assert!(waited < Duration::from_secs(1), "{waited:?}");
            }
        }
        Ok(())
    });
}
