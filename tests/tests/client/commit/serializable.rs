//! Serializable transactions: their conflicts, waits and limits. The workload `serializable` checks
//! the promise under faults, and the model checks the refusals.

use std::time::Duration;

use futures_util::future::join;
use tikv_core::error::ConflictReason;
use tikv_core::{
    Committed, Error, KeyRange, Result, Transaction, TransactionClient, TransactionOptions,
};
use tikv_mock::Failure;

use crate::{WAY, calm, clear_rules, client_with, fail_for_key, fail_once, uneven, until_locked};

const SECOND: Duration = Duration::from_secs(1);

/// Begins a transaction that reads one key and writes another.
async fn copying(client: &TransactionClient, from: &str, to: &str) -> Result<Transaction> {
    let txn = client
        .begin_with(TransactionOptions::serializable())
        .await?;
    txn.get(from).await?;
    txn.put(to, "copy").await.map(|()| txn)
}

/// The key that has changed; `None` after a commit.
fn changed_key(result: Result<Committed>) -> Option<String> {
    match result {
        Ok(_) => None,
        Err(Error::WriteConflict(it)) if it.reason == ConflictReason::ReadChanged => {
            assert!(it.to_string().contains(&format!("key {}", it.key)), "{it}");
            Some(it.key.to_string())
        }
        Err(other) => panic!("{other}"),
    }
}

/// The keys from `a` to `g` whose write of `value` conflicts with a read. `b`, `d` and `f` exist.
fn conflicts<T>(
    value: Option<&'static str>,
    read: impl AsyncFn(&Transaction) -> Result<T>,
) -> String {
    let mut found = String::new();
    for key in ["a", "b", "c", "d", "e", "f", "g"] {
        calm(&["d", "x"]).run(async |sim| {
            let client = sim.client().await?;
            client
                .batch_put(["b", "d", "f"].map(|key| (key, "old")))
                .await?;
            let txn = copying(&client, "z", "z").await?;
            read(&txn).await?;
            match value {
                Some(value) => client.put(key, value).await?,
                None => client.delete(key).await?,
            };
            let changed = changed_key(txn.commit().await);
            sim.sleep(SECOND).await;
            sim.cluster().assert_no_locks();
            assert_eq!(client.key_exists("z").await?, changed.is_none());
            found.extend(changed.inspect(|it| assert_eq!(it, key)));
            Ok(())
        });
    }
    found
}

#[test]
fn a_point_read_conflicts_only_with_another_result() {
    let get = async |txn: &Transaction| txn.batch_get(["a", "b"]).await;
    let found = [Some("new"), Some("old"), Some(""), None].map(|it| conflicts(it, get));
    assert_eq!(found, ["ab", "a", "ab", "b"]);
    assert_eq!(
        conflicts(Some("old"), async |txn| txn.get_with_commit_ts("b").await),
        "b"
    );
    assert_eq!(
        conflicts(None, async |txn| txn.snapshot().get("b").await),
        ""
    );
}

#[test]
fn a_scan_conflicts_up_to_its_last_row() {
    let (new, scan) = (Some("new"), |txn: &Transaction| txn.scan("a".."g"));
    assert_eq!(
        conflicts(new, async |txn| scan(txn).into_vec().await),
        "abcdef"
    );
    assert_eq!(
        conflicts(new, async |txn| scan(txn).limit(2).into_vec().await),
        "abcd"
    );
    assert_eq!(
        conflicts(new, async |txn| scan(txn).prefetch(4).try_next().await),
        "ab"
    );
    assert_eq!(
        conflicts(new, async |txn| scan(txn)
            .reverse()
            .limit(2)
            .into_vec()
            .await),
        "def"
    );
    assert_eq!(conflicts(new, async |txn| scan(txn).count().await), "ace");
    assert_eq!(conflicts(None, async |txn| scan(txn).count().await), "bdf");
}

#[test]
fn an_undo_keeps_the_read_set_without_rows_hidden_by_own_deletions() {
    let undone = async |txn: &Transaction| {
        let savepoint = txn.savepoint();
        txn.delete("b").await?;
        txn.scan("a".."e").into_vec().await?;
        txn.rollback_to(savepoint)
    };
    assert_eq!(conflicts(Some("new"), undone), "acd");
}

#[test]
fn if_two_commits_block_each_other_the_younger_succeeds_at_once() {
    calm(&["m"]).run(async |sim| {
        let client = sim.client().await?;
        let (older, younger) = (
            copying(&client, "a", "z").await?,
            copying(&client, "z", "a").await?,
        );
        let both = sim.within(WAY * 30, join(older.commit(), younger.commit()));
        let (older, younger) = both.await.expect("no lock has to expire");
        assert_eq!(
            (changed_key(older), changed_key(younger)),
            (Some("a".into()), None)
        );
        Ok(())
    });
}

#[test]
fn a_reader_waits_for_a_slow_validation_and_does_not_abort_it() {
    calm(&["m"]).run(async |sim| {
        let (client, other) = (sim.client().await?, sim.client().await?);
        let txn = copying(&client, "a", "z").await?;
        fail_once(&sim, "BatchGet", Failure::Delay(SECOND * 8));
        let read = async {
            assert_eq!(until_locked(&sim, "z").await.min_commit_ts, 0);
            sim.sleep(SECOND).await;
            assert!(crate::lock_on(&sim, "z").is_some());
            other.snapshot().await?.key_exists("z").await
        };
        let (committed, is_read) = join(txn.commit(), read).await;
        assert_eq!((changed_key(committed), is_read?), (None, true));
        Ok(())
    });
}

#[test]
fn a_commit_without_progress_does_not_block_readers_for_long() {
    for (command, key) in [("BatchGet", "a"), ("Prewrite", "z")] {
        calm(&["m"]).run(async |sim| {
            let (client, other) = (sim.client().await?, sim.client().await?);
            let txn = copying(&client, "a", "b").await?;
            txn.put("z", "v").await?;
            fail_for_key(&sim, command, key, Failure::Delay(SECOND * 100));
            let read = async {
                sim.sleep(SECOND).await;
                let snapshot = other.with_timeout(SECOND * 40).snapshot().await?;
                let exists = snapshot.key_exists("b").await;
                clear_rules(&sim);
                exists
            };
            let (committed, exists) = join(txn.commit(), read).await;
            assert_eq!(exists, Ok(false));
            assert!(committed.unwrap_err().is_retryable());
            Ok(())
        });
    }
}

#[test]
fn concurrent_validations_send_a_linear_number_of_requests() {
    for count in [100, 300] {
        calm(&[]).run(async |sim| {
            let (client, mut commits) = (sim.client().await?, Vec::new());
            for number in 0..count {
                let txn = client
                    .begin_with(TransactionOptions::serializable())
                    .await?;
                txn.scan(..).count().await?;
                txn.put(format!("{number:03}"), "v").await?;
                commits.push(txn.commit());
            }
            let before = sim.cluster().requests();
            let results = futures_util::future::join_all(commits).await;
            assert_eq!(
                results.into_iter().filter_map(changed_key).count() as u64,
                count - 1
            );
            let requests = sim.cluster().requests() - before;
            assert!(requests <= count * 20, "{requests}");
            Ok(())
        });
    }
}

#[test]
fn a_wait_for_an_older_writer_ends_with_its_lock_or_with_a_limit() {
    let options = TransactionOptions::serializable;
    for (options, timeout, expected) in [
        (options(), SECOND * 60, "Ok("),
        (options(), SECOND, "Err(DeadlineExceeded"),
        (
            options().commit_lock_timeout(SECOND),
            SECOND * 60,
            "Err(Locked",
        ),
        (options().fail_on_locks(true), SECOND * 60, "Err(Locked"),
        (
            options().resolve_locks(false),
            SECOND * 60,
            "Err(WriteConflict",
        ),
    ] {
        calm(&["m"]).run(async |sim| {
            let client = sim.client().await?;
            let writer = copying(&client, "y", "a").await?;
            let txn = client.with_timeout(timeout).begin_with(options).await?;
            txn.get("a").await?;
            txn.put("z", "v").await?;
            // The writer locks `a`, and finds a change after four seconds.
            client.put("y", "new").await?;
            fail_once(&sim, "BatchGet", Failure::Delay(SECOND * 4));
            let commit = async {
                sim.sleep(SECOND).await;
                txn.commit().await
            };
            let (_, ended) = join(writer.commit(), commit).await;
            assert!(format!("{ended:?}").starts_with(expected), "{ended:?}");
            sim.sleep(SECOND).await;
            sim.cluster().assert_no_locks();
            Ok(())
        });
    }
}

#[test]
fn concurrent_bookings_are_retried_and_never_exceed_the_limit() {
    for (seed, has_busy_key) in [(1, false), (2, true)] {
        uneven(seed).run(async |sim| {
            let clients = [
                sim.client().await?,
                sim.client().await?,
                sim.client().await?,
            ];
            let book = async |caller: usize| {
                let body = async |txn: Transaction| {
                    let has_room = txn.scan(KeyRange::prefix("seat/")).count().await? < 20;
                    if has_room {
                        txn.put(format!("seat/{caller}"), "v").await?;
                    }
                    txn.batch_put(has_busy_key.then_some(("last", "v")))
                        .await
                        .map(|()| has_room)
                };
                let client = clients[caller % 3].with_timeout(SECOND * 30);
                client
                    .transact_with(TransactionOptions::serializable(), body)
                    .await
                    .unwrap()
            };
            assert_eq!(
                sim.race(30, book).await.iter().filter(|it| **it).count(),
                20
            );
            Ok(())
        });
    }
}

#[test]
fn too_many_reads_fail_only_a_commit_that_writes() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |it| it.txn.read_set_max_bytes = 1_000).await?;
        client
            .batch_put((0..20).map(|key| (key.to_string(), "v")))
            .await?;
        let reader = client
            .begin_with(TransactionOptions::serializable())
            .await?;
        let writer = copying(&client, "a", "z").await?;
        assert_eq!(
            (
                reader.scan(..).count().await?,
                writer.scan(..).count().await?
            ),
            (20, 21)
        );
        reader.commit().await?;
        let error = writer.commit().await.unwrap_err();
        assert!(
            matches!(error, Error::TransactionTooLarge { limit: 1_000, .. }),
            "{error}"
        );
        assert!(error.to_string().contains("read_set_max_bytes"), "{error}");

        let repeater = copying(&client, "a", "z").await?;
        for _ in 0..20 {
            repeater.scan(..).limit(3).into_vec().await?;
        }
        repeater.commit().await?;
        Ok(())
    });
}

#[test]
fn a_read_that_ends_after_the_commit_has_begun_fails() {
    calm(&[]).run(async |sim| {
        let txn = copying(&sim.client().await?, "a", "z").await?;
        let reads = join(txn.get("b"), txn.scan(..).count());
        let (reads, committed) = join(reads, txn.clone().commit()).await;
        assert_eq!(
            reads,
            (Err(Error::TransactionEnded), Err(Error::TransactionEnded))
        );
        committed?;
        Ok(())
    });
}

#[test]
fn a_scan_whose_options_change_records_the_returned_rows() {
    let started = async |txn: &Transaction| {
        let mut scan = txn.scan("d"..="g");
        scan.try_next().await.map(|_| scan)
    };
    let without_values = async |txn: &Transaction| {
        // It was fetched with its value.
        let row = started(txn).await?.keys_only().try_next().await?;
        assert_eq!(&row.unwrap().value()[..], b"old");
        Ok(())
    };
    assert_eq!(conflicts(Some("new"), without_values), "def");
    let reversed = async |txn: &Transaction| {
        txn.put("e", "own").await?;
        let row = started(txn).await?.reverse().try_next().await?;
        assert_eq!(row.unwrap().key().to_string(), "f");
        Ok(())
    };
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.batch_put([("d", "v"), ("f", "v")]).await?;
        let txn = copying(&client, "z", "z").await?;
        Result::<()>::and(reversed(&txn).await, txn.commit().await)?;
        Ok(())
    });
}

#[test]
fn concurrent_calls_that_write_to_their_scanned_range_need_few_attempts() {
    uneven(1).run(async |sim| {
        let client = sim.client().await?.with_timeout(SECOND * 60);
        let attempts = &std::cell::Cell::new(0);
        let book = async |caller: usize| {
            let body = async |txn: Transaction| {
                attempts.set(attempts.get() + 1);
                txn.scan(KeyRange::prefix("seat/")).count().await?;
                txn.put(format!("seat/{caller}"), "v").await
            };
            client
                .transact_with(TransactionOptions::serializable(), body)
                .await
                .unwrap();
        };
        sim.race(50, book).await;
        assert!(attempts.get() <= 50 * 6, "{attempts:?}");
        Ok(())
    });
}
