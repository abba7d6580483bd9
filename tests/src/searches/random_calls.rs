//! Random lock calls of one transaction that run together, while statements begin and end, and
//! requests are late. The reference of the model has no rules for those.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all, try_join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tikv_core::wire::Command;
use tikv_core::{Error, FairLocking, Result, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::{Sim, SimRng};

use super::calm::{SECOND, WAY, calm, client_with};
use crate::kit::add_rule;

/// Cases share a simulation, since its idle time costs more than their calls.
const CASES_PER_RUN: u64 = 100;

/// A letter, and the index of the case in its simulation.
type CaseKey = [u8; 2];
type Keys = BTreeSet<CaseKey>;
type Running<'a> = FuturesUnordered<LocalBoxFuture<'a, ()>>;

/// The locks that calls have promised.
#[derive(Default)]
struct Promised {
    to_the_end: Keys,
    to_the_attempt: Keys,
    /// The keys of all calls that were not refused.
    possible: Keys,
    /// The keys that another transaction has begun to write.
    of_others: Keys,
    /// The keys of the calls for shared locks.
    shared: Keys,
    /// Changes whenever an attempt ends.
    attempt: u32,
}

impl Promised {
    fn end_attempt(&mut self, is_finished: bool) {
        let keys = std::mem::take(&mut self.to_the_attempt);
        self.to_the_end
            .extend(keys.into_iter().filter(|_| is_finished));
        self.attempt += 1;
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Put,
    GetForUpdate,
    Shared,
    Lock,
    OnlyIfExists,
    AtTimestamp,
}

/// Returns the keys that the call has locked.
async fn lock(txn: &Transaction, kind: Kind, mut keys: Keys) -> Result<Keys> {
    let call = txn.lock_keys(keys.clone());
    match kind {
        Kind::Put => txn.batch_put(keys.iter().map(|key| (*key, "1"))).await?,
        Kind::GetForUpdate => _ = txn.batch_get_for_update(keys.clone()).await?,
        Kind::Shared => _ = call.shared().await?,
        Kind::Lock => _ = call.return_values().await?,
        Kind::AtTimestamp => _ = call.for_update_ts(txn.for_update_timestamp()).await?,
        Kind::OnlyIfExists => {
            let found = call.only_if_exists().await?;
            keys.retain(|key| found.get(*key).unwrap().exists);
        }
    }
    Ok(keys)
}

struct Case<'a> {
    sim: &'a Sim,
    txn: &'a Transaction,
    other: &'a TransactionClient,
    promised: &'a RefCell<Promised>,
    keys: [CaseKey; 4],
    /// Another transaction holds it.
    held: CaseKey,
    has_faults: bool,
    rng: SimRng,
    running: Running<'a>,
    statement: Option<FairLocking>,
}

impl Case<'_> {
    /// Awaits a future while the calls go on.
    async fn wait<T>(running: &mut Running<'_>, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let poll = poll_fn(|cx| {
            while let Poll::Ready(Some(())) = running.poll_next_unpin(cx) {}
            future.as_mut().poll(cx)
        });
        poll.await
    }

    async fn step(&mut self) -> Result<()> {
        let running = &mut self.running;
        match (self.rng.below(14), self.statement.take()) {
            (0..3, None) => self.statement = Some(self.txn.fair_locking()?),
            (0, Some(statement)) => {
                Self::wait(running, statement.finish()).await?;
                Self::wait(running, async {}).await;
                self.promised.borrow_mut().end_attempt(true);
            }
            (1 | 2, Some(_dropped)) => self.promised.borrow_mut().end_attempt(false),
            (3, Some(statement)) => {
                self.promised.borrow_mut().end_attempt(false);
                Self::wait(running, statement.retry()).await?;
                self.statement = Some(statement);
            }
            (number, statement) => {
                self.statement = statement;
                match number {
                    4 => Self::wait(running, self.sim.sleep(WAY * self.rng.below(12) as u32)).await,
                    5 => while running.next().await.is_some() {},
                    6 => self.write_as_other(),
                    _ => self.begin_call(),
                }
                Self::wait(&mut self.running, async {}).await;
            }
        }
        Ok(())
    }

    fn write_as_other(&mut self) {
        let (key, other, deletes) = (self.keys[self.rng.index(4)], self.other, self.rng.bool());
        self.promised.borrow_mut().of_others.insert(key);
        let write = async move {
            let txn = other.begin_pessimistic().await?;
            txn.lock_keys([key]).no_wait().await?;
            match deletes {
                true => txn.delete(key).await?,
                false => txn.put(key, "other").await?,
            }
            txn.commit().await
        };
        self.running.push(write.map(drop).boxed_local());
    }

    fn begin_call(&mut self) {
        use Kind::*;
        let (sim, txn, promised, rng) = (self.sim, self.txn, self.promised, &mut self.rng);
        let kind = [
            Put,
            GetForUpdate,
            Shared,
            Lock,
            Lock,
            Lock,
            OnlyIfExists,
            AtTimestamp,
        ];
        let kind = *rng.choose(&kind).unwrap();
        let [first, second] = [(); 2].map(|()| self.keys[rng.index(4)]);
        let keys = Keys::from([
            first,
            [second, self.held, first, first, first][rng.index(5)],
        ]);
        if kind == Shared {
            promised.borrow_mut().shared.extend(&keys);
        }
        let is_lock = matches!(kind, Lock | OnlyIfExists | AtTimestamp);
        let is_of_attempt = is_lock && keys.len() == 1 && self.statement.is_some();
        let drop_after = [WAY * rng.below(4) as u32, 1_000 * SECOND][usize::from(rng.below(8) > 0)];
        let (attempt, has_faults, held) = (promised.borrow().attempt, self.has_faults, self.held);
        // The first rows are written after the transaction has begun.
        let is_newer =
            kind == AtTimestamp && [0, 2].iter().any(|it| keys.contains(&self.keys[*it]));
        let call = async move {
            let result = sim.within(drop_after, lock(txn, kind, keys.clone())).await;
            let mut promised = promised.borrow_mut();
            let is_contended = !keys.is_disjoint(&promised.of_others);
            match result {
                None => promised.possible.extend(keys),
                Some(Ok(keys)) => {
                    promised.possible.extend(&keys);
                    if !is_of_attempt {
                        promised.to_the_end.extend(keys);
                    } else if promised.attempt == attempt {
                        promised.to_the_attempt.extend(keys);
                    }
                }
                // TiKV upgrades no shared lock. That of a failed call stays while its rollback is late.
                Some(Err(Error::Locked(lock))) if lock.held_by == txn.start_timestamp() => {
                    let was_shared = promised.shared.iter().any(|key| key[..] == lock.key[..]);
                    assert!(has_faults && was_shared, "{lock:?}");
                }
                // `LockKeys`: "another transaction held a lock for longer than this call may wait".
                Some(Err(error @ Error::Locked(_))) => {
                    assert!(is_contended || keys.contains(&held), "{error}");
                }
                // `LockKeys`: "a key is newer than `for_update_ts`, or was written repeatedly".
                Some(Err(error @ Error::WriteConflict(_))) => {
                    assert!(is_contended || is_newer, "{error}")
                }
                // These options have conditions on the earlier locks and attempts.
                Some(Err(Error::InvalidArgument { .. }))
                    if matches!(kind, OnlyIfExists | AtTimestamp) => {}
                // The key has a shared lock, or the first lock would be a shared one.
                Some(Err(error @ Error::InvalidArgument { .. })) => {
                    assert!(error.to_string().contains("share"), "{error}");
                }
                // `LockKeys`: "a region was unavailable until ... the end of the backoff budget".
                Some(Err(error)) => assert!(has_faults && error.is_temporary(), "{error}"),
            }
        };
        self.running.push(call.boxed_local());
    }
}

/// Whether another transaction can lock a key.
async fn is_free(other: &TransactionClient, key: CaseKey) -> Result<bool> {
    let txn = other.begin_pessimistic().await?;
    let locked = txn.lock_keys([key]).no_wait().await;
    txn.rollback().await?;
    match locked {
        Err(Error::Locked(_)) => Ok(false),
        locked => locked.map(|_| true),
    }
}

/// Delays or loses some lock requests and rollbacks of these transactions.
fn disturb(sim: &Sim, txns: &[Transaction], mut rng: SimRng) {
    let starts = BTreeSet::from_iter(txns.iter().map(|txn| txn.start_timestamp().as_u64()));

    add_rule(sim, move |request| {
        let odds = match &request.message {
            Command::PessimisticRollback(it) if starts.contains(&it.start_version) => 8,
            Command::PessimisticLock(it) if starts.contains(&it.start_version) => 16,
            _ => return None,
        };

        let delay = Failure::Delay(rng.duration(Duration::ZERO..=55 * SECOND));
        [delay, Failure::LoseReply].into_iter().nth(rng.index(odds))
    });
}

async fn run(
    sim: &Sim,
    txn: &Transaction,
    other: &TransactionClient,
    seed: u64,
    has_faults: bool,
) -> Result<()> {
    let [keys @ .., held] = b"abcdz".map(|letter| [letter, (seed % CASES_PER_RUN) as u8]);
    sim.cluster().put(keys[0], "old");
    sim.cluster().put(keys[2], "old");
    let holder = other.begin_pessimistic().await?;
    holder.put(held, "1").await?;
    let promised = &RefCell::default();
    let mut case = Case {
        sim,
        txn,
        other,
        promised,
        keys,
        held,
        has_faults,
        rng: SimRng::stream(seed, "calls"),
        running: Running::new(),
        statement: None,
    };
    for _ in 0..14 {
        case.step().await?;
    }
    while case.running.next().await.is_some() {}
    if let Some(statement) = case.statement.take() {
        statement.finish().await?;
        promised.borrow_mut().end_attempt(true);
    }
    // Longer than the lock TTL, and than any request is delayed.
    let settled = SECOND * if has_faults { 130 } else { 25 };
    sim.sleep(settled).await;
    let promised = promised.take();
    for key in keys {
        let is_free = is_free(other, key).await?;
        assert!(
            !is_free || !promised.to_the_end.contains(&key),
            "seed {seed}: {key:?} is free"
        );
        let may_be_locked = has_faults || promised.possible.contains(&key);
        assert!(is_free || may_be_locked, "seed {seed}: {key:?} is locked");
    }
    match case.rng.below(3) {
        0 => txn.clone().rollback().await?,
        _ => _ = txn.clone().commit().await?,
    }
    sim.sleep(if has_faults { settled } else { SECOND }).await;
    for key in keys {
        assert!(
            is_free(other, key).await?,
            "seed {seed}: {key:?} stays locked"
        );
    }
    Ok(())
}

/// Runs `count` cases in one simulation, beginning with the seed `first`.
fn run_together(first: u64, count: u64, has_faults: bool) {
    calm(&["c"]).run(async move |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let other = client_with(&sim, |_| {}).await?;
        let options = TransactionOptions::pessimistic().lock_timeout(20 * WAY);
        let begun = (0..count).map(|_| client.begin_with(options.clone()));
        let txns = try_join_all(begun).await?;
        if has_faults {
            disturb(&sim, &txns, SimRng::stream(first, "faults"));
        }
        let cases = txns.iter().zip(first..);
        join_all(cases.map(async |(txn, seed)| {
            let result = run(&sim, txn, &other, seed, has_faults).await;
            assert_eq!(result, Ok(()), "seed {seed}");
        }))
        .await;
        Ok(())
    });
}

fn run_seeds(has_faults: bool) {
    let cases = std::env::var("TIKV_MODEL_CASES").map_or(400, |it| it.parse().unwrap());
    for first in (0..cases).step_by(CASES_PER_RUN as usize) {
        run_together(first, CASES_PER_RUN, has_faults);
    }
}

pub(super) fn calls_that_run_together_hold_exactly_their_locks() {
    run_seeds(false);
}

pub(super) fn calls_that_run_together_keep_their_locks_although_requests_are_late() {
    run_seeds(true);
}

#[cfg(test)]
mod tests {
    #[test]
    fn calls_that_run_together_hold_exactly_their_locks() {
        super::run_together(0, 20, false);
    }

    #[test]
    fn calls_that_run_together_keep_their_locks_although_requests_are_late() {
        super::run_together(0, 10, true);
    }
}
