//! Clients whose requests hang: the work, memory and requests that they keep, and the calls that they refuse.

mod background;
mod brief_faults;
mod limits;
mod memory;
mod unsent;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::driver::{Action, Driver, Instant, Reply, Responder, Task, Ticket};
use tikv_core::wire::{Command, Response};
use tikv_core::{ProtocolConfig, Result, TransactionClient, TransactionOptions};
use tikv_mock::sim::{Sim, SimDriver};
use tikv_mock::{Failure, RequestInfo};
use tikv_proto::kvrpcpb;

const TIMEOUT: Duration = Duration::from_millis(500);
const SECOND: Duration = Duration::from_secs(1);
/// The requests that need a store's disk.
const WRITES: &[&str] = &[
    "Prewrite",
    "Commit",
    "BatchRollback",
    "PessimisticLock",
    "PessimisticRollback",
    "Flush",
    "ResolveLock",
    "TxnHeartBeat",
    "RawPut",
];
const QUEUED: Ticket = Ticket(u64::MAX, u64::MAX);

/// The driver of the simulator, with a count of its tasks and a queue that can be blocked.
struct Probe {
    inner: SimDriver,
    tasks: Arc<AtomicUsize>,
    /// Whether lock requests and prewrites stay in `queue`.
    is_blocked: AtomicBool,
    queue: Mutex<Vec<Responder>>,
    /// The value with which the driver itself answers the next get.
    next_value: Mutex<Option<Bytes>>,
}

impl Probe {
    /// A client that has loaded the regions of `a` and `z`.
    async fn connect(
        sim: &Sim,
        change: impl FnOnce(&mut ProtocolConfig),
    ) -> Result<(Arc<Probe>, TransactionClient)> {
        let probe = Arc::new(Probe {
            inner: sim.driver(),
            tasks: Arc::default(),
            is_blocked: AtomicBool::new(false),
            queue: Mutex::default(),
            next_value: Mutex::default(),
        });
        let mut config = ProtocolConfig::default();
        change(&mut config);
        let client = TransactionClient::connect_on(probe.clone(), sim.pd_endpoints(), config);
        let client = client.await?;
        client.snapshot().await?.batch_get(["a", "z"]).await?;
        sim.sleep(SECOND).await;
        Ok((probe, client))
    }

    fn tasks(&self) -> usize {
        self.tasks.load(Relaxed)
    }
}

impl Driver for Probe {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        let Action::Send(rpc) = action else {
            return self.inner.start(action, reply);
        };
        let mut command = rpc.command.clone();
        match &mut command {
            Command::Prewrite(_) | Command::PessimisticLock(_) if self.is_blocked.load(Relaxed) => {
                self.queue.lock().unwrap().push(reply);
                return QUEUED;
            }
            // As on a network, the store gets copies of the values.
            Command::Prewrite(kvrpcpb::PrewriteRequest { mutations, .. })
            | Command::Flush(kvrpcpb::FlushRequest { mutations, .. }) => {
                for mutation in mutations {
                    mutation.value = Bytes::copy_from_slice(&mutation.value);
                }
            }
            Command::Get(_) => {
                if let Some(value) = self.next_value.lock().unwrap().take() {
                    let found = kvrpcpb::GetResponse {
                        value,
                        ..Default::default()
                    };
                    reply.complete(Reply::response(Ok(Response::Get(found))));
                    return Ticket(u64::MAX, 0);
                }
            }
            _ => {}
        }
        let mut rpc = rpc;
        rpc.command = &command;
        self.inner.start(Action::Send(rpc), reply)
    }

    fn cancel(&self, ticket: Ticket) {
        self.inner.cancel(ticket);
    }

    fn withdraw(&self, ticket: Ticket) -> bool {
        ticket == QUEUED
    }

    fn spawn(&self, task: Task) {
        let tasks = self.tasks.clone();
        tasks.fetch_add(1, Relaxed);
        self.inner.spawn(Box::pin(async move {
            task.await;
            tasks.fetch_sub(1, Relaxed);
        }));
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn seed(&self) -> u64 {
        self.inner.seed()
    }
}

/// The writes that stores have received, each as its name and keys.
#[derive(Clone, Default)]
struct Received(Arc<Mutex<Vec<String>>>);

impl Received {
    fn named(&self, command: &str) -> Vec<String> {
        let all = self.0.lock().unwrap();
        let keys = all.iter().filter_map(|line| line.strip_prefix(command));
        keys.map(|keys| keys.trim().to_owned()).collect()
    }
}

/// Delays the writes for which `delay` says so, and records all writes.
fn delay_writes(
    sim: &Sim,
    delay: impl Fn(&RequestInfo<'_>) -> Option<Duration> + Send + Sync + 'static,
) -> Received {
    let received = Received::default();
    let log = received.clone();
    sim.cluster().on_request(move |request| {
        if !WRITES.contains(&request.command) {
            return None;
        }
        let mut line = request.command.to_owned();
        for key in request.keys() {
            line = format!("{line} {}", String::from_utf8_lossy(&key));
        }
        log.0.lock().unwrap().push(line);
        delay(request).map(Failure::Delay)
    });
    received
}

/// The stores answer reads and health checks, and none of these writes.
fn hang(sim: &Sim, commands: &'static [&'static str]) -> Received {
    delay_writes(sim, |request| {
        commands.contains(&request.command).then_some(3600 * SECOND)
    })
}

/// Commits a key in the region of `a`, and one in that of `z`.
async fn write(client: &TransactionClient, options: TransactionOptions, id: &str) -> Result<()> {
    let txn = client.begin_with(options).await?;
    txn.put(format!("a{id}"), "1").await?;
    txn.put(format!("z{id}"), "1").await?;
    txn.flush().await?;
    txn.commit().await.map(drop)
}

fn all_modes() -> [TransactionOptions; 4] {
    [
        TransactionOptions::optimistic(),
        crate::two_phase(),
        TransactionOptions::pessimistic(),
        TransactionOptions::pipelined(),
    ]
}
