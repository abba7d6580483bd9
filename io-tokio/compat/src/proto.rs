//! The protobuf messages that errors and lock scans contain, with the field names and types of
//! `tikv-client`. The native messages have `Bytes` and boxes instead.

#![allow(missing_docs, reason = "the fields are those of kvproto")]

use tikv::request::proto::{errorpb, kvrpcpb, metapb};

macro_rules! region_errors {
    ($($field:ident: $Detail:ty),*) => {
        /// TiKV's error for a region (`errorpb.Error`). The field that is set has no details.
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct ProtoRegionError {
            pub message: String,
            $(pub $field: Option<$Detail>,)*
        }

        impl ProtoRegionError {
            /// Sets the field of a native error name. A test of each field pins the names.
            pub(crate) fn named(name: &str, message: String) -> Self {
                let name = match name.trim_start_matches("peer_") {
                    // TiKV reports it as a reason for being busy.
                    "deadline_exceeded" => "server_is_busy",
                    name => name,
                };
                Self { message, $($field: (name == stringify!($field)).then(Default::default)),* }
            }

            /// The fields that are set, as `Debug` prints them, each followed by a comma.
            pub(crate) fn describe_fields(&self) -> String {
                let mut text = String::new();
                $(if self.$field.is_some() {
                    text += &format!("{}: {:?}, ", stringify!($field), self.$field);
                })*
                text
            }
        }
    };
}

region_errors! {
    not_leader: errorpb::NotLeader, region_not_found: errorpb::RegionNotFound,
    key_not_in_region: KeyNotInRegion, epoch_not_match: errorpb::EpochNotMatch,
    server_is_busy: errorpb::ServerIsBusy, stale_command: errorpb::StaleCommand,
    store_not_match: errorpb::StoreNotMatch, raft_entry_too_large: errorpb::RaftEntryTooLarge,
    max_timestamp_not_synced: errorpb::MaxTimestampNotSynced, disk_full: errorpb::DiskFull,
    read_index_not_ready: errorpb::ReadIndexNotReady, data_is_not_ready: errorpb::DataIsNotReady,
    proposal_in_merging_mode: errorpb::ProposalInMergingMode, is_witness: errorpb::IsWitness,
    region_not_initialized: errorpb::RegionNotInitialized,
    recovery_in_progress: errorpb::RecoveryInProgress, mismatch_peer_id: errorpb::MismatchPeerId,
    flashback_in_progress: errorpb::FlashbackInProgress,
    flashback_not_prepared: errorpb::FlashbackNotPrepared,
    bucket_version_not_match: errorpb::BucketVersionNotMatch
}

/// A key outside of the range of a region.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KeyNotInRegion {
    pub key: Vec<u8>,
    pub region_id: u64,
    pub start_key: Vec<u8>,
    pub end_key: Vec<u8>,
}

/// TiKV's error for one key (`kvrpcpb.KeyError`). `retryable` or `abort` has the native error's
/// text, unless `already_exist` is set.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProtoKeyError {
    pub locked: Option<ProtoLockInfo>,
    pub retryable: String,
    pub abort: String,
    pub conflict: Option<WriteConflict>,
    pub already_exist: Option<AlreadyExist>,
    pub deadlock: Option<Deadlock>,
    pub commit_ts_expired: Option<CommitTsExpired>,
    pub txn_not_found: Option<TxnNotFound>,
    pub commit_ts_too_large: Option<kvrpcpb::CommitTsTooLarge>,
    pub assertion_failed: Option<kvrpcpb::AssertionFailed>,
    pub primary_mismatch: Option<kvrpcpb::PrimaryMismatch>,
}

/// A write of another transaction that the failed one has not seen.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WriteConflict {
    pub start_ts: u64,
    pub conflict_ts: u64,
    pub key: Vec<u8>,
    pub primary: Vec<u8>,
    pub conflict_commit_ts: u64,
    pub reason: i32,
}

/// An inserted key that has a value.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AlreadyExist {
    pub key: Vec<u8>,
}

/// The lock whose wait would close a cycle.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Deadlock {
    pub lock_ts: u64,
    pub lock_key: Vec<u8>,
}

/// A commit timestamp that is too low for a lock.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CommitTsExpired {
    pub start_ts: u64,
    pub attempted_commit_ts: u64,
    pub key: Vec<u8>,
    pub min_commit_ts: u64,
}

/// A transaction of which TiKV has no lock.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TxnNotFound {
    pub start_ts: u64,
    pub primary_key: Vec<u8>,
}

/// The lock of a transaction on one key (`kvrpcpb.LockInfo`). `secondaries` and
/// `duration_to_last_update_ms` are never filled.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProtoLockInfo {
    pub primary_lock: Vec<u8>,
    pub lock_version: u64,
    pub key: Vec<u8>,
    pub lock_ttl: u64,
    pub txn_size: u64,
    pub lock_type: i32,
    pub lock_for_update_ts: u64,
    pub use_async_commit: bool,
    pub min_commit_ts: u64,
    pub secondaries: Vec<Vec<u8>>,
    pub duration_to_last_update_ms: u64,
    pub is_txn_file: bool,
}

impl From<&tikv::Lock> for ProtoLockInfo {
    fn from(lock: &tikv::Lock) -> Self {
        ProtoLockInfo {
            primary_lock: lock.primary().to_vec(),
            lock_version: lock.held_by().as_u64(),
            key: lock.key().to_vec(),
            lock_ttl: lock.ttl().as_millis() as u64,
            txn_size: lock.txn_size(),
            lock_type: lock.lock_type().into(),
            lock_for_update_ts: lock.for_update_ts().map_or(0, u64::from),
            use_async_commit: lock.is_async_commit(),
            min_commit_ts: lock.min_commit_ts().as_u64(),
            is_txn_file: lock.is_txn_file(),
            ..Default::default()
        }
    }
}

impl From<&tikv::error::Locked> for ProtoLockInfo {
    fn from(lock: &tikv::error::Locked) -> Self {
        ProtoLockInfo {
            primary_lock: lock.primary.to_vec(),
            lock_version: lock.held_by.into(),
            key: lock.key.to_vec(),
            lock_ttl: lock.ttl.as_millis() as u64,
            txn_size: lock.txn_size,
            lock_type: lock.lock_type.into(),
            lock_for_update_ts: lock.for_update_ts.map_or(0, u64::from),
            use_async_commit: lock.is_async_commit,
            min_commit_ts: lock.min_commit_ts.into(),
            is_txn_file: lock.is_txn_file,
            ..Default::default()
        }
    }
}

impl From<&ProtoLockInfo> for tikv::Lock {
    fn from(lock: &ProtoLockInfo) -> Self {
        Self::from(kvrpcpb::LockInfo {
            primary_lock: lock.primary_lock.clone().into(),
            lock_version: lock.lock_version,
            key: lock.key.clone().into(),
            lock_ttl: lock.lock_ttl,
            txn_size: lock.txn_size,
            lock_type: lock.lock_type,
            lock_for_update_ts: lock.lock_for_update_ts,
            use_async_commit: lock.use_async_commit,
            min_commit_ts: lock.min_commit_ts,
            is_txn_file: lock.is_txn_file,
            ..Default::default()
        })
    }
}

/// A region (`metapb.Region`). Its keys are those of the client, without prefix or encoding.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Region {
    pub id: u64,
    pub start_key: Vec<u8>,
    pub end_key: Vec<u8>,
    pub region_epoch: Option<metapb::RegionEpoch>,
}

impl From<&tikv::regions::Region> for Region {
    fn from(region: &tikv::regions::Region) -> Self {
        Region {
            id: region.id,
            start_key: region.range.start().to_vec(),
            end_key: region.range.wire_end().to_vec(),
            region_epoch: Some(metapb::RegionEpoch {
                conf_ver: region.epoch.conf_version,
                version: region.epoch.version,
            }),
        }
    }
}

/// The id and the epoch of a region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RegionVerId {
    pub id: u64,
    pub conf_ver: u64,
    pub ver: u64,
}
