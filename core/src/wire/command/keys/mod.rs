//! Visits the keys, range bounds and region bounds of requests and responses. A [`Visitor`] changes
//! them in place, as [`prefix`] does for clients in a keyspace.
//!
//! Matches have no wildcard, and errors are destructured in full, so additions to the protocol fail
//! to compile until they are handled. (client-go: `codecV2.EncodeRequest`,
//! `codecV2.DecodeResponse`)

mod prefix;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use tikv_proto::{coprocessor, errorpb, kvrpcpb, metapb, mpp};

use super::{Command, EncodedRows, RegionResponse, Response, pd_command, pd_response};

/// An operation on the keys of a message.
trait Visitor {
    fn key(&mut self, key: &mut Bytes);

    /// The bounds of a range, the lower one first. An empty end is the end of all keys.
    fn range(&mut self, start: &mut Bytes, end: &mut Bytes);

    /// Visits the bounds of a region, in PD's encoding. If the region has none of the caller's
    /// keys, clears both bounds and returns `false`.
    fn region(&mut self, start: &mut Bytes, end: &mut Bytes) -> bool;

    /// A position inside a region, in PD's encoding. If none of the caller's keys follow it, clears
    /// it and returns `false`.
    fn bound(&mut self, bound: &mut Bytes) -> bool;

    /// Whether a key is in the caller's keyspace. Used for fields that may hold foreign keys.
    fn is_own(&self, _: &Bytes) -> bool {
        true
    }

    /// The rows of a page, which only responses have.
    fn rows(&mut self, _: &mut EncodedRows) {}

    /// The description of a task for TiFlash.
    fn task(&mut self, _: &mut mpp::TaskMeta) {}

    /// A compaction of TiFlash. Its start key is TiFlash's own, and is not changed.
    fn compaction(&mut self, _: &mut kvrpcpb::CompactRequest) {}
}

fn visit_request(command: &mut Command, v: &mut impl Visitor) {
    match command {
        Command::Get(request) => v.key(&mut request.key),
        Command::Scan(request) => visit_scan_range(
            &mut request.start_key,
            &mut request.end_key,
            request.reverse,
            v,
        ),
        Command::Prewrite(request) => {
            visit_mutations(&mut request.mutations, v);
            v.key(&mut request.primary_lock);
            visit_keys(&mut request.secondaries, v);
        }
        Command::Commit(request) => {
            visit_keys(&mut request.keys, v);
            visit_optional_key(&mut request.primary_key, v);
        }
        Command::Cleanup(request) => v.key(&mut request.key),
        Command::BatchGet(request) => visit_keys(&mut request.keys, v),
        Command::BatchRollback(request) => visit_keys(&mut request.keys, v),
        Command::ScanLock(request) => v.range(&mut request.start_key, &mut request.end_key),
        Command::ResolveLock(request) => visit_keys(&mut request.keys, v),
        Command::DeleteRange(request) => v.range(&mut request.start_key, &mut request.end_key),
        Command::RawGet(request) => v.key(&mut request.key),
        Command::RawBatchGet(request) => visit_keys(&mut request.keys, v),
        Command::RawPut(request) => v.key(&mut request.key),
        Command::RawBatchPut(request) => {
            for pair in &mut request.pairs {
                v.key(&mut pair.key);
            }
        }
        Command::RawDelete(request) => v.key(&mut request.key),
        Command::RawBatchDelete(request) => visit_keys(&mut request.keys, v),
        Command::RawScan(request) => visit_scan_range(
            &mut request.start_key,
            &mut request.end_key,
            request.reverse,
            v,
        ),
        Command::RawDeleteRange(request) => v.range(&mut request.start_key, &mut request.end_key),
        Command::RawBatchScan(request) => visit_raw_batch_scan(request, v),
        Command::Coprocessor(request) | Command::CoprocessorStream(request) => {
            visit_ranges(&mut request.ranges, v);
            visit_versioned_ranges(&mut request.versioned_ranges, v);
            for task in &mut request.tasks {
                visit_ranges(&mut task.ranges, v);
                visit_versioned_ranges(&mut task.versioned_ranges, v);
            }
        }
        Command::PessimisticLock(request) => {
            visit_mutations(&mut request.mutations, v);
            v.key(&mut request.primary_lock);
        }
        Command::PessimisticRollback(request) => visit_keys(&mut request.keys, v),
        Command::CheckTxnStatus(request) => v.key(&mut request.primary_key),
        Command::TxnHeartBeat(request) => v.key(&mut request.primary_lock),
        Command::CheckSecondaryLocks(request) => visit_keys(&mut request.keys, v),
        Command::RawCoprocessor(request) => visit_raw_ranges(&mut request.ranges, v),
        Command::FlashbackToVersion(request) => {
            v.range(&mut request.start_key, &mut request.end_key);
        }
        Command::PrepareFlashbackToVersion(request) => {
            v.range(&mut request.start_key, &mut request.end_key);
        }
        Command::Flush(request) => {
            visit_mutations(&mut request.mutations, v);
            v.key(&mut request.primary_key);
        }
        Command::BufferBatchGet(request) => visit_keys(&mut request.keys, v),
        Command::RawGetKeyTtl(request) => v.key(&mut request.key),
        Command::RawCompareAndSwap(request) => v.key(&mut request.key),
        Command::RawChecksum(request) => visit_raw_ranges(&mut request.ranges, v),
        Command::UnsafeDestroyRange(request) => {
            v.range(&mut request.start_key, &mut request.end_key);
        }
        Command::SplitRegion(request) => {
            #[allow(deprecated, reason = "TiKV reads it")]
            visit_optional_key(&mut request.split_key, v);
            visit_keys(&mut request.split_keys, v);
        }
        Command::MvccGetByKey(request) => v.key(&mut request.key),
        Command::DispatchMppTask(request) => {
            visit_regions_of_task(&mut request.regions, v);
            for table in &mut request.table_regions {
                visit_regions_of_task(&mut table.regions, v);
            }
            v.task(request.meta.get_or_insert_default());
        }
        Command::Compact(request) => v.compaction(request),
        Command::BatchCoprocessor(request) => {
            visit_regions_of_task(&mut request.regions, v);
            for table in &mut request.table_regions {
                visit_regions_of_task(&mut table.regions, v);
            }
        }
        Command::GetStoreSafeTs(request) => {
            // TiKV compares this range with the bounds of its regions.
            let range = request.key_range.get_or_insert_default();
            v.region(&mut range.start_key, &mut range.end_key);
        }
        Command::GetHealthFeedback(_)
        | Command::BroadcastTxnStatus(_)
        | Command::MvccGetByStartTs(_)
        | Command::GetLockWaitInfo(_)
        | Command::CancelMppTask(_)
        | Command::MppIsAlive(_)
        | Command::GetTiFlashSystemTable(_)
        | Command::GetRegionProperties(_)
        | Command::EstablishMppConnection(_)
        | Command::HealthCheck(_)
        | Command::EtcdRange(_)
        | Command::EtcdWatch(_)
        | Command::FindGroupByKeyspaceId(_) => {}
        // The module `feed` encodes the bounds in this request.
        Command::ChangeData(_) => {}
        // The module `pd` encodes the bounds in these requests.
        pd_command!() | Command::AddResourceGroup(_) | Command::ModifyResourceGroup(_) => {}
    }
}

fn visit_response(response: &mut Response, v: &mut impl Visitor) {
    if let Some(error) = response.region_error_mut() {
        visit_region_error(error, v);
    }
    match response {
        Response::Get(response) => visit_key_error(&mut response.error, v),
        Response::Scan(response) => {
            visit_key_error(&mut response.error, v);
            visit_pairs(&mut response.pairs, v);
        }
        Response::ScanPage(rows) | Response::RawScanPage(rows) => v.rows(rows),
        Response::Prewrite(response) => visit_key_errors(&mut response.errors, v),
        Response::Commit(response) => visit_key_error(&mut response.error, v),
        Response::Cleanup(response) => visit_key_error(&mut response.error, v),
        Response::BatchGet(response) => {
            visit_key_error(&mut response.error, v);
            visit_pairs(&mut response.pairs, v);
        }
        Response::BatchRollback(response) => visit_key_error(&mut response.error, v),
        Response::ScanLock(response) => {
            visit_key_error(&mut response.error, v);
            visit_locks(&mut response.locks, v);
        }
        Response::ResolveLock(response) => visit_key_error(&mut response.error, v),
        Response::RawBatchGet(response) => visit_pairs(&mut response.pairs, v),
        Response::RawScan(response) => visit_pairs(&mut response.kvs, v),
        Response::RawBatchScan(response) => visit_pairs(&mut response.kvs, v),
        Response::Coprocessor(response) | Response::CoprocessorStream(response) => {
            visit_coprocessor(response, v);
        }
        Response::PessimisticLock(response) => visit_key_errors(&mut response.errors, v),
        Response::PessimisticRollback(response) => visit_key_errors(&mut response.errors, v),
        Response::CheckTxnStatus(response) => {
            visit_key_error(&mut response.error, v);
            visit_locks(response.lock_info.as_deref_mut(), v);
        }
        Response::TxnHeartBeat(response) => visit_key_error(&mut response.error, v),
        Response::CheckSecondaryLocks(response) => {
            visit_key_error(&mut response.error, v);
            visit_locks(&mut response.locks, v);
        }
        Response::Flush(response) => visit_key_errors(&mut response.errors, v),
        Response::BufferBatchGet(response) => {
            visit_key_error(&mut response.error, v);
            visit_pairs(&mut response.pairs, v);
        }
        Response::SplitRegion(response) => {
            #[allow(deprecated, reason = "TiKV still fills them in")]
            for part in [&mut response.left, &mut response.right] {
                let Some(region) = part else { continue };
                let has_own_keys = v.region(&mut region.start_key, &mut region.end_key);
                if !has_own_keys {
                    *part = None;
                }
            }
            visit_regions(&mut response.regions, v);
            visit_key_errors(&mut response.errors, v);
        }
        Response::MvccGetByKey(response) => visit_mvcc_info(response.info.as_deref_mut(), v),
        Response::MvccGetByStartTs(response) => {
            visit_optional_key(&mut response.key, v);
            visit_mvcc_info(response.info.as_deref_mut(), v);
        }
        Response::GetLockWaitInfo(response) => {
            // TiKV returns the lock waits of all keyspaces.
            response.entries.retain(|wait| v.is_own(&wait.key));
            for wait in &mut response.entries {
                v.key(&mut wait.key);
            }
        }
        Response::DispatchMppTask(response) => visit_regions(&mut response.retry_regions, v),
        Response::BatchCoprocessor(response) => visit_regions(&mut response.retry_regions, v),
        Response::DeleteRange(_)
        | Response::RawGet(_)
        | Response::RawPut(_)
        | Response::RawBatchPut(_)
        | Response::RawDelete(_)
        | Response::RawBatchDelete(_)
        | Response::RawDeleteRange(_)
        | Response::RawCoprocessor(_)
        | Response::FlashbackToVersion(_)
        | Response::PrepareFlashbackToVersion(_)
        | Response::GetHealthFeedback(_)
        | Response::BroadcastTxnStatus(_)
        | Response::RawGetKeyTtl(_)
        | Response::RawCompareAndSwap(_)
        | Response::RawChecksum(_)
        | Response::UnsafeDestroyRange(_)
        | Response::CancelMppTask(_)
        | Response::MppIsAlive(_)
        | Response::Compact(_)
        | Response::GetTiFlashSystemTable(_)
        | Response::GetRegionProperties(_)
        | Response::EstablishMppConnection(_)
        | Response::GetStoreSafeTs(_)
        | Response::HealthCheck(_)
        | Response::EtcdRange(_)
        | Response::EtcdWatch(_)
        | Response::FindGroupByKeyspaceId(_) => {}
        // `feed` filters the rows, which can be of other keyspaces.
        Response::ChangeData(_) => {}
        // The module `cluster` decodes the bounds in these responses.
        pd_response!() | Response::AddResourceGroup(_) | Response::ModifyResourceGroup(_) => {}
    }
}

/// Visits the bounds of a scan. A reverse scan starts at its upper bound.
fn visit_scan_range(start: &mut Bytes, end: &mut Bytes, is_reverse: bool, v: &mut impl Visitor) {
    if is_reverse {
        v.range(end, start);
    } else {
        v.range(start, end);
    }
}

/// Visits the ranges of a batch scan, after it has made their implied ends explicit.
fn visit_raw_batch_scan(request: &mut kvrpcpb::RawBatchScanRequest, v: &mut impl Visitor) {
    // To TiKV, a range without an end goes on to the start of the next one.
    let starts = request.ranges.iter().map(|range| range.start_key.clone());
    let starts: Vec<Bytes> = starts.skip(1).collect();
    for (range, next) in request.ranges.iter_mut().zip(starts) {
        if range.end_key.is_empty() {
            range.end_key = next;
        }
    }
    for range in &mut request.ranges {
        visit_scan_range(&mut range.start_key, &mut range.end_key, request.reverse, v);
    }
}

/// Visits an optional key; empty means absent.
fn visit_optional_key(key: &mut Bytes, v: &mut impl Visitor) {
    if !key.is_empty() {
        v.key(key);
    }
}

/// Visits an informational key. A key of another keyspace is cleared, and is not an error.
fn visit_informational_key(key: &mut Bytes, v: &mut impl Visitor) {
    if v.is_own(key) {
        visit_optional_key(key, v);
    } else {
        key.clear();
    }
}

fn visit_keys(keys: &mut [Bytes], v: &mut impl Visitor) {
    keys.iter_mut().for_each(|key| v.key(key));
}

fn visit_mutations(mutations: &mut [kvrpcpb::Mutation], v: &mut impl Visitor) {
    let keys = mutations.iter_mut().map(|mutation| &mut mutation.key);
    keys.for_each(|key| v.key(key));
}

fn visit_raw_ranges(ranges: &mut [kvrpcpb::KeyRange], v: &mut impl Visitor) {
    for range in ranges {
        v.range(&mut range.start_key, &mut range.end_key);
    }
}

fn visit_ranges<'a>(
    ranges: impl IntoIterator<Item = &'a mut coprocessor::KeyRange>,
    v: &mut impl Visitor,
) {
    for range in ranges {
        v.range(&mut range.start, &mut range.end);
    }
}

fn visit_versioned_ranges(versioned: &mut [coprocessor::VersionedKeyRange], v: &mut impl Visitor) {
    visit_ranges(versioned.iter_mut().filter_map(|it| it.range.as_mut()), v);
}

fn visit_regions_of_task(regions: &mut [coprocessor::RegionInfo], v: &mut impl Visitor) {
    for region in regions {
        visit_ranges(&mut region.ranges, v);
    }
}

fn visit_coprocessor(response: &mut coprocessor::Response, v: &mut impl Visitor) {
    visit_locks(response.locked.as_deref_mut(), v);
    visit_ranges(&mut response.range, v);
    for task in &mut response.batch_responses {
        if let Some(error) = &mut task.region_error {
            visit_region_error(error, v);
        }
        visit_locks(task.locked.as_deref_mut(), v);
    }
}

fn visit_pairs(pairs: &mut [kvrpcpb::KvPair], v: &mut impl Visitor) {
    for pair in pairs {
        visit_key_error(&mut pair.error, v);
        visit_optional_key(&mut pair.key, v);
    }
}

/// Visits the bounds of each region, and removes the regions that have none of the caller's keys.
fn visit_regions(regions: &mut Vec<metapb::Region>, v: &mut impl Visitor) {
    regions.retain_mut(|region| v.region(&mut region.start_key, &mut region.end_key));
}

fn visit_region_error(error: &mut errorpb::Error, v: &mut impl Visitor) {
    if let Some(error) = &mut error.key_not_in_region {
        v.region(&mut error.start_key, &mut error.end_key);
        v.bound(&mut error.key);
    }
    if let Some(error) = &mut error.epoch_not_match {
        visit_regions(&mut error.current_regions, v);
    }
    if let Some(error) = &mut error.bucket_version_not_match {
        // Visits each bound, and removes those that none of the caller's keys follow.
        error.keys.retain_mut(|key| v.bound(key));
    }
}

fn visit_key_errors(errors: &mut [kvrpcpb::KeyError], v: &mut impl Visitor) {
    errors
        .iter_mut()
        .for_each(|error| visit_key_error_fields(error, v));
}

fn visit_key_error(error: &mut Option<Box<kvrpcpb::KeyError>>, v: &mut impl Visitor) {
    if let Some(error) = error {
        visit_key_error_fields(error, v);
    }
}

fn visit_key_error_fields(error: &mut kvrpcpb::KeyError, v: &mut impl Visitor) {
    let kvrpcpb::KeyError {
        locked,
        // Free text from TiKV. Keys in it keep their stored form.
        retryable: _,
        abort: _,
        conflict,
        already_exist,
        deadlock,
        commit_ts_expired,
        txn_not_found,
        commit_ts_too_large: _,
        assertion_failed,
        primary_mismatch,
        txn_lock_not_found,
        lock_upgrade_conflict,
        shared_lock_lost,
        debug_info,
    } = error;
    visit_locks(locked.as_deref_mut(), v);
    if let Some(conflict) = conflict {
        v.key(&mut conflict.key);
        v.key(&mut conflict.primary);
    }
    if let Some(deadlock) = deadlock {
        v.key(&mut deadlock.lock_key);
        v.key(&mut deadlock.deadlock_key);
        let waits = deadlock.wait_chain.iter_mut();
        waits.for_each(|wait| visit_informational_key(&mut wait.key, v));
    }
    if let Some(mismatch) = primary_mismatch {
        visit_locks(mismatch.lock_info.as_deref_mut(), v);
    }
    let keys = [
        already_exist.as_mut().map(|error| &mut error.key),
        commit_ts_expired.as_mut().map(|error| &mut error.key),
        txn_not_found.as_mut().map(|error| &mut error.primary_key),
        assertion_failed.as_mut().map(|error| &mut error.key),
        txn_lock_not_found.as_mut().map(|error| &mut error.key),
        lock_upgrade_conflict.as_mut().map(|error| &mut error.key),
        shared_lock_lost.as_mut().map(|error| &mut error.key),
    ];
    keys.into_iter().flatten().for_each(|key| v.key(key));
    for info in debug_info.iter_mut().flat_map(|info| &mut info.mvcc_info) {
        visit_informational_key(&mut info.key, v);
        visit_mvcc_info(info.mvcc.as_deref_mut(), v);
    }
}

fn visit_locks<'a>(
    locks: impl IntoIterator<Item = &'a mut kvrpcpb::LockInfo>,
    v: &mut impl Visitor,
) {
    for lock in locks {
        v.key(&mut lock.key);
        v.key(&mut lock.primary_lock);
        visit_keys(&mut lock.secondaries, v);
        visit_locks(&mut lock.shared_lock_infos, v);
    }
}

fn visit_mvcc_info(info: Option<&mut kvrpcpb::MvccInfo>, v: &mut impl Visitor) {
    if let Some(lock) = info.and_then(|info| info.lock.as_mut()) {
        visit_informational_key(&mut lock.primary, v);
        lock.secondaries
            .iter_mut()
            .for_each(|key| visit_informational_key(key, v));
    }
}
