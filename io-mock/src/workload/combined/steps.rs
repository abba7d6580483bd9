//! The steps of a transaction that read, write and lock single keys, and how steps are combined.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use tikv_core::{Error, Isolation, Key, LockedKeys, Mode, ReplicaRead, Snapshot, Value};

use super::caller::{Interrupted, StepResult, Txn};
use super::lock;
use super::mix::{self, Step};
use super::model::{Read, Seen, Version};
use crate::workload::calls::{call, set, start};

/// The longest wait of a read if nothing goes wrong. A commit that waits for another lock blocks
/// readers for some seconds, and the reader's backoff adds up to three.
pub(super) const READ_WAIT: Duration = Duration::from_secs(10);
/// Long enough that a read which waits for the pause exceeds [`READ_WAIT`].
const LONG_PAUSE: Duration = Duration::from_secs(24);
const REPLICAS: [ReplicaRead; 4] = [
    ReplicaRead::Follower,
    ReplicaRead::Mixed,
    ReplicaRead::Learner,
    ReplicaRead::PreferLeader,
];

/// The read options of a transaction's snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reads {
    Exact,
    Stale,
    PastLocks,
}

impl Txn {
    /// Makes one of the allowed steps.
    pub(super) fn step(&self, is_allowed: impl Fn(Step) -> bool) -> BoxFuture<'_, StepResult> {
        let mode = self.inner.mode();
        match self.caller.draw(|rng, mix| mix.step(rng, mode, is_allowed)) {
            Step::Read => Box::pin(self.read(self.keys())),
            Step::SnapshotRead => Box::pin(self.read_snapshot(self.snapshot())),
            Step::ReadForUpdate => Box::pin(self.read_for_update(self.keys())),
            Step::Lock => Box::pin(self.lock()),
            Step::Write => Box::pin(self.write(self.keys())),
            Step::Insert => Box::pin(self.insert()),
            Step::Savepoint => Box::pin(async {
                let savepoint = (self.inner.savepoint(), self.model().mark());
                lock(&self.savepoints).push(savepoint);
                self.write(self.keys()).await
            }),
            Step::Undo => Box::pin(async {
                self.undo();
                Ok(())
            }),
            Step::Flush => {
                let txn = &self.inner;
                Box::pin(call!(self, txn.flush()))
            }
            Step::Pause => Box::pin(self.pause()),
            Step::Scan => Box::pin(self.scan()),
            Step::ScanForUpdate => Box::pin(self.scan_for_update()),
            Step::Statement => Box::pin(self.statement()),
            Step::Concurrent => Box::pin(self.concurrent()),
        }
    }

    async fn concurrent(&self) -> StepResult {
        self.may_queue.store(true, Ordering::Relaxed);
        // A statement would take the locks of the other steps for its own, and release them.
        let is_allowed = |step| !matches!(step, Step::Statement | Step::Concurrent);
        let steps = (0..2 + self.caller.below(2)).map(|_| self.step(is_allowed));
        let steps: Vec<_> = steps.collect();
        let ended: StepResult = join_all(steps).await.into_iter().collect();
        // The other steps may have locked keys after the insert.
        ended.map_err(|interrupted| match interrupted {
            Interrupted::Exists(error, _) => Interrupted::Failed(error),
            other => other,
        })
    }

    pub(super) async fn pause(&self) -> StepResult {
        let run = &self.caller.run;
        // A long wait for a lock shows a bug only while there are no faults.
        if self.is_pessimistic() && run.disturbances.is_calm() && self.caller.one_in(10) {
            let time = |rng: &mut _, _: &_| mix::time(rng, LONG_PAUSE / 16, LONG_PAUSE);
            run.sim.sleep(self.caller.draw(time)).await;
        }
        let locked = self.model().locks.first().map(|(key, _)| key.clone());
        if let Some(key) = locked.filter(|_| self.is_pessimistic() && self.caller.one_in(2)) {
            run.disturbances.restart_leader(&run.sim, &key);
            // Other transactions need time to write the key.
            run.sim.sleep(run.mix.latency.typical * 20).await;
        }
        self.caller.pause().await;
        Ok(())
    }

    pub(super) async fn read(&self, keys: Vec<Key>) -> StepResult {
        let (txn, since) = (&self.inner, self.model().mark());
        let read = async {
            Ok(match &keys[..] {
                [key] if self.caller.one_in(4) => {
                    let exists = call!(self, txn.key_exists(key)).await?;
                    ("key_exists", vec![Seen::Exists(exists)])
                }
                [key] => {
                    let value = call!(self, txn.get(key)).await?;
                    ("get", vec![Seen::value(value)])
                }
                _ => {
                    let values = call!(self, txn.batch_get(&keys)).await?;
                    ("batch_get", values.into_iter().map(Seen::value).collect())
                }
            })
        };
        // A pipelined transaction may wait for its own flush.
        let wait = (txn.mode() != Mode::Pipelined).then_some(READ_WAIT);
        let (name, seen) = self.waits_at_most("get", wait, read).await?;
        for (key, seen) in self.each(name, &keys, seen) {
            self.saw(since, name, key, seen, self.at_start());
        }
        Ok(())
    }

    /// Pairs keys with their results.
    fn each<'a, T>(
        &self,
        name: &str,
        keys: &'a [Key],
        results: Vec<T>,
    ) -> impl Iterator<Item = (&'a Key, T)> + use<'a, T> {
        if keys.len() != results.len() {
            let what = format!("`{name}` has {} results for {keys:?}", results.len());
            self.report("inconsistent snapshot", what);
        }
        keys.iter().zip(results)
    }

    /// The snapshot of the transaction, with options at random.
    pub(super) fn snapshot(&self) -> (Snapshot, Reads) {
        let snapshot = self.inner.snapshot();
        match self.caller.below(8) {
            0 => (snapshot, Reads::Exact),
            1 => {
                let snapshot = snapshot.with_isolation(Isolation::ReadCommitted);
                (snapshot, Reads::PastLocks)
            }
            2 | 3 => {
                let replicas = REPLICAS[self.caller.below(4) as usize];
                (snapshot.with_replica_read(replicas), Reads::Exact)
            }
            kind => {
                // Otherwise only leaders can serve so new a timestamp.
                if kind == 4 {
                    self.caller.run.sim.with_cluster(|cluster, now_ms| {
                        let regions: Vec<_> = cluster.regions().ids().collect();
                        for region in regions {
                            cluster.advance_safe_ts(now_ms, region);
                        }
                    });
                }
                (snapshot.with_stale_read(true), Reads::Stale)
            }
        }
    }

    /// The version that a read of the snapshot has returned just now.
    pub(super) fn version_of(&self, reads: Reads) -> Version {
        let start_ts = self.inner.start_timestamp().as_u64();
        match reads {
            Reads::PastLocks => Version::Older,
            // It can miss an async commit: see `docs/src/locking.md`. The other
            // reads of the transaction have no such excuse.
            Reads::Stale if self.caller.run.sim.was_read_stale_on_leader(start_ts) => {
                Version::Older
            }
            Reads::Exact | Reads::Stale => self.at_start(),
        }
    }

    pub(super) async fn read_snapshot(&self, (snapshot, reads): (Snapshot, Reads)) -> StepResult {
        const NAME: &str = "snapshot().get";
        let keys = self.keys();
        self.log(|| format!("reads its snapshot: {reads:?}"));
        let read = async {
            match &keys[..] {
                [key] => Ok(vec![call!(self, snapshot.get(key)).await?]),
                _ => call!(self, snapshot.batch_get(&keys)).await,
            }
        };
        let values = self.waits_at_most(NAME, Some(READ_WAIT), read).await?;
        for (key, value) in self.each(NAME, &keys, values) {
            let version = self.version_of(reads);
            self.saw_stored(Read::new(NAME, key, Seen::value(value), version));
        }
        // The snapshot shares a cache with its transaction.
        match self.caller.one_in(3) {
            true => Ok(()),
            false => self.read(keys).await,
        }
    }

    pub(super) async fn read_for_update(&self, keys: Vec<Key>) -> StepResult {
        const NAME: &str = "get_for_update";
        let (txn, since) = (&self.inner, self.model().mark());
        let values = match &keys[..] {
            [key] => vec![call!(self, txn.get_for_update(key)).await?],
            _ => call!(self, txn.batch_get_for_update(&keys)).await?,
        };
        for (key, value) in self.each(NAME, &keys, values) {
            self.saw(since, NAME, key, Seen::value(value), self.for_update());
            self.locked(key);
        }
        Ok(())
    }

    async fn lock(&self) -> StepResult {
        let keys = self.keys();
        if !self.is_pessimistic() {
            let txn = &self.inner;
            call!(self, txn.lock_keys(&keys)).await?;
            keys.iter().for_each(|key| self.locked(key));
            return Ok(());
        }
        for read in self.lock_keys(&keys, false).await?.1 {
            if read.version == Version::Locked {
                self.locked(&read.key);
            }
            self.saw_stored(read);
        }
        Ok(())
    }

    /// Locks keys of a pessimistic transaction with options at random. Returns what the call
    /// reports of each key.
    pub(super) async fn lock_keys(
        &self,
        keys: &[Key],
        is_in_statement: bool,
    ) -> StepResult<(LockedKeys, Vec<Read>)> {
        const NAME: &str = "lock_keys";
        let wait = self.caller.draw(|rng, mix| mix.lock_timeout(rng));
        let (txn, sim) = (&self.inner, &self.caller.run.sim);
        let call = start!(sim, txn.lock_keys(keys));
        let mut call = match wait.is_zero() {
            true => set!(sim, call.no_wait()),
            false => set!(sim, call.lock_timeout(wait)),
        };
        let only_if_exists = keys.len() == 1 && (self.caller.one_in(5) || self.caller.is_extra());
        let has_values = only_if_exists || self.caller.one_in(2);
        if only_if_exists {
            call = set!(sim, call.only_if_exists());
        } else if has_values {
            call = call.return_values();
        }
        if !is_in_statement && self.caller.one_in(5) {
            call = call.for_update_ts(self.inner.for_update_timestamp());
        } else if !is_in_statement && self.caller.is_extra() {
            // It is below the timestamp of each earlier lock call.
            call = call.for_update_ts(self.inner.start_timestamp());
        }
        self.log(|| format!("{call:?}"));
        let call = call!(self, call.into_future());
        let locked = self.waits_at_most(NAME, self.lock_wait(wait), call).await?;
        let read = |key: &Key| {
            let Some(found) = locked.get(key) else {
                self.report("inconsistent snapshot", format!("`{NAME}` omits {key:?}"));
                return None;
            };
            let seen = match has_values {
                true => Seen::value(found.value.clone()),
                false => Seen::Exists(found.exists),
            };
            let version = match only_if_exists && !found.exists {
                true => Version::Newer,
                false => Version::Locked,
            };
            Some(Read::new(NAME, key, seen, version))
        };
        let reads = keys.iter().filter_map(read).collect();
        Ok((locked, reads))
    }

    /// A value that the transaction can write.
    pub(super) fn value(&self) -> Value {
        loop {
            let value = self.caller.draw(|rng, _| mix::value(rng));
            if !value.is_empty() || self.inner.mode() != Mode::Pipelined {
                return value;
            }
        }
    }

    pub(super) async fn write(&self, keys: Vec<Key>) -> StepResult {
        let txn = &self.inner;
        let value = (!self.caller.one_in(5)).then(|| self.value());
        // A write that fails or is dropped has written nothing.
        match (&keys[..], value.clone()) {
            ([key], Some(value)) => call!(self, txn.put(key, value)).await?,
            ([key], None) => call!(self, txn.delete(key)).await?,
            (_, Some(value)) => {
                let pairs = keys.iter().map(|key| (key.clone(), value.clone()));
                let pairs: Vec<_> = pairs.collect();
                call!(self, txn.batch_put(pairs)).await?;
            }
            (_, None) => call!(self, txn.batch_delete(&keys)).await?,
        }
        self.log(|| format!("has written {value:?} to {keys:?}"));
        if let (Some(key), Some(value)) = (keys.first(), &value)
            && value.len() % 2 == 0
            && txn.mode() != Mode::Pipelined
        {
            self.overwrite_often(key, value)
                .map_err(Interrupted::Failed)?;
        }
        if self.is_pessimistic() {
            keys.iter().for_each(|key| self.locked(key));
        }
        let values = keys.into_iter().map(|key| (key, value.clone()));
        self.model().write(values);
        Ok(())
    }

    /// Overwrites a key until the buffer frees replaced values, and then restores its value.
    fn overwrite_often(&self, key: &Key, value: &Value) -> Result<(), Error> {
        static FILLER: [u8; 100_000] = [0; 100_000];
        let mut buffer = self.inner.buffer();
        for skipped in 0..6 {
            // The value may exceed a limit. The last write replaces it in any case.
            let _ = buffer.put_shared(key, &FILLER[skipped..].into(), &[]);
        }
        buffer.put(key, value)
    }

    async fn insert(&self) -> StepResult {
        const NAME: &str = "insert";
        let (key, value, since) = (self.key(), self.value(), self.model().mark());
        self.log(|| format!("inserts {value:?} at {key:?}"));
        let txn = &self.inner;
        let inserted = call!(self, txn.insert(&key, value.clone())).await;
        match (inserted, self.inner.mode()) {
            (Ok(()), Mode::Pessimistic) => {
                self.saw(since, NAME, &key, Seen::Exists(false), Version::Locked);
                self.locked(&key);
                self.model().write([(key, Some(value))]);
            }
            (Ok(()), _) => self.model().insert_unlocked(key, value),
            (Err(Interrupted::Failed(error @ Error::KeyExists { .. })), Mode::Pessimistic) => {
                self.saw(since, NAME, &key, Seen::Exists(true), Version::Newer);
                let read = Read::new(NAME, &key, Seen::Exists(true), Version::Newer);
                return Err(match self.model().is_unwritten(since, &key) {
                    true => Interrupted::Exists(error, Box::new(read)),
                    false => Interrupted::Failed(error),
                });
            }
            (Err(Interrupted::Failed(error @ Error::KeyExists { .. })), Mode::Optimistic) => {
                self.saw(since, NAME, &key, Seen::Exists(true), self.at_start());
                return Err(Interrupted::Failed(error));
            }
            // A pipelined transaction may report the error of an earlier insert.
            (Err(interrupted), _) => return Err(interrupted),
        }
        Ok(())
    }

    /// Goes back to one of the savepoints.
    pub(super) fn undo(&self) {
        let mut savepoints = lock(&self.savepoints);
        let index = self.caller.below(savepoints.len() as u64) as usize;
        let (savepoint, mark) = savepoints[index];
        let undone = self.inner.rollback_to(savepoint);
        self.log(|| format!("rollback_to {mark:?}: {undone:?}"));
        match undone {
            Ok(()) => {
                savepoints.truncate(index + 1);
                self.model().undo(mark);
            }
            // It has flushed since.
            Err(_) if self.inner.mode() == Mode::Pipelined => {}
            failed => _ = self.expect("rollback_to", failed),
        }
    }
}
