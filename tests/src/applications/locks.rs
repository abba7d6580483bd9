//! Applications that assume that they still have a lock or a lease.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use tikv_core::{Error, Result, Transaction, TransactionClient};
use tikv_mock::Sim;
use tikv_mock::check::CheckResult;

use super::support::{SECOND, add, check_eq, connect, number, retry, service};

/// Waits until the lease is free or has expired, takes it for `ttl`, and returns the new term.
async fn acquire(sim: &Sim, client: &TransactionClient, ttl: Duration) -> Result<i64> {
    let take = async |txn: Transaction| {
        let now_ms = txn.start_timestamp().physical_ms() as i64;
        if now_ms < number(txn.get("lease/expiry").await?) {
            return Ok(None);
        }
        let expiry_ms = now_ms + ttl.as_millis() as i64;
        txn.put("lease/expiry", expiry_ms.to_string()).await?;
        add(&txn, "lease/term", 1).await.map(Some)
    };
    loop {
        if let Some(term) = client.transact(take).await? {
            return Ok(term);
        }
        sim.sleep(SECOND).await;
    }
}

/// Frees the lease, but if `term` is given only in that term. Returns the term that it has ended.
async fn release(client: &TransactionClient, term: Option<i64>) -> Result<Option<i64>> {
    let free = async |txn: Transaction| {
        let current = number(txn.get("lease/term").await?);
        let is_held = txn.get("lease/expiry").await?.is_some();
        if !is_held || term.is_some_and(|term| term != current) {
            return Ok(None);
        }
        txn.delete("lease/expiry").await?;
        Ok(Some(current))
    };
    client.transact(free).await
}

/// Bug: the holder of a lease of 15 s writes without a check. Twin: its write checks the term.
pub(super) async fn lease_without_fencing(sim: &Sim, has_bug: bool) -> CheckResult {
    let late_writes = Cell::new(0);
    let lead = async |client: &TransactionClient| {
        let term = acquire(sim, client, 15 * SECOND).await?;
        sim.sleep(SECOND).await;
        // Returns whether it has overwritten the work of a later term.
        let write = async |txn: Transaction| {
            if !has_bug && number(txn.get_for_update("lease/term").await?) != term {
                return Ok::<_, Error>(false);
            }
            let last_term = number(txn.get("work").await?);
            txn.put("work", term.to_string()).await?;
            Ok(last_term > term)
        };
        if client.transact(write).await? {
            late_writes.set(late_writes.get() + 1);
        }
        release(client, Some(term)).await.map(drop)
    };
    sim.race(2, async |index| service(sim, ["a", "b"][index], lead).await)
        .await;
    check_eq("the writes of former leaders", late_writes.get(), 0)
}

/// Bug: the owner of a lock deletes it after its work. Twin: only if it is still the owner.
pub(super) async fn lock_released_by_a_former_owner(sim: &Sim, has_bug: bool) -> CheckResult {
    let clients = [connect(sim).await?, connect(sim).await?];
    let work = async |index: usize| {
        let client = &clients[index];
        for _ in 0..3 {
            let term = retry(sim, async || acquire(sim, client, 5 * SECOND).await).await;
            sim.sleep(2 * SECOND).await;
            let expected = (!has_bug).then_some(term);
            if let Some(ended) = retry(sim, async || release(client, expected).await).await {
                check_eq("the released term", ended, term)?;
            }
        }
        Ok(())
    };
    sim.race(2, work).await.into_iter().collect()
}

/// Bug: an invoice is printed as soon as its number is locked. Twin: after the commit.
pub(super) async fn pessimistic_lock_assumed_held(sim: &Sim, has_bug: bool) -> CheckResult {
    let clients = [connect(sim).await?, connect(sim).await?];
    let printed = RefCell::new(Vec::new());
    sim.race(4, async |index| {
        let txn = clients[index % 2].begin_pessimistic().await?;
        let invoice = add(&txn, "invoices", 1).await?;
        if has_bug {
            printed.borrow_mut().push(invoice);
        }
        sim.sleep(SECOND / 10).await;
        txn.commit().await?;
        if !has_bug {
            printed.borrow_mut().push(invoice);
        }
        Ok::<_, Error>(())
    })
    .await;
    let printed = printed.take();
    let distinct = BTreeSet::from_iter(&printed).len();
    check_eq("the distinct invoice numbers", distinct, printed.len())
}
