//! One server stays sick for minutes, while the rest of the cluster is well and takes over its work.
//!
//! Each region has one caller, which repeats one operation. So no other kind of request repairs its
//! route. Some callers begin only long after the leaders have moved. There are no random faults.
//!
//! | module | contents |
//! |---|---|
//! | `operation` | the calls |
//! | `situation` | the sickness and the callers that a seed draws |
//! | `rules` | the bounds for the calls |
//! | `late_response` | the outcome of a write whose leader moves before its response arrives |
//! | `hidden_leader` | a call whose leader moves without a hint, or whose region splits |

mod hidden_leader;
mod late_response;
mod operation;
mod rules;
mod situation;

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tikv_core::{ChangeFeed, Error, KeyRange, codec};

use self::operation::{Client, REGIONS, key};
use self::rules::{CallRecord, FEED_BOUND};
use self::situation::{Caller, Situation, Trouble};
use crate::address_book::Node;
use crate::check::{CheckResult, Violation};
use crate::cluster::types::StoreId;
use crate::sim::state::faults::state::Sickness;
use crate::sim::{Sim, SimConfig, SimRng};

/// The time for which calls begin during the sickness.
const SICK_FOR: Duration = Duration::from_secs(150);
/// The region that only the change feed uses.
const FEED_REGION: usize = REGIONS - 1;

/// The workload splits its regions by itself, since their bounds depend on the kind of client.
pub(super) fn split_keys() -> Vec<Bytes> {
    Vec::new()
}

/// Sets up three stores and three members of PD, in one data centre.
pub(super) fn configure(config: &mut SimConfig) {
    let rng = &mut SimRng::stream(config.seed, "network of sick-server");
    config.stores = 3;
    config.regions = 1;
    config.pd_members = 3;
    let latency = &mut config.latency;
    latency.min = Duration::from_micros(rng.range(200..=600));
    latency.typical = latency.min * 3 / 2;
    latency.max = latency.min * 3;
}

/// Runs the workload and all its checks.
pub(super) async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("sick-server");
    sim.shared.lock().streams.remove_in_flight_limit();
    let situation = Situation::draw(rng, FEED_REGION).widen(&mut sim.rng("more sicknesses"));
    sim.log(|| format!("{situation:?}"));
    create_regions(&sim, &situation);
    late_response::run(&sim, situation.is_raw, rng).await?;
    call_during_sickness(&sim, &situation).await?;
    hidden_leader::run(&sim, situation.is_raw, &mut sim.rng("hidden leader")).await?;
    let check = sim.check();
    check.protocol_checks()?;
    check.clients_of_one_run()
}

async fn call_during_sickness(sim: &Sim, situation: &Situation) -> CheckResult {
    for caller in &situation.callers {
        move_leader(sim, caller.region, caller.first_leader);
    }
    move_leader(sim, FEED_REGION, Situation::SICK_STORE);
    report_leaders(sim);
    let client = Client::connect(sim, situation.is_raw, situation.forwards).await?;
    slowest_call(sim, &client, situation).await?;
    let feed = match &client {
        Client::Transactional(client) if situation.has_feed => {
            match client.watch(KeyRange::prefix(key(FEED_REGION, ""))).await {
                // The workload `feed` checks that only old stores cause this.
                Err(Error::Unsupported(_)) if !sim.is_pinned_to_master() => None,
                feed => Some(feed?),
            }
        }
        _ => None,
    };

    // On `master`, followers then serve old versions without their leaders.
    sim.with_cluster(|cluster, now_ms| {
        for region in Vec::from_iter(cluster.regions().ids()) {
            cluster.advance_safe_ts(now_ms, region);
        }
    });
    set_sick(sim, situation, true);
    let start = |caller: &Caller| sim.spawn(repeat_calls(sim.clone(), client.clone(), *caller));
    let callers: Vec<_> = situation.callers.iter().map(start).collect();
    sim.sleep(situation.moves_after).await;
    take_over(sim, situation);
    let moved_at = sim.now();
    if let Some(feed) = feed {
        check_feed(sim, feed).await?;
    }
    let calls = join_all(callers).await.concat();

    report_leaders(sim);
    let new_client = Client::connect(sim, situation.is_raw, situation.forwards).await?;
    let usual = slowest_call(sim, &new_client, situation).await?;
    set_sick(sim, situation, false);
    rules::check(situation, &calls, moved_at, usual)
}

fn create_regions(sim: &Sim, situation: &Situation) {
    let bound = |region| {
        let start = key(region, "");
        if situation.is_raw {
            return Bytes::from(start);
        }
        codec::encode(start.as_bytes())
    };
    let bounds: Vec<Bytes> = (1..REGIONS).map(bound).collect();
    sim.with_cluster(|cluster, now_ms| {
        let only = cluster.regions().ids().next();
        cluster.split(now_ms, only.expect("a cluster has a region"), &bounds)
    });
}

/// Moves the leader of the region with this index. PD learns of that by [`report_leaders`].
fn move_leader(sim: &Sim, region: usize, to: StoreId) {
    sim.with_cluster(|cluster, now_ms| {
        let found = cluster.regions().starting_at(b"").nth(region);
        let id = found.expect("the workload has created it").meta.id;
        assert!(cluster.transfer_leader(now_ms, id, to));
    });
}

fn report_leaders(sim: &Sim) {
    let mut state = sim.shared.lock();
    let regions: Vec<_> = state.cluster.regions().ids().collect();
    state.after_region_change(&regions);
}

fn set_sick(sim: &Sim, situation: &Situation, is_sick: bool) {
    let mut state = sim.shared.lock();
    let server = situation.server;
    match situation.trouble {
        Trouble::Slow(time) => {
            let delay = if is_sick { time } else { Duration::ZERO };
            state.network.delay_replies(server, delay);
        }
        Trouble::Sick(sickness) if is_sick => {
            state.faults.sick_servers.insert(server, sickness);
        }
        Trouble::Sick(_) => state.faults.sick_servers.clear(),
    }
    if let Node::Store(store) = server
        && let Trouble::Sick(Sickness::OnlyPings | Sickness::HungDisk | Sickness::CutOff) =
            situation.trouble
    {
        state.cluster.change_data().set_isolated(store, is_sick);
    }
}

/// Lets the other servers take over the work of the sick one.
fn take_over(sim: &Sim, situation: &Situation) {
    sim.log(|| "the other servers take over".to_owned());
    if let Node::Pd(_) = situation.server {
        return sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, Some(1)));
    }
    for caller in &situation.callers {
        move_leader(sim, caller.region, caller.last_leader);
    }
    move_leader(sim, FEED_REGION, Situation::SICK_STORE + 1);
    if !situation.pd_lags {
        report_leaders(sim);
    }
}

/// Makes one call of each caller whose region gets a healthy leader, and returns the longest time.
/// Replica reads go to the leader: even a new client may choose the sick store for them.
async fn slowest_call(
    sim: &Sim,
    client: &Client,
    situation: &Situation,
) -> Result<Duration, Violation> {
    let mut slowest = Duration::ZERO;
    for caller in situation.callers.iter().filter(|it| !it.is_stuck) {
        let began = sim.now();
        let operation = caller.operation.at_leader();
        client.call(operation, caller.region, began).await?;
        slowest = slowest.max(sim.now().since(began));
    }
    Ok(slowest)
}

/// Makes one call after the other. They become rarer, which keeps the run cheap.
async fn repeat_calls(sim: Sim, client: Client, caller: Caller) -> Vec<CallRecord> {
    let sick_at = sim.now();
    let client = client.limited_by(caller.limit);
    let mut calls = Vec::new();
    sim.sleep(caller.first_call).await;
    while sim.now() < sick_at + SICK_FOR {
        let began = sim.now();
        let call = client.call(caller.operation, caller.region, began);
        let result = sim.within(caller.limit.dropped_after(), call).await;
        calls.push(CallRecord {
            caller,
            began,
            ended: sim.now(),
            result,
        });
        sim.sleep(caller.interval + sim.now().since(sick_at) / 5)
            .await;
    }
    calls
}

/// Checks that a feed delivers a write that the new leader has committed.
async fn check_feed(sim: &Sim, mut feed: ChangeFeed) -> CheckResult {
    let writer = sim.client().await?;
    writer.put(key(FEED_REGION, "row"), "0").await?;
    let receive = async {
        while let Some(batch) = feed.try_next().await? {
            if !batch.changes.is_empty() {
                return Ok(true);
            }
        }
        Ok::<_, Error>(false)
    };
    if sim.within(FEED_BOUND, receive).await.transpose()? != Some(true) {
        let detail = format!("a write is not delivered within {FEED_BOUND:?}");
        return Err(Violation::new("a feed stays at a sick server", detail));
    }
    Ok(())
}
