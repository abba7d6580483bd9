//! Applications that guess the outcome of a write that has failed.

use tikv_core::{Error, Outcome, Transaction};
use tikv_mock::Sim;
use tikv_mock::check::CheckResult;

use super::support::{SECOND, TIMEOUT, add, check_eq, connect, retry, stored};

/// Bug: a deposit is repeated after any error. Twin: it has a request id.
pub(super) async fn blind_retry(sim: &Sim, has_bug: bool) -> CheckResult {
    let client = connect(sim).await?;
    sim.race(3, async |id| {
        let deposit = async |txn: Transaction| {
            if has_bug || add(&txn, &format!("deposit/{id}"), 1).await? == 1 {
                add(&txn, "balance", 1).await?;
            }
            Ok(())
        };
        retry(sim, async || client.transact(deposit).await).await;
    })
    .await;
    sim.stop_faults().await;
    check_eq("the balance", stored(sim, "balance"), 3)
}

/// Places three orders at once. `place` returns whether its order exists, if it claims to know.
async fn check_orders(sim: &Sim, place: impl AsyncFn(&str) -> Option<bool>) -> CheckResult {
    let orders = ["order/0", "order/1", "order/2"];
    let claims = sim.race(3, async |index| place(orders[index]).await).await;
    sim.stop_faults().await;
    for (order, claim) in orders.into_iter().zip(claims) {
        if let Some(claim) = claim {
            check_eq(order, sim.cluster().get(order).is_some(), claim)?;
        }
    }
    Ok(())
}

/// Bug: an order counts as failed if it is dropped at a timeout. Twin: the client's own timeout.
pub(super) async fn cancelled_commit_assumed_absent(sim: &Sim, has_bug: bool) -> CheckResult {
    let client = connect(sim).await?;
    check_orders(sim, async |order| {
        let result = if has_bug {
            sim.within(2 * SECOND, client.put(order, "lamp")).await
        } else {
            Some(client.with_timeout(2 * SECOND).put(order, "lamp").await)
        };
        match result {
            Some(Ok(_)) => Some(true),
            Some(Err(Error::Undetermined(_))) => None,
            Some(Err(_)) | None => Some(false),
        }
    })
    .await
}

/// Bug: an undetermined order is confirmed. Twin: its outcome stays unknown.
pub(super) async fn undetermined_assumed_committed(sim: &Sim, has_bug: bool) -> CheckResult {
    let client = connect(sim).await?;
    check_orders(sim, async |order| match client.put(order, "lamp").await {
        Err(Error::Undetermined(_)) => has_bug.then_some(true),
        result => Some(result.is_ok()),
    })
    .await
}

/// Bug: a read decides whether an undetermined order exists. Twin: `settle` does.
pub(super) async fn read_instead_of_settle(sim: &Sim, has_bug: bool) -> CheckResult {
    let client = connect(sim).await?;
    check_orders(sim, async |order| match client.put(order, "lamp").await {
        Err(Error::Undetermined(_)) if has_bug => client.key_exists(order).await.ok(),
        Err(Error::Undetermined(commit)) => match client.settle(commit.token()?).await.ok()? {
            Outcome::Committed(_) => Some(true),
            Outcome::NotCommitted => Some(false),
            Outcome::TooOld => None,
        },
        result => Some(result.is_ok()),
    })
    .await
}

/// Bug: one raw batch writes a user and its index entry. Twin: the entry comes after the user.
pub(super) async fn raw_batch_assumed_atomic(sim: &Sim, has_bug: bool) -> CheckResult {
    let raw = sim.raw_client().await?.with_timeout(TIMEOUT);
    let keys_of = |id| [format!("user/{id}"), format!("email/{id}")];
    sim.race(3, async |id| {
        let [user, entry] = keys_of(id);
        if has_bug {
            return raw.batch_put([(user, "ann"), (entry, "ann")]).await;
        }
        raw.put(user, "ann").await?;
        raw.put(entry, "ann").await
    })
    .await;
    sim.stop_faults().await;
    for [user, entry] in (0..3).map(keys_of) {
        if raw.get(entry).await?.is_some() {
            check_eq(&user, raw.get(&user).await?.is_some(), true)?;
        }
    }
    Ok(())
}
