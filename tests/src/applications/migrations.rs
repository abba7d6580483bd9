//! Migrations of prices from euros to cents that skip, repeat or undo a change.

use futures_util::future::join;
use tikv_core::Transaction;
use tikv_mock::Sim;
use tikv_mock::check::CheckResult;

use super::support::{SECOND, check_eq, connect, fill, number, retry, service, stored};

const ROWS: usize = 3;

/// Ends the faults, and checks the price of each row.
async fn check_prices(sim: &Sim, prefix: &str, expected: i64) -> CheckResult {
    sim.stop_faults().await;
    let mut keys = (0..ROWS).map(|row| format!("{prefix}{row}"));
    keys.try_for_each(|key| check_eq(&key, stored(sim, &key), expected))
}

/// Bug: the new version is saved before the rows are converted. Twin: afterwards.
pub(super) async fn version_saved_first(sim: &Sim, has_bug: bool) -> CheckResult {
    fill(sim, "euros/", ROWS, "7");
    sim.start_faults();
    service(sim, "migration", async |client| {
        if number(client.get("version").await?) == 2 {
            return Ok(());
        }
        let save_version = async || client.put("version", "2").await;
        if has_bug {
            retry(sim, save_version).await;
        }
        for row in 0..ROWS {
            retry(sim, async || {
                let cents = number(client.get(format!("euros/{row}")).await?) * 100;
                client.put(format!("cents/{row}"), cents.to_string()).await
            })
            .await;
        }
        save_version().await.map(drop)
    })
    .await;
    check_prices(sim, "cents/", 700).await
}

/// Bug: rows are converted in place, and only a variable says which are done. Twin: each
/// transaction saves the progress.
pub(super) async fn progress_kept_in_memory(sim: &Sim, has_bug: bool) -> CheckResult {
    let client = connect(sim).await?;
    fill(sim, "price/", ROWS, "7");
    sim.start_faults();
    for row in 0..ROWS as i64 {
        let convert = async |txn: Transaction| {
            if !has_bug {
                if number(txn.get("converted").await?) > row {
                    return Ok(());
                }
                txn.put("converted", (row + 1).to_string()).await?;
            }
            let key = format!("price/{row}");
            let cents = number(txn.get(&key).await?) * 100;
            txn.put(key, cents.to_string()).await
        };
        retry(sim, async || client.transact(convert).await).await;
    }
    check_prices(sim, "price/", 700).await
}

/// Bug: a backfill reads and writes in two calls, while the shop updates both formats. Twin: one
/// transaction.
pub(super) async fn backfill_overwrites_a_write(sim: &Sim, has_bug: bool) -> CheckResult {
    let shop = connect(sim).await?;
    let migration = connect(sim).await?;
    fill(sim, "euros/", ROWS, "7");
    let keys_of = |row| [format!("euros/{row}"), format!("cents/{row}")];
    let updates = sim.race(ROWS, async |row| {
        sim.sleep(SECOND).await;
        let [old, new] = keys_of(row);
        retry(sim, async || {
            shop.batch_put([(&old, "9"), (&new, "900")]).await
        })
        .await;
    });
    let backfill = async {
        for [old, new] in (0..ROWS).map(keys_of) {
            retry(sim, async || {
                if has_bug {
                    let cents = number(migration.get(&old).await?) * 100;
                    return migration.put(&new, cents.to_string()).await.map(drop);
                }
                let copy = async |txn: Transaction| {
                    let cents = number(txn.get(&old).await?) * 100;
                    txn.put(&new, cents.to_string()).await
                };
                migration.transact(copy).await
            })
            .await;
        }
    };
    join(updates, backfill).await;
    check_prices(sim, "cents/", 900).await
}
