//! A retry does not wait for long at a key that its closure does not need.

use tikv_core::Error;
use tikv_tests::kit::fail_for_key;

use super::*;

/// Appends to the batch that `open` names. During the first run, another client opens the next
/// batch and writes `conflicting`. It then locks the old batch, and keeps that lock.
fn append_beside_processor(conflicting: &'static str, options: TransactionOptions) {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let other = client_with(&sim, |_| {}).await?;
        sim.cluster().put("open", "batch/1");
        let processor = other.begin_pessimistic().await?;
        // The processor takes its lock between the first attempt and the lock request of the retry.
        fail_for_key(&sim, "Prewrite", "own", Failure::Delay(ms(20)));
        let runs = Cell::new(0);
        let body = async |txn: Transaction| {
            let batch = txn.get("open").await?.expect("a batch is open");
            txn.batch_put([(batch, "a row"), ("own".into(), "1")])
                .await?;
            if runs.replace(runs.get() + 1) == 0 {
                sim.cluster().put("open", "batch/2");
                sim.cluster().put(conflicting, "other");
            }
            Ok::<_, Error>(())
        };
        let append = sim.within(ms(2_000), client.transact_with(options.clone(), body));
        let process = async {
            sim.sleep(ms(10)).await;
            processor.lock_keys(["batch/1"]).await
        };
        let (appended, locked) = join(append, process).await;
        locked?;
        assert_eq!(appended, Some(Ok(())), "{conflicting}, {options:?}");
        assert_eq!(client.get("batch/2").await?, Some("a row".into()));
        Ok(())
    });
}

#[test]
fn a_retry_runs_its_closure_again_instead_of_waiting_for_a_key_of_the_lost_attempt() {
    for conflicting in ["own", "batch/1"] {
        let options = TransactionOptions::optimistic();
        append_beside_processor(conflicting, options.clone());
        append_beside_processor(conflicting, options.commit_lock_timeout(ms(100)));
    }
}

#[test]
fn a_retry_locks_no_key_that_its_filter_rejects() {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["a"]).await?;
        let runs = Cell::new(0);
        let body = async |txn: Transaction| {
            txn.batch_put([("a", "1"), ("k", "1"), ("z", "1")]).await?;
            if runs.replace(runs.get() + 1) == 0 {
                sim.cluster().put("z", "other");
            }
            Ok::<_, Error>(())
        };
        let options = TransactionOptions::optimistic().write_filter(|key, _, _| &**key != b"a");
        let call = sim.within(ms(100), client.transact_with(options, body));
        assert_eq!(call.await, Some(Ok(())));
        Ok(())
    });
}

#[test]
fn a_call_keeps_its_position_among_slow_lock_holders() {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let workers = clients(&sim, 3).await?;
        let is_done = Cell::new(false);
        let work = join_all(workers.iter().map(async |worker| {
            while !is_done.get() {
                Write::Pessimistic(ms(700)).run(worker).await.unwrap();
            }
        }));
        let own = async {
            sim.sleep(ms(750)).await;
            let ended = sim.within(ms(3_000), Write::TwoKeys.run(&client)).await;
            is_done.set(true);
            ended
        };
        assert_eq!(join(work, own).await.1, Some(Ok(())));
        Ok(())
    });
}

/// Runs a call that loses its first attempt, and then queues behind `holders` older transactions.
/// Each of them locks the key for `hold`. Returns the call's result, its time and its runs.
async fn behind_holders(
    sim: &Sim,
    options: TransactionOptions,
    holders: usize,
    hold: Duration,
) -> Result<(Result<()>, Duration, u32)> {
    let client = client_with(sim, |_| {}).await?;
    let mut older = Vec::new();
    for other in clients(sim, holders).await? {
        older.push(other.begin_pessimistic().await?);
    }
    let runs = Cell::new(0);
    let body = async |txn: Transaction| {
        txn.batch_put([("batch", "1"), ("own", "1")]).await?;
        if runs.replace(runs.get() + 1) == 0 {
            sim.cluster().put("own", "other");
            sim.sleep(ms(20)).await;
        }
        Ok::<_, Error>(())
    };
    let began = sim.now();
    let call = async {
        let result = client.transact_with(options, body).await;
        (result, sim.now().since(began), runs.get())
    };
    let holding = join_all(older.into_iter().map(async |txn| {
        sim.sleep(ms(10)).await;
        txn.put("batch", "held").await?;
        sim.sleep(hold).await;
        txn.commit().await.map(drop)
    }));
    let (ended, held) = join(call, holding).await;
    held.into_iter().collect::<Result<()>>()?;
    Ok(ended)
}

#[test]
fn a_call_stays_in_a_queue_whose_holders_take_less_than_a_second() {
    data_centre().run(async |sim| {
        let options = TransactionOptions::optimistic();
        let (result, time, runs) = behind_holders(&sim, options, 5, ms(700)).await?;
        assert_eq!((result, runs), (Ok(()), 2), "{time:?}");
        assert!(time > ms(3_500), "{time:?}");
        Ok(())
    });
}

#[test]
fn another_run_of_the_closure_does_not_start_the_lock_timeout_again() {
    data_centre().run(async |sim| {
        let options = TransactionOptions::optimistic().commit_lock_timeout(ms(3_000));
        let (result, time, runs) = behind_holders(&sim, options, 5, ms(1_500)).await?;
        let Err(Error::Locked(lock)) = result else {
            panic!("{result:?} after {time:?}");
        };
        assert!(runs > 2, "{runs}");
        assert!(lock.waited > ms(2_990), "{lock:?}");
        assert!(time < ms(3_300), "{time:?}");
        Ok(())
    });
}

/// Locks `key` in a new transaction for `time`, and then writes it.
async fn hold_key(sim: &Sim, client: &TransactionClient, key: &str, time: Duration) -> Result<()> {
    let txn = client.begin_pessimistic().await?;
    txn.put(key, "held").await?;
    sim.sleep(time).await;
    txn.commit().await.map(drop)
}

#[test]
fn the_wait_for_one_key_does_not_shorten_the_lock_timeout_of_another() {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let other = client_with(&sim, |_| {}).await?;
        // The holders come while the retry locks `own`. It then waits for each key in their order.
        fail_for_key(&sim, "PessimisticLock", "own", Failure::Delay(ms(20)));
        let runs = Cell::new(0);
        let body = async |txn: Transaction| {
            txn.batch_put([("a", "1"), ("n", "1"), ("own", "1")])
                .await?;
            if runs.replace(runs.get() + 1) == 0 {
                sim.cluster().put("own", "other");
            }
            Ok::<_, Error>(())
        };
        let options = TransactionOptions::optimistic().commit_lock_timeout(ms(1_200));
        let holders = async {
            sim.sleep(ms(10)).await;
            let first = hold_key(&sim, &other, "a", ms(1_100));
            join(first, hold_key(&sim, &other, "n", ms(1_400))).await
        };
        let ((first, second), call) = join(holders, client.transact_with(options, body)).await;
        first.and(second).and(call)?;
        Ok(())
    });
}

/// No lock is held for nearly as long as a call without a timeout may wait for it.
#[test]
fn calls_whose_keys_depend_on_their_reads_all_commit_beside_slow_lock_holders() {
    const ROWS: [&str; 4] = ["a", "b", "x", "y"];
    for seed in 0..8 {
        data_centre().run(async move |sim| {
            let end = sim.now() + ms(100_000);
            let callers = clients(&sim, 3).await?;
            let calls = callers.iter().enumerate().map(async |(index, client)| {
                let mut rng = sim.rng(&format!("caller {index} of {seed}"));
                while sim.now() < end {
                    let append = async |txn: Transaction| {
                        let count = txn.get("count").await?;
                        let row = ROWS[number(count.clone()) % ROWS.len()];
                        txn.put("count", plus_one(count)).await?;
                        txn.put(row, "row").await
                    };
                    client.transact(append).await?;
                    sim.sleep(ms(rng.below(1_000))).await;
                }
                Ok::<_, Error>(())
            });
            let holders = clients(&sim, 2).await?;
            let holds = holders.iter().enumerate().map(async |(index, client)| {
                let mut rng = sim.rng(&format!("holder {index} of {seed}"));
                while sim.now() < end {
                    let row = ROWS[rng.index(ROWS.len())];
                    hold_key(&sim, client, row, ms(rng.below(5_000))).await?;
                    sim.sleep(ms(rng.below(500))).await;
                }
                Ok::<_, Error>(())
            });
            let (called, held) = join(try_join_all(calls), try_join_all(holds)).await;
            called.and(held)?;
            Ok(())
        });
    }
}
