//! The report of a failed run leads to the application's mistake.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use tikv::Transaction;

use crate::applications::failure;

const TIMEOUT: Duration = Duration::from_secs(2);

#[track_caller]
fn assert_in_order(report: &str, parts: &[&str]) {
    let mut rest = report;
    for part in parts {
        let found = rest.split_once(part);
        rest = found.unwrap_or_else(|| panic!("no {part:?} in {report}")).1;
    }
}

#[test]
fn a_report_has_the_line_the_faults_and_the_real_outcome_of_a_commit() {
    for (is_dropped, is_stored, result, outcome) in [
        (false, true, "→ Undetermined", "in fact it was committed"),
        (
            false,
            false,
            "→ Undetermined",
            "in fact it was not committed",
        ),
        (true, true, "→ dropped", "in fact it was committed"),
    ] {
        let report = failure(async |sim| {
            let client = sim.client().await?;
            sim.start_faults();
            for key in ["a", "b", "c"] {
                let is_unknown = if is_dropped {
                    sim.within(TIMEOUT, client.put(key, "v")).await.is_none()
                } else {
                    let result = client.with_timeout(TIMEOUT).put(key, "v").await;
                    result.is_err_and(|error| error.is_undetermined())
                };
                if is_unknown {
                    sim.log(|| format!("unknown at {:?}", sim.now()));
                    sim.stop_faults().await;
                    assert!(sim.cluster().get(key).is_some() != is_stored, "planted");
                }
            }
            Ok(())
        });
        assert_in_order(
            &report,
            &["planted", file!(), "faults:\n", "calls:\n", "put: ", result],
        );
        assert_in_order(
            &report,
            &[result, outcome, "unknown at", "region", "replay: "],
        );
    }
}

#[test]
fn a_report_has_the_values_that_were_read_and_the_regions() {
    let report = failure(async |sim| {
        let client = sim.client().await?;
        client.batch_put([("a", "1"), ("b", "2")]).await?;
        client.snapshot().await?.batch_get(["a", "c"]).await?;
        sim.start_faults();
        let regions = sim.with_cluster(|cluster, _| cluster.regions().len());
        let _ = tokio::spawn(async move { assert!(regions < 3) }).await;
        Ok(())
    });
    let read = r#"batch_get: "a" is "1", "c" is missing → Ok"#;
    assert_in_order(
        &report,
        &[
            file!(),
            "faults: none",
            read,
            r#"3 regions, split at "a", "b""#,
        ],
    );
}

#[test]
fn a_report_has_a_commit_that_was_dropped_before_its_first_request() {
    let report = failure(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin().await?;
        txn.put("k", "v").await?;
        sim.cancel_after(0, txn.commit()).await;
        sim.sleep(TIMEOUT).await;
        client.snapshot().await?.scan(..).into_vec().await?;
        panic!("planted");
    });
    let write = r#""k" = "v" → continued in the background; in fact it was committed"#;
    assert_in_order(
        &report,
        &["commit → dropped", write, "scan: ", r#""k" is "v""#],
    );
}

#[test]
fn a_report_has_a_raw_write_that_is_applied_after_its_call() {
    let report = failure(async |sim| {
        let raw = sim.raw_client().await?;
        raw.get("k").await?;
        let before_arrival = sim.config().latency.min / 2;
        sim.within(before_arrival, raw.put("k", "v")).await;
        sim.sleep(TIMEOUT).await;
        panic!("planted");
    });
    assert_in_order(
        &report,
        &[
            "not written by then",
            r#"after the end of its call: "k" = "v""#,
        ],
    );
}

#[test]
fn a_report_explains_a_client_that_was_kept_across_a_crash() {
    let report = failure(async |sim| {
        let mut kept = None;
        sim.start_faults();
        sim.process("writer", async |client| {
            let _ = kept.get_or_insert(client).put("k", "v").await;
        })
        .await;
        Ok(())
    });
    assert_in_order(&report, &["the client of a process that has crashed"]);
}

#[test]
fn a_run_that_passes_does_not_call_the_closure_of_a_log_line() {
    tikv_mock::simulate("lazy", async |sim| {
        let client = sim.client().await?;
        sim.start_faults();
        sim.log(|| panic!("the line is not needed"));
        client.get("a").await.ok();
        Ok(())
    });
}

#[test]
fn a_report_has_the_rows_of_all_regions_of_a_scan() {
    let keys = ["row/a", "row/b", "row/c", "row/d"];
    let report = failure(async |sim| {
        for key in keys {
            sim.cluster().put(key, "1");
            sim.cluster().split_at(key);
        }
        (0..30).for_each(|row| sim.cluster().put(format!("z/{row}"), "2"));
        let snapshot = sim.client().await?.snapshot().await?;
        snapshot.scan("row/".."z").into_vec().await?;
        snapshot.scan("z"..).page_size(100).into_vec().await?;
        panic!("planted");
    });
    let rows = keys.map(|key| format!("{key:?} is \"1\""));
    assert_in_order(&report, &rows.each_ref().map(String::as_str));
    assert_in_order(&report, &[r#""z/0" is "2""#, "and 6 more"]);
}

#[test]
fn a_report_has_the_batches_of_a_feed() {
    let report = failure(async |sim| {
        let client = sim.client().await?;
        let mut feed = client.watch("a".."b").await?;
        client.put("a", "1").await?;
        let deleted = client.delete("a").await?.commit_ts;
        while Some(feed.checkpoint()) < deleted {
            feed.try_next().await?;
        }
        panic!("planted");
    });
    let changes = [r#"feed: "a" is "1""#, r#""a" is missing"#];
    assert_in_order(&report, &["watch_range → Ok", changes[0], changes[1]]);
}

#[test]
fn a_report_has_the_end_of_each_attempt() {
    let (runs, report) = (AtomicUsize::new(0), |runs: &AtomicUsize| {
        failure(async |sim| {
            let client = sim.client().await?;
            let count = AtomicUsize::new(0);
            let append = async |txn: Transaction| {
                count.fetch_add(1, Relaxed);
                let old = txn.get("log").await?.unwrap_or_default();
                txn.put("log", [&old[..], b"x"].concat()).await
            };
            join_all((0..3).map(|_| client.transact(append))).await;
            // Every seed fails, and the report is that of the first.
            if sim.config().seed == 0 {
                runs.store(count.into_inner(), Relaxed);
            }
            panic!("planted");
        })
    });
    let report = report(&runs);
    let ends = ["attempt not committed", "→ WriteConflict", "x\" → Ok"];
    let lines = report.lines().filter(|line| !line.contains(" get: "));
    let ended = lines.filter(|line| ends.iter().any(|end| line.contains(end)));
    assert!(report.contains("is ahead in the queue"), "{report}");
    assert_eq!(ended.count(), runs.into_inner(), "{report}");
}

#[test]
fn a_report_names_a_plain_read_before_an_overwrite() {
    let report = failure(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_pessimistic().await?;
        txn.get("count").await?;
        client.put("count", "1").await?;
        txn.put("count", "1").await?;
        txn.commit().await?;
        panic!("planted");
    });
    assert_in_order(&report, &["hint: ", r#""count" without a lock"#]);
}
