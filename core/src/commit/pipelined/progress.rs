//! The state that a pipelined transaction shares with its running flush.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{AbortHandle, Abortable};
use tikv_proto::kvrpcpb;

use super::plan::FlushTime;
use crate::base::{Error, Key, KeyRange, Mutex, Result, Timestamp};
use crate::commit::Mutations;
use crate::plant;
use crate::txn::buffer::MemBuffer;
use crate::txn::lock::heartbeat::{Heartbeats, lost_locks};
use crate::txn::snapshot::{ReadValue, ValueCache, ValueRequest};

/// The number of keys, and the bytes of keys and values, in several buffers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteTotals {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
}

impl WriteTotals {
    pub(crate) fn plus(self, buffer: &MemBuffer) -> Self {
        WriteTotals {
            keys: self.keys + buffer.len() as u64,
            bytes: self.bytes + buffer.size() as u64,
        }
    }
}

/// The progress of a transaction's flushes.
#[derive(Default)]
pub(crate) struct FlushProgress {
    /// The writes that are being flushed.
    pub(super) flushing: Option<Arc<MemBuffer>>,
    /// The first key that was locked, with its operation. All locks name it.
    pub(super) primary: Option<kvrpcpb::Mutation>,
    /// A range that contains all keys that were sent.
    pub(super) range: Option<KeyRange>,
    /// The totals of all flushes begun.
    pub(super) flushed: WriteTotals,
    /// The flushed writes that batch gets have read since the last flush began.
    pub(super) cache: ValueCache,
    pub(super) heartbeats: Option<Heartbeats>,
    pub(super) time: FlushTime,
    /// The total time that calls have waited for flushes.
    pub(super) waited: Duration,
    /// The handles that abort the waits of the running flush.
    pub(super) waits: Vec<AbortHandle>,
    /// The error that prevents the commit.
    pub(super) failure: Option<Error>,
    /// Whether a commit or a rollback has taken over.
    pub(super) has_ended: bool,
}

/// The decisions that a flush takes before its first request.
pub(super) struct FlushPlan {
    /// Whether no earlier flush has chosen the primary.
    pub(super) is_first: bool,
    /// The key that the locks of the flush name.
    pub(super) primary: Key,
    /// The wait that the write throttle requires.
    pub(super) delay: Duration,
}

/// The result of looking for flushed writes in memory.
pub(super) struct LocalRead {
    /// The write to each key: empty for a deletion, `None` if there is none or it is unknown.
    pub(super) writes: Vec<Option<Bytes>>,
    /// The keys whose writes must be read from TiKV.
    pub(super) unknown_keys: Vec<Key>,
    /// The number of flushes that had begun.
    pub(super) generation: u64,
}

/// The result of looking for the flushed write to one key in memory.
enum FlushedWrite {
    /// This value was flushed. It is empty for a deletion.
    Value(Bytes),
    /// No write was flushed.
    Absent,
    /// A request is needed to find out.
    Unknown,
}

impl FlushProgress {
    /// Fails if a flush has failed, or the heartbeats have lost the primary lock.
    pub(super) fn check(&self) -> Result<()> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        match &self.heartbeats {
            Some(heartbeats) if heartbeats.are_lost() => Err(lost_locks()),
            _ => Ok(()),
        }
    }

    /// As [`check`](Self::check), for calls that write or commit.
    pub(super) fn check_open(&self) -> Result<()> {
        self.check()?;
        if self.has_ended {
            Err(Error::TransactionEnded)
        } else {
            Ok(())
        }
    }

    /// Looks for the flushed writes to `keys` in memory, after `generation` flushes have begun.
    pub(super) fn find_all(&self, keys: &[Key], generation: u64) -> Result<LocalRead> {
        let mut writes = Vec::with_capacity(keys.len());
        let mut unknown_keys = Vec::new();
        for key in keys {
            match self.find(key, generation)? {
                FlushedWrite::Value(value) => writes.push(Some(value)),
                FlushedWrite::Absent => writes.push(None),
                FlushedWrite::Unknown => {
                    unknown_keys.push(key.clone());
                    writes.push(None);
                }
            }
        }
        Ok(LocalRead {
            writes,
            unknown_keys,
            generation,
        })
    }

    fn find(&self, key: &Key, generation: u64) -> Result<FlushedWrite> {
        if let Some(flushing) = &self.flushing {
            match flushing.get(key)? {
                Some(value) => return Ok(FlushedWrite::Value(value)),
                // There is no earlier flush that could have written the key.
                None if generation == 1 => return Ok(FlushedWrite::Absent),
                None => {}
            }
        }
        if !self.range.as_ref().is_some_and(|range| range.contains(key)) {
            return Ok(FlushedWrite::Absent);
        }
        Ok(match self.cache.find(key, ValueRequest::Value) {
            Some(Some(cached)) => FlushedWrite::Value(cached.value),
            Some(None) => FlushedWrite::Absent,
            None => FlushedWrite::Unknown,
        })
    }

    pub(super) fn fill_cache(&mut self, keys: &[Key], writes: &[Option<Bytes>]) {
        let commit_ts = Timestamp::ZERO;
        for (key, write) in keys.iter().zip(writes) {
            let write = write.clone().map(|value| ReadValue { value, commit_ts });
            self.cache.insert(key, write.as_ref());
        }
    }

    /// Marks the transaction as failed, so that it cannot be committed.
    pub(super) fn fail(&mut self, error: Error) {
        self.failure.get_or_insert(error);
        self.stop();
    }

    /// Stops the heartbeats and the waits of the running flush.
    pub(super) fn stop(&mut self) {
        self.heartbeats = None;
        self.waits.drain(..).for_each(|wait| wait.abort());
    }

    /// Plans the flush of `mutations`, and records their primary if the transaction has none yet.
    pub(super) fn plan_flush(&mut self, mutations: &Mutations, write_throttle: f64) -> FlushPlan {
        // This must be read before `choose_primary`, which sets the primary.
        let is_first = self.primary.is_none();
        let delay = self.time.delay(write_throttle);
        let primary = self.choose_primary(mutations);
        FlushPlan {
            is_first,
            primary,
            delay,
        }
    }

    /// Returns the key that the locks of these mutations name. The first locked key is the primary.
    fn choose_primary(&mut self, mutations: &Mutations) -> Key {
        let first = &mutations.items()[mutations.primary()];
        // A key that is only checked for absence is not locked, and cannot be the primary.
        if self.primary.is_none() && !mutations.to_commit().is_empty() {
            self.primary = Some(kvrpcpb::Mutation {
                value: Bytes::new(),
                ..first.clone()
            });
        }
        self.primary.as_ref().unwrap_or(first).key.clone().into()
    }

    /// Whether the commit must wait for a running flush.
    pub(super) fn blocks_commit(&self) -> bool {
        plant!(CommitBeforeFlush => false);
        self.flushing.is_some()
    }

    /// Extends [`range`](Self::range) so that it contains the keys `first` and `last`.
    pub(super) fn extend_range(&mut self, first: &[u8], last: &[u8]) {
        let mut start = Key::from(first.to_vec());
        let mut end = Key::from(last.to_vec()).next();
        if let Some(range) = &self.range {
            start = start.min(range.start().clone());
            end = range.end().map_or(&end, |old| old.max(&end)).clone();
        }
        self.range = Some(KeyRange::new(start, Some(end)));
    }
}

/// Runs a wait of a flush, unless the transaction fails or is rolled back meanwhile.
pub(super) async fn unless_rolled_back<F: Future>(
    progress: &Mutex<FlushProgress>,
    wait: F,
) -> Result<F::Output> {
    let (handle, registration) = AbortHandle::new_pair();
    {
        let mut progress = progress.lock();
        if progress.has_ended || progress.failure.is_some() {
            return Err(Error::TransactionEnded);
        }
        progress.waits.push(handle);
    }
    let waited = Abortable::new(wait, registration).await;
    waited.map_err(|_| Error::TransactionEnded)
}
