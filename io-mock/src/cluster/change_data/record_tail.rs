//! The last byte of locks and write records, as TiKV stores them.
//!
//! The change data service takes every key that begins with `r` for a raw key of API v2, and reads
//! the last byte of its record as the flags of a raw value. With valid flags the row is lost; with
//! others all registrations of the region end.

use bytes::Bytes;

use crate::cluster::mvcc::engine::Modify;
use crate::cluster::mvcc::lock::{KeyLock, Lock};
use crate::cluster::mvcc::write_record::{LastChange, WriteRecord};

/// The first byte of raw keys with API v2.
pub(super) const RAW_PREFIX: &[u8] = b"r";
/// The flags of a raw value: it has an expiry time, and it is a tombstone.
const FLAGS: u8 = 0b11;

/// Whether a change is taken for a raw put, and has invalid flags.
pub(super) fn fails_as_raw_value(change: &Modify) -> bool {
    let (key, tail) = match change {
        Modify::PutLock(key, KeyLock::Exclusive(lock)) | Modify::PutPessimisticLock(key, lock) => {
            (key, Some(of_lock(lock)))
        }
        Modify::PutLock(key, KeyLock::Shared(shared)) => {
            (key, shared.members.values().next_back().map(of_lock))
        }
        Modify::PutWrite(key, _, record) => (key, Some(of_record(record))),
        Modify::PutValue(key, _, value) => (key, value.last().copied()),
        Modify::DeleteLock(_) | Modify::DeleteWrite(..) | Modify::DeleteValue(..) => return false,
    };
    key.encoded().starts_with(RAW_PREFIX) && tail.is_none_or(|tail| tail & !FLAGS != 0)
}

/// The optional fields are listed from the last to the first.
fn of_lock(lock: &Lock) -> u8 {
    let secondaries = || lock.secondaries.last().map_or(0, of_bytes);
    non_zero(lock.generation)
        .map(of_fixed)
        .or(lock.locked_with_conflict.then_some(b'F'))
        .or(non_zero(lock.txn_source).map(of_varint))
        .or(of_last_change(lock.last_change))
        .or(lock.rollback_ts.last().copied().map(of_fixed))
        .or(lock.async_commit.then(secondaries))
        .or(non_zero(lock.min_commit_ts).map(of_fixed))
        .or(non_zero(lock.txn_size).map(of_fixed))
        .or(non_zero(lock.for_update_ts).map(of_fixed))
        .or(lock.short_value.as_ref().map(of_bytes))
        .unwrap_or(of_varint(lock.ttl))
}

fn of_record(record: &WriteRecord) -> u8 {
    non_zero(record.txn_source)
        .map(of_varint)
        .or(of_last_change(record.last_change))
        .or(record.gc_fence.map(of_fixed))
        .or(record.overlapped_rollback.then_some(b'R'))
        .or(record.short_value.as_ref().map(of_bytes))
        .unwrap_or(of_varint(record.start_ts))
}

fn of_last_change(change: LastChange) -> Option<u8> {
    (change != LastChange::Unknown).then(|| of_varint(change.to_parts().1))
}

/// Bytes follow their length, so empty ones end with 0.
fn of_bytes(bytes: &Bytes) -> u8 {
    bytes.last().copied().unwrap_or(0)
}

fn of_fixed(number: u64) -> u8 {
    number.to_le_bytes()[0]
}

fn of_varint(mut number: u64) -> u8 {
    while number >= 0x80 {
        number >>= 7;
    }
    of_fixed(number)
}

fn non_zero(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}
