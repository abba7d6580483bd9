//! Round trips of pessimistic locks.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::try_join_all;
use tikv_core::txn::buffer::FlagOp;
use tikv_core::{KeyRange, KvPair, Result, ScanForUpdate, Transaction, TransactionClient};
use tikv_mock::sim::Sim;

use super::round_trips;
use crate::{WAY, calm, client_with, lock_on};

fn job(number: usize) -> String {
    format!("job/{number:04}")
}

fn jobs(txn: &Transaction) -> ScanForUpdate {
    txn.scan_for_update(KeyRange::prefix("job/"))
}

fn rows(numbers: impl IntoIterator<Item = usize>) -> Vec<KvPair> {
    let row = |number| KvPair::new(job(number), "1");
    numbers.into_iter().map(row).collect()
}

/// Stores `count` jobs, and returns a client that has cached their regions.
async fn warm(sim: &Sim, count: usize) -> Result<TransactionClient> {
    (0..count).for_each(|number| sim.cluster().put(job(number), "1"));
    let client = client_with(sim, |_| {}).await?;
    client.snapshot().await?.scan(..).count().await?;
    Ok(client)
}

/// Locks each of these jobs in a transaction of its own.
async fn hold(client: &TransactionClient, numbers: Range<usize>) -> Result<Vec<Transaction>> {
    let holder = async |number| {
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys([job(number)]).await?;
        Ok(txn)
    };
    try_join_all(numbers.map(holder)).await
}

#[test]
fn ten_joined_puts_take_five_round_trips() {
    calm(&["job/0003", "job/0007"]).run(async |sim| {
        let client = warm(&sim, 0).await?;
        let (committed, trips) = round_trips(&sim, async {
            let txn = client.begin_pessimistic().await?;
            try_join_all((0..10).map(|number| txn.put(job(number), "1"))).await?;
            txn.commit().await
        })
        .await;
        committed?;
        assert_eq!(trips, 5);
        let stored = client.snapshot().await?.scan(..).into_vec().await?;
        assert_eq!(stored, rows(0..10));
        Ok(())
    });
}

#[test]
fn writes_that_the_commit_checks_take_no_round_trip() {
    let check = [FlagOp::SetNeedConstraintCheckInPrewrite];
    for (has_lock, has_conflict) in [(false, false), (false, true), (true, false), (true, true)] {
        calm(&["job/0003"]).run(async move |sim| {
            let client = warm(&sim, 0).await?;
            let txn = client.begin_pessimistic().await?;
            if has_conflict {
                let write =
                    async |txn: Transaction| txn.batch_put([(job(0), "2"), (job(1), "2")]).await;
                client.transact(write).await?;
            }
            if has_lock {
                // It raises `for_update_ts` to the other commit, which must not hide the conflict.
                txn.get_for_update(job(0)).await?;
            }
            for key in (0..10).map(job) {
                txn.buffer().put_with_flags(key.as_bytes(), b"1", &check)?;
            }
            let (committed, trips) = round_trips(&sim, txn.commit()).await;
            match has_conflict {
                true => assert!(committed.unwrap_err().is_conflict()),
                false => assert_eq!((committed.is_ok(), trips), (true, 2)),
            }
            Ok(())
        });
    }
}

#[test]
fn a_hundred_free_rows_are_locked_together() {
    for (skips, expected) in [(false, 4), (true, 5)] {
        calm(&[]).run(async move |sim| {
            let client = warm(&sim, 101).await?;
            let (taken, trips) = round_trips(&sim, async {
                let txn = client.begin_pessimistic().await?;
                let scan = jobs(&txn).limit(100);
                let scan = if skips { scan.skip_locked() } else { scan };
                scan.into_vec().await.map(|taken| (txn, taken))
            })
            .await;
            let (_txn, taken) = taken?;
            assert_eq!((trips, taken), (expected, rows(0..100)));
            assert!(lock_on(&sim, &job(99)).is_some() && lock_on(&sim, &job(100)).is_none());
            Ok(())
        });
    }
}

#[test]
fn locked_rows_are_skipped_together() {
    for (held, reverse, expected) in [
        (0, false, 4),
        (1, false, 5),
        (20, false, 6),
        (100, false, 8),
        (100, true, 8),
    ] {
        calm(&[]).run(async move |sim| {
            let client = warm(&sim, 200).await?;
            let (held, free) = match reverse {
                true => (200 - held..200, 199 - held),
                false => (0..held, held),
            };
            let _holders = hold(&client, held).await?;
            let (taken, trips) = round_trips(&sim, async {
                let txn = client.begin_pessimistic().await?;
                let scan = jobs(&txn).skip_locked().limit(1);
                let mut scan = if reverse { scan.reverse() } else { scan };
                scan.try_next().await
            })
            .await;
            assert_eq!((trips, Vec::from_iter(taken?)), (expected, rows([free])));
            Ok(())
        });
    }
}

/// Has eight workers take `count` jobs, `limit` at a time. Returns the round trips until all are
/// done, and those of the slowest transaction.
async fn work(sim: &Sim, count: usize, limit: usize, pause: u32) -> Result<(u128, u128)> {
    warm(sim, count).await?;
    let worker = async |number: u32| {
        let client = warm(sim, 0).await?;
        let (mut done, mut slowest) = (Vec::new(), 0);
        sim.sleep(WAY * number * pause / 3).await;
        loop {
            let txn = client.begin_pessimistic().await?;
            let scan = jobs(&txn).skip_locked().limit(limit);
            let (taken, trips) = round_trips(sim, scan.into_vec()).await;
            let taken = taken?;
            slowest = slowest.max(trips);
            if taken.is_empty() {
                return Result::<_>::Ok((done, slowest));
            }
            sim.sleep(2 * WAY * pause + Duration::from_millis(number.into()))
                .await;
            txn.batch_delete(taken.iter().map(KvPair::key)).await?;
            txn.commit().await?;
            done.extend(taken);
        }
    };
    let (workers, trips) = round_trips(sim, try_join_all((0..8).map(worker))).await;
    let (done, slowest): (Vec<_>, Vec<_>) = workers?.into_iter().unzip();
    let mut done = done.concat();
    done.sort_by(|one, other| one.key().cmp(other.key()));
    assert_eq!(done, rows(0..count), "each job is done once");
    Ok((trips, slowest.into_iter().max().unwrap_or(0)))
}

#[test]
fn eight_workers_share_the_head_of_a_queue() {
    // The bounds are below the round trips of workers that try each row in turn.
    for (count, limit, pause, total_max, slowest_max) in [
        (120, 1, 0, 290, 54),
        (120, 1, 50, 1_100, 18),
        (400, 10, 0, 170, 72),
    ] {
        calm(&[]).run(async move |sim| {
            let (total, slowest) = work(&sim, count, limit, pause).await?;
            assert!(total <= total_max, "{limit} {pause}: {total}");
            assert!(slowest <= slowest_max, "{limit} {pause}: {slowest}");
            Ok(())
        });
    }
}

#[test]
fn a_refusal_does_not_scan_the_empty_regions_after_the_last_row() {
    calm(&["job/1", "job/2", "job/3", "job/4", "job/5", "job/6"]).run(async |sim| {
        let client = warm(&sim, 2).await?;
        let _held = hold(&client, 0..1).await?;
        let (row, trips) = round_trips(&sim, async {
            let txn = client.begin_pessimistic().await?;
            jobs(&txn).skip_locked().try_next().await
        })
        .await;
        assert_eq!(row?, rows(1..2).pop());
        assert!(trips <= 6, "{trips}");
        Ok(())
    });
}
