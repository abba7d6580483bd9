//! The clusters of both crates, and their slow requests. Both follow tokio's paused clock.

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::wire::Command;
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tikv_mock::{Cluster, Failure, RequestInfo};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use crate::program::{Data, ROWS, Row, Slow, initial_data};
use crate::schedule::TICK;

/// The delay of a slow request. The steps of the other programs must fit into it, and it must be
/// below the timeouts of requests and of lock waits.
const SLOW: Duration = Duration::from_millis(700);
const VERSION: &str = "8.5.7";

pub struct Servers {
    cluster: Cluster,
    _grpc: Option<GrpcCluster>,
    /// The number of the case, which is part of its keys.
    case: Cell<u32>,
    delays: Arc<Mutex<Delays>>,
}

#[derive(Default)]
struct Delays {
    /// The request that is to be slow.
    wanted: Option<Slow>,
    /// The time at which the last slow request is executed.
    arrival: Option<Instant>,
    /// The requests so far. One that is sent again belongs to a call that was blocked earlier.
    seen: Vec<(&'static str, u64, Vec<tikv::Key>)>,
}

impl Delays {
    fn on_request(&mut self, request: &RequestInfo<'_>) -> Option<Failure> {
        let (start_ts, is_decision) = match request.message {
            Command::PessimisticLock(lock) => (lock.start_version, false),
            Command::Prewrite(prewrite) => (prewrite.start_version, false),
            Command::Commit(commit) => (commit.start_version, true),
            _ => return None,
        };
        let identity = (request.command, start_ts, request.keys());
        if self.seen.contains(&identity) {
            return None;
        }
        self.seen.push(identity);
        let has_row = |row| request.keys().iter().any(|key| row_of(key) == row);
        self.wanted.take_if(|wanted| match *wanted {
            Slow::Locking(row) => !is_decision && has_row(row),
            Slow::Decision => is_decision,
        })?;
        self.arrival = Some(Instant::now() + SLOW);
        Some(Failure::Delay(SLOW))
    }
}

pub fn row_of(key: &[u8]) -> Row {
    if key[0] == b'x' { Row::X } else { Row::Y }
}

impl Servers {
    /// `tikv-client` needs real sockets. They lead to the simulated network, because a cluster
    /// that listens on sockets itself runs in real time.
    pub async fn for_original() -> (Self, tikv_client::TransactionClient) {
        let network = Network::new();
        let builder = GrpcCluster::builder().network(&network).stores(1);
        let builder = builder.server_version(VERSION).regions(["y"]);
        let grpc = builder.start().await.unwrap();
        for (id, address) in Vec::from_iter(grpc.stores()) {
            grpc.advertise_store(id, forward(&network, address).await);
        }
        let pd = forward(&network, grpc.pd_address()).await;
        grpc.advertise_pd_member(0, pd);
        let ticks = async {
            loop {
                sleep(TICK).await;
            }
        };
        let connect = async {
            let client = tikv_client::TransactionClient::new(vec![pd.to_string()]);
            let client = client.await.unwrap();
            // So that the first case has the connections and regions that later ones have.
            let now = client.current_timestamp().await.unwrap();
            let mut snapshot = client.snapshot(now, Default::default());
            let keys = ["x", "y"].map(String::from);
            assert_eq!(snapshot.batch_get(keys).await.unwrap().count(), 0);
            client
        };
        let client = tokio::select! {
            client = connect => client,
            () = ticks => unreachable!(),
        };
        (Self::new(grpc.cluster(), Some(grpc)), client)
    }

    pub async fn for_layer(has_latches: bool) -> (Self, compat::TransactionClient) {
        let builder = Cluster::builder().stores(1).seed(0);
        let cluster = builder.server_version(VERSION).split_at(["y"]).start();
        let mut config = cluster.client_config();
        config.txn.local_latches = 64.try_into().ok().filter(|_| has_latches);
        let (driver, endpoints) = (cluster.driver(), cluster.pd_endpoints());
        let native = tikv::TransactionClient::connect_on(driver, endpoints, config);
        (Self::new(cluster, None), native.await.unwrap().into())
    }

    fn new(cluster: Cluster, grpc: Option<GrpcCluster>) -> Self {
        let delays = Arc::<Mutex<Delays>>::default();
        let shared = delays.clone();
        cluster.on_request(move |request| shared.lock().unwrap().on_request(request));
        Servers {
            cluster,
            _grpc: grpc,
            case: Cell::default(),
            delays,
        }
    }

    /// Changes to new keys, and writes their initial values.
    pub fn begin_case(&self) {
        self.case.update(|case| case + 1);
        *self.delays.lock().unwrap() = Delays::default();
        for (row, value) in ROWS.into_iter().zip(initial_data()) {
            if let Some(value) = value {
                self.cluster.put(self.key(row), value);
            }
        }
    }

    /// No key of an earlier case lies between those of the present one.
    pub fn key(&self, row: Row) -> String {
        match row {
            Row::X => format!("x{:010}", self.case.get()),
            Row::Y => format!("y{:010}", u32::MAX - self.case.get()),
        }
    }

    pub fn data(&self) -> Data {
        let text = |value: bytes::Bytes| String::from_utf8(value.into()).unwrap();
        ROWS.map(|row| self.cluster.get(self.key(row)).map(text))
    }

    /// Chooses the next request that is slow, or none.
    pub fn delay(&self, request: Option<Slow>) {
        self.delays.lock().unwrap().wanted = request;
    }

    /// The time at which the last slow request is executed.
    pub fn arrival(&self) -> Option<Instant> {
        self.delays.lock().unwrap().arrival
    }
}

/// Returns a loopback address whose connections lead to `target`.
async fn forward(network: &Network, target: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let (address, network) = (listener.local_addr().unwrap(), network.clone());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            client.set_nodelay(true).unwrap();
            let mut server = network.connect(&target.to_string(), None).await.unwrap();
            tokio::spawn(async move {
                _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    address
}
