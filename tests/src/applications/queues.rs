//! Queues that lose or repeat a job.

use std::cell::RefCell;
use std::collections::BTreeSet;

use futures_util::future::join;
use tikv_core::{Key, Transaction};
use tikv_mock::Sim;
use tikv_mock::check::CheckResult;

use super::support::{SECOND, add, check_eq, connect, fill, retry, rows, service, stored};

/// Bug: a worker removes a job, and then does it. Twin: the other order.
pub(super) async fn job_removed_before_it_is_done(sim: &Sim, has_bug: bool) -> CheckResult {
    let done = RefCell::new(BTreeSet::new());
    fill(sim, "job/", 3, "1");
    sim.start_faults();
    service(sim, "worker", async |client| {
        for job in rows(client, "job/").await? {
            let remove = async || client.delete(job.key().clone()).await;
            if has_bug {
                retry(sim, remove).await;
            }
            sim.sleep(SECOND / 5).await;
            done.borrow_mut().insert(job.key().clone());
            if !has_bug {
                retry(sim, remove).await;
            }
        }
        Ok(())
    })
    .await;
    check_eq("the jobs that are done", done.take().len(), 3)
}

/// Bug: a worker commits a payment, and then removes its job. Twin: one transaction does both.
pub(super) async fn job_done_and_removed_separately(sim: &Sim, has_bug: bool) -> CheckResult {
    fill(sim, "job/", 3, "1");
    sim.start_faults();
    service(sim, "worker", async |client| {
        for job in rows(client, "job/").await? {
            let pay = async |txn: Transaction| {
                if txn.get(job.key().clone()).await?.is_some() {
                    add(&txn, "paid", 1).await?;
                }
                if has_bug {
                    return Ok(());
                }
                txn.delete(job.key().clone()).await
            };
            client.transact(pay).await?;
            if has_bug {
                client.delete(job.key().clone()).await?;
            }
        }
        Ok(())
    })
    .await;
    sim.stop_faults().await;
    check_eq("the payments", stored(sim, "paid"), 3)
}

/// Bug: a log is ordered by start timestamps, so an entry can be committed behind the cursor of its
/// reader. Twin: a counter gives the order.
pub(super) async fn cursor_by_start_timestamp(sim: &Sim, has_bug: bool) -> CheckResult {
    let writers = [connect(sim).await?, connect(sim).await?];
    let reader = connect(sim).await?;
    let append = async |txn: Transaction| {
        let position = if has_bug {
            txn.start_timestamp().as_u64() as i64
        } else {
            add(&txn, "tail", 1).await?
        };
        txn.put(format!("log/{position:020}"), "entry").await
    };
    let writing = sim.race(2, async |index| {
        for _ in 0..3 {
            let _ = writers[index].transact(append).await;
            sim.sleep(SECOND / 2).await;
        }
    });
    let mut seen: Vec<Key> = Vec::new();
    // Returns the number of entries that the cursor has skipped.
    let mut poll = async || {
        let entries = retry(sim, async || rows(&reader, "log/").await).await;
        for entry in &entries {
            if seen.last() < Some(entry.key()) {
                seen.push(entry.key().clone());
            }
        }
        entries.len() - seen.len()
    };
    let reading = async {
        for _ in 0..6 {
            sim.sleep(SECOND / 3).await;
            poll().await;
        }
    };
    join(writing, reading).await;
    sim.stop_faults().await;
    check_eq("the skipped entries", poll().await, 0)
}
