//! [`GrpcCluster`], the handle of a cluster that is served over gRPC: addresses, and methods that
//! change the cluster.

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OnceCell;

use super::faults::ServerFaultStatus;
use super::listener::{Listener, Service, Socket, Transport};
use super::pd::PdServer;
use super::state::{SharedCluster, lock};
use super::store::StoreServer;
use crate::address_book::Node;
use crate::cluster::ClusterState;
use crate::cluster::types::{RegionId, StoreId};
use crate::handle::Cluster;

/// A simulated cluster, served over gRPC on loopback in real time, or on a [simulated
/// network](crate::network).
///
/// A clone is a handle of the same cluster. The servers stop when the last handle is dropped.
///
/// ```no_run
/// use tikv_mock::server::GrpcCluster;
///
/// # async fn example() -> std::io::Result<()> {
/// let cluster = GrpcCluster::builder().stores(3).regions(["g", "p"]).start().await?;
/// println!("PD listens at {}", cluster.pd_address());
/// cluster.stop_store(1).await;
/// cluster.start_store(1).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct GrpcCluster {
    pub(super) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    state: Arc<SharedCluster>,
    pd_address: SocketAddr,
    pd: Vec<Server<PdServer>>,
    stores: Mutex<Stores>,
    transport: Transport,
    /// The listener of the admin commands, if it has been started.
    pub(super) admin: Mutex<Option<Arc<Listener>>>,
}

type Stores = BTreeMap<StoreId, Server<StoreServer>>;

/// A server: its listener, and the service that handles the requests.
#[derive(Debug)]
pub(super) struct Server<S> {
    pub(super) listener: Arc<Listener>,
    service: Arc<S>,
}

impl<S> Clone for Server<S> {
    fn clone(&self) -> Self {
        Server {
            listener: self.listener.clone(),
            service: self.service.clone(),
        }
    }
}

impl<S: Service> Server<S> {
    pub(super) fn bind(
        address: SocketAddr,
        transport: Transport,
        service: S,
    ) -> io::Result<(Self, Socket)> {
        let (listener, socket) = Listener::bind(address, transport)?;
        let server = Server {
            listener: Arc::new(listener),
            service: Arc::new(service),
        };
        Ok((server, socket))
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    pub(super) fn serve(&self, socket: Socket) {
        self.listener.serve(socket, self.service.clone());
    }

    fn reopen(&self, start: impl FnOnce()) -> io::Result<()> {
        self.listener.reopen(self.service.clone(), start)
    }
}

impl GrpcCluster {
    pub(super) fn new(
        state: Arc<SharedCluster>,
        pd_address: SocketAddr,
        pd: Vec<Server<PdServer>>,
        stores: Stores,
        transport: Transport,
    ) -> Self {
        let stores = Mutex::new(stores);
        GrpcCluster {
            shared: Arc::new(Shared {
                state,
                pd_address,
                pd,
                stores,
                transport,
                admin: Mutex::default(),
            }),
        }
    }

    pub(crate) fn upgrade(shared: &Weak<Shared>) -> Option<Self> {
        shared.upgrade().map(|shared| GrpcCluster { shared })
    }

    /// The address of PD's first member.
    pub fn pd_address(&self) -> SocketAddr {
        self.shared.pd_address
    }

    /// The addresses of PD's members. A client connects with them.
    pub fn pd_endpoints(&self) -> Vec<String> {
        let members = self.shared.pd.iter();
        members.map(|server| server.address().to_string()).collect()
    }

    /// The stores with their addresses, including stopped ones.
    pub fn stores(&self) -> impl Iterator<Item = (StoreId, SocketAddr)> {
        let stores: Vec<_> = self
            .servers()
            .iter()
            .map(|(id, server)| (*id, server.address()))
            .collect();
        stores.into_iter()
    }

    /// The cluster behind the servers, to read and change it by key.
    pub fn cluster(&self) -> Cluster {
        let servers: Arc<dyn Any + Send + Sync> = Arc::new(self.clone());
        let mut cluster = Cluster::on(self.shared.state.host());
        cluster.servers = Arc::new(OnceCell::new_with(Some(servers)));
        cluster
    }

    /// Accesses the cluster. The second argument is the present time in milliseconds since the Unix
    /// epoch. No request is handled meanwhile.
    pub fn with<R>(&self, change: impl FnOnce(&mut ClusterState, u64) -> R) -> R {
        self.shared.state.with(change)
    }

    /// The ids of the regions, ordered by key.
    pub fn regions(&self) -> Vec<RegionId> {
        self.with(|cluster, _| {
            cluster
                .regions()
                .iter()
                .map(|region| region.meta.id)
                .collect()
        })
    }

    /// Splits a region at a raw key.
    pub fn split_raw(&self, key: &[u8]) {
        let key = Bytes::copy_from_slice(key);
        self.with(|cluster, now_ms| split_at(cluster, now_ms, &[key]));
    }

    /// Makes the peer on a store the leader of a region. Returns `false` if the store has no peer
    /// that could lead.
    pub fn transfer_leader(&self, region: RegionId, to: StoreId) -> bool {
        self.with(|cluster, now_ms| cluster.transfer_leader(now_ms, region, to))
    }

    /// Adds an empty store at a free port and returns its id.
    ///
    /// # Errors
    ///
    /// No port can be bound.
    pub async fn add_store(&self) -> io::Result<StoreId> {
        let state = &self.shared.state;
        let id = self.with(|cluster, now_ms| cluster.add_store(now_ms));
        let address = SocketAddr::new(self.pd_address().ip(), 0);
        let service = StoreServer::new(state.clone(), id);
        let (server, socket) = Server::bind(address, self.shared.transport.clone(), service)?;
        self.with(|cluster, _| set_store_address(cluster, id, server.address()));
        server.serve(socket);
        self.servers().insert(id, server);
        Ok(id)
    }

    /// Makes PD name another address for a store, such as that of a proxy or an
    /// [alias](crate::network::Network::alias). The store keeps listening where it does.
    pub fn advertise_store(&self, id: StoreId, address: impl ToString) {
        self.with(|cluster, _| set_store_address(cluster, id, address));
    }

    /// Makes PD name another address, `host:port`, for one of its members. The member keeps
    /// listening where it does.
    pub fn advertise_pd_member(&self, member: usize, address: impl ToString) {
        let url = self.shared.transport.url(address);
        self.with(|cluster, _| cluster.pd_mut().set_client_urls(member, vec![url]));
    }

    /// Stops a store: its port closes, connections are closed, and its in-memory state is lost.
    /// The regions that it led have no leader until it starts again or [other stores are
    /// elected](Self::fail_over). Returns when the port is closed.
    pub async fn stop_store(&self, id: StoreId) {
        self.with(|cluster, _| cluster.stop_store(id));
        if let Some(server) = self.server(id) {
            server.listener.shut().await;
        }
    }

    /// Starts a stopped store at its old address. On Linux, the port has stayed reserved: no socket
    /// gets it without naming it.
    ///
    /// # Errors
    ///
    /// Another socket has taken the port. The store stays stopped.
    pub async fn start_store(&self, id: StoreId) -> io::Result<()> {
        if let Some(server) = self.server(id) {
            server.reopen(|| self.with(|cluster, now_ms| cluster.start_store(now_ms, id)))?;
        }
        Ok(())
    }

    /// Elects leaders on other stores for the regions of a stopped store, as a real cluster does
    /// after some seconds. Returns the number of new leaders.
    pub fn fail_over(&self, from: StoreId) -> usize {
        self.with(|cluster, now_ms| cluster.fail_over(now_ms, from))
    }

    /// Makes a store stop handling requests, until it is [resumed](Self::resume_store). Its
    /// connections stay open.
    pub fn pause_store(&self, id: StoreId) {
        self.set_paused(Node::Store(id), true);
    }

    /// Makes a paused store handle requests again, including those that have arrived meanwhile.
    pub fn resume_store(&self, id: StoreId) {
        self.set_paused(Node::Store(id), false);
    }

    fn set_paused(&self, node: Node, paused: bool) {
        self.shared.state.faults(node).pause(paused);
    }

    /// Delays every request to a store. Zero ends that.
    pub fn set_store_latency(&self, id: StoreId, delay: Duration) {
        self.shared.state.faults(Node::Store(id)).slow_down(delay);
    }

    /// Makes the writes to a store hang, as with a stalled disk, or ends that for later ones. They
    /// are never executed. Reads and health checks get their responses.
    pub fn hang_writes(&self, id: StoreId, hang: bool) {
        self.shared.state.faults(Node::Store(id)).hang_writes(hang);
    }

    /// Drops the responses to the next `count` requests to a store. The requests take effect.
    pub fn drop_replies(&self, id: StoreId, count: u64) {
        self.shared
            .state
            .faults(Node::Store(id))
            .lose_replies(count);
    }

    /// Makes a store respond to the requests of a batch in random order, or in request order.
    pub fn reorder_replies(&self, id: StoreId, shuffled: bool) {
        self.shared.state.faults(Node::Store(id)).shuffle(shuffled);
    }

    /// Makes a store put its wall clock into each batch of responses (`tikv_send_time_ns`), which
    /// TiKV 8.5 does not.
    pub fn report_send_times(&self, id: StoreId) {
        self.shared
            .state
            .faults(Node::Store(id))
            .report_send_times();
    }

    /// The faults that are set for a store.
    pub fn store_faults(&self, id: StoreId) -> ServerFaultStatus {
        self.shared.state.faults(Node::Store(id)).status()
    }

    /// Makes a member of PD stop handling requests, or handle them again.
    pub fn pause_pd(&self, member: usize, paused: bool) {
        self.set_paused(Node::Pd(member), paused);
    }

    /// Makes a member the leader of PD, counted from 0. With `None`, PD has no leader.
    pub fn set_pd_leader(&self, member: Option<usize>) {
        self.with(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, member));
    }

    /// Stops a member of PD. If it is the leader, another running member becomes the leader.
    pub async fn stop_pd_member(&self, member: usize) {
        if let Some(server) = self.shared.pd.get(member) {
            server.service.faults.stop(true);
            server.listener.shut().await;
            let led = self.with(|cluster, _| cluster.pd().leader() == Some(member));
            if led {
                let mut others = self.shared.pd.iter();
                self.set_pd_leader(others.position(|server| server.listener.is_open()));
            }
        }
    }

    /// Starts a member of PD at its old address. It becomes the leader if there is none.
    ///
    /// # Errors
    ///
    /// Another socket has taken the port.
    pub async fn start_pd_member(&self, member: usize) -> io::Result<()> {
        if let Some(server) = self.shared.pd.get(member) {
            server.reopen(|| server.service.faults.stop(false))?;
            if self.with(|cluster, _| cluster.pd().leader().is_none()) {
                self.set_pd_leader(Some(member));
            }
        }
        Ok(())
    }

    /// Stops all members of PD. The leader stays the same.
    pub async fn stop_pd(&self) {
        for server in &self.shared.pd {
            server.service.faults.stop(true);
            server.listener.shut().await;
        }
    }

    /// Starts all members of PD at their old addresses.
    ///
    /// # Errors
    ///
    /// Another socket has taken a port.
    pub async fn start_pd(&self) -> io::Result<()> {
        for server in &self.shared.pd {
            server.reopen(|| server.service.faults.stop(false))?;
        }
        Ok(())
    }

    /// Stops all servers. Returns when all ports are closed and no longer reserved.
    pub async fn stop(&self) {
        let admin = lock(&self.shared.admin).take();
        if let Some(listener) = admin {
            listener.shut().await;
        }
        self.stop_pd().await;
        let stores: Vec<_> = self.servers().values().cloned().collect();
        for server in stores {
            server.listener.shut().await;
            server.listener.release();
        }
        for server in &self.shared.pd {
            server.listener.release();
        }
    }

    fn server(&self, id: StoreId) -> Option<Server<StoreServer>> {
        self.servers().get(&id).cloned()
    }

    fn servers(&self) -> MutexGuard<'_, Stores> {
        lock(&self.shared.stores)
    }
}

/// Sets the address of a store in PD.
pub(super) fn set_store_address(cluster: &mut ClusterState, id: StoreId, address: impl ToString) {
    if let Some(store) = cluster.store_mut(id) {
        store.meta.address = address.to_string();
        store.meta.status_address = address.to_string();
    }
}

/// Splits all regions at these encoded keys.
pub(super) fn split_at(cluster: &mut ClusterState, now_ms: u64, keys: &[Bytes]) {
    let regions: Vec<_> = cluster.regions().ids().collect();
    for region in regions {
        cluster.split(now_ms, region, keys);
    }
}
