//! The waits and the temporary errors of change feeds.

use std::time::Duration;

use futures_util::future::{join, join_all};
use tikv_core::{ChangeFeed, Error, Key};

use super::episode::{Episode, KEYS};
use super::unpolled::{BLOCKED_MAX, JudgedCall, UnpolledCalls};
use crate::check::{CheckResult, Violation};
use crate::cluster::request_hook::Failure;
use crate::sim::{Sim, SimRng};
use crate::workload::calls::call;
use crate::workload::feed::UNAVAILABLE_MIN;

/// The feed under test has the keys below this number. Other calls use the rest.
const WATCHED: u64 = 4;
/// "A change arrives up to a second after its commit." After a change of its region, the feed first
/// backs off and registers again, and then waits for another resolved timestamp.
const DELIVERY_MAX: Duration = Duration::from_secs(4);
/// "With default settings, new calls succeed again within 10 s after the cluster is healthy."
const RECOVERY_MAX: Duration = Duration::from_secs(10);

/// A feed follows changes of its regions, beside starts that are not polled, and while reads fill
/// `stores.max_in_flight`. No region is unavailable, so it returns no error.
pub(super) async fn follow_beside_calls(episode: Episode) -> CheckResult {
    let (sim, rng) = (&episode.sim, &mut episode.rng());
    let (caller, client) = episode.with_timeout(None);
    let mut feed = call!(caller, client.watch(episode.range(0, WATCHED))).await?;
    let starts = (0..rng.below(4))
        .map(|_| start_feed(&episode, rng))
        .collect();
    let unpolled = UnpolledCalls::start(sim, rng, starts).await;

    for round in 0..3 {
        let overload = match episode.max_in_flight {
            Some(_) if rng.bool() => Duration::from_millis(rng.log_uniform(100..=8_000)),
            _ => Duration::ZERO,
        };
        let (key, splits) = (episode.key(rng.below(WATCHED)), rng.bool());
        let key = Key::from([&key[..], &[b'a' + round]].concat());
        let change = async {
            sim.sleep(overload / 8).await;
            if splits {
                sim.cluster().split_at(key.clone());
            } else {
                sim.cluster().move_leader_of(key.clone());
            }
            sim.cluster().put(key.clone(), "changed");
            // A backoff is about as long as the wait before it.
            let limit = BLOCKED_MAX + DELIVERY_MAX + overload * 2;
            expect_change(sim, &mut feed, &key, limit, |_| false).await
        };
        join(fill_slots(&episode, overload), change).await.1?;
    }
    let start = start_feed(&episode, rng);
    unpolled.beside("`watch`".to_owned(), start).await?;
    unpolled.end(rng).await
}

/// Starts a feed of other keys, and drops it.
fn start_feed(episode: &Episode, rng: &mut SimRng) -> JudgedCall {
    let range = episode.range(rng.range(WATCHED..=WATCHED + 3), KEYS);
    let (caller, client) = episode.with_timeout(None);
    Box::pin(async move {
        drop(call!(caller, client.watch(range)).await?);
        Ok(())
    })
}

/// Fills the slots of the store of the last key with reads that take this long.
async fn fill_slots(episode: &Episode, time: Duration) {
    let Some(limit) = episode.max_in_flight.filter(|_| !time.is_zero()) else {
        return;
    };
    let (cluster, key) = (episode.sim.cluster(), episode.key(KEYS));
    let slow = key.clone();
    cluster.on_request(move |it| it.keys().contains(&slow).then_some(Failure::Delay(time)));
    join_all((0..limit.get()).map(|_| episode.client.get(key.clone()))).await;
    cluster.on_request(|_| None);
}

/// A feed starts while some of its regions are unreachable, and follows them when they return.
pub(super) async fn start_in_outage(episode: Episode) -> CheckResult {
    let (sim, rng) = (&episode.sim, &mut episode.rng());
    // The regions of the keys from `first` on, and below `end`. At least one other is reachable.
    let first = rng.below(WATCHED);
    let end = rng.range(first + 1..=WATCHED - u64::from(first == 0));
    let (unreachable, key) = (episode.range(first, end), episode.key(first));
    sim.cluster().split_at(key.clone());
    sim.cluster().split_at(episode.key(end));

    let time = Duration::from_millis(rng.log_uniform(2_000..=100_000));
    let (failure, outage) = match rng.below(4) {
        0 => (Failure::NotLeader, time),
        1 => (Failure::ServerIsBusy, time),
        2 => (Failure::RegionNotFound, time),
        // The last request that it delays arrives at its end.
        _ => (Failure::Delay(time), time * 2),
    };
    sim.log(|| format!("{failure:?} for {time:?} in {unreachable:?}"));
    let began = sim.now();
    sim.cluster().on_request(move |it| {
        let is_hit = it.keys().iter().any(|key| unreachable.contains(key));
        is_hit.then(|| failure.clone())
    });
    let repair = async {
        sim.sleep(time).await;
        sim.cluster().on_request(|_| None);
        sim.cluster().put(key.clone(), "changed");
    };

    let timeout = Duration::from_millis(rng.log_uniform(1_000..=20_000));
    let follow = async {
        let (caller, client) = episode.with_timeout(Some(timeout));
        // "If some regions have not been reached after half of the client's timeout, the feed
        // starts anyway."
        let started = call!(caller, client.watch(episode.range(0, WATCHED))).await;
        let mut feed = started.map_err(|error| {
            let detail = format!("with a timeout of {timeout:?}: {error}");
            Violation::new("feed did not start beside an unreachable region", detail)
        })?;
        let is_due = |error: &Error| {
            error.is_temporary() && outage.min(sim.now().since(began)) >= UNAVAILABLE_MIN
        };
        let limit = outage + RECOVERY_MAX + DELIVERY_MAX;
        expect_change(sim, &mut feed, &key, limit, is_due).await
    };
    join(repair, follow).await.1
}

/// Reads a feed until it has a change of `key`.
async fn expect_change(
    sim: &Sim,
    feed: &mut ChangeFeed,
    key: &Key,
    limit: Duration,
    has_reason: impl Fn(&Error) -> bool,
) -> CheckResult {
    let began = sim.now();
    let read = async {
        loop {
            match feed.try_next().await {
                Ok(Some(batch)) if batch.changes.iter().any(|it| it.key == *key) => return Ok(()),
                Ok(Some(_)) => {}
                Ok(None) => return Err(Violation::new("feed ended without cause", "it is open")),
                Err(error) if has_reason(&error) => {}
                Err(error) => {
                    let detail = format!("after {:?}: {error}", sim.now().since(began));
                    return Err(Violation::new("feed failed without cause", detail));
                }
            }
        }
    };
    sim.within(limit, read).await.unwrap_or_else(|| {
        let detail = format!("the change of {key:?} takes more than {limit:?}");
        Err(Violation::new("feed delayed without cause", detail))
    })
}
