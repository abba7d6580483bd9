//! Runs the [workloads](crate::workload) through a real driver, gRPC and a [simulated
//! network](crate::network).
//!
//! The simulator keeps its cluster, its faults, its checkers and the tasks of its clients. It runs
//! as one future on tokio's paused clock. The driver under test executes the actions of the
//! clients, and the [gRPC servers](crate::server) hand the requests back to the simulator. One seed
//! is one run, if the driver has no chance of its own.
//!
//! | module | contents |
//! |---|---|
//! | `world` | the clock, and the connections between drivers and the simulator's cluster |
//! | `connections` | applies faults to connections |
//! | `faults` | the faults that only real connections have, and when they happen |
//! | [`real_cluster`] | the same workloads in real time, on real servers |
//! | `recovery` | checks that drivers work again after the faults |
//!
//! Absent: TLS, the simulator's faults of single messages, and the protocol checks that need a
//! client's view of a call.

mod connections;
mod faults;
pub mod real_cluster;
mod recovery;
mod world;

use std::io;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::time::sleep;

pub use crate::sim::real_driver::{RealCluster, RealDriver};

use self::world::World;
use crate::check::CheckResult;
use crate::network::Stream;
use crate::sim::runtime::executor::{Executor, HaltReason};
use crate::sim::{ClientId, Failure, Report, SeededRun, Sim};
use crate::workload::Workload;

/// The time that a run may take after faults have ended. Drivers always have a timer, so this is
/// what finds a hang.
const TIME_LIMIT: Duration = Duration::from_secs(3_600);

/// Makes a run of a workload and all checks. `new_driver` creates the driver of each client.
///
/// `runtime` must be a new current-thread runtime whose clock is paused. `run` comes from
/// [`Workload::simulation`].
///
/// # Errors
///
/// The failure of the run.
pub fn try_run(
    workload: Workload,
    run: SeededRun,
    runtime: Runtime,
    new_driver: fn(Dialer) -> RealDriver,
) -> Result<Report, Box<Failure>> {
    let _entered = runtime.enter();
    let run = run.configure(|config| config.time_limit = config.time_limit.min(TIME_LIMIT));
    run.try_execute(|runner, sim| {
        let world = World::new(sim.shared.clone());
        let weak = Arc::downgrade(&world);
        sim.shared.lock().network.real_drivers = Some(Arc::new(move |client| {
            let world = weak.clone();
            let driver = Arc::new(new_driver(Dialer { world, client }));
            if let Some(world) = weak.upgrade() {
                world.connections().add_driver(client, &driver);
            }
            driver
        }));
        let executor = &mut runner.executor;
        runtime.block_on(execute(executor, &world, work(workload, sim, &world)))
    })
}

async fn work(workload: Workload, sim: Sim, world: &World) -> CheckResult {
    workload.check(sim.clone()).await?;
    let drivers = world.connections().take_kept_drivers();
    for (client, driver) in drivers {
        recovery::check(&sim, client, driver).await?;
    }
    Ok(())
}

/// Runs the simulator's tasks and events at the time of tokio's clock, until `root` ends.
async fn execute<T>(
    executor: &mut Executor,
    world: &World,
    root: impl Future<Output = T>,
) -> Result<T, HaltReason> {
    let (mut root, mut timer) = (pin!(root), pin!(sleep(Duration::ZERO)));
    std::future::poll_fn(|cx| {
        loop {
            let has_stepped = world.step()?;
            if let Some(result) = executor.poll_ready(root.as_mut())? {
                return Poll::Ready(Ok(result));
            }
            if !has_stepped {
                executor.notify_on_wake(cx.waker());
                let next = world.wait(cx.waker());
                if timer.deadline() != next {
                    timer.as_mut().reset(next);
                }
                std::task::ready!(timer.as_mut().poll(cx));
            }
        }
    })
    .await
}

/// Opens the connections of one client.
#[derive(Clone, Debug)]
pub struct Dialer {
    world: Weak<World>,
    client: ClientId,
}

impl Dialer {
    /// Connects to a store or to PD, as [`Network::connect`](crate::network::Network::connect)
    /// does.
    ///
    /// # Errors
    ///
    /// The server is stopped or unreachable, or the run has ended.
    pub fn connect(
        &self,
        address: &str,
        user_timeout: Option<Duration>,
    ) -> impl Future<Output = io::Result<Stream>> + Send + use<> {
        let (world, client, address) = (self.world.upgrade(), self.client, address.into());
        async move {
            let world = world.ok_or(io::ErrorKind::NetworkDown)?;
            world.connect(client, address, user_timeout).await
        }
    }
}
