//! Faults one by one: clients survive each, and it shows.

use tikv_mock::sim::{CoveragePoint, Fault, Faults, Report, RunLimits};
use tikv_mock::workload::Workload;

/// Until then a fault must have shown itself.
const SEEDS: u64 = 600;
/// The last seed that runs even if the fault has shown itself.
const SEEDS_MIN: u64 = 6;

/// A fault, the faults that it needs, and the coverage point that shows it.
const FAULTS: &[(Fault, &[Fault], CoveragePoint)] = &[
    (Fault::LeaderStepDown, &[], CoveragePoint::LeaderSteppedDown),
    (
        Fault::SlowLeaderTransfer,
        &[],
        CoveragePoint::LeaderTransferStarted,
    ),
    (
        Fault::UnsafeRecovery,
        &[],
        CoveragePoint::RecoveryInProgress,
    ),
    (Fault::StorePartition, &[], CoveragePoint::NoMajority),
    (
        Fault::LaggingFollower,
        &[Fault::TransferLeader],
        CoveragePoint::NotLeader,
    ),
    (Fault::LeaderBehindOnSplit, &[], CoveragePoint::OlderRegions),
    (
        Fault::EpochChangeInWrite,
        &[],
        CoveragePoint::EpochChangedInWrite,
    ),
    (Fault::MultiSplit, &[], CoveragePoint::MultiSplit),
    (
        Fault::LearnerAndWitness,
        &[],
        CoveragePoint::PeerRoleChanged,
    ),
    (Fault::Flashback, &[], CoveragePoint::FlashbackInProgress),
    (Fault::RelocateRegion, &[], CoveragePoint::RegionMoved),
    (Fault::StoreAddressChange, &[], CoveragePoint::StoreNotMatch),
    (Fault::AddRemoveStore, &[], CoveragePoint::StoreRemoved),
    (Fault::GracefulShutdown, &[], CoveragePoint::StoreClosing),
    (Fault::CloseStream, &[], CoveragePoint::StreamClosed),
    (Fault::HalfOpen, &[], CoveragePoint::HalfOpen),
    (Fault::ClientPause, &[], CoveragePoint::ClientPaused),
    (
        Fault::PdRateLimit,
        &[Fault::Split],
        CoveragePoint::PdRateLimited,
    ),
    (
        Fault::PdNotBootstrapped,
        &[Fault::Split],
        CoveragePoint::PdNotBootstrapped,
    ),
    (
        Fault::PdUnknownLeaders,
        &[Fault::Merge],
        CoveragePoint::PdUnknownLeader,
    ),
    (
        Fault::PdMembershipChange,
        &[],
        CoveragePoint::PdMembersChanged,
    ),
    (
        Fault::PdPartialSplit,
        &[Fault::Split],
        CoveragePoint::PdPartialSplit,
    ),
    (Fault::CompetingTxns, &[], CoveragePoint::SecondariesAsked),
    (
        Fault::MaxTsNotSynced,
        &[Fault::TransferLeader],
        CoveragePoint::MaxTsSyncedLate,
    ),
    (
        Fault::AsyncApply,
        &[Fault::CompetingTxns],
        CoveragePoint::AppliedAfterResponse,
    ),
    (Fault::Gc, &[], CoveragePoint::GcRan),
    (Fault::TsoServiceChange, &[], CoveragePoint::TsoServiceAsked),
    (Fault::PdLeaderPartition, &[], CoveragePoint::TsoForwarded),
    (Fault::TsoRegression, &[], CoveragePoint::TsoRegressed),
    (Fault::TsoRateLimit, &[], CoveragePoint::TsoRateLimited),
    (
        Fault::PdHttpRateLimit,
        &[],
        CoveragePoint::PdHttpRateLimited,
    ),
    (Fault::EtcdFailure, &[], CoveragePoint::EtcdFailed),
    (
        Fault::KeyspaceDisabled,
        &[],
        CoveragePoint::KeyspaceDisabled,
    ),
    (
        Fault::UndeterminedCommit,
        &[],
        CoveragePoint::CommitWithoutResult,
    ),
];

pub(super) fn every_fault_alone_is_survived_and_covered() {
    for &(fault, others, point) in FAULTS {
        let mut reached = false;
        // More than one run has to survive the fault.
        for seed in 0..SEEDS {
            reached |= run(fault, others, seed).coverage.has(point);
            if reached && seed >= SEEDS_MIN {
                break;
            }
        }
        assert!(reached, "{fault} never led to {point}");
    }
}

/// Runs the workload that the seed selects, with only these faults.
fn run(fault: Fault, others: &[Fault], seed: u64) -> Report {
    let faults = others
        .iter()
        .fold(Faults::none().with(fault), |all, &it| all.with(it));
    let workload = Workload::ALL[seed as usize % Workload::ALL.len()];
    let report = workload.run(seed, &RunLimits::faults(faults));
    report.unwrap_or_else(|failure| panic!("{fault}: {failure}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_from_leader_step_down_on_is_tested_alone() {
        let all = Fault::ALL.iter().copied();
        let all: Vec<Fault> = all.skip_while(|it| *it != Fault::LeaderStepDown).collect();
        let tested: Vec<Fault> = FAULTS.iter().map(|(fault, ..)| *fault).collect();
        assert_eq!(tested, all);
    }

    #[test]
    fn every_fifth_fault_alone_is_survived_once() {
        for &(fault, others, _) in FAULTS.iter().step_by(5) {
            run(fault, others, 0);
        }
    }

    #[test]
    fn the_documentation_names_every_fault() {
        let source = include_str!("../../../io-mock/src/sim/fault_plan/list.rs");
        let (docs, _) = source.split_once("pub enum Fault {").unwrap();
        for fault in Fault::ALL {
            let name = fault.name().replace(' ', "-");
            assert!(docs.contains(&format!("`{name}`")), "`Fault` lacks {name}");
        }
    }
}
