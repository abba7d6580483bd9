//! The rules of `export` and `import`, in virtual time.

use std::fs;
use std::io::{Seek, Write};

use tokio::time::{sleep, timeout};

use super::*;

#[tokio::test(start_paused = true)]
async fn an_export_at_a_relative_time_keeps_its_snapshot_when_it_is_resumed() {
    let ((_cluster, client), folder) = (site(1).await, tempfile::tempdir().unwrap());
    let (path, flags) = (folder.path().join("f"), "--at 10m --rate 10");
    fill(&client, 20, "1").await.unwrap();
    sleep(secs(900)).await;
    let mistake = client.current_timestamp().await.unwrap();
    assert!(
        timeout(secs(3), export(&client, &path, flags))
            .await
            .is_err()
    );
    sleep(secs(900)).await;
    for other in [
        "",
        "--at 5m",
        &format!("--at {mistake}"),
        "--at 10m --base64",
    ] {
        assert_fails(export(&client, &path, other).await, "another `--at`");
    }
    assert!(export(&client, &path, flags).await.unwrap() < mistake);
}

#[tokio::test(start_paused = true)]
async fn a_slow_export_keeps_its_barrier_beside_another_of_the_same_snapshot() {
    let ((_cluster, client), folder) = (site(1).await, tempfile::tempdir().unwrap());
    fill(&client, 20, "1").await.unwrap();
    let at = client.current_timestamp().await.unwrap();
    let run = async |name, rate| {
        let flags = format!("--at {at} --barrier-ttl 12s --rate {rate}");
        export(&client, &folder.path().join(name), &flags)
            .await
            .unwrap()
    };
    tokio::join!(run("slow", 1), async {
        run("fast", 1000).await;
        for _ in 0..90 {
            sleep(secs(1)).await;
            assert!(gc_held(&client).await.unwrap().is_some());
        }
    });
    sleep(secs(1)).await;
    assert_eq!(gc_held(&client).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn an_export_does_not_resume_on_a_rebuilt_cluster() {
    for (is_fixed, has_barrier) in [(false, false), (true, false), (false, true)] {
        let ((_old, old), (_new, new), folder) =
            (site(1).await, site(1).await, tempfile::tempdir().unwrap());
        let path = folder.path().join("f");
        fill(&old, 20, "old").await.unwrap();
        let at = format!("--at {}", old.current_timestamp().await.unwrap());
        let flags = format!("--rate 10 {}", if is_fixed { &at } else { "" });
        assert!(timeout(secs(3), export(&old, &path, &flags)).await.is_err());
        let barrier = old.gc().status().await.unwrap().barriers.remove(0);
        if has_barrier {
            new.gc()
                .barrier(&barrier.name, barrier.at, secs(60))
                .await
                .unwrap()
                .leave();
        }
        export(&new, &path, &flags).await.unwrap();
        assert!(!fs::read_to_string(path).unwrap().contains("old"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_that_appears_during_an_export_is_not_replaced() {
    let ((_cluster, client), folder) = (site(1).await, tempfile::tempdir().unwrap());
    let path = folder.path().join("f");
    fill(&client, 20, "1").await.unwrap();
    let other = sleep(secs(3)).map(|()| fs::write(&path, "other").unwrap());
    assert_fails(
        tokio::join!(export(&client, &path, "--rate 10"), other).0,
        "its 5 bytes are lost",
    );
    assert_eq!(fs::read(path).unwrap(), b"other");
}

#[tokio::test(start_paused = true)]
async fn a_file_that_changes_after_its_check_deletes_nothing() {
    let (_cluster, client) = site(1).await;
    fill(&client, 20, "1").await.unwrap();
    let (before, whole) = (all_rows(&client).await, backup(&client).await.unwrap());
    let filtered: String = whole
        .split_inclusive('\n')
        .filter(|it| !it.contains("k/03"))
        .collect();
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(filtered.as_bytes())
        .and_then(|()| file.rewind())
        .unwrap();
    let input = (
        Box::new(Cursor::new(whole)) as Reader,
        Source::File(file, 0),
    );
    assert_fails(
        import_from(&client, input, "--overwrite --rate 900").await,
        "has changed since",
    );
    assert_eq!(all_rows(&client).await, before);
}

#[tokio::test(start_paused = true)]
async fn a_pipe_that_does_not_fit_is_written_as_it_arrives_and_deletes_at_its_end() {
    let ((_source, source), (_target, target)) = (site(1).await, site(2).await);
    fill(&source, 9, &"v".repeat(1 << 20)).await.unwrap();
    let file = backup(&source).await.unwrap();
    target.put("k/live", "").await.unwrap();
    assert_fails(import(&target, &*file, "").await, "the cluster holds data");
    assert_eq!(all_rows(&target).await.len(), 1);
    target.delete("k/live").await.unwrap();
    assert_fails(
        import(&target, &file[..file.len() - 1000], "").await,
        "cut short",
    );
    assert_eq!(all_rows(&target).await.len(), 8);
    import(&target, &*file, "").await.unwrap();
    assert!(all_rows(&target).await == all_rows(&source).await);
    target.put("k/00", "live").await.unwrap();
    target.put("k/00/extra", "").await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let pipe = |text: &str, name| {
        let spill = Saving::Spill(folder.path().join(name), 1 << 30);
        Source::of_pipe(Box::new(Cursor::new(text.to_owned())), spill).unwrap()
    };
    for (name, is_checked_first) in [(".", true), ("missing", false)] {
        let cut = pipe(&file[..file.len() - 1000], name);
        assert_fails(import_from(&target, cut, "--overwrite").await, "cut short");
        assert_eq!(
            target.get("k/00").await == Ok(Some("live".into())),
            is_checked_first
        );
        assert_eq!(target.key_exists("k/00/extra").await, Ok(true));
    }
    import_from(&target, pipe(&file, "missing"), "--overwrite")
        .await
        .unwrap();
    assert!(all_rows(&target).await == all_rows(&source).await);
}

#[tokio::test(start_paused = true)]
async fn a_prefix_beyond_the_saved_part_of_a_pipe_is_not_mixed_with_other_data() {
    let ((from, source), (to, target)) = (site(1).await, site(2).await);
    fill(&source, 9, &"v".repeat(1 << 20)).await.unwrap();
    ["k/z1", "k/z2"]
        .into_iter()
        .for_each(|key| from.put(key, "1"));
    let (file, flags) = (backup(&source).await.unwrap(), "--prefix k/z --rate 100");
    to.put("k/z3", "live");
    assert_fails(
        import(&target, &*file, flags).await,
        "the cluster holds data",
    );
    target.delete("k/z3").await.unwrap();
    assert_eq!(all_rows(&target).await, []);
    to.put("k/z1", "1");
    import(&target, file, flags).await.unwrap();
    assert_eq!(all_rows(&target).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_key_that_is_written_during_a_copy_needs_overwrite() {
    for flags in [None, Some("--rate 10"), Some("--rate 10 --no-header")] {
        let ((_source, source), (cluster, target)) = (site(1).await, site(2).await);
        fill(&source, 20, "1").await.unwrap();
        let copy = async || match flags {
            None => mirror(&source, &target, "--once --rate 10").await,
            Some(flags) => import(&target, backup(&source).await?, flags).await,
        };
        let application = async {
            while cluster.get("k/00").is_none() {
                sleep(secs(1)).await;
            }
            cluster.put("k/19", "live");
        };
        assert!(tokio::join!(copy(), application).0.is_err());
        assert_fails(copy().await, "would delete 0 keys and replace 1 value");
        target.delete("k/03").await.unwrap();
        import(&target, backup(&source).await.unwrap(), "--only-missing")
            .await
            .unwrap();
        assert_eq!(
            (cluster.get("k/03"), cluster.get("k/19")),
            (Some("1".into()), Some("live".into()))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_import_outlasts_an_outage_within_its_timeout() {
    let ((_source, source), (cluster, target)) = (site(1).await, site(2).await);
    fill(&source, 20, "1").await.unwrap();
    let file = backup(&source).await.unwrap();
    let outage = async {
        sleep(secs(3)).await;
        cluster
            .on_request(|it| (it.command == "Prewrite").then_some(tikv_mock::Failure::LoseReply));
        sleep(secs(300)).await;
        cluster.on_request(|_| None);
    };
    tokio::join!(import(&target, file, "--rate 10 --timeout 10m"), outage)
        .0
        .unwrap();
    assert_eq!(all_rows(&target).await, all_rows(&source).await);
}

#[tokio::test(start_paused = true)]
async fn a_source_that_loses_its_data_in_an_outage_fails_a_running_copy() {
    for is_mirror in [false, true] {
        let ((cluster, source), (_target, target), folder) =
            (site(1).await, site(2).await, tempfile::tempdir().unwrap());
        fill(&source, 20, "1").await.unwrap();
        cluster.split_at("k/10");
        cluster.on_request(|it| {
            let is_second_page = it.command == "Scan" && it.keys().contains(&"k/10".into());
            is_second_page.then_some(tikv_mock::Failure::NotLeader)
        });
        let copy = async {
            match is_mirror {
                true => mirror(&source, &target, "--once --rate 900").await,
                false => export(&source, &folder.path().join("f"), "--rate 900")
                    .await
                    .map(drop),
            }
        };
        let restore = async {
            sleep(secs(20)).await;
            source.gc().unsafe_destroy_range(range()).await.unwrap();
            if let Some(state) = checkpoint(&target).await.unwrap() {
                crate::gc::drop_barrier(&source, &state.barrier_name())
                    .await
                    .unwrap();
                sleep(secs(1)).await;
            }
            cluster.on_request(|_| None);
        };
        assert_fails(tokio::join!(copy, restore).0, "as after a restore");
    }
}
