//! The faults of servers, and the load that runs during each.

use std::time::{Duration, Instant, UNIX_EPOCH};

use tokio::time::{interval, sleep};

use super::Result;
use super::clients::{self, Client, Measured, Program, Settings};
use super::cluster::{self, Cluster, REGIONS, key};
use super::servers::NODES;
use super::stall::Stall;

/// The first regions get most calls. The others are seldom used.
const BUSY_REGIONS: usize = 30;
/// One of this many calls goes to a region that is seldom used.
const SELDOM: usize = 5;
const SPLITS: usize = 30;
/// The store that is killed, frozen or stalled.
const VICTIM: usize = 0;
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq)]
pub enum Fault {
    None,
    Splits,
    RollingRestart,
    NewAddresses,
    KilledStore,
    FrozenStore,
    /// The threads whose names begin with this stop.
    Stall(&'static str),
    PdLeader,
    PdRestart,
}

/// The calls of all clients during one fault.
pub struct FaultRun {
    pub measured: Vec<Measured>,
    /// The time at which PD has reported that a stalled store leads no region.
    pub moved_at: Option<Instant>,
}

/// A store that is stalled until this is dropped.
struct StalledStore {
    _threads: Stall,
    moved_at: Instant,
}

/// Runs new clients at `rate` calls a second during a fault. It is undone after their last call.
pub async fn measure(
    fault: Fault,
    cluster: &mut Cluster,
    programs: &[Program],
    settings: Settings,
    rate: u32,
) -> Result<FaultRun> {
    cluster.reset().await?;
    let mut clients = clients::start(programs, settings, cluster, 1).await?;
    let stalled = tokio::select! {
        result = load(&mut clients, fault, rate) => result.map(|()| None)?,
        result = cause(fault, cluster) => result?,
    };
    let measured = clients::finish(clients, settings.timeout).await?;
    let moved_at = stalled.map(|it| it.moved_at);
    cluster.check_running()?;
    let victim = &mut cluster.servers.stores[VICTIM..=VICTIM];
    match fault {
        Fault::KilledStore => cluster::restart(victim, &cluster.links).await?,
        Fault::FrozenStore => victim[0].set_paused(false)?,
        _ => {}
    }
    Ok(FaultRun { measured, moved_at })
}

/// Starts reads and writes in turn, whether or not earlier calls have ended. It ends only with an error.
async fn load(clients: &mut [Client], fault: Fault, rate: u32) -> Result {
    let mut ticks = interval(SECOND / rate);
    let mut order = oorandom::Rand32::new(0);
    for n in 0.. {
        ticks.tick().await;
        // The factor 7 visits all regions, out of the order of their leaders' stores.
        let region = if n % SELDOM == 0 {
            BUSY_REGIONS + n / SELDOM * 7 % (REGIONS - BUSY_REGIONS)
        } else {
            n / 2 * 7 % BUSY_REGIONS
        };
        let decides_verb = if matches!(fault, Fault::Stall(_)) {
            region
        } else {
            n
        };
        let verb = if decides_verb % 2 == 0 {
            "read"
        } else {
            "write"
        };
        // No client is always the first, not even for one region.
        let first = order.rand_u32() as usize % clients.len();
        for turn in 0..clients.len() {
            let client = &mut clients[(first + turn) % clients.len()];
            client.call(verb, &key(region, &format!("value/{}/{n}", client.host)))?;
        }
    }
    Ok(())
}

/// Causes a fault, and returns when the load should end.
async fn cause(fault: Fault, cluster: &mut Cluster) -> Result<Option<StalledStore>> {
    sleep(SECOND).await;
    let mut stalled = None;
    let victim = &mut cluster.servers.stores[VICTIM..=VICTIM];
    let seconds_left = match fault {
        Fault::None => 8,
        Fault::Splits => {
            // A split at the key of an earlier run would change nothing. These keys increase and
            // precede those of the load, so each splits the region that the clients use.
            let suffix = format!("split/{}", UNIX_EPOCH.elapsed()?.as_millis());
            for region in (0..REGIONS).step_by(REGIONS / SPLITS) {
                let keys = [key(region, &suffix)];
                cluster.admin.regions().split_at(keys).await?;
                sleep(SECOND / 10).await;
            }
            5
        }
        Fault::RollingRestart | Fault::NewAddresses => {
            for store in 0..NODES {
                restart_store(fault, cluster, store).await?;
            }
            5
        }
        Fault::KilledStore => {
            cluster::kill(victim, &cluster.links)?;
            15
        }
        Fault::FrozenStore => {
            victim[0].set_paused(true)?;
            15
        }
        Fault::Stall(prefix) => {
            let threads = Stall::begin(victim[0].process_id()?, prefix)?;
            sleep(3 * SECOND).await;
            cluster.evict_leaders(VICTIM).await?;
            stalled = Some(StalledStore {
                _threads: threads,
                moved_at: Instant::now(),
            });
            15
        }
        Fault::PdLeader => {
            cluster.change_pd_leader().await?;
            6
        }
        Fault::PdRestart => {
            cluster::kill(&mut cluster.servers.pd, &cluster.links)?;
            sleep(3 * SECOND).await;
            cluster::restart(&mut cluster.servers.pd, &cluster.links).await?;
            cluster.wait_until_healthy().await?;
            6
        }
    };
    sleep(seconds_left * SECOND).await;
    Ok(stalled)
}

/// One step of a rolling restart. The store gets its leaders back before the next step.
async fn restart_store(fault: Fault, cluster: &mut Cluster, store: usize) -> Result {
    cluster.evict_leaders(store).await?;
    if fault == Fault::NewAddresses {
        cluster.move_store(store).await?;
    } else {
        cluster.stop_store(store).await?;
    }
    sleep(2 * SECOND).await;
    cluster::restart(&mut cluster.servers.stores[store..=store], &cluster.links).await?;
    cluster.reset().await
}
