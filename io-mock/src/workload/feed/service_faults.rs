//! The faults that only the change data service has. Each run enables a random part of them.
//!
//! They are broken and silent calls, ended and refused registrations, held scans, withheld resolved
//! timestamps, remembered locks that are gone, and low limits for memory and scans. They are not
//! fault events, so a reduced run keeps them.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Plan, sleep_under_faults};
use crate::sim::{Sim, SimRng, SpawnedTask};
use crate::{ChangeDataControl, RegistrationError};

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
}

const FAULTS: [ServiceFault; 10] = [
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
        let millis = begin(fault, &service, &plan, &mut rng);
        sleep_under_faults(&sim, plan.faults_end, Duration::from_millis(millis)).await;
        end(fault, &service);
    }
}

/// Injects a fault, and returns for how many milliseconds it lasts.
fn begin(fault: ServiceFault, service: &ChangeDataControl, plan: &Plan, rng: &mut SimRng) -> u64 {
    let (error, key) = (ERRORS[rng.index(ERRORS.len())], plan.keys.pick(rng));
    let (short, long) = (rng.log_uniform(100..=3_000), rng.log_uniform(100..=90_000));
    match fault {
        ServiceFault::BreakCalls => _ = service.break_calls(),
        ServiceFault::SilenceCalls => _ = service.silence_calls(),
        ServiceFault::EndRegistrations => _ = service.end_registrations(error),
        ServiceFault::EndRegistrationsOfRegion => _ = service.end_registrations_of(key, error),
        ServiceFault::RefuseRegistrations => service.refuse_registrations(rng.range(1..=8), error),
        ServiceFault::RememberMissingLock => _ = service.remember_missing_lock(key),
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
        // The feed has to recover from these by itself.
        ServiceFault::BreakCalls
        | ServiceFault::SilenceCalls
        | ServiceFault::EndRegistrations
        | ServiceFault::EndRegistrationsOfRegion
        | ServiceFault::RefuseRegistrations
        | ServiceFault::RememberMissingLock => {}
    }
}

/// Removes the missing locks of the stores on which a region has several subscribers. A store
/// remembers such a lock until the last of them has left, and feeds stop until then.
pub(super) fn clear_shared_missing_locks(sim: &Sim) {
    let (service, mut seen) = (sim.cluster().change_data(), BTreeSet::new());
    for registration in service.registrations() {
        if !seen.insert(registration.request.region_id) {
            service.on_store(registration.store).clear_missing_locks();
        }
    }
}
