//! The requests of the raw key-value API, which has no transactions.
//!
//! A single key takes one request, a scan one per page, and a batch several concurrent ones. A raw
//! client sees no versions and takes no locks. (client-go: `rawkv.Client`)
//!
//! Tests: `cargo test --workspace --lib --test client raw::`

use std::collections::BTreeMap;
use std::fmt;
use std::ops::AddAssign;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_proto::kvrpcpb;

use crate::base::error::refusal::refused;
use crate::base::{
    Error, Key, KeyRange, KvPair, Mutex, ProtocolConfig, Result, Timestamp, Undetermined, Value,
    sorted_keys,
};
use crate::call::Call;
use crate::cluster::{Cluster, LookupKey, QueuedWrite};
use crate::dispatch::{
    BatchWork, CheckedStore, Failed, FanOutMetrics, FanOutPolicy, KeyWork, Page, RequestKind,
    ScanCursor, SendOptions, StoreRequirement, fan_out, index_of, key_of, require, response_to,
    send_to, to_bytes,
};
use crate::plant;
use crate::routing::CachedRegion;
use crate::txn::key_error::KeyFailure;
use crate::wire::{Command, Response};

/// The maximum number of keys in one batch request (client-go: `rawBatchPairCount`).
const BATCH_KEYS: usize = 512;
/// The size in bytes at which a batch of pairs is full (client-go: `rawBatchPutSize`).
const BATCH_BYTES: usize = 16 * 1024;
/// The size in bytes at which a large batch of keys is full.
const LARGE_BATCH_BYTES: usize = 1 << 20;
/// The least weight of a key in a large deletion in a keyspace. Keys of 4 to 11 bytes all take 37
/// bytes of the Raft entry there, which by default must not exceed 8 MiB.
const DELETED_KEY_BYTES_MIN: usize = 6;
/// The maximum number of rows in one scan request (client-go: `MaxRawKVScanLimit`).
const PAGE_MAX: u32 = 10_240;
/// The default number of requests in flight for one call.
const CONCURRENCY: usize = 128;
/// Replaces [`CONCURRENCY`] for scans, and for all calls if `stores.max_in_flight` is set.
const LOW_CONCURRENCY: usize = 16;
/// The default of [`requests_per_store`].
const REQUESTS_PER_STORE: usize = 24;

/// The result of a compare-and-swap or compare-and-delete.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Swap {
    /// Whether the key held the expected value, and has been written or deleted.
    pub swapped: bool,
    /// The previous value, or `None` if the key did not exist.
    pub previous: Option<Bytes>,
}

/// Prints the value as a [`Value`], which can be redacted.
impl fmt::Debug for Swap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Swap")
            .field("swapped", &self.swapped)
            .field("previous", &self.previous.clone().map(Value::from))
            .finish()
    }
}

/// The remaining time to live of a raw value (client-go: `GetKeyTTL`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Ttl {
    /// The value does not expire.
    Never,
    /// The value expires after this time, or up to a second earlier: TiKV counts whole seconds.
    In(Duration),
}

/// The checksum of the raw pairs in a range (client-go: `RawChecksum`).
///
/// Adding the checksums of disjoint ranges with `+=` gives the checksum of their union.
///
/// In a [keyspace](crate::Keyspace), TiKV includes the keyspace prefix in each key's size and
/// checksum, so equal data has a different checksum in another keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Checksum {
    /// The CRC-64/XZ of each key followed by its value, all combined by XOR.
    pub crc64_xor: u64,
    /// The number of keys.
    pub keys: u64,
    /// The total size of the keys and values, in bytes.
    pub bytes: u64,
}

#[expect(clippy::suspicious_op_assign_impl, reason = "TiKV combines them so")]
impl AddAssign for Checksum {
    fn add_assign(&mut self, other: Self) {
        self.crc64_xor ^= other.crc64_xor;
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// A column family of TiKV (client-go: `SetColumnFamily`).
///
/// **Do not write new data to `Lock` or `Write`.** TiKV decodes their entries as records of
/// transactions. A single raw entry there makes scans of transactions or of locks fail, including
/// those that TiKV runs in the background.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ColumnFamily {
    /// `default`.
    #[default]
    Default,
    /// `lock`, which holds the locks of transactions.
    Lock,
    /// `write`, which holds the commit records of transactions.
    Write,
}

impl ColumnFamily {
    /// The name in requests.
    pub(crate) fn name(self) -> String {
        match self {
            ColumnFamily::Default => String::new(),
            ColumnFamily::Lock => "lock".to_owned(),
            ColumnFamily::Write => "write".to_owned(),
        }
    }
}

/// The options of raw calls.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct RawOptions {
    pub(crate) column_family: ColumnFamily,
    /// Whether writes are atomic with respect to compare-and-swap.
    pub(crate) atomic: bool,
    /// Whether batches of keys are cut by their size, not by their number.
    pub(crate) has_large_batches: bool,
}

/// The kind of requests of a raw call that spans regions, which decides their concurrency.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RawWork {
    /// Requests for batches of keys.
    Keys,
    /// Requests for whole regions, which also have [a limit for each store](requests_per_store).
    WholeRegions,
    /// Requests for pages of rows.
    Scans,
}

impl RawWork {
    /// The maximum number of requests in flight for one call.
    pub(crate) fn concurrency(self, config: &ProtocolConfig) -> usize {
        match (config.requests.raw_concurrency, self) {
            (0, RawWork::Keys | RawWork::WholeRegions) if config.stores.max_in_flight.is_none() => {
                CONCURRENCY
            }
            // A response may be large, or a request may take a slot that other calls need.
            (0, _) => LOW_CONCURRENCY,
            (configured, _) => configured,
        }
    }
}

/// The maximum number of a call's requests to one store that read or delete a whole region each.
/// They queue for the store's few threads, ahead of the requests of other calls.
pub(crate) fn requests_per_store(config: &ProtocolConfig) -> usize {
    match config.requests.raw_concurrency {
        0 => REQUESTS_PER_STORE,
        configured => configured,
    }
}

/// The rule by which keys are cut into batches.
struct KeyBatching {
    weight: fn(&Key) -> usize,
    /// The weight at which a batch is full.
    limit: usize,
}

/// The raw requests of one client.
pub(crate) struct Raw<'a> {
    pub(crate) cluster: &'a Arc<Cluster>,
    pub(crate) options: &'a RawOptions,
}

impl Raw<'_> {
    fn cf(&self) -> String {
        self.options.column_family.name()
    }

    pub(crate) async fn get(&self, call: &mut Call<'_>, key: &Key) -> Result<Option<Bytes>> {
        let request = |_: &CachedRegion| kvrpcpb::RawGetRequest {
            key: key.as_bytes().clone(),
            cf: self.cf(),
            ..Default::default()
        };
        let options = SendOptions::new(RequestKind::Get);
        let (_, response) =
            send_to(self.cluster, call, LookupKey::At(key), &options, request).await?;
        refused(&response.error)?;
        Ok((!response.not_found).then_some(response.value))
    }

    pub(crate) async fn put(
        &self,
        call: &mut Call<'_>,
        key: &Key,
        value: &Value,
        ttl_secs: u64,
    ) -> Result<()> {
        check_key(call.config(), key)?;
        let queued = self.admit(key.len() + value.len())?;
        let request = |_: &CachedRegion| kvrpcpb::RawPutRequest {
            key: key.as_bytes().clone(),
            value: value.as_bytes().clone(),
            cf: self.cf(),
            ttl: ttl_secs,
            for_cas: self.options.atomic,
            ..Default::default()
        };
        let options = self.write_options();
        let lookup = LookupKey::At(key);
        let sending = pin!(send_to(self.cluster, call, lookup, &options, request));
        let sent = queued.during(sending).await;
        self.put_result(sent.map(|(_, response)| response))
    }

    fn put_result(&self, sent: Result<kvrpcpb::RawPutResponse, Failed>) -> Result<()> {
        plant!(RawWriteAlwaysDone => Ok(()));
        refused(&sent.map_err(|failed| self.write_failed(failed))?.error)
    }

    pub(crate) async fn delete(&self, call: &mut Call<'_>, key: &Key) -> Result<()> {
        check_key(call.config(), key)?;
        let queued = self.admit(key.len())?;
        let request = |_: &CachedRegion| kvrpcpb::RawDeleteRequest {
            key: key.as_bytes().clone(),
            cf: self.cf(),
            for_cas: self.options.atomic,
            ..Default::default()
        };
        let options = self.write_options();
        let lookup = LookupKey::At(key);
        let sending = pin!(send_to(self.cluster, call, lookup, &options, request));
        let sent = queued.during(sending).await;
        let (_, response) = sent.map_err(|failed| self.write_failed(failed))?;
        refused(&response.error)
    }

    /// Counts the bytes of a write against `requests.max_queued_bytes`.
    fn admit(&self, bytes: usize) -> Result<QueuedWrite> {
        self.cluster.background.admit_write(bytes)
    }

    /// Atomic writes are sent once: a retry after a lost response could overwrite a later
    /// compare-and-swap.
    fn write_options(&self) -> SendOptions {
        SendOptions::new(if self.options.atomic {
            RequestKind::WriteOnce
        } else {
            RequestKind::Write
        })
    }

    /// The error of a write without a response. If the write is atomic and may have been executed,
    /// the error is undetermined.
    fn write_failed(&self, failed: Failed) -> Error {
        if !(self.options.atomic && failed.may_be_applied) {
            return failed.error;
        }
        let undetermined = Undetermined::new(Timestamp::ZERO, Timestamp::ZERO, failed.error);
        Error::Undetermined(Box::new(undetermined))
    }

    /// Returns the time to live of a key, or `None` if it does not exist.
    pub(crate) async fn ttl(&self, call: &mut Call<'_>, key: &Key) -> Result<Option<Ttl>> {
        let store = CheckedStore::LeaderOf(key);
        require(self.cluster, call, StoreRequirement::Ttl, store).await?;
        let ttl = self.reported_ttl(call, key).await?;
        // API v2 keeps a tombstone for a deleted key, which TiKV reports as a value that never
        // expires.
        let has_tombstones = self.cluster.pd.codec().keyspace().is_some();
        if ttl != Some(Ttl::Never) || !has_tombstones {
            return Ok(ttl);
        }
        match self.get(call, key).await? {
            // The value may have replaced a tombstone since, with a TTL of its own.
            Some(_) => self.reported_ttl(call, key).await,
            None => Ok(None),
        }
    }

    /// Returns the time to live as TiKV reports it, which may be that of a tombstone.
    async fn reported_ttl(&self, call: &mut Call<'_>, key: &Key) -> Result<Option<Ttl>> {
        let request = |_: &CachedRegion| kvrpcpb::RawGetKeyTtlRequest {
            key: key.as_bytes().clone(),
            cf: self.cf(),
            ..Default::default()
        };
        let options = SendOptions::new(RequestKind::Get);
        let (_, response) =
            send_to(self.cluster, call, LookupKey::At(key), &options, request).await?;
        refused(&response.error)?;
        let ttl = match response.ttl {
            0 => Ttl::Never,
            secs => Ttl::In(Duration::from_secs(secs)),
        };
        Ok((!response.not_found).then_some(ttl))
    }

    /// If the key holds `previous`, writes `new`, or deletes the key if `new` is `None`. If
    /// `ttl_secs` is zero, the value never expires.
    pub(crate) async fn swap(
        &self,
        call: &mut Call<'_>,
        key: &Key,
        previous: Option<Value>,
        new: Option<Value>,
        ttl_secs: u64,
    ) -> Result<Swap> {
        if !self.options.atomic {
            return Err(Error::invalid_argument(
                "compare-and-swap needs a client of `with_atomic`, which all writers of the key \
                 must be",
            ));
        }
        check_key(call.config(), key)?;
        let previous_value = previous.clone().map(Value::into_bytes).unwrap_or_default();
        let new_len = new.as_ref().map_or(0, |new| new.len());
        let queued = self.admit(key.len() + previous_value.len() + new_len)?;

        // Development builds of TiKV that predate the `delete` field write `value` instead. So a
        // deletion sends the expected value, which leaves the key's value unchanged there.
        let value = new.as_ref().map_or(&previous_value, Value::as_bytes);
        let request = |_: &CachedRegion| kvrpcpb::RawCasRequest {
            key: key.as_bytes().clone(),
            value: value.clone(),
            previous_not_exist: previous.is_none(),
            previous_value: previous_value.clone(),
            delete: new.is_none(),
            ttl: ttl_secs,
            cf: self.cf(),
            ..Default::default()
        };
        let options = self.write_options();
        let lookup = LookupKey::At(key);
        let sending = pin!(send_to(self.cluster, call, lookup, &options, request));
        let sent = queued.during(sending).await;
        let (_, response) = sent.map_err(|failed| self.write_failed(failed))?;
        refused(&response.error)?;
        Ok(Swap {
            swapped: response.succeed,
            previous: (!response.previous_not_exist).then_some(response.previous_value),
        })
    }

    /// Reads the value of each of the `keys`, which are sorted and distinct.
    pub(crate) async fn batch_get(
        &self,
        call: &mut Call<'_>,
        keys: &[Key],
    ) -> Result<Vec<Option<Bytes>>> {
        let found = Mutex::new(vec![None; keys.len()]);
        let KeyBatching { weight, limit } = self.key_batching();
        let work = KeyWork {
            items: keys,
            key: key_of,
            weight,
            options: SendOptions {
                // A large batch promises to read its keys at one point in time.
                is_divisible: !self.options.has_large_batches,
                ..SendOptions::new(RequestKind::Scan)
            },
            request: |keys: Vec<&Key>| kvrpcpb::RawBatchGetRequest {
                keys: to_bytes(keys),
                cf: self.cf(),
                ..Default::default()
            },
            on_response: |_, response: kvrpcpb::RawBatchGetResponse| {
                let mut found = found.lock();
                let mut next = 0;
                for pair in response.pairs {
                    if let Some(error) = pair.error {
                        return Err(KeyFailure::from(*error).into_error());
                    }
                    let item = index_of(keys, &pair.key, next)?;
                    found[item] = Some(pair.value);
                    next = item + 1;
                }
                Ok(())
            },
        };
        self.in_batches(call, &work, keys.len(), limit).await?;
        Ok(found.into_inner())
    }

    /// Writes many pairs. The last value of a key wins. Each region's part is applied separately.
    pub(crate) async fn batch_put(&self, call: &mut Call<'_>, pairs: Vec<Pair>) -> Result<()> {
        for pair in &pairs {
            check_key(call.config(), &pair.key)?;
        }
        let by_key = pairs.into_iter().map(|pair| (pair.key.clone(), pair));
        let pairs: Vec<Pair> = by_key.collect::<BTreeMap<_, _>>().into_values().collect();
        let work = KeyWork {
            items: &pairs,
            key: |pair: &Pair| &pair.key,
            weight: |pair: &Pair| pair.key.len() + pair.value.len(),
            options: self.write_options(),
            request: |pairs: Vec<&Pair>| kvrpcpb::RawBatchPutRequest {
                ttls: pairs.iter().map(|pair| pair.ttl_secs).collect(),
                pairs: pairs.into_iter().map(Pair::to_message).collect(),
                cf: self.cf(),
                for_cas: self.options.atomic,
                ..Default::default()
            },
            on_response: |_, response: kvrpcpb::RawBatchPutResponse| refused(&response.error),
        };
        let queued = self.admit(pairs.iter().map(work.weight).sum())?;
        let sending = pin!(self.in_batches(call, &work, pairs.len(), BATCH_BYTES));
        let done = queued.during(sending).await;
        done.map_err(|failed| self.write_failed(failed))
    }

    /// Deletes many keys. Each region's part is applied separately.
    pub(crate) async fn batch_delete(&self, call: &mut Call<'_>, keys: Vec<Key>) -> Result<()> {
        for key in &keys {
            check_key(call.config(), key)?;
        }
        let keys = sorted_keys(keys);
        let KeyBatching { mut weight, limit } = self.key_batching();
        if self.options.has_large_batches && self.cluster.regions.codec().keyspace().is_some() {
            weight = |key| key.len().max(DELETED_KEY_BYTES_MIN);
        }
        let work = KeyWork {
            items: &keys,
            key: key_of,
            weight,
            options: self.write_options(),
            request: |keys: Vec<&Key>| kvrpcpb::RawBatchDeleteRequest {
                keys: to_bytes(keys),
                cf: self.cf(),
                for_cas: self.options.atomic,
                ..Default::default()
            },
            on_response: |_, response: kvrpcpb::RawBatchDeleteResponse| refused(&response.error),
        };
        let queued = self.admit(keys.iter().map(|key| key.len()).sum())?;
        let sending = pin!(self.in_batches(call, &work, keys.len(), limit));
        let done = queued.during(sending).await;
        done.map_err(|failed| self.write_failed(failed))
    }

    fn key_batching(&self) -> KeyBatching {
        if self.options.has_large_batches {
            KeyBatching {
                weight: |key| key.len(),
                limit: LARGE_BATCH_BYTES,
            }
        } else {
            KeyBatching {
                weight: |_| 1,
                limit: BATCH_KEYS,
            }
        }
    }

    /// Sends the batches, several at a time. The first error stops those that have not been sent.
    async fn in_batches(
        &self,
        call: &mut Call<'_>,
        work: &impl BatchWork,
        items: usize,
        batch_limit: usize,
    ) -> Result<(), Failed> {
        let mut policy = FanOutPolicy::new(batch_limit, RawWork::Keys.concurrency(call.config()));
        policy.metrics = FanOutMetrics::Off;
        let done = fan_out(self.cluster, call, work, (0..items).collect(), policy).await;
        done.map_err(|failed| failed.for_rows(items))
    }

    /// Fetches at most `limit` rows of a scan, and moves the cursor past them. A page may be empty
    /// although the scan is not done.
    pub(crate) async fn scan_page(
        &self,
        call: &mut Call<'_>,
        cursor: &mut ScanCursor,
        limit: u32,
    ) -> Result<Page> {
        if self.cluster.background.is_closed() {
            return Err(Error::Closed);
        }
        let Some(lookup) = cursor.lookup_key() else {
            return Ok(Page::owned(Vec::new()));
        };

        let limit = limit.min(PAGE_MAX);
        call.keep_rows_encoded();
        let request = |region: &CachedRegion| {
            let part = cursor.part(region.range());
            let (start_key, end_key) = part.wire_bounds(cursor.reverse);
            Command::RawScan(kvrpcpb::RawScanRequest {
                start_key,
                end_key,
                limit,
                reverse: cursor.reverse,
                key_only: cursor.keys_only,
                cf: self.cf(),
                ..Default::default()
            })
        };
        let mut options = SendOptions::new(RequestKind::Scan);
        options.is_divisible = true;
        // The row limit is kept from page to page, so that a reduction after a timeout lasts.
        call.row_limit = cursor.row_limit;
        let (region, response) = send_to(self.cluster, call, lookup, &options, request).await?;

        let page = match response {
            Response::RawScanPage(rows) => Page::encoded(rows),
            response => {
                let pairs = response_to::<kvrpcpb::RawScanRequest>(response)?.kvs;
                let row = |pair: kvrpcpb::KvPair| match pair.error {
                    Some(error) => Err(KeyFailure::from(*error).into_error()),
                    None => Ok(KvPair::new(pair.key, pair.value)),
                };
                Page::owned(pairs.into_iter().map(row).collect::<Result<_>>()?)
            }
        };
        cursor.row_limit = call.row_limit;
        cursor.accept(&page, region.range(), call.rows_requested)?;
        Ok(page)
    }
}

/// Checks the key's length: TiKV rejects long keys with a message that names no setting.
fn check_key(config: &ProtocolConfig, key: &Key) -> Result<()> {
    let size = key.len();
    let limit = config.requests.max_key_bytes;
    if size > limit {
        Err(Error::KeyTooLarge { size, limit })
    } else {
        Ok(())
    }
}

/// Returns the range to delete, with bounds that TiKV accepts, and a last key that needs a deletion
/// of its own.
///
/// A `KeyRange` represents an excluded start or an included end as that key followed by a zero
/// byte. For a key of the maximum length, such a bound is one byte longer than TiKV accepts.
pub(crate) fn split_delete_range(
    config: &ProtocolConfig,
    range: KeyRange,
) -> Result<(KeyRange, Option<Key>)> {
    let longest_key_before = |bound: &Key| match bound.split_last() {
        Some((0, key)) if key.len() == config.requests.max_key_bytes => Ok(Some(Key::from(key))),
        _ => check_key(config, bound).map(|()| None),
    };
    let excluded = longest_key_before(range.start())?;
    let included = range.end().map_or(Ok(None), longest_key_before)?;
    let start = match excluded {
        None => range.start().clone(),
        // The excluded key has the maximum length, so it is the only key with that prefix.
        Some(key) => match key.prefix_end() {
            Some(next) => next,
            None => return Ok((KeyRange::empty(), None)),
        },
    };
    let end = included.clone().or(range.end().cloned());
    let last = included.filter(|key| range.contains(key));
    Ok((KeyRange::new(start, end), last))
}

/// Rounds a time to live up to whole seconds. Rejects zero, which TiKV reads as "never expires".
pub(crate) fn whole_seconds(ttl: Duration) -> Result<u64> {
    if ttl.is_zero() {
        let message = "the time to live is zero; for a value that never expires, use the call \
                       without `_with_ttl`";
        return Err(Error::invalid_argument(message));
    }
    let partial_second = u64::from(ttl.subsec_nanos() > 0);
    Ok(ttl.as_secs().saturating_add(partial_second))
}

/// A value to be written.
pub(crate) struct Pair {
    pub(crate) key: Key,
    pub(crate) value: Value,
    /// The time to live; zero never expires.
    pub(crate) ttl_secs: u64,
}

impl Pair {
    /// Fails if the time to live is zero.
    pub(crate) fn new(key: Key, value: Value, ttl: Ttl) -> Result<Self> {
        let ttl_secs = match ttl {
            Ttl::Never => 0,
            Ttl::In(ttl) => whole_seconds(ttl)?,
        };
        Ok(Pair {
            key,
            value,
            ttl_secs,
        })
    }

    fn to_message(&self) -> kvrpcpb::KvPair {
        kvrpcpb::KvPair {
            key: self.key.as_bytes().clone(),
            value: self.value.as_bytes().clone(),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_concurrency_that_is_set_applies_to_all_calls() {
        for (set, expected) in [
            (0, ([128, 128, 16], 24)),
            (1, ([1; 3], 1)),
            (16, ([16; 3], 16)),
            (128, ([128; 3], 128)),
        ] {
            let mut config = ProtocolConfig::default();
            config.requests.raw_concurrency = set;
            let works = [RawWork::Keys, RawWork::WholeRegions, RawWork::Scans];
            let found = works.map(|work| work.concurrency(&config));
            assert_eq!((found, requests_per_store(&config)), expected);
        }
    }

    #[test]
    fn a_time_to_live_is_sent_in_whole_seconds_rounded_up() {
        for (millis, secs) in [(1, 1), (999, 1), (1_000, 1), (1_001, 2), (60_000, 60)] {
            assert_eq!(whole_seconds(Duration::from_millis(millis)), Ok(secs));
        }
        assert_eq!(whole_seconds(Duration::MAX), Ok(u64::MAX));
        assert!(whole_seconds(Duration::ZERO).is_err());
    }
}
