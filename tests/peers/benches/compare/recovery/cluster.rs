//! The servers of `just chaos`, with the regions of this benchmark, and the actions of an operator.
//!
//! Each link follows its server: it is cut while the server does not listen. PD's own scheduling is
//! off, so leaders move only because of an event.

use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};

use tikv::{HttpRequest, TransactionClient};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::health::{check_health, once_healthy};
use super::links::{LinkState, Links};
use super::servers::{NODES, RECOVERY_MAX, Server, Servers, until_ok};
use super::{Result, proxy};

pub const REGIONS: usize = 120;
/// The interval at which a link is compared with its server.
const POLL: Duration = Duration::from_millis(10);
const NO_BALANCING: &str =
    r#"{"leader-schedule-limit": 0, "region-schedule-limit": 0, "hot-region-schedule-limit": 0}"#;

pub struct Cluster {
    pub servers: Servers,
    /// The members of PD, the stores, and the addresses to which the stores can move.
    pub addresses: Vec<SocketAddrV4>,
    /// A link for each of these addresses.
    pub links: Links,
    /// A client that bypasses the proxies.
    pub admin: TransactionClient,
    forwarders: JoinSet<()>,
}

/// A key in the region with this index.
pub fn key(region: usize, suffix: &str) -> String {
    format!("{region:03}/{suffix}")
}

impl Cluster {
    pub async fn start(programs: &Path, dir: &Path, first_port: u16) -> Result<Self> {
        let ports = (first_port..).step_by(2).take(3 * NODES);
        let addresses = Vec::from_iter(ports.map(|it| SocketAddrV4::new(Ipv4Addr::LOCALHOST, it)));
        let links = Links::to(addresses.iter().map(ToString::to_string));
        for spare in &addresses[2 * NODES..] {
            TcpListener::bind(spare)
                .map_err(|error| format!("{spare}: {error}; choose other ports with `--port`"))?;
            links.set(&spare.to_string(), LinkState::Cut);
        }
        let mut servers = Servers::start(programs, dir, first_port, None)?;
        let pd = servers.pd_endpoints();
        let admin = once_healthy(&mut servers, async || Ok(tikv::connect(pd.clone()).await?));
        let mut cluster = Cluster {
            admin: admin.await?.with_timeout(Duration::from_secs(30)),
            servers,
            addresses,
            links,
            forwarders: JoinSet::new(),
        };
        // New regions inherit the replicas of the first one.
        cluster.wait_until_healthy().await?;
        cluster.stop_scheduling().await?;
        let keys = (0..REGIONS).map(|region| key(region, ""));
        cluster.admin.regions().split_at(keys).await?;
        Ok(cluster)
    }

    /// Kills the servers, and frees the ports for another cluster. Fails if a server has ended by
    /// itself.
    pub async fn stop(mut self) -> Result {
        self.forwarders.shutdown().await;
        self.check_running()
    }

    /// Stops PD's balancing, and its eviction of stores. On a busy machine it would otherwise find a
    /// store slow, and refuse to move leaders to it for the rest of the run.
    async fn stop_scheduling(&mut self) -> Result {
        let admin = &self.admin;
        post(admin, "config", NO_BALANCING).await?;
        let remove = async |name: &str| -> Result {
            let path = format!("/pd/api/v1/schedulers/{name}-scheduler");
            let response = admin.pd().http(HttpRequest::new("DELETE", path)).await?;
            response.error_for_status()?;
            Ok(())
        };
        // This fails until PD has started its schedulers.
        once_healthy(&mut self.servers, async || remove("evict-slow-store").await).await?;
        // Older versions lack this one.
        _ = remove("evict-stopping-store").await;
        Ok(())
    }

    /// Waits until the cluster is healthy, and spreads the leaders evenly.
    pub async fn reset(&mut self) -> Result {
        self.wait_until_healthy().await?;
        self.move_leaders(|region, _| region % NODES).await
    }

    pub async fn wait_until_healthy(&mut self) -> Result {
        once_healthy(&mut self.servers, async || check_health(&self.admin).await).await
    }

    /// Moves the leaders of a store to the others, as PD's `evict-leader-scheduler` does.
    pub async fn evict_leaders(&mut self, store: usize) -> Result {
        let other = |region| (store + 1 + region / NODES % (NODES - 1)) % NODES;
        let target = |region, leader| {
            if leader == store {
                other(region)
            } else {
                leader
            }
        };
        self.move_leaders(target).await
    }

    /// Transfers leaders until PD reports each on the store that `target` returns. That gets the
    /// index of a region and that of its leader's store.
    async fn move_leaders(&mut self, target: impl Fn(usize, usize) -> usize) -> Result {
        let admin = &self.admin;
        let regions = self.admin.regions();
        let addresses = Vec::from_iter(self.servers.stores.iter().map(Server::address));
        let attempt = async || -> Result {
            let stores = regions.stores().await?;
            let store = |address: &str| stores.iter().find(|it| *it.address == *address);
            let ids = addresses.iter().map(|it| Some(store(it)?.id));
            let ids: Vec<u64> = ids.collect::<Option<_>>().ok_or("PD lacks a store")?;
            regions.reload(..).await?;
            let mut result = Ok(());
            for (index, region) in regions.locate_range(..).await?.iter().enumerate() {
                let store = region.leader.map(|it| it.store);
                let leader = ids.iter().position(|it| Some(*it) == store);
                let leader = leader.ok_or("a region has no leader")?;
                let id = region.id;
                let to = ids[target(index, leader)];
                if to != ids[leader] {
                    let operator = format!(
                        r#"{{"name": "transfer-leader", "region_id": {id}, "to_store_id": {to}}}"#
                    );
                    // PD refuses this while an earlier transfer is in progress.
                    let added = post(admin, "operators", &operator).await;
                    result = added.and(Err(format!("region {id} has not moved").into()));
                }
            }
            result
        };
        once_healthy(&mut self.servers, attempt).await
    }

    /// Stops a store as a service manager does.
    pub async fn stop_store(&mut self, store: usize) -> Result {
        let server = &mut self.servers.stores[store];
        let address = server.address();
        let cut = async {
            while tokio::net::TcpStream::connect(&address).await.is_ok() {
                sleep(POLL).await;
            }
            self.links.set(&address, LinkState::Cut);
            Ok(())
        };
        tokio::try_join!(server.stop(), cut).map(drop)
    }

    /// Stops a store, and gives it a new address. The old one is silent for clients from now on.
    pub async fn move_store(&mut self, store: usize) -> Result {
        let [old, new] = [1, 2].map(|group| self.addresses[group * NODES + store]);
        self.links.set(&old.to_string(), LinkState::Silent);
        self.servers.stores[store].stop().await?;
        self.servers.stores[store].move_to(new.port());
        // The other stores cache the old address for a minute, which would only lengthen the run.
        self.forwarders.spawn(proxy::forward(old, new)?);
        Ok(())
    }

    /// Fails if a server has ended by itself.
    pub fn check_running(&mut self) -> Result {
        let Servers { pd, stores, .. } = &mut self.servers;
        pd.iter_mut()
            .chain(stores)
            .try_for_each(Server::check_running)
    }

    /// Moves PD's leadership to another member.
    pub async fn change_pd_leader(&self) -> Result {
        let leader = async || -> Result<String> {
            let request = tikv_proto::pdpb::GetMembersRequest::default();
            let members = self.admin.pd().send(request).await?;
            Ok(members.leader.ok_or("PD has no leader")?.name)
        };
        let old = leader().await?;
        let new = self.servers.pd.iter().find(|it| it.name != old);
        let new = &new.ok_or("PD has one member")?.name;
        post(&self.admin, &format!("leader/transfer/{new}"), "").await?;
        let has_moved = async || leader().await.is_ok_and(|it| it == *new);
        until_ok(async || {
            Ok(has_moved()
                .await
                .then_some(())
                .ok_or("PD's leader is the same"))
        })
        .await
    }
}

/// Kills servers at the same time.
pub fn kill(servers: &mut [Server], links: &Links) -> Result {
    for server in servers {
        server.check_running()?;
        links.set(&server.address(), LinkState::Cut);
        server.kill();
    }
    Ok(())
}

/// Starts servers again, and waits until they listen.
pub async fn restart(servers: &mut [Server], links: &Links) -> Result {
    servers.iter_mut().try_for_each(Server::restart)?;
    let began = Instant::now();
    let mut starting = Vec::from_iter(servers);
    while let Some(server) = starting.pop() {
        if server.is_listening()? {
            links.set(&server.address(), LinkState::Open);
        } else if began.elapsed() > RECOVERY_MAX {
            return Err(format!("{} does not listen after {RECOVERY_MAX:?}", server.name).into());
        } else {
            starting.insert(0, server);
            sleep(POLL).await;
        }
    }
    Ok(())
}

async fn post(admin: &TransactionClient, path: &str, body: &str) -> Result {
    let request = HttpRequest::new("POST", format!("/pd/api/v1/{path}"));
    let response = admin.pd().http(request.with_body(body.to_owned())).await?;
    response.error_for_status()?;
    Ok(())
}
