//! Applications that rely on a read for more than it guarantees.

use tikv_core::{Error, KeyRange, Transaction, TransactionOptions};
use tikv_mock::Sim;
use tikv_mock::check::CheckResult;

use super::support::{SECOND, add, check_eq, connect, fill, number, stored};

/// Bug: each doctor leaves if a scan shows another one on call. Twin: it is serializable.
pub(super) async fn write_skew(sim: &Sim, has_bug: bool) -> CheckResult {
    let client = connect(sim).await?;
    fill(sim, "on-call/", 3, "1");
    let options = if has_bug {
        TransactionOptions::optimistic()
    } else {
        TransactionOptions::serializable()
    };
    sim.race(3, async |doctor| {
        let leave = async |txn: Transaction| {
            if txn.scan(KeyRange::prefix("on-call/")).count().await? > 1 {
                txn.delete(format!("on-call/{doctor}")).await?;
            }
            Ok::<_, Error>(())
        };
        client.transact_with(options.clone(), leave).await
    })
    .await;
    sim.stop_faults().await;
    let is_covered = (0..3).any(|doctor| stored(sim, &format!("on-call/{doctor}")) == 1);
    check_eq("a doctor is on call", is_covered, true)
}

/// Bug: one call checks that a name is free, and another takes it. Twin: `insert`.
pub(super) async fn check_then_act(sim: &Sim, has_bug: bool) -> CheckResult {
    let client = connect(sim).await?;
    let register = async |user: usize| {
        if has_bug {
            client.key_exists("name/ann").await == Ok(false)
                && client.put("name/ann", user.to_string()).await.is_ok()
        } else {
            client.insert("name/ann", user.to_string()).await.is_ok()
        }
    };
    let results = sim.race(3, register).await;
    let owners = results.into_iter().filter(|is_owner| *is_owner).count();
    check_eq("the name has several owners", owners > 1, false)
}

/// Bug: an audit reads each page in a new snapshot, during transfers. Twin: one snapshot.
pub(super) async fn pages_from_several_snapshots(sim: &Sim, has_bug: bool) -> CheckResult {
    let client = connect(sim).await?;
    fill(sim, "account/", 6, "100");
    let transfers = sim.race(2, async |from| {
        let transfer = async |txn: Transaction| {
            add(&txn, &format!("account/{from}"), -10).await?;
            add(&txn, &format!("account/{}", from + 4), 10).await
        };
        client.transact(transfer).await
    });
    let audit = async {
        let mut rest = KeyRange::prefix("account/");
        let mut total = 0;
        let mut snapshot = client.snapshot().await?;
        loop {
            let page = snapshot.scan(rest.clone()).limit(2).into_vec().await?;
            let Some(last) = page.last() else {
                return Ok::<_, Error>(total);
            };
            rest = KeyRange::new(last.key().next(), rest.end().cloned());
            for row in &page {
                total += number(Some(row.value()));
            }
            if has_bug {
                snapshot = client.snapshot().await?;
            }
        }
    };
    let (_, total) = futures_util::future::join(transfers, audit).await;
    total.map_or(Ok(()), |total| check_eq("the total", total, 600))
}

/// Bug: a sale checks the stock with a stale read. Twin: its transaction reads the stock.
pub(super) async fn stale_read_before_a_write(sim: &Sim, has_bug: bool) -> CheckResult {
    let client = connect(sim).await?;
    client.put("stock", "1").await?;
    sim.sleep(3 * SECOND).await;
    sim.start_faults();
    let sell = async |txn: Transaction| {
        let stock = if has_bug {
            client
                .stale_snapshot(2 * SECOND)
                .await?
                .get("stock")
                .await?
        } else {
            txn.get("stock").await?
        };
        if number(stock) > 0 {
            add(&txn, "stock", -1).await?;
        }
        Ok::<_, Error>(())
    };
    for _ in 0..3 {
        let _ = client.transact(sell).await;
    }
    sim.stop_faults().await;
    check_eq("the stock is negative", stored(sim, "stock") < 0, false)
}

/// Bug: GC can end a slow report. Twin: it has a barrier.
pub(super) async fn long_read_without_a_barrier(sim: &Sim, has_bug: bool) -> CheckResult {
    let client = connect(sim).await?;
    fill(sim, "order/", 10, "1");
    let snapshot = client.snapshot().await?;
    let at = snapshot.timestamp();
    let _barrier = if has_bug {
        None
    } else {
        Some(client.gc().barrier("report", at, 600 * SECOND).await?)
    };
    sim.start_faults();
    let mut orders = snapshot.scan(KeyRange::prefix("order/")).page_size(1);
    loop {
        match orders.try_next().await {
            Ok(Some(_)) => sim.sleep(3 * SECOND).await,
            // A flashback ends the report.
            Ok(None) | Err(Error::Region(_)) => return Ok(()),
            Err(error) if error.is_temporary() => {}
            Err(error @ Error::SnapshotTooOld { .. }) => {
                return check_eq("the report", Err(error), Ok(()));
            }
            Err(error) => return Err(error.into()),
        }
    }
}
