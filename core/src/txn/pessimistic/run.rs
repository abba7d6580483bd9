//! The task of a lock call: locks all keys, and rolls them back after a failure.
//!
//! It runs in the background, so that each request has ended before its locks are removed. If the
//! caller is cancelled, the task ends as soon as TiKV responds, and the keys locked by then stay
//! locked until the transaction ends. A request that times out is rolled back at once, and again
//! when its response arrives.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::batch::Locking;
use super::call::LockCall;
use super::response::LockedValue;
use super::turn::Turn;
use crate::backoff::budget;
use crate::base::{ConflictReason, Error, Key, Result, Timestamp, WriteConflict, boxed};
use crate::call::{Call, CallOptions, TxnStage};
use crate::dispatch::{Failed, FanOutMetrics, FanOutPolicy, fan_out, key_of, presplit};
use crate::driver::Io;
use crate::plant;
use crate::replica::Isolation;
use crate::txn::snapshot::{ReadServices, SnapshotReader, ValueRequest};
use crate::txn::{snapshot, unattended};

impl LockCall {
    pub(super) async fn run(&self, io: &Io<'_>, turn: Turn) -> Result<()> {
        let locked = {
            let (abandoned, work) = (self.abandoned.wait(), pin!(self.lock_all(io)));
            unattended::limit_after(io, &self.locks.cluster, abandoned, work).await
        };
        self.roll_back_late_requests(io);
        let (error, may_be_applied) = match locked {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(failed)) => (failed.error, failed.may_be_applied),
            Err(stopped) => (stopped, true),
        };
        self.note_lost_request(may_be_applied);
        if self.is_first {
            self.locks.unset_primary();
        }
        self.locks.presume_nothing(&self.keys);
        // If TiKV refused the only key, there is no lock but one of the attempt before.
        let was_locked = self.locks.state.lock().remove_previous(&self.keys);
        if self.keys.len() > 1 || may_be_applied || was_locked {
            // The `for_update_ts` of such a lock is not known if the response was lost.
            let up_to = match self.is_forced() {
                true => Timestamp::MAX,
                false => self.locks.for_update_ts(),
            };
            if self.is_first && self.keys.len() > 1 {
                self.locks.protect_later_locks(&mut self.locks.state.lock());
            }
            self.roll_back(io, turn, up_to, was_locked);
        }
        Err(error)
    }

    async fn lock_all(&self, io: &Io<'_>) -> Result<(), Failed> {
        let mut call = Call::new(io, &self.call_options, budget::PESSIMISTIC_LOCK_MS)
            .with_deadline(self.deadline)
            .with_late_requests(&self.late)
            .in_stage(TxnStage::Locking);
        let cluster = &self.locks.cluster;
        presplit(cluster, &call, &self.keys, key_of, |key| key.len()).await;
        let reached = self.reach_for_update_ts(&mut call).await;
        reached.map_err(Failed::unsent)?;
        let policy = FanOutPolicy {
            batch_limit: call.config().txn.commit_batch_bytes,
            concurrency: call.config().txn.commit_concurrency,
            // The other locks name the primary, so it has to be locked, and kept alive while they
            // wait.
            first: self.is_first.then_some(0),
            // All requests must end before the locks are removed.
            continue_on_error: true,
            metrics: FanOutMetrics::All,
        };
        let (work, all) = (Locking { call: self, io }, (0..self.keys.len()).collect());
        fan_out(cluster, &mut call, &work, all, policy).await?;
        self.finish(&mut call).await.map_err(|error| Failed {
            error,
            may_be_applied: true,
        })
    }

    /// Makes the next requests use the transaction's present `for_update_ts`.
    pub(super) async fn reach_for_update_ts(&self, call: &mut Call<'_>) -> Result<()> {
        let reached = self.locks.reach_for_update_ts(call).await?;
        let mut for_update_ts = self.for_update_ts.lock();
        *for_update_ts = for_update_ts.max(reached);
        Ok(())
    }

    /// Removes the locks of this call in the background: those that were requested, or `all`.
    fn roll_back(&self, io: &Io<'_>, turn: Turn, up_to: Timestamp, all: bool) {
        let items = self.sent_keys.take(|_| all);
        if items.is_empty() {
            return;
        }
        let copy = |item: usize| unattended::copy_key(&self.keys[item]);
        let keys = items.iter().copied().map(copy).collect();
        let (locks, call_options) = (self.locks.clone(), self.call_options.clone());
        let running = locks.cluster.background.enter();
        io.spawn("pessimistic_rollback", move |io| async move {
            let (_running, _turn) = (running, turn);
            locks.remove(&io, &call_options, keys, up_to).await;
        });
    }

    /// Removes the locks that late requests take, in the background.
    fn roll_back_late_requests(&self, io: &Io<'_>) {
        plant!(UndoBeforeResponse => drop(self.late.take()));
        let Some(late) = self.late.take() else {
            return;
        };
        self.locks.state.lock().after_commit.get_or_insert_default();
        let (locks, call_options) = (self.locks.clone(), self.call_options.clone());
        let running = locks.cluster.background.enter();
        io.spawn("pessimistic_rollback", move |io| async move {
            let _running = running;
            let codec = locks.cluster.regions.codec();
            let prefix = codec.prefix().map_or(0, |it| it.len());
            while let Some(keys) = late.next().await {
                let keys = keys.iter().map(|key| Key::from(key.slice(prefix..)));
                locks
                    .remove_unwanted(&io, &call_options, keys.collect())
                    .await;
            }
        });
    }

    /// Completes and records the results, once all keys are locked.
    async fn finish(&self, call: &mut Call<'_>) -> Result<()> {
        if self.options.shared {
            boxed(self.complete_shared(call)).await?;
        } else if self.options.only_if_exists && self.may_have_missed_commit.load(Ordering::Acquire)
        {
            boxed(self.check_skipped(call)).await?;
        }
        self.record()
    }

    /// Checks the keys that were skipped as absent. If a delayed request has locked one, TiKV reads
    /// it at the `for_update_ts` and reports no newer commit. For keys that are not skipped, the
    /// commit detects that.
    async fn check_skipped(&self, call: &mut Call<'_>) -> Result<()> {
        let Some((key, row)) = self.read_absent(call, ValueRequest::CommitTs).await?.pop() else {
            return Ok(());
        };
        // Raise `for_update_ts` to at least that of the delayed lock, so that this call's rollback
        // removes the lock.
        let now = self.locks.cluster.oracle.timestamp(call).await?;
        self.locks.raise_for_update_ts(now);
        Err(Error::WriteConflict(Box::new(WriteConflict {
            reason: ConflictReason::PessimisticRetry,
            conflict_commit_ts: row.commit_ts,
            ..WriteConflict::new(key, self.locks.start_ts, Timestamp::ZERO)
        })))
    }

    /// Corrects the results of shared locks: TiKV also reports "absent" for a key whose lock the
    /// transaction shares already, as after a lost response.
    async fn complete_shared(&self, call: &mut Call<'_>) -> Result<()> {
        // Nobody else can commit to the keys now.
        let rows = self.read_absent(call, ValueRequest::Value).await?;
        let mut found = self.found.lock();
        for (key, row) in rows {
            if let Ok(index) = self.keys.binary_search(&key) {
                let met = found[index].as_ref().map(|found| found.conflict_ts);
                found[index] = Some(LockedValue {
                    value: self.options.return_values.then_some(row.value),
                    exists: true,
                    conflict_ts: met.unwrap_or_default(),
                });
            }
        }
        Ok(())
    }

    /// Reads the newest version of the keys that TiKV reported as absent. Returns those that have a
    /// value.
    async fn read_absent(
        &self,
        call: &Call<'_>,
        wanted: ValueRequest,
    ) -> Result<Vec<(Key, snapshot::ReadValue)>> {
        let absent: Vec<Key> = {
            let found = self.found.lock();
            let is_absent =
                |found: &Option<LockedValue>| found.as_ref().is_none_or(|found| !found.exists);
            let keys = self.keys.iter().zip(found.iter());
            let absent = keys.filter(|(_, found)| is_absent(found));
            absent.map(|(key, _)| key.clone()).collect()
        };
        if absent.is_empty() {
            return Ok(Vec::new());
        }
        let (cluster, resolver) = (self.locks.cluster.clone(), self.locks.resolver.clone());
        let shared = ReadServices {
            cluster,
            resolver,
            safe_point: Arc::default(),
        };
        let newest = SnapshotReader::new(Arc::new(shared), Timestamp::MAX);
        // Only keys that this transaction has locked matter, so the read does not wait for the
        // locks of others.
        let mut call_options = CallOptions::clone(&self.call_options);
        call_options.set_isolation(Isolation::ReadCommitted);
        let mut call = Call::new(call.io(), &call_options, budget::PESSIMISTIC_LOCK_MS)
            .with_deadline(self.deadline);
        let rows = newest.batch_get(&mut call, &absent, wanted).await?;
        let rows = absent.into_iter().zip(rows);
        Ok(rows.filter_map(|(key, row)| Some((key, row?))).collect())
    }
}
