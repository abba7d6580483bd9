//! The protobuf messages that errors and lock scans contain, with the field names and types of
//! `tikv-client`. The native messages have `Bytes` and boxes instead.

#![allow(missing_docs, reason = "the fields are those of kvproto")]

use tikv::request::proto::{kvrpcpb, metapb};

pub use tikv::request::proto::errorpb::Error as ProtoRegionError;

/// TiKV's error for one key (`kvrpcpb.KeyError`). `retryable` or `abort` has the native error's
/// text.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProtoKeyError {
    pub locked: Option<ProtoLockInfo>,
    pub retryable: String,
    pub abort: String,
    pub conflict: Option<WriteConflict>,
    pub already_exist: Option<AlreadyExist>,
    pub deadlock: Option<Deadlock>,
    pub commit_ts_expired: Option<kvrpcpb::CommitTsExpired>,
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
