//! Rounds of GC beside a workload, with a safe point that is only moments old.
//!
//! The checkers need the versions that GC removes. A round lets the stores remove them only after
//! 100 s. They are listed before that, or else the round is dropped.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tikv::Timestamp;
use tikv::gc::GcReport;
use tikv_mock::check::GroundTruth;
use tikv_mock::sim::SimRng;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::faults::Faults;
use crate::{Result, truth};

const ROUNDS: &str = "GC rounds";
pub(crate) const REMOVED: &str = "versions removed by GC";
/// The results that show that GC has reached the workload. `tikv-mock` counts the last two.
pub(crate) const EFFECTS: [&str; 4] = [
    ROUNDS,
    REMOVED,
    "calls below the safe point",
    "settled (too old)",
];

const SECOND: Duration = Duration::from_secs(1);
/// Well below the 100 s of a round.
const LISTING_MAX: Duration = Duration::from_secs(60);
/// The timeout of each step of a round.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The versions up to the safe point, as the stores have listed them before their removal.
#[derive(Default)]
pub(crate) struct Archive(Mutex<GroundTruth>);

impl Archive {
    /// Adds the versions that a listing has lost, and returns their number.
    pub(crate) fn complete(&self, listed: &mut GroundTruth) -> usize {
        let count = |truth: &GroundTruth| truth.keys().map(|(_, it)| it.len()).sum::<usize>();
        let before = count(listed);
        add_versions(listed, &self.lock(), Timestamp::MAX);
        count(listed) - before
    }

    fn lock(&self) -> MutexGuard<'_, GroundTruth> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts rounds while faults are wanted, and then drops those that are not complete.
pub(crate) async fn run(faults: &Faults<'_>, archive: &Archive) -> Result {
    let (rng, mut rounds) = (&mut SimRng::stream(faults.seed, "GC"), JoinSet::new());
    let gc = faults.admin.with_timeout(STEP_TIMEOUT).gc();
    while faults.wait(rng.duration(5 * SECOND..=15 * SECOND)).await {
        let Ok(safe_point) = faults.admin.current_timestamp().await else {
            continue;
        };
        sleep(SECOND / 1_000 * rng.log_uniform(1..=2_000) as u32).await;
        let round = rounds.spawn(gc.run_to(safe_point).all_keyspaces().into_future());
        // On PD 8.5, two rounds that begin together can lower the safe point. This wait also
        // prevents that.
        let listing = async {
            while (faults.should_continue)() && !round.is_finished() {
                match list(faults, safe_point).await {
                    None => sleep(SECOND).await,
                    listed => return listed,
                }
            }
            None
        };
        match timeout(LISTING_MAX, listing).await {
            Ok(Some(listed)) => {
                // Newer versions must still be in the stores at the end.
                add_versions(&mut archive.lock(), &listed, safe_point);
                faults.note("safe points", &safe_point.to_string())?;
            }
            _ => round.abort(),
        }
        count_ended(faults, &mut rounds)?;
    }
    count_ended(faults, &mut rounds)
}

/// Lists the versions, if PD has this safe point and no lock can still become a version below it.
async fn list(faults: &Faults<'_>, safe_point: Timestamp) -> Option<GroundTruth> {
    let admin = faults.admin.with_timeout(STEP_TIMEOUT);
    admin
        .gc()
        .safe_point()
        .await
        .ok()
        .filter(|it| *it >= safe_point)?;
    let listed = truth::read(&admin, faults.keys).await.ok()?;
    let is_final = listed.locks.iter().all(|it| it.start_ts >= safe_point);
    is_final.then_some(listed)
}

fn count_ended(faults: &Faults<'_>, rounds: &mut JoinSet<tikv::Result<GcReport>>) -> Result {
    while let Some(ended) = rounds.try_join_next() {
        match ended {
            Ok(Ok(report)) => {
                faults.note(ROUNDS, &format!("{report:?}"))?;
                let locks = report.resolved_locks as usize;
                faults.tally.borrow_mut().add("locks resolved by GC", locks);
            }
            Ok(Err(error)) if error.is_temporary() => {
                faults.note("failed GC rounds", &error.to_string())?
            }
            Ok(Err(error)) => return Err(format!("a round of GC has failed: {error}").into()),
            Err(error) if error.is_cancelled() => {}
            Err(panic) => return Err(panic.into()),
        }
    }
    Ok(())
}

fn add_versions(to: &mut GroundTruth, from: &GroundTruth, up_to: Timestamp) {
    for (key, versions) in from.keys() {
        for version in versions.iter().filter(|it| it.commit_ts <= up_to) {
            to.insert(key.clone(), version.clone());
        }
    }
}
