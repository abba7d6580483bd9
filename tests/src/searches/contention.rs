//! Calls on a key that many callers write: none starves, and overload keeps the rate of commits.
//!
//! The tests in `tests/client/txn/contention` use the same helpers for single cases.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all, join3, try_join_all};
use tikv_core::{Result, Transaction, TransactionClient, TransactionOptions, Update};
use tikv_mock::Failure;
use tikv_mock::sim::{SeededRun, Sim};

use super::calm::{calm, client_with, uneven};
use crate::kit::fail;

/// Returns a duration in milliseconds.
pub const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns a simulation with round trips of 0.4 ms.
///
/// The keys `k` and `z` are in different regions.
pub fn data_centre() -> SeededRun {
    calm(&["m"]).configure(|config| {
        let (latency, way) = (&mut config.latency, Duration::from_micros(200));
        (latency.min, latency.typical, latency.max) = (way, way, way);
    })
}

/// Delays each prewrite.
pub fn slow_writes(sim: &Sim, time: Duration) {
    let cluster = sim.cluster();
    fail(cluster, "Prewrite", Failure::Delay(time));
}

/// Connects clients with the default options.
pub async fn clients(sim: &Sim, count: usize) -> Result<Vec<TransactionClient>> {
    try_join_all((0..count).map(|_| client_with(sim, |_| {}))).await
}

/// Parses a counter, which is 0 if it does not exist.
pub fn number(value: Option<Bytes>) -> usize {
    value.map_or(0, |it| String::from_utf8_lossy(&it).parse().unwrap())
}

/// Returns the next value of a counter.
pub fn plus_one(value: Option<Bytes>) -> String {
    (number(value) + 1).to_string()
}

/// A way to write the key `k`. All but `Put` increment it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Write {
    /// A call of `put`.
    Put,
    /// A call of `update`.
    Update,
    /// With this much work between the read and the write.
    Transact(Duration),
    /// Also increments `z`.
    TwoKeys,
    /// Like `Transact`, in a pessimistic transaction.
    Pessimistic(Duration),
}

impl Write {
    /// Writes once.
    pub async fn run(self, client: &TransactionClient) -> Result<()> {
        let (options, work) = match self {
            Write::Put => return client.put("k", "0").await.map(drop),
            Write::Update => {
                return client
                    .update("k", |old| Update::put(plus_one(old)))
                    .await
                    .map(drop);
            }
            Write::Transact(work) => (TransactionOptions::optimistic(), work),
            Write::TwoKeys => (TransactionOptions::optimistic(), ms(0)),
            Write::Pessimistic(work) => (TransactionOptions::pessimistic(), work),
        };
        let body = async |txn: Transaction| {
            let old = txn.get_for_update("k").await?;
            client.runtime().sleep(work).await;
            if self == Write::TwoKeys {
                txn.put("z", plus_one(txn.get("z").await?)).await?;
            }
            txn.put("k", plus_one(old)).await
        };
        client.transact_with(options, body).await
    }
}

/// Runs `call` while four callers of each client repeat a write. Also returns their commits.
pub async fn among<T>(
    sim: &Sim,
    clients: &[TransactionClient],
    write: Write,
    call: impl Future<Output = T>,
) -> (T, usize) {
    let (is_done, commits) = (Cell::new(false), Cell::new(0));
    let writers = join_all((0..4 * clients.len()).map(async |index| {
        sim.sleep(ms(3 * index as u64)).await;
        while !is_done.get() {
            write.run(&clients[index % clients.len()]).await.unwrap();
            commits.set(commits.get() + 1);
        }
    }));
    let own = async {
        sim.sleep(ms(200)).await;
        let output = call.await;
        is_done.set(true);
        output
    };
    (join(writers, own).await.1, commits.get())
}

const QUICK: [Write; 5] = [
    Write::Put,
    Write::Update,
    Write::Transact(ms(0)),
    Write::TwoKeys,
    Write::Pessimistic(ms(0)),
];

/// Runs a write among those of two clients, by the first of them or by a third.
fn commits_within(limit: Duration, own: Write, others: Write) {
    for caller in [0, 2] {
        data_centre().run(async |sim| {
            let all = clients(&sim, 3).await?;
            slow_writes(&sim, ms(20));
            let call = sim.within(limit, own.run(&all[caller]));
            let (ended, commits) = among(&sim, &all[..2], others, call).await;
            assert_eq!(ended, Some(Ok(())), "{own:?} by {caller} among {others:?}");
            if own != Write::Put && others != Write::Put {
                assert_eq!(number(all[0].get("k").await?), commits + 1);
            }
            Ok(())
        });
    }
}

pub(super) fn no_kind_of_write_is_starved_by_another_kind() {
    for (own, others) in QUICK.into_iter().flat_map(|own| QUICK.map(|it| (own, it))) {
        // A call locks once it is a second old.
        commits_within(ms(1_500), own, others);
    }
}

pub(super) fn a_long_closure_commits_in_its_third_run() {
    for others in QUICK {
        commits_within(ms(5_500), Write::Transact(ms(1_500)), others);
    }
}

pub(super) fn an_overloaded_key_keeps_its_commit_rate_and_excess_calls_fail_definitely() {
    let writes = [
        Write::Update,
        Write::Transact(ms(60)),
        Write::TwoKeys,
        Write::Pessimistic(ms(0)),
        Write::Pessimistic(ms(60)),
    ];
    for (count, write_time) in [(1, ms(10)), (4, ms(10)), (1, ms(80))] {
        for write in writes {
            overload(write, count, write_time);
        }
    }
}

/// Makes calls by `count` clients at twice the rate at which the key commits.
fn overload(write: Write, count: usize, write_time: Duration) {
    data_centre().run(async |sim| {
        let all = clients(&sim, count).await?;
        slow_writes(&sim, write_time);
        let began = sim.now();
        let ((), commits) = among(&sim, &all, write, sim.sleep(ms(500))).await;
        let gap = (sim.now() - began) / commits as u32 / 2;
        let call = async |index: usize| {
            sim.sleep(gap * index as u32).await;
            write.run(&all[index % count].with_timeout(ms(500))).await
        };
        let results = join_all((0..400).map(call)).await;
        let errors = Vec::from_iter(results.into_iter().filter_map(Result::err));
        let undetermined = errors.iter().filter(|it| !it.is_temporary()).count();
        let committed = 400 - errors.len();
        assert!(
            undetermined < 4 && committed >= 160,
            "{write:?}, {count} clients, {write_time:?}: \
             {committed} committed, {undetermined} undetermined"
        );
        sim.sleep(ms(500)).await;
        let stored = number(all[0].get("k").await?) - commits;
        assert!((committed..=committed + undetermined).contains(&stored));
        Ok(())
    });
}

pub(super) fn own_puts_do_not_starve_a_transact_that_has_lost_against_another_client() {
    for seed in 1..7 {
        transact_among_own_puts(seed);
    }
}

fn transact_among_own_puts(seed: u64) {
    uneven(seed).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let other = client_with(&sim, |_| {}).await?;
        client.put("k", "0").await?;
        let (end, is_done) = (sim.now() + Duration::from_secs(2), Cell::new(false));
        let others = sim.race(2, async |_| {
            while sim.now() < end {
                other.put("k", "1").await.unwrap();
            }
        });
        let puts = sim.race(32, async |_| {
            while !is_done.get() {
                client.put("k", "2").await.unwrap();
            }
        });
        let update = async {
            let update = async |txn: Transaction| {
                txn.get("k").await?;
                txn.put("k", "3").await
            };
            // The longest backoff is 1.4 s.
            let client = client.with_timeout(Duration::from_secs(4));
            let updated = client.transact(update).await;
            is_done.set(true);
            updated
        };
        join3(others, puts, update).await.2?;
        Ok(())
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_kind_of_write_is_starved_by_another_kind() {
        commits_within(ms(1_500), Write::TwoKeys, Write::Update);
    }

    #[test]
    fn a_long_closure_commits_in_its_third_run() {
        commits_within(ms(5_500), Write::Transact(ms(1_500)), Write::Put);
    }

    #[test]
    fn an_overloaded_key_keeps_its_commit_rate_and_excess_calls_fail_definitely() {
        overload(Write::Update, 1, ms(10));
    }

    #[test]
    fn own_puts_do_not_starve_a_transact_that_has_lost_against_another_client() {
        transact_among_own_puts(1);
    }
}
