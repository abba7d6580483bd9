//! [`Simulation`], which names a simulation test and its options. [`simulate`](crate::simulate)
//! runs it.

use std::time::Duration;

use super::fault_plan::list::Faults;
use super::profile::FAULT_DURATION;
use super::seeded_run::SeededRun;
use crate::start_versions::{StartVersions, version_setters};

/// A simulation test with options; see [`simulate`](crate::simulate).
///
/// | call | effect |
/// |---|---|
/// | [`runs`](Self::runs) | sets the number of seeds |
/// | [`faults`](Self::faults) | sets the faults, such as `Faults::none().with(Fault::Split)` |
/// | [`fault_duration`](Self::fault_duration) | lets faults last longer than 20 s |
/// | [`keyspace`](Self::keyspace) | runs in a keyspace, which raw values with a TTL need |
/// | [`server_version`](Self::server_version) | simulates that version of TiKV and PD |
/// | [`run`](Self::run), [`run_with_error`](Self::run_with_error) | runs a body with every seed |
/// | [`seed`](Self::seed) | makes a single run, which can be recorded |
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `run`"]
pub struct Simulation {
    pub(crate) name: String,
    pub(crate) runs: u64,
    pub(crate) faults: Faults,
    pub(crate) fault_duration: Duration,
    pub(crate) keyspaces: Vec<String>,
    pub(crate) versions: StartVersions,
}

/// The default number of seeds of a test.
const RUNS: u64 = 200;

/// The time limits of a run only begin when its faults end.
const FAULT_DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);

impl Simulation {
    /// Creates a test with this name, 200 seeds and all faults.
    pub fn new(name: &str) -> Self {
        Simulation {
            name: name.to_owned(),
            runs: RUNS,
            faults: Faults::all(),
            fault_duration: FAULT_DURATION,
            keyspaces: Vec::new(),
            versions: StartVersions::default(),
        }
    }

    /// Creates a single run of this seed, without faults and without checks.
    ///
    /// While no faults happen, a call may take 180 s of virtual time, and the run 24 h.
    /// [`event_log`](SeededRun::event_log), [`html_timeline`](SeededRun::html_timeline) and
    /// [`svg_timeline`](SeededRun::svg_timeline) record it.
    pub fn seed(seed: u64) -> SeededRun {
        SeededRun::new(seed)
    }

    /// Sets the number of seeds. `TIKV_SIM_RUNS` has precedence.
    pub fn runs(mut self, seeds: u64) -> Self {
        self.runs = seeds;
        self
    }

    /// Creates a keyspace, in which raw values may also have a TTL.
    /// [`Sim::client`](crate::Sim::client) is in the first one;
    /// [`Cluster::in_keyspace`](crate::Cluster::in_keyspace) reaches the others.
    ///
    /// The checks accept that a raw value with a TTL is absent at any time.
    pub fn keyspace(mut self, name: impl Into<String>) -> Self {
        self.keyspaces.push(name.into());
        self
    }

    version_setters!("It is ignored if the seed draws fewer.");

    /// Sets the allowed faults.
    pub fn faults(mut self, faults: Faults) -> Self {
        self.faults = faults;
        self
    }

    /// Sets the virtual time within which the faults end: 20 s by default, and at most 24 h.
    ///
    /// One pause or outage can last all of this time. Choose about twice the longest timeout or
    /// lease that is to expire.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let simulation = tikv_mock::Simulation::new("a_lease_of_a_minute_has_one_holder")
    ///     .fault_duration(Duration::from_secs(120));
    /// ```
    pub fn fault_duration(mut self, duration: Duration) -> Self {
        self.fault_duration = duration.min(FAULT_DURATION_MAX);
        self
    }
}
