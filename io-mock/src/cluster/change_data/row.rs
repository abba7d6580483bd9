//! Converts locks and write records to rows, for scans and for live writes.

use bytes::Bytes;
use tikv_proto::cdcpb::ChangeDataRequest;
use tikv_proto::cdcpb::change_data_request::KvApi;
use tikv_proto::cdcpb::event::row::OpType;
use tikv_proto::cdcpb::event::{LogType, Row};

use crate::cluster::key::Key;
use crate::cluster::mvcc::engine::KeyVersions;
use crate::cluster::mvcc::lock::{KeyLock, Lock, LockKind};
use crate::cluster::mvcc::write_record::{WriteKind, WriteRecord};

/// The lock of a put or a deletion. Other locks give no row, and hold back no resolved timestamp.
pub(super) fn changing_lock(lock: &KeyLock) -> Option<&Lock> {
    match lock {
        KeyLock::Exclusive(lock) if matches!(lock.kind, LockKind::Put | LockKind::Delete) => {
            Some(lock)
        }
        KeyLock::Exclusive(_) | KeyLock::Shared(_) => None,
    }
}

/// The `PREWRITE` row of a [`changing_lock`], without a long value.
pub(super) fn prewrite(key: &Key, lock: &Lock, history: Option<&KeyVersions>) -> Row {
    let op_type = match lock.kind {
        LockKind::Delete => OpType::Delete,
        LockKind::Put | LockKind::Lock | LockKind::Pessimistic => OpType::Put,
    };
    Row {
        r#type: LogType::Prewrite.into(),
        op_type: op_type.into(),
        start_ts: lock.start_ts,
        key: key.decode(),
        value: lock.short_value.clone().unwrap_or_default(),
        old_value: value_at(history, lock.start_ts.max(lock.for_update_ts)),
        txn_source: lock.txn_source,
        ..Row::default()
    }
}

/// The `COMMIT` row of a put or a deletion, without a long value. `None` for other records.
pub(super) fn commit(key: &Key, commit_ts: u64, record: &WriteRecord) -> Option<Row> {
    let op_type = match record.kind {
        WriteKind::Put => OpType::Put,
        WriteKind::Delete => OpType::Delete,
        WriteKind::Lock | WriteKind::Rollback => return None,
    };
    Some(Row {
        r#type: LogType::Commit.into(),
        op_type: op_type.into(),
        start_ts: record.start_ts,
        commit_ts,
        key: key.decode(),
        value: record.short_value.clone().unwrap_or_default(),
        txn_source: record.txn_source,
        ..Row::default()
    })
}

/// Converts a `COMMIT` row to a `COMMITTED` row, which has the old value.
pub(super) fn committed(commit: Row, history: Option<&KeyVersions>) -> Row {
    Row {
        r#type: LogType::Committed.into(),
        old_value: value_at(history, commit.commit_ts.saturating_sub(1)),
        ..commit
    }
}

/// Whether a registration gets a row of its range.
pub(super) fn is_wanted(row: &Row, request: &ChangeDataRequest) -> bool {
    let is_from_ddl = row.txn_source > 0xff;
    let is_loop = request.filter_loop && row.txn_source != 0;
    request.kv_api() == KvApi::TiDb && !is_from_ddl && !is_loop
}

/// The value of a key at a timestamp; empty if it has none.
fn value_at(history: Option<&KeyVersions>, ts: u64) -> Bytes {
    let value = history.and_then(|history| {
        let mut records = history.from(ts).map(|(_, record)| record);
        let newest = records.find(|it| matches!(it.kind, WriteKind::Put | WriteKind::Delete))?;
        if newest.kind == WriteKind::Delete || !newest.check_gc_fence(ts) {
            return None;
        }
        let short = newest.short_value.as_ref();
        short.or_else(|| history.value(newest.start_ts))
    });
    value.cloned().unwrap_or_default()
}
