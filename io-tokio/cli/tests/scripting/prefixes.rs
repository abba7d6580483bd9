//! `delete --prefix`. Its question is tested in `terminal`.

use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::json;
use tikv_mock::Failure;
use tikv_mock::cluster::store::DiskUsage;

use crate::program::{start, tikv};

#[tokio::test]
async fn a_prefix_is_deleted_only_with_consent() {
    for raw in ["", " --raw"] {
        let cluster = start().await;
        let run = async |line: &str| tikv(&cluster, &format!("{line}{raw}")).await;
        for key in ["a", "a/", "a/\\xff", "a0"] {
            run(&format!("put {key} v")).await.ok();
        }
        run("delete --prefix a/").await.reports(1, "needs `--yes`");
        run("delete --prefix= --yes")
            .await
            .reports(1, "`--prefix` is empty");
        run("delete --prefix a/ a --yes")
            .await
            .reports(2, "cannot be used with");
        assert_eq!(run("scan").await.ok().lines().count(), 4);
        let printed = run("delete --prefix a/ -y").await.ok();
        assert_eq!(
            printed,
            if raw.is_empty() {
                "a/  2 rows deleted\n"
            } else {
                ""
            }
        );
        assert_eq!(run("scan --keys-only").await.ok(), "a\na0\n");
    }
}

#[tokio::test]
async fn a_failed_deletion_reports_its_rows_and_can_be_repeated() {
    let served = start().await;
    let (cluster, prewrites) = (served.cluster(), AtomicU32::new(0));
    cluster.split_at("a/2");
    (0..5).for_each(|row| cluster.put(format!("a/{row}"), "v"));
    cluster.on_request(move |request| {
        let fails = request.command == "Prewrite" && prewrites.fetch_add(1, Ordering::Relaxed) > 0;
        fails.then_some(Failure::DiskFull)
    });
    let failed = tikv(&served, "delete --prefix a/ --yes --timeout 3s").await;
    assert!(matches!(failed.status, Some(1 | 3)), "{failed:?}");
    assert!(
        failed.error.contains("at least 2 rows deleted; repeat"),
        "{failed:?}"
    );
    cluster.on_request(|_| None);
    let repeated = tikv(&served, "delete --prefix a/ --yes --json").await;
    assert_eq!(
        repeated.first_json(),
        json!({ "prefix": "a/", "deleted": 3 })
    );
    cluster.assert_no_locks();
}

#[tokio::test]
async fn keys_and_prefixes_are_deleted_on_almost_full_disks() {
    for raw in ["", " --raw"] {
        let served = start().await;
        let run = async |line: &str| {
            tikv(&served, &format!("{line} --timeout 10s{raw}"))
                .await
                .ok()
        };
        run("put a v").await;
        run("put b/1 v").await;
        served.with(|state, _| {
            for id in state.store_ids().collect::<Vec<_>>() {
                state.store_mut(id).unwrap().disk = DiskUsage::AlmostFull;
            }
        });
        run("delete a").await;
        run("delete --prefix b/ --yes").await;
        assert_eq!(run("scan").await, "");
    }
}
