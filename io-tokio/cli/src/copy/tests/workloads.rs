//! The commands under the simulator's faults, killed and restarted at random.
//!
//! `TIKV_SIM_RUNS` sets the number of seeds.

use std::cell::{Cell, RefCell};

use tikv_mock::{Fault, Faults, Sim, Simulation};
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::copy::mirror::link::ReplicationLoop;
use crate::copy::mirror::ownership::OwnershipLost;
use crate::copy::tally::NoConsent;
use crate::failure::{cause, is_temporary, is_undetermined};

/// Runs a workload with a faulty source, and then with a faulty target.
fn simulate(
    name: &str,
    runs: u64,
    excluded: &[Fault],
    workload: impl AsyncFn(&World) -> Result<(), Failure> + Sync,
) {
    for is_source_faulty in [true, false] {
        // These two end a copy, as they end any program.
        let faults = Faults::all().without(Fault::Flashback).without(Fault::Gc);
        let faults = excluded
            .iter()
            .fold(faults, |faults, it| faults.without(*it));
        Simulation::new(name)
            .runs(runs)
            .faults(faults)
            .run_with_error(async |sim| {
                let other = repeatable(Cluster::builder().keyspace("other"));
                other.change_data().set_api_v2_lag(Duration::ZERO);
                let mut clients = [sim.client().await?, other.client().await?]
                    .map(|it| it.with_timeout(secs(30)));
                clients.rotate_left(usize::from(!is_source_faulty));
                let [source, target] = clients;
                let source_cluster = if is_source_faulty {
                    sim.cluster().clone()
                } else {
                    other.clone()
                };
                let random =
                    RefCell::new(oorandom::Rand64::new(sim.rng("copies").next_u64().into()));
                Box::pin(workload(&World {
                    sim,
                    source,
                    target,
                    source_cluster,
                    random,
                }))
                .await
            });
    }
}

struct World {
    sim: Sim,
    source: TransactionClient,
    target: TransactionClient,
    source_cluster: Cluster,
    random: RefCell<oorandom::Rand64>,
}

impl World {
    fn draw(&self, limit: u64) -> u64 {
        self.random.borrow_mut().rand_range(0..limit)
    }

    fn choose<'a>(&self, flags: &[&'a str]) -> &'a str {
        flags[self.draw(flags.len() as u64) as usize]
    }

    /// Repeats the step of each role under faults, until the first role has made so many.
    async fn play(&self, roles: usize, steps: u32, step: impl AsyncFn(usize)) {
        let left = Cell::new(steps);
        let played = self.sim.race(roles, async |role| {
            while left.get() > 0 {
                Box::pin(step(role)).await;
                left.update(|left| left - u32::from(role == 0));
                sleep(Duration::from_millis(self.draw(1000))).await;
            }
        });
        played.await;
        self.sim.stop_faults().await;
    }

    /// Runs a command, and kills it after up to `seconds`. Besides an outage, only the failures for
    /// which `is_expected` holds may end it.
    async fn run<T>(
        &self,
        seconds: u64,
        command: impl Future<Output = Result<T, Failure>>,
        is_expected: impl Fn(&Failure) -> bool,
    ) -> Option<T> {
        let ended = timeout(
            Duration::from_millis(self.draw(seconds * 1000)),
            Box::pin(command),
        )
        .await
        .ok()?;
        let is_outage = |failure| cause(failure).is_some_and(tikv::Error::is_temporary);
        if let Err(failure) = &ended {
            assert!(is_outage(failure) || is_expected(failure), "{failure}");
        }
        ended.ok()
    }

    /// Changes some keys of the source. A value is empty, or the start timestamp of its
    /// transaction.
    async fn write(&self) {
        let writes = [(); 4].map(|()| (format!("k/{:02}", self.draw(24)), self.draw(4)));
        let written = self.source.transact(async |txn| {
            for (key, value) in &writes {
                match value {
                    0 => txn.delete(key).await?,
                    1 => txn.put(key, "").await?,
                    _ => txn.put(key, txn.start_timestamp().to_string()).await?,
                }
            }
            Ok::<_, tikv::Error>(())
        });
        // Whatever its result, a copy must agree with the source.
        let _ = written.await;
    }

    async fn assert_is_snapshot(&self, at: Timestamp, rows: &[KvPair]) -> tikv::Result<()> {
        assert_eq!(
            rows,
            self.source.snapshot_at(at).scan(range()).into_vec().await?,
            "at {at}"
        );
        Ok(())
    }
}

/// The target's rows and checkpoint in one snapshot; `None` before the first copy is complete.
async fn observe(target: &TransactionClient) -> tikv::Result<Option<(Timestamp, Vec<KvPair>)>> {
    let snapshot = target.snapshot().await?;
    match ownership::read(&snapshot, &range()).await? {
        Some(Record::Mirror(state)) if state.is_complete() => Ok(Some((
            state.timestamp(),
            snapshot.scan(range()).into_vec().await?,
        ))),
        _ => Ok(None),
    }
}

/// The rows of an export.
async fn restored(file: impl Into<Vec<u8>>) -> Result<Vec<KvPair>, Failure> {
    let (_cluster, client) = site(9).await;
    import(&client, file, "").await?;
    Ok(all_rows(&client).await)
}

/// Two processes mirror a changing range over old data, while `--verify` runs.
#[test]
fn every_snapshot_of_a_target_is_one_of_its_source() {
    simulate(
        "every_snapshot_of_a_target_is_one_of_its_source",
        12,
        &[],
        async |world| {
            let World { source, target, .. } = world;
            source
                .batch_put((0..12).map(|index| (format!("k/{:02}", index * 2), "new")))
                .await?;
            target
                .batch_put((0..8).map(|index| (format!("k/{:02}", index * 3), "old")))
                .await?;
            let (seen, meter) = (RefCell::new(Vec::new()), &Meter::new("", None, false));
            let verify = async || {
                if let Some(state) = checkpoint(target).await? {
                    let (tally, _) = Link {
                        source,
                        target,
                        range: range(),
                        meter,
                    }
                    .compare(&state, |_| false)
                    .await?;
                    assert!(tally.is_empty(), "{tally:?}");
                }
                Ok(())
            };
            let step = async |role| match role {
                0 => world.write().await,
                1 => {
                    let observed = observe(target).await;
                    seen.borrow_mut().extend(observed.ok().flatten());
                }
                2 => _ = world.run(9, verify(), |_| false).await,
                _ => {
                    sleep(Duration::from_millis(world.draw(6000))).await;
                    // Both rates divide the first copy into batches. With the lower one, a process
                    // falls behind.
                    let flags = world.choose(&[
                        "--overwrite --rate 60",
                        "--overwrite --rate 3000 --max-deletes 8",
                    ]);
                    let is_replaced =
                        |it: &Failure| it.downcast_ref() == Some(&OwnershipLost::TakenOver);
                    assert_eq!(
                        world
                            .run(9, mirror(source, target, flags), is_replaced)
                            .await,
                        None
                    );
                }
            };
            world.play(5, 30, step).await;
            mirror(source, target, "--overwrite --once").await?;
            let mut seen = seen.into_inner();
            seen.push((
                source.current_timestamp().await?,
                observe(target).await?.unwrap().1,
            ));
            seen.dedup();
            for (at, rows) in seen {
                world.assert_is_snapshot(at, &rows).await?;
            }
            Ok(())
        },
    );
}

/// The simulator's competing transactions are left out, since they write values back themselves.
#[test]
fn no_ring_of_mirrors_writes_a_change_back() {
    simulate(
        "no_ring_of_mirrors_writes_a_change_back",
        4,
        &[Fault::CompetingTxns],
        async |world| {
            let ((_cluster, third), source) = (site(7).await, &world.source);
            let ring = &[source, &world.target, &third][..2 + world.draw(2) as usize];
            let (start, writes_from) =
                (source.current_timestamp().await?, Instant::now() + secs(3));
            let is_refused = |it: &Failure| it.is::<ReplicationLoop>() || it.is::<NoConsent>();
            let step = async |role| match role {
                // Only an empty range is accepted as a target.
                0 if Instant::now() < writes_from => {}
                0 => world.write().await,
                _ => {
                    _ = world
                        .run(
                            20,
                            mirror(ring[role - 1], ring[role % ring.len()], ""),
                            is_refused,
                        )
                        .await
                }
            };
            world.play(1 + ring.len(), 30, step).await;
            let (end, mut feed) = (
                source.current_timestamp().await?,
                source.watch(range()).after(start).await?,
            );
            while feed.checkpoint() < end {
                for change in feed.try_next().await?.unwrap().changes {
                    let value = change.value.as_deref().unwrap_or_default();
                    assert!(
                        value.is_empty() || value == change.start_ts.to_string().as_bytes(),
                        "{change:?}"
                    );
                }
            }
            // Without its last mirror, the ring is a chain.
            forget(source).await?;
            for pair in ring.windows(2) {
                mirror(pair[0], pair[1], "--once").await?;
                assert_eq!(rows(pair[1]).await?, rows(source).await?);
            }
            Ok(())
        },
    );
}

#[test]
fn a_mirror_that_is_restarted_after_a_move_erases_nothing() {
    simulate(
        "a_mirror_that_is_restarted_after_a_move_erases_nothing",
        4,
        &[],
        async |world| {
            let World { source, target, .. } = world;
            fill(source, 12, "old").await?;
            mirror(source, target, "--once --overwrite").await?;
            let (has_moved, orders) = (Cell::new(false), RefCell::new(Vec::new()));
            let flags = world.choose(&["--overwrite --rate 60", "--overwrite --once --rate 600"]);
            let has_ended = |it: &Failure| it.is::<NoConsent>() || it.is::<OwnershipLost>();
            let step = async |role| match role {
                0 if world.draw(3) > 0 => {}
                0 if !has_moved.get() => has_moved.set(end(target).await.is_ok()),
                0 => {
                    let key = format!("k/{:02}", world.draw(24));
                    if target.put(&key, "new").await.is_ok() {
                        orders.borrow_mut().push(key);
                    }
                }
                _ => _ = world.run(5, mirror(source, target, flags), has_ended).await,
            };
            world.play(2, 30, step).await;
            // The old cluster is cleared, and the command runs once more.
            if !orders.borrow().is_empty() {
                source
                    .transact(async |txn| {
                        txn.batch_delete((0..12).map(|index| format!("k/{index:02}")))
                            .await
                    })
                    .await?;
                assert_fails(
                    timeout(secs(60), mirror(source, target, flags)).await?,
                    "was ended",
                );
            }
            for key in orders.into_inner() {
                assert_eq!(target.get(&key).await?, Some("new".into()), "{key}");
            }
            Ok(())
        },
    );
}

#[test]
fn every_finished_export_is_a_snapshot() {
    simulate(
        "every_finished_export_is_a_snapshot",
        4,
        &[],
        async |world| {
            fill(&world.source, 24, "\0binary").await?;
            let (folder, files) = (tempfile::tempdir()?, RefCell::new(Vec::new()));
            let path = folder.path().join(world.choose(&["f", "f.gz"]));
            let fixed = format!("--at {}", world.source.current_timestamp().await?);
            let flags = format!(
                "--overwrite --min-rows 1 --rate 100 {}",
                world.choose(&["", "--base64", "--at now", &fixed])
            );
            let job = async || {
                let at = export(&world.source, &path, &flags).await?;
                files.borrow_mut().push((at, std::fs::read(&path)?));
                Ok(())
            };
            let step = async |role| match role {
                0 => world.write().await,
                _ => _ = world.run(3, job(), |_| false).await,
            };
            world.play(2, 30, step).await;
            job().await?;
            for (at, file) in files.into_inner() {
                world.assert_is_snapshot(at, &restored(file).await?).await?;
            }
            Ok(())
        },
    );
}

/// A job copies and forgets, and the target is written between its runs.
#[test]
fn a_target_can_always_be_copied_again() {
    simulate(
        "a_target_can_always_be_copied_again",
        4,
        &[],
        async |world| {
            let World { source, target, .. } = world;
            let step = async |role| match (role, world.draw(4)) {
                (1, _) => world.write().await,
                (_, 0) => _ = target.put(format!("k/{:02}", world.draw(24)), "test").await,
                _ => {
                    // A killed `--forget` can still commit, and end the next command's mirror.
                    let has_ended = |it: &Failure| it.is::<OwnershipLost>();
                    let is_unconfirmed = |it: &Failure| has_ended(it) || is_undetermined(it);
                    if world.run(5, forget(target), is_unconfirmed).await.is_some() {
                        world
                            .run(
                                5,
                                mirror(source, target, "--once --overwrite --rate 300"),
                                has_ended,
                            )
                            .await;
                    }
                }
            };
            world.play(2, 12, step).await;
            forget(target).await?;
            mirror(source, target, "--once --overwrite").await?;
            forget(target).await?;
            assert_eq!(all_rows(target).await, rows(source).await?);
            Ok(())
        },
    );
}

/// Imports of a whole input and of damaged ones, checked first or not, run beside exports.
#[test]
fn imports_lose_no_key_of_their_file_and_stop_no_backup() {
    simulate(
        "imports_lose_no_key_of_their_file_and_stop_no_backup",
        4,
        &[],
        async |world| {
            let World { source, target, .. } = world;
            fill(source, 12, "new").await?;
            fill(target, world.draw(2) as usize * 20, "old").await?;
            let (old, new, file) = (
                rows(target).await?,
                rows(source).await?,
                backup(source).await?,
            );
            let flags = match old.is_empty() {
                true => "--rate 40",
                false => world.choose(&[
                    "--rate 40 --overwrite",
                    "--rate 60 --overwrite --max-deletes 8 --prefix k",
                ]),
            };
            let import = async |text: String, flags| {
                let saving = match world.draw(2) {
                    0 => Saving::Spill(std::env::temp_dir(), 0),
                    _ => Saving::Nothing,
                };
                import_from(
                    target,
                    Source::of_pipe(Box::new(Cursor::new(text)), saving)?,
                    flags,
                )
                .await
            };
            let backups = RefCell::new(Vec::new());
            let step = async |role| match role {
                0 => {
                    _ = world
                        .run(6, import(file.clone(), flags), is_temporary)
                        .await
                }
                1 => {
                    let mut lines: Vec<_> = file.split_inclusive('\n').collect();
                    lines.remove(1 + world.draw(13) as usize);
                    let flags =
                        world.choose(&["--overwrite --rate 900", "--only-missing --rate 900"]);
                    let is_rejected = |it: &Failure| it.to_string().starts_with("f, line ");
                    assert_eq!(
                        world
                            .run(9, import(lines.concat(), flags), is_rejected)
                            .await,
                        None
                    );
                }
                _ => {
                    let made = world.run(9, backup(target), |_| false).await;
                    backups.borrow_mut().extend(made);
                }
            };
            world.play(3, 6, step).await;
            assert_eq!(records::current(target, &range()).await?, []);
            import(file.clone(), flags).await?;
            target.delete("k/03").await?;
            import(file, "--only-missing").await?;
            assert_eq!(all_rows(target).await, new);
            let mut earlier = old.clone();
            for file in backups.into_inner() {
                let rows = restored(file).await?;
                assert!(
                    rows.iter().all(|it| old.contains(it) || new.contains(it)),
                    "{rows:?}"
                );
                for key in new.iter().map(KvPair::key) {
                    let has = |rows: &[KvPair]| rows.iter().any(|it| it.key() == key);
                    assert!(has(&rows) || !has(&earlier), "{key} was deleted");
                }
                earlier = rows;
            }
            Ok(())
        },
    );
}

/// A mirror fails at a large commit, and an export waits at a lock.
#[test]
fn commands_with_a_lasting_error_release_gc() {
    simulate(
        "commands_with_a_lasting_error_release_gc",
        2,
        &[],
        async |world| {
            let (World { source, target, .. }, folder) = (world, tempfile::tempdir()?);
            fill(source, 4, "1").await?;
            source.regions().split_at(["k/5"]).await?;
            let flags = "--once --barrier-ttl 15s --max-bytes 4KiB";
            mirror(source, target, flags).await?;
            source.put("k/large", "v".repeat(8000)).await?;
            world.source_cluster.leave_lock("k/locked", secs(3600));
            let stuck_at = source.current_timestamp().await?;
            let (path, fixed) = (folder.path().join("f"), format!("--at {stuck_at}"));
            let export_flags = format!(
                "--barrier-ttl 15s --rate 900 {}",
                world.choose(&["", &fixed])
            );
            let is_too_large = |it: &Failure| {
                is_temporary(it) || matches!(cause(it), Some(tikv::Error::ChangesTooLarge { .. }))
            };
            let step = async |role| match role {
                0 => assert_eq!(
                    world
                        .run(8, mirror(source, target, flags), is_too_large)
                        .await,
                    None
                ),
                _ => assert_eq!(
                    world
                        .run(8, export(source, &path, &export_flags), |_| false)
                        .await,
                    None
                ),
            };
            world.play(2, 8, step).await;
            // Under faults, the last progress may come at any time.
            let end = Instant::now() + secs(90);
            while Instant::now() < end {
                tokio::join!(biased; step(0), step(1), sleep(secs(1)));
            }
            let held = gc_held(source).await?;
            assert!(held < Some(secs(45)), "{held:?}");
            // The simulator accepts no live lock at the end.
            world.source_cluster.advance_time(secs(3600));
            Ok(())
        },
    );
}
