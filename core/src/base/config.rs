//! The options of one client. No option is process-wide.

use std::num::{NonZeroU32, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use tikv_proto::kvrpcpb;

use super::error::{Error, Result};
use super::keyspace::{ID_MAX, Keyspace};
pub use super::unit_warnings::duration_warning;
#[cfg(feature = "serde")]
pub use super::units::{deserialize_duration, deserialize_size};

/// The options of the protocol. Applications set them in `tikv::Config`, which has the same
/// sections.
///
/// ```
/// use std::time::Duration;
/// use tikv_core::ProtocolConfig;
///
/// let mut config = ProtocolConfig::default();
/// config.pd.timeout = Duration::from_secs(1);
/// config.validate()?;
/// # Ok::<(), tikv_core::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ProtocolConfig {
    /// The keyspace whose keys the client reads and writes, for clusters with API version 2.
    /// Default none, for clusters with API version 1 (client-go: `WithKeyspace`, `WithAPIVersion`).
    pub keyspace: Option<Keyspace>,
    /// The total timeout for connecting. Default 10 s.
    pub connect_timeout: Duration,
    /// The timeout of each call, with its retries, unless `with_timeout` sets another. Default
    /// none.
    pub timeout: Option<Duration>,
    /// The multiplier for all backoff budgets. Default 2 (client-go: `BackOffWeight`). If the
    /// multiplier is not 2, the budgets also apply to calls with a timeout.
    pub backoff_weight: NonZeroU32,
    /// Whether a request whose leader can't be reached goes through another store, or another
    /// member of PD. Default off (client-go: `EnableForwarding`).
    pub forwarding: bool,
    /// Whether a request with a resource group waits for the group's request units. Default on. If
    /// this option is off, only TiKV enforces the group's limits (client-go:
    /// `EnableResourceControl`).
    pub resource_control: bool,
    /// Whether the cluster runs the next-generation storage engine. All reads go to leaders then,
    /// regardless of their options, and there is no fair locking. Default off (client-go: the build
    /// tag `nextgen`).
    pub next_gen: bool,
    /// The zone of this process. Requests to a store with another `zone` label count as cross-zone
    /// traffic. It does not affect the choice of replicas. Default none (client-go: `ZoneLabel`).
    pub zone: Option<String>,
    /// Requests to PD.
    pub pd: PdConfig,
    /// Timestamps.
    pub oracle: OracleConfig,
    /// The region cache.
    pub regions: RegionConfig,
    /// Stores.
    pub stores: StoreConfig,
    /// Requests to TiKV.
    pub requests: RequestConfig,
    /// Transactions.
    pub txn: TxnConfig,
}

/// The priority of requests in queues, in this process and in TiKV (client-go: `SetPriority`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Priority {
    /// For work that can wait.
    Low,
    /// The default.
    #[default]
    Normal,
    /// For urgent work.
    High,
}

impl Priority {
    /// The queue priority, on the scale of PD's resource groups.
    pub(crate) fn in_queue(self) -> u32 {
        match self {
            Priority::Low => 1,
            Priority::Normal => 8,
            Priority::High => 16,
        }
    }

    pub(crate) fn to_wire(self) -> kvrpcpb::CommandPri {
        match self {
            Priority::Low => kvrpcpb::CommandPri::Low,
            Priority::Normal => kvrpcpb::CommandPri::Normal,
            Priority::High => kvrpcpb::CommandPri::High,
        }
    }
}

/// Requests to PD.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct PdConfig {
    /// The timeout of one attempt of most requests to PD. Default 3 s.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub timeout: Duration,
    /// Whether the first lookup of a key's region goes to one of PD's followers, which takes load
    /// off PD's leader. If that lookup fails, or the region has changed, the client queries the
    /// leader. Default off (PD Go client: `EnableFollowerHandle`).
    pub follower_reads: bool,
    /// Stops region lookups while PD is overloaded. Default never.
    pub circuit_breaker: Option<CircuitBreaker>,
    /// The caller's name in requests to PD, in printable ASCII. PD 8.5 reads it only for HTTP.
    /// Default none, for `txnkv-client-rs` or `rawkv-client-rs` (client-go: `WithCallerComponent`).
    pub caller_component: Option<String>,
}

/// Suspends region lookups while PD is overloaded, so that it can recover. Calls that need a region
/// back off and retry, as after other failures of PD. (client-go:
/// `ChangePDRegionMetaCircuitBreakerSettings`)
///
/// ```
/// use tikv_core::{CircuitBreaker, ProtocolConfig};
///
/// let mut config = ProtocolConfig::default();
/// config.pd.circuit_breaker = Some(CircuitBreaker::default());
/// ```
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct CircuitBreaker {
    /// The percentage of requests that must fail to open the breaker: by timeout, broken connection
    /// or `ResourceExhausted`. Default 50.
    pub error_percent: u32,
    /// The time window over which the error rate is measured. Default 30 s.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub window: Duration,
    /// The minimum average request rate at which the breaker can open. Default 10.
    pub min_requests_per_second: u32,
    /// The time for which the breaker stays open. Default 10 s.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub cool_down: Duration,
    /// The number of requests that must succeed after `cool_down` to close the breaker. Default 1.
    pub probes: u32,
}

/// Timestamps.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct OracleConfig {
    /// The maximum age of the cached timestamp for
    /// [`Oracle::low_resolution`](crate::Oracle::low_resolution) and for the expiry of locks. As
    /// long as no lock blocks a read, the read accepts an older cached timestamp. Default 2 s.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub low_resolution_interval: Duration,
    /// Whether [`Oracle::safe_timestamp`](crate::Oracle::safe_timestamp) first requests PD's
    /// minimum resolved timestamps over HTTP, and queries only the stores for which PD has none.
    /// PD's values come from the leaders of regions, so a follower may still be behind them.
    /// Default false (client-go: `WithPDHTTPClient`).
    pub safe_timestamps_from_pd: bool,
}

/// The region cache.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct RegionConfig {
    /// The idle time after which a cached region is reloaded. Default 600 s, plus up to
    /// `ttl_jitter` (client-go: `RegionCacheTTL`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub ttl: Duration,
    /// The maximum random addition to `ttl`. Default 60 s.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub ttl_jitter: Duration,
    /// Whether connecting loads all regions of the client's keys into the cache. If loading does
    /// not end within `connect_timeout`, the client connects with the regions loaded so far.
    /// Default off (client-go: `EnablePreload`).
    pub preload: bool,
    /// The interval between background reloads of all regions of the client's keys. Default none
    /// (client-go: `RegionsRefreshInterval`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub refresh_interval: Option<Duration>,
}

/// Stores.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct StoreConfig {
    /// The maximum number of this client's requests in flight to the regions of one store. Further
    /// requests fail with [`Error::TooManyRequests`]. Default none (client-go: `store-limit`).
    ///
    /// The limit does not apply to pessimistic lock requests, commit requests, rollbacks, lock
    /// resolution, status checks and heartbeats. It applies to prewrites, retries and each part of
    /// a batch, so a raw write that fails with this error may have been applied. A call that sends
    /// many requests lowers its own concurrency to this limit.
    pub max_in_flight: Option<NonZeroU32>,
    /// The timeout of a health check of a store that may be unreachable. Default 1 s
    /// (client-go: `store-liveness-timeout`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub liveness_timeout: Duration,
    /// The interval for reloading all stores, with their addresses and labels, from PD.
    /// Default 10 s (client-go: `StoresRefreshInterval`). After two minutes without a request to a
    /// store, the interval is at least a minute.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub refresh_interval: Duration,
}

impl Default for StoreConfig {
    fn default() -> Self {
        StoreConfig {
            max_in_flight: None,
            liveness_timeout: Duration::from_secs(1),
            refresh_interval: Duration::from_secs(10),
        }
    }
}

/// Requests to TiKV.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct RequestConfig {
    /// The timeout of one attempt of a point read or a write. Default 30 s (client-go:
    /// `ReadTimeoutShort`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub timeout: Duration,
    /// The timeout of one attempt of a read of many rows. Default 60 s (client-go:
    /// `ReadTimeoutMedium`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub range_timeout: Duration,
    /// The time after which TiKV may drop a write that is still waiting. It must be below
    /// `timeout`: a write that TiKV executes after the client's timeout makes an outcome
    /// undetermined. Default 20 s.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub write_execution_limit: Duration,
    /// The number of rows in the first page of a scan, unless pages are sized by bytes. Default
    /// 256.
    pub page_size: u32,
    /// The rule for the size of a scan's pages.
    pub page_sizing: PageSizing,
    /// The maximum number of requests in flight for one raw call. Default 0, which chooses the
    /// limit by call. The limit does not apply to the requests that one scan sends to several
    /// regions at once.
    ///
    /// With 0, the limit is 16 for `batch_scan` and 128 for other calls. If `stores.max_in_flight`
    /// is set, 0 means 16 for all calls.
    ///
    /// With 0, a range deletion or a checksum also has at most 24 requests in flight for each store
    /// that leads regions when the call begins. If leaders move to another store during the call,
    /// that store also gets their share of the requests.
    pub raw_concurrency: usize,
    /// The maximum size of an encoded key; the same as TiKV's `storage.max-key-size`. The encoding
    /// of transactional keys adds one byte to every eight, so with the default of 8 KiB such a key
    /// can have up to 7279 bytes. In a keyspace, the keyspace prefix counts as part of the key.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_size"))]
    pub max_key_bytes: usize,
    /// The limit on the bytes of keys and values that the client's commits, lock calls, flushes and
    /// raw writes have queued or in flight. Default 1 GiB.
    ///
    /// At the limit, a new call of these kinds fails with [`Error::TooManyRequests`] before
    /// anything is sent. Clean-up and transactions that have locks are not refused. A single write
    /// may be larger than the limit.
    ///
    /// The requests of reads, except scans, have a separate limit of the same size. At that limit,
    /// a read waits until the call's deadline. If the call has no deadline, the read waits for at
    /// most `timeout`.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_size"))]
    pub max_queued_bytes: usize,
    /// Whether requests name TiDB as their origin. TiKV then tolerates timestamps that are slightly
    /// ahead of PD's, which it otherwise refuses. Only for programs that are part of TiDB. Default
    /// off (client-go: `SetDefaultRequestOrigin`).
    pub tidb_origin: bool,
}

/// Transactions.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct TxnConfig {
    /// The TTL of a lock that heartbeats extend. At most 24 h. Default 20 s (client-go:
    /// `ManagedLockTTL`).
    ///
    /// If a client crashes, the locks of its pessimistic or large transactions expire this long
    /// after the last heartbeat. The locks of a small optimistic commit expire after about 3 s.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub lock_ttl: Duration,
    /// The total lock wait timeout of each pessimistic lock call, unless the transaction's options
    /// set another. With zero, a lock call does not wait. `scan_for_update` makes one lock call for
    /// each group of rows. Default 50 s (client-go: no limit).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub lock_timeout: Duration,
    /// The first backoff of a read or a commit that meets the lock of a live transaction. Each
    /// later backoff doubles, up to 3 s. The value must be from 2 ms to 3 s. Default 10 ms
    /// (client-go: `BackoffLockFast`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub lock_backoff: Duration,
    /// The size of keys and values at which a region's mutations are split into several requests.
    /// A request also ends before TiKV would write more than 7 MiB for it, which includes a copy of
    /// the primary key in each lock. Default 16 KiB (client-go: `TxnCommitBatchSize`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_size"))]
    pub commit_batch_bytes: usize,
    /// The maximum number of requests in flight for one commit, and of keys in the lock calls of
    /// one transaction that run together. Pipelined transactions flush and resolve their locks with
    /// options of their own. Default 128.
    pub commit_concurrency: usize,
    /// Whether small transactions use async commit, which saves one round trip. Default on
    /// (client-go: `SetEnableAsyncCommit`, off).
    pub async_commit: bool,
    /// The maximum number of keys in an async commit. Default 256
    /// (client-go: `AsyncCommit.KeysLimit`).
    pub async_commit_max_keys: usize,
    /// The maximum total size of the keys in an async commit, in bytes. Default 4 KiB
    /// (client-go: `AsyncCommit.TotalKeySizeLimit`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_size"))]
    pub async_commit_max_bytes: usize,
    /// Whether a transaction that fits into one request uses one-phase commit (1PC). Default on
    /// (client-go: `SetEnable1PC`, off).
    pub one_pc: bool,
    /// The maximum lead of an async or one-phase commit timestamp over PD's time. Beyond this, the
    /// commit falls back to two phases. At most 24 h. Default 2 s (client-go:
    /// `AsyncCommit.SafeWindow`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub safe_window: Duration,
    /// The age at which heartbeats end; the locks expire up to `lock_ttl` later. Pipelined
    /// transactions have `max_pipelined_lock_ttl`. Default 1 h (client-go: `MaxTxnTTL`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub max_lock_ttl: Duration,
    /// The age at which the heartbeats of a pipelined transaction end, whatever `max_lock_ttl` is.
    /// The first heartbeat that is due after that age makes later flushes and the commit fail with
    /// [`Error::Restart`]. For more than 24 h, raise `max_age`, too.
    /// Default 24 h (client-go: `MaxPipelinedTxnTTL`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub max_pipelined_lock_ttl: Duration,
    /// The age at which a transaction may no longer commit writes. Default 24 h. With causal
    /// consistency, the wait for the client's first timestamp may not count.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub max_age: Duration,
    /// The maximum size of one key and its value in a transaction, in bytes. Default 6 MiB, below
    /// the 8 MiB that TiKV accepts in one Raft entry.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_size"))]
    pub max_entry_bytes: usize,
    /// The maximum size of all keys and values of a transaction, in bytes. Default 100 MiB.
    /// Pipelined transactions have no limit.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_size"))]
    pub max_bytes: usize,
    /// The maximum size of the reads of a [serializable](crate::TransactionOptions::serializable)
    /// transaction that writes, in bytes: the keys and values, and 80 bytes for each row and range.
    /// If the reads exceed this size, the transaction can still read, but a commit with writes or
    /// locks fails with [`Error::TransactionTooLarge`]. Default 16 MiB.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_size"))]
    pub read_set_max_bytes: usize,
    /// The number of keys from which a region is split before a write. If one commit, lock call or
    /// flush has this many keys and more than `presplit_bytes` for one region, the client splits
    /// the region first. The split spreads the load over several stores. Default 100,000.
    pub presplit_keys: usize,
    /// The bytes of keys and values in each part of a region that is split because of
    /// `presplit_keys`. Default 32 MiB.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_size"))]
    pub presplit_bytes: usize,
    /// Enables local latches. The value is the number of keys whose last commit is remembered.
    /// Default none (client-go: `TxnLocalLatches`).
    ///
    /// With latches, optimistic commits of this client that write the same keys run one after the
    /// other, and a commit that is certain to conflict fails without a request. A transaction with
    /// more keys than this value takes no latches. A group commit takes latches only on busy keys.
    pub local_latches: Option<NonZeroUsize>,
    /// A pipelined transaction writes to TiKV once it has this many keys in memory, and
    /// [`flush_min_bytes`](Self::flush_min_bytes). Default 10,000 (client-go: `MinFlushKeys`).
    pub flush_min_keys: usize,
    /// See [`flush_min_keys`](Self::flush_min_keys). Default 16 MiB (client-go: `MinFlushMemSize`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_size"))]
    pub flush_min_bytes: usize,
    /// At this size, the buffer of a pipelined transaction is flushed whatever its number of keys,
    /// and writes wait while another flush is running. Peak memory is about twice this value.
    /// Default 128 MiB (client-go: `ForceFlushMemSizeThreshold`).
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_size"))]
    pub flush_max_bytes: usize,
    /// The maximum number of concurrent commits, lock calls, flushes and lock clean-ups. At the
    /// limit, a transaction without locks fails to commit, lock or flush with
    /// [`Error::TooManyRequests`], before anything is sent. Default 100,000.
    pub max_background_tasks: usize,
    /// The maximum number of stalled background tasks. A task is stalled if no caller waits for it,
    /// it has made no progress for 2 s, and it has a request at a store that does not respond. At
    /// the limit, any further task that stalls is stopped, and other transactions resolve its
    /// locks. No call fails because of this limit. Default 64.
    pub max_stalled_tasks: usize,
    /// The number of keys from which the locks of an ended transaction are removed by region.
    /// Default 512 (client-go: `ResolveLockLiteThreshold`).
    ///
    /// If the transaction has at least this many keys in a region, all its locks there are removed
    /// at once. Otherwise the locks are removed key by key, which saves TiKV a scan, until a writer
    /// meets a second expired lock of that transaction. A `get` always removes only the lock of its
    /// own key.
    pub resolve_lock_lite_threshold: u64,
}

pub(crate) const DEFAULT_BACKOFF_WEIGHT: NonZeroU32 = NonZeroU32::MIN.saturating_add(1);

impl Default for ProtocolConfig {
    fn default() -> Self {
        ProtocolConfig {
            keyspace: None,
            connect_timeout: Duration::from_secs(10),
            timeout: None,
            backoff_weight: DEFAULT_BACKOFF_WEIGHT,
            forwarding: false,
            resource_control: true,
            next_gen: false,
            zone: None,
            pd: PdConfig::default(),
            oracle: OracleConfig::default(),
            regions: RegionConfig::default(),
            stores: StoreConfig::default(),
            requests: RequestConfig::default(),
            txn: TxnConfig::default(),
        }
    }
}

impl Default for PdConfig {
    fn default() -> Self {
        PdConfig {
            timeout: Duration::from_secs(3),
            follower_reads: false,
            circuit_breaker: None,
            caller_component: None,
        }
    }
}

impl Default for CircuitBreaker {
    fn default() -> Self {
        CircuitBreaker {
            error_percent: 50,
            window: Duration::from_secs(30),
            min_requests_per_second: 10,
            cool_down: Duration::from_secs(10),
            probes: 1,
        }
    }
}

impl Default for OracleConfig {
    fn default() -> Self {
        OracleConfig {
            low_resolution_interval: Duration::from_secs(2),
            safe_timestamps_from_pd: false,
        }
    }
}

impl Default for RegionConfig {
    fn default() -> Self {
        RegionConfig {
            ttl: Duration::from_secs(600),
            ttl_jitter: Duration::from_secs(60),
            preload: false,
            refresh_interval: None,
        }
    }
}

/// The rule for the number of rows that a scan requests at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PageSizing {
    /// `ByBytes` if [`page_size`](RequestConfig::page_size) is 256, and `Doubling` otherwise.
    #[default]
    Auto,
    /// Pages of about 4 MiB, estimated from the rows read so far. A page has from 1 to 4,096 rows.
    /// The first page has 32 rows, unless the scan reads only keys or has a limit of up to 256.
    /// These numbers may change.
    ByBytes,
    /// The first page has `page_size` rows. The size doubles after each full page, up to 16 times
    /// `page_size` and at most 65,536 rows. If the scan's limit is at most four times `page_size`,
    /// `into_vec` requests all rows at once.
    Doubling,
    /// Pages of `page_size` rows, at most 65,536.
    Fixed,
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for PageSizing {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        const NAMES: &[&str] = &["auto", "by_bytes", "doubling", "fixed"];
        let text = String::deserialize(deserializer)?;
        let is_named = |name: &&str| name.eq_ignore_ascii_case(text.trim());
        let index = NAMES.iter().position(is_named);
        let index = index.ok_or_else(|| serde::de::Error::unknown_variant(&text, NAMES))?;
        Ok([Self::Auto, Self::ByBytes, Self::Doubling, Self::Fixed][index])
    }
}

impl Default for RequestConfig {
    fn default() -> Self {
        RequestConfig {
            timeout: Duration::from_secs(30),
            range_timeout: Duration::from_secs(60),
            write_execution_limit: Duration::from_secs(20),
            page_size: 256,
            page_sizing: PageSizing::Auto,
            raw_concurrency: 0,
            max_key_bytes: 8 * 1024,
            max_queued_bytes: 1024 * 1024 * 1024,
            tidb_origin: false,
        }
    }
}

impl Default for TxnConfig {
    fn default() -> Self {
        TxnConfig {
            lock_ttl: Duration::from_secs(20),
            lock_timeout: Duration::from_secs(50),
            lock_backoff: Duration::from_millis(10),
            commit_batch_bytes: 16 * 1024,
            commit_concurrency: 128,
            async_commit: true,
            async_commit_max_keys: 256,
            async_commit_max_bytes: 4096,
            one_pc: true,
            safe_window: Duration::from_secs(2),
            max_lock_ttl: Duration::from_secs(3600),
            max_pipelined_lock_ttl: Duration::from_secs(24 * 3600),
            max_age: Duration::from_secs(24 * 3600),
            max_entry_bytes: 6 * 1024 * 1024,
            max_bytes: 100 * 1024 * 1024,
            read_set_max_bytes: 16 * 1024 * 1024,
            presplit_keys: 100_000,
            presplit_bytes: 32 * 1024 * 1024,
            local_latches: None,
            flush_min_keys: 10_000,
            flush_min_bytes: 16 * 1024 * 1024,
            flush_max_bytes: 128 * 1024 * 1024,
            max_background_tasks: 100_000,
            max_stalled_tasks: 64,
            resolve_lock_lite_threshold: 512,
        }
    }
}

impl ProtocolConfig {
    /// Checks that the options are valid and consistent.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] that names the option.
    pub fn validate(&self) -> Result<()> {
        self.validate_durations()?;
        self.validate_sizes()?;
        if let Some(breaker) = &self.pd.circuit_breaker {
            breaker.validate()?;
        }
        // The name is also sent as an HTTP header.
        if let Some(name) = &self.pd.caller_component
            && (name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic()))
        {
            return invalid(format!(
                "pd.caller_component is {name:?}, it must be printable ASCII without spaces"
            ));
        }
        self.validate_keyspace()?;

        let limit = self.requests.write_execution_limit;
        let timeout = self.requests.timeout;
        if limit >= timeout {
            return invalid(format!(
                "requests.write_execution_limit ({limit:?}) must be below requests.timeout ({timeout:?}): set both"
            ));
        }
        Ok(())
    }

    fn validate_keyspace(&self) -> Result<()> {
        match &self.keyspace {
            Some(Keyspace::Name(name)) if name.is_empty() => {
                invalid("the name of the keyspace is empty; the default one is Keyspace::DEFAULT")
            }
            Some(Keyspace::Id(id)) if *id > ID_MAX => {
                invalid(format!("keyspace {id} can't exist: ids have 24 bits"))
            }
            _ => Ok(()),
        }
    }

    fn validate_durations(&self) -> Result<()> {
        let stores = &self.stores;
        let requests = &self.requests;
        let txn = &self.txn;
        let ts_interval = self.oracle.low_resolution_interval;
        let write_limit = requests.write_execution_limit;
        for (name, value) in [
            ("connect_timeout", self.connect_timeout),
            ("pd.timeout", self.pd.timeout),
            ("oracle.low_resolution_interval", ts_interval),
            ("regions.ttl", self.regions.ttl),
            ("stores.liveness_timeout", stores.liveness_timeout),
            ("stores.refresh_interval", stores.refresh_interval),
            ("requests.timeout", requests.timeout),
            ("requests.range_timeout", requests.range_timeout),
            ("requests.write_execution_limit", write_limit),
            ("txn.lock_ttl", txn.lock_ttl),
            ("txn.max_lock_ttl", txn.max_lock_ttl),
            ("txn.max_pipelined_lock_ttl", txn.max_pipelined_lock_ttl),
            ("txn.max_age", txn.max_age),
        ] {
            at_least_1_ms(name, value)?;
        }
        if let Some(timeout) = self.timeout {
            at_least_1_ms("timeout", timeout)?;
        }
        if let Some(interval) = self.regions.refresh_interval {
            at_least_1_ms("regions.refresh_interval", interval)?;
        }
        if !(Duration::from_millis(2)..=Duration::from_secs(3)).contains(&txn.lock_backoff) {
            let value = txn.lock_backoff;
            return invalid(format!(
                "txn.lock_backoff is {value:?}, it must be from 2 ms to 3 s"
            ));
        }
        // TiKV adds these to timestamps.
        for (name, value) in [
            ("txn.lock_ttl", txn.lock_ttl),
            ("txn.safe_window", txn.safe_window),
        ] {
            if value > Duration::from_secs(24 * 3600) {
                return invalid(format!("{name} is {value:?}, the maximum is 24 h"));
            }
        }
        Ok(())
    }

    fn validate_sizes(&self) -> Result<()> {
        let requests = &self.requests;
        let txn = &self.txn;
        for (name, value) in [
            ("requests.page_size", requests.page_size as usize),
            ("requests.max_key_bytes", requests.max_key_bytes),
            ("txn.commit_batch_bytes", txn.commit_batch_bytes),
            ("txn.commit_concurrency", txn.commit_concurrency),
            ("txn.max_entry_bytes", txn.max_entry_bytes),
            ("txn.max_bytes", txn.max_bytes),
            ("txn.read_set_max_bytes", txn.read_set_max_bytes),
            ("txn.presplit_bytes", txn.presplit_bytes),
            ("txn.flush_max_bytes", txn.flush_max_bytes),
            ("requests.max_queued_bytes", requests.max_queued_bytes),
            ("txn.max_background_tasks", txn.max_background_tasks),
            ("txn.max_stalled_tasks", txn.max_stalled_tasks),
        ] {
            at_least_1(name, value)?;
        }
        Ok(())
    }
}

impl CircuitBreaker {
    fn validate(&self) -> Result<()> {
        let percent = self.error_percent;
        if !(1..=100).contains(&percent) {
            let name = "pd.circuit_breaker.error_percent";
            return invalid(format!("{name} is {percent}, the range is 1 to 100"));
        }
        at_least_1_ms("pd.circuit_breaker.window", self.window)?;
        at_least_1("pd.circuit_breaker.probes", self.probes as usize)
    }
}

fn at_least_1_ms(name: &str, value: Duration) -> Result<()> {
    if value < Duration::from_millis(1) {
        invalid(format!("{name} is {value:?}, the minimum is 1 ms"))
    } else {
        Ok(())
    }
}

fn at_least_1(name: &str, value: usize) -> Result<()> {
    match value {
        0 => invalid(format!("{name} is 0, the minimum is 1")),
        _ => Ok(()),
    }
}

fn invalid(message: impl Into<Arc<str>>) -> Result<()> {
    Err(Error::invalid_argument(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid_and_an_error_names_the_option() {
        assert_eq!(ProtocolConfig::default().validate(), Ok(()));
        let assert_refused = |name: &str, change: fn(&mut ProtocolConfig)| {
            let mut config = ProtocolConfig::default();
            change(&mut config);
            let error = config.validate().unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
        };
        assert_refused("write_execution_limit", |it| {
            it.requests.write_execution_limit = it.requests.timeout;
        });
        assert_refused("regions.refresh_interval", |it| {
            it.regions.refresh_interval = Some(Duration::ZERO);
        });
        assert_refused("page_size", |it| it.requests.page_size = 0);
        assert_refused("max_queued_bytes", |it| it.requests.max_queued_bytes = 0);
        assert_refused("max_background_tasks", |it| it.txn.max_background_tasks = 0);
        assert_refused("max_stalled_tasks", |it| it.txn.max_stalled_tasks = 0);
        for change in [
            (|breaker| breaker.error_percent = 0) as fn(&mut CircuitBreaker),
            |breaker| breaker.error_percent = 101,
            |breaker| breaker.probes = 0,
            |breaker| breaker.window = Duration::ZERO,
        ] {
            let mut config = ProtocolConfig::default();
            change(config.pd.circuit_breaker.insert(CircuitBreaker::default()));
            let error = config.validate().unwrap_err().to_string();
            assert!(error.contains("pd.circuit_breaker"), "{error}");
        }
    }
}
