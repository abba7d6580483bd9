//! Adds the rollback records that TiKV leaves out, without which change feeds stop.
//!
//! A rollback record has the start timestamp of its transaction. If another transaction has
//! committed a secondary key at exactly that timestamp, TiKV removes the lock and writes nothing.
//! Its change data service sees only writes, so it goes on tracking the lock: the *missing lock*
//! holds back the resolved timestamp of all subscribers. If the key is also locked again while the
//! first subscriber of its region registers, the store panics.
//!
//! Async and one-phase commits cause such equal timestamps: they commit at one above a timestamp
//! that is in use, which is the next one that PD grants.
//!
//! | transaction | remedy |
//! |---|---|
//! | its start is [spaced](crate::driver::Driver::spaces_timestamps) | none is needed, as a rule |
//! | any other, if this client rolls it back | [`complete_rollback`] for the keys that it knows |
//! | all remaining cases | the feed handles the missing lock: see `feed::missing_lock` |
//!
//! The exception to the first row follows a read or a lock request at such a commit timestamp, as
//! after a lock conflict: a commit that already has its timestamp can then be one higher still.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tikv_proto::kvrpcpb::{CheckSecondaryLocksRequest, CheckSecondaryLocksResponse};

use super::key_error::check_key_error;
use crate::base::{Key, Result, Timestamp};
use crate::call::Call;
use crate::cluster::Cluster;
use crate::dispatch::{
    FanOutMetrics, FanOutPolicy, KeyWork, RequestKind, SendOptions, fan_out, key_of, to_bytes,
};

/// The maximum number of requests in flight.
const CONCURRENCY: usize = 64;
/// The maximum number of keys for which a rollback is completed, since each takes a request. An
/// async commit has no more.
const KEYS_MAX: usize = 256;

/// Whether a timestamp from PD can also be a calculated commit timestamp, which is one above a
/// timestamp that is in use. PD's logical counter begins at 1 for each physical time, so a
/// timestamp with the logical part 0 is not in use.
pub(crate) fn may_be_commit_ts(start_ts: Timestamp) -> bool {
    start_ts.logical() > 1
}

/// Adds the missing records after the rollback of sorted keys. Their locks are gone, so a failure
/// is ignored. Returns whether a key is locked again: without a record, TiKV accepts a late
/// prewrite.
pub(crate) async fn complete_rollback(
    cluster: &Arc<Cluster>,
    mut call: Call<'_>,
    start_ts: Timestamp,
    keys: Vec<Key>,
) -> bool {
    if keys.len() > KEYS_MAX {
        return false;
    }
    record_rollback(cluster, &mut call, start_ts, &keys).await == Ok(true)
}

/// Writes a rollback record on each of the sorted keys that has neither a prewrite nor a record of
/// the transaction. For the other keys, the store only reads. Returns whether one has a prewrite.
pub(crate) async fn record_rollback(
    cluster: &Arc<Cluster>,
    call: &mut Call<'_>,
    start_ts: Timestamp,
    keys: &[Key],
) -> Result<bool> {
    let is_locked = AtomicBool::new(false);
    let work = KeyWork {
        items: keys,
        key: key_of,
        weight: |_: &Key| 1,
        options: SendOptions::new(RequestKind::Write),
        request: |keys: Vec<&Key>| CheckSecondaryLocksRequest {
            keys: to_bytes(keys),
            start_version: start_ts.as_u64(),
            ..Default::default()
        },
        on_response: |_, reply: CheckSecondaryLocksResponse| {
            is_locked.fetch_or(!reply.locks.is_empty(), Ordering::Relaxed);
            check_key_error(reply.error)
        },
    };
    // One key in each request, since the store stops at the first one without a lock.
    let mut policy = FanOutPolicy::new(1, CONCURRENCY);
    policy.metrics = FanOutMetrics::Off;
    fan_out(cluster, call, &work, (0..keys.len()).collect(), policy).await?;
    Ok(is_locked.into_inner())
}
