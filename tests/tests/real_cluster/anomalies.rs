//! The anomalies that Martin Kleppmann's Hermitage tests, G0 to G2, in each mode. The expected
//! results are the table of the book.
//!
//! A schedule starts with the rows `a` = 1 and `b` = 2. A transaction begins at its first step. If
//! a step meets a pessimistic lock, the transaction waits, and the others continue.

use std::time::Duration;

use tikv::{Error, KeyRange, Mode, Result, Transaction, TransactionClient, TransactionOptions};

use self::Step::*;
use crate::{Prefix, Target, eventually, has_no_locks, number, pipelined};

#[derive(Clone, Copy)]
enum Step {
    Get(&'static str),
    /// Reads the sum of the values from this key on.
    Sum(&'static str),
    Put(&'static str, u64),
    /// Deletes the rows with this value.
    DeleteWhere(u64),
    Commit,
    Rollback,
}

#[derive(Default)]
struct Results {
    reads: [Vec<u64>; 3],
    commits: usize,
    /// The final values of `a` and `b`; zero for none.
    rows: Vec<u64>,
}

/// The steps, each with its transaction, and the results that show the anomaly.
type Schedule = (&'static [(usize, Step)], fn(&Results) -> bool);

#[rustfmt::skip]
const ANOMALIES: [(&str, &[Schedule]); 10] = [
    ("G0", &[(
        &[(0, Put("a", 10)), (1, Put("a", 20)), (1, Put("b", 20)), (0, Put("b", 10)),
          (0, Commit), (1, Commit)],
        |it| it.rows == [20, 10] || it.rows == [10, 20],
    )]),
    ("G1a", &[(
        &[(0, Put("a", 9)), (1, Get("a")), (0, Rollback), (1, Get("a")), (1, Commit)],
        |it| it.reads[1].contains(&9),
    )]),
    ("G1b", &[(
        &[(0, Put("a", 9)), (1, Get("a")), (0, Put("a", 10)), (0, Commit), (1, Commit)],
        |it| it.reads[1].contains(&9),
    )]),
    ("G1c", &[(
        &[(0, Put("a", 10)), (1, Put("b", 20)), (0, Get("b")), (1, Get("a")),
          (0, Commit), (1, Commit)],
        |it| it.reads[..2] == [[20], [10]],
    )]),
    ("OTV", &[(
        &[(0, Put("a", 10)), (0, Put("b", 10)), (0, Commit), (1, Put("a", 20)), (2, Get("a")),
          (2, Get("b")), (1, Put("b", 20)), (1, Commit), (2, Get("a")), (2, Commit)],
        |it| !it.reads[2].is_sorted(),
    )]),
    ("PMP", &[(
        &[(0, Sum("c")), (1, Put("c", 3)), (1, Commit), (0, Sum("c")), (0, Commit)],
        |it| it.reads[0] == [0, 3],
    ), (
        &[(0, Put("a", 2)), (0, Put("b", 3)), (1, DeleteWhere(2)), (0, Commit), (1, Commit)],
        |it| it.rows == [2, 0],
    )]),
    ("P4", &[(
        &[(0, Get("a")), (1, Get("a")), (0, Put("a", 10)), (1, Put("a", 20)),
          (0, Commit), (1, Commit)],
        |it| it.commits == 2 && it.reads[0] == it.reads[1],
    )]),
    ("G-single", &[(
        &[(0, Get("a")), (1, Put("a", 20)), (1, Put("b", 20)), (1, Commit), (0, Get("b")),
          (0, Commit)],
        |it| it.reads[0] == [1, 20],
    ), (
        &[(0, Get("a")), (1, Put("a", 20)), (1, Put("b", 20)), (1, Commit), (0, Put("b", 10)),
          (0, Commit)],
        |it| it.reads[0] == [1] && it.rows == [20, 10],
    ), (
        &[(0, Sum("c")), (1, Put("c", 3)), (1, Put("a", 20)), (1, Commit), (0, Get("a")),
          (0, Commit)],
        |it| it.reads[0] == [0, 20],
    )]),
    ("G2-item", &[(
        &[(0, Get("b")), (1, Get("a")), (0, Put("a", 10)), (1, Put("b", 20)),
          (0, Commit), (1, Commit)],
        |it| it.commits == 2 && it.reads[..2] == [[2], [1]],
    )]),
    ("G2", &[(
        &[(0, Sum("c")), (1, Sum("c")), (0, Put("c", 3)), (1, Put("d", 4)),
          (0, Commit), (1, Commit)],
        |it| it.commits == 2 && it.reads[0] == it.reads[1],
    ), (
        &[(0, Sum("c")), (1, Put("c", 3)), (1, Commit), (2, Sum("c")), (2, Commit),
          (0, Put("d", 4)), (0, Commit)],
        |it| it.commits == 3 && it.reads[0] == [0] && it.reads[2] == [3],
    )]),
];

/// Runs schedules in one mode.
struct Runner<'a> {
    client: &'a TransactionClient,
    prefix: &'a Prefix,
    /// `None`: each step is a transaction of its own, so there is no isolation.
    options: Option<TransactionOptions>,
    locks_reads: bool,
}

impl Runner<'_> {
    /// For each anomaly, whether it is prevented in all of its schedules, in some, or in none.
    async fn row(&self) -> Result<Vec<&'static str>> {
        let mut cells = Vec::new();
        for (_, schedules) in ANOMALIES {
            let mut found = 0;
            for (steps, shows_anomaly) in schedules {
                found += usize::from(shows_anomaly(&self.run(steps.to_vec()).await?));
            }
            cells.push(match found {
                0 => "yes",
                _ if found < schedules.len() => "some",
                _ => "no",
            });
        }
        Ok(cells)
    }

    async fn run(&self, mut steps: Vec<(usize, Step)>) -> Result<Results> {
        let (client, keys) = (self.client, self.prefix.keys(["a", "b"]));
        client
            .delete_range_in_batches(self.prefix.range(), |_, _| ())
            .await?;
        client.batch_put(keys.iter().zip(["1", "2"])).await?;
        eventually("no locks", async || has_no_locks(client, self.prefix).await).await?;
        let (mut txns, mut waits) = ([None, None, None], [false; 3]);
        let mut results = Results::default();
        while !steps.is_empty() {
            // In a deadlock, the last transaction is rolled back.
            let index = steps.iter().position(|it| !waits[it.0]);
            let (of, step) = index.map_or((steps[steps.len() - 1].0, Rollback), |at| steps[at]);
            let txn: Transaction = match txns[of].take() {
                Some(txn) => txn,
                None => {
                    client
                        .begin_with(self.options.clone().unwrap_or_default())
                        .await?
                }
            };
            match (step, self.step(&txn, step).await) {
                (Commit, Ok(_)) => results.commits += 1,
                (Rollback, Ok(_)) => {}
                (_, Ok(read)) => {
                    results.reads[of].extend(read);
                    steps.remove(index.unwrap());
                    match self.options {
                        Some(_) => txns[of] = Some(txn),
                        None => _ = txn.commit().await?,
                    }
                    continue;
                }
                (_, Err(Error::Locked(_))) if txn.mode() == Mode::Pessimistic => {
                    (txns[of], waits[of]) = (Some(txn), true);
                    continue;
                }
                (_, Err(Error::Locked(_) | Error::WriteConflict(_))) => {}
                (_, Err(error)) => return Err(error),
            }
            self.end(txn).await?;
            steps.retain(|it| it.0 != of);
            waits = [false; 3];
        }
        assert!(results.commits > 0, "a schedule must not fail as a whole");
        let rows = client.snapshot().await?.batch_get(keys).await?;
        results.rows = rows.iter().map(|it| number(it.as_deref())).collect();
        Ok(results)
    }

    /// Drops a transaction, and waits until its locks are removed.
    async fn end(&self, txn: Transaction) -> Result<()> {
        let start_ts = txn.start_timestamp();
        drop(txn);
        let has_ended = async || {
            let locks = self
                .client
                .locks()
                .scan(self.prefix.range())
                .into_vec()
                .await?;
            Ok(locks.iter().all(|lock| lock.held_by() != start_ts))
        };
        eventually("the end of a transaction", has_ended).await
    }

    /// Returns the number that the step has read.
    async fn step(&self, txn: &Transaction, step: Step) -> Result<Option<u64>> {
        let key = |name| self.prefix.key(name);
        let rows_from = async |name| {
            let range = KeyRange::from(key(name)..key("z"));
            match txn.mode() {
                _ if self.locks_reads => txn.scan_for_update(range).into_vec().await,
                Mode::Pipelined => txn.snapshot().scan(range).into_vec().await,
                _ => txn.scan(range).into_vec().await,
            }
        };
        match step {
            Get(name) if self.locks_reads => {
                return Ok(Some(number(
                    txn.get_for_update(key(name)).await?.as_deref(),
                )));
            }
            Get(name) => return Ok(Some(number(txn.get(key(name)).await?.as_deref()))),
            Sum(name) => {
                let rows = rows_from(name).await?;
                return Ok(Some(rows.iter().map(|it| number(Some(it.value()))).sum()));
            }
            Put(name, value) => txn.put(key(name), value.to_string()).await?,
            DeleteWhere(value) => {
                let mut rows = rows_from("a").await?;
                rows.retain(|it| number(Some(it.value())) == value);
                txn.batch_delete(rows.iter().map(|it| it.key())).await?;
            }
            Commit => return txn.clone().commit().await.map(|_| None),
            Rollback => return txn.clone().rollback().await.map(|()| None),
        }
        // The write of a pipelined transaction is in TiKV before the next step.
        txn.flush().await.map(|()| None)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_mode_prevents_the_anomalies_that_the_book_says() -> Result<()> {
    let target = Target::new().await;
    let client = &target.client().await?;
    let prefix = &Prefix::new(client).await?;
    let runner = |options, locks_reads| Runner {
        client,
        prefix,
        options,
        locks_reads,
    };
    let without_isolation = runner(None, false).row().await?;
    assert!(!without_isolation.contains(&"yes"), "{without_isolation:?}");

    let pessimistic = TransactionOptions::pessimistic().lock_timeout(Duration::ZERO);
    let mut modes = vec![
        (
            "`serializable()`",
            TransactionOptions::serializable(),
            false,
        ),
        ("`optimistic()`", TransactionOptions::optimistic(), false),
        (
            "`optimistic()`, locking reads",
            TransactionOptions::optimistic(),
            true,
        ),
        ("`pessimistic()`", pessimistic.clone(), false),
        ("`pessimistic()`, locking reads", pessimistic, true),
    ];
    let impatient = |it: TransactionOptions| it.commit_lock_timeout(Duration::from_millis(50));
    modes.extend(
        pipelined(client)
            .await?
            .map(|it| ("`pipelined()`", impatient(it), false)),
    );
    let mut lines = vec![format!(
        "| prevents | {} |",
        ANOMALIES.map(|it| it.0).join(" | ")
    )];
    for (name, options, locks_reads) in modes {
        let cells = runner(Some(options), locks_reads).row().await?;
        lines.push(format!("| {name} | {} |", cells.join(" | ")));
    }
    lines.retain(|line| !include_str!("../../../docs/src/isolation.md").contains(line));
    assert!(lines.is_empty(), "the book lacks:\n{}", lines.join("\n"));
    Ok(())
}
