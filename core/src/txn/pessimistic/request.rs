//! The request that locks keys.

use tikv_proto::kvrpcpb::{self, PessimisticLockWakeUpMode};

use super::call::LockCall;
use crate::base::{Instant, Timestamp};
use crate::txn::lock::ttl::millis;

/// The request for the keys at these indexes. It always checks whether they exist, which costs TiKV
/// nothing and serves a later insert.
pub(super) fn request(
    call: &LockCall,
    items: &[usize],
    for_update_ts: Timestamp,
    now: Instant,
) -> kvrpcpb::PessimisticLockRequest {
    let options = &call.options;
    // Counted from the start timestamp, so it grows with each request.
    let ttl = call.locks.age(now) + call.call_options.config.txn.lock_ttl;
    let op = match options.shared {
        true => kvrpcpb::Op::SharedPessimisticLock,
        false => kvrpcpb::Op::PessimisticLock,
    };
    let buffer = call.locks.buffer.lock();
    let mutation = |item: &usize| {
        let key = call.keys[*item].as_bytes().clone();
        let assertion = match buffer.presumes_not_exists(&key) || options.must_not_exist {
            true => kvrpcpb::Assertion::NotExist,
            false => kvrpcpb::Assertion::None,
        };
        kvrpcpb::Mutation {
            op: op.into(),
            key,
            assertion: assertion.into(),
            ..Default::default()
        }
    };
    kvrpcpb::PessimisticLockRequest {
        mutations: items.iter().map(mutation).collect(),
        primary_lock: call.primary.as_bytes().clone(),
        start_version: call.locks.start_ts.as_u64(),
        lock_ttl: millis(ttl),
        for_update_ts: for_update_ts.as_u64(),
        is_first_lock: call.is_only_lock,
        wait_timeout: call.wait.on_the_wire(now),
        return_values: options.return_values,
        check_existence: !options.return_values,
        lock_only_if_exists: options.only_if_exists,
        wake_up_mode: match call.is_forced() {
            true => PessimisticLockWakeUpMode::WakeUpModeForceLock.into(),
            false => PessimisticLockWakeUpMode::WakeUpModeNormal.into(),
        },
        min_commit_ts: for_update_ts.next().as_u64(),
        ..Default::default()
    }
}
