//! The check that a client heals: once faults have ended, it does all that a new client does.
//!
//! Both clients run each [probe](Probe), with one key in each region. A probe is repeated until the
//! survivor has the result of the new client, and needs no kind of request more often.
//!
//! The new client has the options of the survivor. Forwarded requests and replica reads are kinds
//! of their own. Another result after `SAME_RESULTS` is the violation "client does not heal", and
//! more requests after `SAME_SPEED` are "client stays slower". A real driver gets 180 s more for
//! both, since nothing repairs some of its connections.

use std::sync::Arc;
use std::time::Duration;

use tikv_core::driver::Instant;
use tikv_core::{Error, Key, ProtocolConfig, RawClient, Result, TransactionClient};

use super::probes::{Keys, Probe};
use crate::check::{CheckResult, Violation};
use crate::sim::survivors::{AnyClient, Connected};
use crate::sim::trace::request_tally::RequestTally;
use crate::sim::{CoveragePoint, Sim};

/// The time after the faults from which a survivor's calls have the results of a new client.
const SAME_RESULTS: Duration = Duration::from_secs(10);
/// The time of use after the faults in which a survivor gets as fast as a new client.
const SAME_SPEED: Duration = Duration::from_secs(90);
/// The first and the longest pause before probes are repeated.
const PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(8));
/// Requests of the background can coincide with a probe, so it gets at least so many attempts.
const ATTEMPTS_MIN: u32 = 8;
/// The number of regions above which only some get a key.
const REGIONS_MAX: usize = 24;

/// The result of a probe, and the requests that it took.
struct Outcome {
    began: Instant,
    result: Result<String>,
    requests: RequestTally,
}

/// The difference of a survivor from a new client.
#[derive(Debug, PartialEq, Eq)]
enum Difference {
    /// The new client has failed, too.
    NoReference(String),
    Result(String),
    Speed(String),
}

fn difference(survivor: &Outcome, new: &Outcome) -> Option<Difference> {
    match (&survivor.result, &new.result) {
        // A server lacks the feature.
        (_, Err(Error::Unsupported(_))) => None,
        (_, Err(error)) => Some(Difference::NoReference(error.to_string())),
        (Err(error), Ok(_)) => Some(Difference::Result(format!("fails: {error}"))),
        (Ok(found), Ok(expected)) if found != expected => {
            Some(Difference::Result(format!("gets {found}, not {expected}")))
        }
        (Ok(_), Ok(_)) => survivor
            .requests
            .excess_over(&new.requests)
            .map(Difference::Speed),
    }
}

/// Connects a client on a driver of its own.
pub(super) async fn connect(sim: &Sim, is_raw: bool, config: ProtocolConfig) -> Result<Connected> {
    let (driver, pd, options) = (sim.driver(), sim.pd_endpoints(), config.clone());
    let shared = Arc::new(driver.clone());
    let client = match is_raw {
        true => AnyClient::Raw(RawClient::connect_on(shared, pd, options).await?),
        false => {
            AnyClient::Transactional(TransactionClient::connect_on(shared, pd, options).await?)
        }
    };
    Ok(Connected {
        client,
        driver,
        config,
    })
}

/// A key in each region. No workload has these keys.
async fn keys_of(new: &Connected) -> Result<Keys> {
    let regions = match &new.client {
        AnyClient::Transactional(client) => client.regions(),
        AnyClient::Raw(client) => client.regions(),
    };
    let (regions, name) = (regions.locate_range(..).await?, new.driver.client_id());
    let step = regions.len().div_ceil(REGIONS_MAX).max(1);
    let suffix = format!("\0{name}");
    let key = |start: &[u8]| Key::from([start, suffix.as_bytes()].concat());
    let all = regions.iter().step_by(step).map(|it| key(it.range.start()));
    Ok(Keys {
        all: all.collect(),
        name: format!("healing-{name}"),
    })
}

async fn outcome(sim: &Sim, probe: Probe, client: &Connected, keys: &Keys) -> Outcome {
    let began = sim.now();
    client.driver.start_tally();
    let result = probe.run(sim, client, keys).await;
    Outcome {
        began,
        result,
        requests: client.driver.take_tally(),
    }
}

/// Checks that a survivor heals. Faults must have ended.
pub(super) async fn check(sim: &Sim, survivor: &Connected) -> CheckResult {
    let (id, is_raw) = (
        survivor.driver.client_id(),
        matches!(survivor.client, AnyClient::Raw(_)),
    );
    let (ended, first_use) = (sim.faults_ended_at(), sim.now());
    // Nothing repairs some faults of real connections, so a driver has to notice them by timeouts.
    let extra = match sim.has_real_drivers() {
        true => sim.config().call_deadline_after_faults,
        false => Duration::ZERO,
    };
    let new = connect(sim, is_raw, survivor.config.clone()).await?;
    let keys = keys_of(&new).await?;
    sim.log(|| format!("{id} is compared with {}", new.driver.client_id()));
    // Creates the data of the probes, and fills the caches of the new client.
    let (write, learn) = match is_raw {
        true => (Probe::RawWrite, Probe::Regions),
        false => (Probe::TwoPhaseCommit, Probe::GcStatus),
    };
    for probe in [write, learn, Probe::ResourceGroups] {
        // A failure that lasts shows below.
        let _ = probe.run(sim, &new, &keys).await;
    }

    let (mut open, mut pause) = (Probe::all_for(&survivor.client), PAUSE.0);
    let mut rng = sim.rng("pauses of probes");
    for attempt in 1.. {
        for probe in std::mem::take(&mut open) {
            let found = outcome(sim, probe, survivor, &keys).await;
            let expected = outcome(sim, probe, &new, &keys).await;
            let Some(difference) = difference(&found, &expected) else {
                continue;
            };
            let (after, used) = (found.began.since(ended), found.began.since(first_use));
            let (rule, detail, is_late) = match difference {
                Difference::NoReference(error) => (
                    "not live after faults ended",
                    format!("a new client fails: {error}"),
                    after > SAME_RESULTS + extra,
                ),
                Difference::Result(text) => (
                    "client does not heal",
                    format!("{id} {text}"),
                    after > SAME_RESULTS + extra,
                ),
                Difference::Speed(text) => (
                    "client stays slower",
                    format!("{id} sends {text}"),
                    used > same_speed(probe) + extra && attempt >= ATTEMPTS_MIN,
                ),
            };
            let (after, used) = (after.as_millis(), used.as_millis());
            let detail =
                format!("{probe:?}, {after} ms after the faults and {used} ms of use: {detail}");
            if is_late {
                return Err(Violation::new(rule, detail));
            }
            sim.log(|| format!("not yet a violation: {rule}: {detail}"));
            open.push(probe);
        }
        if open.is_empty() {
            break;
        }
        // With a fixed one, each attempt could coincide with the same periodic request.
        sim.sleep(rng.duration(pause / 2..=pause)).await;
        pause = (pause * 2).min(PAUSE.1);
    }
    sim.hit(CoveragePoint::ClientHealed);
    Ok(())
}

/// Even without faults, a few late responses to the probes can mark a store as slow, and follower
/// reads then avoid it for more than a minute.
fn same_speed(probe: Probe) -> Duration {
    match probe {
        Probe::FollowerRead => 2 * SAME_SPEED,
        _ => SAME_SPEED,
    }
}

#[cfg(test)]
mod tests {
    use tikv_core::driver::{Action, TsoRequest};

    use super::*;

    #[test]
    fn a_survivor_must_be_as_good_as_a_new_client_that_succeeds() {
        let request = TsoRequest {
            url: "pd".into(),
            cluster_id: 1,
            group: None,
            deadline: Instant::ZERO,
        };
        let of = |result: Result<&str>, timestamps| {
            let mut requests = RequestTally::default();
            (0..timestamps).for_each(|_| requests.count(&Action::Timestamp(&request)));
            Outcome {
                began: Instant::ZERO,
                result: result.map(str::to_owned),
                requests,
            }
        };
        for (survivor, new, expected) in [
            (of(Ok("a"), 1), of(Ok("a"), 1), "None"),
            (of(Ok("a"), 1), of(Ok("a"), 2), "None"),
            (of(Ok("a"), 2), of(Ok("a"), 1), "Some(Speed"),
            (of(Ok("b"), 1), of(Ok("a"), 1), "Some(Result"),
            (of(Err(Error::Closed), 1), of(Ok("a"), 1), "Some(Result"),
            (of(Ok("a"), 1), of(Err(Error::Closed), 1), "Some(NoRef"),
        ] {
            let found = format!("{:?}", difference(&survivor, &new));
            assert!(found.starts_with(expected), "{found}, not {expected}");
        }
    }
}
