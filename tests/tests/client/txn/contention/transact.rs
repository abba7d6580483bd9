//! `transact` on a key that many want.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tikv_core::driver::Event;
use tikv_core::{Error, ErrorKind, TransactionClient, TransactionOptions};
use tikv_mock::sim::Sim;

use crate::{ClientRecord, Requests, WAY, calm, keep_busy, two_phase};

/// An application's own error.
#[derive(Debug, thiserror::Error)]
enum CounterError {
    #[error("no number")]
    NoNumber,
    #[error("{0}")]
    Store(#[from] tikv_core::Error),
}

async fn increment(client: &TransactionClient) -> Result<(), CounterError> {
    increment_in(TransactionOptions::optimistic(), client).await
}

async fn increment_in(
    options: TransactionOptions,
    client: &TransactionClient,
) -> Result<(), CounterError> {
    client
        .transact_with(options, async |txn| {
            let value = txn.get_for_update("counter").await?.unwrap_or("0".into());
            let value = std::str::from_utf8(&value).map_err(|_| CounterError::NoNumber)?;
            let count: u32 = value.parse().map_err(|_| CounterError::NoNumber)?;
            txn.put("counter", (count + 1).to_string()).await?;
            Ok(())
        })
        .await
}

/// How long each of many increments took, by tasks that share these clients.
async fn race(
    sim: &Sim,
    clients: &[TransactionClient],
    options: TransactionOptions,
) -> Vec<Duration> {
    const ROUNDS: u32 = 100;
    let tasks: Vec<_> = clients
        .iter()
        .cloned()
        .map(|client| {
            let (now, options) = (sim.clone(), options.clone());
            sim.spawn(async move {
                let mut took = Vec::new();
                for _ in 0..ROUNDS {
                    let began = now.now();
                    let ended = increment_in(options.clone(), &client).await;
                    ended.expect("conflicts are repeated");
                    took.push(now.now() - began);
                }
                took
            })
        })
        .collect();
    let mut took = Vec::new();
    for task in tasks {
        took.extend(task.await);
    }
    took.sort();
    took
}

fn is_fair(took: &[Duration]) -> bool {
    let part = |percent| took[(took.len() - 1) * percent / 100];
    let (median, slow, slowest) = (part(50), part(99), part(100));
    println!("median {median:?}, p99 {slow:?}, max {slowest:?}");
    // Between processes, the slowest call takes 10 to 75 times the median, depending on the seed.
    slow <= median * 20 && slowest <= median * 100
}

#[test]
fn callers_with_a_custom_error_type_are_served_fairly() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let same = vec![client.clone(); 8];
        let took = race(&sim, &same, TransactionOptions::optimistic()).await;
        assert!(is_fair(&took));
        let counter = client.snapshot().await?.get("counter").await?;
        assert_eq!(counter.as_deref(), Some(&b"800"[..]));
        Ok(())
    });
}

#[test]
fn a_timeout_bounds_all_attempts_together() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?.with_timeout(Duration::from_secs(1));
        increment(&client).await.expect("all is well");
        // Each read takes two seconds longer.
        keep_busy(&sim, "a", "Get", u32::MAX);
        let began = sim.now();
        let error = client
            .transact(async |txn| {
                for key in ["a", "b", "c"] {
                    // An application that goes on after a failure.
                    let _ = txn.get(key).await;
                }
                txn.get("d").await.map(drop)
            })
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
        assert_eq!(sim.now() - began, Duration::from_secs(1));
        Ok(())
    });
}

/// The outer transaction reads what the inner one writes, so that it can never commit.
#[test]
fn a_call_that_always_conflicts_names_the_conflict_at_its_timeout() {
    calm(&[]).run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        let bounded = client.with_timeout(Duration::from_secs(3));
        let error = bounded.transact(async |txn| {
            txn.get_for_update("k").await?;
            client
                .transact(async |inner| inner.put("k", "1").await)
                .await
        });
        let error = error.await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
        assert!(error.to_string().contains("write conflict"), "{error}");
        let causes = record.events.select(|event| match event {
            Event::SlowCall {
                call: "transact",
                cause,
                ..
            } => cause.clone(),
            _ => None,
        });
        assert!(
            matches!(causes[..], [Error::WriteConflict(_)]),
            "{causes:?}"
        );
        Ok(())
    });
}

#[test]
fn a_long_queue_is_served_in_order() {
    const CALLS: usize = 100;
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let began = sim.now();
        let calls: Vec<_> = (0..CALLS)
            .map(|_| {
                let client = client.clone();
                sim.spawn(async move { increment(&client).await })
            })
            .collect();
        for call in calls {
            call.await.expect("conflicts are repeated");
        }
        // Long enough for calls to lose patience.
        assert!(sim.now() - began > Duration::from_secs(3));
        // The first attempts, and then one for each.
        let attempts = seen.count("Prewrite");
        assert!(attempts <= 3 * CALLS, "{attempts}");
        Ok(())
    });
}

/// Clients of their own move money between ten accounts in three regions, and none waits for a lock that was left.
fn transfers_are_quick(options: fn() -> TransactionOptions) {
    const ACCOUNTS: u64 = 10;
    let account = |number| format!("account/{number}");
    calm(&["account/3", "account/6"]).run(async move |sim| {
        let client = sim.client().await?;
        let all = (0..ACCOUNTS).map(|number| (account(number), "100".to_owned()));
        let all: Vec<_> = all.collect();
        client
            .transact(async |txn| txn.batch_put(all.clone()).await)
            .await?;
        let task = |number: u64| {
            let now = sim.clone();
            sim.spawn(async move {
                let client = now.client().await.expect("PD is up");
                let mut rng = now.rng(&format!("task {number}"));
                let mut slowest = Duration::ZERO;
                for _ in 0..200 {
                    let from = rng.below(ACCOUNTS);
                    let to = (from + 1 + rng.below(ACCOUNTS - 1)) % ACCOUNTS;
                    let began = now.now();
                    let moved = client.transact_with(options(), async |txn| {
                        for number in [from, to] {
                            let balance = txn.get_for_update(account(number)).await?;
                            txn.put(account(number), balance.unwrap_or_default())
                                .await?;
                        }
                        Ok::<_, tikv_core::Error>(())
                    });
                    moved.await.expect("conflicts are repeated");
                    slowest = slowest.max(now.now() - began);
                }
                // Its last locks would stay until they expire.
                assert_eq!(client.close(Duration::from_secs(1)).await.left, 0);
                slowest
            })
        };
        let mut slowest = Vec::new();
        for task in (0..8).map(task).collect::<Vec<_>>() {
            slowest.push(task.await);
        }
        println!("{slowest:?}");
        assert!(slowest.iter().max() < Some(&Duration::from_secs(6)));
        Ok(())
    });
}

#[test]
fn concurrent_pessimistic_transfers_each_commit_within_six_seconds() {
    transfers_are_quick(TransactionOptions::pessimistic);
}

#[test]
fn a_closure_that_never_returns_ends_with_its_call_and_holds_up_no_other() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let second = Duration::from_secs(1);
        let hung = |client: TransactionClient| async move {
            // Its first attempt conflicts, so that the second one has the turn.
            let mut attempts = 0;
            client
                .transact(|txn| {
                    attempts += 1;
                    let (client, is_first) = (client.clone(), attempts == 1);
                    async move {
                        txn.get_for_update("counter").await?;
                        match is_first {
                            true => increment(&client).await?,
                            false => std::future::pending().await,
                        }
                        Ok::<_, CounterError>(())
                    }
                })
                .await
        };
        let began = sim.now();
        let ended = hung(client.with_timeout(second)).await;
        assert!(matches!(ended, Err(CounterError::Store(error))
            if error.kind() == ErrorKind::DeadlineExceeded));
        assert_eq!(sim.now() - began, second);

        let _without_end = sim.spawn(hung(client.clone()));
        sim.sleep(second).await;
        for _ in 0..5 {
            let began = sim.now();
            increment(&client.with_timeout(2 * second))
                .await
                .expect("it is passed over");
            assert!(sim.now() - began < 2 * second);
        }
        Ok(())
    });
}

#[test]
fn transact_refuses_a_start_timestamp() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let options = TransactionOptions::optimistic().start_ts(client.current_timestamp().await?);
        let written = client.transact_with(options, async |txn| txn.put("k", "v").await);
        assert_eq!(
            written.await.unwrap_err().kind(),
            ErrorKind::InvalidArgument
        );
        Ok(())
    });
}

/// The first attempt conflicts. The second one loses its place in the queue, and fails without naming a key.
#[test]
fn a_call_that_lost_its_turn_does_not_wait_for_an_empty_queue() {
    calm(&[]).run(async |sim| {
        let (client, attempts) = (sim.client().await?, Cell::new(0));
        let end = sim.now() + Duration::from_secs(20);
        let others = sim.race(8, async |_| {
            while sim.now() < end {
                client
                    .transact(async |txn| txn.put("k", "v").await)
                    .await
                    .unwrap();
            }
        });
        let has_failed = AtomicBool::new(false);
        let options =
            two_phase().commit_check(move |_| match has_failed.swap(true, Ordering::Relaxed) {
                true => Ok(()),
                false => Err(Error::Restart {
                    message: "once".into(),
                }),
            });
        let slow = async {
            let body = async |txn: tikv_core::Transaction| {
                let attempt = attempts.replace(attempts.get() + 1);
                sim.sleep(Duration::from_secs(3)).await;
                txn.put(if attempt == 0 { "k" } else { "other" }, "v").await
            };
            client
                .transact_with(options, body)
                .await
                .map(|()| sim.now())
        };
        assert!(futures_util::join!(slow, others).0? < end);
        assert_eq!(attempts.get(), 3);
        Ok(())
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn callers_of_different_clients_are_served_fairly() {
        for races in [true, false] {
            let options = match races {
                true => TransactionOptions::optimistic,
                false => TransactionOptions::pessimistic,
            };
            for way in [Duration::from_micros(100), WAY] {
                let run = calm(&[]).configure(|config| {
                    config.latency.min = way;
                    config.latency.typical = way;
                    config.latency.max = way;
                });
                run.run(async move |sim| {
                    let mut clients = Vec::new();
                    for _ in 0..8 {
                        clients.push(sim.client().await?);
                    }
                    let took = race(&sim, &clients, options()).await;
                    // An optimistic call may race for a second, and then waits for a round of locks.
                    let limit = Duration::from_secs(1) + way * 100;
                    let is_in_time = is_fair(&took) || races && took.last() < Some(&limit);
                    assert!(is_in_time, "{way:?} {:?}", options());
                    Ok(())
                });
            }
        }
    }

    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn concurrent_optimistic_transfers_each_commit_within_six_seconds() {
        transfers_are_quick(TransactionOptions::optimistic);
    }
}
