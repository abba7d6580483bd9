//! The faults that only the change data service has. Each run enables a random part of them.
//!
//! They are broken and silent calls, ended and refused registrations, held scans, withheld resolved
//! timestamps, remembered locks that are gone, low limits for memory and scans, slow links, and the
//! faults of the feeds' disks. They are not fault events, so a reduced run keeps them.

use std::time::Duration;

use tikv_core::Key;

use super::{Plan, sleep_under_faults};
use crate::sim::{Sim, SimRng, SpawnedTask};
use crate::{ChangeDataControl, RegistrationError, by_key};

/// TiKV's defaults.
const MEMORY_QUOTA: usize = 512 << 20;
const PENDING_SCANS_MAX: usize = 10_000;
/// The errors after which a feed goes on.
const ERRORS: [RegistrationError; 6] = [
    RegistrationError::NotLeader,
    RegistrationError::EpochNotMatch,
    RegistrationError::RegionNotFound,
    RegistrationError::ServerIsBusy,
    RegistrationError::Congested,
    RegistrationError::Unknown,
];

#[derive(Clone, Copy, Debug)]
enum ServiceFault {
    BreakCalls,
    SilenceCalls,
    EndRegistrations,
    EndRegistrationsOfRegion,
    RefuseRegistrations,
    /// Makes feeds scan again, and lets live rows overtake these scans.
    HoldScans,
    WithholdResolvedTs,
    RememberMissingLock,
    LowMemoryQuota,
    FewPendingScans,
    /// The rollback of another client's transaction that began at the last commit of its key.
    UnrecordedRollback,
    SlowLink,
    SlowDisk,
    FullDisk,
    DamagedDisk,
}

const FAULTS: [ServiceFault; 15] = [
    ServiceFault::BreakCalls,
    ServiceFault::SilenceCalls,
    ServiceFault::EndRegistrations,
    ServiceFault::EndRegistrationsOfRegion,
    ServiceFault::RefuseRegistrations,
    ServiceFault::HoldScans,
    ServiceFault::WithholdResolvedTs,
    ServiceFault::RememberMissingLock,
    ServiceFault::LowMemoryQuota,
    ServiceFault::FewPendingScans,
    ServiceFault::UnrecordedRollback,
    ServiceFault::SlowLink,
    ServiceFault::SlowDisk,
    ServiceFault::FullDisk,
    ServiceFault::DamagedDisk,
];

/// Starts a task for each fault that the seed enables. They end with the other faults.
pub(super) fn start(sim: &Sim, plan: &Plan) -> Vec<SpawnedTask<()>> {
    let enabled = FAULTS.into_iter().filter_map(|fault| {
        let mut rng = sim.rng(&format!("feed fault {fault:?}"));
        let is_enabled = rng.below(3) == 0 && !sim.is_fault_free();
        is_enabled.then(|| sim.spawn(repeat(sim.clone(), plan.clone(), fault, rng)))
    });
    enabled.collect()
}

async fn repeat(sim: Sim, plan: Plan, fault: ServiceFault, mut rng: SimRng) {
    let mean = sim.config().fault_duration / rng.log_uniform(1..=20) as u32;
    while sleep_under_faults(&sim, plan.faults_end, rng.duration_with_mean(mean)).await {
        let stores: Vec<_> = sim.with_cluster(|cluster, _| cluster.store_ids().collect());
        let store = rng.choose(&stores).copied().filter(|_| rng.bool());
        let all = sim.cluster().change_data();
        let service = store.map_or(all.clone(), |store| all.on_store(store));
        sim.log(|| format!("change data fault {fault:?} on store {store:?}"));
        let millis = begin(&sim, fault, &service, &plan, &mut rng);
        sleep_under_faults(&sim, plan.faults_end, Duration::from_millis(millis)).await;
        end(fault, &service);
    }
}

/// Injects a fault, and returns for how many milliseconds it lasts.
fn begin(
    sim: &Sim,
    fault: ServiceFault,
    service: &ChangeDataControl,
    plan: &Plan,
    rng: &mut SimRng,
) -> u64 {
    let (error, key) = (ERRORS[rng.index(ERRORS.len())], plan.keys.pick(rng));
    let (short, long) = (rng.log_uniform(100..=3_000), rng.log_uniform(100..=90_000));
    match fault {
        ServiceFault::BreakCalls => _ = service.break_calls(),
        ServiceFault::SilenceCalls => _ = service.silence_calls(),
        ServiceFault::EndRegistrations => _ = service.end_registrations(error),
        ServiceFault::EndRegistrationsOfRegion => _ = service.end_registrations_of(key, error),
        ServiceFault::RefuseRegistrations => service.refuse_registrations(rng.range(1..=8), error),
        ServiceFault::RememberMissingLock | ServiceFault::UnrecordedRollback => {
            leave_missing_lock(sim, fault, plan, key)
        }
        ServiceFault::SlowLink => {
            service.set_link_speed(Some(rng.log_uniform(500..=20_000)));
            return long;
        }
        ServiceFault::SlowDisk => {
            service.set_disk(u64::MAX, Duration::from_millis(rng.log_uniform(1..=60_000)));
            return long;
        }
        ServiceFault::FullDisk => {
            service.set_disk(rng.log_uniform(1..=2_000), Duration::ZERO);
            return long;
        }
        ServiceFault::DamagedDisk => {
            service.set_disk_damaged(true);
            return short;
        }
        ServiceFault::HoldScans => {
            service.hold_scans(true);
            service.end_registrations(RegistrationError::EpochNotMatch);
            return if rng.below(8) == 0 { long } else { short };
        }
        ServiceFault::WithholdResolvedTs => {
            service.withhold_resolved_ts(true);
            return long;
        }
        ServiceFault::LowMemoryQuota => {
            service.set_memory_quota(rng.log_uniform(1..=1_000) as usize);
            return short;
        }
        ServiceFault::FewPendingScans => {
            service.set_pending_scans_limit(rng.index(3));
            return short;
        }
    }
    0
}

fn end(fault: ServiceFault, service: &ChangeDataControl) {
    match fault {
        ServiceFault::HoldScans => service.hold_scans(false),
        ServiceFault::WithholdResolvedTs => service.withhold_resolved_ts(false),
        ServiceFault::LowMemoryQuota => service.set_memory_quota(MEMORY_QUOTA),
        ServiceFault::FewPendingScans => service.set_pending_scans_limit(PENDING_SCANS_MAX),
        ServiceFault::SlowLink => service.set_link_speed(None),
        ServiceFault::SlowDisk | ServiceFault::FullDisk => {
            service.set_disk(u64::MAX, Duration::ZERO)
        }
        ServiceFault::DamagedDisk => service.set_disk_damaged(false),
        // The feed has to recover from these by itself.
        ServiceFault::BreakCalls
        | ServiceFault::SilenceCalls
        | ServiceFault::EndRegistrations
        | ServiceFault::EndRegistrationsOfRegion
        | ServiceFault::RefuseRegistrations
        | ServiceFault::RememberMissingLock
        | ServiceFault::UnrecordedRollback => {}
    }
}

/// Lets a store track a lock that is gone. While it reads the locks, that could crash it, whatever
/// the feeds do.
fn leave_missing_lock(sim: &Sim, fault: ServiceFault, plan: &Plan, key: Key) {
    let key = sim.cluster().stored(key);
    sim.cluster().with(|cluster, now_ms| match fault {
        _ if !cluster.tracks_locks_at(&key) => {}
        ServiceFault::UnrecordedRollback => {
            _ = by_key::roll_back_at_last_commit(cluster, now_ms, &key)
        }
        // It leaves no trace of its key, so only a split helps feeds that share its region.
        _ if plan.may_all_split => _ = cluster.remember_missing_lock(now_ms, &key),
        _ => {}
    });
}
