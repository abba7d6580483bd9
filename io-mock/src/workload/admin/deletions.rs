//! Deletions of ranges of transactional data. Each must remove its range, and nothing else.

use tikv_core::{Key, KeyRange, Result};

use super::client::Admin;
use super::data::Table;
use crate::workload::calls::call;

/// Deletes or destroys some of the client's rows.
pub(super) async fn delete_range(admin: &mut Admin) -> Result<()> {
    let (gc, caller) = (admin.transactions().await?.gc(), admin.caller());
    let range = Table("row", admin.number).some_range(&mut admin.rng);
    let keys = admin.data.give_up(&range);
    match admin.rng.bool() {
        true => call!(caller, gc.unsafe_destroy_range(range)).await?,
        false => {
            let regions = admin.rng.log_uniform(1..=4) as usize;
            call!(caller, gc.delete_range(range).regions_per_task(regions)).await?;
        }
    }
    check_deleted(admin, &keys);
    Ok(())
}

/// Destroys all transactional data of the clients, at the end of a run.
pub(super) async fn destroy_keyspace(admin: &mut Admin) -> Result<()> {
    let (gc, caller) = (admin.transactions().await?.gc(), admin.caller());
    // This deletion would hide the damage of an earlier one.
    check_deleted(admin, &[]);
    let keys = admin.data.give_up(&KeyRange::all());
    call!(caller, gc.unsafe_destroy_range(..)).await?;
    check_deleted(admin, &keys);
    Ok(())
}

/// Has a client that lacks its keyspace delete a range in which the stores have the data of all
/// keyspaces.
pub(super) async fn destroy_without_keyspace(admin: &mut Admin) -> Result<()> {
    let (gc, caller) = (admin.without_keyspace().await?.gc(), admin.caller());
    let range: KeyRange = match admin.rng.below(5) {
        0 => KeyRange::all(),
        1 => ("log/"..).into(),
        2 => KeyRange::prefix("r"),
        3 => KeyRange::prefix("x"),
        // It begins among the keys of TiDB, which such a client may use.
        _ => ("t".."y").into(),
    };
    let result = match admin.rng.below(4) {
        0 => call!(caller, gc.delete_range(range)).await.map(drop),
        _ => call!(caller, gc.unsafe_destroy_range(range)).await,
    };
    check_deleted(admin, &[]);
    admin.expect_aborted("a deletion without a keyspace", result);
    Ok(())
}

fn check_deleted(admin: &Admin, keys: &[Key]) {
    for key in keys {
        let found = admin.sim.cluster().get(key);
        admin.require(found.is_none(), || {
            format!("{key:?} has {found:?} after its range was deleted")
        });
    }
    if let Err(violation) = admin.data.check_kept() {
        admin.sim.report(violation);
    }
}
