//! Derives rows from the writes that a leader applies, and follows the locks of watched regions.
//!
//! As in TiKV, only puts into the column families count. Removing a lock, a record or a range gives
//! no row, and the store keeps remembering such a lock.

use std::collections::BTreeMap;

use bytes::Bytes;
use tikv_proto::cdcpb::event::row::OpType;
use tikv_proto::cdcpb::event::{LogType, Row};
use tikv_proto::kvrpcpb::ApiVersion;

use super::error::RegistrationError;
use super::queue::rows_message;
use super::record_tail::{self, RAW_PREFIX};
use super::row;
use super::state::{ChangeData, Phase};
use crate::cluster::ClusterState;
use crate::cluster::key::Key;
use crate::cluster::mvcc::engine::{ColumnFamily, Modify, RawChange};
use crate::cluster::mvcc::write_batch::WriteBatch;
use crate::cluster::mvcc::write_record::{WriteKind, WriteRecord};
use crate::cluster::types::RegionId;

/// The size of the timestamp at the end of a stored key.
const TS_LEN: usize = 8;

/// The changes of one key in a write.
#[derive(Default)]
struct KeyChange {
    /// `UNKNOWN` unless a lock or a record gives a row.
    row: Row,
    long_value: Option<Bytes>,
    /// The row is of a put lock whose value is not in the lock.
    needs_long_value: bool,
}

impl ClusterState {
    /// Sends the rows of a write that is about to be applied.
    pub(in crate::cluster) fn capture_write(
        &mut self,
        now_ms: u64,
        id: RegionId,
        changes: &WriteBatch,
    ) {
        let Some(watched) = self.change_data.regions.get_mut(&id) else {
            return;
        };
        if changes.list.iter().any(record_tail::fails_as_raw_value) {
            return self.change_data.fail_decoding(id);
        }
        // Only prewrites publish locks, and only those of 1PC have write records.
        let is_one_pc = !changes.published.is_empty();
        let mut by_key: BTreeMap<&Key, KeyChange> = BTreeMap::new();
        for change in &changes.list {
            match change {
                // The store takes them for raw keys of API v2, which transactional feeds don't get.
                Modify::PutLock(key, _) | Modify::PutWrite(key, ..) | Modify::PutValue(key, ..)
                    if key.encoded().starts_with(RAW_PREFIX) => {}
                Modify::PutLock(key, lock) => {
                    let Some(lock) = row::changing_lock(lock) else {
                        continue;
                    };
                    let replaced = watched.locks.insert(key.clone(), lock.start_ts);
                    if watched.is_reading_locks && replaced.is_some_and(|ts| ts != lock.start_ts) {
                        let cause = "a key is locked again after a rollback without a record, \
                                     while the first change feed of its region starts";
                        let store = watched.store;
                        return self.panic_in_change_data(now_ms, store, "Prewrite", cause);
                    }
                    let change = by_key.entry(key).or_default();
                    change.row = row::prewrite(key, lock, self.engine.history(key));
                    change.needs_long_value =
                        change.row.op_type() == OpType::Put && lock.short_value.is_none();
                }
                Modify::PutWrite(key, ts, record) => {
                    let change = by_key.entry(key).or_default();
                    let Some(row) = record_row(key, *ts, record) else {
                        continue;
                    };
                    if watched.locks.get(key) == Some(&row.start_ts) {
                        watched.locks.remove(key);
                    }
                    change.needs_long_value = false;
                    change.row = match is_one_pc {
                        true => row::committed(row, self.engine.history(key)),
                        false => row,
                    };
                }
                Modify::PutValue(key, _, value) => {
                    by_key.entry(key).or_default().long_value = Some(value.clone());
                }
                Modify::PutPessimisticLock(..)
                | Modify::DeleteLock(_)
                | Modify::DeleteWrite(..)
                | Modify::DeleteValue(..) => {}
            }
        }
        let rows = by_key.into_iter().filter_map(|(key, mut change)| {
            match change.long_value {
                Some(value) => change.row.value = value,
                // A lock that is only rewritten.
                None if change.needs_long_value => return None,
                None => {}
            }
            Some((key.encoded().clone(), change.row))
        });
        self.change_data.send_rows(id, &rows.collect::<Vec<_>>());
    }

    /// Decodes a raw write that is about to be applied. With API v1 the store takes it for the
    /// write of a transaction.
    pub(in crate::cluster) fn capture_raw_write(
        &mut self,
        now_ms: u64,
        id: RegionId,
        changes: &[RawChange],
    ) {
        let watched = self.change_data.regions.get(&id);
        let Some(watched) = watched.filter(|_| self.config.api_version != ApiVersion::V2) else {
            return;
        };
        let (store, mut rows) = (watched.store, Vec::new());
        for RawChange { cf, key, value } in changes {
            let Some(put) = value else {
                continue;
            };
            if key.starts_with(RAW_PREFIX) {
                return self.change_data.fail_decoding(id);
            }
            if key.len() < TS_LEN || *cf != ColumnFamily::Default {
                let cause = "a raw put in a region with a change feed, with API v1";
                return self.panic_in_change_data(now_ms, store, "RawPut", cause);
            }
            let row = Row {
                value: put.value.clone(),
                ..Row::default()
            };
            rows.push((key.clone(), row));
        }
        self.change_data.send_rows(id, &rows);
    }
}

impl ChangeData {
    /// Sends rows, each with its encoded key, to the registrations of a region.
    fn send_rows(&mut self, region: RegionId, rows: &[(Bytes, Row)]) {
        for id in self.registrations_of(region) {
            let registration = self.registrations.get(&id);
            let Some(to) = registration.filter(|it| !matches!(it.phase, Phase::Waiting)) else {
                continue;
            };
            let in_bounds = rows.iter().filter(|(key, row)| match row.r#type() {
                LogType::Unknown => to.bounds.has_empty_key,
                _ => to.bounds.contains(key),
            });
            let wanted = in_bounds.filter(|(_, row)| row::is_wanted(row, &to.request));
            let wanted: Vec<Row> = wanted.map(|(_, row)| row.clone()).collect();
            if !wanted.is_empty() && !self.try_push(to.call, rows_message(&to.request, wanted)) {
                let all = self.registrations_of(region);
                self.fail_registrations(all, RegistrationError::Congested);
                return;
            }
        }
    }

    /// Ends the registrations of a region with a write that the store can't decode.
    fn fail_decoding(&mut self, region: RegionId) {
        let all = self.registrations_of(region);
        self.fail_registrations(all, RegistrationError::RegionNotFound);
    }
}

/// The row of a write record at a timestamp. `None` for the commit of a `Lock` mutation.
fn record_row(key: &Key, ts: u64, record: &WriteRecord) -> Option<Row> {
    let rollback = |value| Row {
        r#type: LogType::Rollback.into(),
        start_ts: ts,
        key: key.decode(),
        value,
        ..Row::default()
    };
    match record.kind {
        // An old record is written again, to mark the rollback of the transaction that started at
        // its commit timestamp.
        _ if record.gc_fence.is_some() => Some(rollback(Bytes::new())),
        WriteKind::Rollback => Some(rollback(record.short_value.clone().unwrap_or_default())),
        WriteKind::Put | WriteKind::Delete | WriteKind::Lock => row::commit(key, ts, record),
    }
}
