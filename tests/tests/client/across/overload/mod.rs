//! Clients whose requests hang: the work, memory and requests that they keep, and the calls that they refuse.

mod background;
mod brief_faults;
mod limits;
mod memory;
mod unsent;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::driver::{Action, Driver, Reply, Responder, Ticket};
use tikv_core::wire::{Command, Response};
use tikv_core::{ProtocolConfig, Result, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;
use tikv_tests::kit::Wrapper;

use crate::{Request, Requests, add_rule, clear_rules};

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

/// The hook of a driver with a queue that can be blocked.
#[derive(Default)]
struct Queue {
    /// Whether lock requests and prewrites stay in `held`.
    is_blocked: AtomicBool,
    held: Mutex<Vec<Responder>>,
    /// The value with which the driver itself answers the next get.
    next_value: Mutex<Option<Bytes>>,
}

/// The driver of the simulator, behind a [`Queue`].
struct Probe {
    driver: Arc<Wrapper>,
    queue: Arc<Queue>,
}

impl Probe {
    /// A client that has loaded the regions of `a` and `z`.
    async fn connect(
        sim: &Sim,
        change: impl FnOnce(&mut ProtocolConfig),
    ) -> Result<(Probe, TransactionClient)> {
        let queue = Arc::<Queue>::default();
        let hook = queue.clone();
        let driver = Wrapper::new(Arc::new(sim.driver()));
        let driver = Arc::new(
            driver.on_start(move |inner, action, reply| hook.start(&**inner, action, reply)),
        );
        let mut config = ProtocolConfig::default();
        change(&mut config);
        let client = TransactionClient::connect_on(driver.clone(), sim.pd_endpoints(), config);
        let client = client.await?;
        client.snapshot().await?.batch_get(["a", "z"]).await?;
        sim.sleep(SECOND).await;
        Ok((Probe { driver, queue }, client))
    }

    fn tasks(&self) -> usize {
        self.driver.running_tasks()
    }
}

impl Queue {
    fn start(&self, inner: &dyn Driver, action: Action<'_>, reply: Responder) -> Ticket {
        let Action::Send(rpc) = action else {
            return inner.start(action, reply);
        };
        let mut command = rpc.command.clone();
        match &mut command {
            Command::Prewrite(_) | Command::PessimisticLock(_) if self.is_blocked.load(Relaxed) => {
                self.held.lock().unwrap().push(reply);
                return Wrapper::QUEUED;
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
                    return Wrapper::HANDLED;
                }
            }
            _ => {}
        }
        let mut rpc = rpc;
        rpc.command = &command;
        inner.start(Action::Send(rpc), reply)
    }
}

/// Delays the writes for which `delay` says so, in place of earlier rules, and records requests.
fn delay_writes(
    sim: &Sim,
    delay: impl Fn(&Request) -> Option<Duration> + Send + 'static,
) -> Requests {
    clear_rules(sim);
    add_rule(sim, move |request| match request.is_any(WRITES) {
        true => delay(request).map(Failure::Delay),
        false => None,
    });
    Requests::record(sim)
}

/// The stores answer reads and health checks, and none of these writes.
fn hang(sim: &Sim, commands: &'static [&'static str]) -> Requests {
    delay_writes(sim, |request| {
        request.is_any(commands).then_some(3600 * SECOND)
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
