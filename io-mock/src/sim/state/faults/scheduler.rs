//! Schedules faults and applies their consequences.
//!
//! Every fault ends by itself or is repaired when faults end. More than half of the stores are
//! running at any time, unless there is only one.

use std::time::Duration;

use crate::cluster::region::RegionId;
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::{Event, Phase, SimState};

impl SimState {
    /// Starts the faults that the seed drew.
    pub(crate) fn start_faults(&mut self) {
        if self.phase != Phase::BeforeFaults {
            return;
        }
        self.phase = Phase::Faults;
        self.had_faults = true;
        self.recorder.log(self.now, || "faults begin".into());
        self.faults.phase_end = self.now + self.config.fault_duration;
        self.split_at_stored_keys();
        self.fault_events.set_active(true);
        let recurring: Vec<_> = self.config.faults.recurring().collect();
        for (fault, mean) in recurring {
            self.schedule_fault(fault, mean);
        }
        self.schedule_upgrade();
        self.schedule(self.config.fault_duration, Event::EndFaults);
    }

    /// Ends all faults and repairs what they have done.
    pub(crate) fn stop_faults(&mut self) {
        if matches!(self.phase, Phase::Recovery(_)) {
            return;
        }
        self.phase = Phase::Recovery(self.now);
        self.recorder.log(self.now, || "faults end".into());
        self.repair_all();
        self.fault_events.set_active(false);
        self.network.repair();
        if self.faults.resets_stalled_links {
            self.reset_stalled_links();
        }
        self.keep_tombstones_unreachable();
    }

    fn schedule_fault(&mut self, fault: Fault, mean: Duration) {
        let after = self.fault_events.rng(fault).duration_with_mean(mean);
        self.schedule(after, Event::Fault(fault));
    }

    /// Injects a recurring fault and schedules the next one.
    pub(crate) fn inject(&mut self, fault: Fault) {
        if self.phase != Phase::Faults || !self.fault_events.has_more(fault) {
            return;
        }
        let mean = self.config.faults.mean_interval(fault);
        if let Some(mean) = mean {
            self.schedule_fault(fault, mean);
        }
        if self.fault_events.record(self.now, fault) {
            self.describing_fault("", |state| state.inject_recurring(fault));
        }
    }

    /// Injects the fault event that was just recorded. In reports, the first line that it logs
    /// describes it, followed by `suffix`.
    pub(super) fn describing_fault(&mut self, suffix: &str, inject: impl FnOnce(&mut Self)) {
        let event = self.fault_events.happened().last().map(|(_, event)| *event);
        self.recorder.captured = self.call_log.is_some().then(Vec::new);
        inject(self);
        let lines = self.recorder.captured.take().unwrap_or_default();
        if let Some((event, line)) = event.zip(lines.into_iter().next()) {
            self.fault_events.descriptions.insert(event, line + suffix);
        }
    }

    fn inject_recurring(&mut self, fault: Fault) {
        match fault {
            Fault::ConnectionReset
            | Fault::LinkPartition
            | Fault::CloseStream
            | Fault::HalfOpen
            | Fault::ClientPause => self.inject_connection_fault(fault),
            Fault::StoreRestart
            | Fault::SlowStore
            | Fault::BusyStore
            | Fault::DiskFull
            | Fault::GracefulShutdown => self.inject_store_fault(fault),
            Fault::Split | Fault::Merge | Fault::TransferLeader | Fault::NoLeader => {
                if let Some(region) = self.pick_region(fault) {
                    self.change_region(fault, region, None);
                }
            }
            Fault::SlowLeaderTransfer
            | Fault::UnsafeRecovery
            | Fault::StorePartition
            | Fault::LaggingFollower
            | Fault::LeaderBehindOnSplit
            | Fault::MultiSplit
            | Fault::LearnerAndWitness => self.inject_replica_fault(fault),
            Fault::AddRemovePeer
            | Fault::RelocateRegion
            | Fault::StoreAddressChange
            | Fault::AddRemoveStore => {
                self.inject_topology_fault(fault);
            }
            Fault::PdLeaderChange
            | Fault::PdLeaderPartition
            | Fault::PdOutage
            | Fault::PdRateLimit
            | Fault::EtcdFailure
            | Fault::PdNotBootstrapped
            | Fault::PdUnknownLeaders
            | Fault::PdMembershipChange
            | Fault::TsoServiceChange
            | Fault::TsoJump => self.inject_pd_fault(fault),
            Fault::KeyspaceDisabled => self.inject_disabled_keyspace(),
            Fault::CompetingTxns => self.start_competing_txn(),
            Fault::Flashback => self.start_flashback(),
            Fault::Gc => self.run_gc(),
            // These hit messages, requests and calls.
            Fault::DropRequest
            | Fault::DropResponse
            | Fault::Delay
            | Fault::Duplicate
            | Fault::RegionChangeAtRequest
            | Fault::StalePd
            | Fault::SlowTso
            | Fault::TsoRegression
            | Fault::TsoRateLimit
            | Fault::PdHttpRateLimit
            | Fault::DropFuture
            | Fault::ClientCrash
            | Fault::StoreCrashInWrite
            | Fault::LeaderStepDown
            | Fault::EpochChangeInWrite
            | Fault::PdPartialSplit
            | Fault::MaxTsNotSynced
            | Fault::AsyncApply
            | Fault::UndeterminedCommit => {}
        }
    }

    /// Applies what follows a fault.
    pub(crate) fn apply_effect(&mut self, effect: FaultEffect) {
        match effect {
            FaultEffect::StartStore(store) => self.start_store(store),
            FaultEffect::StopStore(store) => {
                if self.phase == Phase::Faults && self.keeps_quorum_without(store) {
                    self.stop_store(store);
                }
            }
            FaultEffect::CloseStore(store) => self.finish_shutdown(store),
            FaultEffect::EndStall(store) => self.end_stall(store),
            FaultEffect::ClearBusy(store) => self.clear_busy(store),
            FaultEffect::ClearDiskFull(store) => self.clear_disk_full(store),
            FaultEffect::Elect(region) => self.elect(region),
            FaultEffect::FinishTransfer { region, to } => self.finish_leader_transfer(region, to),
            FaultEffect::FinishMerge {
                source,
                target,
                commit,
            } => self.finish_merge(source, target, commit),
            FaultEffect::Heartbeat(region) => self.heartbeat(region),
            FaultEffect::FinishRecovery(region) => self.cluster.set_force_leader(region, false),
            FaultEffect::ExpireLease { region, store } => self.expire_lease(region, store),
            FaultEffect::EndIsolation(store) => self.end_isolation(store),
            FaultEffect::CatchUp(store) => self.cluster.resume_replication(store),
            FaultEffect::ChangeRoles { region, store } => self.finish_conf_change(region, store),
            FaultEffect::FinishFlashback(region) => self.finish_flashback(region),
            FaultEffect::RemoveStore(store) => self.remove_store(store),
            FaultEffect::RemoveTombstones => self.remove_tombstones(),
            FaultEffect::EndPartition(client) => self.end_partition_if_due(client),
            FaultEffect::ResumeClient(client) => self.resume_client(client),
            FaultEffect::ElectPdLeader(member) => self.elect_pd_leader(member),
            FaultEffect::ElectTsoPrimary(server) => self.elect_tso_primary(server),
            FaultEffect::SyncPdFollowers => self.cluster.pd_mut().freeze_followers(false),
            FaultEffect::StartPd => self.start_pd(),
            FaultEffect::EnableKeyspace => _ = self.set_keyspace_enabled(true),
            FaultEffect::SyncMaxTs(region) => self.sync_max_ts(region),
            FaultEffect::StepCompetingTxn(txn) => self.step_competing_txn(txn),
            FaultEffect::Apply(region) => self.apply_pending_writes(region),
            FaultEffect::UpgradeNext => self.upgrade_next(),
        }
    }

    /// Repairs everything that faults have done.
    fn repair_all(&mut self) {
        self.clear_store_faults();
        self.repair_stores();
        self.end_all_partitions();
        self.resume_all_clients();
        self.repair_pd();
        self.set_keyspace_enabled(true);
        self.repair_replicas();
        for store in self.live_stores() {
            self.start_store(store);
        }
        self.elect_pd_leader(0);
        self.elect_tso_primary(0);
        self.cluster.pd_mut().freeze_followers(false);
        self.start_pd();
        let regions: Vec<RegionId> = self.cluster.regions().ids().collect();
        for region in regions {
            self.roll_back_merge(region);
            self.elect(region);
            self.heartbeat(region);
        }
        self.finish_all_flashbacks();
        self.stop_competing_txns();
    }

    pub(crate) fn log(&mut self, text: impl FnOnce() -> String) {
        self.recorder.log(self.now, text);
    }
}
