//! The reasons for waits. Every sleep, retry and deadline has one, for logs, traces and errors.

use std::fmt;

/// Defines [`BackoffKind`]. A row is `Variant = "name",` with the kind's name in logs and labels.
macro_rules! backoff_kinds {
    ($( $(#[$doc:meta])* $kind:ident = $name:literal, )*) => {
        /// The kind of failure that a backoff follows. Each has its own base, cap and jitter.
        /// (client-go: `retry.Config`)
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        #[doc(alias("BackoffConfig", "Config"))]
        pub enum BackoffKind {
            $( $(#[$doc])* $kind, )*
        }

        impl BackoffKind {
            /// The number of kinds.
            pub const COUNT: usize = [$($name),*].len();
            /// Every kind, in the order that breaks ties.
            pub const ALL: [BackoffKind; Self::COUNT] = [$(BackoffKind::$kind),*];

            /// The name in logs and labels, which is client-go's.
            pub const fn name(self) -> &'static str {
                match self {
                    $( BackoffKind::$kind => $name, )*
                }
            }
        }
    };
}

// The base, cap and jitter of each kind are in the module `backoff`.
backoff_kinds! {
    /// A request to TiKV had a transport error.
    TikvRpc = "tikvRPC",
    /// A request to TiFlash had a transport error.
    TiflashRpc = "tiflashRPC",
    /// The locks of an async commit could not be resolved yet. client-go also uses this kind for
    /// writes, which back off as [`TxnLockFast`](Self::TxnLockFast) here.
    TxnLock = "txnLock",
    /// A read, a prewrite or a flush found the lock of a live transaction. The first delay is
    /// [`lock_backoff`](crate::config::TxnConfig::lock_backoff).
    TxnLockFast = "txnLockFast",
    /// A pessimistic transaction found a key locked or written by others repeatedly.
    LockTaken = "lockTaken",
    /// A request to PD failed.
    PdRpc = "pdRPC",
    /// The cached region is outdated: it has moved, split or merged.
    RegionMiss = "regionMiss",
    /// The region has no leader yet, is merging, or can't read yet.
    RegionScheduling = "regionScheduling",
    /// TiKV is overloaded. The only kind whose sleep is not charged to the budget.
    TikvServerBusy = "tikvServerBusy",
    /// TiFlash is overloaded.
    TiflashServerBusy = "tiflashServerBusy",
    /// The store's disk is full.
    TikvDiskFull = "tikvDiskFull",
    /// The region is being recovered.
    RegionRecoveryInProgress = "regionRecoveryInProgress",
    /// The command arrived after its leader's term. This client reports that as
    /// [`RegionMiss`](Self::RegionMiss).
    StaleCommand = "staleCommand",
    /// A new leader has not fetched its timestamp yet.
    MaxTsNotSynced = "maxTsNotSynced",
    /// The oracle lags behind the timestamp to commit after.
    CommitTsLag = "commitTSLag",
    /// The peer has no data yet.
    RegionNotInitialized = "regionNotInitialized",
    /// The peer is a witness and has no data.
    IsWitness = "isWitness",
}

impl fmt::Display for BackoffKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The reason for a sleep or a deadline. Also named [`WaitReason`](crate::driver::WaitReason).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[doc(alias = "WaitReason")]
pub enum Why {
    /// A backoff before a retry.
    Backoff(BackoffKind),
    /// The interval between heartbeats, which extend the TTL of a primary lock.
    Heartbeat,
    /// Waiting for a flush of a pipelined transaction.
    Flush,
    /// The write throttle of a pipelined transaction.
    WriteThrottle,
    /// The delay before the broadcast to stores that all locks of a transaction are gone.
    Broadcast,
    /// Waiting for a refresh of PD's members.
    MemberRefresh,
    /// Waiting for a health check of a store that has failed.
    StoreProbe,
    /// The interval between reloads of the store list, of the keyspace, or of a cached timestamp.
    StoreList,
    /// Waiting for a range task to end.
    RangeTask,
    /// Waiting for a response.
    Response,
    /// Waiting for request units of the call's resource group.
    RequestUnits,
    /// Waiting for PD's list of resource groups, or for the next report of their consumption to PD.
    ResourceGroups,
    /// The caller's own deadline.
    CallerDeadline,
    /// Waiting in the local queue of a key, or for a local latch.
    #[doc(alias("KeyQueue", "Latch"))]
    Turn,
    /// The grace period for background tasks while the client closes.
    CloseGrace,
    /// Waiting for the first response from PD.
    Connect,
    /// Waiting for the readiness probes of the stores.
    Readiness,
    /// A sleep of the application.
    Application,
    /// Waiting for an earlier lock call of the transaction, which continues after its future is
    /// dropped.
    EarlierLockCall,
    /// The interval between reloads of regions from PD.
    RegionRefresh,
    /// Waiting while other reads use `requests.max_queued_bytes`.
    QueuedReads,
    /// A backoff or a timer of a change feed.
    ChangeFeed,
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Why::Backoff(
                BackoffKind::TxnLock | BackoffKind::TxnLockFast | BackoffKind::LockTaken,
            ) => "another transaction's lock",
            Why::Backoff(BackoffKind::PdRpc) => "PD",
            Why::Backoff(BackoffKind::TikvRpc) => "a store to respond",
            Why::Backoff(BackoffKind::RegionMiss | BackoffKind::RegionScheduling) => {
                "a region to become available"
            }
            Why::Backoff(BackoffKind::TikvDiskFull) => "disk space on a store",
            Why::Backoff(BackoffKind::TikvServerBusy) => "a busy store",
            Why::Backoff(kind) => return write!(f, "a retry after {kind}"),
            Why::Heartbeat => "heartbeat",
            Why::Flush => "earlier writes to be flushed",
            Why::WriteThrottle => "write throttle",
            Why::Broadcast => "broadcast",
            Why::MemberRefresh => "PD's leader",
            Why::StoreProbe => "store probe",
            Why::RegionRefresh => "region refresh",
            Why::QueuedReads => "other reads (Config::requests.max_queued_bytes)",
            Why::ChangeFeed => "change feed",
            Why::StoreList => "store list",
            Why::RangeTask => "the tasks over a range",
            Why::Response => "a response",
            Why::RequestUnits => "request units",
            Why::ResourceGroups => "PD to list the resource groups",
            Why::CallerDeadline => "the caller's deadline",
            Why::EarlierLockCall => "an earlier lock call of the same transaction",
            Why::Turn => "other transactions on the same key",
            Why::CloseGrace => "close",
            Why::Connect => "PD",
            Why::Readiness => "every store to answer",
            Why::Application => "the application's own code",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_of_each_backoff_kind_is_its_discriminant() {
        for (index, kind) in BackoffKind::ALL.into_iter().enumerate() {
            assert_eq!(kind as usize, index, "{kind}");
        }
    }
}
