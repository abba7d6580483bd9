//! The cluster of one run, and the steps that change or inspect it without a client.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tikv_mock::cluster::{Config, key::Key};
use tikv_mock::server::GrpcCluster;
use tikv_mock::{Cluster, Failure};
use tikv_proto::kvrpcpb::{ApiVersion, BatchRollbackRequest, Context, Op};
use tokio::time::{Instant, sleep};

use crate::words::{bytes, items, list, option, text, time};

/// The longest wait for background work.
const SETTLE: Duration = Duration::from_secs(5);

pub struct Servers {
    grpc: GrpcCluster,
    cluster: Cluster,
    traffic: Arc<Mutex<Traffic>>,
    /// The names of transactions, by start timestamp.
    names: RefCell<BTreeMap<u64, String>>,
}

#[derive(Default)]
struct Traffic {
    faults: Vec<Fault>,
    /// The commands that have arrived since the last call began.
    commands: Vec<&'static str>,
}

struct Fault {
    /// `*` for all commands of stores.
    command: String,
    key: Option<Vec<u8>>,
    failure: Failure,
    skip: u32,
    times: u32,
}

/// An address for one cluster alone, so that no other server takes the port of a stopped one.
/// Not all systems have more than one loopback address.
fn own_loopback() -> SocketAddr {
    static CLUSTERS: AtomicU32 = AtomicU32::new(0);
    let (count, process) = (CLUSTERS.fetch_add(1, Relaxed), std::process::id());
    let [b, c, d] = [process, count / 250, count].map(|part| 1 + (part % 250) as u8);
    let own = SocketAddr::from(([127, b, c, d], 0));
    TcpListener::bind(own).map_or((Ipv4Addr::LOCALHOST, 0).into(), |_| own)
}

impl Servers {
    /// Starts the cluster of a step `cluster OPTIONS`.
    pub async fn start(options: &[&str]) -> Self {
        let named = |name| option(options, name).into_iter().flat_map(items);
        let count = |name| option(options, name).map(|it| it.parse().unwrap());
        let numbered = |name| (0..count(name).unwrap_or(0)).map(|n| format!("k{n:03}"));
        let splits = |name, many| named(name).map(String::from).chain(numbered(many));
        let mut config = Config {
            // So that the storage engine has all locks.
            in_memory_pessimistic_locks: false,
            ..Config::default()
        };
        if options.contains(&"ttl") {
            config.api_version = ApiVersion::V1ttl;
        }
        if option(options, "keyspace").is_some() {
            config.api_version = ApiVersion::V2;
        }
        let builder = GrpcCluster::builder()
            .config(config)
            .server_version("8.5.7")
            .pd_address(own_loopback())
            .stores(count("stores").unwrap_or(3))
            .keyspaces(named("keyspace"))
            .regions(splits("split", "regions"))
            .raw_regions(splits("raw_split", "raw_regions"));
        let grpc = builder.start().await.unwrap();
        let mut cluster = grpc.cluster();
        if let Some(name) = option(options, "keyspace") {
            cluster = cluster.in_keyspace(name);
        }
        let traffic = Arc::<Mutex<Traffic>>::default();
        let shared = traffic.clone();
        cluster.on_request(move |request| {
            let mut traffic = shared.lock().unwrap();
            traffic.commands.push(request.command);
            let has_key = |key: &Vec<u8>| request.keys().iter().any(|it| **it == **key);
            let fault = traffic.faults.iter_mut().find(|it| {
                let is_any = it.command == "*" && request.store.is_some();
                let is_meant = is_any || it.command == request.command;
                is_meant && it.times > 0 && it.key.as_ref().is_none_or(has_key)
            })?;
            if fault.skip > 0 {
                fault.skip -= 1;
                return None;
            }
            fault.times -= 1;
            Some(fault.failure.clone())
        });
        Self {
            grpc,
            cluster,
            traffic,
            names: RefCell::default(),
        }
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.grpc.pd_endpoints()
    }

    pub fn name(&self, start_ts: u64, name: &str) {
        self.names.borrow_mut().insert(start_ts, name.into());
    }

    /// Describes a lock as `key:transaction:kind`. Locks of `abandon` belong to `x`.
    pub fn describe_lock(&self, key: &[u8], start_ts: u64, kind: i32) -> String {
        let names = self.names.borrow();
        let name = names.get(&start_ts).map_or("x", String::as_str);
        format!("{}:{name}:{:?}", text(key), Op::try_from(kind).unwrap())
    }

    fn locks(&self) -> Vec<String> {
        self.cluster.with(|cluster, _| {
            let locks = cluster.engine().locks(&Bytes::new(), &Bytes::new());
            let locks = locks.map(|(key, lock)| lock.info(key.decode()));
            let locks = locks.map(|it| self.describe_lock(&it.key, it.lock_version, it.lock_type));
            locks.collect()
        })
    }

    pub fn reset_request_counts(&self) {
        self.traffic.lock().unwrap().commands.clear();
    }

    fn requests(&self, command: &str) -> usize {
        let traffic = self.traffic.lock().unwrap();
        traffic.commands.iter().filter(|it| **it == command).count()
    }

    /// Executes a step. `None` if it is a call of a client.
    pub async fn step(&self, words: &[&str]) -> Option<String> {
        let (grpc, cluster) = (&self.grpc, &self.cluster);
        match *words {
            ["locks"] => return Some(list(self.locks())),
            ["settle", name] => {
                let owner = format!(":{name}:");
                wait_until(|| !self.locks().iter().any(|it| it.contains(&owner))).await;
                return Some(list(self.locks()));
            }
            ["data", keys] => {
                let row = |key| Some(format!("{key}={}", text(&cluster.get(bytes(key))?)));
                return Some(list(items(keys).filter_map(row)));
            }
            ["requests", command] => return Some(self.requests(command).to_string()),
            ["await", command] => {
                let has_arrived = wait_until(|| self.requests(command) > 0).await;
                return Some(if has_arrived { "ok" } else { "none" }.into());
            }
            ["write", key, value] => cluster.put(bytes(key), bytes(value)),
            ["abandon", key, ttl] => {
                let encoded = Key::encode(&bytes(key));
                if cluster.with(|it, _| it.engine().lock(&encoded).is_some()) {
                    return Some("locked".into());
                }
                cluster.leave_lock(bytes(key), time(ttl));
            }
            ["mark_rolled_back", name, keys] => {
                items(keys).for_each(|key| self.mark_rolled_back(name, bytes(key).into()));
            }
            ["fail", command, failure, ref options @ ..] => {
                let count = |name| option(options, name).map(|it| it.parse().unwrap());
                self.traffic.lock().unwrap().faults.push(Fault {
                    command: command.into(),
                    key: option(options, "key").map(bytes),
                    failure: parse_failure(failure),
                    skip: count("skip").unwrap_or(0),
                    times: count("times").unwrap_or(u32::MAX),
                });
            }
            ["heal"] => self.traffic.lock().unwrap().faults.clear(),
            ["split", key] => cluster.split_at(bytes(key)),
            ["raw_split", key] => grpc.split_raw(&bytes(key)),
            ["merge", key] => drop(cluster.merge_at(bytes(key))),
            ["move_leader", key] => drop(cluster.move_leader_of(bytes(key))),
            ["stop_store", store] => grpc.stop_store(store.parse().unwrap()).await,
            ["fail_over", store] => drop(grpc.fail_over(store.parse().unwrap())),
            ["start_store", store] => grpc.start_store(store.parse().unwrap()).await.unwrap(),
            ["store_version", version] => cluster.report_store_version(1, version),
            ["stop_pd"] => grpc.stop_pd().await,
            ["start_pd"] => grpc.start_pd().await.unwrap(),
            ["pause_pd"] => grpc.pause_pd(0, true),
            ["depose_pd"] => grpc.set_pd_leader(None),
            ["advance", by] => cluster.advance_time(time(by)),
            ["sleep", duration] => sleep(time(duration)).await,
            ["skip", duration] => self.skip(time(duration)).await,
            _ => return None,
        }
        Some("ok".into())
    }

    /// Writes a rollback record of a transaction, unless it has committed the key.
    fn mark_rolled_back(&self, name: &str, key: Bytes) {
        let names = self.names.borrow();
        let (start_ts, _) = names.iter().find(|(_, it)| *it == name).unwrap();
        self.cluster.with(|cluster, now_ms| {
            let region = cluster.regions().find(Key::encode(&key).encoded()).unwrap();
            let context = Context {
                region_id: region.meta.id,
                region_epoch: region.meta.region_epoch,
                peer: region.leader_peer().copied(),
                ..Default::default()
            };
            let request = BatchRollbackRequest {
                context: Some(context.into()),
                start_version: *start_ts,
                keys: vec![key],
                ..Default::default()
            };
            let response = cluster.kv_batch_rollback(now_ms, region.leader.unwrap(), request);
            assert_eq!(response.region_error, None);
        });
    }

    /// Moves the clocks of the client and the cluster, in steps that let periodic work run.
    async fn skip(&self, duration: Duration) {
        const STEP: Duration = Duration::from_secs(1);
        for _ in 0..duration.as_secs() {
            self.cluster.advance_time(STEP);
            tokio::time::pause();
            tokio::time::advance(STEP).await;
            tokio::time::resume();
            sleep(Duration::from_millis(2)).await;
        }
    }
}

async fn wait_until(condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + SETTLE;
    while !condition() && Instant::now() < deadline {
        sleep(Duration::from_millis(5)).await;
    }
    condition()
}

fn parse_failure(word: &str) -> Failure {
    match word {
        "not_leader" => Failure::NotLeader,
        "region_not_found" => Failure::RegionNotFound,
        "stale_command" => Failure::StaleCommand,
        "busy" => Failure::ServerIsBusy,
        "disk_full" => Failure::DiskFull,
        "lose_reply" => Failure::LoseReply,
        "abort" => Failure::SnapshotTimeout,
        delay => Failure::Delay(time(delay)),
    }
}
