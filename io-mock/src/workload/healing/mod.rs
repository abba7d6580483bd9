//! Clients that make calls of every kind under faults, and are compared with new clients as soon as
//! the faults end. In most runs they are in a keyspace, which a fault may disable.
//!
//! The other workloads end with the same comparison in a part of their runs, when their clients
//! have been idle for some time.
//!
//! Besides the comparison, this workload has two violations. `call!` judges `Unsupported`.
//!
//! - "passing fault reported as final": an error is not temporary, undetermined or retryable, and
//!   neither a flashback nor the disabled keyspace has caused it. The other workloads check only
//!   that an error from etcd or a rate limit is temporary or undetermined.
//! - "state of the keyspace missed": the survivor does not fail like `connect` within 75 s after
//!   its keyspace is disabled, or does not succeed 10 s after it is enabled.
//!
//! | module | contents |
//! |---|---|
//! | `probes` | the calls |
//! | `comparison` | the check that a client heals |

mod comparison;
mod probes;

use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Error, Key, Timestamp, codec};

use self::comparison::connect;
use self::probes::{Keys, Probe};
use super::calls::{Caller, call};
use super::tuning;
use crate::check::{CheckResult, Violation};
use crate::sim::state::faults::keyspace::ENABLING_NOTICED;
use crate::sim::survivors::{AnyClient, Connected};
use crate::sim::{Fault, SeededRun, Sim, SimRng};

const KEYSPACE: &str = "tenant";
const KEYS: u64 = 8;
/// One in so many runs of the other workloads ends with the comparison.
const COMPARED_ONE_IN: u64 = 4;
/// In some runs, faults last so much longer: a client checks some things once a minute.
const SLOWER: u32 = 10;
/// The time in which a client in use notices that its keyspace is disabled.
const DISABLING_NOTICED: Duration = Duration::from_secs(75);
/// The pause between the calls of a client that is expected to notice it.
const CALL_INTERVAL: Duration = Duration::from_secs(15);
/// The time that a commit may take to remove one lock without faults, as a multiple of the maximum
/// message latency.
const MESSAGES_TO_UNLOCK: usize = 16;

/// Keys at which regions may start. Those of a keyspace are split by the workload.
pub(super) fn split_keys() -> Vec<Bytes> {
    let key = |number| codec::encode(format!("key/{number}").as_bytes());
    (0..KEYS).map(key).collect()
}

/// Creates the keyspace, and slows the faults down, as the seed draws.
pub(super) fn configure(run: SeededRun) -> SeededRun {
    let rng = &mut SimRng::stream(run.config().seed, "layout of healing");
    let (has_keyspace, is_slow) = (rng.below(3) > 0, rng.below(3) == 0);
    let run = match has_keyspace {
        true => run.split_keys([]).keyspace(KEYSPACE),
        false => run,
    };
    run.configure(|config| config.slow_faults_down(if is_slow { SLOWER } else { 1 }))
}

/// Makes a part of the runs keep their clients for [`check_survivors`].
pub(super) fn keep_survivors(sim: &Sim) {
    if sim.rng("survivors").below(COMPARED_ONE_IN) == 0 && !sim.is_fault_free() {
        sim.survivors.start();
    }
}

/// Checks that one client heals which another workload has left.
pub(super) async fn check_survivors(sim: &Sim) -> CheckResult {
    let kept = sim.survivors.take();
    let Some(survivor) = sim.rng("survivor").choose(&kept).cloned() else {
        return Ok(());
    };
    drop(kept);
    comparison::check(sim, &survivor).await?;
    sim.check().protocol_checks()
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("healing");
    let calls = sim.limit_operations(rng.log_uniform(5..=40));
    let mut config = sim.client_config();
    if tuning::is_tuned(sim.config().seed) {
        tuning::cluster(&mut config, rng);
    }
    let (has_keyspace, is_raw) = (config.keyspace.is_some(), rng.below(3) == 0);
    // Without a keyspace, the regions are split at keys of transactions.
    let client = connect(&sim, is_raw && has_keyspace, config).await?;
    let key = |number| Key::from(format!("key/{number}/row"));
    let keys = Keys {
        all: (0..rng.range(1..=KEYS)).map(key).collect(),
        name: "under-faults".to_owned(),
    };
    if has_keyspace {
        let regions = match &client.client {
            AnyClient::Transactional(client) => client.regions(),
            AnyClient::Raw(client) => client.regions(),
        };
        regions.split_at(keys.all.clone()).scatter().await?;
        sim.allow_disabled_keyspace();
    }

    sim.start_faults();
    let caller = sim.spawn(call_under_faults(sim.clone(), client.clone(), keys, calls));
    while sim.faults_active() {
        sim.sleep(Duration::from_millis(50)).await;
    }
    // The last call under faults may take long, and its requests would count as those of a probe.
    caller.await?;
    comparison::check(&sim, &client).await?;
    if has_keyspace && rng.below(4) == 0 {
        follows_its_keyspace(&sim, &client).await?;
    }
    sim.check().protocol_checks()
}

/// Runs random probes, spread over the time of the faults. The last one is dropped when they end.
async fn call_under_faults(sim: Sim, client: Connected, keys: Keys, calls: u64) -> CheckResult {
    let (rng, probes) = (&mut sim.rng("client 1"), Probe::all_for(&client.client));
    let (duration, mut newest) = (sim.config().fault_duration, Timestamp::ZERO);
    let (end, pause) = (sim.now() + duration, duration / calls.max(1) as u32);
    while sim.faults_active() && sim.now() < end {
        let probe = probes[rng.index(probes.len())];
        let pause = rng.duration_with_mean(pause);
        let step = async {
            let result = sim.maybe_cancel(probe.run(&sim, &client, &keys)).await;
            if let Some(Err(error)) = result {
                check_error(&sim, probe, &error)?;
            }
            check_timestamp(&sim, &client, &mut newest).await?;
            sim.sleep(pause).await;
            Ok::<_, Violation>(())
        };
        sim.within(end.since(sim.now()), step).await.transpose()?;
    }
    Ok(())
}

/// Checks that a new timestamp is above the one before.
async fn check_timestamp(sim: &Sim, on: &Connected, newest: &mut Timestamp) -> CheckResult {
    let AnyClient::Transactional(client) = &on.client else {
        return Ok(());
    };
    let caller = Caller::without_timeout(sim);
    match call!(caller, client.current_timestamp()).await {
        Ok(ts) if ts <= *newest => {
            let detail = format!("{} returned {ts} after {newest}", on.driver.client_id());
            Err(Violation::new("timestamps out of order", detail))
        }
        Ok(ts) => {
            *newest = ts;
            sim.note_timestamp(on.driver.client_id(), ts);
            Ok(())
        }
        Err(error) => check_error(sim, Probe::Timestamps, &error),
    }
}

/// Checks that the error of a call under faults does not tell its caller to give up, unless the
/// book says so for a fault of this run.
fn check_error(sim: &Sim, probe: Probe, error: &Error) -> CheckResult {
    let has = |fault| sim.config().faults.faults().contains(fault);
    let is_documented = match error {
        _ if error.is_temporary() || error.is_undetermined() || error.is_retryable() => true,
        // `call!` has checked it.
        Error::Unsupported(_) => true,
        Error::Region(_) => has(Fault::Flashback),
        _ => has(Fault::KeyspaceDisabled) && is_about_keyspace(error),
    };
    match is_documented {
        true => Ok(()),
        false => {
            let detail = format!("{probe:?} failed with [{:?}] {error}", error.kind());
            Err(Violation::new("passing fault reported as final", detail))
        }
    }
}

fn is_about_keyspace(error: &Error) -> bool {
    error.is_keyspace_disabled() && error.to_string().contains(KEYSPACE)
}

/// Checks that a survivor still notices when its keyspace is disabled, and when it is enabled.
async fn follows_its_keyspace(sim: &Sim, client: &Connected) -> CheckResult {
    let keys = Keys {
        all: vec!["key".into()],
        name: String::new(),
    };
    let read = async || Probe::BatchGet.run(sim, client, &keys).await;
    let wrong = |detail: String| Err(Violation::new("state of the keyspace missed", detail));
    // A fault may have scheduled the end of an earlier disabling.
    sim.sleep(sim.fault_effects_left()).await;
    sim.set_keyspace_enabled(false);
    let noticed_by = sim.now() + DISABLING_NOTICED;
    let error = loop {
        let began = sim.now();
        match read().await {
            Err(error) => break error,
            Ok(_) if began >= noticed_by => {
                return wrong(format!(
                    "a read succeeds {DISABLING_NOTICED:?} after the disabling"
                ));
            }
            Ok(_) => sim.sleep(CALL_INTERVAL).await,
        }
    };
    let is_raw = matches!(client.client, AnyClient::Raw(_));
    let refusal = connect(sim, is_raw, client.config.clone()).await.err();
    if !is_about_keyspace(&error) || refusal.as_ref() != Some(&error) {
        return wrong(format!(
            "a read fails with {error:?}, `connect` with {refusal:?}"
        ));
    }
    sim.set_keyspace_enabled(true);
    sim.sleep(ENABLING_NOTICED).await;
    match read().await {
        Ok(_) => Ok(()),
        Err(error) => wrong(format!("{ENABLING_NOTICED:?} after the enabling: {error}")),
    }
}

/// Waits a short time for a commit to remove its locks on these keys.
async fn wait_for_own_locks(sim: &Sim, keys: &[Key]) {
    let is_locked = || {
        let mut locks = sim.held_locks().into_iter();
        // A lock's key has the prefix of its keyspace.
        locks.any(|(locked, _)| keys.iter().any(|key| locked.ends_with(key)))
    };
    // With a `commit_concurrency` of one, the keys are committed one after the other.
    for _ in 0..MESSAGES_TO_UNLOCK * keys.len() {
        if !is_locked() {
            return;
        }
        sim.sleep(sim.config().latency.max).await;
    }
}
