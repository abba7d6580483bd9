//! Configures and starts a [`Cluster`] in this process.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};

use bytes::Bytes;
use tikv_core::{Key, KeyMode, Keyspace};
use tikv_proto::kvrpcpb::ApiVersion;

use super::Shared;
use super::clock::Clock;
use crate::cluster::commands::coprocessor_plugin::PluginHandle;
use crate::cluster::key::encode;
use crate::cluster::pd::keyspaces::DEFAULT_NAME;
use crate::cluster::{self, ClusterState};
use crate::handle::Cluster;
use crate::start_versions::{StartVersions, version_setters};

/// Configures a [`Cluster`].
#[derive(Clone, Debug, Default)]
#[must_use = "nothing starts before `start`"]
pub struct ClusterBuilder {
    pub(crate) config: cluster::Config,
    versions: StartVersions,
    keyspaces: Vec<String>,
    /// The start keys of regions, in the first keyspace if there is one.
    split_keys: Vec<(KeyMode, Key)>,
    split_encoded: Vec<Bytes>,
    from: Option<Box<ClusterState>>,
    seed: Option<u64>,
    #[cfg(feature = "serve")]
    is_on_tokio: bool,
}

impl Cluster {
    /// Starts a cluster of three stores and one region in this process. That takes microseconds and
    /// needs neither a port nor a runtime. See [`ClusterBuilder::start`] for tokio's paused clock.
    pub fn start() -> Self {
        Cluster::builder().start()
    }

    /// Configures a cluster in this process.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::default()
    }
}

impl ClusterBuilder {
    /// Sets the number of stores. Default: 3.
    pub fn stores(mut self, stores: u64) -> Self {
        self.config.stores = stores.max(1);
        self
    }

    /// Sets the number of PD members. Default: 1.
    pub fn pd_members(mut self, members: u64) -> Self {
        self.config.pd_members = members.max(1);
        self
    }

    version_setters!("It must exist at the start.");

    /// Creates a keyspace. The cluster has API version 2 then. Clients are in the first keyspace
    /// that is created; [`Cluster::in_keyspace`] returns a handle for another one.
    pub fn keyspace(mut self, name: impl Into<String>) -> Self {
        self.config.api_version = ApiVersion::V2;
        self.keyspaces.push(name.into());
        self
    }

    /// Sets the transactional keys at which regions start. Default: none, which makes one region.
    pub fn split_at<K: Into<Key>>(self, keys: impl IntoIterator<Item = K>) -> Self {
        self.split(KeyMode::Txn, keys)
    }

    /// Sets the raw keys at which regions start. Raw and transactional data share their regions.
    pub fn split_raw_at<K: Into<Key>>(self, keys: impl IntoIterator<Item = K>) -> Self {
        self.split(KeyMode::Raw, keys)
    }

    fn split<K: Into<Key>>(mut self, mode: KeyMode, keys: impl IntoIterator<Item = K>) -> Self {
        let keys = keys.into_iter().map(|key| (mode, key.into()));
        self.split_keys.extend(keys);
        self
    }

    #[cfg(feature = "serve")]
    pub(crate) fn split_encoded_at(mut self, keys: &mut dyn Iterator<Item = Bytes>) -> Self {
        self.split_encoded.extend(keys);
        self
    }

    /// Runs the cluster on the clock and the tasks of the present tokio runtime, with a fixed seed.
    #[cfg(feature = "serve")]
    pub(crate) fn on_tokio(mut self) -> Self {
        self.is_on_tokio = true;
        self.seed(0)
    }

    /// Enables TTLs for raw values. Transactions are not supported then, as in a TiKV with
    /// `storage.enable-ttl`.
    pub fn raw_ttl(mut self) -> Self {
        // API v2 always has it.
        if self.keyspaces.is_empty() {
            self.config.api_version = ApiVersion::V1ttl;
        }
        self
    }

    /// Sets the handler of coprocessor requests, whose plans stores do not execute.
    pub fn coprocessor(mut self, plugin: impl Into<PluginHandle>) -> Self {
        self.config.coprocessor_plugin = Some(plugin.into());
        self
    }

    /// Starts with this cluster, such as a clone of another one, instead of an empty one. It keeps
    /// its stores, leaders, PD members and configuration.
    pub fn from_cluster(mut self, cluster: ClusterState) -> Self {
        self.from = Some(Box::new(cluster));
        self
    }

    /// Sets the seed of the clients' random choices. Default: different in every process.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Changes the configuration of the cluster.
    pub fn config(mut self, change: impl FnOnce(&mut cluster::Config)) -> Self {
        change(&mut self.config);
        self
    }

    /// Starts the cluster.
    ///
    /// # Paused time
    ///
    /// With the feature `tokio`, a cluster that starts while tokio's clock is paused follows that
    /// clock, and so do the timers and background tasks of its clients. Any other cluster runs in
    /// real time, even if `tokio::time::pause` is called later. In a paused runtime,
    /// `tokio::time::timeout` around its calls can then fire at once.
    ///
    /// Only its own runtime can wait for a paused clock. So the cluster changes to real time, and
    /// does not change back, when a client is used on another thread or runtime, `serve` is called,
    /// the runtime shuts down, or its thread is blocked for 5 s while a client has work to do.
    /// A running task of `spawn_blocking` stops the clock in the same way.
    ///
    /// # Panics
    ///
    /// The name of a keyspace is not valid, or a version is set for a server that does not exist.
    pub fn start(self) -> Cluster {
        #[cfg(feature = "serve")]
        if self.is_on_tokio {
            return self.start_on(Clock::Tokio(tokio::time::Instant::now()));
        }
        self.start_on(Clock::of_caller())
    }

    pub(super) fn start_on(self, clock: Clock) -> Cluster {
        let seed = self.seed;
        let seed = seed.unwrap_or_else(|| RandomState::new().build_hasher().finish());
        let shared = Shared::new(seed, clock, |now_ms| {
            let is_new = self.from.is_none();
            let mut cluster = match self.from {
                Some(cluster) => *cluster,
                None => ClusterState::new(self.config, now_ms),
            };
            if let Err(message) = self.versions.apply(&mut cluster) {
                panic!("{message}");
            }
            // With API version 2 every key belongs to a keyspace.
            let default = (cluster.config().api_version == ApiVersion::V2).then_some(DEFAULT_NAME);
            let names = default
                .into_iter()
                .chain(self.keyspaces.iter().map(|name| &**name));
            let ids = names.map(|name| match cluster.ensure_keyspace(now_ms, name) {
                Ok(id) => Keyspace::Id(id),
                Err(message) => panic!("{message}"),
            });
            let ids: Vec<Keyspace> = ids.collect();
            let own = self.keyspaces.first().and(ids.get(1));
            let split_keys = self.split_keys.iter();
            let split_keys = split_keys.map(|(mode, key)| encode_in(own, *mode, key));
            let split_keys: Vec<Bytes> = split_keys.chain(self.split_encoded).collect();
            let first: Vec<_> = cluster.regions().ids().collect();
            for region in first {
                cluster.split(now_ms, region, &split_keys);
            }
            let regions: Vec<_> = cluster.regions().iter().map(|r| r.meta.id).collect();
            let stores: Vec<_> = cluster.store_ids().collect();
            let turns = regions.into_iter().zip(stores.into_iter().cycle());
            for (region, store) in turns.filter(|_| is_new) {
                cluster.transfer_leader(now_ms, region, store);
            }
            cluster
        });
        let cluster = Cluster::on(shared);
        match self.keyspaces.first() {
            Some(name) => cluster.in_keyspace(name),
            None => cluster,
        }
    }
}

/// A key as a bound of regions.
fn encode_in(keyspace: Option<&Keyspace>, mode: KeyMode, key: &Key) -> Bytes {
    match keyspace.and_then(|keyspace| keyspace.range(mode)) {
        Some(range) => encode(&[range.start(), &**key].concat()),
        None => match mode {
            KeyMode::Txn => encode(key),
            KeyMode::Raw => key.as_bytes().clone(),
        },
    }
}
