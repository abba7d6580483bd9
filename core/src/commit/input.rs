//! The state that a transaction hands over to its commit.

use std::sync::Arc;

use tikv_proto::kvrpcpb;
use tikv_proto::kvrpcpb::prewrite_request::PessimisticAction;

use super::commit_after::CommitAfter;
use super::control::CommitControl;
use super::flushed::FlushedLocks;
use super::hooks::CommitCheck;
use super::mode::AllowedModes;
use super::mutation::Mutations;
use super::prewrite::OPTIMISTIC;
use super::safe_point_check::SafePointCheck;
use super::shared::SharedCommit;
use crate::base::{CommitToken, Instant, Key, Mutex, Timestamp};
use crate::call::CallOptions;
use crate::cluster::Cluster;
use crate::plant;
use crate::task::QueuePermit;
use crate::txn::lock::heartbeat::Heartbeats;
use crate::txn::pessimistic::HandedOver;
use crate::txn::read_set::ReadSet;
use crate::txn::removals::Removals;
use crate::txn::resolver::LockResolver;
use crate::txn::safe_point::SafePoint;
use crate::txn::snapshot::SnapshotReader;
use crate::txn::unattended::copy_key;

/// The input of a commit.
pub(crate) struct CommitInput {
    pub(crate) purpose: Purpose,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) resolver: Arc<LockResolver>,
    pub(crate) safe_point: Arc<SafePoint>,
    pub(crate) removals: Arc<Removals>,
    pub(crate) start_ts: Timestamp,
    /// Whether the application has chosen `start_ts`.
    pub(crate) has_given_start_ts: bool,
    /// Whether the application has taken the commit token.
    pub(crate) has_token: bool,
    pub(crate) call_options: Arc<CallOptions>,
    /// The mutations to commit; only the primary if all were flushed.
    pub(crate) mutations: Mutations,
    /// The flushed locks of a pipelined transaction.
    pub(crate) flushed: Option<FlushedLocks>,
    /// The largest `for_update_ts` of the pessimistic locks, or [`OPTIMISTIC`].
    pub(crate) for_update_ts: Timestamp,
    /// The heartbeats of the pessimistic locks, until the commit sends its own.
    pub(crate) heartbeats: Mutex<Option<Heartbeats>>,
    /// Delays the removal of locks that late requests have taken.
    pub(crate) late_rollback_permit: Mutex<Option<QueuePermit>>,
    /// The transaction's reader, whose cache is freed if the caller stops waiting.
    pub(crate) reads: Arc<SnapshotReader>,
    /// The reads of a serializable transaction.
    pub(crate) read_set: Option<Box<ReadSet>>,
    /// The start of the transaction on the driver's clock.
    pub(crate) began: Instant,
    pub(crate) assertion_level: kvrpcpb::AssertionLevel,
    /// The modes that the options allow.
    pub(crate) modes: AllowedModes,
    /// Whether its commit timestamp need not be ordered with those of unrelated transactions.
    pub(crate) causal_consistency: bool,
    /// Whether a lock of another transaction is a conflict.
    pub(crate) locks_conflict: bool,
    /// Whether the pessimistic lock of a busy key is a conflict, even an older transaction's.
    pub(crate) yields_to_locks: bool,
    pub(crate) check: Option<CommitCheck>,
    pub(crate) commit_after: CommitAfter,
    /// The handle of the calls of a group commit.
    pub(crate) shared: Option<Arc<SharedCommit>>,
    /// Set for the commits of `tikv-client-compat`.
    pub(crate) control: Option<Arc<CommitControl>>,
}

/// The purpose of the prewrites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Commit,
    /// The prewrites only check that no pessimistic lock was lost, and are rolled back.
    CheckLocks,
}

impl CommitInput {
    /// Takes over the transaction's pessimistic locks, with their heartbeats.
    pub(crate) fn take_locks(&mut self, locks: HandedOver) {
        self.for_update_ts = locks.for_update_ts;
        self.mutations.set_locked_at(locks.locked_at);
        self.mutations
            .omit_repeated_checks(self.start_ts, locks.for_update_ts);
        if let Some(heartbeats) = &locks.heartbeats {
            heartbeats.keep_for_commit();
        }
        self.heartbeats = Mutex::new(locks.heartbeats);
        self.late_rollback_permit = Mutex::new(locks.late_rollback_permit);
    }

    pub(crate) fn is_pessimistic(&self) -> bool {
        self.for_update_ts != OPTIMISTIC
    }

    /// Whether TiKV prewrites one of the transaction's keys without looking for a rollback record.
    /// See `txn::resolver::late_prewrites`.
    pub(super) fn ignores_rollbacks(&self) -> bool {
        plant!(SettleTrustsUnlockedKeys => false);
        let is_unchecked =
            |item| self.mutations.check(item) == PessimisticAction::SkipPessimisticCheck;
        self.is_pessimistic() && (0..self.mutations.len()).any(is_unchecked)
    }

    /// Whether a rollback record on `key` stops a prewrite of that key that arrives later.
    pub(super) fn respects_rollback_on(&self, key: &Key) -> bool {
        !(self.is_pessimistic() && self.mutations.skips_check_of(key))
    }

    /// Whether prewrites that may commit the transaction need a new timestamp from PD first.
    pub(super) fn needs_timestamp(&self) -> bool {
        plant!(PrewriteWithoutTimestamp => false);
        !(self.causal_consistency
            && self.commit_after.commit_ts.is_zero()
            && self.cluster.oracle.has_reached(self.for_update_ts))
    }

    pub(super) fn safe_point_check(&self) -> SafePointCheck {
        SafePointCheck {
            cluster: self.cluster.clone(),
            safe_point: self.safe_point.clone(),
            start_ts: self.start_ts,
        }
    }
}

/// The token of a commit. It has a copy of the key, and so keeps no write buffer in memory.
pub(crate) fn token_of(cluster: &Cluster, start_ts: Timestamp, primary: &Key) -> CommitToken {
    CommitToken {
        cluster_id: cluster.pd.cluster_id(),
        keyspace_id: cluster.regions.codec().keyspace(),
        start_ts,
        max_commit_ts: Timestamp::ZERO,
        primary: copy_key(primary),
    }
}
