//! Serializable calls that change the range that they scan take turns.

use tikv_core::KeyRange;

use super::*;
use crate::Requests;

/// Counts the rows of `range`, works, and writes `key`.
async fn book(
    client: &TransactionClient,
    range: KeyRange,
    key: String,
    work: Duration,
) -> Result<u64> {
    let body = async |txn: Transaction| {
        let count = txn.scan(range.clone()).count().await?;
        client.runtime().sleep(work).await;
        txn.put(key.as_str(), "booked").await.map(|()| count)
    };
    client
        .transact_with(TransactionOptions::serializable(), body)
        .await
}

#[test]
fn concurrent_calls_on_a_range_take_about_as_long_as_sequential_calls() {
    for (count, prefix) in [(1, "seat/"), (4, "seat/"), (20, "")] {
        data_centre().run(async |sim| {
            let all = clients(&sim, count).await?;
            slow_writes(&sim, ms(10));
            let began = sim.now();
            let calls = (0..60).map(|it| {
                book(
                    &all[it % count],
                    KeyRange::prefix(prefix),
                    format!("seat/{it}"),
                    ms(0),
                )
            });
            let mut seen = try_join_all(calls).await?;
            seen.sort_unstable();
            assert_eq!(seen, Vec::from_iter(0..60));
            // One takes 12.4 ms.
            assert!(sim.now() - began < ms(1_200), "{:?}", sim.now() - began);
            Ok(())
        });
    }
}

#[test]
fn a_range_whose_start_is_as_long_as_a_key_can_be_needs_no_lock() {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |config| config.requests.max_key_bytes = 64).await?;
        let prefix = "s".repeat(50);
        let calls = (0..5).map(|it| {
            book(
                &client,
                KeyRange::prefix(&*prefix),
                format!("{prefix}{it}"),
                ms(0),
            )
        });
        assert_eq!(try_join_all(calls).await?.iter().sum::<u64>(), 10);
        Ok(())
    });
}

#[test]
fn the_lock_of_a_range_is_invisible_to_transactions_and_feeds() {
    data_centre().run(async |sim| {
        let (all, seats) = (clients(&sim, 3).await?, KeyRange::prefix("seat/"));
        all[1].put("seat/", "the first row").await?;
        let mut feed = all[1].watch(seats.clone()).await?;
        let earlier = all[1].begin().await?;
        let calls = (0..3).map(|it| book(&all[it], seats.clone(), format!("seat/{it}"), ms(200)));
        let lock = "seat/\0tikv-range-lock";
        let beside = async {
            sim.sleep(ms(300)).await;
            assert!(crate::lock_on(&sim, lock).is_some());
            let txn = all[1].with_timeout(ms(50)).begin_pessimistic().await?;
            assert_eq!(txn.scan(seats.clone()).count().await?, 2);
            let rows = txn.scan_for_update(seats.clone()).skip_locked();
            assert_eq!(rows.into_vec().await?.len(), 2);
            txn.rollback().await
        };
        let (booked, beside) = join(try_join_all(calls), beside).await;
        booked.and(beside)?;
        let (now, mut changes) = (all[1].current_timestamp().await?, 0);
        while feed.checkpoint() < now {
            changes += feed.try_next().await?.unwrap().changes.len();
        }
        assert_eq!(changes, 3);
        // Any record of either key would be a conflict.
        earlier.batch_delete(["seat/", lock]).await?;
        earlier.commit().await?;
        Ok(())
    });
}

#[test]
fn calls_that_do_not_change_each_others_reads_retry_together() {
    for written in ["order/", "seat/"] {
        data_centre().run(async |sim| {
            let client = client_with(&sim, |_| {}).await?;
            (0..20).for_each(|it| sim.cluster().put(format!("seat/{it}"), "free"));
            let requests = Requests::record(&sim);
            let calls = (0..20).map(|it| {
                book(
                    &client,
                    KeyRange::prefix("seat/"),
                    format!("{written}{it}"),
                    ms(100),
                )
            });
            let change = async {
                sim.sleep(ms(50)).await;
                sim.cluster().put("seat/new", "free");
            };
            assert_eq!(join(try_join_all(calls), change).await.0?, [21; 20]);
            assert_eq!(requests.count("PessimisticLock"), 0, "{written}");
            Ok(())
        });
    }
}

#[test]
fn a_wait_for_a_crashed_clients_lock_does_not_lengthen_the_backoff() {
    // The wait is in a read or in the commit, and the conflict in the validation or the prewrite.
    for (locked, changed) in [("stock", "price"), ("order", "price"), ("stock", "order")] {
        data_centre().run(async |sim| {
            let client = client_with(&sim, |_| {}).await?.with_timeout(ms(5_000));
            for round in 0..8 {
                sim.cluster().leave_lock(locked, ms(3_000));
                let began = sim.now();
                let order = client.transact_with(TransactionOptions::serializable(), async |txn| {
                    txn.batch_get(["price", "stock"]).await?;
                    txn.put("order", "1").await
                });
                let change = async {
                    sim.sleep(ms(1_000)).await;
                    sim.cluster().put(changed, round.to_string());
                };
                join(order, change).await.0?;
                assert!(sim.now() - began < ms(4_400), "{:?}", sim.now() - began);
            }
            Ok(())
        });
    }
}

#[test]
fn concurrent_calls_that_write_nothing_do_not_take_turns() {
    for (count, sold_out) in [(1, Ok(())), (4, Ok(())), (4, Err(tikv_core::Error::Closed))] {
        data_centre().run(async |sim| {
            let (all, began) = (clients(&sim, count).await?, sim.now());
            let call = async |index: usize| {
                let body = async |txn: Transaction| {
                    let taken = txn.scan(KeyRange::prefix("seat/")).count().await?;
                    sim.sleep(ms(50)).await;
                    match taken {
                        0 => txn.put(format!("seat/{index}"), "booked").await,
                        _ => sold_out.clone(),
                    }
                };
                let ended = all[index % count]
                    .transact_with(TransactionOptions::serializable(), body)
                    .await;
                assert!(ended.is_ok() || ended == sold_out, "{ended:?}");
            };
            join_all((0..60).map(call)).await;
            assert!(sim.now() - began < ms(500), "{:?}", sim.now() - began);
            Ok(())
        });
    }
}

#[test]
fn the_timeouts_of_queued_calls_name_the_store_that_is_down() {
    let run = data_centre().configure(|config| config.stores = 1);
    run.run(async |sim| {
        let all = clients(&sim, 2).await?;
        slow_writes(&sim, ms(20));
        let calls = join_all((0..40).map(async |it| {
            let client = all[it % 2].with_timeout(ms(3_000));
            book(
                &client,
                KeyRange::prefix("seat/"),
                format!("seat/{it}"),
                ms(0),
            )
            .await
        }));
        let outage = async {
            sim.sleep(ms(100)).await;
            sim.cluster().stop_leader_of("seat/")
        };
        let errors = join(calls, outage)
            .await
            .0
            .into_iter()
            .filter_map(Result::err);
        let errors = Vec::from_iter(errors.map(|it| it.to_string()));
        assert!(
            errors.len() > 30 && errors.iter().all(|it| it.contains("store")),
            "{errors:#?}"
        );
        Ok(())
    });
}
