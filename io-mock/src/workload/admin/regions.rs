//! Looks up and splits regions. They change at any time, so most checks are about the shape of a
//! result.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tikv_core::{Key, KeyMode, KeyRange, Progress, Regions, Result};

use super::client::Admin;
use super::data::Table;
use crate::sim::Fault;
use crate::workload::calls::{call, set, start};

const SCATTER_MAX: Duration = Duration::from_secs(60);

fn table(admin: &Admin, mode: KeyMode) -> Table {
    match mode {
        KeyMode::Raw => Table("raw", admin.number),
        KeyMode::Txn => Table("row", admin.number),
    }
}

/// Makes one kind of lookup.
pub(super) async fn locate(admin: &mut Admin) -> Result<()> {
    let ((mode, regions), caller) = (admin.regions().await?, admin.caller());
    let range = table(admin, mode).some_range(&mut admin.rng);
    let regions = set!(admin.sim, regions.with_buckets(admin.is_tuned));
    match admin.rng.below(6) {
        0 => {
            let region = call!(caller, regions.locate(range.start())).await?;
            admin.require(region.range.contains(range.start()), || {
                format!("`locate` of {:?} gave {region:?}", range.start())
            });
            let found = if admin.round.is_multiple_of(2) {
                regions.invalidate(&region);
                call!(caller, regions.locate_id(region.id)).await?
            } else {
                call!(caller, regions.reload_id(region.id)).await?
            };
            // It may have been merged into another one.
            if found.is_some() || admin.sim.is_fault_free() {
                admin.expect("a lookup by id", found.map(|it| it.id), Some(region.id));
            }
        }
        1 => {
            let last = call!(caller, regions.locate_end(range.clone())).await?;
            let tail = last.range.intersect(&range);
            admin.require(!tail.is_empty() && tail.end() == range.end(), || {
                format!("`locate_end` of {range:?} gave {last:?}")
            });
            let found = match admin.rng.bool() {
                true => call!(caller, regions.locate_range(range.clone())).await?,
                false => call!(caller, regions.check_range(range.clone())).await?,
            };
            let parts = found.into_iter().map(|region| region.range).collect();
            check_cover(admin, "`locate_range`", &range, parts);
        }
        2 => {
            let ranges = [Table("job", admin.number).range(), range];
            let found = call!(caller, regions.locate_ranges(ranges.clone())).await?;
            for range in &ranges {
                let parts = found.iter().map(|region| region.range.clone());
                let parts = parts.filter(|part| !part.intersect(range).is_empty());
                check_cover(admin, "`locate_ranges`", range, parts.collect());
            }
        }
        3 => {
            let count = call!(caller, regions.warm_up(range.clone())).await?;
            admin.require(count > 0, || "`warm_up` has loaded no region".to_owned());
            let count = call!(caller, regions.reload(range)).await?;
            admin.require(count > 0, || "`reload` has loaded no region".to_owned());
            let keys: BTreeSet<Key> = table(admin, mode).keys().collect();
            let mut grouped = Vec::new();
            for (region, keys) in call!(caller, regions.group_keys(keys.iter().rev())).await? {
                let holds_all = keys.iter().all(|key| region.range.contains(key));
                admin.require(holds_all, || {
                    format!("`group_keys` gave {region:?} for {keys:?}")
                });
                grouped.extend(keys);
            }
            admin.expect("`group_keys`", grouped, Vec::from_iter(keys));
        }
        4 => return list_stores(admin, &regions).await,
        _ => {
            let parts = Mutex::new(Vec::new());
            let task = |part| {
                let mut parts = parts.lock().unwrap_or_else(PoisonError::into_inner);
                parts.push(part);
                std::future::ready(Ok(()))
            };
            let size = admin.rng.range(1..=3) as usize;
            let (whole, mut last) = (range.clone(), None);
            let tasks = if admin.is_tuned { size } else { 8 };
            let each = start!(admin.sim, regions.for_each(whole, task));
            let each = set!(admin.sim, each.regions_per_task(size).concurrency(tasks));
            let report = |it: &Progress| last = Some((it.regions, it.remaining.clone()));
            let each = set!(admin.sim, each.on_progress(report));
            let count = call!(caller, each.into_future()).await?;
            admin.expect("the last progress of `for_each`", last, Some((count, None)));
            let parts = parts.into_inner().unwrap_or_else(PoisonError::into_inner);
            let is_inside = parts.iter().all(|part| part.intersect(&range) == *part);
            admin.require(is_inside, || format!("{parts:?} exceed {range:?}"));
            check_cover(admin, "`for_each`", &range, parts);
        }
    }
    Ok(())
}

/// Checks that the parts cover a range, and that each begins where the one before ends.
pub(super) fn check_cover(admin: &Admin, what: &str, range: &KeyRange, parts: Vec<KeyRange>) {
    let is_chain = parts
        .windows(2)
        .all(|two| two[0].end() == Some(two[1].start()));
    let covers = parts
        .first()
        .zip(parts.last())
        .is_some_and(|(first, last)| {
            let all = KeyRange::new(first.start().clone(), last.end().cloned());
            all.intersect(range) == *range
        });
    admin.require(is_chain && covers, || {
        format!("{what} of {range:?} gave {parts:?}")
    });
}

async fn list_stores(admin: &mut Admin, regions: &Regions) -> Result<()> {
    let caller = admin.caller();
    let stores = match admin.rng.bool() {
        true => call!(caller, regions.stores()).await?,
        false => call!(caller, regions.check_stores()).await?,
    };
    let found: Vec<u64> = stores.iter().map(|store| store.id).collect();
    if !has_fault(admin, Fault::AddRemoveStore) {
        let all = admin
            .sim
            .with_cluster(|cluster, _| cluster.store_ids().collect());
        admin.expect("`stores`", found, all);
    }
    Ok(())
}

/// Splits regions, and may scatter the new ones.
pub(super) async fn split(admin: &mut Admin) -> Result<()> {
    let ((mode, regions), caller) = (admin.regions().await?, admin.caller());
    let mut keys: Vec<Key> = table(admin, mode).some_keys(&mut admin.rng);
    keys.truncate(3);
    let waits = admin.rng.bool();
    let split = start!(admin.sim, regions.split_at(&keys));
    let split = match (waits, admin.is_tuned) {
        (true, true) => set!(admin.sim, split.group("rows").wait(SCATTER_MAX)),
        (true, false) => split.wait(SCATTER_MAX),
        (false, _) => split,
    };
    let new = call!(caller, split.into_future()).await?;
    let distinct: BTreeSet<&u64> = new.iter().collect();
    admin.require(
        distinct.len() == new.len() && new.len() <= keys.len(),
        || format!("a split at {keys:?} gave the regions {new:?}"),
    );
    for key in keys.iter().filter(|_| !has_fault(admin, Fault::Merge)) {
        let bound = admin.data.bound(mode, key);
        let is_bound = admin.sim.with_cluster(|cluster, _| {
            let region = cluster.regions().find(&bound);
            region.is_some_and(|region| region.meta.start_key == bound)
        });
        admin.require(is_bound, || format!("no region begins at {key:?}"));
    }
    if let Some(region) = new.first() {
        let is_scattering = call!(caller, regions.is_scattering(*region)).await?;
        // With faults, the request to scatter it may arrive once more.
        if !waits || admin.sim.is_fault_free() {
            admin.expect("`is_scattering`", is_scattering, false);
        }
    }
    Ok(())
}

fn has_fault(admin: &Admin, fault: Fault) -> bool {
    admin.sim.config().faults.intensity(fault).is_some()
}
