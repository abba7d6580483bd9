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

impl FlushProgress {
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

    /// Returns the flushed write to a key, if it is known without a request after `generation`
    /// flushes have begun. `Some(None)`: there is none.
    pub(super) fn find(&self, key: &Key, generation: u64) -> Result<Option<Option<Bytes>>> {
        if let Some(flushing) = &self.flushing {
            let write = flushing.get(key)?;
            if write.is_some() || generation == 1 {
                return Ok(Some(write));
            }
        }
        if !self.range.as_ref().is_some_and(|range| range.contains(key)) {
            return Ok(Some(None));
        }
        let cached = self.cache.find(key, ValueRequest::Value);
        Ok(cached.map(|write| write.map(|write| write.value)))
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

    /// Returns the key that the locks of these mutations name. The first locked key is the primary.
    pub(super) fn choose_primary(&mut self, mutations: &Mutations) -> Key {
        let first = &mutations.items()[mutations.primary()];
        // A key that is only checked for absence is not locked, and cannot be the primary.
        if self.primary.is_none() && !mutations.to_commit().is_empty() {
            self.primary.insert(first.clone()).value = Bytes::new();
        }
        self.primary.as_ref().unwrap_or(first).key.clone().into()
    }

    /// Whether the commit must wait for a running flush.
    pub(super) fn blocks_commit(&self) -> bool {
        plant!(CommitBeforeFlush => false);
        self.flushing.is_some()
    }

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
