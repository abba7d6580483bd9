//! One pessimistic transaction that gives up locks and takes them again, while its rollbacks are
//! late and PD may be down.
//!
//! A commit notices a lost lock, so no history shows one. Here nothing but the transaction's own
//! requests can remove its locks, so the cluster must have each one that it relies on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::{Error, Key, KeyRange, KvPair, LockKeys, Result, Transaction, TransactionClient};

use super::lock;
use super::mix::time;
use crate::Failure;
use crate::check::{CheckResult, Violation};
use crate::sim::{Fault, Sim, SimRng};
use crate::workload::calls::{Caller, call, set};

const PREFIX: &str = "late/";
/// Another transaction holds it, in another region.
const HELD: &str = "late/held";
const KEYS: u64 = 3;
/// Longer than the client waits for a rollback.
const DELAY_MAX: Duration = Duration::from_secs(45);
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// Runs the transaction, once faults have ended, if the run has late messages.
///
/// # Errors
///
/// The first violation.
pub(super) async fn run(sim: &Sim) -> CheckResult {
    let faults = sim.config().faults.faults();
    if !faults.contains(Fault::Delay) {
        return Ok(());
    }
    let mut rng = sim.rng("late rollbacks");
    let mut config = sim.client_config();
    config.txn.lock_ttl = Duration::from_secs(rng.range(8..=20));
    let client = TransactionClient::connect_on(Arc::new(sim.driver()), sim.pd_endpoints(), config);
    let client = client.await?;
    sim.cluster().split_at(HELD);
    let holder = client.begin_pessimistic().await?;
    holder.lock_keys([HELD]).await?;
    let arrived = delay_rollbacks(sim);
    let mut locker = Locker {
        sim,
        caller: Caller::without_timeout(sim),
        txn: client.begin_pessimistic().await?,
        relied_on: BTreeMap::new(),
        rng,
    };
    for _ in 0..locker.rng.range(3..=8) {
        let has_outage = faults.contains(Fault::PdOutage) && locker.rng.below(4) == 0;
        let outage = has_outage.then(|| stop_pd(sim, &mut locker.rng));
        // The second step can't get a new timestamp for what the first has given up.
        for _ in 0..=u8::from(has_outage) {
            match locker.step().await {
                // It has lost its locks, and knows it.
                Err(Error::Restart { .. }) => locker.relied_on.clear(),
                ended => sim.log(|| format!("a step with late rollbacks ends: {ended:?}")),
            }
            locker.check()?;
        }
        if let Some(outage) = outage {
            outage.await;
        }
    }
    // The rollbacks of the last step may not have left yet.
    sim.sleep(sim.message_time_max() * 8).await;
    sim.cluster().on_request(|_| None);
    let longest = *lock(&arrived);
    sim.sleep(longest + Duration::from_secs(1)).await;
    // It sends the rollbacks that have failed again, which must spare the newer locks.
    let (txn, caller) = (locker.txn.clone(), &locker.caller);
    call!(caller, txn.wait_for_release(DELAY_MAX)).await?;
    drop(txn);
    locker.check()?;
    locker.end().await?;
    holder.rollback().await?;
    // Dropping the client would stop the removal of the locks.
    client.close(DELAY_MAX).await;
    sim.check().protocol_checks()
}

struct Locker<'a> {
    sim: &'a Sim,
    caller: Caller,
    txn: Transaction,
    /// The keys that are locked until the transaction ends, with the call that has done that.
    relied_on: BTreeMap<Key, &'static str>,
    rng: SimRng,
}

impl Locker<'_> {
    fn check(&self) -> CheckResult {
        let (held, start_ts) = (self.sim.held_locks(), self.txn.start_timestamp());
        let mut relied_on = self.relied_on.iter();
        let lost = relied_on.find(|(key, _)| !held.contains(&((*key).clone(), start_ts)));
        lost.map_or(Ok(()), |(key, call)| {
            let detail =
                format!("transaction {start_ts} has removed its lock of {call} on {key:?}");
            Err(Violation::new("lock released too early", detail))
        })
    }

    fn rely_on(&mut self, keys: impl IntoIterator<Item = Key>, call: &'static str) {
        for key in keys {
            self.relied_on.entry(key).or_insert(call);
        }
    }

    /// Writes a key, and reads it with a scan while the transaction's locks are being removed.
    async fn end(mut self) -> CheckResult {
        let (key, rolls_back) = (self.key(), self.rng.bool());
        let (txn, caller) = (self.txn, self.caller);
        match call!(caller, txn.put(&key, "own")).await {
            Err(Error::Restart { .. }) => return Ok(()),
            written => written?,
        }
        let scan = txn.scan(KeyRange::prefix(PREFIX));
        match rolls_back {
            true => call!(caller, txn.rollback()).await?,
            false => drop(txn),
        }
        let rows = call!(caller, scan.into_vec()).await?;
        if rows != [KvPair::new(key.clone(), "own")] {
            let detail = format!("a scan after the end found {rows:?}, not the write of {key:?}");
            return Err(Violation::new("own write not read", detail));
        }
        Ok(())
    }

    fn key(&mut self) -> Key {
        format!("{PREFIX}{}", self.rng.below(KEYS)).into()
    }

    async fn step(&mut self) -> Result<()> {
        let (key, txn, caller) = (self.key(), self.txn.clone(), self.caller.clone());
        match self.rng.below(10) {
            0..4 => return self.statement().await,
            4 | 5 => {
                // It fails, and gives up the first key.
                let call = self.lock_keys(&[key.clone(), HELD.into()], false);
                let call = set!(self.sim, call.no_wait());
                call!(caller, call.into_future()).await?;
            }
            6 => {
                let call = self.lock_keys(std::slice::from_ref(&key), false);
                call!(caller, call.into_future()).await?;
            }
            7 | 8 => {
                // No key has a value, so it locks nothing.
                let call = self.lock_keys(&[key], false);
                let call = set!(self.sim, call.only_if_exists());
                return call!(caller, call.into_future()).await.map(drop);
            }
            _ => drop(call!(caller, txn.get_for_update(&key)).await?),
        }
        self.rely_on([key], "a call outside of statements");
        Ok(())
    }

    /// Makes up to two attempts, and finishes or drops the statement.
    async fn statement(&mut self) -> Result<()> {
        let (statement, caller) = (self.txn.fair_locking()?, self.caller.clone());
        let mut owned = BTreeSet::new();
        for attempt in 0..self.rng.range(1..=2) {
            if attempt > 0 {
                call!(caller, statement.retry()).await?;
                owned.clear();
            }
            for _ in 0..self.rng.range(1..=2) {
                let count = if self.rng.below(4) == 0 { 2 } else { 1 };
                let keys: BTreeSet<Key> = (0..count).map(|_| self.key()).collect();
                let call = self.lock_keys(&Vec::from_iter(keys.clone()), true);
                call!(caller, call.into_future()).await?;
                match keys.len() {
                    1 => owned.extend(keys),
                    _ => self.rely_on(keys, "a statement's call for several keys"),
                }
            }
        }
        if self.rng.bool() {
            call!(caller, statement.finish()).await?;
            self.rely_on(owned, "a finished statement");
        }
        Ok(())
    }

    /// A lock call that often has its own timestamp, and so needs no new one.
    fn lock_keys(&mut self, keys: &[Key], is_in_statement: bool) -> LockKeys {
        self.sim
            .log(|| format!("locks {keys:?} with late rollbacks"));
        let call = self.txn.lock_keys(keys);
        let at = match self.rng.below(4) {
            0 => self.txn.for_update_timestamp(),
            // A statement that was begun again refuses an older one.
            1 if !is_in_statement => self.txn.start_timestamp(),
            _ => return call,
        };
        set!(self.sim, call.for_update_ts(at))
    }
}

/// Delays most rollbacks. Returns the longest delay so far.
fn delay_rollbacks(sim: &Sim) -> Arc<Mutex<Duration>> {
    let longest = Arc::<Mutex<Duration>>::default();
    let (shared, rng) = (longest.clone(), Mutex::new(sim.rng("delays of rollbacks")));
    sim.cluster().on_request(move |request| {
        let is_own = |key: &Key| key.starts_with(PREFIX.as_bytes());
        if request.command != "PessimisticRollback" || !request.keys().iter().any(is_own) {
            return None;
        }
        let rng = &mut lock(&rng);
        let delay = match rng.below(4) {
            0 => return None,
            1 => time(rng, Duration::from_millis(10), DELAY_MAX),
            _ => rng.duration(DELAY_MAX / 4..=DELAY_MAX),
        };
        let mut longest = lock(&shared);
        *longest = delay.max(*longest);
        Some(Failure::Delay(delay))
    });
    longest
}

/// Stops PD for some time. The future ends when it is back.
fn stop_pd(sim: &Sim, rng: &mut SimRng) -> impl Future<Output = ()> + use<> {
    let (outage, on) = (sim.cluster().stop_pd(), sim.clone());
    let time = time(rng, OUTAGE_MAX / 30, OUTAGE_MAX);
    sim.spawn(async move {
        on.sleep(time).await;
        drop(outage);
    })
}
