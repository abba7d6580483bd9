//! The task of a lock call: locks all keys, and rolls them back after a failure.
//!
//! It runs in the background, so that each request has ended before its locks are removed. If the
//! caller is cancelled, the task ends as soon as TiKV responds, and the keys locked by then stay
//! locked until the transaction ends. A request that times out is rolled back at once, and again
//! when its response arrives.

use std::pin::pin;

use futures_util::future::{Either, select};

use super::batch::{LockCall, Locking};
use super::call_order::CallPermit;
use crate::backoff::budget;
use crate::base::{ConflictReason, Error, Key, Result, Timestamp, WriteConflict, boxed};
use crate::call::{Call, CallOptions, TxnStage};
use crate::dispatch::{Failed, FanOutPolicy, fan_out, key_of, presplit};
use crate::driver::Io;
use crate::plant;
use crate::replica::Isolation;
use crate::txn::buffer::MemBuffer;
use crate::txn::snapshot::{ReadValue, SnapshotReader, ValueRequest};
use crate::txn::unattended;

impl LockCall {
    /// Locks the keys, and records the result in the lock table before it releases the permit.
    pub(super) async fn run(&self, io: &Io<'_>, permit: CallPermit) -> Result<()> {
        let locks = &self.locks;
        locks.removals.tasks.add(io);
        let locked = {
            let abandoned = self.abandoned.wait();
            let work = pin!(match self.conflicts {
                None => Either::Left(self.lock_all(io)),
                Some(_) => Either::Right(boxed(self.lock_all_and_check(io))),
            });
            let work = pin!(unattended::limit_after(
                io,
                locks.cluster(),
                abandoned,
                work
            ));
            match select(work, pin!(self.stopped.wait())).await {
                Either::Left((Ok(result), _)) => result,
                // The call was abandoned, and has then made no progress for too long.
                Either::Left((Err(error), _)) => Err(possibly_applied(error)),
                // A later call has stopped this one. It has no caller, or the transaction was
                // rolled back.
                Either::Right(_) => Err(possibly_applied(Error::TransactionEnded)),
            }
        };

        self.roll_back_late_requests(io);
        let Err(failed) = locked.and_then(|()| self.record_locks()) else {
            return Ok(());
        };
        self.roll_back_sent_keys(io, failed.may_be_applied);
        // A removal only begins with a permit, so the permit is released after the call above.
        drop(permit);
        Err(failed.error)
    }

    /// Records the locks of a call whose requests have all succeeded, unless a commit token has
    /// ruled them out.
    fn record_locks(&self) -> Result<(), Failed> {
        self.locks.with(|table, buffer| {
            if table.refuses_locks {
                return Err(possibly_applied(MemBuffer::frozen()));
            }
            table.on_locked(buffer, &self.wanted, &self.progress.lock());
            Ok(())
        })
    }

    /// Records the failure of the call, and starts to remove the locks that it may have taken.
    fn roll_back_sent_keys(&self, io: &Io<'_>, may_be_applied: bool) {
        let locks = &self.locks;
        let wanted = &self.wanted;
        let sent_items = self.sent_keys.take(|_| false);
        let copy_key = |item: usize| unattended::copy_key(&wanted.keys[item]);
        let sent = sent_items.into_iter().map(copy_key).collect();
        let release =
            locks.with(|table, buffer| table.on_failed(buffer, wanted, sent, may_be_applied));
        locks.pass_late_rollbacks();
        locks.remove_later(io, &self.call_options, release);
    }

    async fn lock_all(&self, io: &Io<'_>) -> Result<(), Failed> {
        let mut call = Call::new(io, &self.call_options, budget::PESSIMISTIC_LOCK_MS)
            .with_deadline(self.deadline)
            .with_late_requests(&self.late_requests)
            .in_stage(TxnStage::Locking);
        let cluster = self.locks.cluster();
        let keys = &self.wanted.keys;
        presplit(cluster, &call, keys, key_of, |key| key.len()).await;

        // A late rollback would remove locks at or below its timestamp. In that case the requests
        // use a new timestamp, and a read finds the commits in between.
        let read_at = self.wanted.options.read_at();
        let unchecked_read_at = read_at.filter(|at| self.is_below_late_rollback(*at));
        self.progress.lock().read_at = if unchecked_read_at.is_some() {
            None
        } else {
            read_at
        };
        self.progress.lock().locked_values = vec![None; keys.len()];
        let reached = self.reach_for_update_ts(&mut call).await;
        reached.map_err(Failed::unsent)?;

        let mut policy = FanOutPolicy::of_writes(&call.config().txn, self.wanted.primary.len());
        // The other locks name the primary, so it has to be locked, and kept alive while they
        // wait.
        policy.first = self.wanted.is_first.then_some(0);
        let work = Locking {
            lock_call: self,
            io,
        };
        let items = (0..keys.len()).collect();
        fan_out(cluster, &mut call, &work, items, policy).await?;

        let finished = self.finish(&mut call, unchecked_read_at).await;
        finished.map_err(possibly_applied)
    }

    /// As [`lock_all`](Self::lock_all), for a call whose [conflicts](super::conflicts) are checked.
    async fn lock_all_and_check(&self, io: &Io<'_>) -> Result<(), Failed> {
        // The locks do not wait for this timestamp, so they need neither PD nor its round trip.
        let fetch_began_at = boxed(async {
            let mut without_retries = CallOptions::clone(&self.call_options);
            without_retries.retries = false;
            let mut call = Call::new(io, &without_retries, budget::TSO_MS).in_background();
            let began_at = self.locks.cluster().oracle.timestamp(&mut call).await;
            self.with_conflicts(|met| met.began_at = began_at.ok());
        });
        let locked = match select(fetch_began_at, pin!(self.lock_all(io))).await {
            Either::Left(((), locking)) => locking.await,
            Either::Right((locked, _)) => locked,
        };
        let may_be_applied = match &locked {
            Ok(()) => true,
            // The awaited transaction may have inserted the key.
            Err(failed) if matches!(failed.error, Error::KeyExists { .. }) => failed.may_be_applied,
            // No error reaches a caller that has left, so the next call must learn of a conflict.
            Err(failed) if self.abandoned.is_set() => {
                if let Error::Locked(lock) = &failed.error {
                    self.with_conflicts(|met| met.on_wait_ended(lock));
                }
                failed.may_be_applied
            }
            Err(_) => return locked,
        };
        self.check_conflicts().await.map_err(|error| Failed {
            error,
            may_be_applied,
        })?;
        locked
    }

    fn is_below_late_rollback(&self, at: Timestamp) -> bool {
        plant!(LockBelowLateRollback => false);
        at <= self.locks.table().late_rollback_ts()
    }

    /// Removes the locks that late requests take, in the background.
    fn roll_back_late_requests(&self, io: &Io<'_>) {
        plant!(UndoBeforeResponse => drop(self.late_requests.take()));
        let Some(late_requests) = self.late_requests.take() else {
            return;
        };
        // A commit joins this queue only if the queue exists. So it is created now, while this
        // call's permit keeps the commit from beginning.
        self.locks.after_commit.get_or_init(Default::default);
        let locks = self.locks.clone();
        let call_options = self.call_options.clone();
        let running = locks.cluster().background.enter();
        io.spawn("pessimistic_rollback", move |io| async move {
            let _running = running;
            let codec = locks.cluster().regions.codec();
            let prefix_len = codec.prefix().map_or(0, |prefix| prefix.len());
            while let Some(prefixed_keys) = late_requests.next().await {
                let keys = prefixed_keys
                    .iter()
                    .map(|key| Key::from(key.slice(prefix_len..)));
                locks.remove_late(&io, &call_options, keys.collect()).await;
            }
        });
    }

    /// Completes the results, once all keys are locked. `unchecked_read_at` is the caller's read
    /// timestamp, if the requests could not use it to find conflicts.
    async fn finish(
        &self,
        call: &mut Call<'_>,
        unchecked_read_at: Option<Timestamp>,
    ) -> Result<()> {
        let options = &self.wanted.options;
        if let Some(read_at) = unchecked_read_at {
            boxed(self.find_conflict(call, read_at)).await?;
        }
        if options.shared {
            boxed(self.complete_shared(call)).await?;
        } else if options.only_if_exists && self.progress.lock().may_have_missed_commit {
            boxed(self.fail_if_skipped_key_exists(call)).await?;
        }
        Ok(())
    }

    /// Finds the newest commit of the keys after `at`, as lock requests at that timestamp would.
    async fn find_conflict(&self, call: &Call<'_>, mut at: Timestamp) -> Result<()> {
        loop {
            let read = self.read(call, &self.wanted.keys, at, ValueRequest::Value);
            let mut conflict = match read.await {
                Err(Error::WriteConflict(conflict)) => conflict,
                other => return other.map(drop),
            };
            // Only a statement continues after a conflict: its results report the newest commit.
            if self.wanted.options.read_ts.is_none() || conflict.conflict_commit_ts <= at {
                conflict.start_ts = self.locks.start_ts;
                conflict.reason = ConflictReason::PessimisticRetry;
                return Err(Error::WriteConflict(conflict));
            }
            at = conflict.conflict_commit_ts;
            for locked in self.progress.lock().locked_values.iter_mut().flatten() {
                locked.conflict_ts = locked.conflict_ts.max(at);
            }
        }
    }

    /// Reads the keys that were skipped as absent. If one of them has a value, raises the
    /// `for_update_ts` and fails with a write conflict.
    ///
    /// If a delayed request has locked a key, TiKV reads the key at the `for_update_ts` and reports
    /// no newer commit. For keys that are not skipped, the commit detects such a lock.
    async fn fail_if_skipped_key_exists(&self, call: &mut Call<'_>) -> Result<()> {
        let mut rows = match self.read_absent(call, ValueRequest::CommitTs).await {
            // Only the error's details need the commit timestamp.
            Err(Error::Unsupported(_)) => self.read_absent(call, ValueRequest::Value).await?,
            rows => rows?,
        };
        let Some((index, row)) = rows.pop() else {
            return Ok(());
        };
        // The `for_update_ts` must reach that of the delayed lock, so that the rollback removes it.
        self.locks.raise_to_now(call).await?;
        let key = self.wanted.keys[index].clone();
        Err(Error::WriteConflict(Box::new(WriteConflict {
            reason: ConflictReason::PessimisticRetry,
            conflict_commit_ts: row.commit_ts,
            ..WriteConflict::new(key, self.locks.start_ts, Timestamp::ZERO)
        })))
    }

    /// Corrects the results of shared locks: TiKV also reports "absent" for a key whose lock the
    /// transaction shares already, as after a lost response.
    async fn complete_shared(&self, call: &Call<'_>) -> Result<()> {
        // Nobody else can commit to the keys now.
        for (index, row) in self.read_absent(call, ValueRequest::Value).await? {
            if let Some(locked) = &mut self.progress.lock().locked_values[index] {
                locked.value = self.wanted.options.return_values.then_some(row.value);
                locked.exists = true;
            }
        }
        Ok(())
    }

    /// Reads the newest version of the keys that TiKV reported as absent. Returns the indexes of
    /// those that have a value.
    async fn read_absent(
        &self,
        call: &Call<'_>,
        request: ValueRequest,
    ) -> Result<Vec<(usize, ReadValue)>> {
        let exists = |index: usize| {
            let progress = self.progress.lock();
            matches!(&progress.locked_values[index], Some(value) if value.exists)
        };
        let keys = self.wanted.keys.iter().cloned().enumerate();
        let (indexes, absent): (Vec<_>, Vec<_>) = keys.filter(|(index, _)| !exists(*index)).unzip();
        let rows = self.read(call, &absent, Timestamp::MAX, request).await?;
        let present = |(index, row): (usize, Option<_>)| Some((index, row?));
        Ok(indexes.into_iter().zip(rows).filter_map(present).collect())
    }

    /// Reads keys without waiting for the locks of others, since only keys that this transaction
    /// has locked matter. Fails with a write conflict if one is newer than `version`.
    async fn read(
        &self,
        call: &Call<'_>,
        keys: &[Key],
        version: Timestamp,
        request: ValueRequest,
    ) -> Result<Vec<Option<ReadValue>>> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let isolation = match version {
            Timestamp::MAX => Isolation::ReadCommitted,
            _ => Isolation::ReadCommittedCheck,
        };
        let mut call_options = CallOptions::clone(&self.call_options);
        call_options.set_reads(|reads| reads.isolation = isolation);
        let mut read_call = Call::new(call.io(), &call_options, budget::PESSIMISTIC_LOCK_MS)
            .with_deadline(self.deadline);
        let reader = SnapshotReader::new(self.locks.services.clone(), version);
        reader.batch_get(&mut read_call, keys, request).await
    }
}

/// A failure after which the call's requests may have locked keys.
fn possibly_applied(error: Error) -> Failed {
    Failed {
        error,
        may_be_applied: true,
    }
}
