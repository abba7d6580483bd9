//! A transaction whose calls are recorded in the history, with the results that they returned.

use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_core::{CommitMode, Key, KeyRange, KvPair, Mode, Result, Transaction, Value};

use super::calls::{Caller, call, set, start};
use super::errors::Given;
use crate::check::Violation;
use crate::history::{Outcome, Query, TxnId};
use crate::sim::unpolled::draw_polls;
use crate::sim::{CoveragePoint, Fault, Sim, SimDriver};

/// When a client is closed during a commit.
const CLOSED_IN_COMMIT_MICROS: RangeInclusive<u64> = 100..=50_000;

/// Rolls back a transaction. In a run without faults, checks that its locks are gone unless the
/// timeout has passed.
pub(super) async fn roll_back(sim: &Sim, caller: &Caller, txn: Transaction) -> Result<()> {
    let (start_ts, began) = (txn.start_timestamp(), sim.now());
    call!(caller, txn.rollback()).await?;
    let took = sim.now().since(began);
    if sim.is_fault_free() && caller.timeout().is_none_or(|timeout| took < timeout) {
        let mut locks = sim.held_locks().into_iter();
        if let Some((key, _)) = locks.find(|(_, holder)| *holder == start_ts) {
            let detail = format!("transaction {start_ts} still locks {key:?}");
            sim.report(Violation::new("lock left after a rollback", detail));
        }
    }
    Ok(())
}

/// Closes a client during a call, unless the call ends before.
pub(super) async fn close_under<T>(
    sim: &Sim,
    driver: &SimDriver,
    after: Duration,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    if let Some(done) = sim.within(after, work.as_mut()).await {
        return done;
    }
    driver.close();
    sim.hit(CoveragePoint::ClientClosed);
    sim.log(|| format!("{} is closed", driver.client_id()));
    work.await
}

/// A transaction whose calls are recorded.
pub struct RecordedTransaction {
    sim: Sim,
    driver: SimDriver,
    caller: Caller,
    id: TxnId,
    inner: Transaction,
    /// Calls that have begun, and are never polled again.
    kept: Mutex<Vec<BoxFuture<'static, ()>>>,
}

impl RecordedTransaction {
    pub(super) fn new(
        sim: &Sim,
        driver: SimDriver,
        caller: Caller,
        id: TxnId,
        inner: Transaction,
    ) -> Self {
        RecordedTransaction {
            sim: sim.clone(),
            driver,
            caller,
            id,
            inner,
            kept: Mutex::default(),
        }
    }

    /// The transaction itself. Direct calls are not recorded.
    pub fn inner(&self) -> &Transaction {
        &self.inner
    }

    /// Writes a value and goes back to a savepoint before it. Nobody may ever see the value.
    pub(super) async fn put_and_undo(&self, key: &Key, value: Value) -> Result<()> {
        let txn = &self.inner;
        let savepoint = txn.savepoint();
        self.will_write(key);
        call!(self.caller, txn.put(key.clone(), value)).await?;
        self.is_locked(key);
        self.inner.rollback_to(savepoint)
    }

    /// If the fault happens, begins some calls on a key, and keeps them until the transaction has
    /// ended. So they are in the state of a `buffered` stream while the body of its loop runs.
    async fn maybe_keep_calls(&self, key: &Key, may_lock: bool) {
        let Some(mut rng) = self.sim.draw_unpolled() else {
            return;
        };
        for _ in 0..rng.range(1..=4) {
            let (txn, key) = (self.inner.clone(), key.clone());
            let mut call: BoxFuture<'static, ()> = match txn.mode() {
                Mode::Pessimistic if may_lock => {
                    self.will_lock(&key);
                    Box::pin(async move { _ = txn.get_for_update(key).await })
                }
                Mode::Pipelined if rng.bool() => Box::pin(async move { _ = txn.flush().await }),
                _ => Box::pin(async move { _ = txn.get(key).await }),
            };
            let polls = if rng.bool() { 0 } else { draw_polls(&mut rng) };
            if self.sim.cancel_after(polls, &mut call).await.is_none() {
                self.sim
                    .log(|| "a call of the transaction is kept".to_owned());
                self.kept().push(call);
            }
        }
    }

    fn kept(&self) -> MutexGuard<'_, Vec<BoxFuture<'static, ()>>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn saw(&self, query: Query, rows: Vec<(Key, Value)>) {
        self.sim.history().lock().read(self.id, query, rows);
    }

    /// Reads a key.
    ///
    /// # Errors
    ///
    /// As [`Transaction::get`].
    pub async fn get(&self, key: &Key) -> Result<Option<Value>> {
        self.maybe_keep_calls(key, false).await;
        let txn = &self.inner;
        let value = call!(self.caller, txn.get(key.clone()))
            .await?
            .map(Value::from);
        let rows = value
            .iter()
            .map(|value| (key.clone(), value.clone()))
            .collect();
        self.saw(Query::Keys(vec![key.clone()]), rows);
        Ok(value)
    }

    /// Reads keys.
    ///
    /// # Errors
    ///
    /// As [`Transaction::batch_get`].
    pub async fn batch_get(&self, keys: &[Key]) -> Result<Vec<Option<Value>>> {
        let txn = &self.inner;
        let found = call!(self.caller, txn.batch_get(keys.iter().cloned())).await?;
        let values: Vec<Option<Value>> = found
            .into_iter()
            .map(|value| value.map(Value::from))
            .collect();
        let row = |(key, value): (&Key, &Option<Value>)| Some((key.clone(), value.clone()?));
        let rows = keys.iter().zip(&values).filter_map(row).collect();
        self.saw(Query::Keys(keys.to_vec()), rows);
        Ok(values)
    }

    /// Reads keys and locks them exclusively.
    ///
    /// # Errors
    ///
    /// As [`Transaction::batch_get_for_update`].
    pub async fn batch_get_for_update(&self, keys: &[Key]) -> Result<Vec<Option<Value>>> {
        for key in keys {
            self.maybe_keep_calls(key, true).await;
            self.will_lock(key);
        }
        let txn = &self.inner;
        let found = call!(self.caller, txn.batch_get_for_update(keys.iter().cloned()));
        let found = found.await?.into_iter();
        let values: Vec<Option<Value>> = found.map(|value| value.map(Value::from)).collect();
        let row = |(key, value): (&Key, &Option<Value>)| Some((key.clone(), value.clone()?));
        let rows = keys.iter().zip(&values).filter_map(row).collect();
        let ts = self.inner.for_update_timestamp();
        let mut history = self.sim.history().lock();
        history.read_for_update(self.id, ts, keys.to_vec(), rows);
        drop(history);
        keys.iter().for_each(|key| self.is_locked(key));
        Ok(values)
    }

    /// Reads keys with shared locks, which block all writes, its own too, until it ends.
    ///
    /// # Errors
    ///
    /// As [`LockKeys::shared`](tikv_core::LockKeys::shared).
    pub async fn batch_get_shared(&self, keys: &[Key]) -> Result<()> {
        for key in keys {
            let mut history = self.sim.history().lock();
            history.lock_shared(self.id, key.clone());
        }
        let txn = &self.inner;
        let (caller, call) = (self.caller.given(Given::SharedLocks), txn.lock_keys(keys));
        let call = set!(self.sim, call.shared().return_values());
        let locked = call!(caller, call.into_future()).await?;
        let row = |key: &Key| Some((key.clone(), locked.get(key)?.value.clone()?.into()));
        let rows = keys.iter().filter_map(row).collect();
        let ts = self.inner.for_update_timestamp();
        let mut history = self.sim.history().lock();
        history.read_for_update(self.id, ts, keys.to_vec(), rows);
        drop(history);
        keys.iter().for_each(|key| self.is_locked(key));
        Ok(())
    }

    /// Notes that a call is about to lock a key. The lock may stay although the call is dropped.
    fn will_lock(&self, key: &Key) {
        self.sim.history().lock().lock(self.id, key.clone());
    }

    /// As [`will_lock`](Self::will_lock), before a write.
    fn will_write(&self, key: &Key) {
        if self.inner.mode() == Mode::Pessimistic {
            self.will_lock(key);
        }
    }

    /// Notes since when a key is locked that a pessimistic transaction has written or read.
    fn is_locked(&self, key: &Key) {
        if self.inner.mode() == Mode::Pessimistic {
            let ts = self.inner.for_update_timestamp();
            let mut history = self.sim.history().lock();
            history.lock_for_update(self.id, key.clone(), ts);
        }
    }

    /// Reads a range.
    ///
    /// A `page_size` of 0 leaves the pages to the client.
    ///
    /// # Errors
    ///
    /// As [`Scan::try_next`](tikv_core::Scan::try_next).
    pub async fn scan(
        &self,
        range: &KeyRange,
        limit: usize,
        reverse: bool,
        page_size: u32,
    ) -> Result<Vec<(Key, Value)>> {
        let txn = &self.inner;
        let scan = start!(self.sim, txn.scan(range.clone()));
        let scan = match page_size {
            0 => scan.limit(limit),
            rows => scan.limit(limit).page_size(rows),
        };
        let scan = if reverse { scan.reverse() } else { scan };
        let pair = |pair: KvPair| {
            let (key, value) = pair.into_parts();
            (key, Value::from(value))
        };
        let rows = call!(self.caller, scan.into_vec()).await?;
        let rows: Vec<(Key, Value)> = rows.into_iter().map(pair).collect();
        self.saw(
            Query::Range {
                range: range.clone(),
                limit,
                reverse,
            },
            rows.clone(),
        );
        Ok(rows)
    }

    /// Writes a value.
    ///
    /// # Errors
    ///
    /// As [`Transaction::put`].
    pub async fn put(&self, key: &Key, value: Value) -> Result<()> {
        self.maybe_keep_calls(key, true).await;
        self.will_write(key);
        let txn = &self.inner;
        call!(self.caller, txn.put(key.clone(), value.clone())).await?;
        self.is_locked(key);
        self.sim
            .history()
            .lock()
            .write(self.id, key.clone(), Some(value));
        Ok(())
    }

    /// Writes a key that must not have a value.
    ///
    /// # Errors
    ///
    /// As [`Transaction::insert`].
    pub async fn insert(&self, key: &Key, value: Value) -> Result<()> {
        self.will_write(key);
        let txn = &self.inner;
        call!(self.caller, txn.insert(key.clone(), value.clone())).await?;
        self.is_locked(key);
        self.sim
            .history()
            .lock()
            .insert(self.id, key.clone(), value);
        Ok(())
    }

    /// Locks a key, so that the commit fails if another transaction writes it before.
    ///
    /// # Errors
    ///
    /// As [`Transaction::lock_keys`].
    pub async fn lock(&self, key: &Key) -> Result<()> {
        self.maybe_keep_calls(key, true).await;
        self.will_lock(key);
        let txn = &self.inner;
        call!(self.caller, txn.lock_keys([key])).await?;
        self.is_locked(key);
        Ok(())
    }

    /// Writes keys in a statement of a pessimistic transaction, as a database does: it locks them,
    /// and begins again if one was written since it has read.
    ///
    /// # Errors
    ///
    /// As [`Transaction::lock_keys`] and [`FairLocking::retry`](tikv_core::FairLocking::retry).
    pub async fn update(&self, keys: &[Key], value: &Value) -> Result<()> {
        let txn = &self.inner;
        // The statement would take the locks of other calls for its own.
        self.kept().clear();
        let statement = txn.fair_locking()?;
        let (read_ts, rows) = loop {
            let read_ts = self.inner.for_update_timestamp();
            let (mut rows, mut is_old) = (Vec::new(), false);
            for key in keys {
                self.will_lock(key);
                let locked = call!(self.caller, txn.lock_keys([key]).return_values()).await?;
                is_old |= locked.max_conflict_ts().is_some();
                let own = self.sim.history().lock().own_write(self.id, key);
                let newest = own.unwrap_or_else(|| locked.into_value(key).map(Value::from));
                rows.extend(newest.map(|value| (key.clone(), value)));
            }
            if !is_old {
                break (read_ts, rows);
            }
            self.sim.hit(CoveragePoint::StatementRetried);
            call!(self.caller, statement.retry()).await?;
        };
        call!(self.caller, statement.finish()).await?;
        {
            let mut history = self.sim.history().lock();
            history.read_for_update(self.id, read_ts, keys.to_vec(), rows);
            for key in keys {
                history.lock_for_update(self.id, key.clone(), read_ts);
            }
        }
        for key in keys {
            self.put(key, value.clone()).await?;
        }
        Ok(())
    }

    /// Deletes a key.
    ///
    /// # Errors
    ///
    /// As [`Transaction::delete`].
    pub async fn delete(&self, key: &Key) -> Result<()> {
        self.will_write(key);
        let txn = &self.inner;
        call!(self.caller, txn.delete(key.clone())).await?;
        self.is_locked(key);
        self.sim.history().lock().write(self.id, key.clone(), None);
        Ok(())
    }

    /// Writes to TiKV what a pipelined transaction has in memory.
    pub(super) async fn flush(&self) -> Result<()> {
        let txn = &self.inner;
        call!(self.caller, txn.flush()).await
    }

    /// Commits. The call may be dropped, which the history shows as an unknown outcome.
    ///
    /// # Errors
    ///
    /// As [`Transaction::commit`].
    pub async fn commit(self) -> Result<()> {
        self.commit_or_drop().await.unwrap_or(Ok(()))
    }

    /// As [`commit`](Self::commit); `None` if the call was dropped, or is never polled again.
    pub(super) async fn commit_or_drop(self) -> Option<Result<()>> {
        let RecordedTransaction {
            sim,
            driver,
            caller,
            id,
            inner,
            kept: _kept,
        } = self;
        sim.history().lock().commit_invoked(id, sim.now());
        let has_locks = inner.mode() != Mode::Optimistic;
        let commit = async move { call!(caller, inner.commit()).await };
        let ended = if sim.should_inject(Fault::ClientCrash) {
            let micros = sim.draw(|rng| rng.log_uniform(CLOSED_IN_COMMIT_MICROS));
            let after = Duration::from_micros(micros);
            Some(close_under(&sim, &driver, after, commit).await)
        } else if has_locks {
            // An open transaction may keep its locks, so its commit is paused at most.
            sim.maybe_cancel(commit).await
        } else {
            sim.maybe_cancel(sim.maybe_keep(commit)).await.flatten()
        };
        let Some(result) = ended else {
            sim.hit(CoveragePoint::CommitDropped);
            return None;
        };
        let outcome = match &result {
            Ok(committed) => Outcome::Committed(committed.commit_ts.unwrap_or_default()),
            Err(error) if error.is_undetermined() => {
                sim.hit(CoveragePoint::CommitUndetermined);
                Outcome::Unknown
            }
            Err(error) => {
                sim.hit(CoveragePoint::CommitFailed);
                Outcome::Failed(error.to_string())
            }
        };
        sim.log(|| format!("transaction ends: {outcome:?}"));
        let mut history = sim.history().lock();
        history.commit_returned(id, sim.now(), outcome);
        if matches!(&result, Ok(committed) if committed.mode != CommitMode::TwoPhase) {
            history.mark_async_commit(id);
        }
        drop(history);
        Some(result.map(|_| ()))
    }

    /// Rolls back. In a run without faults, no lock may be left unless the timeout has passed.
    ///
    /// # Errors
    ///
    /// As [`Transaction::rollback`].
    pub async fn rollback(self) -> Result<()> {
        let RecordedTransaction {
            sim,
            caller,
            id,
            inner,
            kept: _kept,
            ..
        } = self;
        let result = roll_back(&sim, &caller, inner).await;
        sim.history().lock().commit_returned(
            id,
            sim.now(),
            Outcome::Failed("rolled back".to_owned()),
        );
        result
    }
}
