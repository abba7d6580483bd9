//! Mistakes that can be built into the client and into the cluster, to see whether the simulation
//! finds them.
//!
//! They are compiled into builds with debug assertions, and into others with the feature
//! `mutations`. The table in `planted_bugs.md` names the run that finds each; it is read here and
//! compared with the code.
//!
//! This package enables the feature `debug-mutations`, and so does any build with `--workspace`.
//! `just sim`, `just replay`, `just search` and `.ci/run` enable `mutations`.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use tikv_mock::ServerVersion;
use tikv_mock::sim::{Failure, Fault, Faults, RunLimits};
use tikv_mock::workload::Workload;

use tikv_core::planted_bug as client;
use tikv_mock::planted_bug as cluster;

/// One mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mistake(Place);

/// Who makes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Client(client::Bug),
    ClusterState(cluster::Bug),
}

/// A run that a mistake made fail.
#[derive(Debug)]
pub struct Found {
    /// What was run.
    pub workload: Workload,
    /// How the run went.
    pub failure: Box<Failure>,
}

/// Every mistake must be found by one of so many runs of some workload.
pub const SEEDS: Range<u64> = 0..5_000;

/// The error message of a build without planted bugs.
pub const NOT_COMPILED_IN: &str =
    "this build has no planted bugs: build `tikv-tests` with `--features mutations`";

const OF_DRIVER: [client::Bug; 3] = [
    client::Bug::IgnoreOpenConnections,
    client::Bug::StreamPanicNotReported,
    client::Bug::SilentStreamKept,
];

/// No workload resets a buffer.
const OF_MODEL: [client::Bug; 1] = [client::Bug::LockAgainAfterReset];

impl Mistake {
    /// Every mistake that the simulator can find with its own driver.
    pub fn all() -> impl Iterator<Item = Mistake> {
        let clients = client::Bug::ALL
            .iter()
            .filter(|bug| !OF_DRIVER.contains(bug) && !OF_MODEL.contains(bug));
        let clients = clients.copied().map(Place::Client);
        let clusters = cluster::Bug::ALL.iter().copied().map(Place::ClusterState);
        clients.chain(clusters).map(Mistake)
    }

    /// The mistakes of the tokio driver. Only runs through that driver find them, so they are not in the table.
    pub fn of_driver() -> impl Iterator<Item = Mistake> {
        OF_DRIVER.into_iter().map(Place::Client).map(Mistake)
    }

    /// The mistakes that only the model of the API finds. They are not in the table either.
    pub fn of_model() -> impl Iterator<Item = Mistake> {
        OF_MODEL.into_iter().map(Place::Client).map(Mistake)
    }

    /// The name on a command line.
    pub fn name(self) -> &'static str {
        match self.0 {
            Place::Client(bug) => bug.name(),
            Place::ClusterState(bug) => bug.name(),
        }
    }

    /// What is broken.
    pub fn what(self) -> &'static str {
        match self.0 {
            Place::Client(bug) => bug.what(),
            Place::ClusterState(bug) => bug.what(),
        }
    }

    /// The version on which runs look for the mistake: `master`, or `None` for drawn versions if only a release
    /// shows it.
    pub fn server_version(self) -> Option<ServerVersion> {
        use client::Bug::{
            KeepOldPdMethods, LatestFromOldStore, SharedLockToOldStore, TrustLateBarrier,
        };
        match self.0 {
            Place::Client(
                KeepOldPdMethods | LatestFromOldStore | SharedLockToOldStore | TrustLateBarrier,
            ) => None,
            Place::Client(_) | Place::ClusterState(_) => Some(ServerVersion::MASTER),
        }
    }

    /// The faults under which runs look for the mistake. No mistake needs those that are left
    /// out, and they would change the runs of the table.
    pub fn faults(self) -> Faults {
        // Among all faults, only about one seed in a thousand finds this one.
        if matches!(self.0, Place::Client(client::Bug::CommitWithLateLocks)) {
            return Faults::none().with(Fault::Duplicate);
        }
        let left_out = [
            Fault::TsoRegression,
            Fault::TsoRateLimit,
            Fault::PdHttpRateLimit,
            Fault::EtcdFailure,
            Fault::KeyspaceDisabled,
        ];
        left_out.into_iter().fold(Faults::all(), Faults::without)
    }

    /// Does something with a mistake made on this thread.
    ///
    /// # Panics
    ///
    /// If there is a mistake, and this build does not contain the planted bugs.
    pub fn with<T>(mistake: Option<Mistake>, act: impl FnOnce() -> T) -> T {
        assert!(
            client::COMPILED_IN || mistake.is_none(),
            "{NOT_COMPILED_IN}"
        );
        match mistake.map(|mistake| mistake.0) {
            Some(Place::Client(bug)) => client::set(Some(bug)),
            Some(Place::ClusterState(bug)) => cluster::set(Some(bug)),
            None => {}
        }
        let result = act();
        client::set(None);
        cluster::set(None);
        result
    }
}

impl Mistake {
    /// The names of all.
    pub fn names() -> impl Iterator<Item = &'static str> {
        Mistake::all().map(Mistake::name)
    }

    /// The row of this mistake in the table.
    pub fn row(self) -> Option<Row> {
        table()
            .ok()?
            .into_iter()
            .find(|row| row.name == self.name())
    }

    /// A run of this workload and seed with the mistake made, if it fails. As in all runs of the
    /// table, servers take no time unless the mistake needs that.
    pub fn try_run(self, workload: Workload, seed: u64) -> Option<Found> {
        self.try_run_with(false, workload, seed)
    }

    fn try_run_with(self, server_timing: bool, workload: Workload, seed: u64) -> Option<Found> {
        let limits = RunLimits::faults(self.faults());
        // Only the runs with the timing of servers include those without latency.
        let server_timing =
            server_timing || matches!(self.0, Place::Client(client::Bug::LockAgainAtOnce));
        let run =
            workload.simulation_with(Some(server_timing), self.server_version(), seed, &limits);
        let result = Mistake::with(Some(self), || workload.try_run(run));
        result.err().map(|failure| Found { workload, failure })
    }

    /// The run of the table if that still finds the mistake, else the first of these seeds that
    /// does: of the same workload, or else of any.
    pub fn search(self, seeds: Range<u64>, server_timing: bool) -> Option<Found> {
        let known = self.row().into_iter();
        let like_known = known.flat_map(|Row { workload, seed, .. }| {
            let seeds = std::iter::once(seed).chain(seeds.clone());
            seeds.map(move |seed| (workload, seed))
        });
        let any = seeds
            .clone()
            .flat_map(|seed| Workload::ALL.iter().map(move |&workload| (workload, seed)));
        like_known
            // Only the mistakes whose row names it need it, and it is costly on servers that take
            // no time.
            .chain(any.filter(|(workload, _)| *workload != Workload::Progress))
            .find_map(|(workload, seed)| self.try_run_with(server_timing, workload, seed))
    }
}

impl fmt::Display for Mistake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Mistake {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Mistake::all()
            .find(|mistake| mistake.name() == name)
            .ok_or_else(|| {
                let names: Vec<&str> = Mistake::names().collect();
                format!("no bug is called {name:?}; there are {}", names.join(", "))
            })
    }
}

/// A row of the table in `planted_bugs.md`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The mistake.
    pub name: String,
    /// What is broken.
    pub what: String,
    /// The workload of the first run that finds it.
    pub workload: Workload,
    /// The seed of that run.
    pub seed: u64,
    /// The rule that is found broken.
    pub rule: String,
}

impl Row {
    /// The row of a mistake and the run that has found it.
    pub fn of(mistake: Mistake, found: &Found) -> Row {
        Row {
            name: mistake.name().to_owned(),
            what: mistake.what().to_owned(),
            workload: found.workload,
            seed: found.failure.report.config.seed,
            rule: found.failure.kind.rule().to_owned(),
        }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Row {
            name,
            what,
            workload,
            seed,
            rule,
        } = self;
        write!(f, "| `{name}` | {what} | {workload} | {seed} | {rule} |")
    }
}

impl FromStr for Row {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let [name, what, workload, seed, rule] = cells[..] else {
            return Err(format!("{line:?} has not five columns"));
        };
        Ok(Row {
            name: name.trim_matches('`').to_owned(),
            what: what.to_owned(),
            workload: workload.parse()?,
            seed: seed.parse().map_err(|error| format!("{seed:?}: {error}"))?,
            rule: rule.to_owned(),
        })
    }
}

/// The rows of the table in `planted_bugs.md`.
///
/// # Errors
///
/// One that can't be read.
pub fn table() -> Result<Vec<Row>, String> {
    include_str!("planted_bugs.md")
        .lines()
        .filter(|line| line.starts_with("| `"))
        .map(str::parse)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_names_every_mistake_and_no_other() {
        let rows = table().unwrap();
        let told: Vec<(&str, &str)> = rows
            .iter()
            .map(|row| (row.name.as_str(), row.what.as_str()))
            .collect();
        let built_in: Vec<(&str, &str)> = Mistake::all()
            .map(|mistake| (mistake.name(), mistake.what()))
            .collect();
        assert_eq!(told, built_in, "`sim --mutate all` prints the table");
        assert!(rows.len() >= 20 && rows.iter().all(|row| SEEDS.contains(&row.seed)));
    }

    #[test]
    fn a_row_is_read_as_it_is_written() {
        let line = "| `insert-as-put` | Writes it anyway. | mixed | 12 | inserts were new |";
        assert_eq!(line.parse::<Row>().unwrap().to_string(), line);
        for wrong in ["| `a` | b | mixed | x | c |", "| `a` | b | mixed | 1 |"] {
            assert!(wrong.parse::<Row>().is_err(), "{wrong:?}");
        }
    }
}
