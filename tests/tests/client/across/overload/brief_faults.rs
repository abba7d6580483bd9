//! Faults that end within seconds leave no locks, however many tasks meet them.

use futures_util::future::join_all;
use tikv_core::{Result, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::sim::Sim;
use tikv_proto::errorpb;

use super::{Probe, SECOND, TIMEOUT, delay_writes, hang, write};
use crate::{calm, lock_on};

/// More than the limit of stalled tasks.
const MANY: usize = 100;

async fn lock_many(client: &TransactionClient) -> Result<Vec<Transaction>> {
    let mut all = Vec::new();
    for number in 0..MANY {
        let txn = client.begin_pessimistic().await?;
        txn.put(format!("a{number}"), "1").await?;
        all.push(txn);
    }
    Ok(all)
}

fn locks(sim: &Sim, prefix: &str) -> usize {
    let is_locked = |number: &usize| lock_on(sim, &format!("{prefix}{number}")).is_some();
    (0..MANY).filter(is_locked).count()
}

#[test]
fn a_cleanup_that_backs_off_does_not_count_as_stalled() {
    calm(&["m"]).run(async |sim| {
        let (_, client) = Probe::connect(&sim, |_| ()).await?;
        let all = lock_many(&client).await?;
        let busy = errorpb::Error {
            server_is_busy: Some(Default::default()),
            ..Default::default()
        };
        let twice_each = InjectedError {
            command: Some("PessimisticRollback"),
            times: 2 * MANY as u32,
            ..InjectedError::once(busy)
        };
        sim.with_cluster(|cluster, _| cluster.inject_region_error(twice_each));
        drop(all);
        sim.sleep(15 * SECOND).await;
        assert_eq!(locks(&sim, "a"), 0);
        Ok(())
    });
}

#[test]
fn a_rollback_that_is_awaited_is_not_stalled() {
    calm(&["m"]).run(async |sim| {
        let (_, client) = Probe::connect(&sim, |_| ()).await?;
        let all = lock_many(&client).await?;
        delay_writes(&sim, |_| Some(5 * SECOND));
        let began = sim.now();
        let roll_back =
            async |txn: Transaction| txn.rollback().await.map(|()| sim.now().since(began));
        for took in join_all(all.into_iter().map(roll_back)).await {
            assert!(took? >= 5 * SECOND);
        }
        Ok(())
    });
}

#[test]
fn a_lock_call_that_is_stopped_rolls_back_its_late_request() {
    calm(&["m"]).run(async |sim| {
        let (_, client) = Probe::connect(&sim, |_| ()).await?;
        let all = lock_many(&client).await?;
        delay_writes(&sim, |it| (it.is("PessimisticLock")).then_some(4 * SECOND));
        let puts = all
            .iter()
            .enumerate()
            .map(|(number, txn)| txn.put(format!("z{number}"), "1"));
        assert!(sim.within(TIMEOUT, join_all(puts)).await.is_none());
        sim.sleep(6 * SECOND).await;
        assert!(locks(&sim, "z") < MANY, "no call was stopped");
        drop(all);
        sim.sleep(SECOND).await;
        assert_eq!(locks(&sim, "z"), 0);
        Ok(())
    });
}

#[test]
fn the_regions_of_a_pipelined_transaction_may_take_longer_than_a_lock_ttl() {
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    calm(&keys[1..]).run(async |sim| {
        let (_, client) = Probe::connect(&sim, |_| ()).await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.batch_put(keys.map(|key| (key, "1"))).await?;
        txn.flush().await?;
        delay_writes(&sim, |it| (it.is("ResolveLock")).then_some(22 * SECOND));
        txn.commit().await?;
        sim.sleep(100 * SECOND).await;
        assert!(keys.iter().all(|key| lock_on(&sim, key).is_none()));
        Ok(())
    });
}

#[test]
fn close_counts_the_tasks_that_stop_while_it_waits() {
    calm(&["m"]).run(async |sim| {
        let (_, client) = Probe::connect(&sim, |_| ()).await?;
        hang(&sim, &["Commit"]);
        write(&client, TransactionOptions::optimistic(), "1").await?;
        assert_eq!(client.close(60 * SECOND).await.left, 1);
        Ok(())
    });
}
