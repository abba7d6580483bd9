//! An application for `tikv-client` and tokio runs unchanged in the simulator.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use tikv_client::{Backoff, Config, Error, Key, RawClient, Result, Transaction};
use tikv_client::{TransactionClient, TransactionOptions};
use tikv_mock::{Fault, Faults, Simulation};
use tikv_tests::kit::add_rule;

use super::key;

const ACCOUNTS: usize = 4;
const TELLERS: usize = 4;
const TRANSFERS: usize = 3;

/// The endpoints are not used in a simulation. Outside of one, there is none to connect to.
async fn connect(config: Config) -> Result<TransactionClient> {
    TransactionClient::new_with_config(Vec::<String>::new(), config).await
}

fn account(number: usize) -> Key {
    key(&format!("account/{}", number % ACCOUNTS))
}

/// Balances start at zero, and may be negative.
fn balance(value: &[u8]) -> i64 {
    str::from_utf8(value).unwrap().parse().unwrap()
}

async fn write_transfer(txn: &mut Transaction, from: usize, receipt: &Key) -> Result<()> {
    txn.insert(receipt.clone(), "1").await?;
    for (number, change) in [(from, -10), (from + 1, 10)] {
        let old = txn.get_for_update(account(number)).await?;
        let new = old.map_or(0, |value| balance(&value)) + change;
        txn.put(account(number), new.to_string()).await?;
    }
    txn.commit().await.map(drop)
}

/// Returns the receipt of each attempt, and whether it was committed, if that is known.
async fn teller(number: usize) -> Vec<(Key, Option<bool>)> {
    let options = match number {
        0 => TransactionOptions::new_pessimistic(),
        1 => TransactionOptions::new_optimistic(),
        2 => TransactionOptions::new_pessimistic().use_async_commit(),
        _ => TransactionOptions::new_optimistic()
            .use_async_commit()
            .try_one_pc(),
    };
    let (mut outcomes, mut backoff) = (Vec::new(), Backoff::full_jitter_backoff(100, 2000, 8));
    let (mut done, mut client) = (0, connect(Config::default()).await);
    while let Some(delay) = backoff.next_delay_duration().filter(|_| done < TRANSFERS) {
        tokio::time::sleep(delay).await;
        let Ok(connected) = &client else {
            client = connect(Config::default()).await;
            continue;
        };
        let Ok(mut txn) = connected.begin_with_options(options.clone()).await else {
            continue;
        };
        let receipt = key(&format!("receipt/{number}/{}", outcomes.len()));
        let outcome = match write_transfer(&mut txn, number + done, &receipt).await {
            Ok(()) => Some(true),
            Err(Error::UndeterminedError(_)) => None,
            // A rollback that leaves a lock fails, but nothing is committed.
            Err(_) => match txn.rollback().await {
                Err(error @ (Error::UndeterminedError(_) | Error::OperationAfterCommitError)) => {
                    panic!("{error}")
                }
                _ => Some(false),
            },
        };
        done += usize::from(outcome == Some(true));
        outcomes.push((receipt, outcome));
    }
    outcomes
}

#[test]
fn a_bank_keeps_its_total_and_reports_its_outcomes() {
    let simulation = Simulation::new("a_bank_keeps_its_total_and_reports_its_outcomes").runs(20);
    simulation.run_with_error(async |sim| -> Result<()> {
        sim.start_faults();
        let tellers: Vec<_> = (0..TELLERS).map(|it| tokio::spawn(teller(it))).collect();
        let mut outcomes = Vec::new();
        for teller in tellers {
            outcomes.extend(teller.await?);
        }
        sim.stop_faults().await;
        let client = connect(Config::default().with_timeout(Duration::from_secs(5))).await?;
        let mut last = client.begin_pessimistic().await?;
        write_transfer(&mut last, 0, &key("receipt/last")).await?;

        let mut audit = client.snapshot(client.current_timestamp().await?, Default::default());
        let accounts: Vec<_> = audit
            .scan(key("account/")..key("account0"), 100)
            .await?
            .collect();
        assert!(accounts.len() >= 2);
        assert_eq!(
            accounts.iter().map(|it| balance(it.value())).sum::<i64>(),
            0
        );
        for (receipt, outcome) in outcomes {
            let exists = audit.key_exists(receipt).await?;
            assert_eq!(exists, outcome.unwrap_or(exists));
        }
        Ok(())
    });
}

#[test]
fn a_simulated_client_is_in_its_keyspace() {
    let simulation = Simulation::new("a_simulated_client_is_in_its_keyspace").runs(2);
    simulation
        .keyspace("shop")
        .keyspace("blog")
        .run_with_error(async |sim| -> Result<()> {
            let connect = |name| {
                RawClient::new_with_config(
                    Vec::<String>::new(),
                    Config::default().with_keyspace(name),
                )
            };
            assert!(matches!(
                connect("wiki").await,
                Err(Error::KeyspaceNotFound(_))
            ));
            sim.start_faults();
            tokio::time::sleep(Duration::from_secs(10)).await;
            sim.stop_faults().await;
            let blog = connect("blog").await?;
            blog.put(key("a"), "1").await?;
            assert_eq!(connect("shop").await?.get(key("a")).await?, None);
            assert_eq!(blog.get(key("a")).await?, Some(b"1".into()));
            Ok(())
        });
}

#[test]
fn a_long_timeout_lengthens_the_retries_beyond_the_native_budget() {
    Simulation::seed(1).run(async |sim| {
        // Eleven attempts of 10 s, and 1.5 s of backoff. The native budget of a read is 40 s.
        let config = Config::default().with_timeout(Duration::from_secs(10));
        let client = connect(config.clone()).await.unwrap();
        let raw = RawClient::new_with_config(Vec::<String>::new(), config);
        let raw = raw.await.unwrap();
        let mut txn = client.begin_optimistic().await.unwrap();
        let at = client.current_timestamp().await.unwrap();
        let mut snapshot = client.snapshot(at, TransactionOptions::new_optimistic());
        add_rule(&sim, |request| {
            let is_read = request.is_any(&["Get", "RawGet"]);
            is_read.then_some(tikv_mock::Failure::RegionNotFound)
        });
        for reader in ["transaction", "snapshot", "raw"] {
            let began = tokio::time::Instant::now();
            let read = match reader {
                "transaction" => txn.get(key("k")).await,
                "snapshot" => snapshot.get(key("k")).await,
                _ => raw.get(key("k")).await,
            };
            let seconds = began.elapsed().as_secs();
            assert!(read.is_err(), "{reader}");
            assert!((110..=112).contains(&seconds), "{reader}: {seconds} s");
        }
        txn.rollback().await.unwrap();
        Ok(())
    });
}

/// Increments a counter, and drops, repeats and rolls back its commit. Returns whether the
/// increment is committed, if that is known.
async fn impatient_increment(
    mut txn: Transaction,
    receipt: Key,
    patience: Duration,
) -> Option<bool> {
    let write = async {
        // So that the lock calls have a plain read to check.
        txn.get(receipt.clone()).await?;
        let old = txn.get_for_update(account(0)).await?;
        let new = old.map_or(0, |value| balance(&value)) + 1;
        txn.put(account(0), new.to_string()).await?;
        txn.put(receipt, "1").await
    };
    if write.await.is_ok() {
        for factor in [1, 4, 40] {
            if let Ok(Ok(_)) = tokio::time::timeout(patience * factor, txn.commit()).await {
                return Some(true);
            }
            tokio::time::sleep(patience * 4).await;
        }
    }
    match txn.rollback().await {
        Err(Error::UndeterminedError(_)) => None,
        _ => Some(false),
    }
}

#[test]
fn dropped_and_repeated_commits_take_effect_once_and_report_it() {
    let name = "dropped_and_repeated_commits_take_effect_once_and_report_it";
    Simulation::new(name)
        .runs(20)
        .run_with_error(async |sim| -> Result<()> {
            let client = connect(Config::default()).await?;
            sim.start_faults();
            let increment = async |number: u32| {
                tokio::time::sleep(Duration::from_millis(400) * (number / 2)).await;
                let mut options = match number % 4 {
                    0 => TransactionOptions::new_optimistic(),
                    1 => TransactionOptions::new_optimistic().use_async_commit(),
                    2 => TransactionOptions::new_pessimistic(),
                    _ => TransactionOptions::new_pessimistic().try_one_pc(),
                };
                if number.is_multiple_of(3) {
                    options = options.no_resolve_regions();
                }
                let receipt = key(&format!("receipt/{number}"));
                let Ok(txn) = client.begin_with_options(options).await else {
                    return (receipt, Some(false));
                };
                let patience = Duration::from_millis(1 << (number % 7));
                (
                    receipt.clone(),
                    impatient_increment(txn, receipt, patience).await,
                )
            };
            let outcomes = futures_util::future::join_all((0..28).map(increment)).await;
            sim.stop_faults().await;
            tokio::time::sleep(Duration::from_secs(60)).await;

            let mut audit = client.snapshot(client.current_timestamp().await?, Default::default());
            let mut committed = 0;
            for (receipt, outcome) in outcomes {
                let exists = audit.key_exists(receipt).await?;
                assert_eq!(exists, outcome.unwrap_or(exists));
                committed += i64::from(exists);
            }
            let counter = audit.get(account(0)).await?;
            assert_eq!(counter.map_or(0, |value| balance(&value)), committed);
            Ok(())
        });
}

#[test]
fn a_lock_is_kept_alive_for_more_than_an_hour() {
    Simulation::seed(1).run(async |_| {
        let client = connect(Config::default()).await.unwrap();
        let begin = || super::begin(&client, TransactionOptions::new_pessimistic());
        let mut leader = begin().await;
        leader.lock_keys([key("leader")]).await.unwrap();
        for _ in 0..62 {
            tokio::time::sleep(Duration::from_secs(60)).await;
            assert!(begin().await.lock_keys([key("leader")]).await.is_err());
        }
        leader.rollback().await.unwrap();
        Ok(())
    });
}

/// Increments a counter in one transaction.
async fn increment(client: &TransactionClient) -> Result<()> {
    let options = TransactionOptions::new_optimistic().drop_check(tikv_client::CheckLevel::None);
    let mut txn = client.begin_with_options(options).await?;
    let count = txn.get(key("count")).await?.map_or(0, |it| balance(&it));
    txn.put(key("count"), (count + 1).to_string()).await?;
    txn.commit().await.map(drop)
}

#[test]
fn a_retry_after_any_error_counts_twice_unless_the_native_client_settles() {
    for settles in [false, true] {
        let counted_twice = AtomicBool::new(false);
        let faults = Faults::none().with(Fault::UndeterminedCommit);
        let simulation = Simulation::new("a_retry_after_any_error").faults(faults);
        simulation.runs(12).run_with_error(async |sim| {
            let mut client = connect(Config::default()).await?;
            if settles {
                let native = sim.client().await.unwrap();
                client = native.with_auto_settle(Duration::from_secs(30)).into();
            }
            sim.start_faults();
            for _ in 0..6 {
                while increment(&client).await.is_err() {}
            }
            sim.stop_faults().await;
            let count = balance(&sim.cluster().get("count").unwrap());
            counted_twice.fetch_or(count != 6, Relaxed);
            Ok::<_, Error>(())
        });
        assert_eq!(counted_twice.into_inner(), !settles);
    }
}
