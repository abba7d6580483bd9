//! The deterministic simulator: one thread, one seed, virtual time.
//!
//! [`simulate`](crate::simulate) is the way to test an application. [`Simulation::seed`] makes a
//! single run: it draws a cluster, a network and faults from the seed and runs an application
//! against them. All the application does through a [`Sim`] happens in virtual time. A run of
//! minutes takes milliseconds, and the same seed always makes the same run.
//!
//! ```
//! use std::time::Duration;
//! use tikv_mock::{Faults, Simulation};
//!
//! let report = Simulation::seed(7).faults(Faults::all()).run(async |sim| {
//!     sim.sleep(Duration::from_secs(3600)).await;
//!     Ok(())
//! });
//! assert!(report.virtual_ms >= 3_600_000);
//! ```
//!
//! # Phases
//!
//! While faults happen, calls may fail, but no result may be wrong. Then the faults end and the
//! cluster is repaired, and every pending call must end within a budget of virtual time. A run in
//! which nothing can happen any more fails instead of hanging.
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | `fault_plan`, `config`, `profile` | the faults, the cluster and the network that a seed draws |
//! | `rng`, `choices` | the random streams, and the draws that an input of the fuzzer dictates |
//! | `timing` | the timing and the limits of real servers, for the built-in workloads |
//! | `digest`, `trace` | digest, coverage, event log, the application's calls, HTML timeline |
//! | `process` | the parts of an application that are paused, crash and start again |
//! | `protocol_checks` | checks of the requests that clients send |
//! | `repeats` | the check that no call retries without a wait |
//! | `lock_expiry` | the check that no lock expires in a run without faults |
//! | `reported_locks` | the locks that stores have reported, which errors must name |
//! | `unpolled`, `pauses` | the futures that the built-in workloads keep and do not poll |
//! | `state` | virtual time, the cluster, messages in flight, and the injection of faults |
//! | `runtime` | the executor of tasks, tokio's runtime around it, and the driver of clients |
//!
//! # Determinism
//!
//! Every random choice comes from a stream that is named and derived from the seed. Each part has
//! its own, and so has each fault, so one more draw in one place leaves the others alone. Events of
//! one instant happen in the order in which they were scheduled. Nothing depends on a clock, a
//! thread or the order of a hash map. A digest of all events shows it: two runs of one seed have
//! equal digests.

mod application_report;
pub(crate) mod choices;
mod client_id;
mod config;
mod context;
mod digest;
mod fault_plan;
mod hints;
mod lock_expiry;
mod operations;
#[cfg(any(test, feature = "workloads"))]
mod pauses;
mod process;
mod profile;
mod protocol_checks;
#[cfg_attr(
    not(all(feature = "serve", feature = "workloads")),
    allow(dead_code, unreachable_pub)
)]
pub(crate) mod real_driver;
mod recovery;
mod repeats;
mod report;
pub(crate) mod reported_locks;
mod rng;
pub(crate) mod runtime;
mod seeded_run;
#[cfg(any(test, feature = "workloads"))]
mod shared_clients;
mod shrink;
mod simulation;
pub(crate) mod state;
#[cfg(any(test, feature = "workloads"))]
pub(crate) mod survivors;
#[cfg(test)]
mod tests;
pub(crate) mod timing;
pub(crate) mod trace;
#[cfg(any(test, feature = "workloads"))]
pub(crate) mod unpolled;
#[cfg(any(test, feature = "workloads"))]
mod workload_support;

pub use self::client_id::ClientId;
pub use self::config::{Latency, SimConfig};
pub use self::context::{Checker, Sim, SpawnedTask};
pub use self::digest::Digest;
pub use self::fault_plan::events::FaultEvent;
pub use self::fault_plan::list::{EnabledFaults, Fault, Faults, Intensity};
pub(crate) use self::report::APPLICATION_FAILED;
pub use self::report::{Failure, FailureKind, Report};
pub use self::rng::SimRng;
pub use self::runtime::driver::SimDriver;
pub use self::seeded_run::SeededRun;
pub(crate) use self::shrink::shrink_fault_events;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub use self::shrink::{MinimalFailure, RunLimits, shrink};
pub use self::simulation::Simulation;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub use self::trace::coverage::{Coverage, CoveragePoint};
pub use self::trace::recorder::Stats;
