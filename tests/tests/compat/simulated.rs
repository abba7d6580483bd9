//! An application for `tikv-client` and tokio runs unchanged in the simulator.

use std::time::Duration;

use tikv_client::{Backoff, Config, Error, Key, RawClient, Result, Transaction};
use tikv_client::{TransactionClient, TransactionOptions};
use tikv_mock::Simulation;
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
