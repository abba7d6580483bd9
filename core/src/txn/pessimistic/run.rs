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
use crate::txn::snapshot::{ReadValue, SnapshotReader, ValueRequest};
use crate::txn::unattended;

impl LockCall {
    /// Locks the keys, and records the result in the lock table before it releases the permit.
    pub(super) async fn run(&self, io: &Io<'_>, permit: CallPermit) -> Result<()> {
        let locks = &self.locks;
        let wanted = &self.wanted;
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
                Either::Left((locked, _)) => locked,
                // It has no caller, or the transaction was rolled back.
                Either::Right(_) => Err(Error::TransactionEnded),
            }
        };

        self.roll_back_late_requests(io);
        let (error, may_be_applied) = match locked {
            Ok(Ok(())) => {
                locks.with(|table, buffer| table.on_locked(buffer, wanted, &self.progress.lock()));
                return Ok(());
            }
            Ok(Err(failed)) => (failed.error, failed.may_be_applied),
            Err(stopped) => (stopped, true),
        };

        let copy = |item: &usize| unattended::copy_key(&wanted.keys[*item]);
        let sent = self.sent_keys.take(|_| false).iter().map(copy).collect();
        let release =
            locks.with(|table, buffer| table.on_failed(buffer, wanted, sent, may_be_applied));
        locks.pass_late_rollbacks();
        locks.remove_later(io, &self.call_options, release);
        drop(permit);
        Err(error)
    }

    async fn lock_all(&self, io: &Io<'_>) -> Result<(), Failed> {
        let mut call = Call::new(io, &self.call_options, budget::PESSIMISTIC_LOCK_MS)
            .with_deadline(self.deadline)
            .with_late_requests(&self.late)
            .in_stage(TxnStage::Locking);
        let cluster = self.locks.cluster();
        let keys = &self.wanted.keys;
        presplit(cluster, &call, keys, key_of, |key| key.len()).await;

        // A late rollback would remove locks at or below its timestamp. In that case the requests
        // use a new timestamp, and a read finds the commits in between.
        let read_at = self.wanted.options.read_at();
        let unchecked = read_at.filter(|at| self.is_below_late_rollback(*at));
        self.progress.lock().read_at = if unchecked.is_some() { None } else { read_at };
        self.progress.lock().found = vec![None; keys.len()];
        let reached = self.reach_for_update_ts(&mut call).await;
        reached.map_err(Failed::unsent)?;

        let mut policy = FanOutPolicy::of_writes(&call.config().txn);
        // The other locks name the primary, so it has to be locked, and kept alive while they
        // wait.
        policy.first = self.wanted.is_first.then_some(0);
        let work = Locking { call: self, io };
        let all = (0..keys.len()).collect();
        fan_out(cluster, &mut call, &work, all, policy).await?;

        let finished = self.finish(&mut call, unchecked).await;
        finished.map_err(|error| Failed {
            error,
            may_be_applied: true,
        })
    }

    /// As [`lock_all`](Self::lock_all), for a call whose [conflicts](super::conflicts) are checked.
    async fn lock_all_and_check(&self, io: &Io<'_>) -> Result<(), Failed> {
        // The locks do not wait for this timestamp, so they need neither PD nor its round trip.
        let timestamp = boxed(async {
            let mut once = CallOptions::clone(&self.call_options);
            once.retries = false;
            let mut call = Call::new(io, &once, budget::TSO_MS).in_background();
            let began_at = self.locks.cluster().oracle.timestamp(&mut call).await;
            self.with_conflicts(|met| met.began_at = began_at.ok());
        });
        let locked = match select(timestamp, pin!(self.lock_all(io))).await {
            Either::Left(((), locking)) => locking.await,
            Either::Right((locked, _)) => locked,
        };
        let may_be_applied = match &locked {
            Ok(()) => true,
            // The awaited transaction may have inserted the key.
            Err(failed) if matches!(failed.error, Error::KeyExists { .. }) => failed.may_be_applied,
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
        plant!(UndoBeforeResponse => drop(self.late.take()));
        let Some(late) = self.late.take() else {
            return;
        };
        self.locks.after_commit.get_or_init(Default::default);
        let locks = self.locks.clone();
        let call_options = self.call_options.clone();
        let running = locks.cluster().background.enter();
        io.spawn("pessimistic_rollback", move |io| async move {
            let _running = running;
            let codec = locks.cluster().regions.codec();
            let prefix = codec.prefix().map_or(0, |it| it.len());
            while let Some(keys) = late.next().await {
                let keys = keys.iter().map(|key| Key::from(key.slice(prefix..)));
                locks.remove_late(&io, &call_options, keys.collect()).await;
            }
        });
    }

    /// Completes the results, once all keys are locked.
    async fn finish(&self, call: &mut Call<'_>, unchecked: Option<Timestamp>) -> Result<()> {
        let options = &self.wanted.options;
        if let Some(read_at) = unchecked {
            boxed(self.find_conflict(call, read_at)).await?;
        }
        if options.shared {
            boxed(self.complete_shared(call)).await?;
        } else if options.only_if_exists && self.progress.lock().may_have_missed_commit {
            boxed(self.check_skipped(call)).await?;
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
            if self.wanted.options.read_ts.is_none() || conflict.conflict_commit_ts <= at {
                conflict.start_ts = self.locks.start_ts;
                conflict.reason = ConflictReason::PessimisticRetry;
                return Err(Error::WriteConflict(conflict));
            }
            at = conflict.conflict_commit_ts;
            for found in self.progress.lock().found.iter_mut().flatten() {
                found.conflict_ts = found.conflict_ts.max(at);
            }
        }
    }

    /// Checks the keys that were skipped as absent. If a delayed request has locked one, TiKV reads
    /// it at the `for_update_ts` and reports no newer commit. For keys that are not skipped, the
    /// commit detects that.
    async fn check_skipped(&self, call: &mut Call<'_>) -> Result<()> {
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
            if let Some(found) = &mut self.progress.lock().found[index] {
                found.value = self.wanted.options.return_values.then_some(row.value);
                found.exists = true;
            }
        }
        Ok(())
    }

    /// Reads the newest version of the keys that TiKV reported as absent. Returns the indexes of
    /// those that have a value.
    async fn read_absent(
        &self,
        call: &Call<'_>,
        wanted: ValueRequest,
    ) -> Result<Vec<(usize, ReadValue)>> {
        let exists =
            |index: usize| matches!(&self.progress.lock().found[index], Some(it) if it.exists);
        let keys = self.wanted.keys.iter().cloned().enumerate();
        let (indexes, absent): (Vec<_>, Vec<_>) = keys.filter(|(index, _)| !exists(*index)).unzip();
        let rows = self.read(call, &absent, Timestamp::MAX, wanted).await?;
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
        wanted: ValueRequest,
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
        let mut call = Call::new(call.io(), &call_options, budget::PESSIMISTIC_LOCK_MS)
            .with_deadline(self.deadline);
        let reader = SnapshotReader::new(self.locks.services.clone(), version);
        reader.batch_get(&mut call, keys, wanted).await
    }
}
