//! The steps that the reads of a transaction share: its own writes first, then the stored data.

use std::sync::Arc;

use bytes::Bytes;

use super::Transaction;
use super::options::Mode;
use super::read_options::ReadPurpose;
use crate::api::read::point::{batch_get, get};
use crate::api::read::scan::{Scan, ScanSource};
use crate::base::{Key, KeyRange, Result, Timestamp};
use crate::call::CallOptions;
use crate::commit::pipelined::FlushedRead;
use crate::driver::Io;
use crate::txn::buffer::merge::Overlay;
use crate::txn::snapshot::{LockedRows, ReadValue, SnapshotReader, ValueRequest};

impl Transaction {
    /// Reads one key. The commit timestamp of an own write is zero.
    pub(super) async fn read(
        &self,
        key: Key,
        purpose: ReadPurpose,
        wanted: ValueRequest,
    ) -> Result<Option<ReadValue>> {
        let txn = self.with_deadline_if_pipelined();
        match txn.own_write(&key).await? {
            Overlay::Value(value) => return Ok(Some(uncommitted(value))),
            Overlay::Deleted => return Ok(None),
            Overlay::Unknown => {}
        }
        let mut call_options = txn.options();
        let reads = self.begin_read(purpose, &mut call_options)?;
        let found = get(&self.inner.driver, &reads, &call_options, key, wanted).await;
        self.errors().note(found)
    }

    /// As [`read`](Self::read), for many keys. Returns the `output` of each value.
    pub(super) async fn read_many<T>(
        &self,
        keys: Vec<Key>,
        purpose: ReadPurpose,
        wanted: ValueRequest,
        output: fn(ReadValue) -> T,
    ) -> Result<Vec<Option<T>>> {
        let txn = self.with_deadline_if_pipelined();
        let own = txn.own_writes(&keys, FlushedRead::FillCache).await?;
        let unknown = keys.into_iter().zip(&own);
        let unknown = unknown.filter_map(|(key, own)| (*own == Overlay::Unknown).then_some(key));
        let unknown = unknown.collect();
        let mut call_options = txn.options();
        let reads = match own.contains(&Overlay::Unknown) {
            true => self.begin_read(purpose, &mut call_options)?,
            // No stored value is read, so none can restrict the commit.
            false => self.inner.reads.lock().reader.clone(),
        };
        let io = Io::new(&self.inner.driver, "batch_get");
        let read = batch_get(io, &reads, &call_options, unknown, wanted).await;
        // `read` is in the caller's order, including duplicates.
        let mut read = self.errors().note(read)?.into_iter();
        let visible = |own| match own {
            Overlay::Value(value) => Some(output(uncommitted(value))),
            Overlay::Deleted => None,
            Overlay::Unknown => read.next().flatten().map(output),
        };
        Ok(own.into_iter().map(visible).collect())
    }

    /// Creates a scan at the read timestamp.
    pub(super) fn scan_for(&self, purpose: ReadPurpose, range: KeyRange) -> Scan {
        // Not `self.options()`: the scan outlives the call that makes it.
        let mut call_options = self.inner.call_options.lock().clone();
        match self.begin_read(purpose, &mut call_options) {
            Ok(reads) if self.mode() != Mode::Pipelined => {
                self.scan_of(reads, call_options, range, LockedRows::Wait)
            }
            // Only reads of pipelined transactions are refused, and these can't scan at all.
            Ok(_) | Err(_) => {
                let driver = self.inner.driver.clone();
                Scan::new(driver, ScanSource::Pipelined, range, call_options)
            }
        }
    }

    /// Creates a scan that merges the buffered writes into the rows of `reads`.
    pub(super) fn scan_of(
        &self,
        reads: Arc<SnapshotReader>,
        call_options: Arc<CallOptions>,
        range: KeyRange,
        locked_rows: LockedRows,
    ) -> Scan {
        let source = ScanSource::Transaction {
            reads,
            buffer: self.inner.buffer.clone(),
            errors: self.inner.errors.clone(),
            locked_rows,
        };
        Scan::new(self.inner.driver.clone(), source, range, call_options)
    }
}

fn uncommitted(value: Bytes) -> ReadValue {
    let commit_ts = Timestamp::ZERO;
    ReadValue { value, commit_ts }
}
