//! The report of a failed run leads to the application's mistake.

use std::time::Duration;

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
