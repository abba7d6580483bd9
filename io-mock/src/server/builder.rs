//! Configures and starts a [`GrpcCluster`].

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Endpoints, Key};

use super::cluster;
use super::cluster::{GrpcCluster, Server};
use super::listener::Transport;
use super::pd::PdServer;
use super::state::SharedCluster;
use super::store::StoreServer;
use super::tls;
use crate::cluster::types::StoreId;
use crate::cluster::{ClusterState, Config, key};
use crate::handle::Cluster;
use crate::in_process::{self, ClusterBuilder};
use crate::network::Network;
use crate::start_versions::{StartVersions, version_setters};

/// Builds a [`GrpcCluster`].
#[derive(Clone, Debug)]
#[must_use = "nothing starts before `start`"]
pub struct GrpcClusterBuilder {
    cluster: ClusterBuilder,
    versions: StartVersions,
    even_regions: usize,
    keyspaces: Vec<String>,
    servers: Servers,
}

/// The options of a cluster's servers.
#[derive(Clone, Debug)]
struct Servers {
    pd_address: SocketAddr,
    tls: Option<PathBuf>,
    network: Option<Network>,
    resolved_ts_interval: Option<Duration>,
}

impl Default for Servers {
    fn default() -> Self {
        Servers {
            pd_address: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            tls: None,
            network: None,
            resolved_ts_interval: None,
        }
    }
}

impl GrpcClusterBuilder {
    /// Sets the number of stores. Default 3.
    pub fn stores(mut self, stores: u64) -> Self {
        self.cluster = self.cluster.stores(stores);
        self
    }

    /// Sets the number of PD's members. Each has its own port. Default 1.
    pub fn pd_members(mut self, members: u64) -> Self {
        self.cluster = self.cluster.pd_members(members);
        self
    }

    version_setters!("It must exist at the start.");

    /// Sets the number of regions. They split the key space evenly by the first two bytes of the
    /// key, and are led by the stores in turn. Default 1.
    pub fn even_regions(mut self, regions: usize) -> Self {
        self.even_regions = regions.clamp(1, 1 << 16);
        self
    }

    /// Splits regions at these transactional keys.
    pub fn regions<K: Into<Key>>(mut self, keys: impl IntoIterator<Item = K>) -> Self {
        self.cluster = self.cluster.split_at(keys);
        self
    }

    /// Splits regions at these raw keys.
    pub fn raw_regions<K: Into<Key>>(mut self, keys: impl IntoIterator<Item = K>) -> Self {
        self.cluster = self.cluster.split_raw_at(keys);
        self
    }

    /// Creates these keyspaces, besides the default one. Clients can use them only if the
    /// [`config`](Self::config) has API version 2.
    pub fn keyspaces<N: Into<String>>(mut self, names: impl IntoIterator<Item = N>) -> Self {
        self.keyspaces.extend(names.into_iter().map(Into::into));
        self
    }

    /// Sets the address of PD's first member. Default a free port of the loopback address.
    pub fn pd_address(mut self, address: SocketAddr) -> Self {
        self.servers.pd_address = address;
        self
    }

    /// Encrypts all connections. The directory has the certificate, `cert.pem`, and its key,
    /// `key.pem`. If neither exists, both are created.
    ///
    /// If the directory has a `client-ca.pem`, clients must present a certificate of one of its
    /// authorities.
    pub fn tls(mut self, directory: impl Into<PathBuf>) -> Self {
        self.servers.tls = Some(directory.into());
        self
    }

    /// Listens on a simulated network instead of the system's. The cluster then follows the clock
    /// of the tokio runtime, which may be paused, and starts no thread. Its own clock starts at a
    /// fixed date.
    pub fn network(mut self, network: &Network) -> Self {
        self.servers.network = Some(network.clone());
        self
    }

    /// Advances the safe timestamps of all regions at the start and then in this interval, so that
    /// stale reads become possible. If it is zero or not set, only
    /// [`ClusterState::advance_safe_ts`] does that.
    pub fn resolved_ts_interval(mut self, every: Duration) -> Self {
        self.servers.resolved_ts_interval = Some(every).filter(|every| !every.is_zero());
        self
    }

    /// Sets the configuration of the cluster.
    pub fn config(mut self, config: Config) -> Self {
        self.cluster.config = config;
        self
    }

    /// Starts with the data, stores and PD of this cluster. Only the addresses are new.
    pub fn from_cluster(mut self, cluster: ClusterState) -> Self {
        self.cluster = self.cluster.from_cluster(cluster);
        self
    }

    /// Binds the ports and starts the servers.
    ///
    /// # Errors
    ///
    /// A port can't be bound, the certificate can't be read, the name of a keyspace is not valid,
    /// or a version is set for a server that does not exist.
    pub async fn start(self) -> io::Result<GrpcCluster> {
        let mut keys = even_splits(self.even_regions);
        let cluster = match self.servers.network {
            Some(_) => self.cluster.on_tokio(),
            None => self.cluster,
        };
        let cluster = cluster.split_encoded_at(&mut keys).start();
        let created = cluster.with(|cluster, now_ms| {
            self.versions.apply(cluster)?;
            let mut names = self.keyspaces.iter();
            names.try_for_each(|name| cluster.ensure_keyspace(now_ms, name).map(|_| ()))
        });
        created.map_err(|message| io::Error::new(io::ErrorKind::InvalidInput, message))?;
        self.servers.start(&cluster)
    }
}

impl Servers {
    /// Needs a tokio runtime. It is not async, or each program that awaits it would compile the
    /// servers again.
    fn start(self, cluster: &Cluster) -> io::Result<GrpcCluster> {
        let host: Arc<dyn Any + Send + Sync> = cluster.host.clone();
        let host: Arc<in_process::Shared> = host.downcast().map_err(|_| {
            let message = "the cluster of a simulation has no real time, so it can't be served";
            io::Error::new(io::ErrorKind::Unsupported, message)
        })?;
        // A paused clock would jump ahead whenever the servers wait for a socket.
        host.use_real_time();
        let state = SharedCluster::new(host);
        let tls = self.tls.as_deref().map(tls::acceptor).transpose()?;
        let (members, ids): (usize, Vec<StoreId>) = state.with(|cluster, _| {
            let members = cluster.pd().members().len();
            (members, cluster.store_ids().collect())
        });
        let network = self.network;
        let transport = Transport { tls, network };
        let (mut pd, mut pd_sockets) = (Vec::new(), Vec::new());
        for member in 0..members {
            let address = match member {
                0 => self.pd_address,
                _ => SocketAddr::new(self.pd_address.ip(), 0),
            };
            let service = PdServer::new(state.clone(), member);
            let (server, socket) = Server::bind(address, transport.clone(), service)?;
            pd.push(server);
            pd_sockets.push(socket);
        }
        let (mut stores, mut store_sockets) = (BTreeMap::new(), Vec::new());
        for id in ids {
            let address = SocketAddr::new(self.pd_address.ip(), 0);
            let service = StoreServer::new(state.clone(), id);
            let (server, socket) = Server::bind(address, transport.clone(), service)?;
            stores.insert(id, server);
            store_sockets.push((id, socket));
        }
        cluster.with(|cluster, _| {
            for (member, server) in pd.iter().enumerate() {
                let url = transport.url(server.address());
                cluster.pd_mut().set_client_urls(member, vec![url]);
            }
            for (id, server) in &stores {
                cluster::set_store_address(cluster, *id, server.address());
            }
        });

        // Clients can only connect after everything has been set up.
        for (id, socket) in store_sockets {
            // A stopped store of the given cluster stays stopped.
            if let Some(server) = stores.get(&id)
                && state.with(|cluster, _| cluster.is_up(id))
            {
                server.serve(socket);
            }
        }
        for (server, socket) in pd.iter().zip(pd_sockets) {
            server.serve(socket);
        }
        if let Some(every) = self.resolved_ts_interval {
            state.advance_safe_ts(every);
        }
        let pd_address = pd.first().map_or(self.pd_address, Server::address);
        Ok(GrpcCluster::new(state, pd_address, pd, stores, transport))
    }
}

impl Cluster {
    /// Serves the cluster over gRPC on free ports of the loopback address, for clients in any
    /// language. Returns the PD endpoints. The servers stop when the last handle of the cluster is
    /// dropped.
    ///
    /// Must be called on a tokio runtime, which runs the servers. Clients in this process keep
    /// working.
    ///
    /// # Errors
    ///
    /// No port can be bound, or the cluster belongs to a simulation.
    pub async fn serve(&self) -> io::Result<Endpoints> {
        let start = async || {
            let served = Servers::default().start(self)?;
            Ok::<Arc<dyn Any + Send + Sync>, io::Error>(Arc::new(served))
        };
        self.servers.get_or_try_init(start).await?;
        Ok(self.pd_endpoints().into())
    }
}

impl GrpcCluster {
    /// Builds a cluster with three stores and one region, at free ports.
    pub fn builder() -> GrpcClusterBuilder {
        GrpcClusterBuilder {
            cluster: Cluster::builder(),
            versions: StartVersions::default(),
            even_regions: 1,
            keyspaces: Vec::new(),
            servers: Servers::default(),
        }
    }
}

/// The keys that split the key space into equal parts.
fn even_splits(regions: usize) -> impl Iterator<Item = Bytes> {
    (1..regions).map(move |part| {
        let prefix = ((part << 16) / regions) as u16;
        key::encode(&prefix.to_be_bytes())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_are_even_and_distinct() {
        assert_eq!(even_splits(1).count(), 0);
        let halves: Vec<_> = even_splits(2).collect();
        assert_eq!(halves, [key::encode(&[0x80, 0])]);
        let mut many: Vec<_> = even_splits(1000).collect();
        many.dedup();
        assert_eq!(many.len(), 999);
        assert!(many.is_sorted());
    }
}
