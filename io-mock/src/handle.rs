//! [`Cluster`], which tests hold: the same type for a cluster in process, over gRPC and in
//! simulation.
//!
//! A [`Host`] runs the state machine and delivers requests to it.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::driver::Driver;
use tikv_core::{
    Key, KeyMode, KeyRange, Keyspace, ProtocolConfig, RawClient, Result, TransactionClient, Value,
};

use crate::address_book::AddressBook;
use crate::by_key;
use crate::cluster::ClusterState;
use crate::cluster::request_hook::{Failure, RequestInfo, assert_outside_hook};
use crate::cluster::types::StoreId;
use crate::cluster::version::ServerVersion;
use crate::start_versions::{no_member, no_store};

/// A simulated TiKV cluster with PD. Cheap to clone; a clone is the same cluster.
///
/// [`start`](Cluster::start) begins one in this process, in real time or on tokio's [paused
/// clock](crate::ClusterBuilder::start);
/// [`Sim::cluster`](crate::Sim::cluster) is the one of a simulation. Methods select a region or
/// store by a transactional key.
///
/// | to | call |
/// |---|---|
/// | choose stores, regions, keyspaces or versions | [`builder`](Self::builder) |
/// | connect a client | [`client`](Self::client), `raw_client`, `in_keyspace`, `with_client_config` |
/// | prepare or check data | [`put`](Self::put), `get`, `leave_lock`, `assert_no_locks` |
/// | change regions | [`split_at`](Self::split_at), `merge_at`, `move_leader_of` |
/// | cause an outage | [`stop_leader_of`](Self::stop_leader_of), `stop_pd`, `lag_followers_of` |
/// | restart servers | [`restart_leader_of`](Self::restart_leader_of), `upgrade` |
/// | make requests fail with a [`Failure`] | [`fail_next`](Self::fail_next), `on_request` |
/// | count requests | [`requests`](Self::requests) |
/// | let locks and raw values expire | [`advance_time`](Self::advance_time) |
/// | open gRPC ports, with the feature `serve` | `serve` |
/// | cause other region errors | [`with`](Self::with), and the methods of [`ClusterState`] |
///
/// ```
/// use tikv_mock::{Cluster, Failure, Result};
///
/// async fn a_value_is_read_while_its_store_is_down() -> Result<()> {
///     let tikv = Cluster::start();
///     tikv.put("stock/apple", "40");
///     let client = tikv.client().await?;
///     let _outage = tikv.stop_leader_of("stock/apple");
///     tikv.fail_next("stock/apple", Failure::ServerIsBusy);
///     let found = client.snapshot().await?.get("stock/apple").await?;
///     assert_eq!(found.as_deref(), Some(&b"40"[..]));
///     Ok(())
/// }
/// # pollster::block_on(a_value_is_read_while_its_store_is_down()).unwrap();
/// ```
#[derive(Clone)]
#[doc(alias("MVCCStore", "MockCluster", "MockOracle", "MvccStore"))]
pub struct Cluster {
    pub(crate) host: Arc<dyn Host>,
    /// The keyspace of its clients, and of the keys that its methods take.
    keyspace: Option<Keyspace>,
    /// The options that the test has chosen for its clients.
    config: Option<Arc<ProtocolConfig>>,
    /// The servers that [`serve`](Cluster::serve) has started.
    #[cfg(feature = "serve")]
    pub(crate) servers: Arc<tokio::sync::OnceCell<Arc<dyn Any + Send + Sync>>>,
}

/// Runs the state machine of a cluster.
pub(crate) trait Host: Any + Send + Sync {
    /// Calls `act` once with the cluster and its clock, and delivers what follows from the change.
    fn change(&self, act: &mut dyn FnMut(&mut ClusterState, u64));

    /// The driver of a new client.
    fn new_driver(self: Arc<Self>) -> Arc<dyn Driver>;

    /// Changes the configuration of a new client.
    fn adjust_config(&self, _config: &mut ProtocolConfig) {}

    /// Applies the writes that a fault has acknowledged early. A client would wait for those.
    fn apply_acknowledged_writes(&self) {}

    /// Moves the clock of the cluster forward.
    fn advance_time(&self, by: Duration);

    /// A store has been stopped or started.
    fn set_reachable(&self, store: StoreId, reachable: bool) {
        let (_, _) = (store, reachable);
    }
}

impl Cluster {
    pub(crate) fn on(host: Arc<dyn Host>) -> Self {
        Cluster {
            host,
            keyspace: None,
            config: None,
            #[cfg(feature = "serve")]
            servers: Arc::default(),
        }
    }

    /// Returns a handle of this cluster for a keyspace, which must have been created
    /// ([`ClusterBuilder::keyspace`](crate::ClusterBuilder::keyspace)). Keys that its methods take
    /// are keys in this keyspace.
    ///
    /// ```
    /// use tikv_mock::{Cluster, Result};
    ///
    /// async fn tenants_do_not_see_each_other() -> Result<()> {
    ///     let tikv = Cluster::builder().keyspace("shop").keyspace("bank").start();
    ///     tikv.in_keyspace("bank").put("balance", "7");
    ///     let shop = tikv.in_keyspace("shop").client().await?;
    ///     assert_eq!(shop.snapshot().await?.get("balance").await?, None);
    ///     Ok(())
    /// }
    /// # pollster::block_on(tenants_do_not_see_each_other()).unwrap();
    /// ```
    ///
    /// # Panics
    ///
    /// There is no such keyspace.
    pub fn in_keyspace(&self, name: &str) -> Cluster {
        let id = self.with(|cluster, _| {
            let mut keyspaces = cluster.pd().keyspaces();
            keyspaces.find_map(|(id, meta)| (meta.name == name).then_some(id))
        });
        let id = id.unwrap_or_else(|| {
            panic!("there is no keyspace {name}; create it with `keyspace` of `Simulation` or `ClusterBuilder`")
        });
        let mut cluster = self.clone();
        cluster.keyspace = Some(Keyspace::Id(id));
        cluster
    }

    /// Returns a handle of this cluster whose clients have `config`, which can be the `tikv::Config`
    /// of production. Its options for the network, such as TLS, have no effect. If it names a
    /// keyspace, the handle is [in that keyspace](Self::in_keyspace).
    ///
    /// In a simulation, the seed still varies the sizes of pages, batches and flushes, and the time
    /// to live of locks, unless `config` has other values than the defaults for them. A run with
    /// `Fault::Gc` limits `txn.max_age` to ten minutes.
    ///
    /// ```
    /// use tikv_mock::{Cluster, ProtocolConfig, Result};
    ///
    /// async fn a_large_value_is_refused() -> Result<()> {
    ///     let mut config = ProtocolConfig::default();
    ///     config.txn.max_entry_bytes = 100;
    ///     let client = Cluster::start().with_client_config(config).client().await?;
    ///     assert!(client.put("k", vec![0; 200]).await.is_err());
    ///     Ok(())
    /// }
    /// # pollster::block_on(a_large_value_is_refused()).unwrap();
    /// ```
    ///
    /// # Panics
    ///
    /// There is no keyspace with the name in `config`.
    #[must_use = "this returns a new handle, and does not change the original"]
    pub fn with_client_config(&self, config: impl Into<ProtocolConfig>) -> Cluster {
        let config = config.into();
        let mut cluster = self.clone();
        match &config.keyspace {
            Some(Keyspace::Name(name)) => cluster = self.in_keyspace(name),
            Some(id) => cluster.keyspace = Some(id.clone()),
            None => {}
        }
        cluster.config = Some(Arc::new(config));
        cluster
    }

    /// Returns the configuration of new clients: their keyspace, the options of
    /// [`with_client_config`](Self::with_client_config), and in a simulation those that the seed has
    /// drawn. Change it to connect a client on a [`driver`](Self::driver).
    pub fn client_config(&self) -> ProtocolConfig {
        let mut config = self.config.as_deref().cloned().unwrap_or_default();
        self.host.adjust_config(&mut config);
        config.keyspace = self.keyspace.clone();
        config
    }

    /// As [`with`](Self::with), for an access to data. It sees every write that was acknowledged.
    fn with_data<T>(&self, act: impl FnOnce(&mut ClusterState, u64) -> T) -> T {
        assert_outside_hook();
        self.host.apply_acknowledged_writes();
        self.with(act)
    }

    /// A key of transactions as requests to TiKV have it.
    pub(crate) fn stored(&self, key: impl Into<Key>) -> Key {
        let key = key.into();
        match self.keyspace.as_ref().and_then(|it| it.range(KeyMode::Txn)) {
            Some(range) => [range.start(), &*key].concat().into(),
            None => key,
        }
    }

    /// Connects a transactional client, of the type that production uses.
    ///
    /// # Errors
    ///
    /// PD does not respond, which only a test can cause.
    pub async fn client(&self) -> Result<TransactionClient> {
        let config = self.client_config();
        TransactionClient::connect_on(self.driver(), self.pd_endpoints(), config).await
    }

    /// Connects a raw client, of the type that production uses.
    ///
    /// # Errors
    ///
    /// PD does not respond, which only a test can cause.
    pub async fn raw_client(&self) -> Result<RawClient> {
        let config = self.client_config();
        RawClient::connect_on(self.driver(), self.pd_endpoints(), config).await
    }

    /// Creates the driver of a new client, for a client with a custom configuration.
    pub fn driver(&self) -> Arc<dyn Driver> {
        self.host.clone().new_driver()
    }

    /// The URLs of PD's members.
    pub fn pd_endpoints(&self) -> Vec<String> {
        self.with(|cluster, _| AddressBook::of(cluster).pd_endpoints())
    }

    /// Commits a value, without a client.
    ///
    /// # Panics
    ///
    /// The key is locked. A failed transaction removes its locks in the background, so they may
    /// remain briefly.
    pub fn put(&self, key: impl Into<Key>, value: impl Into<Value>) {
        let (key, value) = (self.stored(key), value.into());
        self.with_data(|cluster, now_ms| by_key::put(cluster, now_ms, &key, &value));
    }

    /// The committed value of a key, without a client; `None` if it has none. Raw values are read
    /// with a [`raw_client`](Self::raw_client).
    pub fn get(&self, key: impl Into<Key>) -> Option<Bytes> {
        let key = self.stored(key);
        self.with_data(|cluster, _| by_key::get(cluster, &key))
    }

    /// Leaves a lock on a key, as a client does that crashes while it commits. Others can remove it
    /// after `ttl`.
    ///
    /// # Panics
    ///
    /// The key is locked already.
    pub fn leave_lock(&self, key: impl Into<Key>, ttl: Duration) {
        let key = self.stored(key);
        self.with_data(|cluster, now_ms| by_key::leave_lock(cluster, now_ms, &key, ttl));
    }

    /// Checks that no transaction has left a lock, in any keyspace. Locks of committed transactions
    /// do not count: clients remove them in the background.
    ///
    /// # Panics
    ///
    /// With the keys that are locked, if there are any.
    pub fn assert_no_locks(&self) {
        let locked = self.with_data(|cluster, _| by_key::locked_keys(cluster));
        assert!(locked.is_empty(), "locked keys: {locked:?}");
    }

    /// Splits a region: a new one starts at this key.
    pub fn split_at(&self, key: impl Into<Key>) {
        let key = self.stored(key);
        self.with(|cluster, now_ms| by_key::split(cluster, now_ms, &key));
    }

    /// Splits a range into `count` parts with equally many committed keys, or into one for each key
    /// if it has fewer. Regions start at each part and at the end of the range; existing boundaries
    /// stay (client-go: `SplitKeys`).
    pub fn split_evenly(&self, range: impl Into<KeyRange>, count: usize) {
        let (range, prefix) = (range.into(), self.stored(Key::EMPTY));
        let keys: Vec<Key> = self.with_data(|cluster, _| {
            let stored = cluster.engine().histories(&Bytes::new(), &Bytes::new());
            let stored = stored.map(|(key, _)| Key::from(key.decode()));
            let live = stored.filter(|key| by_key::get(cluster, key).is_some());
            let own = live.filter_map(|key| key.strip_prefix(&*prefix).map(Key::from));
            own.filter(|key| range.contains(key)).collect()
        });
        let count = count.min(keys.len());
        let starts = (1..count).map(|part| &keys[(part * keys.len()).div_ceil(count)]);
        for key in starts.chain([range.start()]).chain(range.end()) {
            if !key.is_empty() {
                self.split_at(key.clone());
            }
        }
    }

    /// Merges the region of a key with the region before it. Returns `false` if there is none.
    pub fn merge_at(&self, key: impl Into<Key>) -> bool {
        let key = self.stored(key);
        self.with(|cluster, now_ms| by_key::merge(cluster, now_ms, &key))
    }

    /// Makes another store the leader of the region of a key. Returns `false` if no other store can
    /// lead it.
    pub fn move_leader_of(&self, key: impl Into<Key>) -> bool {
        let key = self.stored(key);
        self.with(|cluster, now_ms| by_key::move_leader(cluster, now_ms, &key))
    }

    /// Restarts the store that leads the region of a key. Its regions elect leaders on other
    /// stores.
    pub fn restart_leader_of(&self, key: impl Into<Key>) {
        let key = self.stored(key);
        self.with(|cluster, now_ms| by_key::restart_leader(cluster, now_ms, &key));
    }

    /// Stops the store that leads the region of a key, until the result is dropped. Its regions
    /// elect leaders on other stores. To keep them unavailable, use a cluster with
    /// [one store](crate::ClusterBuilder::stores).
    pub fn stop_leader_of(&self, key: impl Into<Key>) -> Outage {
        let key = self.stored(key);
        let store = self.with(|cluster, now_ms| by_key::stop_leader(cluster, now_ms, &key));
        self.host.set_reachable(store, false);
        self.outage(move |tikv| {
            tikv.with(|cluster, now_ms| {
                if !cluster.is_up(store) {
                    cluster.start_store(now_ms, store);
                }
            });
            tikv.host.set_reachable(store, true);
        })
    }

    /// Restarts all PD members and then all stores with another version: a [`ServerVersion`], or a
    /// text such as `"master"`.
    ///
    /// ```
    /// use tikv_mock::Cluster;
    ///
    /// let tikv = Cluster::builder().server_version("8.5.0").start();
    /// tikv.upgrade_pd_member(0, "8.5.7");
    /// tikv.upgrade_store(1, "8.5.7");
    /// tikv.upgrade("master");
    /// ```
    ///
    /// # Panics
    ///
    /// The text is not a version.
    #[track_caller]
    pub fn upgrade(&self, version: impl TryInto<ServerVersion, Error: fmt::Display>) {
        let version = ServerVersion::of(version);
        self.with(|cluster, now_ms| {
            cluster.upgrade(now_ms, version);
            by_key::report_regions(cluster);
        });
    }

    /// Restarts a store with another version, which may be an older one. Its regions elect leaders
    /// on other stores.
    ///
    /// # Panics
    ///
    /// The text is not a version, or there is no such store.
    #[track_caller]
    pub fn upgrade_store(
        &self,
        store: StoreId,
        version: impl TryInto<ServerVersion, Error: fmt::Display>,
    ) {
        let version = ServerVersion::of(version);
        let exists = self.with(|cluster, now_ms| {
            let exists = cluster.upgrade_store(now_ms, store, version);
            by_key::report_regions(cluster);
            exists
        });
        assert!(exists, "{}", no_store(store));
    }

    /// Restarts a PD member, counted from 0, with another version. If it was the leader, the next
    /// member becomes the leader.
    ///
    /// # Panics
    ///
    /// The text is not a version, or there is no such member.
    #[track_caller]
    pub fn upgrade_pd_member(
        &self,
        member: usize,
        version: impl TryInto<ServerVersion, Error: fmt::Display>,
    ) {
        let version = ServerVersion::of(version);
        let exists =
            self.with(|cluster, now_ms| cluster.pd_mut().upgrade_member(now_ms, member, version));
        assert!(exists, "{}", no_member(member));
    }

    /// Makes PD list a store with any version text. The store behaves as before.
    ///
    /// # Panics
    ///
    /// There is no such store.
    #[track_caller]
    pub fn report_store_version(&self, store: StoreId, text: &str) {
        let exists = self.with(|cluster, _| cluster.report_store_version(store, text));
        assert!(exists, "{}", no_store(store));
    }

    /// Leaves PD without a leader until the result is dropped: timestamp requests and region
    /// lookups fail.
    pub fn stop_pd(&self) -> Outage {
        let led = self.with(|cluster, now_ms| {
            let leader = cluster.pd().leader();
            cluster.pd_mut().set_leader(now_ms, None);
            leader
        });
        self.outage(move |tikv| {
            tikv.with(|cluster, now_ms| {
                if cluster.pd().leader().is_none() {
                    cluster.pd_mut().set_leader(now_ms, led);
                }
            });
        })
    }

    /// Stops replication to the followers of the region of a key until the result is dropped. Reads
    /// from them return old data or wait, as in TiKV.
    pub fn lag_followers_of(&self, key: impl Into<Key>) -> Outage {
        let key = self.stored(key);
        let paused = self.with(|cluster, now_ms| by_key::lag_followers(cluster, now_ms, &key));
        self.outage(move |tikv| {
            tikv.with(|cluster, _| {
                for (region, store) in paused {
                    cluster.resume_replication_of(region, store);
                }
            });
        })
    }

    fn outage(&self, end: impl FnOnce(&Cluster) + Send + Sync + 'static) -> Outage {
        Outage {
            cluster: self.clone(),
            end: Some(Box::new(end)),
        }
    }

    /// Fails the next request for the region of a key.
    pub fn fail_next(&self, key: impl Into<Key>, failure: Failure) {
        let key = self.stored(key);
        self.with(|cluster, _| cluster.fail_next(&key, failure));
    }

    /// Calls `hook` for every request to a store or to PD, except for timestamps and, on a served
    /// cluster, region lookups in a stream. It may make the request fail. A later hook replaces it.
    ///
    /// PD has fewer ways to fail: [`Failure::Reply`] is its response, and every other failure
    /// breaks the connection.
    ///
    /// ```
    /// use tikv_mock::{Cluster, Failure};
    ///
    /// let tikv = Cluster::start();
    /// tikv.on_request(|request| (request.command == "Prewrite").then_some(Failure::LoseReply));
    /// ```
    ///
    /// # Panics
    ///
    /// A call fails if the hook uses the cluster.
    pub fn on_request(
        &self,
        hook: impl Fn(&RequestInfo<'_>) -> Option<Failure> + Send + Sync + 'static,
    ) {
        self.with(|cluster, _| cluster.set_request_hook(hook));
    }

    /// The number of requests that stores have received from all clients.
    pub fn requests(&self) -> u64 {
        self.with(|cluster, _| cluster.requests())
    }

    /// Moves the clock of the cluster forward: locks and raw values expire, and timestamps grow.
    /// Client timeouts are not affected.
    ///
    /// Raw values can have a TTL only in a [keyspace](crate::ClusterBuilder::keyspace), or with
    /// [`raw_ttl`](crate::ClusterBuilder::raw_ttl).
    pub fn advance_time(&self, by: Duration) {
        self.host.advance_time(by);
    }

    /// Calls `act` with the cluster's state and its time in milliseconds, for changes that have no
    /// method here. To start tests from prepared data, clone the state and pass it to
    /// [`from_cluster`](crate::ClusterBuilder::from_cluster).
    ///
    /// # Panics
    ///
    /// A [hook](Cluster::on_request) calls this.
    pub fn with<T>(&self, act: impl FnOnce(&mut ClusterState, u64) -> T) -> T {
        assert_outside_hook();
        let (mut act, mut result) = (Some(act), None);
        self.host.change(&mut |cluster, now_ms| {
            result = act.take().map(|act| act(cluster, now_ms));
        });
        result.expect("a host calls it once")
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").finish_non_exhaustive()
    }
}

/// A guard for a simulated outage. Dropping it ends the outage.
#[must_use = "the outage ends when this is dropped"]
#[doc(alias = "Enable")]
pub struct Outage {
    cluster: Cluster,
    end: Option<EndOutage>,
}

type EndOutage = Box<dyn FnOnce(&Cluster) + Send + Sync>;

impl Drop for Outage {
    fn drop(&mut self) {
        if let Some(end) = self.end.take() {
            end(&self.cluster);
        }
    }
}

impl fmt::Debug for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outage").finish_non_exhaustive()
    }
}
