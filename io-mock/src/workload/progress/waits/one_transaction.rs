//! Calls of one transaction beside others of it that are not polled. Then it ends, and another
//! transaction must get its keys.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Error, Key, Mode, Result, Transaction, TransactionOptions};

use super::episode::{Episode, FIRST_VALUE, KEYS};
use super::unpolled::{JudgedCall, UnpolledCalls};
use crate::check::{CheckResult, Violation};
use crate::sim::SimRng;
use crate::workload::calls::{Caller, call};
use crate::workload::errors::Given;

#[derive(Clone, Copy, Debug)]
enum Step {
    Get,
    Put,
    Flush,
    GetForUpdate,
    LockKeys,
    Scan,
    ScanForUpdate,
}

impl Step {
    fn all_of(mode: Mode) -> &'static [Step] {
        use Step::{Flush, Get, GetForUpdate, LockKeys, Put, Scan, ScanForUpdate};
        match mode {
            Mode::Pipelined => &[Get, Put, Put, Flush],
            _ => &[
                Get,
                Put,
                Put,
                GetForUpdate,
                GetForUpdate,
                LockKeys,
                Scan,
                ScanForUpdate,
            ],
        }
    }
}

#[derive(Default)]
struct Log {
    /// The puts that have begun, and whether each has succeeded.
    puts: Vec<(Key, Bytes, bool)>,
    /// Whether the commit or the rollback has begun.
    is_ending: bool,
}

impl Log {
    fn has_written(&self, key: &Key) -> bool {
        self.puts
            .iter()
            .any(|(it, _, is_done)| it == key && *is_done)
    }

    /// Checks a value of a key. A put that has not returned may have had its effect.
    fn check(&self, key: &Key, found: Option<Bytes>, was_written: bool) -> CheckResult {
        let mut puts = self.puts.iter();
        let is_own = puts.any(|(it, value, _)| it == key && Some(value) == found.as_ref());
        if is_own || (!was_written && found == Some(FIRST_VALUE.into())) {
            return Ok(());
        }
        let detail = format!("{key:?} has {found:?} after the puts {:?}", self.puts);
        Err(Violation::new("own write is missing", detail))
    }
}

/// The state that the calls share.
#[derive(Clone)]
struct Calls {
    episode: Episode,
    caller: Caller,
    txn: Transaction,
    log: Arc<Mutex<Log>>,
}

pub(super) async fn run(episode: Episode) -> CheckResult {
    let (sim, rng) = (&episode.sim, &mut episode.rng());
    let options = match rng.below(6) {
        0 => TransactionOptions::optimistic(),
        1 | 2 => TransactionOptions::pipelined(),
        _ => TransactionOptions::pessimistic(),
    };
    let timeout = rng.bool().then_some(Duration::from_secs(10));
    let (caller, client) = episode.with_timeout(timeout);
    let calls = Calls {
        episode: episode.clone(),
        caller: caller.given(Given::EndedTransaction),
        txn: client.begin_with(options).await?,
        log: Arc::default(),
    };
    let (txn, steps) = (&calls.txn, Step::all_of(calls.txn.mode()));
    let keys = rng.log_uniform(1..=KEYS - 1);
    let draw = |rng: &mut SimRng, steps: &[Step]| (steps[rng.index(steps.len())], rng.below(keys));
    if rng.bool() {
        calls.clone().judge((Step::Put, 0)).await?;
    }
    let has_statement = txn.mode() == Mode::Pessimistic && rng.below(4) == 0;
    let statement = has_statement.then(|| txn.fair_locking()).transpose()?;

    // A stream has calls of one kind.
    let kinds = match rng.bool() {
        true => vec![draw(rng, steps).0],
        false => steps.to_vec(),
    };
    let count = rng.range(1..=10);
    let begun = Vec::from_iter((0..count).map(|_| draw(rng, &kinds)));
    sim.log(|| format!("{begun:?} in {:?}; statement: {has_statement}", txn.mode()));
    let judged = |step| -> JudgedCall { Box::pin(calls.clone().judge(step)) };
    let unpolled = UnpolledCalls::start(sim, rng, begun.into_iter().map(judged).collect()).await;
    if rng.bool() {
        sim.sleep(rng.duration(Duration::ZERO..=unpolled.work()))
            .await;
    }

    let name = |call: &str| format!("{call} of a {:?} transaction", txn.mode());
    for _ in 0..rng.below(3) {
        let step = draw(rng, steps);
        let call = calls.clone().judge(step);
        unpolled.beside(name(&format!("{step:?}")), call).await?;
    }
    if let Some(statement) = statement {
        let finish = async { Ok(statement.finish().await?) };
        unpolled.beside(name("`finish`"), finish).await?;
    }
    let commits = rng.below(3) > 0;
    let end = name(if commits { "`commit`" } else { "`rollback`" });
    let is_committed = unpolled.beside(end, calls.end(commits)).await?;
    let successor = name("the successor");
    let stored = unpolled.beside(successor, lock_all(&episode)).await?;
    unpolled.end(rng).await?;

    // Only now, since a put that was polled again must not claim a write that is not stored.
    let log = calls.log();
    for (key, value) in stored {
        if is_committed {
            log.check(&key, value, log.has_written(&key))?;
        } else if value != Some(FIRST_VALUE.into()) {
            let detail = format!("{key:?} has {value:?} after the rollback");
            return Err(Violation::new("committed but reported failed", detail));
        }
    }
    Ok(())
}

/// Reads all keys under locks, with another client.
async fn lock_all(episode: &Episode) -> Result<Vec<(Key, Option<Bytes>)>, Violation> {
    let client = episode.sim.client_on(&episode.sim.driver()).await?;
    let keys = Vec::from_iter((0..KEYS).map(|number| episode.key(number)));
    let txn = client.begin_pessimistic().await?;
    let values = txn.batch_get_for_update(keys.clone()).await?;
    txn.rollback().await?;
    Ok(keys.into_iter().zip(values).collect())
}

impl Calls {
    async fn judge(self, (step, number): (Step, u64)) -> CheckResult {
        let key = self.episode.key(number);
        let was_written = self.log().has_written(&key);
        match self.call(step, number).await {
            Ok(None) => Ok(()),
            Ok(Some(found)) => self.log().check(&key, found, was_written),
            Err(Error::TransactionEnded) if self.log().is_ending => Ok(()),
            // `call!` checks its time. The timeout is above the limit of a call that is polled.
            Err(Error::DeadlineExceeded(_)) => Ok(()),
            Err(error) if self.is_overload(&error) => Ok(()),
            Err(error) => {
                let detail = format!("{step:?} of {key:?}: {error}");
                Err(Violation::new("failed on a healthy cluster", detail))
            }
        }
    }

    /// Returns the value of the key if the step reads it.
    async fn call(&self, step: Step, number: u64) -> Result<Option<Option<Bytes>>> {
        let (caller, txn) = (&self.caller, &self.txn);
        let (key, range) = (
            self.episode.key(number),
            self.episode.range(number, number + 2),
        );
        let rows = match step {
            Step::Get => return call!(caller, txn.get(key)).await.map(Some),
            Step::GetForUpdate => return call!(caller, txn.get_for_update(key)).await.map(Some),
            Step::Put => return self.put(key).await.map(|()| None),
            Step::Flush => return call!(caller, txn.flush()).await.map(|()| None),
            Step::LockKeys => {
                let keys = [key, self.episode.key(number + 1)];
                return call!(caller, txn.lock_keys(keys)).await.map(|_| None);
            }
            Step::Scan => txn.scan(range).into_vec().await?,
            Step::ScanForUpdate => txn.scan_for_update(range).into_vec().await?,
        };
        let row = rows.into_iter().find(|row| *row.key() == key);
        Ok(Some(row.map(|row| row.into_parts().1)))
    }

    async fn put(&self, key: Key) -> Result<()> {
        let (index, txn) = (self.log().puts.len(), &self.txn);
        let value = Bytes::from(format!("put {index}"));
        self.log().puts.push((key.clone(), value.clone(), false));
        call!(self.caller, txn.put(key, value)).await?;
        self.log().puts[index].2 = true;
        Ok(())
    }

    /// Returns whether the transaction is committed.
    async fn end(&self, commits: bool) -> Result<bool, Violation> {
        self.log().is_ending = true;
        let txn = self.txn.clone();
        if !commits {
            call!(self.caller, txn.rollback()).await?;
            return Ok(false);
        }
        match call!(self.caller, txn.commit()).await {
            Ok(_) => Ok(true),
            Err(error) if self.is_overload(&error) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// `shared_keys` checks how long calls that are not polled may fill the limit.
    fn is_overload(&self, error: &Error) -> bool {
        matches!(error, Error::TooManyRequests { .. }) && self.episode.max_in_flight.is_some()
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
