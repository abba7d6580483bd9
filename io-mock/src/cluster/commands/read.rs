//! Reads at a version: Get, BatchGet, Scan, BufferBatchGet.
//!
//! The checks in memory come first, as in TiKV: a read raises `max_ts`, then looks for locks of
//! async commits in memory, then checks the region.

use bytes::Bytes;
use tikv_proto::kvrpcpb::{
    BatchGetRequest, BatchGetResponse, BufferBatchGetRequest, BufferBatchGetResponse, Context,
    ExecDetailsV2, GetRequest, GetResponse, IsolationLevel, KeyError, KvPair, ScanRequest,
    ScanResponse,
};

use crate::cluster::ClusterState;
use crate::cluster::api_version::{ApiCheck, KeyMode};
use crate::cluster::error::CommandError;
use crate::cluster::key::Key;
use crate::cluster::mvcc::error::MvccError;
use crate::cluster::mvcc::lock::LockCheck;
use crate::cluster::mvcc::read::{ReadOptions, Row, ScanRange, ValueEntry, get, get_flushed, scan};
use crate::cluster::mvcc::reader::Reader;
use crate::cluster::read_request::ReadRequest;
use crate::cluster::types::Access;
use crate::cluster::types::StoreId;

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Reads one key.
    pub fn kv_get(&mut self, now_ms: u64, store: StoreId, request: GetRequest) -> GetResponse {
        let context = request.context.clone().unwrap_or_default();
        let key = Key::encode(&request.key);
        let wanted = ReadOptions {
            commit_ts: request.need_commit_ts,
            ..ReadOptions::default()
        };
        let plan = ReadRequest {
            context: &context,
            command: "get",
            ts: request.version,
            bypass: &context.resolved_locks,
        };
        let result = self.read_keys(now_ms, store, &plan, &[key], |reader, keys| {
            let key = &keys[0];
            get(reader, key, &plan.rules(&context.committed_locks), wanted)
        });
        let details = Some(Box::<ExecDetailsV2>::default());
        match result.and_then(|entry| entry.map_err(CommandError::from)) {
            Ok(Some(entry)) => GetResponse {
                value: entry.value,
                commit_ts: entry.commit_ts,
                exec_details_v2: details,
                ..GetResponse::default()
            },
            Ok(None) => GetResponse {
                not_found: true,
                exec_details_v2: details,
                ..GetResponse::default()
            },
            Err(failure) => {
                let (region_error, error) = failure.split();
                GetResponse {
                    region_error,
                    error,
                    ..GetResponse::default()
                }
            }
        }
    }

    /// Reads several keys. Each failed key has an error in its pair; an error before the first key
    /// fails the whole request.
    pub fn kv_batch_get(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: BatchGetRequest,
    ) -> BatchGetResponse {
        let context = request.context.clone().unwrap_or_default();
        let keys: Vec<Key> = request.keys.iter().map(|key| Key::encode(key)).collect();
        let wanted = ReadOptions {
            commit_ts: request.need_commit_ts,
            ..ReadOptions::default()
        };
        let plan = ReadRequest {
            context: &context,
            command: "batch_get",
            ts: request.version,
            bypass: &context.resolved_locks,
        };
        let result = self.read_keys(now_ms, store, &plan, &keys, |reader, keys| {
            let rules = plan.rules(&context.committed_locks);
            keys.iter()
                .filter_map(|key| match get(reader, key, &rules, wanted) {
                    Ok(None) => None,
                    Ok(Some(ValueEntry { value, commit_ts })) => Some(KvPair {
                        key: key.decode(),
                        value,
                        commit_ts,
                        ..KvPair::default()
                    }),
                    Err(error) => Some(error_pair(Box::new(error.to_key_error()))),
                })
                .collect()
        });
        match result {
            Ok(pairs) => BatchGetResponse {
                pairs,
                exec_details_v2: Some(Box::default()),
                ..BatchGetResponse::default()
            },
            Err(failure) => {
                let (region_error, error) = failure.split();
                BatchGetResponse {
                    region_error,
                    pairs: error.clone().map(error_pair).into_iter().collect(),
                    error,
                    ..BatchGetResponse::default()
                }
            }
        }
    }

    /// Reads the flushed keys of a pipelined transaction, sorted and without duplicates.
    pub fn kv_buffer_batch_get(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: BufferBatchGetRequest,
    ) -> BufferBatchGetResponse {
        let context = request.context.clone().unwrap_or_default();
        let mut keys: Vec<Key> = request.keys.iter().map(|key| Key::encode(key)).collect();
        keys.sort();
        keys.dedup();
        let plan = ReadRequest {
            context: &context,
            command: "buffer_batch_get",
            ts: request.version,
            bypass: &[],
        };
        let result = self.read_keys(now_ms, store, &plan, &keys, |reader, keys| {
            keys.iter()
                .filter_map(|key| match get_flushed(reader, key, request.version) {
                    Ok(None) => None,
                    Ok(Some(value)) => Some(KvPair {
                        key: key.decode(),
                        value,
                        ..KvPair::default()
                    }),
                    Err(error) => Some(error_pair(Box::new(error.to_key_error()))),
                })
                .collect()
        });
        match result {
            Ok(pairs) => BufferBatchGetResponse {
                pairs,
                exec_details_v2: Some(Box::default()),
                ..BufferBatchGetResponse::default()
            },
            Err(failure) => {
                let (region_error, error) = failure.split();
                BufferBatchGetResponse {
                    region_error,
                    error,
                    ..BufferBatchGetResponse::default()
                }
            }
        }
    }

    /// Runs all checks that do not depend on the data of a key, then reads.
    fn read_keys<R>(
        &mut self,
        now_ms: u64,
        store: StoreId,
        plan: &ReadRequest<'_>,
        keys: &[Key],
        read: impl FnOnce(&Reader<'_>, &[Key]) -> R,
    ) -> Result<R, CommandError> {
        self.check_read_load(store, plan.context)?;
        check_isolation(plan.context)?;
        let check = ApiCheck {
            storage: self.config().api_version,
            context: plan.context,
            command: plan.command,
            mode: KeyMode::Txn,
        };
        check.keys(keys.iter().map(|key| key.encoded().as_ref()))?;
        self.update_max_ts_for_read(now_ms, store, plan)?;
        // A committed transaction has no lock in memory, so `committed_locks` is not needed here.
        let rules = plan.rules(&[]);
        for key in keys {
            self.check_memory_lock(store, key, &rules)?;
        }
        self.read_index(now_ms, store, plan, |cluster, leader, rules| {
            keys.iter()
                .try_for_each(|key| cluster.check_memory_lock(leader, key, rules))
        })?;
        let region = self.check_region(store, plan.context, Access::Read(Some(plan.ts)))?;
        Ok(read(&self.reader(store, region), keys))
    }

    pub(in crate::cluster) fn update_max_ts_for_read(
        &mut self,
        now_ms: u64,
        store: StoreId,
        plan: &ReadRequest<'_>,
    ) -> Result<(), CommandError> {
        // No commit is at or below 1, so such a read misses nothing. Change feeds find leaders
        // by it.
        if self.config.fail_reads_below_gc && (2..self.gc_ran_up_to).contains(&plan.ts) {
            return Err(MvccError::Abort(format!(
                "the read at version {} is below the GC safe point {}",
                plan.ts, self.gc_ran_up_to
            ))
            .into());
        }
        if !plan.context.stale_read {
            self.raise_max_ts(now_ms, store, plan.ts)?;
        }
        Ok(())
    }

    fn check_memory_lock(
        &self,
        store: StoreId,
        key: &Key,
        rules: &LockCheck<'_>,
    ) -> Result<(), MvccError> {
        let lock = self
            .store(store)
            .and_then(|store| store.memory_locks.get(key));
        lock.map_or(Ok(()), |lock| lock.check_ts_conflict(key, rules))
    }

    /// Scans a range in either direction.
    pub fn kv_scan(&mut self, now_ms: u64, store: StoreId, request: ScanRequest) -> ScanResponse {
        match self.try_scan(now_ms, store, &request) {
            Ok(rows) => ScanResponse {
                pairs: rows.into_iter().map(row_pair).collect(),
                ..ScanResponse::default()
            },
            Err(failure) => {
                let (region_error, error) = failure.split();
                ScanResponse {
                    region_error,
                    pairs: error.clone().map(error_pair).into_iter().collect(),
                    error,
                }
            }
        }
    }

    fn try_scan(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &ScanRequest,
    ) -> Result<Vec<Row>, CommandError> {
        let context = request.context.clone().unwrap_or_default();
        let plan = ReadRequest {
            context: &context,
            command: "scan",
            ts: request.version,
            bypass: &context.resolved_locks,
        };
        self.check_read_load(store, &context)?;
        check_isolation(&context)?;
        let start = Key::encode(&request.start_key).encoded().clone();
        let end =
            (!request.end_key.is_empty()).then(|| Key::encode(&request.end_key).encoded().clone());
        let check = ApiCheck {
            storage: self.config().api_version,
            context: &context,
            command: plan.command,
            mode: KeyMode::Txn,
        };
        let no_end = Bytes::new();
        if request.reverse {
            check.range(end.as_ref().unwrap_or(&no_end), &start)?;
        } else {
            check.range(&start, end.as_ref().unwrap_or(&no_end))?;
        }
        let (lower, upper) = if request.reverse {
            (end, Some(start))
        } else {
            (Some(start), end)
        };
        let range = ScanRange {
            lower,
            upper,
            reverse: request.reverse,
            limit: request.limit as usize,
            sample_step: request.sample_step as usize,
        };
        self.update_max_ts_for_read(now_ms, store, &plan)?;
        self.check_memory_range(store, &range, &plan.rules(&[]))?;
        self.read_index(now_ms, store, &plan, |cluster, leader, rules| {
            cluster.check_memory_range(leader, &range, rules)
        })?;
        let region = self.check_region(store, &context, Access::Read(Some(plan.ts)))?;
        let wanted = ReadOptions {
            key_only: request.key_only,
            ..ReadOptions::default()
        };
        let rules = plan.rules(&context.committed_locks);
        Ok(scan(&self.reader(store, region), &range, &rules, wanted)?)
    }

    pub(in crate::cluster) fn check_memory_range(
        &self,
        store: StoreId,
        range: &ScanRange,
        rules: &LockCheck<'_>,
    ) -> Result<(), MvccError> {
        let Some(store) = self.store(store) else {
            return Ok(());
        };
        let from = Key::from_encoded(range.lower.clone().unwrap_or_default());
        for (key, lock) in store.memory_locks.range(from..) {
            if range
                .upper
                .as_ref()
                .is_some_and(|upper| key.encoded() >= upper)
            {
                break;
            }
            lock.check_ts_conflict(key, rules)?;
        }
        Ok(())
    }
}

/// A replica cannot check for newer versions.
fn check_isolation(context: &Context) -> Result<(), MvccError> {
    let checks = context.isolation_level() == IsolationLevel::RcCheckTs;
    if context.replica_read && checks {
        return Err(MvccError::txn(
            "Other(\"replica read is not compatible with isolation level RcCheckTs\")",
        ));
    }
    Ok(())
}

fn row_pair(row: Row) -> KvPair {
    match row {
        Ok((key, value)) => KvPair {
            key: key.decode(),
            value,
            ..KvPair::default()
        },
        Err(error) => error_pair(Box::new(error.to_key_error())),
    }
}

/// A pair with an error. The error contains the key.
fn error_pair(error: Box<KeyError>) -> KvPair {
    KvPair {
        error: Some(error),
        ..KvPair::default()
    }
}
