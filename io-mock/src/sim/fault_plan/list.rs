//! The faults, and how often each happens in a run.
//!
//! A real cluster can show each of them. None loses an acknowledged commit or creates two leaders
//! in one term. Each run enables a random part of the allowed faults with random intensities, so
//! rare combinations are as likely as common ones (swarm testing).

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use crate::sim::rng::{Ppm, SimRng};

macro_rules! faults {
    ($( $(#[$doc:meta])* $fault:ident = $name:literal, )*) => {
        /// A kind of fault that the simulator can inject.
        ///
        /// [`Faults`] is parsed from these names, which `--faults` and `--fault-events` also take:
        ///
        /// - Network: `drop-request`, `drop-response`, `delay`, `duplicate`, `connection-reset`,
        ///   `link-partition`, `half-open`, `close-stream`.
        /// - Regions: `split`, `multi-split`, `merge`, `region-change-at-request`,
        ///   `epoch-change-in-write`, `relocate-region`, `flashback`.
        /// - Replicas: `add-or-remove-peer`, `learner-and-witness`, `lagging-follower`,
        ///   `leader-behind-on-split`.
        /// - Leaders: `transfer-leader`, `slow-leader-transfer`, `no-leader`, `leader-step-down`,
        ///   `store-partition`, `unsafe-recovery`.
        /// - Stores: `store-restart`, `store-crash-in-write`, `graceful-shutdown`, `slow-store`,
        ///   `busy-store`, `disk-full`, `store-address-change`, `add-or-remove-store`.
        /// - PD: `PD-leader-change`, `PD-leader-partition`, `PD-outage`, `PD-rate-limit`,
        ///   `PD-HTTP-rate-limit`, `etcd-failure`, `keyspace-disabled`, `PD-not-bootstrapped`,
        ///   `PD-unknown-leaders`, `PD-membership-change`, `stale-PD`, `PD-partial-split`.
        /// - Timestamps: `TSO-jump`, `TSO-regression`, `slow-TSO`, `TSO-rate-limit`,
        ///   `TSO-service-change`.
        /// - Transactions: `competing-transactions`, `max-ts-not-synced`, `async-apply`, `GC`,
        ///   `undetermined-commit`.
        /// - Clients: `client-pause`, `client-crash`, `drop-future`.
        ///
        /// Wrong clocks of clients and stores, and resource groups that run out of units, are not
        /// simulated.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Fault {
            $( $(#[$doc])* $fault, )*
        }

        impl Fault {
            /// All faults.
            pub const ALL: &[Fault] = &[$( Fault::$fault, )*];

            /// The name in logs and reports.
            pub const fn name(self) -> &'static str {
                match self {
                    $( Fault::$fault => $name, )*
                }
            }
        }
    };
}

faults! {
    /// A request is lost in the network.
    DropRequest = "drop request",
    /// A response is lost after its request was applied.
    DropResponse = "drop response",
    /// A message is delayed, sometimes beyond every deadline.
    Delay = "delay",
    /// A request arrives twice, the second time perhaps much later.
    ///
    /// The copy is up to 70 s late. A write is repeated only if the first one took effect.
    Duplicate = "duplicate",
    /// A connection is reset with requests in flight.
    ConnectionReset = "connection reset",
    /// A client and a node cannot reach each other for a while, and neither notices.
    ///
    /// In `simulate`, it can also affect all nodes, and last until a call fails or the faults end.
    LinkPartition = "link partition",
    /// A store stops and starts again without its in-memory state.
    StoreRestart = "store restart",
    /// A region splits.
    Split = "split",
    /// Two neighbouring regions are merged.
    Merge = "merge",
    /// The leader of a region changes.
    TransferLeader = "transfer leader",
    /// A region has no leader for a while.
    NoLeader = "no leader",
    /// A region changes right before or after a request to it is executed.
    RegionChangeAtRequest = "region change at request",
    /// PD learns late of a region change.
    StalePd = "stale PD",
    /// The leader of PD changes.
    PdLeaderChange = "PD leader change",
    /// No PD member responds.
    PdOutage = "PD outage",
    /// Timestamps are delayed.
    SlowTso = "slow TSO",
    /// The application drops a call while it runs.
    DropFuture = "drop future",
    /// A [process](crate::Sim::process) crashes, and starts again. Other clients crash only if the
    /// test [does that itself](crate::Sim::should_inject).
    ClientCrash = "client crash",
    /// A store is slow.
    SlowStore = "slow store",
    /// An overloaded store rejects requests.
    BusyStore = "busy store",
    /// A store rejects writes because its disk is full.
    DiskFull = "disk full",
    /// A store crashes during a write: before it is proposed, after it is applied, or after the
    /// response.
    StoreCrashInWrite = "store crash in write",
    /// A region gets or loses a follower.
    AddRemovePeer = "add or remove peer",
    /// Timestamps jump ahead.
    TsoJump = "TSO jump",
    /// A leader steps down during a request. Its proposal may be applied or lost.
    LeaderStepDown = "leader step-down",
    /// A leader transfer takes long. Meanwhile the leader rejects writes and names no successor.
    SlowLeaderTransfer = "slow leader transfer",
    /// A region lost its majority, and an operator forces a leader.
    UnsafeRecovery = "unsafe recovery",
    /// A store cannot reach the others, but clients can reach it.
    StorePartition = "store partition",
    /// Followers lag behind and return old regions and leaders.
    LaggingFollower = "lagging follower",
    /// A new leader has not applied the last split yet.
    LeaderBehindOnSplit = "leader behind on split",
    /// A region changes during a write, which returns an epoch error without regions.
    EpochChangeInWrite = "epoch change in write",
    /// A region is split into many.
    MultiSplit = "multi-split",
    /// Peers become learners, witnesses and voters.
    LearnerAndWitness = "learner and witness",
    /// A region is blocked by a flashback.
    ///
    /// Calls fail with `Error::Region`, which is neither retryable nor temporary.
    Flashback = "flashback",
    /// A region moves to other stores.
    RelocateRegion = "relocate region",
    /// A store restarts with another address, perhaps one that another store had.
    StoreAddressChange = "store address change",
    /// Stores are added and removed.
    AddRemoveStore = "add or remove store",
    /// A store announces its shutdown before it stops.
    GracefulShutdown = "graceful shutdown",
    /// A server closes a stream.
    CloseStream = "close stream",
    /// Requests arrive, but replies are lost.
    HalfOpen = "half-open",
    /// A client is paused. If it belongs to a [process](crate::Sim::process), the application's
    /// code and timers are paused too.
    ClientPause = "client pause",
    /// PD rejects requests because of its rate limit.
    PdRateLimit = "PD rate limit",
    /// A new leader of PD has not loaded the cluster yet.
    PdNotBootstrapped = "PD not bootstrapped",
    /// A new leader of PD does not know the leaders of regions yet.
    PdUnknownLeaders = "PD unknown leaders",
    /// PD members are added and change their addresses.
    PdMembershipChange = "PD membership change",
    /// PD learns of one part of a split long before the others.
    PdPartialSplit = "PD partial split",
    /// Other clients run transactions of all commit protocols and may crash during them.
    ///
    /// They lock the application's keys, and cause conflicts. But they commit no write, so neither
    /// a read nor a change feed shows them, unless the test calls
    /// [`Sim::allow_competing_writes`](crate::sim::Sim::allow_competing_writes).
    CompetingTxns = "competing transactions",
    /// The `max_ts` of a new leader is not synchronized yet.
    ///
    /// It affects all async and one-phase commits.
    MaxTsNotSynced = "max-ts not synced",
    /// A write is acknowledged before it is applied.
    ///
    /// It affects all async and one-phase commits.
    AsyncApply = "async apply",
    /// The GC safe point passes running transactions and snapshots.
    ///
    /// PD's clock moves about ten minutes ahead, and the application's clock does not. Open
    /// transactions, snapshots and feeds can then fail with a `…TooOld` error, which is neither
    /// retryable nor temporary. A barrier protects its reader: those minutes do not count towards
    /// its time to live.
    Gc = "GC",
    /// The timestamp microservice is switched on or off, or its primary fails.
    TsoServiceChange = "TSO service change",
    /// Clients can't reach the leader of PD. The other members can.
    PdLeaderPartition = "PD leader partition",
    /// One response of PD has timestamps that are not above one that its client has already.
    ///
    /// Any member may send it. Other low timestamps are not simulated: no client can detect them.
    TsoRegression = "TSO regression",
    /// PD refuses a new stream of timestamps because of its rate limit.
    TsoRateLimit = "TSO rate limit",
    /// PD's HTTP API rejects requests with the status 429 because of its rate limit.
    PdHttpRateLimit = "PD HTTP rate limit",
    /// PD's requests to etcd fail for a while. A write that fails may have been applied.
    ///
    /// Most of them fail, for up to 3 s at a time. As in PD, the handler decides whether the error
    /// is in the header, a gRPC status or the HTTP status 500. Watches do not fail.
    EtcdFailure = "etcd failure",
    /// The keyspace of the clients is disabled for up to 2 minutes. It needs
    /// [`Sim::allow_disabled_keyspace`](crate::sim::Sim::allow_disabled_keyspace).
    KeyspaceDisabled = "keyspace disabled",
    /// A commit ends as `Undetermined`, also if its call has no timeout. It may have been applied.
    ///
    /// Its last request gets the error of a leader that has stepped down, and the retry gets that
    /// of a flashback, which ends the client's retries. No other call gets these errors.
    ///
    /// A single run of [`Simulation::seed`](crate::Simulation::seed) never has this fault, even if
    /// it is allowed. Use [`Simulation::new`](crate::Simulation::new).
    UndeterminedCommit = "undetermined commit",
}

#[cfg(any(test, feature = "workloads"))]
impl Fault {
    /// Whether it happens at intervals. The others hit a message or a call.
    pub(crate) fn recurs(self) -> bool {
        let any = &mut SimRng::stream(0, self.name());
        matches!(draw_intensity(self, any), Intensity::MeanInterval(_))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A set of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Faults(u64);

const _: () = assert!(Fault::ALL.len() <= 64);

impl Faults {
    /// All faults.
    pub fn all() -> Self {
        Fault::ALL
            .iter()
            .fold(Faults::none(), |faults, &fault| faults.with(fault))
    }

    /// No fault.
    pub const fn none() -> Self {
        Faults(0)
    }

    /// The set with one more fault.
    #[must_use]
    pub const fn with(self, fault: Fault) -> Self {
        Faults(self.0 | 1 << fault as u64)
    }

    /// The set without a fault.
    #[must_use]
    pub const fn without(self, fault: Fault) -> Self {
        Faults(self.0 & !(1 << fault as u64))
    }

    /// The faults that are in both sets.
    pub(crate) const fn and(self, other: Faults) -> Self {
        Faults(self.0 & other.0)
    }

    /// Whether a fault is in the set.
    pub const fn contains(self, fault: Fault) -> bool {
        self.0 & 1 << fault as u64 != 0
    }

    /// The faults in the set.
    pub fn iter(self) -> impl Iterator<Item = Fault> {
        Fault::ALL
            .iter()
            .copied()
            .filter(move |&fault| self.contains(fault))
    }
}

/// The names with hyphens, separated by commas, or `none`.
impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.iter().map(kebab_case).collect();
        if names.is_empty() {
            return f.write_str("none");
        }
        f.write_str(&names.join(","))
    }
}

impl FromStr for Faults {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.split(',')
            .filter(|name| !name.is_empty() && *name != "none")
            .try_fold(Faults::none(), |faults, name| {
                let fault = Fault::ALL.iter().find(|fault| kebab_case(**fault) == name);
                fault
                    .map(|&fault| faults.with(fault))
                    .ok_or(format!("no fault is called {name:?}"))
            })
    }
}

/// The name with hyphens instead of spaces.
pub(crate) fn kebab_case(fault: Fault) -> String {
    fault.name().replace(' ', "-")
}

/// The frequency of a fault in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intensity {
    /// With this probability for each message or call, in parts per million.
    Probability(u32),
    /// Repeatedly, with this mean interval.
    MeanInterval(Duration),
}

impl fmt::Display for Intensity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Intensity::Probability(ppm) => write!(f, "{}.{:02} %", ppm / 10_000, ppm / 100 % 100),
            Intensity::MeanInterval(mean) => write!(f, "every {} ms", mean.as_millis()),
        }
    }
}

/// The enabled faults of a run and their intensities.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnabledFaults {
    intensities: Vec<(Fault, Intensity)>,
}

/// The probability that an allowed fault is enabled.
const ON: Ppm = 650_000;

impl EnabledFaults {
    /// Draws which of the allowed faults are enabled.
    pub(crate) fn draw(allowed: Faults, seed: u64) -> Self {
        let enabled = allowed.iter().filter_map(|fault| {
            // Each fault has a stream of its own, so allowing one leaves the others as they are.
            let mut rng = SimRng::stream(seed, &format!("intensity of {fault}"));
            let is_on = rng.with_probability(ON);
            is_on.then(|| (fault, draw_intensity(fault, &mut rng)))
        });
        EnabledFaults {
            intensities: enabled.collect(),
        }
    }

    /// Enables faults that hit every message and call, or recur once a `tick` on average.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn always(faults: Faults, tick: Duration) -> Self {
        let intensity = |fault: Fault| match fault.recurs() {
            true => (fault, Intensity::MeanInterval(tick)),
            false => (fault, Intensity::Probability(crate::sim::rng::ALWAYS)),
        };
        EnabledFaults {
            intensities: faults.iter().map(intensity).collect(),
        }
    }

    /// Enables a fault, or changes its intensity.
    pub(crate) fn set(&mut self, fault: Fault, intensity: Intensity) {
        self.intensities.retain(|(other, _)| *other != fault);
        self.intensities.push((fault, intensity));
    }

    /// The intensity of a fault; `None` if it is disabled.
    pub fn intensity(&self, fault: Fault) -> Option<Intensity> {
        self.intensities
            .iter()
            .find(|(on, _)| *on == fault)
            .map(|(_, strength)| *strength)
    }

    /// The probability that a fault hits a message or a call.
    pub(crate) fn probability(&self, fault: Fault) -> Ppm {
        match self.intensity(fault) {
            Some(Intensity::Probability(ppm)) => ppm,
            Some(Intensity::MeanInterval(_)) | None => 0,
        }
    }

    /// The mean interval of a recurring fault.
    pub(crate) fn mean_interval(&self, fault: Fault) -> Option<Duration> {
        match self.intensity(fault) {
            Some(Intensity::MeanInterval(mean)) => Some(mean),
            Some(Intensity::Probability(_)) | None => None,
        }
    }

    /// Makes the intervals of recurring faults so many times as long.
    pub(crate) fn slow_down(&mut self, times: u32) {
        for (_, strength) in &mut self.intensities {
            if let Intensity::MeanInterval(mean) = strength {
                *mean *= times;
            }
        }
    }

    /// The recurring faults and their mean intervals.
    pub(crate) fn recurring(&self) -> impl Iterator<Item = (Fault, Duration)> {
        self.intensities
            .iter()
            .filter_map(|&(fault, strength)| match strength {
                Intensity::MeanInterval(mean) => Some((fault, mean)),
                Intensity::Probability(_) => None,
            })
    }

    /// The enabled faults.
    pub fn faults(&self) -> Faults {
        self.intensities
            .iter()
            .fold(Faults::none(), |faults, &(fault, _)| faults.with(fault))
    }
}

impl fmt::Display for EnabledFaults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.intensities.is_empty() {
            return f.write_str("no faults");
        }
        for (n, (fault, strength)) in self.intensities.iter().enumerate() {
            let separator = if n == 0 { "" } else { " · " };
            write!(f, "{separator}{fault} {strength}")?;
        }
        Ok(())
    }
}

pub(crate) fn draw_intensity(fault: Fault, rng: &mut SimRng) -> Intensity {
    let mut share = |first, last| Intensity::Probability(rng.log_uniform(first..=last) as u32);
    match fault {
        Fault::DropRequest | Fault::DropResponse => share(500, 60_000),
        Fault::Delay | Fault::Duplicate => share(500, 100_000),
        Fault::RegionChangeAtRequest => share(2_000, 200_000),
        Fault::DropFuture => share(2_000, 150_000),
        Fault::ClientCrash => share(1_000, 60_000),
        Fault::SlowTso | Fault::UndeterminedCommit => share(5_000, 300_000),
        Fault::TsoRegression => share(2_000, 100_000),
        Fault::TsoRateLimit => share(20_000, 400_000),
        Fault::PdHttpRateLimit => share(100_000, 500_000),
        Fault::StalePd => share(50_000, 1_000_000),
        Fault::Split | Fault::Merge | Fault::TransferLeader => every(rng, 20, 2_000),
        Fault::ConnectionReset | Fault::LinkPartition | Fault::NoLeader => every(rng, 50, 3_000),
        Fault::StoreRestart | Fault::PdOutage => every(rng, 300, 6_000),
        Fault::StoreCrashInWrite => share(200, 8_000),
        Fault::AddRemovePeer => every(rng, 20, 2_000),
        Fault::BusyStore => every(rng, 100, 3_000),
        Fault::SlowStore | Fault::DiskFull => every(rng, 300, 5_000),
        Fault::TsoJump => every(rng, 300, 8_000),
        // Each change may put timestamps seconds ahead of the clock, and locks do not expire
        // meanwhile.
        Fault::PdLeaderChange | Fault::TsoServiceChange => every(rng, 1_000, 8_000),
        Fault::LeaderStepDown => share(500, 50_000),
        Fault::EpochChangeInWrite => share(500, 50_000),
        Fault::PdPartialSplit | Fault::MaxTsNotSynced | Fault::AsyncApply => {
            share(50_000, 1_000_000)
        }
        Fault::CompetingTxns => every(rng, 20, 2_000),
        Fault::SlowLeaderTransfer
        | Fault::LaggingFollower
        | Fault::LearnerAndWitness
        | Fault::CloseStream => every(rng, 50, 3_000),
        Fault::RelocateRegion | Fault::LeaderBehindOnSplit | Fault::HalfOpen => {
            every(rng, 100, 4_000)
        }
        Fault::UnsafeRecovery
        | Fault::MultiSplit
        | Fault::ClientPause
        | Fault::PdRateLimit
        | Fault::PdNotBootstrapped
        | Fault::PdUnknownLeaders => every(rng, 300, 6_000),
        Fault::StorePartition
        | Fault::Flashback
        | Fault::StoreAddressChange
        | Fault::AddRemoveStore
        | Fault::GracefulShutdown
        | Fault::PdMembershipChange => every(rng, 500, 8_000),
        Fault::EtcdFailure => every(rng, 1_000, 10_000),
        Fault::PdLeaderPartition | Fault::KeyspaceDisabled => every(rng, 4_000, 20_000),
        // GC also moves the clock.
        Fault::Gc => every(rng, 2_000, 10_000),
    }
}

fn every(rng: &mut SimRng, first_ms: u64, last_ms: u64) -> Intensity {
    Intensity::MeanInterval(Duration::from_millis(rng.log_uniform(first_ms..=last_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drawn(seed: u64, allowed: Faults) -> EnabledFaults {
        EnabledFaults::draw(allowed, seed)
    }

    #[test]
    fn fault_sets_can_be_changed_and_parsed() {
        let faults = Faults::none().with(Fault::Split).with(Fault::ClientCrash);
        assert!(faults.contains(Fault::Split) && !faults.contains(Fault::Merge));
        assert_eq!(
            faults.iter().collect::<Vec<_>>(),
            [Fault::Split, Fault::ClientCrash]
        );
        assert_eq!(
            faults.without(Fault::Split).without(Fault::ClientCrash),
            Faults::none()
        );
        assert_eq!(Faults::all().iter().count(), Fault::ALL.len());
        for set in [faults, Faults::all(), Faults::none()] {
            assert_eq!(set.to_string().parse(), Ok(set));
        }
        assert!("splat".parse::<Faults>().is_err());
    }

    #[test]
    fn each_fault_is_enabled_in_a_part_of_the_runs() {
        let sets: Vec<Faults> = (0..50)
            .map(|seed| drawn(seed, Faults::all()).faults())
            .collect();
        for &fault in Fault::ALL {
            let on = sets.iter().filter(|set| set.contains(fault)).count();
            assert!((15..50).contains(&on), "{fault} is on in {on} of 50");
        }
    }

    #[test]
    fn excluding_a_fault_leaves_the_others_alone() {
        for seed in 0..20 {
            let all = drawn(seed, Faults::all());
            let fewer = drawn(seed, Faults::all().without(Fault::Split));
            assert_eq!(fewer.intensity(Fault::Split), None);
            for &fault in Fault::ALL.iter().filter(|&&fault| fault != Fault::Split) {
                assert_eq!(fewer.intensity(fault), all.intensity(fault));
            }
        }
    }
}
