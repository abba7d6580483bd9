//! The faults of servers, and the load that runs during each.

use std::time::Duration;

use tokio::time::{interval, sleep};

use super::Result;
use super::clients::{self, Client, Measured, Program};
use super::cluster::{self, Cluster, REGIONS, key};
use super::probe::TIMEOUT;
use super::servers::NODES;

/// The first regions get most calls. The others are seldom used.
const BUSY_REGIONS: usize = 30;
/// One of this many calls goes to a region that is seldom used.
const SELDOM: usize = 5;
const SPLITS: usize = 30;
/// The store that is killed or frozen.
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
    PdLeader,
    PdRestart,
}

/// Runs new clients at `rate` calls a second during a fault. It is undone after their last call.
pub async fn measure(
    fault: Fault,
    cluster: &mut Cluster,
    programs: &[Program],
    rate: u32,
) -> Result<Vec<Measured>> {
    cluster.reset().await?;
    let mut clients = clients::start(programs, cluster, 1).await?;
    tokio::select! {
        result = load(&mut clients, rate) => result?,
        result = cause(fault, cluster) => result?,
    }
    let measured = clients::finish(clients, TIMEOUT).await?;
    cluster.check_running()?;
    let victim = &mut cluster.servers.stores[VICTIM..=VICTIM];
    match fault {
        Fault::KilledStore => cluster::restart(victim, &cluster.links).await?,
        Fault::FrozenStore => victim[0].set_paused(false)?,
        _ => {}
    }
    Ok(measured)
}

/// Starts reads and writes in turn, whether or not earlier calls have ended. It ends only with an error.
async fn load(clients: &mut [Client], rate: u32) -> Result {
    let mut ticks = interval(SECOND / rate);
    for n in 0.. {
        ticks.tick().await;
        // The factor 7 visits all regions, out of the order of their leaders' stores.
        let region = if n % SELDOM == 0 {
            BUSY_REGIONS + n / SELDOM * 7 % (REGIONS - BUSY_REGIONS)
        } else {
            n / 2 * 7 % BUSY_REGIONS
        };
        let verb = if n % 2 == 0 { "read" } else { "write" };
        // No client is always the first.
        for turn in 0..clients.len() {
            let client = &mut clients[(n / 2 + turn) % clients.len()];
            client.call(verb, &key(region, &format!("value/{}/{n}", client.host)))?;
        }
    }
    Ok(())
}

/// Causes a fault, and returns when the load should end.
async fn cause(fault: Fault, cluster: &mut Cluster) -> Result {
    sleep(SECOND).await;
    let victim = &mut cluster.servers.stores[VICTIM..=VICTIM];
    let seconds_left = match fault {
        Fault::None => 8,
        Fault::Splits => {
            for region in (0..REGIONS).step_by(REGIONS / SPLITS) {
                let keys = [key(region, "split")];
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
    Ok(())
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
