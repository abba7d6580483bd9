//! The delayed consequences of a fault: most often its end.

use crate::cluster::region::{RegionId, StoreId};
use crate::sim::client_id::ClientId;

/// A scheduled consequence of a fault.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FaultEffect {
    /// A store starts again.
    StartStore(StoreId),
    /// A store stops, after it has acknowledged a write.
    StopStore(StoreId),
    /// A store that is shutting down stops.
    CloseStore(StoreId),
    /// A store is not overloaded any more.
    ClearBusy(StoreId),
    /// A stalled store works again.
    EndStall(StoreId),
    /// A store's disk has space again.
    ClearDiskFull(StoreId),
    /// A region without a leader elects one.
    Elect(RegionId),
    /// A leader transfer succeeds or fails.
    FinishTransfer { region: RegionId, to: StoreId },
    /// A prepared merge is carried out or rolled back.
    FinishMerge {
        source: RegionId,
        target: RegionId,
        commit: bool,
    },
    /// A region's leader sends PD a heartbeat.
    Heartbeat(RegionId),
    /// Unsafe recovery of a region is finished.
    FinishRecovery(RegionId),
    /// The lease of an isolated leader expires.
    ExpireLease { region: RegionId, store: StoreId },
    /// An isolated store reaches the others again.
    EndIsolation(StoreId),
    /// The lagging peers on a store catch up.
    CatchUp(StoreId),
    /// The next step of a change of peer roles.
    ChangeRoles { region: RegionId, store: StoreId },
    /// The flashback of a region finishes.
    FinishFlashback(RegionId),
    /// An offline store becomes a tombstone.
    RemoveStore(StoreId),
    /// PD removes its tombstones.
    RemoveTombstones,
    /// The aimed partition of a client ends, unless it has a later one by now.
    EndPartition(ClientId),
    /// A paused client resumes.
    ResumeClient(ClientId),
    /// PD has a leader again.
    ElectPdLeader(usize),
    /// The timestamp microservice has a primary again.
    ElectTsoPrimary(usize),
    /// PD's followers have the newest regions again.
    SyncPdFollowers,
    /// PD can be reached again.
    StartPd,
    /// The keyspace of the clients is enabled again.
    EnableKeyspace,
    /// A new leader has synchronized its `max_ts` with PD.
    SyncMaxTs(RegionId),
    /// The next step of a competing transaction.
    StepCompetingTxn(usize),
    /// A region applies the writes that it has proposed.
    Apply(RegionId),
    /// The next step of a rolling upgrade.
    UpgradeNext,
}
