//! The options of a client on tokio.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

#[doc(alias = "PDOracleOptions")]
pub use tikv_core::config::OracleConfig;
#[doc(alias("DefaultPDClient", "PDClient"))]
pub use tikv_core::config::PdConfig;
pub use tikv_core::config::{
    CircuitBreaker, PageSizing, RegionConfig, RequestConfig, StoreConfig, TxnConfig,
    duration_warning,
};
#[cfg(feature = "serde")]
pub use tikv_core::config::{deserialize_duration, deserialize_size};
use tikv_core::{Error, Keyspace, ProtocolConfig, Result};

use crate::net::address::AddressMap;
use crate::net::connector::Connector;
use crate::net::tls::Tls;

/// The options of one client. Nothing is process-wide.
///
/// ```
/// use std::time::Duration;
///
/// let mut config = tikv::Config::default();
/// config.requests.timeout = Duration::from_secs(10);
/// config.requests.write_execution_limit = Duration::from_secs(5);
/// config.validate()?;
/// # Ok::<(), tikv::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[cfg_attr(
    feature = "serde",
    derive(serde::Deserialize),
    serde(default, deny_unknown_fields)
)]
#[doc(alias("ClientOpt", "DefaultConfig", "Option"))]
pub struct Config {
    /// TLS. Default none: connections are plain.
    pub tls: Option<Tls>,
    /// The [keyspace](Keyspace) whose keys the client reads and writes, for clusters with API
    /// version 2. Default none, for clusters with API version 1 (client-go: `WithKeyspace`,
    /// `WithAPIVersion`).
    ///
    /// An address can also name the keyspace: `tikv://pd0:2379?keyspace=shop`.
    pub keyspace: Option<Keyspace>,
    /// The timeout of connecting to the cluster. Default 10 s.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub connect_timeout: Duration,
    /// The timeout of each call, with its retries, unless `with_timeout` sets another. Default
    /// none.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub timeout: Option<Duration>,
    /// The multiplier for all backoff budgets. Default 2 (client-go: `BackOffWeight`). With any
    /// other value, the budgets also apply to calls with a timeout.
    pub backoff_weight: NonZeroU32,
    /// Whether a request whose leader can't be reached goes through another store, or another
    /// member of PD. Default off (client-go: `EnableForwarding`).
    ///
    /// Requests to PD for timestamps, regions, stores, splits and the check of the safe point are
    /// forwarded. Requests for keyspaces, resource groups and PD's metadata storage must reach PD's
    /// leader directly, and requests to the timestamp microservice must reach its primary. Once the
    /// leader is reachable again, the client stops forwarding.
    pub forwarding: bool,
    /// Whether requests with a resource group wait for that group's request units. Default on. If
    /// the option is off, only TiKV applies the group (client-go: `EnableResourceControl`).
    pub resource_control: bool,
    /// Whether the cluster runs the next-generation storage engine. All reads go to leaders then,
    /// whatever their options say, and there is no fair locking. Default off (client-go: the build
    /// tag `nextgen`).
    pub next_gen: bool,
    /// The zone of this process. Requests to a store with another `zone` label count as cross-zone
    /// traffic. It does not affect the choice of replicas. Default none (client-go: `ZoneLabel`).
    pub zone: Option<String>,
    /// Connections.
    #[doc(alias = "WithGRPCDialOptions")]
    pub grpc: GrpcConfig,
    /// Opens connections, and adds headers to calls. Default: TCP, and no headers. It can't be set
    /// in a file.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub connector: Connector,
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
    /// Metrics.
    #[cfg(feature = "metrics")]
    pub metrics: MetricsConfig,
}

/// The names of metrics. Each client passes its metrics to the recorder that the application has
/// installed for the crate `metrics`; without a recorder, the metrics are lost.
///
/// # Gauges
///
/// The liveness and GC gauges are rewritten every second, so that an idle timeout of the recorder
/// does not remove them. Without a running `GcWorker`, `gc_safe_point_timestamp_seconds` is 0 or
/// absent.
///
/// Clients that share a driver export the maximum of their readings of the stores and PD. Give the
/// other clients of a process different [`labels`](Self::labels). Otherwise they overwrite each
/// other's gauges, though a liveness of 0 does not hide another's 1 for more than a second.
///
/// # Counted calls
///
/// `calls_total` counts each call that may send a request once, also if it is refused, dropped or
/// served from the buffer. Its steps do not count. The exceptions are:
///
/// - A scan counts once for each page or error. A watch of PD counts when a request begins it, and
///   for each error. A change feed counts only when it starts; its errors are in
///   `feed_errors_total`.
/// - `transact`, `for_each` and the writes of `TransactionClient` count once, and the calls inside
///   them count under their own types. The check of the locks after a failed pessimistic closure
///   counts as `rollback`.
/// - The rounds of a `GcWorker` (see `gc_rounds_total`) and the renewals of a barrier do not count.
///   The removal of a barrier does.
///
/// These are the values of the label `type` for reads and writes. Other calls have names of their
/// own, such as `split` and `gc_run`.
///
/// | `type` | calls |
/// |---|---|
/// | `connect` | the creation of a client |
/// | `timestamp` | `begin`, `snapshot`, `current_timestamp` |
/// | `begin` | `begin_with`, if it is pipelined or has a `start_ts` |
/// | `get`, `batch_get`, `scan` | reads that take no lock |
/// | `lock_keys`, `shared_lock_keys` | pessimistic writes, `lock_keys` and `get_for_update` |
/// | `scan_for_update` | each `try_next` or `into_vec` of that scan |
/// | `fair_locking` | `retry` and `finish` of a statement |
/// | `pipelined_write`, `flush` | writes and `flush` of pipelined transactions |
/// | `heartbeat` | `send_heartbeat` of pessimistic transactions |
/// | `txn_delete_range` | `delete_range` of a transaction |
/// | `delete_batch` | each batch of `delete_range_in_batches` |
/// | `commit`, `transact`, `settle` | the calls of these names |
/// | `rollback` | `rollback`, `rollback_checked`, `wait_for_release` |
/// | `put`, `insert`, `delete`, `batch_put` | writes of `TransactionClient` |
/// | `update` | its `update` and `try_update` |
/// | `raw_get`, `raw_put`, … | calls of `RawClient` |
///
/// The label `result` is a [`CallResult`](crate::driver::CallResult), by these rules:
///
/// - If the closure of `transact` fails and the last call of its transaction has failed, `transact`
///   has the result of that call. Other errors of the closures of `transact` and `try_update` are
///   `invalid`. So is a timeout while the closure was in no call of the client.
/// - A call that the caller drops after a second or more, as `tokio::time::timeout` does, is a
///   `timeout`. For `lock_keys`, `shared_lock_keys` and `scan_for_update`, that takes two seconds.
/// - A stream, a call that waited for a lock, and the long calls `transact`, `for_each`,
///   `resolve_locks`, `split`, `gc_run` and `close` are `dropped` however late they are dropped.
#[cfg(feature = "metrics")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(
    feature = "serde",
    derive(serde::Deserialize),
    serde(default, deny_unknown_fields)
)]
pub struct MetricsConfig {
    /// The prefix of metric names. Default `tikv_client_`. Existing dashboards expect
    /// `tikv_client_go_` or `tidb_tikvclient_` (client-go: `InitMetrics`).
    pub prefix: String,
    /// Constant labels that are added to every metric. Default none (client-go:
    /// `InitMetricsWithConstLabels`). A metric that has a label of the same name, such as `store`,
    /// `type` or `le`, keeps its own.
    pub labels: BTreeMap<String, String>,
    /// Whether `batch_pending_requests` is a histogram by `target`, as in client-go. Default
    /// `false`: it is one gauge.
    pub pending_requests_histogram: bool,
    /// Whether updates in the application's tasks reuse the global recorder's counters and
    /// histograms for 10 ms, as those in the client's own tasks do. Default `false`: each such
    /// update looks up its series.
    ///
    /// Reuse saves CPU time. Leave the option off if the recorder takes labels from the current
    /// span or from a task-local, since updates would get the labels of other calls.
    pub reuse_handles: bool,
}

#[cfg(feature = "metrics")]
impl Default for MetricsConfig {
    fn default() -> Self {
        MetricsConfig {
            prefix: "tikv_client_".into(),
            labels: BTreeMap::new(),
            pending_requests_histogram: false,
            reuse_handles: false,
        }
    }
}

/// Connections.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(
    feature = "serde",
    derive(serde::Deserialize),
    serde(default, deny_unknown_fields)
)]
#[doc(alias = "DefaultTiKVClient")]
pub struct GrpcConfig {
    /// The most connections to each store. Default 4 (client-go: `grpc-connection-count`).
    ///
    /// The first request opens one connection. The client opens more if many or large requests are
    /// in flight, or if the open connections do not respond. The connections share one queue.
    /// Light traffic uses one connection at a time, and moves to the next when it is slow, stalled
    /// or broken. The limit is 64.
    pub connections: usize,
    /// The maximum number of requests in one message. Default 128 (client-go: `max-batch-size`).
    ///
    /// With 0, batching is off: each request is a unary gRPC call, as some proxies need. That costs
    /// throughput, and stores report their slow scores only in batches. Requests then wait for
    /// [`max_in_flight`](Self::max_in_flight) in order of arrival, and a cancelled request frees
    /// its slot at once. [`IoStats`](crate::stats::IoStats) counts unary calls as tasks only.
    pub max_batch_size: usize,
    /// The maximum number of requests in flight on a connection. Others wait. Requests with
    /// [`Priority::High`](tikv_core::Priority::High), and the lock, commit and clean-up requests
    /// that are exempt from `stores.max_in_flight`, neither wait nor count. Default none: no limit
    /// (client-go: `max-concurrency-request-limit`).
    pub max_in_flight: Option<usize>,
    /// The compression of requests to TiKV. Default [`Compression::None`]
    /// (client-go: `grpc-compression-type`).
    ///
    /// Whether TiKV compresses its responses is its own setting, `server.grpc-compression-type`.
    pub compression: Compression,
    /// The timeout of one attempt to connect, up to the server's first HTTP/2 frame. Default 5 s.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub connect_timeout: Duration,
    /// The time for which a connection in use may receive nothing before a keepalive ping is sent.
    /// Default 10 s (client-go: `grpc-keepalive-time`). Below 5 s, PD may close a quiet connection
    /// for too many pings.
    ///
    /// A stream to a store that is silent for this long gets an empty request, too, because a proxy
    /// responds to pings itself. Without a response in `keepalive_timeout`, the connection is
    /// replaced, but not before the earlier requests of the stream have timed out.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub keepalive_interval: Duration,
    /// The time for which a connection may make no progress after a ping. On Linux, it also limits
    /// how long sent bytes may stay unacknowledged (`TCP_USER_TIMEOUT`). Default 3 s (client-go:
    /// `grpc-keepalive-timeout`).
    ///
    /// A TCP connection that the client gives up is reset, so its unsent bytes are discarded. A
    /// proxy that already has them can still deliver a request after the client has repeated it.
    /// That is harmless for transactions, but a raw write may be applied late.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub keepalive_timeout: Duration,
    /// The time without a request after which connections are closed. The next request opens them
    /// again. Default 3 min.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_duration"))]
    pub idle_timeout: Duration,
    /// The HTTP/2 flow-control window of a stream, in bytes: how much a server may send before it
    /// is read. All streams of a connection share 2 GiB. Default 128 MiB. Change feeds use at most
    /// 2 MiB.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_size"))]
    pub window_bytes: u32,
    /// The largest response to a scan or `batch_get` that requests more than one row, in bytes.
    /// Default 0: no limit.
    ///
    /// TiKV limits a page only by its rows, so one response can have gigabytes if large rows follow
    /// small ones. If a response exceeds the limit, the client does not receive the response, and
    /// the call fails with [`Error::InvalidArgument`]. Read the [rest](tikv_core::Scan::remaining)
    /// with a smaller [`page_size`](tikv_core::Scan::page_size). The store has still read those
    /// rows.
    ///
    /// If a limit is set, the requests to which it applies are [not batched](Self::max_batch_size),
    /// and have their own connections.
    ///
    /// ```
    /// let mut config = tikv::Config::default();
    /// config.grpc.max_read_bytes = 16 << 20;
    /// ```
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_size"))]
    pub max_read_bytes: usize,
    /// Replacements for addresses that PD advertises but the client can't reach, as with Docker or
    /// a forwarded port. They apply to the endpoints of PD, too. Default none.
    ///
    /// Keys and values are `host:port` or a host alone. A key without a port matches all other
    /// ports of its host; a value without one keeps the port. TLS checks the certificate against
    /// the original host.
    ///
    /// ```
    /// let mut config = tikv::Config::default();
    /// config.grpc.address_map.insert("pd0".into(), "127.0.0.1".into());
    /// config.grpc.address_map.insert("tikv1:20160".into(), "127.0.0.1:20161".into());
    /// config.validate()?;
    /// # Ok::<(), tikv::Error>(())
    /// ```
    pub address_map: BTreeMap<String, String>,
}

/// The compression of messages. In a file, it is `"none"` or `"gzip"` in any letter case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Compression {
    /// No compression.
    #[default]
    None,
    /// gzip. Needs the feature `gzip` of this crate, which is on by default.
    Gzip,
}

impl Default for Config {
    fn default() -> Self {
        let protocol = ProtocolConfig::default();
        Config {
            tls: None,
            keyspace: protocol.keyspace,
            connect_timeout: protocol.connect_timeout,
            timeout: protocol.timeout,
            backoff_weight: protocol.backoff_weight,
            forwarding: protocol.forwarding,
            resource_control: protocol.resource_control,
            next_gen: protocol.next_gen,
            zone: protocol.zone,
            grpc: GrpcConfig::default(),
            connector: Connector::default(),
            pd: protocol.pd,
            oracle: protocol.oracle,
            regions: protocol.regions,
            stores: protocol.stores,
            requests: protocol.requests,
            txn: protocol.txn,
            #[cfg(feature = "metrics")]
            metrics: MetricsConfig::default(),
        }
    }
}

impl Default for GrpcConfig {
    fn default() -> Self {
        GrpcConfig {
            connections: 4,
            max_batch_size: 128,
            max_in_flight: None,
            compression: Compression::None,
            connect_timeout: Duration::from_secs(5),
            keepalive_interval: Duration::from_secs(10),
            keepalive_timeout: Duration::from_secs(3),
            idle_timeout: Duration::from_secs(180),
            window_bytes: 128 << 20,
            max_read_bytes: 0,
            address_map: BTreeMap::new(),
        }
    }
}

impl GrpcConfig {
    fn validate(&self) -> Result<()> {
        const ONE_YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

        let refused = |message: String| Err(Error::invalid_argument(message));
        for (name, value) in [
            ("grpc.connect_timeout", self.connect_timeout),
            ("grpc.keepalive_interval", self.keepalive_interval),
            ("grpc.keepalive_timeout", self.keepalive_timeout),
            ("grpc.idle_timeout", self.idle_timeout),
        ] {
            if value < Duration::from_millis(1) {
                return refused(format!("{name} is {value:?}, the minimum is 1 ms"));
            }
            // Adding a much longer duration to an instant would overflow.
            if value > ONE_YEAR {
                return refused(format!("{name} is {value:?}, the maximum is one year"));
            }
        }

        if !(1..=64).contains(&self.connections) {
            return refused(format!(
                "grpc.connections is {}, the range is 1 to 64",
                self.connections
            ));
        }
        if self.max_in_flight == Some(0) {
            return refused("grpc.max_in_flight is 0, the minimum is 1".into());
        }
        if cfg!(not(feature = "gzip")) && self.compression == Compression::Gzip {
            return refused(
                "grpc.compression needs the feature `gzip`, which is not enabled".into(),
            );
        }
        // HTTP/2 allows no larger window, and one below its default has no use.
        if !(65_535..=0x7FFF_FFFF).contains(&self.window_bytes) {
            return refused(format!(
                "grpc.window_bytes is {}, the range is 65535 to 2147483647",
                self.window_bytes
            ));
        }
        self.parsed_address_map()?;
        Ok(())
    }

    pub(crate) fn parsed_address_map(&self) -> Result<AddressMap> {
        AddressMap::parse(&self.address_map)
            .map_err(|message| Error::invalid_argument(format!("grpc.address_map: {message}")))
    }
}

impl Config {
    /// Encrypts every connection.
    pub fn with_tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Opens connections with this connector, and adds its headers to calls.
    pub fn with_connector(mut self, connector: Connector) -> Self {
        self.connector = connector;
        self
    }

    /// Returns the options that the core uses.
    pub(crate) fn protocol(self) -> ProtocolConfig {
        let mut config = ProtocolConfig::default();
        config.keyspace = self.keyspace;
        config.connect_timeout = self.connect_timeout;
        config.timeout = self.timeout;
        config.backoff_weight = self.backoff_weight;
        config.pd = self.pd;
        config.oracle = self.oracle;
        config.forwarding = self.forwarding;
        config.resource_control = self.resource_control;
        config.next_gen = self.next_gen;
        config.zone = self.zone;
        config.regions = self.regions;
        config.stores = self.stores;
        config.requests = self.requests;
        config.txn = self.txn;
        config
    }

    /// Checks that the options are valid and consistent. Connecting does this, too.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] that names the option.
    pub fn validate(&self) -> Result<()> {
        self.grpc.validate()?;
        if let Some(Err(message)) = self.tls.as_ref().map(Tls::check) {
            return Err(Error::invalid_argument(format!("tls: {message}")));
        }
        self.clone().protocol().validate()
    }
}

/// Keeps the options that the core uses, without those of the network and of metrics. A client on
/// another driver takes these, as one of `tikv-mock` does.
impl From<Config> for ProtocolConfig {
    fn from(config: Config) -> Self {
        config.protocol()
    }
}

/// Reads a [`Compression`] as a derived implementation does, but in any letter case.
#[cfg(feature = "serde")]
mod keyword {
    use std::fmt;
    use std::sync::LazyLock;

    use serde::de::{
        Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error, VariantAccess, Visitor,
    };

    use super::Compression;

    const NAMES: [&str; 2] = ["none", "gzip"];
    const VALUES: [Compression; 2] = [Compression::None, Compression::Gzip];

    /// The names in every letter case, beginning with `NAMES`. The crate `config` refuses a name
    /// that is not in this list.
    static SPELLINGS: LazyLock<Vec<&str>> = LazyLock::new(|| {
        let spell = |name: &str, capitals: u32| -> &'static str {
            let set_case = |(at, letter): (usize, char)| match (capitals >> at) & 1 {
                0 => letter,
                _ => letter.to_ascii_uppercase(),
            };
            name.char_indices().map(set_case).collect::<String>().leak()
        };
        // Each name has four letters, and each bit of `capitals` selects the case of one.
        let all = (0..16).flat_map(|capitals| NAMES.map(|name| spell(name, capitals)));
        all.collect()
    });

    impl<'de> Deserialize<'de> for Compression {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            deserializer.deserialize_enum("Compression", &SPELLINGS, Keyword)
        }
    }

    /// Visits the enum, and then the name or the index of its variant.
    struct Keyword;

    impl<'de> DeserializeSeed<'de> for Keyword {
        type Value = Compression;

        fn deserialize<D: Deserializer<'de>>(self, name: D) -> Result<Compression, D::Error> {
            name.deserialize_identifier(self)
        }
    }

    impl<'de> Visitor<'de> for Keyword {
        type Value = Compression;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("`none` or `gzip`")
        }

        fn visit_enum<A: EnumAccess<'de>>(self, data: A) -> Result<Compression, A::Error> {
            let (value, variant) = data.variant_seed(self)?;
            variant.unit_variant().map(|()| value)
        }

        fn visit_u64<E: Error>(self, index: u64) -> Result<Compression, E> {
            let value = usize::try_from(index).ok().and_then(|at| VALUES.get(at));
            let unknown = || E::unknown_variant(&index.to_string(), &NAMES);
            value.copied().ok_or_else(unknown)
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<Compression, E> {
            let is_match = |name: &&str| name.eq_ignore_ascii_case(text.trim());
            match NAMES.iter().position(is_match) {
                Some(index) => Ok(VALUES[index]),
                None => Err(E::unknown_variant(text, &NAMES)),
            }
        }

        fn visit_bytes<E: Error>(self, text: &[u8]) -> Result<Compression, E> {
            self.visit_str(&String::from_utf8_lossy(text))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid_and_an_error_names_the_option() {
        assert_eq!(Config::default().validate(), Ok(()));
        let assert_refused = |name: &str, change: fn(&mut Config)| {
            let mut config = Config::default();
            change(&mut config);
            let error = config.validate().unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
        };
        assert_refused("grpc.connections", |it| it.grpc.connections = 0);
        assert_refused("grpc.window_bytes is 1", |it| it.grpc.window_bytes = 1);
        assert_refused("grpc.max_in_flight", |it| it.grpc.max_in_flight = Some(0));
        assert_refused("pd.timeout", |it| it.pd.timeout = Duration::ZERO);
    }

    /// (client-go: TestValidateGRPCKeepAliveTimeout) The minimum is 1 ms here, not 50 ms.
    #[test]
    fn validate_grpc_keep_alive_timeout() {
        let mut config = Config::default();
        assert_eq!(config.validate(), Ok(()));
        assert_eq!(config.grpc.keepalive_timeout, Duration::from_secs(3));
        for millis in [50, 40, 1] {
            config.grpc.keepalive_timeout = Duration::from_millis(millis);
            assert_eq!(config.validate(), Ok(()));
        }
        config.grpc.keepalive_timeout = Duration::from_micros(999);
        let message = "grpc.keepalive_timeout is 999µs, the minimum is 1 ms";
        assert_eq!(config.validate(), Err(Error::invalid_argument(message)));
    }

    #[test]
    fn the_protocol_gets_every_option() {
        let mut config = Config {
            keyspace: Some("shop".into()),
            connect_timeout: Duration::from_secs(1),
            timeout: Some(Duration::from_secs(7)),
            backoff_weight: NonZeroU32::MIN,
            forwarding: true,
            resource_control: false,
            next_gen: true,
            zone: Some("eu-1".into()),
            ..Default::default()
        };
        config.pd.timeout = Duration::from_secs(2);
        config.oracle.low_resolution_interval = Duration::from_secs(3);
        config.regions.ttl = Duration::from_secs(4);
        config.stores.max_in_flight = Some(NonZeroU32::MIN);
        config.requests.page_size = 5;
        config.txn.max_bytes = 6;
        let protocol = config.clone().protocol();
        assert!(!protocol.resource_control && protocol.next_gen && protocol.forwarding);
        assert_eq!(protocol.keyspace, config.keyspace);
        assert_eq!(protocol.zone, config.zone);
        assert_eq!(protocol.connect_timeout, config.connect_timeout);
        assert_eq!(protocol.timeout, config.timeout);
        assert_eq!(protocol.backoff_weight, config.backoff_weight);
        assert_eq!(protocol.pd, config.pd);
        assert_eq!(protocol.oracle, config.oracle);
        assert_eq!(protocol.regions, config.regions);
        assert_eq!(protocol.stores, config.stores);
        assert_eq!(protocol.requests, config.requests);
        assert_eq!(protocol.txn, config.txn);
    }
}
