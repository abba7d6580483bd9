//! Scans among the rows that their transaction has deleted.

use tikv_core::wire::Command;
use tikv_core::{KvPair, Result, Transaction};
use tikv_mock::sim::Sim;

use super::round_trips;
use super::scans::{key, limits};
use crate::{Request, Requests, calm, client_with, report, split_at};

async fn take_first(txn: &Transaction, reverse: bool, skips: bool) -> Result<Option<KvPair>> {
    let scan = txn.scan_for_update(..).limit(1);
    let scan = if reverse { scan.reverse() } else { scan };
    let row = if skips { scan.skip_locked() } else { scan }
        .try_next()
        .await?;
    txn.batch_delete(row.iter().map(KvPair::key)).await?;
    Ok(row)
}

#[test]
fn repeatedly_scanning_and_deleting_the_first_row_has_linear_cost() {
    for (reverse, skips) in [(false, false), (true, false), (false, true), (true, true)] {
        for count in [100, 400] {
            calm(&["k0050"]).run(async move |sim| {
                (0..count).for_each(|number| sim.cluster().put(key(number), "1"));
                let (client, limits) = (client_with(&sim, |_| {}).await?, limits(&sim));
                let (holder, txn) = (
                    client.begin_pessimistic().await?,
                    client.begin_pessimistic().await?,
                );
                let mut order: Vec<_> = (0..count).map(key).collect();
                if reverse {
                    order.reverse();
                }
                holder.lock_keys(order.drain(..usize::from(skips))).await?;
                for key in order {
                    assert_eq!(
                        take_first(&txn, reverse, skips).await?,
                        Some(KvPair::new(key, "1"))
                    );
                }
                assert_eq!(take_first(&txn, reverse, skips).await?, None);
                let each = limits().iter().sum::<u32>() / count as u32;
                assert!(
                    each <= if skips { 400 } else { 25 },
                    "{each} {reverse} {skips} {count}"
                );
                Ok(())
            });
        }
    }
}

#[test]
fn repeatedly_deleting_the_first_row_has_linear_cost_despite_other_deletions_and_locks() {
    for kind in ["distant deletion", "both ends", "absent keys"] {
        calm(&[]).run(async move |sim| {
            (0..600).for_each(|number| sim.cluster().put(key(number), "1"));
            let (client, limits) = (client_with(&sim, |_| {}).await?, limits(&sim));
            let txn = client.begin_pessimistic().await?;
            for number in 0..200 {
                let row = take_first(&txn, false, false).await?;
                assert_eq!(row, Some(KvPair::new(key(number), "1")));
                match kind {
                    "distant deletion" => txn.delete(key(599)).await?,
                    "both ends" => txn.delete(key(599 - number)).await?,
                    _ => assert_eq!(txn.get_for_update(key(number) + "+").await?, None),
                }
            }
            let each = limits().iter().sum::<u32>() / 200;
            assert!(each <= 25, "{kind}: {each}");
            Ok(())
        });
    }
}

#[test]
fn a_scan_finds_a_row_that_was_inserted_between_deleted_rows() {
    for (reverse, added) in [(false, 0), (false, 50), (false, 78), (true, 98), (true, 20)] {
        calm(&[]).run(async move |sim| {
            (0..100).for_each(|number| sim.cluster().put(key(number), "1"));
            let client = client_with(&sim, |_| {}).await?;
            let (txn, added) = (client.begin_pessimistic().await?, key(added) + "+");
            let savepoint = txn.savepoint();
            let first = take_first(&txn, reverse, false).await?;
            for _ in 1..80 {
                take_first(&txn, reverse, false).await?;
            }
            client.put(&added, "2").await?;
            assert_eq!(
                take_first(&txn, reverse, false).await?,
                Some(KvPair::new(added, "2"))
            );
            txn.rollback_to(savepoint)?;
            assert_eq!(take_first(&txn, reverse, false).await?, first);
            Ok(())
        });
    }
}

/// Counts the values that stores are asked for from now on.
fn count_values(sim: &Sim) -> impl Fn() -> u32 + use<> {
    let requests = Requests::record(sim);
    let values = |request: &Request| match &request.message {
        Command::Scan(scan) if !scan.key_only => Some(scan.limit),
        Command::BatchGet(get) => Some(get.keys.len() as u32),
        _ => None,
    };
    move || requests.select(values).iter().sum()
}

#[test]
fn a_small_limit_requests_few_values_wherever_the_deletions_are() {
    type IsDeleted = fn(usize) -> bool;
    let layouts: [(IsDeleted, u128); 3] = [
        (|row| !(10..1_700).contains(&row), 3),
        (|row| row < 1_000, 3),
        (|row| row % 200 != 199, 5),
    ];
    for (index, (is_deleted, trips_max)) in layouts.into_iter().enumerate() {
        calm(&[]).run(async move |sim| {
            (0..3_000).for_each(|row| sim.cluster().put(key(row), "1"));
            let txn = client_with(&sim, |_| {}).await?.begin().await?;
            txn.get("k").await?;
            txn.batch_delete((0..3_000).filter(|row| is_deleted(*row)).map(key))
                .await?;
            let values = count_values(&sim);
            let (rows, trips) = round_trips(&sim, txn.scan(..).limit(10).into_vec()).await;
            let expected = (0..3_000).filter(|row| !is_deleted(*row)).take(10);
            assert_eq!(
                rows?,
                Vec::from_iter(expected.map(|row| KvPair::new(key(row), "1")))
            );
            let values = values();
            assert!(
                values <= 256 && trips <= trips_max,
                "{index}: {values} {trips}"
            );
            Ok(())
        });
    }
}

#[test]
fn a_small_limit_reads_no_values_ahead_among_empty_regions() {
    calm(&[]).run(async |sim| {
        let splits: Vec<String> = (1..=180).map(|region| key(10 * region)).collect();
        let splits: Vec<&str> = splits.iter().map(String::as_str).collect();
        report(&sim, &split_at(&sim, &splits));
        let deleted = (0..1_800).filter(|row| row / 10 % 3 == 2);
        let rows = deleted.clone().chain(1_800..1_820);
        rows.for_each(|row| sim.cluster().put(key(row), "1"));
        let txn = client_with(&sim, |_| {}).await?.begin().await?;
        txn.batch_delete(deleted.map(key)).await?;
        let values = count_values(&sim);
        let expected = (1_800..1_810).map(|row| KvPair::new(key(row), "1"));
        let found = txn.scan(..).limit(10).into_vec().await?;
        assert_eq!(found, Vec::from_iter(expected));
        let values = values();
        assert!(values <= 256, "{values}");
        Ok(())
    });
}

#[test]
fn deletions_in_many_regions_cost_a_few_rows_for_each_region() {
    let splits: Vec<String> = (1..20).map(|region| key(20 * region)).collect();
    calm(&[]).run(async |sim| {
        let splits: Vec<&str> = splits.iter().map(String::as_str).collect();
        report(&sim, &split_at(&sim, &splits));
        (0..400).for_each(|number| sim.cluster().put(key(number), "1"));
        let client = client_with(&sim, |_| {}).await?;
        let txn = client.begin().await?;
        txn.batch_delete((0..220).map(key)).await?;
        let values = count_values(&sim);
        assert_eq!(txn.scan(..).limit(10).into_vec().await?.len(), 10);
        assert!(values() <= 256);

        let (txn, limits) = (client.begin_pessimistic().await?, limits(&sim));
        for number in 0..400 {
            let row = take_first(&txn, false, false).await?;
            assert_eq!(row, Some(KvPair::new(key(number), "1")));
        }
        let each = limits().iter().sum::<u32>() / 400;
        assert!(each <= 50, "{each}");
        Ok(())
    });
}
