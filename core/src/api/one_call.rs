//! The reads and writes of `TransactionClient` that are one call, without a transaction to manage.

use std::slice;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::transaction::WriteIntent;
use super::transaction_client::TransactionClient;
use crate::base::{Committed, Key, Result, Value};
use crate::call::counted;
use crate::txn::buffer::{KeyWrite, MemBuffer, collect_batch};

/// # Reads and writes in one call
///
/// The calls on each key are linearizable, also together with transactions: each takes effect at
/// one moment between its start and its return.
impl TransactionClient {
    /// Reads the newest value of a key from its leader. Returns `None` if the key does not exist.
    ///
    /// This takes one round trip, and no timestamp from PD. It takes a timestamp and reads like a
    /// [`snapshot`](Self::snapshot) if another transaction is committing the key, if the leader is
    /// older than TiKV 8.5.2 or of an unknown version, and with
    /// [`next_gen`](crate::ProtocolConfig::next_gen).
    ///
    /// The read has no place in the timestamp order of transactions. A concurrent write that it
    /// does not see may still commit below a transaction on other keys that ended before the read
    /// began. Use a snapshot or a transaction to compare several keys. A
    /// [replica read](crate::ReplicaRead) may see a two-phase commit shortly before this call does.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// client.put("user/7", "Ada").await?;
    /// assert_eq!(client.get("user/7").await?, Some("Ada".into()));
    /// client.delete("user/7").await?;
    /// assert!(!client.key_exists("user/7").await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The region was unavailable until the timeout or the end of the backoff budget, a lock could
    /// not be resolved, or the client is closed.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn get(&self, key: impl Into<Key>) -> Result<Option<Bytes>> {
        let key = key.into();
        let get = counted!(self.handle, "get", READ_MS, |call| {
            self.shared.read_services.get_latest(call, &key).await
        });
        get.await
    }

    /// Returns whether a key exists now. It reads the key like [`get`](Self::get).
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

    /// Writes a value in a transaction of its own, and commits it. With
    /// [group commit](Self::with_group_commit), concurrent calls may share that transaction.
    ///
    /// This takes two round trips: a timestamp and a one-phase or async commit. It takes four if
    /// the [configuration](crate::config::TxnConfig) turns both off. The commit is ordered after
    /// every commit that was acknowledged before the call began. After a conflict the call starts
    /// again with a new timestamp, until its [timeout](Self::with_timeout), or for up to 100
    /// attempts if it has no timeout. Up to 16 such writes of a client to one key run together. On
    /// a [busy key](Self#busy-keys), a write that keeps meeting locks locks the key itself.
    ///
    /// If another transaction has locked the key, as a worker does with its job, the call waits
    /// until that transaction ends.
    ///
    /// To write a value that depends on a read, use [`update`](Self::update) or
    /// [`transact`](Self::transact): another write may come between a [`get`](Self::get) and this
    /// call.
    ///
    /// # Errors
    ///
    /// - [undetermined](crate::Error::is_undetermined): the value may be written now, later or
    ///   never, as after [`Transaction::commit`](crate::Transaction::commit). This is not retried.
    ///   See [`with_auto_settle`](Self::with_auto_settle);
    /// - [retryable](crate::Error::is_retryable): all attempts conflicted;
    /// - [`Error::Locked`](crate::Error::Locked): without a timeout, the key stayed locked for
    ///   about 85 s;
    /// - any other, such as for a key or value that is too large: nothing is written.
    ///
    /// # Dropping the future
    ///
    /// A commit that has begun continues, and may succeed.
    pub async fn put(&self, key: impl Into<Key>, value: impl Into<Value>) -> Result<Committed> {
        self.write_key("put", &(key.into(), Some(value.into())))
            .await
    }

    /// Writes a value like [`put`](Self::put), for a key that must not exist yet.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::Error;
    /// match client.insert("seat/7", "Ada").await {
    ///     Ok(_) => println!("booked"),
    ///     Err(Error::KeyExists { .. }) => println!("taken"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put); [`Error::KeyExists`](crate::Error::KeyExists) if the key exists. That
    /// value is never from an earlier attempt of this call. A locked key is checked only after the
    /// wait, since its owner may delete it.
    ///
    /// # Dropping the future
    ///
    /// As [`put`](Self::put).
    pub async fn insert(&self, key: impl Into<Key>, value: impl Into<Value>) -> Result<Committed> {
        self.write_blindly(
            "insert",
            &[(key.into(), Some(value.into()))],
            WriteIntent::Insert,
        )
        .await
    }

    /// Deletes a key, whether or not it exists. It commits like [`put`](Self::put), but also while
    /// TiKV's disks are almost full, unless [`with_disk_full`](Self::with_disk_full) forbids that.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    ///
    /// # Dropping the future
    ///
    /// As [`put`](Self::put).
    pub async fn delete(&self, key: impl Into<Key>) -> Result<Committed> {
        self.for_deletions()
            .write_key("delete", &(key.into(), None))
            .await
    }

    /// Writes many values atomically, like [`put`](Self::put). Of several values for one key, the
    /// last is written. An empty batch sends no request, and has no commit timestamp.
    ///
    /// A batch that is too large for one-phase and
    /// [async commit](crate::config::TxnConfig::async_commit_max_keys) takes four round trips.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let committed = client.batch_put([("user/7", "Ada"), ("name/Ada", "7")]).await?;
    /// println!("committed at {:?}", committed.commit_ts);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put); or the batch is larger than a transaction may be.
    ///
    /// # Dropping the future
    ///
    /// As [`put`](Self::put).
    pub async fn batch_put<K: Into<Key>, V: Into<Value>>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Result<Committed> {
        let write = |(key, value): (K, V)| (key.into(), Some(value.into()));
        let writes = collect_batch(pairs.into_iter().map(write), |writes| {
            let mut empty = MemBuffer::new();
            let limits = &self.handle.call_options.config.txn;
            empty.set_limits(limits.max_entry_bytes, limits.max_bytes);
            empty.check_batch_start(writes)
        });
        // A batch that needs no request is still counted as a call.
        let unsent = match writes {
            Ok(writes) if writes.is_empty() => Ok(Committed::default()),
            Ok(writes) => {
                return self
                    .write_blindly("batch_put", &writes, WriteIntent::Overwrite)
                    .await;
            }
            Err(error) => Err(error),
        };
        counted!(self.handle, "batch_put", UNLIMITED, |_| unsent).await
    }

    /// Commits a put or a delete.
    fn write_key<'a>(
        &'a self,
        label: &'static str,
        write: &'a KeyWrite,
    ) -> BoxFuture<'a, Result<Committed>> {
        if self.handle.call_options.group_commit {
            return self.write_in_group(label, write);
        }
        self.write_blindly(label, slice::from_ref(write), WriteIntent::Overwrite)
    }
}
