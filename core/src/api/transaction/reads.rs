//! The reads of a transaction: its own writes first, then the stored data.

use std::sync::Arc;

use bytes::Bytes;

use super::Transaction;
use super::call::{TxnCall, txn_call};
use super::options::Mode;
use super::read_options::{INEXACT_IN_SERIALIZABLE, ReadPurpose};
use crate::api::read::key_list::KeyList;
use crate::api::read::scan::{Scan, ScanSource, TxnSource};
use crate::api::read::snapshot::Snapshot;
use crate::backoff::budget;
use crate::base::{Key, KeyRange, Result, Timestamp, boxed};
use crate::call::CallOptions;
use crate::commit::pipelined::FlushedRead;
use crate::replica::Isolation;
use crate::txn::buffer::merge::{Overlay, overlay_of_flushed};
use crate::txn::read_set::Observed;
use crate::txn::snapshot::{LockedRows, ReadValue, SnapshotReader, ValueRequest};

/// # Reads
impl Transaction {
    /// Reads the value of a key. Returns `None` if the key does not exist (client-go: `Get`).
    ///
    /// # Errors
    ///
    /// The region was unavailable until the timeout or the end of the backoff budget, or a lock
    /// could not be resolved.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    #[doc(alias = "ErrNotExist")]
    pub async fn get(&self, key: impl Into<Key>) -> Result<Option<Bytes>> {
        let reading = self.read(key.into(), ReadPurpose::Plain, ValueRequest::Value);
        Ok(reading.await?.map(value))
    }

    /// Keeps the values of later reads out of the cache, for a transaction that reads no key twice.
    pub(in crate::api) fn stop_caching(&self) {
        self.inner.reads.lock().reader.stop_caching();
    }

    /// Reads the values of many keys, in the order of `keys`, which may contain duplicates
    /// (client-go: `BatchGet`).
    ///
    /// The values of one region share a buffer, and each keeps the whole buffer in memory. Copy
    /// values that you keep for a long time, with `Bytes::copy_from_slice(&value)`. A pipelined
    /// transaction caches up to 32 MiB of the flushed writes that this call reads, until its next
    /// flush, so this call can prefetch keys. That size may change.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get); if one key fails, the whole call fails.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn batch_get<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Bytes>>> {
        let keys: Vec<Key> = keys.into_iter().map(Into::into).collect();
        self.read_many(keys, ReadPurpose::Plain, ValueRequest::Value, value)
            .await
    }

    /// Returns whether a key exists.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn key_exists(&self, key: impl Into<Key>) -> Result<bool> {
        Ok(self.get(key).await?.is_some())
    }

    /// Returns the rows of a range in key order, as a stream that fetches them in pages
    /// (client-go: `Iter`, `IterReverse`).
    ///
    /// Writes that the transaction makes during the scan are visible only in pages that have not
    /// been fetched yet. A write that was [undone](Self::rollback_to) is not returned. In a
    /// pipelined transaction the scan fails.
    #[doc(alias = "Iter")]
    pub fn scan(&self, range: impl Into<KeyRange>) -> Scan {
        self.scan_at_read_timestamp(range.into())
    }

    /// Returns a snapshot with the transaction's current [read timestamp](Self::read_timestamp) and
    /// read options, but without its writes. Options that are set on one do not change the other
    /// (client-go: `GetSnapshot`). The commit of a serializable transaction does not validate reads
    /// through this snapshot.
    #[doc(alias = "GetSnapshot")]
    pub fn snapshot(&self) -> Snapshot {
        self.report_read();
        let mut call_options = self.options();
        let state = self.inner.reads.lock();
        state.apply(&mut call_options);
        Snapshot {
            driver: self.inner.driver.clone(),
            reads: state.reader.clone(),
            call_options,
        }
    }

    /// Reads the value of a key and its commit timestamp, which is `None` for the transaction's own
    /// write (client-go: `WithReturnCommitTS`).
    ///
    /// ```
    /// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
    /// txn.put("price/7", "12").await?;
    /// assert_eq!(txn.get_with_commit_ts("price/7").await?, Some(("12".into(), None)));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get); [`Unsupported`](crate::Error::Unsupported) if TiKV is too old to
    /// return commit timestamps.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn get_with_commit_ts(
        &self,
        key: impl Into<Key>,
    ) -> Result<Option<(Bytes, Option<Timestamp>)>> {
        let reading = self.read(key.into(), ReadPurpose::Plain, ValueRequest::CommitTs);
        Ok(reading.await?.map(value_and_commit_ts))
    }

    /// Reads many keys like [`get_with_commit_ts`](Self::get_with_commit_ts), in the order of
    /// `keys`.
    ///
    /// # Errors
    ///
    /// As [`get_with_commit_ts`](Self::get_with_commit_ts); if one key fails, the whole call fails.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn batch_get_with_commit_ts<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<(Bytes, Option<Timestamp>)>>> {
        let keys: Vec<Key> = keys.into_iter().map(Into::into).collect();
        let wanted = ValueRequest::CommitTs;
        self.read_many(keys, ReadPurpose::Plain, wanted, value_and_commit_ts)
            .await
    }
}

impl Transaction {
    /// Reads one key. The commit timestamp of an own write is zero.
    pub(super) fn read(
        &self,
        key: Key,
        purpose: ReadPurpose,
        wanted: ValueRequest,
    ) -> impl Future<Output = Result<Option<ReadValue>>> + Send {
        txn_call!(self, "get", |call| {
            let keys = std::slice::from_ref(&key);
            self.check_purpose(purpose, keys)?;
            let found = match call.own_write(&key).await? {
                Overlay::Value(value) => Some(uncommitted(value)),
                Overlay::Deleted => None,
                Overlay::Unknown => {
                    let reads = self.begin_read(purpose, &mut call.options)?;
                    let step = &mut call.step(budget::READ_MS);
                    let found = reads.get(step, &key, wanted).await?;
                    self.record_reads([(&key, &found)], wanted)?;
                    found
                }
            };
            self.protect(purpose, keys).map(|()| found)
        })
    }

    /// As [`read`](Self::read), for many keys. Returns the `output` of each value.
    pub(super) async fn read_many<T>(
        &self,
        keys: Vec<Key>,
        purpose: ReadPurpose,
        wanted: ValueRequest,
        output: fn(ReadValue) -> T,
    ) -> Result<Vec<Option<T>>> {
        let read = txn_call!(self, "batch_get", |call| {
            call.read_many(&keys, purpose, None, wanted).await
        });
        let values = boxed(read).await?.into_iter();
        Ok(values.map(|found| found.map(output)).collect())
    }

    pub(super) fn scan_at_read_timestamp(&self, range: KeyRange) -> Scan {
        let mut call_options = self.options();
        let reader = self.begin_read(ReadPurpose::Plain, &mut call_options);
        if !self.is_serializable() {
            // Here only a pipelined transaction refuses a read. `scan_with_reader` refuses all of
            // its scans, with another message.
            let reader = reader.unwrap_or_else(|_| self.reader());
            return self.scan_with_reader(reader, call_options, range, LockedRows::Wait);
        }
        match reader {
            Ok(reader) => self
                .scan_with_reader(reader, call_options, range, LockedRows::Wait)
                .recorded(),
            Err(_) => {
                let source = ScanSource::Refused(INEXACT_IN_SERIALIZABLE);
                Scan::new(self.inner.driver.clone(), source, range, call_options)
            }
        }
    }

    /// Adds stored values to the read set, if the transaction is serializable.
    fn record_reads<'a>(
        &self,
        rows: impl IntoIterator<Item = (&'a Key, &'a Option<ReadValue>)>,
        wanted: ValueRequest,
    ) -> Result<()> {
        let Some(read_set) = &self.inner.read_set else {
            return Ok(());
        };
        let mut read_set = read_set.lock();
        rows.into_iter().try_for_each(|(key, found)| {
            read_set.record(|set| set.add_row(key, Observed::of_read(found.as_ref(), wanted)))
        })
    }

    /// Creates a scan that merges the buffered writes into the rows of `reads`.
    pub(super) fn scan_with_reader(
        &self,
        reads: Arc<SnapshotReader>,
        call_options: Arc<CallOptions>,
        range: KeyRange,
        locked_rows: LockedRows,
    ) -> Scan {
        let read_options = &call_options.reads;
        let source = match self.mode() {
            Mode::Pipelined => ScanSource::Refused(
                "a pipelined transaction cannot scan its own writes; `snapshot()` scans the data \
                 without them",
            ),
            _ => ScanSource::Transaction(Arc::new(TxnSource {
                is_exact: read_options.isolation == Isolation::Snapshot && !read_options.stale_read,
                reads,
                buffer: self.inner.buffer.clone(),
                locks: self.inner.written.locks().cloned(),
                read_set: self.inner.read_set.clone(),
                errors: self.inner.errors.clone(),
                locked_rows,
            })),
        };
        Scan::new(self.inner.driver.clone(), source, range, call_options)
    }

    /// Returns the buffered writes to these keys.
    pub(super) fn buffered(&self, keys: &[Key]) -> Result<Vec<Overlay>> {
        let buffer = self.lock_buffer();
        keys.iter().map(|key| buffer.lookup(key)).collect()
    }
}

impl TxnCall<'_> {
    /// Reads many keys, in their order: with `reader`, or else at the read timestamp.
    pub(super) async fn read_many(
        &mut self,
        keys: &[Key],
        purpose: ReadPurpose,
        reader: Option<Arc<SnapshotReader>>,
        wanted: ValueRequest,
    ) -> Result<Vec<Option<ReadValue>>> {
        let txn = self.txn;
        txn.check_purpose(purpose, keys)?;
        let own = self.own_writes(keys, FlushedRead::FillCache).await?;
        let has_unknown = own.contains(&Overlay::Unknown);
        let reader = match reader {
            Some(reader) => reader,
            None if has_unknown => txn.begin_read(purpose, &mut self.options)?,
            // No stored value is read, so this must not count as an inexact read, which would
            // restrict the commit.
            None => txn.reader(),
        };

        let unknown: KeyList = keys_to_read(keys, &own).collect();
        let step = &mut self.step(budget::READ_MS);
        let stored = unknown.read(&reader, step, wanted).await?;
        txn.record_reads(keys_to_read(keys, &own).zip(&stored), wanted)?;
        txn.protect(purpose, keys)?;
        Ok(merge_values(own, stored))
    }

    /// Returns the transaction's own write to a key, buffered or flushed.
    pub(super) async fn own_write(&self, key: &Key) -> Result<Overlay> {
        let buffered = self.txn.lock_buffer().lookup(key)?;
        let is_buffered_and_open = buffered != Overlay::Unknown && !self.txn.has_ended();
        // The reads of a pipelined transaction fail after its end, even those of buffered writes.
        if is_buffered_and_open || self.txn.mode() != Mode::Pipelined {
            return Ok(buffered);
        }
        let own = boxed(self.own_writes(std::slice::from_ref(key), FlushedRead::Once)).await?;
        Ok(own.into_iter().next().unwrap_or(Overlay::Unknown))
    }

    /// As [`own_write`](Self::own_write), for many keys.
    async fn own_writes(&self, keys: &[Key], caching: FlushedRead) -> Result<Vec<Overlay>> {
        let buffered = self.txn.buffered(keys)?;
        let Some(pipeline) = self.txn.inner.written.pipeline() else {
            return Ok(buffered);
        };
        self.txn.check_open()?;
        let flushed = boxed(pipeline.read(self.io, &self.options, keys, caching)).await?;
        let merge = |(buffered, flushed)| Overlay::or(buffered, overlay_of_flushed(flushed));
        Ok(buffered.into_iter().zip(flushed).map(merge).collect())
    }
}

/// The keys that must be read from TiKV, since `own` has no write of the transaction for them.
fn keys_to_read<'a>(keys: &'a [Key], own: &[Overlay]) -> impl Iterator<Item = &'a Key> {
    keys.iter()
        .zip(own)
        .filter(|(_, write)| **write == Overlay::Unknown)
        .map(|(key, _)| key)
}

/// The value that the transaction sees for each entry of `own`. `stored` has one result for each
/// entry that is [`Overlay::Unknown`], in the same order.
fn merge_values(own: Vec<Overlay>, stored: Vec<Option<ReadValue>>) -> Vec<Option<ReadValue>> {
    let mut stored = stored.into_iter();
    let take_visible = |write| match write {
        Overlay::Value(value) => Some(uncommitted(value)),
        Overlay::Deleted => None,
        Overlay::Unknown => stored.next().flatten(),
    };
    own.into_iter().map(take_visible).collect()
}

pub(super) fn value(found: ReadValue) -> Bytes {
    found.value
}

fn value_and_commit_ts(found: ReadValue) -> (Bytes, Option<Timestamp>) {
    let commit_ts = Some(found.commit_ts).filter(|commit_ts| !commit_ts.is_zero());
    (found.value, commit_ts)
}

fn uncommitted(value: Bytes) -> ReadValue {
    let commit_ts = Timestamp::ZERO;
    ReadValue { value, commit_ts }
}
