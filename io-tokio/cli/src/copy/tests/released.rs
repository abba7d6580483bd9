//! Files and records that the programs of `e8eed29c`, `3f0a4b35` and `14fe5e68` have written,
//! of the same four rows.

use std::fs;

use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;

use super::*;
use crate::copy::batch::RESERVED;

/// The timestamps in each `cut.jsonl.partial`, which are shortly before those of the records.
const AT_E8EED29C: Timestamp = Timestamp::from_u64(471500004467146753);
const AT_3F0A4B35: Timestamp = Timestamp::from_u64(471521669433786370);
const AT_14FE5E68: Timestamp = Timestamp::from_u64(471539871394562050);
const ENDED_KEY: &[u8] = b"\xfftikv-mirror/\xffended/6c019dcae109903f";
const INCOMPLETE_KEY: &[u8] = b"\xfftikv-mirror/\xffincomplete/6c019dcae109903f";
const VALUE: &[u8] = b"\xff\0\xc3\xbc";

fn sample(release: &str, name: &str) -> Vec<u8> {
    fs::read(format!(
        "{}/tests/copy/samples/{release}/{name}",
        env!("CARGO_MANIFEST_DIR")
    ))
    .unwrap()
}

/// A cluster with the rows of the samples, a minute after this time.
async fn after(exported: Timestamp, cluster_id: u64) -> (GrpcCluster, TransactionClient) {
    // On a simulated network, its clock begins before them.
    let served = GrpcCluster::builder()
        .config(tikv_mock::cluster::Config {
            cluster_id,
            ..Default::default()
        })
        .network(&Network::new())
        .start()
        .await
        .unwrap();
    let cluster = served.cluster();
    let client = cluster.client().await.unwrap();
    (0..4).for_each(|index| cluster.put(format!("k/{index}"), VALUE));
    cluster.advance_time(
        crate::gc::age(client.current_timestamp().await.unwrap(), exported) + secs(60),
    );
    (served, client)
}

#[tokio::test(start_paused = true)]
async fn a_file_is_imported_and_a_partial_one_resumed() {
    for (release, at, barrier, flags) in [
        (
            "e8eed29c",
            AT_E8EED29C,
            "tikv export 471500004467146753",
            "",
        ),
        (
            "3f0a4b35",
            AT_3F0A4B35,
            "tikv export 471521669435359234",
            "--base64 --at now",
        ),
        (
            "14fe5e68",
            AT_14FE5E68,
            "tikv export 471539871395086338",
            "--base64 --at now",
        ),
    ] {
        let ((_source, source), folder) = (after(at, 1).await, tempfile::tempdir().unwrap());
        source
            .gc()
            .barrier(barrier, at, secs(60))
            .await
            .unwrap()
            .leave();
        let path = folder.path().join("f");
        fs::write(
            path.with_extension("partial"),
            sample(release, "cut.jsonl.partial"),
        )
        .unwrap();
        assert_eq!(export(&source, &path, flags).await.unwrap(), at);
        for file in [sample(release, "whole.jsonl.gz"), fs::read(path).unwrap()] {
            let (_target, target) = site(2).await;
            import(&target, file, "").await.unwrap();
            assert_eq!(all_rows(&target).await, all_rows(&source).await);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_is_resumed() {
    for (release, at) in [
        ("e8eed29c", AT_E8EED29C),
        ("3f0a4b35", AT_3F0A4B35),
        ("14fe5e68", AT_14FE5E68),
    ] {
        for (name, copied) in [("copying.json", 2), ("following.json", 4)] {
            let ((_source, source), (cluster, target)) = (after(at, 1).await, site(2).await);
            (0..copied).for_each(|index| cluster.put(format!("k/{index}"), VALUE));
            cluster.put([RESERVED, b"k/"].concat(), sample(release, name));
            source.delete("k/0").await.unwrap();
            mirror(&source, &target, "--once").await.unwrap();
            assert_eq!(rows(&target).await.unwrap(), all_rows(&source).await);
            forget(&target).await.unwrap();
            assert_eq!(all_rows(&target).await, all_rows(&source).await);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_resumed_first_copy_keeps_its_stored_overwrite_flag() {
    // The second has run with `--overwrite --max-deletes 1`.
    for (name, extra_keys, refusal) in [
        ("copying.json", 1, Some("the target holds data")),
        ("copying-overwrite.json", 1, None),
        ("copying-overwrite.json", 2, Some("`--max-deletes 1`")),
    ] {
        let ((_source, source), (cluster, target)) = (after(AT_14FE5E68, 1).await, site(2).await);
        (0..2).for_each(|index| cluster.put(format!("k/{index}"), VALUE));
        (0..extra_keys).for_each(|index| cluster.put(format!("k/extra{index}"), ""));
        cluster.put([RESERVED, b"k/"].concat(), sample("14fe5e68", name));
        let before = rows(&target).await;
        let ended = mirror(&source, &target, "--once").await;
        if let Some(part) = refusal {
            assert_fails(ended, part);
            assert_eq!(rows(&target).await, before);
        } else {
            ended.unwrap();
            assert_eq!(rows(&target).await, rows(&source).await);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_end_record_refuses_the_kinds_of_mirrors_that_it_names() {
    for (name, allowed) in [
        ("ended-nothing.json", [true, true]),
        ("ended-overwrite.json", [true, false]),
        ("ended-all.json", [false, false]),
    ] {
        for (flags, is_allowed) in ["--once", "--once --overwrite"].into_iter().zip(allowed) {
            let ((_source, source), (cluster, target)) =
                (after(AT_14FE5E68, 1).await, site(2).await);
            cluster.put(ENDED_KEY, sample("14fe5e68", name));
            let ended = mirror(&source, &target, flags).await;
            match is_allowed {
                true => ended.unwrap(),
                false => assert_fails(ended, "was ended at 2027-01-01T05:37:"),
            }
            forget(&target).await.unwrap();
            let rows = all_rows(&target).await.len();
            assert_eq!(rows, if is_allowed { 4 } else { 0 }, "{name} {flags}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_mirror_protects_its_target_but_allows_a_refresh() {
    for (name, flags, source_id, change, is_allowed) in [
        ("ended.json", "--once", 1, "source", true),
        ("ended.json", "", 1, "source", false),
        ("ended.json", "--once", 3, "source", false),
        ("ended.json", "--once", 1, "target", false),
        ("ended.json", "--once", 1, "cleared", false),
        ("ended.json", "--once", 1, "none", true),
        ("ended.json", "--once", 1, "both cleared", true),
        ("ended.json", "", 1, "none", false),
        ("ended-source-lost.json", "--once", 1, "source", false),
    ] {
        let ((_source, source), (_target, target)) = (
            after(AT_3F0A4B35, source_id).await,
            after(AT_3F0A4B35, 2).await,
        );
        target
            .put(ENDED_KEY, sample("3f0a4b35", name))
            .await
            .unwrap();
        match change {
            "source" => _ = source.put("k/new", "").await.unwrap(),
            "target" => _ = target.put("k/new", "").await.unwrap(),
            "cleared" => {
                _ = source
                    .delete_range_in_batches(range(), |_, _| {})
                    .await
                    .unwrap()
            }
            "both cleared" => {
                for side in [&source, &target] {
                    side.delete_range_in_batches(range(), |_, _| {})
                        .await
                        .unwrap();
                }
            }
            _ => {}
        }
        let (before, flags) = (all_rows(&target).await, format!("--overwrite {flags}"));
        let ended = tokio::time::timeout(secs(60), mirror(&source, &target, &flags))
            .await
            .unwrap();
        if is_allowed {
            ended.unwrap();
            assert_eq!(rows(&target).await, rows(&source).await);
        } else {
            assert_fails(ended, "was ended at 2026-12-31T10:20:");
            assert_eq!(all_rows(&target).await, before);
            forget(&target).await.unwrap();
            mirror(&source, &target, "--once --overwrite")
                .await
                .unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_import_is_completed_and_its_record_removed() {
    let ((_source, source), (cluster, target)) = (after(AT_3F0A4B35, 1).await, site(2).await);
    cluster.put("k/0", VALUE);
    cluster.put(INCOMPLETE_KEY, sample("3f0a4b35", "incomplete.json"));
    assert_eq!(backup(&target).await.unwrap().lines().count(), 3);
    let (_next, next) = site(3).await;
    mirror(&target, &next, "--once --overwrite").await.unwrap();
    import(&target, sample("3f0a4b35", "whole.jsonl.gz"), "")
        .await
        .unwrap();
    assert_eq!(all_rows(&target).await, all_rows(&source).await);
}
