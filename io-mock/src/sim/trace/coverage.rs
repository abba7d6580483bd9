//! States that a set of runs should reach. A simulation in which no lock ever expires says nothing
//! about expired locks, whatever its checkers find, so a large set of seeds that misses a state
//! fails.

use std::fmt;

macro_rules! coverage {
    ($( $(#[$doc:meta])* $point:ident = $name:literal, $often:ident; )*) => {
        /// A state worth reaching.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum CoveragePoint {
            $( $(#[$doc])* $point, )*
        }

        impl CoveragePoint {
            /// All of them.
            pub const ALL: &[CoveragePoint] = &[$( CoveragePoint::$point, )*];

            /// The name in reports.
            pub const fn name(self) -> &'static str {
                match self {
                    $( CoveragePoint::$point => $name, )*
                }
            }

            /// Whether a few hundred seeds may miss it.
            pub const fn is_rare(self) -> bool {
                match self {
                    $( CoveragePoint::$point => coverage!(@rare $often), )*
                }
            }
        }
    };
    (@rare rare) => { true };
    (@rare usual) => { false };
}

coverage! {
    /// A reply was lost after its request was applied.
    ReplyLost = "reply lost", usual;
    /// A request was executed although its client had stopped waiting, or twice.
    ServedLate = "served late or twice", usual;
    /// The deadline of a request passed after it was sent.
    DeadlinePassed = "deadline passed", usual;
    /// A request failed before it was sent.
    NeverSent = "never sent", usual;
    /// A connection was refused.
    ConnectionRefused = "connection refused", usual;
    /// A connection broke with requests on it.
    BrokenInFlight = "connection broke under a request", usual;
    /// A region error named the new leader.
    NotLeader = "not leader, with a hint", usual;
    /// A region error named no leader.
    NoLeader = "not leader, without a hint", usual;
    /// A region error contained newer regions.
    EpochNotMatch = "epoch not match", usual;
    /// A region did not exist any more.
    RegionNotFound = "region not found", usual;
    /// A region rejected a write because a merge was prepared.
    Merging = "proposal in merging mode", rare;
    /// A region error without a coverage point of its own.
    OtherRegionError = "another region error", rare;
    /// A region split.
    Split = "region split", usual;
    /// Two regions were merged.
    Merged = "regions merged", usual;
    /// A leader moved.
    LeaderMoved = "leader moved", usual;
    /// A stopped store was started again.
    StoreRestarted = "store restarted", usual;
    /// A region changed right before a prewrite.
    ChangedBeforePrewrite = "region changed before a prewrite", usual;
    /// A region changed right after a prewrite.
    ChangedAfterPrewrite = "region changed after a prewrite", usual;
    /// A region changed right before a commit.
    ChangedBeforeCommit = "region changed before a commit", usual;
    /// A read found a lock.
    ReadFoundLock = "read found a lock", usual;
    /// A prewrite found a lock.
    PrewriteFoundLock = "prewrite found a lock", usual;
    /// A prewrite found a newer commit.
    WriteConflict = "write conflict", usual;
    /// A request waited for a lock.
    WaitedForLock = "a request waited for a lock", usual;
    /// Two transactions waited for each other.
    Deadlock = "deadlock", usual;
    /// A statement was run again because it had read old versions.
    StatementRetried = "a statement was run again", rare;
    /// A commit did not find its lock.
    CommitLockGone = "commit found its lock gone", usual;
    /// A client found a lock whose owner was alive.
    LockAlive = "a lock's owner is alive", usual;
    /// A client rolled back an expired lock.
    LockExpired = "an expired lock was rolled back", usual;
    /// A client found that a lock's owner had committed.
    OwnerCommitted = "a lock's owner had committed", usual;
    /// A client found that a lock's owner had been rolled back.
    OwnerRolledBack = "a lock's owner had been rolled back", usual;
    /// A client did not find a lock's owner.
    OwnerMissing = "a lock's primary is missing", usual;
    /// A client committed a lock of another transaction.
    LockCommittedByOther = "a lock was committed by another", usual;
    /// A client rolled back a lock of another transaction.
    LockRolledBackByOther = "a lock was rolled back by another", usual;
    /// A transaction sent a heartbeat.
    Heartbeat = "heartbeat", usual;
    /// A request reached a PD member that is not the leader.
    PdNotLeader = "PD is not leader", usual;
    /// PD knew no region for a key.
    PdUnknownRegion = "PD knows no region", rare;
    /// A commit failed.
    CommitFailed = "a commit failed", usual;
    /// The outcome of a commit is unknown.
    CommitUndetermined = "a commit is undetermined", usual;
    /// The application dropped a call.
    FutureDropped = "a call was dropped", usual;
    /// The application dropped a commit.
    CommitDropped = "a commit was dropped", usual;
    /// A client crashed.
    ClientCrashed = "a client crashed", usual;
    /// A client was closed while calls were running.
    ClientClosed = "a client was closed under calls", usual;
    /// Two transactions did not see each other's writes, which snapshot isolation allows.
    WriteSkew = "write skew", rare;
    /// An overloaded store rejected a request.
    StoreBusy = "a store was busy", usual;
    /// A store rejected a write because its disk was full.
    DiskFull = "a disk was full", usual;
    /// A store crashed during a write.
    StoreCrashedInWrite = "a store crashed during a write", usual;
    /// A region got or lost a follower.
    PeerAddedOrRemoved = "a peer was added or removed", usual;
    /// Timestamps jumped ahead.
    TsoJumped = "timestamps jumped", usual;
    /// A stream broke with a frame of requests on it.
    FrameLost = "a frame was lost", usual;
    /// A slow leader transfer started.
    LeaderTransferStarted = "a slow leader transfer started", usual;
    /// A request reached a region in unsafe recovery.
    RecoveryInProgress = "recovery in progress", usual;
    /// A request that needs a majority reached an isolated store.
    NoMajority = "a store without a majority was asked", usual;
    /// A store returned older regions than the client had.
    OlderRegions = "older regions were named", usual;
    /// A region changed during a write.
    EpochChangedInWrite = "a region changed during a write", usual;
    /// A region was split into more than two.
    MultiSplit = "a region split into many", usual;
    /// A peer became a learner, a witness or a voter.
    PeerRoleChanged = "a peer changed its role", usual;
    /// A request reached a witness or a peer without data.
    IsWitness = "a witness was asked", rare;
    /// A leader stepped down during a request.
    LeaderSteppedDown = "a leader stepped down during a request", usual;
    /// A store returned `stale_command`, which says nothing about the outcome.
    StaleCommand = "stale command", usual;
    /// A region entered flashback.
    FlashbackStarted = "a flashback started", usual;
    /// A request reached a region in flashback.
    FlashbackInProgress = "flashback in progress", usual;
    /// A region moved to other stores.
    RegionMoved = "a region moved", usual;
    /// A store changed its address.
    StoreAddressChanged = "a store changed its address", usual;
    /// A store took over the address of another store.
    AddressReused = "an address was used again", usual;
    /// A request reached the wrong store.
    StoreNotMatch = "store not match", usual;
    /// A store was added.
    StoreJoined = "a store joined", usual;
    /// A store was removed.
    StoreRemoved = "a store was removed", usual;
    /// A store began to shut down.
    StoreClosing = "a store closed", usual;
    /// A server closed a stream.
    StreamClosed = "a stream was closed", usual;
    /// Replies were lost on a link while requests arrived.
    HalfOpen = "a link was half-open", usual;
    /// A client was paused.
    ClientPaused = "a client was paused", usual;
    /// PD rejected a request because of its rate limit.
    PdRateLimited = "PD limited the rate", usual;
    /// PD's leader had not loaded the cluster.
    PdNotBootstrapped = "PD was not bootstrapped", usual;
    /// PD knew a region but not its leader.
    PdUnknownLeader = "PD knows no leader", usual;
    /// A PD member was added or changed its address.
    PdMembersChanged = "members of PD changed", usual;
    /// PD learned of one part of a split before the others.
    PdPartialSplit = "PD learned of a split in parts", rare;
    /// A competing transaction started.
    CompetingTxnStarted = "a competing transaction started", usual;
    /// A competing transaction committed.
    CompetingTxnCommitted = "a competing transaction committed", usual;
    /// A competing client crashed during a transaction.
    CompetingClientCrashed = "a competing client crashed", usual;
    /// A client checked the secondary locks of an async commit.
    SecondariesAsked = "secondaries were asked", usual;
    /// The `max_ts` of a new leader was synchronized late.
    MaxTsSyncedLate = "max_ts was synchronized late", usual;
    /// A write was acknowledged before it was applied.
    AppliedAfterResponse = "a write was applied after its response", usual;
    /// GC removed old versions.
    GcRan = "GC ran", usual;
    /// A client got timestamps from the microservice.
    TsoServiceAsked = "the TSO service granted timestamps", usual;
    /// A store was restarted with a newer version.
    StoreUpgraded = "a store was upgraded", rare;
    /// A PD member was restarted with a newer version.
    PdUpgraded = "a PD member was upgraded", rare;
    /// A client refused a feature that a store lacked.
    FeatureRefused = "a feature was refused", rare;
    /// A client refused a barrier below the safe point.
    LateBarrierRefused = "a late barrier was refused", rare;
    /// The GC worker of a TiDB finished a round.
    TidbCollected = "TiDB collected garbage", rare;
    /// A member of PD forwarded a request for timestamps to the leader.
    TsoForwarded = "timestamps were forwarded", rare;
    /// PD granted a timestamp that was not above an earlier one.
    TsoRegressed = "a timestamp went backwards", usual;
    /// PD refused a stream of timestamps because of its rate limit.
    TsoRateLimited = "PD refused a stream of timestamps", usual;
    /// PD's HTTP API returned the status 429.
    PdHttpRateLimited = "PD limited the rate over HTTP", rare;
    /// A request to PD failed because etcd did.
    EtcdFailed = "etcd failed", usual;
    /// The keyspace of the clients was disabled.
    KeyspaceDisabled = "a keyspace was disabled", rare;
    /// A client that had lived through faults did all that a new one did.
    ClientHealed = "a client healed", usual;
    /// A change feed delivered changes while faults happened.
    FeedDelivered = "a feed delivered under faults", rare;
    /// GC passed a change feed.
    FeedTooOld = "a feed was too old", rare;
    /// A commit exceeded the memory bound of a change feed.
    FeedChangesTooLarge = "a commit was too large for a feed", rare;
    /// A change feed ended instead of splitting a region.
    FeedSplitRefused = "a feed refused to split a region", rare;
    /// The requests of a commit got no result.
    CommitWithoutResult = "a commit got no result", rare;
}

impl fmt::Display for CoveragePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The coverage points that were reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coverage(u128);

const _: () = assert!(CoveragePoint::ALL.len() <= 128);

impl Coverage {
    /// Notes that a point was reached.
    pub fn hit(&mut self, point: CoveragePoint) {
        self.0 |= 1 << point as u128;
    }

    /// Whether a point was reached.
    pub fn has(self, point: CoveragePoint) -> bool {
        self.0 & 1 << point as u128 != 0
    }

    /// The points that either of two runs reached.
    #[must_use]
    pub fn union(self, other: Coverage) -> Coverage {
        Coverage(self.0 | other.0)
    }

    /// The points that were not reached although a large set of runs should reach them.
    pub fn unhit(self) -> impl Iterator<Item = CoveragePoint> {
        CoveragePoint::ALL
            .iter()
            .copied()
            .filter(move |&point| !point.is_rare() && !self.has(point))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unhit_points_are_listed() {
        let mut coverage = Coverage::default();
        assert!(coverage.unhit().all(|point| !point.is_rare()));
        coverage.hit(CoveragePoint::Split);
        assert!(coverage.has(CoveragePoint::Split) && !coverage.has(CoveragePoint::Merged));
        assert!(coverage.unhit().all(|point| point != CoveragePoint::Split));
        let mut other = Coverage::default();
        CoveragePoint::ALL
            .iter()
            .for_each(|&point| other.hit(point));
        assert_eq!(coverage.union(other).unhit().count(), 0);
    }
}
