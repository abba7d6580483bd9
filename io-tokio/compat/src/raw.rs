//! The client of the raw API, which has no transactions.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use tikv::request::proto::kvrpcpb;

use crate::backoff::{Backoff, DEFAULT_REGION_BACKOFF};
use crate::config::{Config, DEFAULT_TIMEOUT};
use crate::error::{Call, Error, Result, pd_error};
use crate::kv::{Key, KvPair, Value, found, native_key, native_keys, owned, pair};
use crate::proto::Region;
use crate::range::{BoundRange, native_range};
use crate::request::{backoff_weight, retry_timeout};
use crate::scan;

const MAX_SCAN_LIMIT: u32 = 10_240;

/// A column family of TiKV. See the warning at [`tikv::ColumnFamily`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ColumnFamily {
    /// The one that is used unless another is chosen.
    Default,
    /// The column family of locks.
    Lock,
    /// The column family of commit records.
    Write,
}

impl ColumnFamily {
    fn name_and_native(&self) -> (&'static str, tikv::ColumnFamily) {
        match self {
            Self::Default => ("default", tikv::ColumnFamily::Default),
            Self::Lock => ("lock", tikv::ColumnFamily::Lock),
            Self::Write => ("write", tikv::ColumnFamily::Write),
        }
    }
}

impl TryFrom<&str> for ColumnFamily {
    type Error = Error;

    fn try_from(name: &str) -> Result<Self> {
        let mut all = [Self::Default, Self::Lock, Self::Write].into_iter();
        let named = all.find(|family| family.name_and_native().0 == name);
        named.ok_or_else(|| Error::ColumnFamilyError(name.into()))
    }
}

impl TryFrom<String> for ColumnFamily {
    type Error = Error;

    fn try_from(name: String) -> Result<Self> {
        name.as_str().try_into()
    }
}

impl fmt::Display for ColumnFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name_and_native().0)
    }
}

/// A client of the raw API, over a [`tikv::RawClient`]. Cheap to clone.
///
/// A write that fails or is dropped may still be applied. Batches and ranges are not atomic.
/// The limit of a scan may be at most 10,240.
#[derive(Clone, Debug)]
pub struct Client {
    native: tikv::RawClient,
    /// The same, with the retries of `backoff` and the batches of `tikv-client`.
    tuned: tikv::RawClient,
    request_timeout: Duration,
    backoff: Backoff,
    is_atomic: bool,
}

impl From<tikv::RawClient> for Client {
    /// Wraps a native client, with the default timeout and backoff. For compare-and-swap, call
    /// [`with_atomic_for_cas`](Client::with_atomic_for_cas) on the result.
    fn from(native: tikv::RawClient) -> Self {
        Self::wrap(native, DEFAULT_TIMEOUT)
    }
}

macro_rules! scans {
    ($($(#[$doc:meta])* $name:ident -> $Row:ty = $read:ident $(.$reverse:ident)?;)*) => {$(
        $(#[$doc])*
        pub async fn $name(&self, range: impl Into<BoundRange>, limit: u32) -> Result<Vec<$Row>> {
            check_limit(limit)?;
            let mut scan = self.tuned.scan(native_range(range))$(.$reverse())?;
            if limit > scan::ONE_PAGE_ROWS {
                // Raw pages share no snapshot, so a region must not take several.
                scan = scan.page_size(limit);
            }
            scan::$read(scan, limit).await.map_err(raw_error)
        }
    )*};
}

impl Client {
    /// Connects with the default options. Fails if no endpoint of PD responds in time.
    pub async fn new<S: Into<String>>(pd_endpoints: Vec<S>) -> Result<Self> {
        Self::new_with_config(pd_endpoints, Config::default()).await
    }

    /// Connects with these options. Fails if no endpoint of PD responds in time.
    pub async fn new_with_config<S: Into<String>>(
        pd_endpoints: Vec<S>,
        config: Config,
    ) -> Result<Self> {
        #[cfg(feature = "sim")]
        if let Some((cluster, native)) = config.simulated() {
            let (driver, endpoints) = (cluster.driver(), cluster.pd_endpoints());
            let native = tikv::RawClient::connect_on(driver, endpoints, native)
                .await
                .map_err(pd_error)?;
            return Ok(Self::wrap(native, config.request_timeout()));
        }
        let (native, endpoints) = config.native(pd_endpoints);
        let native = native.connect_raw(endpoints).await.map_err(pd_error)?;
        Ok(Self::wrap(native, config.request_timeout()))
    }

    fn wrap(native: tikv::RawClient, request_timeout: Duration) -> Self {
        let backoff = DEFAULT_REGION_BACKOFF;
        let tuned = tune(&native, &backoff, request_timeout);
        Self {
            native,
            tuned,
            request_timeout,
            backoff,
            is_atomic: false,
        }
    }

    /// Returns the native client, with the column family and the mode of this one.
    pub fn native(&self) -> &tikv::RawClient {
        &self.native
    }

    /// Converts into the [native client](Self::native).
    pub fn into_native(self) -> tikv::RawClient {
        self.native
    }

    fn with_native(&self, native: tikv::RawClient, backoff: Backoff) -> Self {
        let tuned = tune(&native, &backoff, self.request_timeout);
        Self {
            native,
            tuned,
            backoff,
            ..*self
        }
    }

    /// Returns a client that uses this column family.
    #[must_use]
    pub fn with_cf(&self, cf: ColumnFamily) -> Self {
        let native = self.native.with_column_family(cf.name_and_native().1);
        self.with_native(native, self.backoff.clone())
    }

    /// Returns a client whose calls retry for as long as this schedule could take.
    #[must_use]
    pub fn with_backoff(&self, backoff: Backoff) -> Self {
        let weight = backoff_weight(retry_timeout(&backoff, self.request_timeout));
        let native = self.native.with_retries(backoff.retries_left() > 0);
        self.with_native(native.with_backoff_weight(weight), backoff)
    }

    /// Returns a client that has [`compare_and_swap`](Self::compare_and_swap), and whose writes are
    /// atomic with respect to it. A write whose response is lost is [`Error::UndeterminedError`].
    #[must_use]
    pub fn with_atomic_for_cas(&self) -> Self {
        let client = self.with_native(self.native.with_atomic(), self.backoff.clone());
        Self {
            is_atomic: true,
            ..client
        }
    }

    /// Reads the value of a key.
    pub async fn get(&self, key: impl Into<Key>) -> Result<Option<Value>> {
        let value = self.tuned.get(native_key(key)).await;
        value.map(owned).map_err(raw_error)
    }

    /// Reads many keys. Returns those that have a value, in key order.
    pub async fn batch_get(
        &self,
        keys: impl IntoIterator<Item = impl Into<Key>>,
    ) -> Result<Vec<KvPair>> {
        let keys = native_keys(keys);
        let values = self.tuned.batch_get(&keys).await;
        Ok(found(&keys, values.map_err(raw_error)?))
    }

    /// Returns the seconds until a key expires: zero if it never does, `None` if it has no value.
    pub async fn get_key_ttl_secs(&self, key: impl Into<Key>) -> Result<Option<u64>> {
        let ttl = self.tuned.ttl(native_key(key)).await;
        Ok(ttl.map_err(raw_error)?.map(|ttl| match ttl {
            tikv::Ttl::Never => 0,
            tikv::Ttl::In(time) => time.as_secs(),
        }))
    }

    /// Writes a value.
    pub async fn put(&self, key: impl Into<Key>, value: impl Into<Value>) -> Result<()> {
        let write = self.tuned.put(native_key(key), value.into());
        write.await.map_err(raw_error)
    }

    /// Writes a value that expires after `ttl_secs`, or never for zero.
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
        ttl_secs: u64,
    ) -> Result<()> {
        if ttl_secs == 0 {
            return self.put(key, value).await;
        }
        let (key, ttl) = (native_key(key), Duration::from_secs(ttl_secs));
        let write = self.tuned.put_with_ttl(key, value.into(), ttl);
        write.await.map_err(raw_error)
    }

    /// Writes many values.
    pub async fn batch_put(
        &self,
        pairs: impl IntoIterator<Item = impl Into<KvPair>>,
    ) -> Result<()> {
        let pairs: Vec<(Key, Value)> = pairs.into_iter().map(|pair| pair.into().into()).collect();
        let write = self.tuned.batch_put(pairs);
        write.await.map_err(batch_error)
    }

    /// Writes many values, each with the next of `ttls`, as [`put_with_ttl`](Self::put_with_ttl)
    /// does. Fails, and writes nothing, if there are fewer TTLs than pairs.
    pub async fn batch_put_with_ttl(
        &self,
        pairs: impl IntoIterator<Item = impl Into<KvPair>>,
        ttls: impl IntoIterator<Item = u64>,
    ) -> Result<()> {
        let rows: Option<Vec<_>> = {
            let mut ttls = ttls.into_iter().map(|secs| match secs {
                0 => tikv::Ttl::Never,
                _ => tikv::Ttl::In(Duration::from_secs(secs)),
            });
            let row = |KvPair(key, value)| Some((key, value, ttls.next()?));
            pairs.into_iter().map(Into::into).map(row).collect()
        };
        let rows =
            rows.ok_or_else(|| Error::StringError("there are fewer TTLs than pairs".into()))?;
        let write = self.tuned.batch_put_with_expiry(rows);
        write.await.map_err(batch_error)
    }

    /// Deletes a key, whether or not it exists.
    pub async fn delete(&self, key: impl Into<Key>) -> Result<()> {
        let write = self.tuned.delete(native_key(key));
        write.await.map_err(raw_error)
    }

    /// Deletes many keys. [`Error::UnsupportedMode`] if the client is atomic.
    pub async fn batch_delete(&self, keys: impl IntoIterator<Item = impl Into<Key>>) -> Result<()> {
        self.require_atomic(false)?;
        let keys = native_keys(keys);
        let write = self.tuned.batch_delete(keys);
        write.await.map_err(batch_error)
    }

    /// Deletes all keys of a range. **With an empty end, that is every key from its start on.**
    /// [`Error::UnsupportedMode`] if the client is atomic.
    pub async fn delete_range(&self, range: impl Into<BoundRange>) -> Result<()> {
        self.require_atomic(false)?;
        let write = self.tuned.delete_range(native_range(range));
        write.await.map_err(batch_error)
    }

    scans! {
        /// Reads the first `limit` pairs of a range.
        scan -> KvPair = pairs;
        /// Reads the last `limit` pairs of a range, in descending order.
        scan_reverse -> KvPair = pairs.reverse;
        /// Reads the first `limit` keys of a range.
        scan_keys -> Key = keys;
        /// Reads the last `limit` keys of a range, in descending order.
        scan_keys_reverse -> Key = keys.reverse;
    }

    /// Reads the first `each_limit` pairs of each range, one range after the other.
    pub async fn batch_scan(
        &self,
        ranges: impl IntoIterator<Item = impl Into<BoundRange>>,
        each_limit: u32,
    ) -> Result<Vec<KvPair>> {
        let (ranges, limit) = (native_ranges(ranges), check_limit(each_limit)?);
        let lists = self.tuned.batch_scan(ranges, limit).await;
        let rows = lists.map_err(raw_error)?.into_iter().flatten();
        Ok(rows.map(|row| pair(row.key(), row.value())).collect())
    }

    /// Reads like [`batch_scan`](Self::batch_scan), but only the keys.
    pub async fn batch_scan_keys(
        &self,
        ranges: impl IntoIterator<Item = impl Into<BoundRange>>,
        each_limit: u32,
    ) -> Result<Vec<Key>> {
        let (ranges, limit) = (native_ranges(ranges), check_limit(each_limit)?);
        let lists = self.tuned.batch_scan_keys(ranges, limit);
        let keys = lists.await.map_err(raw_error)?.into_iter().flatten();
        Ok(keys.map(|key| Key(key.to_vec())).collect())
    }

    /// Writes `new_value` if the key has `previous_value`, or no value for `None`. Returns the
    /// value that it had, and whether it was written. [`Error::UnsupportedMode`] unless the client
    /// is [atomic](Self::with_atomic_for_cas).
    pub async fn compare_and_swap(
        &self,
        key: impl Into<Key>,
        previous_value: impl Into<Option<Value>>,
        new_value: impl Into<Value>,
    ) -> Result<(Option<Value>, bool)> {
        self.require_atomic(true)?;
        let (key, previous, value) = (native_key(key), previous_value.into(), new_value.into());
        let swap = self.tuned.compare_and_swap(key, previous, value);
        let swap = swap.await.map_err(raw_error)?;
        Ok((owned(swap.previous), swap.swapped))
    }

    /// Calls a coprocessor plugin in each region of the ranges, up to 16 at once.
    /// `request_builder` makes the request for a region and its part of the ranges. Returns these
    /// parts with their responses, in key order.
    pub async fn coprocessor(
        &self,
        copr_name: impl Into<String>,
        copr_version_req: impl Into<String>,
        ranges: impl IntoIterator<Item = impl Into<BoundRange>>,
        request_builder: impl Fn(Region, Vec<Range<Key>>) -> Vec<u8> + Send + Sync + 'static,
    ) -> Result<Vec<(Vec<Range<Key>>, Vec<u8>)>> {
        let request = kvrpcpb::RawCoprocessorRequest {
            copr_name: copr_name.into(),
            copr_version_req: copr_version_req.into(),
            ..Default::default()
        };
        semver::VersionReq::parse(&request.copr_version_req)?;
        let request = self.tuned.send(request);
        let request = request.over_with(native_ranges(ranges), move |region, parts| {
            request_builder(region.into(), key_ranges(parts))
        });
        let (mut replies, mut responses) = (request.stream(), Vec::new());
        while let Some(reply) = replies.try_next().await.map_err(raw_error)? {
            let message = reply.message.error;
            if !message.is_empty() {
                return Err(Error::MultipleKeyErrors(vec![Error::KvError { message }]));
            }
            responses.push((key_ranges(&reply.ranges), reply.message.data.to_vec()));
        }
        responses.sort_by_cached_key(|(parts, _)| parts.first().map(|it| it.start.clone()));
        Ok(responses)
    }

    fn require_atomic(&self, is_atomic: bool) -> Result<()> {
        if self.is_atomic == is_atomic {
            Ok(())
        } else {
            Err(Error::UnsupportedMode)
        }
    }
}

fn tune(native: &tikv::RawClient, backoff: &Backoff, request_timeout: Duration) -> tikv::RawClient {
    let limit = retry_timeout(backoff, request_timeout);
    native.with_retry_timeout(limit).with_large_batches()
}

fn native_ranges(ranges: impl IntoIterator<Item = impl Into<BoundRange>>) -> Vec<tikv::KeyRange> {
    ranges.into_iter().map(native_range).collect()
}

fn key_ranges(native: &[tikv::KeyRange]) -> Vec<Range<Key>> {
    let bounds = |it: &tikv::KeyRange| Key(it.start().to_vec())..Key(it.wire_end().to_vec());
    native.iter().map(bounds).collect()
}

fn check_limit(limit: u32) -> Result<usize> {
    match limit {
        ..=MAX_SCAN_LIMIT => Ok(limit as usize),
        _ => Err(Error::MaxScanLimitExceeded {
            limit,
            max_limit: MAX_SCAN_LIMIT,
        }),
    }
}

fn raw_error(error: tikv::Error) -> Error {
    Call::Raw.error(error)
}

fn batch_error(error: tikv::Error) -> Error {
    Call::RawBatchWrite.error(error)
}
