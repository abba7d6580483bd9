//! Calls that wait for something that the cluster can serve again. Each run has one such event.
//!
//! | event | the calls end within |
//! |---|---|
//! | PD or a store restarts, or elects a leader | [`SPREAD_MAX`] after the first of them |
//! | a server's address falls silent | [`REROUTE_MAX`] after another server leads |
//! | a program has crashed, or has closed its client, with locks | one wait in TiKV, once they expire |
//!
//! Each bound comes on top of the time that the calls take on a healthy cluster.

use std::time::Duration;

use futures_util::future::try_join_all;
use tikv_core::driver::Instant;
use tikv_core::{ProtocolConfig, Result, Transaction, TransactionClient};

use super::operation::BUSY_KEY;
use super::{connect, leader_of, transaction_time};
use crate::address_book::Node;
use crate::check::{CheckResult, Violation};
use crate::sim::state::transport::network::Outage;
use crate::sim::{Sim, SimRng, SpawnedTask};

/// The time in which up to [`CALLS_MAX`] calls retry after a recovery.
const SPREAD_MAX: Duration = Duration::from_millis(250);
const CALLS_MAX: u64 = 60;
/// If the attempt to connect has just failed, the call waits a second for the probe of the store,
/// and then backs off.
const REROUTE_MAX: Duration = Duration::from_millis(1_500);
/// The time for which TiKV makes a request wait for a lock.
const LOCK_WAIT: Duration = Duration::from_secs(1);

/// The server that fails, and the way in which the cluster recovers.
#[derive(Clone, Copy, Debug)]
enum Event {
    PdRestarts,
    /// PD's leader fails in this way, and another member takes over.
    PdLeaderFails(Outage),
    StoreRestarts,
    /// The store of the calls fails in this way, and another one leads their region.
    StoreFails(Outage),
}

pub(super) async fn run(sim: &Sim) -> CheckResult {
    let rng = &mut sim.rng("recovery");
    let client = connect(sim).await?;
    let event = match rng.below(8) {
        0 => Event::PdRestarts,
        1 => Event::PdLeaderFails(Outage::ConnectionRefused),
        2 => Event::PdLeaderFails(Outage::Blackhole),
        3 => Event::StoreRestarts,
        4 => Event::StoreFails(Outage::ConnectionRefused),
        5 => Event::StoreFails(Outage::Blackhole),
        _ => return write_abandoned_keys(sim, &client, rng).await,
    };
    call_during(sim, &client, event, rng).await
}

/// Starts calls at random times of an outage, and checks when they end.
async fn call_during(
    sim: &Sim,
    client: &TransactionClient,
    event: Event,
    rng: &mut SimRng,
) -> CheckResult {
    client.put(BUSY_KEY, "0").await?;
    let outage = Duration::from_millis(rng.log_uniform(100..=8_000));
    sim.log(|| format!("{event:?} for {outage:?}"));
    let failed = begin_outage(sim, event);
    let start = |number| {
        let delay = rng.duration(Duration::ZERO..=outage);
        start_call(sim, client, number, delay)
    };
    let count = sim.rng("recovering calls").log_uniform(2..=CALLS_MAX);
    let calls: Vec<_> = (0..count).map(start).collect();
    sim.sleep(outage).await;
    end_outage(sim, event, failed);
    let recovered_at = sim.now();
    let mut ends = try_join_all(calls).await?;
    ends.sort_unstable();
    sim.shared.lock().bring_up(failed);

    let (rule, since, limit) = match event {
        Event::PdLeaderFails(Outage::Blackhole) | Event::StoreFails(Outage::Blackhole) => (
            "a call waits at a silent address",
            recovered_at,
            REROUTE_MAX,
        ),
        _ => ("a call sleeps after a recovery", ends[0], SPREAD_MAX),
    };
    let late = ends[ends.len() - 1].since(since);
    if late > limit + transaction_time(sim) * 2 {
        let detail = format!(
            "{event:?} for {outage:?}: the last of {count} calls ends {late:?} after {} ms",
            since.as_millis()
        );
        return Err(Violation::new(rule, detail));
    }
    Ok(())
}

/// Reads or writes a key of its own after `delay`. The task returns the time at which that ends.
fn start_call(
    sim: &Sim,
    client: &TransactionClient,
    number: u64,
    delay: Duration,
) -> SpawnedTask<Result<Instant>> {
    let clock = sim.clone();
    let client = client.clone();
    sim.spawn(async move {
        clock.sleep(delay).await;
        let key = format!("{BUSY_KEY}/recovery/{number}");
        let txn = client.begin().await?;
        if number.is_multiple_of(2) {
            txn.get(key).await?;
        } else {
            txn.put(key, "0").await?;
        }
        txn.commit().await?;
        Ok(clock.now())
    })
}

/// Returns the server that has failed. Its connections are closed.
fn begin_outage(sim: &Sim, event: Event) -> Node {
    let store = Node::Store(leader_of(sim, BUSY_KEY));
    let mut state = sim.shared.lock();
    let now_ms = state.now_ms();
    let pd = state.cluster.pd();
    let members = pd.members().len();
    let leader = Node::Pd(pd.leader().unwrap_or(0));
    let (failed, outage) = match event {
        Event::PdRestarts => {
            for member in 0..members {
                state.take_down(Node::Pd(member), Outage::ConnectionRefused);
            }
            (leader, Outage::ConnectionRefused)
        }
        Event::PdLeaderFails(outage) => {
            state.cluster.pd_mut().set_leader(now_ms, None);
            (leader, outage)
        }
        Event::StoreRestarts => (store, Outage::ConnectionRefused),
        Event::StoreFails(outage) => (store, outage),
    };
    state.take_down(failed, outage);
    state.reset_node(failed);
    failed
}

fn end_outage(sim: &Sim, event: Event, failed: Node) {
    let mut state = sim.shared.lock();
    let now_ms = state.now_ms();
    let members = state.cluster.pd().members().len();
    match event {
        Event::PdRestarts => (0..members).for_each(|member| state.bring_up(Node::Pd(member))),
        Event::PdLeaderFails(_) => {
            let next = (0..members).find(|member| Node::Pd(*member) != failed);
            state.cluster.pd_mut().set_leader(now_ms, next);
        }
        Event::StoreRestarts => state.bring_up(failed),
        Event::StoreFails(_) => {
            drop(state);
            sim.cluster().move_leader_of(BUSY_KEY);
        }
    }
}

/// Writes the keys that another program has locked before it ended: in one call, in one
/// transaction, or each in its own.
async fn write_abandoned_keys(
    sim: &Sim,
    client: &TransactionClient,
    rng: &mut SimRng,
) -> CheckResult {
    let count = rng.range(5..=30) as usize;
    let key = |number| format!("{}/abandoned/{number}", ["a", "z"][number % 2]);
    let keys: Vec<String> = (0..count).map(key).collect();
    let locked_together = [1, count][rng.index(2)];
    let written_together = [1, count][rng.index(2)];
    let is_closed = rng.bool();
    let is_one_call = rng.bool();
    let _open = abandon(sim, keys.chunks(locked_together), is_closed).await?;
    sim.sleep(ProtocolConfig::default().txn.lock_ttl + LOCK_WAIT)
        .await;

    let write_all = async {
        for keys in keys.chunks(written_together) {
            let txn = client.begin_pessimistic().await?;
            for keys in keys.chunks(if is_one_call { count } else { 1 }) {
                txn.batch_put(keys.iter().map(|key| (key.clone(), "0")))
                    .await?;
            }
            txn.commit().await?;
        }
        Result::<()>::Ok(())
    };
    let limit = LOCK_WAIT + transaction_time(sim) * 3 * count as u32;
    let Some(written) = sim.within(limit, write_all).await else {
        let detail = format!(
            "{count} keys take more than {limit:?}; {locked_together} were locked together and \
             {written_together} are written together; closed: {is_closed}"
        );
        return Err(Violation::new("abandoned locks delay a writer", detail));
    };
    Ok(written?)
}

/// Locks each group of keys in a transaction of a new client, which then crashes or is closed.
/// Returns the transactions, which are still open.
async fn abandon(
    sim: &Sim,
    groups: impl Iterator<Item = &[String]>,
    is_closed: bool,
) -> Result<Vec<Transaction>> {
    let driver = sim.driver();
    let client = sim.client_on(&driver).await?;
    let mut open = Vec::new();
    for keys in groups {
        let txn = client.begin_pessimistic().await?;
        txn.lock_keys(keys.to_vec()).await?;
        open.push(txn);
    }
    if is_closed {
        client.close(Duration::ZERO).await;
    } else {
        driver.crash();
    }
    Ok(open)
}
