//! Classifies region errors and transport errors, and decides what to do about each, as a value.
//!
//! [`RegionError::classify`] decodes an error and [`judge`] decides. `replica/selector.rs` and
//! `dispatch::to_region` apply the verdict. No I/O, no clock, no loop; the table in
//! `tests/region_error.rs` is the specification. A new error needs a variant, a branch in
//! `classify` and a row in that table; the compiler finds the other matches. It does not find the
//! default of `relocation_backoff`, nor the matches on an error's label. Those are in
//! `backoff/service.rs` and `base/error/refusal`, and in `server_words.rs` and `proto.rs` of the
//! compatibility layer. (client-go: `RegionRequestSender.onRegionError`, `onSendFail`)

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tikv_proto::{errorpb, metapb};

use self::RetryDecision::{Backoff, Close, Fail, Postpone, Probe, Relocate, Retry};
use super::{InvalidReason, RegionVerId};
use crate::base::error::refusal::summary;
use crate::base::error::server_text::{INCOMPATIBLE_PROTOCOL, ServerText};
use crate::base::error::{ENTRY_TOO_LARGE, INCOMPATIBLE_REQUEST};
use crate::base::{BackoffKind, Error, Key, KeyRange, RegionRefusal, TransportError, grpc_code};
use crate::health::Liveness;
use crate::plant;

/// The reason why a store did not serve a request that reached it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RegionError {
    /// A write may or may not have happened.
    UndeterminedResult {
        message: Arc<str>,
    },
    /// The store does not accept this client's version of the transaction protocol. The client
    /// declares none, which means version 0. A store rejects that with the field
    /// `incompatible_request`, and with a fixed reason in `server_is_busy`, which is read here.
    IncompatibleRequest,
    NotLeader {
        leader: Option<metapb::Peer>,
    },
    DiskFull {
        message: Arc<str>,
    },
    RecoveryInProgress,
    IsWitness,
    FlashbackInProgress {
        start_ts: u64,
    },
    FlashbackNotPrepared,
    RegionNotFound,
    KeyNotInRegion {
        message: Arc<str>,
    },
    /// If `current` is empty, the region must be located again.
    EpochNotMatch {
        current: Vec<metapb::Region>,
    },
    BucketVersionNotMatch {
        version: u64,
        keys: Vec<Bytes>,
    },
    ServerIsBusy {
        /// The estimated queueing time, if the store reports one.
        estimated_wait: Option<Duration>,
        /// Whether the store gave up because the request's deadline had passed.
        is_deadline: bool,
        reason: Arc<str>,
    },
    StaleCommand,
    StoreNotMatch {
        actual_store: u64,
    },
    RaftEntryTooLarge {
        message: Arc<str>,
    },
    MaxTimestampNotSynced,
    RegionNotInitialized,
    ReadIndexNotReady,
    ProposalInMergingMode,
    DataIsNotReady,
    /// The request's deadline passed before the store started it.
    DeadlineExceeded {
        message: Arc<str>,
    },
    /// The store has another peer of the region than the request names.
    MismatchPeerId {
        requested: u64,
        actual: u64,
    },
    InvalidMaxTsUpdate {
        message: Arc<str>,
    },
    /// An error of a newer TiKV that this client does not know.
    Unknown {
        message: Arc<str>,
    },
}

impl RegionError {
    /// Decodes an error. Four errors have no field of their own and are recognized by their text;
    /// no other code inspects the text.
    pub(crate) fn classify(error: errorpb::Error) -> Self {
        let message: Arc<str> = error.message.into();
        // A response carries one variant. If it has several, the first here wins.
        if let Some(undetermined) = error.undetermined_result {
            let message = undetermined.message.into();
            return RegionError::UndeterminedResult { message };
        }
        if let Some(not_leader) = error.not_leader {
            let leader = not_leader.leader.filter(|leader| leader.id != 0);
            return RegionError::NotLeader { leader };
        }
        if error.disk_full.is_some() {
            return RegionError::DiskFull { message };
        }
        if error.recovery_in_progress.is_some() {
            return RegionError::RecoveryInProgress;
        }
        if error.is_witness.is_some() {
            return RegionError::IsWitness;
        }
        if let Some(flashback) = error.flashback_in_progress {
            let start_ts = flashback.flashback_start_ts;
            return RegionError::FlashbackInProgress { start_ts };
        }
        if error.flashback_not_prepared.is_some() {
            return RegionError::FlashbackNotPrepared;
        }
        if error.region_not_found.is_some() {
            return RegionError::RegionNotFound;
        }
        if let Some(mismatch) = error.key_not_in_region {
            // TiKV's own message is replaced, since it has the keys as they are stored.
            let key = Key::from(mismatch.key);
            let region = mismatch.region_id;
            let range = KeyRange::from_wire(mismatch.start_key, mismatch.end_key);
            let message = format!("key {key} is not in {range:?}, the range of region {region}");
            return RegionError::KeyNotInRegion {
                message: message.into(),
            };
        }
        if let Some(epoch) = error.epoch_not_match {
            let current = epoch.current_regions;
            return RegionError::EpochNotMatch { current };
        }
        if let Some(buckets) = error.bucket_version_not_match {
            return RegionError::BucketVersionNotMatch {
                version: buckets.version,
                keys: buckets.keys,
            };
        }
        if let Some(busy) = error.server_is_busy {
            if ServerText::IncompatibleProtocol.is_in(&busy.reason) {
                return RegionError::IncompatibleRequest;
            }
            let wait_ms = busy.estimated_wait_ms;
            return RegionError::ServerIsBusy {
                estimated_wait: (wait_ms != 0).then(|| Duration::from_millis(wait_ms.into())),
                is_deadline: ServerText::BusyDeadline.is_in(&busy.reason),
                reason: busy.reason.into(),
            };
        }
        if error.stale_command.is_some() {
            return RegionError::StaleCommand;
        }
        if let Some(store) = error.store_not_match {
            let actual_store = store.actual_store_id;
            return RegionError::StoreNotMatch { actual_store };
        }
        if error.raft_entry_too_large.is_some() {
            return RegionError::RaftEntryTooLarge { message };
        }
        if error.max_timestamp_not_synced.is_some() {
            return RegionError::MaxTimestampNotSynced;
        }
        if error.region_not_initialized.is_some() {
            return RegionError::RegionNotInitialized;
        }
        if error.read_index_not_ready.is_some() {
            return RegionError::ReadIndexNotReady;
        }
        if error.proposal_in_merging_mode.is_some() {
            return RegionError::ProposalInMergingMode;
        }
        if error.data_is_not_ready.is_some() {
            return RegionError::DataIsNotReady;
        }
        if ServerText::CommandDeadline.is_in(&message) {
            return RegionError::DeadlineExceeded { message };
        }
        if let Some(peers) = error.mismatch_peer_id {
            return RegionError::MismatchPeerId {
                requested: peers.request_peer_id,
                actual: peers.store_peer_id,
            };
        }
        if ServerText::InvalidMaxTs.is_in(&message) {
            return RegionError::InvalidMaxTsUpdate { message };
        }
        RegionError::Unknown { message }
    }

    /// Whether a write that failed with this error may have been, or may still be, applied.
    ///
    /// A leader that steps down or is removed fails its proposals with such errors, but the next
    /// leader may have those proposals. A newer TiKV may have more such errors. (client-go: only
    /// `UndeterminedResult`)
    pub(crate) fn may_be_applied(&self) -> bool {
        plant!(StaleIsRefused => matches!(self, Self::UndeterminedResult { .. }));
        plant!(NotFoundIsRefused => matches!(
            self,
            Self::StaleCommand | Self::UndeterminedResult { .. } | Self::Unknown { .. }
        ));
        match self {
            RegionError::StaleCommand
            | RegionError::RegionNotFound
            | RegionError::UndeterminedResult { .. }
            | RegionError::Unknown { .. } => true,
            RegionError::IncompatibleRequest
            | RegionError::NotLeader { .. }
            | RegionError::DiskFull { .. }
            | RegionError::RecoveryInProgress
            | RegionError::IsWitness
            | RegionError::FlashbackInProgress { .. }
            | RegionError::FlashbackNotPrepared
            | RegionError::KeyNotInRegion { .. }
            | RegionError::EpochNotMatch { .. }
            | RegionError::BucketVersionNotMatch { .. }
            | RegionError::ServerIsBusy { .. }
            | RegionError::StoreNotMatch { .. }
            | RegionError::RaftEntryTooLarge { .. }
            | RegionError::MaxTimestampNotSynced
            | RegionError::RegionNotInitialized
            | RegionError::ReadIndexNotReady
            | RegionError::ProposalInMergingMode
            | RegionError::DataIsNotReady
            | RegionError::DeadlineExceeded { .. }
            | RegionError::MismatchPeerId { .. }
            | RegionError::InvalidMaxTsUpdate { .. } => false,
        }
    }

    /// The backoff before the caller locates the region again. `None` if the error named the
    /// current regions, and they are cached. (client-go: `MayBackoffForRegionError`)
    pub(crate) fn relocation_backoff(&self, has_new_regions: bool) -> Option<BackoffKind> {
        if has_new_regions {
            return None;
        }
        Some(match self {
            RegionError::IsWitness => BackoffKind::IsWitness,
            RegionError::RecoveryInProgress => BackoffKind::RegionRecoveryInProgress,
            _ => BackoffKind::RegionMiss,
        })
    }

    /// The name in labels and errors.
    pub(crate) const fn label(&self) -> &'static str {
        match self {
            RegionError::UndeterminedResult { .. } => "undetermined_result",
            RegionError::IncompatibleRequest => INCOMPATIBLE_REQUEST,
            RegionError::NotLeader { .. } => "not_leader",
            RegionError::DiskFull { .. } => "disk_full",
            RegionError::RecoveryInProgress => "recovery_in_progress",
            RegionError::IsWitness => "peer_is_witness",
            RegionError::FlashbackInProgress { .. } => "flashback_in_progress",
            RegionError::FlashbackNotPrepared => "flashback_not_prepared",
            RegionError::RegionNotFound => "region_not_found",
            RegionError::KeyNotInRegion { .. } => "key_not_in_region",
            RegionError::EpochNotMatch { .. } => "epoch_not_match",
            RegionError::BucketVersionNotMatch { .. } => "bucket_version_not_match",
            RegionError::ServerIsBusy {
                is_deadline: true, ..
            }
            | RegionError::DeadlineExceeded { .. } => "deadline_exceeded",
            RegionError::ServerIsBusy { .. } => "server_is_busy",
            RegionError::StaleCommand => "stale_command",
            RegionError::StoreNotMatch { .. } => "store_not_match",
            RegionError::RaftEntryTooLarge { .. } => ENTRY_TOO_LARGE,
            RegionError::MaxTimestampNotSynced => "max_timestamp_not_synced",
            RegionError::RegionNotInitialized => "region_not_initialized",
            RegionError::ReadIndexNotReady => "read_index_not_ready",
            RegionError::ProposalInMergingMode => "proposal_in_merging_mode",
            RegionError::DataIsNotReady => "data_is_not_ready",
            RegionError::MismatchPeerId { .. } => "mismatch_peer_id",
            RegionError::InvalidMaxTsUpdate { .. } => "invalid_max_ts_update",
            RegionError::Unknown { .. } => "unknown",
        }
    }

    /// The error as the cause of a backoff, or for the caller.
    pub(crate) fn to_error(&self, region: u64, store: u64) -> Error {
        let message: Arc<str> = match self {
            // These texts may contain keys as they are stored.
            RegionError::UndeterminedResult { message } | RegionError::Unknown { message } => {
                summary(message).into()
            }
            RegionError::DiskFull { message }
            | RegionError::KeyNotInRegion { message }
            | RegionError::DeadlineExceeded { message }
            | RegionError::InvalidMaxTsUpdate { message }
            | RegionError::RaftEntryTooLarge { message }
            | RegionError::ServerIsBusy {
                reason: message, ..
            } => message.clone(),
            RegionError::NotLeader { leader: Some(peer) } => {
                format!("the leader is peer {} on store {}", peer.id, peer.store_id).into()
            }
            RegionError::IncompatibleRequest => INCOMPATIBLE_PROTOCOL.into(),
            RegionError::NotLeader { leader: None } => "no leader is known".into(),
            RegionError::FlashbackInProgress { start_ts } => {
                format!("region {region} is in flashback progress, FlashbackStartTS is {start_ts}")
                    .into()
            }
            RegionError::FlashbackNotPrepared => {
                format!("region {region} is not prepared for the flashback").into()
            }
            RegionError::EpochNotMatch { current } if current.is_empty() => {
                "the region must be located again".into()
            }
            RegionError::StoreNotMatch { actual_store } => {
                format!("the address belongs to store {actual_store}").into()
            }
            RegionError::MismatchPeerId { requested, actual } => {
                format!("the request is for peer {requested}, but the store has peer {actual}")
                    .into()
            }
            RegionError::RecoveryInProgress
            | RegionError::IsWitness
            | RegionError::RegionNotFound
            | RegionError::EpochNotMatch { .. }
            | RegionError::BucketVersionNotMatch { .. }
            | RegionError::StaleCommand
            | RegionError::MaxTimestampNotSynced
            | RegionError::RegionNotInitialized
            | RegionError::ReadIndexNotReady
            | RegionError::ProposalInMergingMode
            | RegionError::DataIsNotReady => self.label().into(),
        };
        let refusal = RegionRefusal::new(region, store, self.label(), message);
        Error::Region(Box::new(refusal))
    }
}

/// The inputs of a verdict besides the error: how the request was sent, and to which replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// The region that the request was sent to.
    pub(crate) region: RegionVerId,
    /// Whether the replica that responded is the cached leader.
    pub(crate) on_leader: bool,
    /// Whether this request has tried the cached leader.
    pub(crate) leader_tried: bool,
    /// Whether this is a leader request, and the leader can be tried again.
    pub(crate) can_retry_leader: bool,
    /// Whether the request was sent as a replica read or a stale read.
    pub(crate) reads_replica: bool,
    /// Whether the request is a read with an attempt timeout, after which another replica is tried
    /// at once.
    pub(crate) has_attempt_timeout: bool,
    /// Whether busy replicas are avoided.
    pub(crate) has_busy_threshold: bool,
    /// Whether the request carries the coprocessor tasks of several regions.
    pub(crate) is_batched: bool,
    /// Whether this replica has already returned an error that is retried without backoff.
    pub(crate) has_had_fast_retry: bool,
    /// `None` unless the error is a `NotLeader` that names a leader.
    pub(crate) hint: Option<Hint>,
}

/// The status of the leader hint in a `NotLeader` error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hint {
    /// The named leader is not a known peer of this region.
    Foreign,
    /// The store of the named leader is unreachable.
    Unreachable,
    /// A usable hint, with the index of its peer.
    Good { index: usize },
    /// Too many hints have been followed, so they probably form a cycle.
    Circular { index: usize },
}

/// The decision about an error.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RegionVerdict {
    /// The next step of the request.
    pub(crate) then: RetryDecision,
    /// The state updates, in the order in which they are applied.
    pub(crate) effects: SmallVec<[Effect; 3]>,
}

/// The next step of a failed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// Try the next replica at once.
    Retry,
    /// Back off, then try the next replica.
    Backoff(BackoffKind),
    /// Try the next replica at once. The selector defers the backoff until this store is tried
    /// again.
    Postpone(BackoffKind),
    /// Probe the store, report the result to the selector, then back off.
    Probe,
    /// Return to the caller, who must locate the region again.
    Relocate,
    /// Return the error to the user.
    Fail,
    /// The client is closing.
    Close,
}

/// A state update that follows from an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Invalidates the region.
    Invalidate(InvalidReason),
    /// Makes this peer the region's leader, without redirecting the request.
    SwitchLeader(usize),
    /// Makes this peer the region's leader, and redirects the request to it.
    Follow(usize),
    /// Caches the current regions that the error names.
    InsertRegions,
    /// Caches the newer buckets in the error.
    ReplaceBuckets,
    /// Sets a flag on the replica.
    Flag(ReplicaFlag),
    /// Turns the request into a plain leader request.
    UseLeader,
    /// Lets the request use the invalidated region for one more attempt.
    OnceMore,
    /// Stops the request from avoiding busy replicas.
    DropBusyThreshold,
    /// Counts an error of the replica that is first retried without backoff.
    CountFastRetry,
    /// Records the store's estimated queueing time.
    EstimatedWait(Duration),
    /// Marks the store as slow.
    MarkSlow,
    /// Marks the store's address for a check with PD.
    NeedCheck,
    /// Reconnects to the store: its name may have been resolved to the address of another one.
    Reconnect,
}

/// A fact about a replica, kept for the rest of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ReplicaFlag {
    DeadlineExceeded = 1,
    DataNotReady = 2,
    NotLeader = 4,
    ServerBusy = 8,
}

fn verdict(then: RetryDecision, effects: &[Effect]) -> RegionVerdict {
    let effects = SmallVec::from_slice(effects);
    RegionVerdict { then, effects }
}

/// Decides what to do about a region error.
#[deny(clippy::wildcard_enum_match_arm)] // a new error from TiKV must be judged here
pub(crate) fn judge(error: &RegionError, route: &Route) -> RegionVerdict {
    use Effect::{DropBusyThreshold, Flag, Invalidate, OnceMore, UseLeader};
    use InvalidReason::Other;
    use RegionError as E;
    let relocate = |reason| verdict(Relocate, &[Invalidate(reason)]);
    match error {
        E::UndeterminedResult { .. } => verdict(Relocate, &[]),
        E::NotLeader { .. } => match route.hint {
            Some(hint) => follow_hint(hint),
            None => verdict(
                Backoff(BackoffKind::RegionScheduling),
                &[Flag(ReplicaFlag::NotLeader)],
            ),
        },
        E::DiskFull { .. } => verdict(Backoff(BackoffKind::TikvDiskFull), &[]),
        // PD lists a former witness as an ordinary peer while it waits for its data, so it would be
        // chosen again.
        E::IsWitness if route.reads_replica && !route.on_leader => verdict(
            Retry,
            &[Invalidate(Other), DropBusyThreshold, UseLeader, OnceMore],
        ),
        E::RecoveryInProgress | E::IsWitness => relocate(Other),
        E::FlashbackInProgress { .. } if route.reads_replica && !route.on_leader => {
            verdict(Retry, &[DropBusyThreshold, UseLeader])
        }
        E::FlashbackInProgress { .. } | E::FlashbackNotPrepared => verdict(Fail, &[]),
        E::RegionNotFound if !route.leader_tried => {
            verdict(Retry, &[Invalidate(Other), UseLeader, OnceMore])
        }
        E::RegionNotFound | E::KeyNotInRegion { .. } | E::MismatchPeerId { .. } => relocate(Other),
        E::EpochNotMatch { current } => epoch_not_match(current, route.region),
        E::BucketVersionNotMatch { .. } => verdict(Relocate, &[Effect::ReplaceBuckets]),
        E::ServerIsBusy {
            estimated_wait,
            is_deadline,
            ..
        } => busy(*estimated_wait, *is_deadline, route),
        E::StaleCommand => fast_retry(route, None),
        E::StoreNotMatch { .. } => verdict(
            Relocate,
            &[Effect::NeedCheck, Effect::Reconnect, Invalidate(Other)],
        ),
        E::IncompatibleRequest | E::RaftEntryTooLarge { .. } | E::InvalidMaxTsUpdate { .. } => {
            verdict(Fail, &[])
        }
        E::MaxTimestampNotSynced => verdict(Backoff(BackoffKind::MaxTsNotSynced), &[]),
        E::RegionNotInitialized => verdict(Backoff(BackoffKind::RegionNotInitialized), &[]),
        E::ReadIndexNotReady | E::ProposalInMergingMode => {
            verdict(Backoff(BackoffKind::RegionScheduling), &[])
        }
        E::DataIsNotReady => fast_retry(route, Some(ReplicaFlag::DataNotReady)),
        E::DeadlineExceeded { .. } if route.has_attempt_timeout => too_slow(),
        E::DeadlineExceeded { .. } | E::Unknown { .. } => fast_retry(route, None),
    }
}

/// Decides what to do about a transport error. [`RetryDecision::Probe`] is followed by
/// [`has_store_failed`].
pub(crate) fn transport_verdict(error: &TransportError, route: &Route) -> RegionVerdict {
    match error {
        TransportError::Closed { .. } => verdict(Close, &[]),
        TransportError::Refused(_) => verdict(Fail, &[]),
        TransportError::Deadline { .. }
        | TransportError::Status {
            code: grpc_code::DEADLINE_EXCEEDED,
            ..
        } if route.has_attempt_timeout => too_slow(),
        TransportError::Deadline { .. }
        | TransportError::Status { .. }
        | TransportError::Address { .. }
        | TransportError::Connect { .. }
        | TransportError::Broken { .. }
        | TransportError::Decode { .. } => verdict(Probe, &[]),
    }
}

/// Decides what to do after an unsent request has been withdrawn, because a better route is known.
/// A read that any replica can serve treats its replica as too slow, and so does not depend on that
/// replica any more.
pub(crate) fn rerouted_verdict(accepts_any_replica: bool) -> RegionVerdict {
    if accepts_any_replica {
        return too_slow();
    }
    verdict(Retry, &[])
}

/// Whether a store to which a request failed counts as failed, once it has been probed. With
/// `can_forward` the next attempt reaches an unreachable store through another one.
pub(crate) fn has_store_failed(liveness: Liveness, can_forward: bool) -> bool {
    match liveness {
        Liveness::Reachable => false,
        Liveness::Unreachable => !can_forward,
        Liveness::Unknown => true,
    }
}

fn follow_hint(hint: Hint) -> RegionVerdict {
    let flag = Effect::Flag(ReplicaFlag::NotLeader);
    match hint {
        Hint::Foreign => verdict(
            Retry,
            &[flag, Effect::Invalidate(InvalidReason::StoreNotFound)],
        ),
        Hint::Unreachable => verdict(Retry, &[flag]),
        Hint::Good { index } => verdict(Retry, &[flag, Effect::Follow(index)]),
        Hint::Circular { index } => verdict(
            Backoff(BackoffKind::RegionScheduling),
            &[flag, Effect::SwitchLeader(index)],
        ),
    }
}

fn epoch_not_match(current: &[metapb::Region], cached: RegionVerId) -> RegionVerdict {
    plant!(IgnoreEpochChange => verdict(Backoff(BackoffKind::RegionMiss), &[]));
    if is_not_newer(current, cached) {
        return verdict(Backoff(BackoffKind::RegionMiss), &[]);
    }
    let effect = match current {
        [] => Effect::Invalidate(InvalidReason::EpochNotMatch),
        _ => Effect::InsertRegions,
    };
    verdict(Relocate, &[effect])
}

/// Decides what to do about `ServerIsBusy`: wait for the leader, or try another replica first.
fn busy(estimated_wait: Option<Duration>, is_deadline: bool, route: &Route) -> RegionVerdict {
    if is_deadline && route.has_attempt_timeout {
        return too_slow();
    }

    let mut effects = SmallVec::new();
    let mut avoids_busy_replica = false;
    match estimated_wait {
        Some(wait) => {
            effects.push(Effect::EstimatedWait(wait));
            avoids_busy_replica = route.has_busy_threshold;
            if avoids_busy_replica && route.is_batched {
                return verdict(Relocate, &effects);
            }
        }
        None => effects.push(Effect::MarkSlow),
    }

    // A leader that is known to be busy is skipped, so the request does not wait for it.
    let waits_for_leader = route.can_retry_leader && !(avoids_busy_replica && route.on_leader);
    if avoids_busy_replica || !waits_for_leader {
        effects.push(Effect::Flag(ReplicaFlag::ServerBusy));
    }
    let kind = BackoffKind::TikvServerBusy;
    let then = if waits_for_leader {
        Backoff(kind)
    } else {
        Postpone(kind)
    };
    RegionVerdict { then, effects }
}

/// The attempt timeout has passed: try another replica.
fn too_slow() -> RegionVerdict {
    let flag = Effect::Flag(ReplicaFlag::DeadlineExceeded);
    verdict(Retry, &[flag])
}

/// Retries at once, but backs off if the same replica has returned such an error before.
fn fast_retry(route: &Route, flag: Option<ReplicaFlag>) -> RegionVerdict {
    let mut effects = SmallVec::from_slice(&[Effect::CountFastRetry]);
    effects.extend(flag.map(Effect::Flag));
    let then = if route.has_had_fast_retry {
        Backoff(BackoffKind::RegionMiss)
    } else {
        Retry
    };
    RegionVerdict { then, effects }
}

/// Whether the store's epoch is no newer than the cached one, which may come from PD. The store
/// will catch up.
fn is_not_newer(current: &[metapb::Region], cached: RegionVerId) -> bool {
    plant!(AcceptOlderRegions => false);
    current
        .iter()
        .map(RegionVerId::of)
        .any(|region| region == cached || (region.id == cached.id && region.is_behind(cached)))
}
