//! The many locks that a program leaves when it ends, and live locks among them.

use std::time::Duration;

use futures_util::future::try_join_all;
use tikv_core::wire::Command;
use tikv_core::{Result, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_tests::kit::{Requests, add_rule, clear_rules, fail};

use crate::{WAY, calm, two_phase};

const SECOND: Duration = Duration::from_secs(1);
const KEYS: u32 = 20;

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("k{number:02}"))
}

/// Commits the primary key `a` of a transaction on all keys, and no other.
async fn exit_after_commit(sim: &Sim) -> Result<()> {
    add_rule(sim, |request| {
        let is_secondary = request.is("Commit") && request.keys != ["a".into()];
        is_secondary.then_some(Failure::NotLeader)
    });
    let driver = sim.driver();
    let txn = sim
        .client_on(&driver)
        .await?
        .begin_with(two_phase())
        .await?;
    txn.batch_put(keys().chain(["a".into()]).map(|key| (key, "old")))
        .await?;
    txn.commit().await?;
    driver.crash();
    sim.sleep(SECOND / 10).await;
    clear_rules(sim);
    Ok(())
}

/// Leaves an expired lock of another transaction on each key.
async fn crash_many(sim: &Sim) {
    keys().for_each(|key| sim.cluster().leave_lock(key, SECOND));
    sim.sleep(2 * SECOND).await;
}

pub(crate) async fn write(client: &TransactionClient, keys: Vec<String>) -> Result<()> {
    let txn = client.begin_pessimistic().await?;
    txn.batch_put(keys.into_iter().map(|key| (key, "new")))
        .await?;
    txn.commit().await.map(drop)
}

/// The `wait_timeout` of each lock request.
fn waits(requests: &Requests) -> Vec<i64> {
    let wait = |command| match command {
        Command::PessimisticLock(lock) => Some(lock.wait_timeout),
        _ => None,
    };
    let sent = requests.take_at_stores();
    sent.into_iter().filter_map(wait).collect()
}

#[test]
fn the_locks_of_ended_transactions_cost_one_wait_in_all() {
    for is_one_holder in [true, false] {
        for keys_per_transaction in [1, KEYS as usize] {
            calm(&["k", "k07", "k14"]).run(async |sim| {
                if is_one_holder {
                    exit_after_commit(&sim).await?;
                } else {
                    crash_many(&sim).await;
                }
                let client = sim.client().await?;
                let began = sim.now();
                for keys in Vec::from_iter(keys()).chunks(keys_per_transaction) {
                    write(&client, keys.to_vec()).await?;
                }
                let time = sim.now() - began;
                let case = (is_one_holder, keys_per_transaction);
                assert!(time < SECOND + KEYS * 18 * WAY, "{case:?}: {time:?}");
                Ok(())
            });
        }
    }
}

#[test]
fn waiters_for_a_live_lock_keep_their_order_after_an_abandoned_one() {
    calm(&[]).run(async |sim| {
        crash_many(&sim).await;
        let client = sim.client().await?;
        write(&client, vec!["k00".into()]).await?;
        let holder = sim.client().await?.begin_pessimistic().await?;
        holder.put("queue", "").await?;
        sim.sleep(SECOND).await;

        let requests = Requests::record(&sim);
        let mut waiters = Vec::new();
        for number in 0..5 {
            let txn = client.begin_pessimistic().await?;
            waiters.push(sim.spawn(async move {
                let before = txn.get_for_update("queue").await?.unwrap_or_default();
                txn.put("queue", [&before[..], &[number]].concat()).await?;
                txn.commit().await
            }));
        }
        sim.sleep(SECOND / 2).await;
        // Each has asked once without waiting, and now waits in the store.
        let sent = waits(&requests);
        let without_wait = sent.iter().filter(|wait| **wait < 0).count();
        assert_eq!((without_wait, sent.len()), (5, 10));
        holder.commit().await?;
        try_join_all(waiters).await?;
        assert_eq!(client.get("queue").await?.unwrap()[..], [0, 1, 2, 3, 4]);

        sim.sleep(30 * SECOND).await;
        waits(&requests);
        write(&client, vec!["queue".into()]).await?;
        assert!(matches!(waits(&requests)[..], [wait] if wait > 0));
        Ok(())
    });
}

#[test]
fn a_writer_with_a_short_lock_timeout_does_not_wait_for_each_lock() {
    calm(&["k"]).run(async |sim| {
        exit_after_commit(&sim).await?;
        let options = TransactionOptions::pessimistic().lock_timeout(SECOND / 5);
        let txn = sim.client().await?.begin_with(options).await?;
        let requests = Requests::record(&sim);
        for key in keys() {
            txn.put(key, "new").await?;
        }
        let waited = waits(&requests).into_iter().filter(|wait| *wait > 0);
        assert!(waited.count() <= 3);
        Ok(())
    });
}

#[test]
fn a_waiter_joins_the_queue_if_the_holder_can_not_be_checked() {
    calm(&[]).run(async |sim| {
        crash_many(&sim).await;
        let client = sim.client().await?;
        write(&client, vec!["k00".into()]).await?;
        let holder = sim.client().await?.begin_pessimistic().await?;
        holder.put("queue", "").await?;
        sim.sleep(SECOND).await;

        fail(&sim, "CheckTxnStatus", Failure::ServerIsBusy);
        let waiter = sim.spawn(async move { write(&client, vec!["queue".into()]).await });
        sim.sleep(SECOND / 4).await;
        holder.commit().await?;
        sim.within(SECOND / 4, waiter).await.expect("it is woken")?;
        Ok(())
    });
}
