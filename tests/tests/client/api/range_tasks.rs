//! Tasks over ranges, as client-go's `rangetask.Runner` runs them.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tikv_core::{Error, Key, KeyRange, Regions, Result, TransactionClient};
use tikv_mock::sim::Sim;

use crate::{calm, fail};

const LETTERS: &str = "abcdefghijklmnopqrstuvwxyz";

/// A region for each letter, and one before them.
fn borders() -> Vec<&'static str> {
    (0..LETTERS.len()).map(|at| &LETTERS[at..=at]).collect()
}

fn test_ranges() -> [KeyRange; 10] {
    [
        KeyRange::all(),
        (.."b").into(),
        ("b"..).into(),
        ("b".."x").into(),
        ("a".."d").into(),
        ("a\0".."d\0").into(),
        KeyRange::from(&b"a\xff\xff\xff"[..]..&b"c\xff\xff\xff"[..]),
        ("a1".."a2").into(),
        ("a".."a").into(),
        ("a3".."a3").into(),
    ]
}

/// The parts of a range, so many regions each.
fn expected(range: &KeyRange, regions_per_task: usize) -> Vec<KeyRange> {
    let mut cuts = vec![Key::EMPTY];
    cuts.extend(borders().into_iter().map(Key::from));
    let regions = cuts.iter().enumerate();
    let regions = regions.map(|(at, start)| KeyRange::new(start, cuts.get(at + 1).cloned()));
    let regions: Vec<KeyRange> = regions
        .map(|region| region.intersect(range))
        .filter(|part| !part.is_empty())
        .collect();
    let parts = regions.chunks(regions_per_task);
    let whole = |part: &[KeyRange]| {
        let end = part[part.len() - 1].end().cloned();
        KeyRange::new(part[0].start(), end)
    };
    parts.map(whole).collect()
}

async fn regions(sim: &Sim) -> Result<Regions> {
    Ok(sim.client().await?.regions())
}

#[test]
fn range_task() {
    calm(&borders()).run(async |sim| {
        let regions = regions(&sim).await?;
        for concurrency in 1..5 {
            for regions_per_task in 1..=5 {
                for range in test_ranges() {
                    let parts = Mutex::new(Vec::new());
                    let task = regions.for_each(range.clone(), async |part| {
                        parts.lock().unwrap().push(part);
                        Ok(())
                    });
                    let task = task
                        .concurrency(concurrency)
                        .regions_per_task(regions_per_task);
                    let done = task.await?;
                    let mut parts = parts.into_inner().unwrap();
                    parts.sort_by(|a, b| a.start().cmp(b.start()));
                    assert_eq!(parts, expected(&range, regions_per_task), "{range:?}");
                    assert_eq!(done, expected(&range, 1).len(), "{range:?}");
                }
            }
        }
        Ok(())
    });
}

#[test]
fn range_task_error() {
    calm(&borders()).run(async |sim| {
        let regions = regions(&sim).await?;
        for concurrency in 1..5 {
            for range in test_ranges() {
                for (before, bad) in expected(&range, 1).into_iter().enumerate() {
                    let (done, failed) = (AtomicUsize::new(0), AtomicUsize::new(0));
                    let task = regions.for_each(range.clone(), async |part| {
                        if part.start() == bad.start() {
                            failed.fetch_add(1, Ordering::Relaxed);
                            return Err(Error::invalid_argument("test error"));
                        }
                        done.fetch_add(1, Ordering::Relaxed);
                        Ok(())
                    });
                    let ended = task.concurrency(concurrency).regions_per_task(1).await;
                    assert_eq!(ended, Err(Error::invalid_argument("test error")));
                    // No task begins after the error.
                    assert!(done.into_inner() < before + concurrency);
                    assert_eq!(failed.into_inner(), 1);
                }
            }
        }
        Ok(())
    });
}

#[test]
fn concurrency_limits_the_tasks_that_run_at_once() {
    calm(&borders()).run(async |sim| {
        let regions = regions(&sim).await?;
        let (running, most) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let task = regions.for_each(.., async |_| {
            most.fetch_max(
                running.fetch_add(1, Ordering::Relaxed) + 1,
                Ordering::Relaxed,
            );
            sim.sleep(Duration::from_secs(10)).await;
            running.fetch_sub(1, Ordering::Relaxed);
            Ok(())
        });
        let began = sim.now();
        assert_eq!(task.concurrency(4).regions_per_task(2).await?, 27);
        // 14 tasks.
        assert_eq!(most.into_inner(), 4);
        assert!(sim.now() - began < Duration::from_secs(50));
        Ok(())
    });
}

#[test]
fn a_range_task_fails_at_the_clients_timeout_or_if_an_option_is_zero() {
    calm(&borders()).run(async |sim| {
        let client = sim.client().await?.with_timeout(Duration::from_secs(3));
        let regions = client.regions();
        let sleep = async |_| {
            sim.sleep(Duration::from_secs(60)).await;
            Ok(())
        };
        let began = sim.now();
        let ended = regions.for_each(.., sleep).await;
        assert!(
            matches!(ended, Err(Error::DeadlineExceeded(_))),
            "{ended:?}"
        );
        assert_eq!(sim.now() - began, Duration::from_secs(3));
        for task in [
            regions.for_each(.., sleep).concurrency(0),
            regions.for_each(.., sleep).regions_per_task(0),
        ] {
            let ended = task.await;
            assert!(
                matches!(ended, Err(Error::InvalidArgument { .. })),
                "{ended:?}"
            );
        }
        Ok(())
    });
}

#[test]
fn progress_names_the_first_part_that_is_not_done() {
    calm(&["b", "c", "d"]).run(async |sim| {
        let (regions, mut seen) = (sim.client().await?.regions(), Vec::new());
        let task = regions.for_each("a".."e", async |part| {
            let seconds = if part.contains(b"b") { 9 } else { 1 };
            sim.sleep(Duration::from_secs(seconds)).await;
            Ok(())
        });
        task.regions_per_task(1)
            .on_progress(|it| seen.push((it.regions, it.remaining.clone())))
            .await?;
        let from_b = || Some(KeyRange::from("b".."e"));
        assert_eq!(
            seen,
            [(1, from_b()), (2, from_b()), (3, from_b()), (4, None)]
        );
        Ok(())
    });
}

#[test]
fn resuming_a_finished_deletion_deletes_nothing() {
    calm(&["log/5"]).run(async |sim| {
        let client = sim.client().await?;
        let txn = crate::writing(&client, &["log/1", "log/7", "user/7"]).await?;
        txn.commit().await?;
        let mut rest = KeyRange::prefix("log/");
        for regions in [2, 0] {
            let delete = client.gc().delete_range(rest.clone()).regions_per_task(1);
            let delete = delete.on_progress(|progress| rest = progress.checkpoint());
            assert_eq!(delete.await?, regions);
            // As stored by a job for which an empty end means "no end".
            let end = Some(rest.wire_end()).filter(|end| !end.is_empty());
            rest = KeyRange::new(rest.start(), end);
        }
        assert_eq!(client.snapshot().await?.scan(..).count().await?, 1);
        Ok(())
    });
}

/// The start of the keys that are left, and their end if they have one.
type Saved = (Vec<u8>, Option<Vec<u8>>);

async fn resume_deletion(client: &TransactionClient, saved: &mut Saved) -> Result<usize> {
    let rest = KeyRange::new(&saved.0, saved.1.as_ref().map(Key::from));
    let delete = client.gc().delete_range(rest).regions_per_task(1);
    let delete = delete.on_progress(|progress| {
        let rest = progress.checkpoint();
        *saved = (rest.start().to_vec(), rest.end().map(|end| end.to_vec()));
    });
    delete.await
}

#[test]
fn a_deletion_that_is_longer_than_the_timeout_ends_with_small_parts() {
    calm(&borders()).run(async |sim| {
        let (client, second) = (sim.client().await?, Duration::from_secs(1));
        crate::writing(&client, &borders()).await?.commit().await?;
        fail(&sim, "DeleteRange", tikv_mock::Failure::Delay(second));
        let hasty = client.with_timeout(second * 3 / 2);
        let delete = hasty.gc().delete_range("a".."z");
        let error = delete
            .on_progress(|_| panic!("there is one part"))
            .await
            .unwrap_err();
        assert!(
            error.to_string().contains("lower `regions_per_task`"),
            "{error}"
        );

        let mut saved = (b"a".to_vec(), Some(b"z".to_vec()));
        let mut ended = Vec::new();
        for _ in 0..6 {
            ended.push(resume_deletion(&hasty, &mut saved).await);
        }
        assert!(ended[0].is_err() && ended[5] == Ok(0), "{ended:?}");
        assert_eq!(client.snapshot().await?.scan(..).count().await?, 1);
        Ok(())
    });
}
