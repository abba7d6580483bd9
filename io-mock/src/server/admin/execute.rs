//! Executes the admin commands.

use std::time::Duration;

use bytes::Bytes;
use tikv_proto::metapb::PeerRole;

use super::command::{AdminCommand, AdminError, AdminResponse};
use super::json_key::JsonKey;
use super::status::ClusterStatus;
use crate::cluster::key;
use crate::cluster::pd::tso::service::TsoService;
use crate::cluster::types::{RegionId, StoreId};
use crate::server::GrpcCluster;

impl GrpcCluster {
    /// Executes an admin command.
    ///
    /// # Errors
    ///
    /// The command names something that does not exist, or the state of the cluster does not allow
    /// it. It has had no effect then. After [`AdminError::Failed`], a server may stay stopped.
    pub async fn execute(&self, command: AdminCommand) -> Result<AdminResponse, AdminError> {
        self.check_names(&command)?;
        match command {
            AdminCommand::Status {} => {
                return Ok(AdminResponse::Status(Box::new(ClusterStatus::of(self))));
            }
            AdminCommand::Split { keys, raw } => return self.split_at_keys(&keys, raw),
            AdminCommand::Merge { source, target } => {
                let merged = self.with(|cluster, now_ms| cluster.merge(now_ms, source, target));
                check(
                    merged,
                    "the regions are not neighbours with peers on the same stores",
                )?;
            }
            AdminCommand::TransferLeader { region, store } => {
                let transferred = self.transfer_leader(region, store);
                check(transferred, "the store has no peer that could lead")?;
            }
            AdminCommand::ClearLeader { region } => {
                self.with(|cluster, _| cluster.clear_leader(region));
            }
            AdminCommand::AddPeer {
                region,
                store,
                learner,
            } => {
                let role = match learner {
                    true => PeerRole::Learner,
                    false => PeerRole::Voter,
                };
                let id = self.with(|cluster, now_ms| cluster.add_peer(now_ms, region, store, role));
                check(id != 0, "the store already has a peer of the region")?;
            }
            AdminCommand::RemovePeer { region, store } => {
                let removed =
                    self.with(|cluster, now_ms| cluster.remove_peer(now_ms, region, store));
                check(removed, "the store has no peer of the region, or leads it")?;
            }
            AdminCommand::AddStore {} => {
                return Ok(AdminResponse::Store(
                    self.add_store().await.map_err(failed)?,
                ));
            }
            AdminCommand::Stop { store } => self.stop_store(store).await,
            AdminCommand::Start { store } => self.start_store(store).await.map_err(failed)?,
            AdminCommand::Restart { store } => {
                self.stop_store(store).await;
                self.start_store(store).await.map_err(failed)?;
            }
            AdminCommand::ElectNewLeaders { store } => {
                let led = self.led_by(store);
                self.fail_over(store);
                return Ok(AdminResponse::Regions(led));
            }
            AdminCommand::Pause { store } => self.pause_store(store),
            AdminCommand::Resume { store } => self.resume_store(store),
            AdminCommand::SetLatency { store, delay_ms } => {
                self.set_store_latency(store, Duration::from_millis(delay_ms));
            }
            AdminCommand::DropReplies { store, count } => self.drop_replies(store, count),
            AdminCommand::ReorderReplies { store, on } => self.reorder_replies(store, on),
            AdminCommand::SetDiskUsage { store, usage } => self.with(|cluster, _| {
                if let Some(store) = cluster.store_mut(store) {
                    store.disk = usage;
                }
            }),
            AdminCommand::SetBusy { store, load } => self.with(|cluster, _| {
                if let Some(store) = cluster.store_mut(store) {
                    store.load = load;
                }
            }),
            AdminCommand::CrashNextWrite { store, kind, point } => {
                self.with(|cluster, _| cluster.crash_next_write_at(store, kind, point));
            }
            AdminCommand::InjectRegionError {
                error,
                store,
                region,
                count,
            } => self.with(|cluster, _| match count {
                0 => cluster.clear_injected_errors(),
                count => cluster.inject_region_error(error.injected(store, region, count)),
            }),
            AdminCommand::PauseReplication {
                region,
                store,
                entries,
                blocked,
            } => {
                let paused = self.with(|cluster, _| {
                    let paused = cluster.add_log_gap(region, store, entries);
                    paused && (!blocked || cluster.block_replica_reads(region, store))
                });
                check(paused, "the store has no peer of the region, or leads it")?;
            }
            AdminCommand::ResumeReplication { store, region } => {
                self.with(|cluster, _| match region {
                    None => cluster.resume_replication(store),
                    Some(region) => cluster.resume_replication_of(region, store),
                });
            }
            AdminCommand::AdvanceGcSafePoint { safe_point } => {
                let moved = self.with(|cluster, now_ms| {
                    let pd = cluster.pd_mut();
                    let target = safe_point.unwrap_or_else(|| pd.next_tso(now_ms));
                    let moved = pd.advance_safe_points(now_ms, target);
                    pd.publish_safe_points();
                    moved
                });
                let safe_point = moved.map_err(AdminError::NotPossible)?;
                return Ok(AdminResponse::SafePoint(safe_point));
            }
            AdminCommand::RunGc {} => {
                let safe_point = self.with(|cluster, _| cluster.run_gc());
                return Ok(AdminResponse::SafePoint(safe_point));
            }
            AdminCommand::JumpTso { by_ms } => self.with(|cluster, now_ms| {
                let pd = cluster.pd_mut();
                let physical_ms = pd.next_tso(now_ms) >> 18;
                pd.jump_tso(physical_ms.saturating_add(by_ms));
            }),
            AdminCommand::SetPdLeader { member } => self.set_pd_leader(member),
            AdminCommand::SetTsoMicroservice { on, primary } => self.with(|cluster, now_ms| {
                let service = on.then_some(TsoService { primary });
                cluster.pd_mut().set_tso_service(now_ms, service);
            }),
            AdminCommand::RateLimitPd { count } => {
                self.with(|cluster, _| cluster.pd_mut().rate_limit_next(count));
            }
            AdminCommand::StopPd { member } => self.stop_pd_member(member).await,
            AdminCommand::StartPd { member } => {
                self.start_pd_member(member).await.map_err(failed)?;
            }
            AdminCommand::UpgradeStore { store, version } => {
                let version = version.parse().map_err(AdminError::NoVersion)?;
                self.stop_store(store).await;
                self.fail_over(store);
                self.with(|cluster, _| cluster.set_store_version(store, version));
                self.start_store(store).await.map_err(failed)?;
            }
            AdminCommand::UpgradePd { member, version } => {
                let version = version.parse().map_err(AdminError::NoVersion)?;
                self.stop_pd_member(member).await;
                self.with(|cluster, _| cluster.pd_mut().set_member_version(member, version));
                self.start_pd_member(member).await.map_err(failed)?;
            }
            AdminCommand::ReportStoreVersion { store, text } => {
                self.with(|cluster, _| cluster.report_store_version(store, &text));
            }
        }
        Ok(AdminResponse::Done)
    }

    /// Fails if a command names a region, store or member of PD that does not exist.
    fn check_names(&self, command: &AdminCommand) -> Result<(), AdminError> {
        let (regions, store, member) = names(command);
        self.with(|cluster, _| {
            let missing = regions.into_iter().find(|id| cluster.region(*id).is_none());
            if let Some(region) = missing {
                return Err(AdminError::NoRegion(region));
            }
            if let Some(store) = store.filter(|id| cluster.store(*id).is_none()) {
                return Err(AdminError::NoStore(store));
            }
            let members = cluster.pd().members().len();
            match member.filter(|member| *member >= members) {
                Some(member) => Err(AdminError::NoMember(member)),
                None => Ok(()),
            }
        })
    }

    fn split_at_keys(&self, keys: &[JsonKey], raw: bool) -> Result<AdminResponse, AdminError> {
        let encode = |text: &JsonKey| {
            let key = text
                .to_bytes()
                .ok_or_else(|| AdminError::NoKey(text.clone()))?;
            Ok(if raw { key } else { key::encode(&key) })
        };
        let keys: Vec<Bytes> = keys.iter().map(encode).collect::<Result<_, _>>()?;
        let created = self.with(|cluster, now_ms| {
            let mut created = Vec::new();
            for key in keys {
                if let Some(region) = cluster.regions().find(&key) {
                    let id = region.meta.id;
                    let parts = cluster.split(now_ms, id, &[key]);
                    created.extend(parts.into_iter().filter(|part| *part != id));
                }
            }
            created
        });
        Ok(AdminResponse::Regions(created))
    }

    fn led_by(&self, store: StoreId) -> Vec<RegionId> {
        self.with(|cluster, _| cluster.regions().led_by(store))
    }
}

fn check(done: bool, otherwise: &str) -> Result<(), AdminError> {
    match done {
        true => Ok(()),
        false => Err(AdminError::NotPossible(otherwise.to_owned())),
    }
}

fn failed(error: std::io::Error) -> AdminError {
    AdminError::Failed(error.to_string())
}

/// The regions, the store and the member of PD that a command names.
fn names(command: &AdminCommand) -> (Vec<RegionId>, Option<StoreId>, Option<usize>) {
    match *command {
        AdminCommand::Merge { source, target } => (vec![source, target], None, None),
        AdminCommand::ClearLeader { region } => (vec![region], None, None),
        AdminCommand::InjectRegionError { store, region, .. } => {
            (region.into_iter().collect(), store, None)
        }
        AdminCommand::TransferLeader { region, store }
        | AdminCommand::AddPeer { region, store, .. }
        | AdminCommand::PauseReplication { region, store, .. }
        | AdminCommand::RemovePeer { region, store } => (vec![region], Some(store), None),
        AdminCommand::Stop { store }
        | AdminCommand::Start { store }
        | AdminCommand::Restart { store }
        | AdminCommand::ElectNewLeaders { store }
        | AdminCommand::Pause { store }
        | AdminCommand::Resume { store }
        | AdminCommand::SetLatency { store, .. }
        | AdminCommand::DropReplies { store, .. }
        | AdminCommand::ReorderReplies { store, .. }
        | AdminCommand::SetDiskUsage { store, .. }
        | AdminCommand::SetBusy { store, .. }
        | AdminCommand::UpgradeStore { store, .. }
        | AdminCommand::ReportStoreVersion { store, .. }
        // The region may have been merged since its replication was paused.
        | AdminCommand::ResumeReplication { store, .. }
        | AdminCommand::CrashNextWrite { store, .. } => (Vec::new(), Some(store), None),
        AdminCommand::SetPdLeader { member }
        | AdminCommand::SetTsoMicroservice {
            primary: member, ..
        } => (Vec::new(), None, member),
        AdminCommand::StopPd { member }
        | AdminCommand::StartPd { member }
        | AdminCommand::UpgradePd { member, .. } => (Vec::new(), None, Some(member)),
        AdminCommand::Status {}
        | AdminCommand::Split { .. }
        | AdminCommand::AddStore {}
        | AdminCommand::AdvanceGcSafePoint { .. }
        | AdminCommand::RunGc {}
        | AdminCommand::RateLimitPd { .. }
        | AdminCommand::JumpTso { .. } => (Vec::new(), None, None),
    }
}
