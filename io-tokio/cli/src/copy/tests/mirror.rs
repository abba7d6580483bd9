//! The rules of mirrors and their checkpoints, in virtual time.

use tokio::time::{sleep, timeout};

use super::*;
use crate::copy::batch::RESERVED;
use crate::copy::records::Location;
use crate::gc::drop_barrier;

/// A checkpoint of version 1, which all later releases must resume.
const SAMPLE: &str = include_str!("../../../tests/copy/samples/v1-checkpoint.json");

async fn clusters() -> (Cluster, TransactionClient, Cluster, TransactionClient) {
    let ((from, source), (to, target)) = (site(1).await, site(2).await);
    from.put("k/1", "1");
    (from, source, to, target)
}

#[tokio::test(start_paused = true)]
async fn a_mirror_takes_over_only_from_one_with_the_same_source_and_range() {
    let ((_source, source, _target, target), (_other, other)) = (clusters().await, site(3).await);
    let later = async {
        sleep(secs(5)).await;
        for (source, flags) in [
            (&other, ""),
            (&source, "--from k/a --to k/b"),
            (&source, "--from k/ --to m"),
        ] {
            assert_fails(
                mirror(source, &target, flags).await,
                "another range or source (the keys `--from 'k/' --to 'k0'` of cluster 1)",
            );
        }
        mirror(&source, &target, "--once --from a --to k/")
            .await
            .unwrap();
        mirror(&source, &target, "--once").await.unwrap();
    };
    assert_fails(
        tokio::join!(mirror(&source, &target, ""), later).0,
        "taken over",
    );
}

#[tokio::test(start_paused = true)]
async fn the_sample_checkpoint_is_continued_and_a_later_version_refused() {
    let (_source, source, cluster, target) = clusters().await;
    let key = [RESERVED, b"k/"].concat().into();
    let stored = [Record::parse(&key, SAMPLE.as_bytes())];
    assert_eq!(stored[0].encode().unwrap(), SAMPLE.trim_end().as_bytes());
    let new = MirrorState::new(&range(), Location::of(&source), 9.into());
    let resumed = ownership::continued(&stored, &new).unwrap().unwrap();
    assert_eq!(resumed.timestamp().as_u64(), 463963668742144001);
    assert_eq!(resumed.barrier_name(), "tikv mirror 463963668480000001");
    assert_eq!(resumed.copy_from, None);
    cluster.put(&key, SAMPLE.replace("\"version\":1", "\"version\":2"));
    assert_fails(
        mirror(&source, &target, "--overwrite").await,
        "from a later version",
    );
}

#[tokio::test(start_paused = true)]
async fn a_mirror_outlasts_an_outage_until_its_barrier_would_have_expired() {
    let (from, source, to, target) = clusters().await;
    let minutes = |count: u64| Duration::from_secs(count * 60);
    let operator = async {
        for (value, time) in [("2", minutes(3)), ("3", minutes(30))] {
            sleep(Duration::from_secs(10)).await;
            let outage = to.stop_pd();
            from.put("k/1", value);
            sleep(time).await;
            drop(outage);
        }
    };
    let start = tokio::time::Instant::now();
    tokio::select! {
        () = operator => panic!("the mirror did not give up"),
        ended = mirror(&source, &target, "--barrier-ttl 5m") => {
            assert!(ended.unwrap_err().to_string().starts_with("at the target: "));
        }
    }
    assert!(start.elapsed() > minutes(8));
    assert_eq!(to.get("k/1"), Some("2".into()));
}

#[tokio::test(start_paused = true)]
async fn two_clusters_do_not_mirror_each_other() {
    let (_source, source, _target, target) = clusters().await;
    mirror(&source, &target, "--once").await.unwrap();
    let error = mirror(&target, &source, "--once --overwrite")
        .await
        .unwrap_err();
    assert!(error.to_string().contains("replication loop"), "{error}");
    forget(&target).await.unwrap();
    mirror(&target, &source, "--once --overwrite")
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn mirrors_that_start_together_in_both_directions_leave_at_most_one() {
    for delay in (0..400).step_by(25) {
        let ((from, east), (to, west)) = (site(1).await, site(2).await);
        for cluster in [&from, &to] {
            cluster.on_request(|it| {
                it.store
                    .map(|_| tikv_mock::Failure::Delay(Duration::from_millis(30)))
            });
        }
        let run = async |source, target, delay| {
            sleep(Duration::from_millis(delay)).await;
            let Ok(ended) = timeout(secs(10), mirror(source, target, "")).await else {
                return true;
            };
            assert_fails(ended, "replication loop");
            assert_eq!(all_rows(target).await, [], "after {delay} ms");
            false
        };
        assert_ne!(
            tokio::join!(run(&east, &west, 0), run(&west, &east, delay)),
            (true, true)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_ring_of_mirrors_is_refused_only_if_their_ranges_share_a_key() {
    let sites = [site(1).await, site(2).await, site(3).await];
    let [a, b, c] = sites.each_ref().map(|it| &it.1);
    mirror(a, b, "--once --from a --to b").await.unwrap();
    mirror(b, c, "--once --from a --to c").await.unwrap();
    assert_fails(
        mirror(c, a, "--once --from a --to c").await,
        "replication loop",
    );
    mirror(c, a, "--once --from b --to c").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_mirror_of_an_incomplete_copy_is_refused_or_marked_incomplete() {
    let sites = [site(1).await, site(2).await, site(3).await];
    let [a, b, c] = sites.each_ref().map(|it| &it.1);
    fill(a, 20, "1").await.unwrap();
    assert!(timeout(secs(3), mirror(a, b, "--rate 10")).await.is_err());
    for flags in ["--once", "--overwrite"] {
        assert_fails(mirror(b, c, flags).await, "are incomplete");
        assert_eq!(all_rows(c).await, []);
    }
    assert!(timeout(secs(3), mirror(b, c, "")).await.is_err());
    assert_fails(backup(b).await, "still copying");
    let folder = tempfile::tempdir().unwrap();
    export(b, &folder.path().join("f"), "--at now")
        .await
        .unwrap();
    forget(b).await.unwrap();
    assert_eq!(all_rows(b).await, rows(b).await.unwrap());
    mirror(a, b, "--once --overwrite").await.unwrap();
    assert_fails(backup(c).await, "still copying");
    mirror(b, c, "--once").await.unwrap();
    assert_eq!(backup(c).await.unwrap().lines().count(), 22);
}

/// Both sources have the same id. The second is as if it was restored from the first one's disks.
#[tokio::test(start_paused = true)]
async fn a_source_that_has_lost_history_is_refused() {
    for (lost, has_barrier, expected) in [
        ("k/19", true, Some("has lost a change of key k/19")),
        ("k/18", false, Some("has lost a change of key k/18")),
        ("k/00", false, Some("differ at key k/00")),
        ("none", false, None),
    ] {
        let sites = [site(1).await, site(1).await, site(2).await];
        let [source, restored, target] = sites.each_ref().map(|it| &it.1);
        fill(source, 20, "1")
            .await
            .and(fill(restored, 20, "1").await)
            .unwrap();
        restored.delete(lost).await.unwrap();
        // With the barrier, only an older value tells a restore from a range deletion.
        if has_barrier {
            restored.put(lost, "0").await.unwrap();
        }
        sleep(secs(60)).await;
        mirror(source, target, "--once").await.unwrap();
        // Both sources lack the keys of the last changes.
        for key in (0..9).map(|index| format!("k/job{index}")) {
            source
                .put(&key, "")
                .await
                .and(source.delete(&key).await)
                .unwrap();
        }
        mirror(source, target, "--once").await.unwrap();
        sleep(secs(60)).await;
        let (before, state) = (
            all_rows(target).await,
            checkpoint(target).await.unwrap().unwrap(),
        );
        if has_barrier {
            restored
                .gc()
                .barrier(&state.barrier_name(), state.timestamp(), secs(600))
                .await
                .unwrap()
                .leave();
        }
        let ended = mirror(restored, target, "--once --overwrite").await;
        match expected {
            Some(part) => {
                assert_fails(ended, part);
                assert_eq!(all_rows(target).await, before);
            }
            None => ended.unwrap(),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_range_deletion_ends_no_mirror() {
    for seconds in [3, 30] {
        let (cluster, source, to, target) = clusters().await;
        fill(&source, 20, "1").await.unwrap();
        // It stops during its first copy, or after it.
        assert!(
            timeout(secs(seconds), mirror(&source, &target, "--rate 10"))
                .await
                .is_err()
        );
        source.gc().delete_range(range()).await.unwrap();
        let silence = async {
            cluster.change_data().withhold_resolved_ts(true);
            sleep(secs(20)).await;
            cluster.put("k/order", "1");
            cluster.change_data().withhold_resolved_ts(false);
        };
        let (ended, ()) = tokio::join!(timeout(secs(60), mirror(&source, &target, "")), silence);
        assert!(ended.is_err(), "{ended:?}");
        assert_eq!(to.get("k/order"), Some("1".into()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_mirror_that_advances_keeps_its_barrier_and_one_that_waits_loses_it() {
    let (cluster, source, _target, target) = clusters().await;
    fill(&source, 20, "1").await.unwrap();
    let operator = async {
        // The first copy takes 100 s.
        for _ in 0..150 {
            sleep(secs(1)).await;
            assert!(gc_held(&source).await.unwrap().is_some());
        }
        cluster.leave_lock("k/locked", secs(100));
        sleep(secs(40)).await;
        assert_eq!(gc_held(&source).await, Ok(None));
        drop_barrier(
            &source,
            &checkpoint(&target).await.unwrap().unwrap().barrier_name(),
        )
        .await
        .unwrap();
        // Without its barrier, it first compares all rows at its rate.
        sleep(secs(220)).await;
        assert!(
            gc_held(&source)
                .await
                .unwrap()
                .is_some_and(|age| age < secs(10))
        );
    };
    tokio::select! {
        () = operator => {}
        ended = mirror(&source, &target, "--barrier-ttl 20s --rate 1") => panic!("{ended:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn an_ended_mirror_blocks_new_mirrors_of_its_range_until_forget() {
    let ((_source, source, _target, target), (_other, other)) = (clusters().await, site(3).await);
    let operator = async {
        sleep(secs(5)).await;
        end(&target).await.unwrap();
    };
    assert_fails(
        tokio::join!(mirror(&source, &target, "--overwrite"), operator).0,
        "was removed",
    );
    target.delete("k/1").await.unwrap();
    for flags in ["--once", "--once --overwrite", "--once --from k/5 --to m"] {
        assert_fails(mirror(&source, &target, flags).await, "was ended");
        assert_fails(mirror(&other, &target, flags).await, "was ended");
    }
    forget(&target).await.unwrap();
    assert_eq!(all_rows(&target).await, []);
    mirror(&source, &target, "--once").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn after_forget_a_mirror_records_its_end_only_if_its_restart_could_erase_data() {
    for (flags, is_replaced, is_recorded) in [
        ("", false, false),
        ("--overwrite", false, true),
        ("--overwrite", true, false),
    ] {
        let (cluster, source, to, target) = clusters().await;
        let operator = async {
            sleep(secs(5)).await;
            cluster.change_data().withhold_resolved_ts(true);
            sleep(secs(1)).await;
            forget(&target).await.unwrap();
            if is_replaced {
                mirror(&source, &target, "--once --overwrite")
                    .await
                    .unwrap();
            }
            cluster.change_data().withhold_resolved_ts(false);
        };
        assert_fails(
            tokio::join!(mirror(&source, &target, flags), operator).0,
            "was removed",
        );
        assert_eq!(
            to.get(records::ended_key(&range())).is_some(),
            is_recorded,
            "{flags}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn forget_stops_a_mirror_whose_source_sends_no_resolved_ts() {
    let (cluster, source, _target, target) = clusters().await;
    let failover = async {
        sleep(secs(5)).await;
        cluster.change_data().withhold_resolved_ts(true);
        sleep(secs(2)).await;
        forget(&target).await.unwrap();
    };
    let service = timeout(secs(12), mirror(&source, &target, "--overwrite"));
    assert_fails(tokio::join!(service, failover).0.unwrap(), "was removed");
    assert_fails(
        mirror(&source, &target, "--once --overwrite").await,
        "was ended",
    );
}

#[tokio::test(start_paused = true)]
async fn a_new_mirror_removes_the_leftover_barrier_of_an_ended_one() {
    let (_source, source, _target, target) = clusters().await;
    mirror(&source, &target, "--once").await.unwrap();
    let state = checkpoint(&target).await.unwrap().unwrap();
    ownership::end(&target, &state, Refuses::Nothing)
        .await
        .unwrap();
    sleep(secs(600)).await;
    mirror(&source, &target, "--once --overwrite")
        .await
        .unwrap();
    assert!(gc_held(&source).await.unwrap().unwrap() < secs(60));
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_first_copy_keeps_overwrite_and_max_deletes() {
    for (flags, refusal) in [
        ("--rate 10", Some("the target holds data")),
        (
            "--rate 10 --overwrite --max-deletes 0",
            Some("exceeds `--max-deletes 0`"),
        ),
        ("--rate 10 --overwrite", None),
    ] {
        let (_source, source, cluster, target) = clusters().await;
        fill(&source, 20, "1").await.unwrap();
        assert!(
            timeout(secs(3), mirror(&source, &target, flags))
                .await
                .is_err()
        );
        cluster.put("k/other", "");
        let resumed = mirror(&source, &target, "--once").await;
        assert_eq!(cluster.get("k/other").is_some(), refusal.is_some());
        match refusal {
            Some(part) => assert_fails(resumed, part),
            None => resumed.unwrap(),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_chain_is_as_recent_as_its_oldest_checkpoint() {
    let sites = [site(1).await, site(2).await, site(3).await];
    let [a, b, c] = sites.each_ref().map(|it| &it.1);
    mirror(a, b, "--once").await.unwrap();
    sleep(secs(600)).await;
    mirror(b, c, "--once").await.unwrap();
    assert_eq!(
        checkpoint(c).await.unwrap().unwrap().as_of(),
        checkpoint(b).await.unwrap().unwrap().timestamp()
    );
}

#[tokio::test(start_paused = true)]
async fn two_mirrors_that_keep_taking_over_from_each_other_catch_up() {
    let (cluster, source, _target, target) = clusters().await;
    mirror(&source, &target, "--once").await.unwrap();
    fill(&source, 20, "1").await.unwrap();
    cluster.change_data().set_scan_pace(1, secs(1));
    let service = async |delay| {
        sleep(secs(delay)).await;
        loop {
            assert_fails(mirror(&source, &target, "").await, "taken over");
            sleep(Duration::from_millis(100)).await;
        }
    };
    assert!(
        timeout(secs(90), futures_util::future::join(service(0), service(5)))
            .await
            .is_err()
    );
    assert_eq!(rows(&target).await, rows(&source).await);
}

#[tokio::test(start_paused = true)]
async fn a_running_mirror_does_not_hide_that_its_source_has_lost_the_barrier() {
    let (cluster, source, to, target) = clusters().await;
    let restore = async {
        sleep(secs(25)).await;
        cluster.change_data().withhold_resolved_ts(true);
        drop_barrier(
            &source,
            &checkpoint(&target).await.unwrap().unwrap().barrier_name(),
        )
        .await
        .unwrap();
        to.put("k/lost by the source", "");
        sleep(secs(20)).await;
        cluster.change_data().withhold_resolved_ts(false);
    };
    let (ended, ()) = tokio::join!(timeout(secs(200), mirror(&source, &target, "")), restore);
    assert_fails(ended.unwrap(), "can't be trusted");
    assert_fails(mirror(&source, &target, "--once").await, "can't be trusted");
}

#[tokio::test(start_paused = true)]
async fn a_range_is_copied_although_the_last_region_is_unavailable() {
    let (cluster, source, to, target) = clusters().await;
    cluster.split_at("m");
    assert!(
        timeout(secs(20), mirror(&source, &target, ""))
            .await
            .is_err()
    );
    cluster.on_request(|it| {
        let is_last = it.store.is_some() && it.keys().iter().any(|key| key.starts_with(b"\xff"));
        is_last.then_some(tikv_mock::Failure::NotLeader)
    });
    assert!(records::current(&source, &range()).await.is_err());
    let file = backup(&source).await.unwrap();
    import(&source, file, "--rename k/1=k/2 --rate 10")
        .await
        .unwrap();
    timeout(secs(200), mirror(&source, &target, "--once"))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(to.get("k/2"), Some("1".into()));
}
