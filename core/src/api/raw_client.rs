//! The raw key-value client. Its requests are built in `crate::raw`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use super::admin::pd::Pd;
use super::admin::regions::Regions;
use super::connect::{close, connect, ready};
use super::read::key_list::{KeyList, in_caller_order};
use super::read::scan::{Scan, ScanSource};
use super::runtime::Runtime;
use super::send::{Replies, Request};
use super::{Closed, Endpoints};
use crate::base::error::refusal::refused;
use crate::base::{Error, Key, KeyMode, KeyRange, ProtocolConfig, Result, Value, boxed};
use crate::call::{CallOptions, counted};
use crate::dispatch::ClientHandle;
use crate::driver::Driver;
use crate::raw::{
    Checksum, ColumnFamily, Pair, Raw, RawOptions, RawWork, Swap, Ttl, requests_per_store,
    split_delete_range, whole_seconds,
};
use crate::telemetry::metrics::Measure;
use crate::txn::snapshot::ReadServices;
use crate::wire::TikvRequest;

/// A client for TiKV's raw key-value API (client-go: `rawkv.Client`).
///
/// Each operation is independent; there are no transactions. Cheap to clone.
///
/// Only [keyspaces](crate::Keyspace) separate raw from transactional data. With API v1, a cluster
/// must hold just one of the two: range deletions of either kind remove data of the other kind,
/// too.
///
/// ```
/// # use std::time::Duration;
/// # async fn example(client: tikv_core::RawClient) -> tikv_core::Result<()> {
/// client.ready(Duration::from_secs(30)).await?;
///
/// client.put("user/7", "Ada").await?;
/// assert_eq!(client.get("user/7").await?, Some("Ada".into()));
/// client.delete("user/7").await?;
///
/// client.batch_put([("a", "1"), ("b", "2"), ("c", "3")]).await?;
/// client.batch_delete(["b", "c"]).await?;
/// assert_eq!(client.batch_get(["a", "b"]).await?, [Some("1".into()), None]);
///
/// client.close(Duration::from_secs(5)).await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct RawClient {
    pub(super) handle: ClientHandle,
    options: RawOptions,
}

impl RawClient {
    /// Connects to a cluster through a driver. Most applications use `connect_raw` of the driver's
    /// crate instead. Clients with the same driver share its connections.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::{ProtocolConfig, RawClient};
    /// // Shares the connections of a transaction client. Keyspaces separate their data.
    /// let mut config = ProtocolConfig::default();
    /// config.keyspace = Some("cache".into());
    /// let raw = RawClient::connect_on(client.driver(), "pd0:2379", config).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// No endpoint is valid, or PD did not respond within [`ProtocolConfig::connect_timeout`].
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn connect_on(
        driver: Arc<dyn Driver>,
        pd: impl Into<Endpoints>,
        config: ProtocolConfig,
    ) -> Result<Self> {
        let handle = connect(driver, pd.into(), KeyMode::Raw, config).await?;
        let options = RawOptions::default();
        Ok(RawClient { handle, options })
    }

    /// Returns a client that uses this column family. TiKV supports them only with API version 1.
    /// See the warning at [`ColumnFamily`]. (client-go: `SetColumnFamily`)
    #[doc(alias = "SetColumnFamily")]
    pub fn with_column_family(&self, family: ColumnFamily) -> Self {
        let mut client = self.clone();
        client.options.column_family = family;
        client
    }

    /// Returns a client whose writes are atomic with respect to compare-and-swap on the same keys.
    /// Do not mix atomic and non-atomic writers on one key.
    ///
    /// Its writes are sent once: a retry after a lost response could overwrite a later
    /// compare-and-swap. They fail as [undetermined](crate::Error::is_undetermined) instead.
    /// (client-go retries them.) The exception is [`delete_range`](Self::delete_range), which is
    /// not atomic, and is retried.
    ///
    /// A region error after which the write may still be applied, such as `region_not_found`, is
    /// undetermined too: TiKV may have proposed the write before the region moved.
    #[doc(alias = "SetAtomicForCAS")]
    pub fn with_atomic(&self) -> Self {
        let mut client = self.clone();
        client.options.atomic = true;
        client
    }

    /// Returns a client whose [`batch_get`](Self::batch_get) and
    /// [`batch_delete`](Self::batch_delete) send up to 1 MiB of keys in one request, instead of 512
    /// keys. TiKV reads or deletes the keys of one request at one point in time.
    ///
    /// In a keyspace, a key to delete counts as at least 6 bytes, so that the request fits TiKV's
    /// `raft-entry-max-size`.
    pub fn with_large_batches(&self) -> Self {
        let mut client = self.clone();
        client.options.has_large_batches = true;
        client
    }

    /// Returns a client whose calls fail if they take longer than `timeout`.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        self.with(|call_options| call_options.timeout = Some(timeout))
    }

    fn with(&self, change: impl FnOnce(&mut CallOptions)) -> Self {
        let mut client = self.clone();
        change(client.handle.options_mut());
        client
    }

    /// Returns the driver's timers, tasks and clock, for code that also runs under simulation.
    pub fn runtime(&self) -> Runtime {
        Runtime::new(self.handle.driver.clone())
    }

    /// Returns the driver. Clients that connect on it share the connections of this one.
    pub fn driver(&self) -> Arc<dyn Driver> {
        self.handle.driver.clone()
    }

    /// Reads the value of a key. Returns `None` if the key does not exist; a key with an empty
    /// value exists.
    ///
    /// # Errors
    ///
    /// The region was unavailable until the timeout or the end of the backoff budget, or TiKV
    /// rejected the request.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn get(&self, key: impl Into<Key>) -> Result<Option<Bytes>> {
        self.get_key(key.into()).await
    }

    /// Reads the values of many keys, in the order of `keys`, which may contain duplicates.
    ///
    /// The values of one region share a buffer, and each keeps the whole buffer in memory. Copy
    /// values that you keep for a long time, with `Bytes::copy_from_slice(&value)`.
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
        let keys = keys.into_iter().map(K::into).collect();
        self.get_keys(keys).await
    }

    /// Returns the remaining time to live (TTL) of a key, or `None` if it does not exist
    /// (client-go: `GetKeyTTL`).
    ///
    /// The first call sends two requests: TiKV panics if TTL is not enabled, so the client checks
    /// that first. In a keyspace, TiKV reports a deleted key as one that never expires, so the
    /// client confirms that result with two more requests. It can still be wrong for a key that is
    /// written and deleted during the call.
    ///
    /// ```
    /// # use tikv_core::{RawClient, Result, Ttl};
    /// # async fn example(client: RawClient) -> Result<()> {
    /// match client.ttl("session/9").await? {
    ///     Some(Ttl::In(left)) => println!("expires in {left:?}"),
    ///     Some(Ttl::Never) => println!("does not expire"),
    ///     None => println!("no session"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// TTL is not enabled in TiKV (see [`put_with_ttl`](Self::put_with_ttl)); otherwise as
    /// [`get`](Self::get).
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn ttl(&self, key: impl Into<Key>) -> Result<Option<Ttl>> {
        self.get_key_ttl(key.into()).await
    }

    /// Writes a value, which may be empty.
    ///
    /// A write whose response is late or lost is sent again. If a proxy or the store has delayed
    /// the first attempt, that attempt can be applied after this call has succeeded, and undo a
    /// newer write. This holds for all raw writes except compare-and-swap, and those that an
    /// [atomic](Self::with_atomic) client sends only once. Transactions are not affected.
    ///
    /// # Errors
    ///
    /// The key is too long: nothing was sent. Or the region was unavailable until the backoff
    /// budget ran out, or TiKV rejected the request; the value may still have been written.
    ///
    /// # Dropping the future
    ///
    /// The value may or may not be written.
    pub async fn put(&self, key: impl Into<Key>, value: impl Into<Value>) -> Result<()> {
        self.put_key(key.into(), value.into(), None).await
    }

    /// Writes a value that expires after `ttl`. TiKV rejects it unless it runs with
    /// `storage.enable-ttl`, or with API version 2.
    ///
    /// **The value can expire up to a second early.** The client rounds `ttl` up to whole seconds,
    /// but TiKV adds it to its clock rounded down. Add a second if the value must last for the
    /// whole time, and more if the clocks of the stores differ.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// // The session expires in half an hour.
    /// client.put_with_ttl("session/9", "Ada", Duration::from_secs(1800)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// `ttl` is zero, or TTL is not enabled; otherwise as [`put`](Self::put).
    ///
    /// # Dropping the future
    ///
    /// The write may or may not be applied.
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
        ttl: Duration,
    ) -> Result<()> {
        self.put_key(key.into(), value.into(), Some(ttl)).await
    }

    /// Writes many values. If a key occurs several times, the last value wins. Not atomic: each
    /// region's part is written separately.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put); some may be written after an error.
    ///
    /// # Dropping the future
    ///
    /// Each write may or may not be applied.
    pub async fn batch_put<K: Into<Key>, V: Into<Value>>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Result<()> {
        let pair = |(key, value): (K, V)| Pair {
            key: key.into(),
            value: value.into(),
            ttl_secs: 0,
        };
        self.put_pairs(Ok(pairs.into_iter().map(pair).collect()))
            .await
    }

    /// Writes many values that each expire after their own TTL (client-go: `BatchPutWithTTL`). Each
    /// can expire up to a second early; see [`put_with_ttl`](Self::put_with_ttl).
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// let session = ("session/9", "Ada", Duration::from_secs(1800));
    /// let code = ("code/9", "4711", Duration::from_secs(60));
    /// client.batch_put_with_ttl([session, code]).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// A TTL is zero: nothing was sent. Otherwise as [`put_with_ttl`](Self::put_with_ttl); some may
    /// be written after an error.
    ///
    /// # Dropping the future
    ///
    /// Each value may or may not be written.
    pub async fn batch_put_with_ttl<K: Into<Key>, V: Into<Value>>(
        &self,
        rows: impl IntoIterator<Item = (K, V, Duration)>,
    ) -> Result<()> {
        let pair = |(key, value, ttl): (K, V, _)| Pair::new(key.into(), value.into(), Ttl::In(ttl));
        self.put_pairs(rows.into_iter().map(pair).collect()).await
    }

    /// Writes like [`batch_put_with_ttl`](Self::batch_put_with_ttl), but some values may
    /// [never](Ttl::Never) expire. Both kinds share their requests.
    ///
    /// # Errors
    ///
    /// As [`batch_put_with_ttl`](Self::batch_put_with_ttl).
    ///
    /// # Dropping the future
    ///
    /// Each value may or may not be written.
    pub async fn batch_put_with_expiry<K: Into<Key>, V: Into<Value>>(
        &self,
        rows: impl IntoIterator<Item = (K, V, Ttl)>,
    ) -> Result<()> {
        let pair = |(key, value, ttl): (K, V, _)| Pair::new(key.into(), value.into(), ttl);
        self.put_pairs(rows.into_iter().map(pair).collect()).await
    }

    /// Writes a value atomically if the key holds `previous`.
    ///
    /// `None` means that the key must not exist. A key with an empty value exists. The new value
    /// has no time to live, even if the old one had; see
    /// [`compare_and_swap_with_ttl`](Self::compare_and_swap_with_ttl).
    /// (client-go: `CompareAndSwap`)
    ///
    /// Only atomic writers may change such keys: the client must come from
    /// [`with_atomic`](Self::with_atomic).
    ///
    /// ```
    /// # async fn example(raw: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// let raw = raw.with_atomic();
    /// let swap = raw.compare_and_swap("leader", None, "me").await?;
    /// if !swap.swapped {
    ///     println!("{:?} leads", swap.previous);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Both values have one type. If `previous` is the result of a `get`, pass `new.into()`.
    ///
    /// # Errors
    ///
    /// - the client is not atomic: nothing was sent;
    /// - [undetermined](crate::Error::is_undetermined): the response was lost, and the value may or
    ///   may not have been written. A swap is never sent again after that: it might find its own
    ///   value, or be applied twice. (client-go sends it again.)
    /// - as [`get`](Self::get).
    ///
    /// # Dropping the future
    ///
    /// The value may or may not be written.
    pub async fn compare_and_swap<V: Into<Value>>(
        &self,
        key: impl Into<Key>,
        previous: Option<V>,
        value: V,
    ) -> Result<Swap> {
        let previous = previous.map(Into::into);
        let value = Some(value.into());
        self.swap(key.into(), previous, value, None).await
    }

    /// Writes a value like [`compare_and_swap`](Self::compare_and_swap), but the new value expires
    /// after `ttl`, which makes it a lease.
    ///
    /// An expired value counts as absent. A failed swap leaves the old value and its TTL.
    ///
    /// **The value can expire up to a second early**; see [`put_with_ttl`](Self::put_with_ttl). So
    /// the holder of a lease must stop relying on it a second before `ttl` has passed since the
    /// call began, and earlier if the clocks of the stores differ.
    ///
    /// ```
    /// # async fn example(raw: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// let raw = raw.with_atomic();
    /// let ttl = std::time::Duration::from_secs(30);
    /// if raw.compare_and_swap_with_ttl("leader", None, "me", ttl).await?.swapped {
    ///     // Renews the lease, unless it has expired.
    ///     raw.compare_and_swap_with_ttl("leader", Some("me"), "me", ttl).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// `ttl` is zero, or TTL is not enabled; otherwise as
    /// [`compare_and_swap`](Self::compare_and_swap).
    ///
    /// # Dropping the future
    ///
    /// The value may or may not be written.
    pub async fn compare_and_swap_with_ttl<V: Into<Value>>(
        &self,
        key: impl Into<Key>,
        previous: Option<V>,
        value: V,
        ttl: Duration,
    ) -> Result<Swap> {
        let previous = previous.map(Into::into);
        let value = Some(value.into());
        self.swap(key.into(), previous, value, Some(ttl)).await
    }

    /// Deletes a key atomically if it holds `previous`. Otherwise as
    /// [`compare_and_swap`](Self::compare_and_swap).
    ///
    /// It needs TiKV `master` on all stores: no release of 8.5 has it.
    ///
    /// ```
    /// # async fn example(raw: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// // Deletes nothing if another process has become the leader.
    /// raw.with_atomic().compare_and_delete("leader", "me").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`compare_and_swap`](Self::compare_and_swap); [`Error::Unsupported`] if a store runs an
    /// older TiKV: nothing was sent.
    ///
    /// # Dropping the future
    ///
    /// The key may or may not be deleted.
    pub async fn compare_and_delete(
        &self,
        key: impl Into<Key>,
        previous: impl Into<Value>,
    ) -> Result<Swap> {
        self.swap(key.into(), Some(previous.into()), None, None)
            .await
    }

    /// Deletes a key, whether or not it exists.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    ///
    /// # Dropping the future
    ///
    /// The write may or may not be applied.
    pub async fn delete(&self, key: impl Into<Key>) -> Result<()> {
        self.delete_key(key.into()).await
    }

    /// Deletes many keys. Not atomic: each region's part is deleted separately.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put); some may be deleted after an error.
    ///
    /// # Dropping the future
    ///
    /// Each write may or may not be applied.
    pub async fn batch_delete<K: Into<Key>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<()> {
        self.delete_keys(keys.into_iter().map(Into::into).collect())
            .await
    }

    /// Deletes every key of a range, several regions at once
    /// ([`raw_concurrency`](crate::config::RequestConfig::raw_concurrency)). Not atomic, not even
    /// with respect to compare-and-swap.
    ///
    /// **`KeyRange::prefix("")` and `KeyRange::default()` delete all keys**, so check a prefix that
    /// comes from a variable. `"a"..""` deletes nothing; write `"a"..` for a range without an end.
    /// With API v1, it can also remove values of transactions that are stored in the range.
    ///
    /// ```
    /// # async fn example(client: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// # use tikv_core::KeyRange;
    /// client.delete_range(KeyRange::prefix("log/")).await?;
    /// assert_eq!(client.get("log/7").await?, None);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put). Part of the range may be deleted after an error; repeating the call
    /// deletes the rest.
    ///
    /// # Dropping the future
    ///
    /// Part of the range may be deleted.
    pub async fn delete_range(&self, range: impl Into<KeyRange>) -> Result<()> {
        self.delete_key_range(range.into()).await
    }

    /// Calculates the checksum of a range, several regions at once. TiKV reads all of it, each
    /// region at a different time: compare checksums of data that is not being changed.
    /// (client-go: `Checksum`)
    ///
    /// A large range can be checksummed in parts, so that an error costs one part:
    ///
    /// ```
    /// # use tikv_core::{Checksum, KeyRange, RawClient, Result};
    /// # async fn example(client: RawClient) -> Result<Checksum> {
    /// let logs = KeyRange::prefix("log/");
    /// let mut sum = Checksum::default();
    /// for region in client.regions().locate_range(logs.clone()).await? {
    ///     sum += client.checksum(region.range.intersect(&logs)).await?;
    /// }
    /// # Ok(sum)
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get). TiKV calculates checksums only for the column family `default`; a
    /// client of another one gets an error, and nothing is sent.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn checksum(&self, range: impl Into<KeyRange>) -> Result<Checksum> {
        self.checksum_range(range.into()).await
    }

    /// Returns the rows of a range in key order, as a stream that fetches them in pages.
    ///
    /// The pages share no snapshot. Each is read when its first row is requested, unless
    /// [`prefetch`](Scan::prefetch) is set. [`into_vec`](Scan::into_vec) and [`count`](Scan::count)
    /// may read several regions at once, in any order.
    ///
    /// ```
    /// # async fn example(client: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// let last = client.scan("log/".."log0").reverse().limit(10).into_vec().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self, range: impl Into<KeyRange>) -> Scan {
        let source = ScanSource::Raw(self.handle.cluster.clone(), self.options);
        let call_options = self.handle.call_options.clone();
        Scan::new(self.driver(), source, range.into(), call_options)
    }

    /// Returns the API for the cluster's regions and stores.
    pub fn regions(&self) -> Regions {
        Regions::new(self.handle.clone())
    }

    /// Returns the API of PD, which manages the cluster.
    pub fn pd(&self) -> Pd {
        let handle = self.handle.clone();
        Pd { handle }
    }

    /// Prepares an arbitrary request to TiKV, such as a
    /// [`RawCoprocessorRequest`](tikv_proto::kvrpcpb::RawCoprocessorRequest).
    ///
    /// ```
    /// # async fn example(client: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// # mod tikv { pub use tikv_core::wire as request; }
    /// use tikv::request::proto::kvrpcpb::RawGetRequest;
    ///
    /// let request = RawGetRequest { key: "user/7".into(), ..Default::default() };
    /// let reply = client.send(request).to_key("user/7").await?;
    /// assert_eq!(reply.refusal, None, "errors in the message are the caller's to handle");
    /// println!("{:?} from {}", reply.message.value, reply.address);
    /// # Ok(())
    /// # }
    /// ```
    pub fn send<M: TikvRequest>(&self, message: M) -> Request<M> {
        let services = ReadServices::new(self.handle.cluster.clone());
        Request::new(self.handle.clone(), Arc::new(services), message)
    }

    /// Waits until PD returns timestamps and every TiKV store that sends heartbeats to PD responds.
    /// Stores without a heartbeat for more than 20 s are ignored.
    ///
    /// # Errors
    ///
    /// PD or a store did not respond within `timeout`; the error names the last failure.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn ready(&self, timeout: Duration) -> Result<()> {
        ready(&self.handle, timeout).await
    }

    /// Closes this client and all its clones: later calls fail with [`Error::Closed`]. Waits up to
    /// `grace` for background work, and returns how many tasks had not finished.
    ///
    /// # Dropping the future
    ///
    /// The first poll closes the client. Background work continues until the last client is
    /// dropped.
    pub async fn close(self, grace: Duration) -> Closed {
        close(&self.handle, grace).await
    }
}

client_methods!(RawClient);

/// The non-generic parts of the calls, which are compiled once.
impl RawClient {
    fn raw(&self) -> Raw<'_> {
        Raw {
            cluster: &self.handle.cluster,
            options: &self.options,
        }
    }

    fn get_key(&self, key: Key) -> BoxFuture<'_, Result<Option<Bytes>>> {
        boxed(counted!(self.handle, "raw_get", RAW_MS, |call| {
            self.raw().get(call, &key).await
        }))
    }

    fn get_keys(&self, keys: KeyList) -> BoxFuture<'_, Result<Vec<Option<Bytes>>>> {
        boxed(counted!(self.handle, "raw_batch_get", RAW_MS, |call| {
            let (distinct, indexes) = keys.into_distinct();
            let found = self.raw().batch_get(call, &distinct).await?;
            Ok(in_caller_order(found, indexes))
        }))
    }

    fn get_key_ttl(&self, key: Key) -> BoxFuture<'_, Result<Option<Ttl>>> {
        boxed(counted!(self.handle, "raw_ttl", RAW_MS, |call| {
            self.raw().ttl(call, &key).await
        }))
    }

    /// Writes a value that expires after `ttl`, or never if that is `None`.
    fn put_key(&self, key: Key, value: Value, ttl: Option<Duration>) -> BoxFuture<'_, Result<()>> {
        boxed(counted!(self.handle, "raw_put", RAW_MS, |call| {
            let ttl_secs = ttl.map_or(Ok(0), whole_seconds)?;
            call.note(Measure::RawWrite {
                key: key.len(),
                value: value.len(),
            });
            self.raw().put(call, &key, &value, ttl_secs).await
        }))
    }

    fn put_pairs(&self, pairs: Result<Vec<Pair>>) -> BoxFuture<'_, Result<()>> {
        boxed(counted!(self.handle, "raw_batch_put", RAW_MS, |call| {
            self.raw().batch_put(call, pairs?).await
        }))
    }

    fn swap(
        &self,
        key: Key,
        previous: Option<Value>,
        new: Option<Value>,
        ttl: Option<Duration>,
    ) -> BoxFuture<'_, Result<Swap>> {
        let label = "raw_compare_and_swap";
        boxed(counted!(self.handle, label, RAW_MS, |call| {
            let ttl_secs = ttl.map_or(Ok(0), whole_seconds)?;
            self.raw().swap(call, &key, previous, new, ttl_secs).await
        }))
    }

    fn delete_key(&self, key: Key) -> BoxFuture<'_, Result<()>> {
        boxed(counted!(self.handle, "raw_delete", RAW_MS, |call| {
            self.raw().delete(call, &key).await
        }))
    }

    fn delete_keys(&self, keys: Vec<Key>) -> BoxFuture<'_, Result<()>> {
        boxed(counted!(self.handle, "raw_batch_delete", RAW_MS, |call| {
            self.raw().batch_delete(call, keys).await
        }))
    }

    fn delete_key_range(&self, range: KeyRange) -> BoxFuture<'_, Result<()>> {
        boxed(counted!(self.handle, "raw_delete_range", RAW_MS, |_| {
            let (range, last) = split_delete_range(&self.handle.call_options.config, range)?;
            let mut client = self.for_steps();
            client.options.atomic = false;
            let request = kvrpcpb::RawDeleteRangeRequest {
                cf: self.options.column_family.name(),
                ..Default::default()
            };
            let mut replies = client.over("raw_delete_range", request, range);
            while let Some(reply) = replies.try_next().await? {
                reply.refusal.map_or(Ok(()), Err)?;
            }
            match last {
                Some(key) => client.delete_key(key).await,
                None => Ok(()),
            }
        }))
    }

    fn checksum_range(&self, range: KeyRange) -> BoxFuture<'_, Result<Checksum>> {
        boxed(counted!(self.handle, "raw_checksum", RAW_MS, |_| {
            if self.options.column_family != ColumnFamily::Default {
                let message = "TiKV calculates checksums of the column family `default` only";
                return Err(Error::invalid_argument(message));
            }
            let request = kvrpcpb::RawChecksumRequest {
                algorithm: kvrpcpb::ChecksumAlgorithm::Crc64Xor.into(),
                ..Default::default()
            };
            let client = self.for_steps();
            let mut replies = client.over("raw_checksum", request, range);
            let mut sum = Checksum::default();
            while let Some(reply) = replies.try_next().await? {
                refused(&reply.message.error)?;
                sum += Checksum {
                    crc64_xor: reply.message.checksum,
                    keys: reply.message.total_kvs,
                    bytes: reply.message.total_bytes,
                };
            }
            Ok(sum)
        }))
    }

    /// Returns a clone whose calls are steps of one call, which begins now.
    pub(super) fn for_steps(&self) -> Self {
        let until = self.handle.call_options.deadline(self.handle.driver.now());
        self.with(|options| {
            options.until = until;
            options.is_step = true;
        })
    }

    /// Sends a request to each region of a range.
    fn over<M: TikvRequest>(
        &self,
        label: &'static str,
        message: M,
        range: KeyRange,
    ) -> Replies<M::Response> {
        let request = self.send(message).with_call_label(label).over([range]);
        let config = &self.handle.call_options.config;
        let request = request.concurrency(RawWork::WholeRegions.concurrency(config));
        request.per_store(requests_per_store(config)).stream()
    }
}

impl fmt::Debug for RawClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = self.handle.cluster.pd.cluster_id();
        f.debug_struct("RawClient")
            .field("cluster_id", &cluster)
            .finish_non_exhaustive()
    }
}
