//! The request that locks keys.

use bytes::Bytes;
use tikv_proto::kvrpcpb::{self, PessimisticLockWakeUpMode};

use super::plan::LockOptions;
use crate::base::Timestamp;

/// The fields of a lock request besides the keys.
#[derive(Clone, Debug)]
pub(super) struct LockParams {
    pub(super) start_ts: Timestamp,
    pub(super) primary: Bytes,
    pub(super) for_update_ts: Timestamp,
    /// Counted from the start timestamp, so it grows with each request.
    pub(super) lock_ttl_ms: u64,
    pub(super) wait_timeout: i64,
    /// Whether the transaction has no lock yet, and requests no other: then it can't be part of a
    /// deadlock.
    pub(super) is_first_lock: bool,
    /// Whether the request also locks a key that was written after `for_update_ts`
    /// (`WakeUpModeForceLock`). Without it, a request that has waited for a lock fails with a write
    /// conflict, and the next one may be too late again. For a single key, and not for shared
    /// locks: after a wait, TiKV would lock the key exclusively.
    pub(super) is_forced: bool,
}

/// The request for `keys`. It always checks whether they exist, which costs TiKV nothing and serves
/// a later insert.
pub(super) fn request(
    keys: impl Iterator<Item = Bytes>,
    params: LockParams,
    options: &LockOptions,
) -> kvrpcpb::PessimisticLockRequest {
    let assertion = match options.must_not_exist {
        true => kvrpcpb::Assertion::NotExist,
        false => kvrpcpb::Assertion::None,
    };
    let op = match options.shared {
        true => kvrpcpb::Op::SharedPessimisticLock,
        false => kvrpcpb::Op::PessimisticLock,
    };
    let mutation = |key| kvrpcpb::Mutation {
        op: op.into(),
        key,
        assertion: assertion.into(),
        ..Default::default()
    };
    kvrpcpb::PessimisticLockRequest {
        mutations: keys.map(mutation).collect(),
        primary_lock: params.primary,
        start_version: params.start_ts.as_u64(),
        lock_ttl: params.lock_ttl_ms,
        for_update_ts: params.for_update_ts.as_u64(),
        is_first_lock: params.is_first_lock,
        wait_timeout: params.wait_timeout,
        return_values: options.return_values,
        check_existence: !options.return_values,
        lock_only_if_exists: options.only_if_exists,
        wake_up_mode: match params.is_forced {
            true => PessimisticLockWakeUpMode::WakeUpModeForceLock.into(),
            false => PessimisticLockWakeUpMode::WakeUpModeNormal.into(),
        },
        min_commit_ts: params.for_update_ts.next().as_u64(),
        ..Default::default()
    }
}
