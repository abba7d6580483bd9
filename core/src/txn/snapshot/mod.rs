//! Reads of one version: point reads, batches, and scans page by page, past the locks in the way.
//!
//! What a read learns of others' transactions helps all later reads of the same snapshot: it is
//! sent along, and TiKV then looks past, or through, their locks by itself. Values that were read
//! are kept, so that a key is read once.
//! (client-go: `KVSnapshot`, `Scanner`)

mod values;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use self::values::ValueCache;
pub(crate) use self::values::{ReadValue, ValueRequest};
use crate::base::boxed::boxed;
use crate::base::error::{Error, Result};
use crate::base::key::{Key, KvPair};
use crate::base::planted_bug::{Bug, planted};
use crate::base::sync::{Mutex, MutexGuard};
use crate::base::time::{Instant, Timestamp};
use crate::base::wait_reason::BackoffKind;
use crate::call::Call;
use crate::cluster::{Cluster, LookupKey};
use crate::dispatch::{
    Batch, BatchOutcome, BatchWork, Kind, Page, Policy, ScanCursor, SendOptions, fan_out, index_of,
    response_to, send_to,
};
use crate::replica::Isolation;
use crate::routing::CachedRegion;
use crate::txn::key_error::KeyFailure;
use crate::txn::lock::verdict::LockCaller;
use crate::txn::lock::{TxnLock, locked};
use crate::txn::resolver::LockResolver;
use crate::txn::safe_point::SafePoint;
use crate::wire::command::{Command, Response};

/// How many keys one batch request asks for (client-go: `batchGetSize`).
const BATCH_GET_SIZE: usize = 5120;
/// How many requests of one batch may be under way at once.
const BATCH_GET_CONCURRENCY: usize = 128;

/// How long a scan for [`LockedRows::ReturnKeys`] waits for an async commit, counted from its prewrite. Such a commit may
/// have returned to its caller already, and a healthy one removes its locks within this time.
const FRESH_COMMIT: Duration = Duration::from_millis(250);
/// How often such a scan requests one page again because of its locks.
const LOCK_CHECKS_MAX: u32 = 16;

/// What the snapshots of a client share, behind one reference count for each thread.
// Keeps the counts of two threads off the same cache line.
#[repr(align(128))]
pub(crate) struct ReadServices {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) resolver: Arc<LockResolver>,
    pub(crate) safe_point: Arc<SafePoint>,
}

/// One version of the data.
pub(crate) struct SnapshotReader {
    pub(crate) shared: Arc<ReadServices>,
    pub(crate) version: Timestamp,
    known: Mutex<KnownLocks>,
    cache: Mutex<ValueCache>,
    /// Until when garbage collection is known not to have reached this version, in nanoseconds of
    /// the driver's clock.
    checked_until: AtomicU64,
    /// Whether PD's time is known to have reached this version.
    is_reached: AtomicBool,
}

/// How a scan treats rows that another transaction is committing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockedRows {
    /// Waits until they can be read.
    Wait,
    /// Passes the locks that it can, and returns the keys of the other rows, whether they have a value or not. For
    /// callers that lock the rows next.
    ReturnKeys,
}

/// Transactions whose locks are known not to matter to this version.
#[derive(Clone, Default)]
struct KnownLocks {
    ignore: BTreeSet<Timestamp>,
    access: BTreeSet<Timestamp>,
}

impl KnownLocks {
    fn count(&self) -> usize {
        self.ignore.len() + self.access.len()
    }
}

/// What one read knows of locks.
#[derive(Default)]
struct EncounteredLocks {
    /// The transaction whose lock was met first.
    first: Option<Timestamp>,
    /// Of the latest version: what this read has learned. A later one reads a later version, to
    /// which a transaction that was passed by may matter.
    latest: KnownLocks,
    /// The number of `resolved_locks` and `committed_locks` in the last request.
    sent: usize,
}

impl SnapshotReader {
    pub(crate) fn new(shared: Arc<ReadServices>, version: Timestamp) -> Self {
        SnapshotReader {
            shared,
            version,
            known: Mutex::default(),
            cache: Mutex::default(),
            checked_until: AtomicU64::new(0),
            is_reached: AtomicBool::new(version == Timestamp::MAX),
        }
    }

    /// Reads look past the locks of this transaction.
    pub(crate) fn ignore_locks_of(&self, txn: Timestamp) {
        self.known().ignore.insert(txn);
    }

    pub(crate) fn services(&self) -> &Arc<ReadServices> {
        &self.shared
    }

    /// Frees the cached values.
    pub(crate) fn free_cache(&self) {
        let _values = std::mem::take(&mut *self.cache());
    }

    pub(crate) fn version(&self) -> Timestamp {
        self.version
    }

    fn is_latest(&self) -> bool {
        self.version == Timestamp::MAX && !planted(Bug::LatestRemembersLocks)
    }

    fn known(&self) -> MutexGuard<'_, KnownLocks> {
        self.known.lock()
    }

    fn cache(&self) -> MutexGuard<'_, ValueCache> {
        self.cache.lock()
    }

    /// Looks at, or adds to, what is known of locks.
    fn with_known<T>(
        &self,
        met: &mut EncounteredLocks,
        act: impl FnOnce(&mut KnownLocks) -> T,
    ) -> T {
        match self.is_latest() {
            true => act(&mut met.latest),
            false => act(&mut self.known()),
        }
    }

    fn options(&self, met: &mut EncounteredLocks, kind: Kind, keys: u32) -> SendOptions {
        let (resolved_locks, committed_locks) = self.with_known(met, |known| {
            if known.count() == 0 {
                return (Vec::new(), Vec::new());
            }
            let ignore = known.ignore.iter().map(|ts| ts.as_u64()).collect();
            (ignore, known.access.iter().map(|ts| ts.as_u64()).collect())
        });
        met.sent = resolved_locks.len() + committed_locks.len();
        SendOptions {
            resolved_locks,
            committed_locks,
            keys,
            met_lock: met.first.is_some(),
            ..SendOptions::new(kind)
        }
    }

    /// Checks whether a call can begin.
    fn check(&self, call: &Call<'_>) -> Result<()> {
        if self.shared.cluster.background.is_closed() {
            return Err(Error::Closed);
        }
        call.options().reads.check(self.version)
    }

    /// Checks, before a read is sent, that the version is not in the future.
    async fn check_reached(&self, call: &mut Call<'_>) -> Result<()> {
        if self.is_reached.load(Ordering::Relaxed) {
            return Ok(());
        }
        let oracle = &self.shared.cluster.oracle;
        if !oracle.has_reached(self.version) {
            boxed(oracle.check_reached(call, self.version)).await?;
        }
        self.is_reached.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Whether a call can use values from the cache: its version never changes.
    fn uses_cache(&self, call: &Call<'_>) -> bool {
        let is_exact = call.options().reads.isolation == Isolation::Snapshot;
        self.version != Timestamp::MAX && (is_exact || planted(Bug::KeepUncheckedReads))
    }

    /// Whether the values that a call reads are cached. A stale read may miss a commit, and the reads of a transaction
    /// share this cache.
    fn fills_cache(&self, call: &Call<'_>) -> bool {
        let is_stale = call.options().reads.stale_read && !planted(Bug::CacheStaleReads);
        self.uses_cache(call) && !is_stale
    }

    /// Checks, after a read, that garbage collection had not reached this version.
    async fn check_safe_point(&self, call: &Call<'_>, now: Instant) -> Result<()> {
        let until = self.checked_until.load(Ordering::Relaxed);
        if self.version == Timestamp::MAX || now.as_nanos() < until {
            return Ok(());
        }
        let until = self
            .shared
            .safe_point
            .check(call, &self.shared.cluster, self.version);
        self.checked_until
            .store(until.await?.as_nanos(), Ordering::Relaxed);
        Ok(())
    }

    /// Checks that the transaction that began at this version may commit. The safe point must be below it, not at it:
    /// rollback records have the start timestamp, and once the primary's is collected, a late prewrite succeeds
    /// although other keys are rolled back.
    pub(crate) async fn check_safe_point_for_commit(&self, call: &Call<'_>) -> Result<()> {
        let (shared, start_ts) = (&self.shared, self.version);
        match shared
            .safe_point
            .check(call, &shared.cluster, start_ts.previous())
            .await
        {
            Err(Error::SnapshotTooOld { safe_point, .. }) => Err(Error::SnapshotTooOld {
                start_ts,
                safe_point,
            }),
            checked => checked.map(drop),
        }
    }

    /// The value of a key, `None` if it has none.
    pub(crate) async fn get(
        &self,
        call: &mut Call<'_>,
        key: &Key,
        wanted: ValueRequest,
    ) -> Result<Option<ReadValue>> {
        self.check(call)?;
        if self.uses_cache(call)
            && let Some(found) = self.cache().find(key, wanted)
        {
            return Ok(found);
        }
        self.check_reached(call).await?;
        let mut met = EncounteredLocks::default();
        loop {
            let request = |_: &CachedRegion| kvrpcpb::GetRequest {
                key: key.as_bytes().clone(),
                version: self.version.as_u64(),
                need_commit_ts: wanted.needs_commit_ts(),
                ..Default::default()
            };
            let options = self.options(&mut met, Kind::Get, 1);
            let sent = send_to(
                &self.shared.cluster,
                call,
                LookupKey::At(key),
                &options,
                request,
            )
            .await;
            let (_, reply) = sent?;
            let Some(error) = reply.error else {
                self.check_safe_point(call, call.ended_at()).await?;
                let found = match reply.not_found {
                    true => None,
                    false => Some(wanted.check(reply.value, reply.commit_ts)?),
                };
                if self.fills_cache(call) {
                    self.cache().insert(key, found.as_ref());
                }
                return Ok(found);
            };
            let locks = locks_of(KeyFailure::from(*error))?;
            boxed(self.pass(call, &mut met, locks, true)).await?;
        }
    }

    /// Gets past locks, or waits for them.
    async fn pass(
        &self,
        call: &mut Call<'_>,
        met: &mut EncounteredLocks,
        mut locks: Vec<TxnLock>,
        lite: bool,
    ) -> Result<()> {
        let first = locks.first().map_or(Timestamp::ZERO, |lock| lock.txn);
        let first = *met.first.get_or_insert(first);
        if self.version == Timestamp::MAX && lite {
            // A read of the latest version of one key is delayed by the first transaction it meets.
            // Others that lock the key later have not committed before the read began.
            self.with_known(met, |known| {
                let later = locks.iter().map(|lock| lock.txn);
                known.ignore.extend(later.filter(|txn| *txn != first));
            });
            locks.retain(|lock| lock.txn == first);
        }
        let cause = locked(&locks);
        let (learned, wait_ms) = self.resolve(call, met, locks, lite).await?;
        let cap = match wait_ms {
            Some(ms) => Some(Duration::from_millis(ms)),
            None if learned => return Ok(()),
            // The store knows already what was learned, and it has not helped. The lock is about to
            // be cleaned up, but not sooner for being met again and again.
            None => None,
        };
        call.back_off_at_most(cap, BackoffKind::TxnLockFast, cause)
            .await
    }

    /// Checks the transactions of locks once. Returns whether the next request can pass more locks than the last one,
    /// and how many milliseconds to wait for the others.
    async fn resolve(
        &self,
        call: &mut Call<'_>,
        met: &mut EncounteredLocks,
        locks: Vec<TxnLock>,
        lite: bool,
    ) -> Result<(bool, Option<u64>)> {
        let (ts, before) = (self.version, met.sent);
        let caller = LockCaller::Reader { ts, lite };
        let resolved = self.shared.resolver.resolve(call, caller, locks).await?;
        let learned = self.with_known(met, |known| {
            known.ignore.extend(resolved.ignore);
            known.access.extend(resolved.access);
            known.count() > before
        });
        Ok((learned, resolved.wait_ms))
    }

    /// The values of `keys`, which are sorted and distinct.
    pub(crate) async fn batch_get(
        &self,
        call: &mut Call<'_>,
        keys: &[Key],
        wanted: ValueRequest,
    ) -> Result<Vec<Option<ReadValue>>> {
        self.check(call)?;
        let mut found = vec![None; keys.len()];
        let mut missing: Vec<usize> = (0..keys.len()).collect();
        if self.uses_cache(call)
            && let cache = self.cache()
            && !cache.is_empty()
        {
            missing.retain(|item| {
                let cached = cache.find(&keys[*item], wanted);
                let is_missing = cached.is_none();
                found[*item] = cached.flatten();
                is_missing
            });
        }
        if missing.is_empty() {
            return Ok(found);
        }
        self.check_reached(call).await?;
        let work = BatchGet {
            reads: self,
            keys,
            wanted,
            found: Mutex::new(found),
        };
        let policy = Policy {
            batch_limit: BATCH_GET_SIZE,
            concurrency: BATCH_GET_CONCURRENCY,
            first: None,
            continue_on_error: false,
        };
        fan_out(&self.shared.cluster, call, &work, missing.clone(), policy).await?;
        self.check_safe_point(call, call.now()).await?;
        let found = work.found.into_inner();
        if self.fills_cache(call) {
            let mut cache = self.cache();
            let rows = missing
                .iter()
                .map(|item| (&keys[*item], found[*item].as_ref()));
            cache.reserve(rows.clone());
            rows.for_each(|(key, found)| cache.insert(key, found));
        }
        Ok(found)
    }

    /// The next rows of a scan, `limit` at most; moves the cursor past them. A page may be empty
    /// although the scan is not done.
    ///
    /// After an error, the cursor may have moved past rows that were not returned.
    pub(crate) async fn scan_page(
        &self,
        call: &mut Call<'_>,
        cursor: &mut ScanCursor,
        limit: u32,
        locked_rows: LockedRows,
    ) -> Result<Page> {
        self.check(call)?;
        self.check_reached(call).await?;
        let mut met = EncounteredLocks::default();
        // A region that was split by raw data may end at a key that no request can name, and TiKV rejects the next
        // one. Only then does a scan omit its end key: without one, TiKV checks the whole store's in-memory locks.
        let may_omit_end =
            !cursor.reverse && self.shared.cluster.regions.codec().keyspace().is_none();
        let (mut omits_end, mut checks) = (false, 0);
        call.keep_rows_encoded();
        while limit > 0
            && let Some(place) = cursor.place()
        {
            let request = |region: &CachedRegion| {
                let part = cursor.part(region.range());
                let (start_key, mut end_key) = part.wire_bounds(cursor.reverse);
                if omits_end && part.end() == region.range().end() {
                    end_key = Bytes::new();
                }
                Command::Scan(kvrpcpb::ScanRequest {
                    start_key,
                    end_key,
                    limit,
                    version: self.version.as_u64(),
                    key_only: cursor.keys_only,
                    reverse: cursor.reverse,
                    sample_step: cursor.sample_step,
                    ..Default::default()
                })
            };
            let options = self.options(&mut met, Kind::Scan, limit);
            let sent = send_to(&self.shared.cluster, call, place, &options, request).await;
            let (region, reply) = sent?;
            let (mut page, mut locked) = match reply {
                Response::ScanPage(rows) => (Page::encoded(rows), Vec::new()),
                reply => {
                    let reply = response_to::<kvrpcpb::ScanRequest>(reply)?;
                    if let Some(error) = reply.error {
                        if may_omit_end && !omits_end && !error.abort.is_empty() {
                            omits_end = true;
                            continue;
                        }
                        let locks = locks_of(KeyFailure::from(*error))?;
                        self.pass(call, &mut met, locks, false).await?;
                        continue;
                    }
                    rows_of(reply.pairs)?
                }
            };
            if locked_rows == LockedRows::ReturnKeys
                && !locked.is_empty()
                && checks < LOCK_CHECKS_MAX
            {
                checks += 1;
                let locks = locked.drain(..).flat_map(|(_, locks)| locks).collect();
                if boxed(self.may_pass(call, &mut met, locks)).await? {
                    continue;
                }
            }
            self.check_safe_point(call, call.ended_at()).await?;
            cursor.accept(&page, region.range(), limit)?;
            if locked_rows == LockedRows::Wait && !locked.is_empty() {
                let locked = locked.into_iter().map(|(key, _)| key).collect();
                page = boxed(self.read_locked(call, page, locked)).await?;
            }
            return Ok(page);
        }
        Ok(Page::owned(Vec::new()))
    }

    /// Checks the locks of a page for [`LockedRows::ReturnKeys`]. Returns whether another request may pass some of them.
    async fn may_pass(
        &self,
        call: &mut Call<'_>,
        met: &mut EncounteredLocks,
        locks: Vec<TxnLock>,
    ) -> Result<bool> {
        let (oracle, now) = (&self.shared.cluster.oracle, call.now());
        let is_fresh = |lock: &TxnLock| {
            lock.use_async_commit && oracle.age_of(lock.min_commit_ts, now) < FRESH_COMMIT
        };
        let has_time = now.since(call.io().began()) < FRESH_COMMIT;
        let (may_wait, cause) = (has_time && locks.iter().any(is_fresh), locked(&locks));
        let (learned, _) = self.resolve(call, met, locks, false).await?;
        if may_wait && !learned {
            let (cap, kind) = (Some(FRESH_COMMIT / 5), BackoffKind::TxnLockFast);
            call.back_off_at_most(cap, kind, cause).await?;
        }
        Ok(learned || may_wait)
    }

    /// Reads the values of the locked rows of a page, and removes those that have none.
    async fn read_locked(
        &self,
        call: &mut Call<'_>,
        page: Page,
        mut locked: Vec<Key>,
    ) -> Result<Page> {
        locked.sort();
        // `batch_get` meets the same locks and resolves them together.
        let mut found = self.batch_get(call, &locked, ValueRequest::Value).await?;
        let read = |row: KvPair| match locked.binary_search(row.key()) {
            Ok(place) => Some(KvPair::new(row.into_parts().0, found[place].take()?.value)),
            Err(_) => Some(row),
        };
        let rows = page.into_iter().filter_map(read);
        Ok(Page::owned(rows.collect()))
    }
}

/// The key of a row, and the locks on it.
type LockedRow = (Key, Vec<TxnLock>);

/// The rows of a page, and those among them that are locked.
fn rows_of(mut pairs: Vec<kvrpcpb::KvPair>) -> Result<(Page, Vec<LockedRow>)> {
    let mut locked = Vec::new();
    for pair in &mut pairs {
        if let Some(error) = pair.error.take() {
            let locks = locks_of(KeyFailure::from(*error))?;
            if let Some(lock) = locks.first().filter(|_| pair.key.is_empty()) {
                pair.key = lock.key.as_bytes().clone();
            }
            locked.push((pair.key.clone().into(), locks));
        }
    }
    // Collected in place.
    let rows = pairs
        .into_iter()
        .map(|pair| KvPair::new(pair.key, pair.value));
    Ok((Page::owned(rows.collect()), locked))
}

/// Reads keys of one version.
struct BatchGet<'a> {
    reads: &'a SnapshotReader,
    keys: &'a [Key],
    wanted: ValueRequest,
    /// One for each key.
    found: Mutex<Vec<Option<ReadValue>>>,
}

impl BatchWork for BatchGet<'_> {
    type Request = kvrpcpb::BatchGetRequest;
    type Blocker = Vec<TxnLock>;
    type State = EncounteredLocks;

    fn key(&self, item: usize) -> &[u8] {
        &self.keys[item]
    }

    fn weight(&self, _: usize) -> usize {
        1
    }

    fn request(&self, batch: &Batch<EncounteredLocks>) -> kvrpcpb::BatchGetRequest {
        let keys = batch.items.iter().map(|item| &self.keys[*item]);
        kvrpcpb::BatchGetRequest {
            keys: keys.map(|key| key.as_bytes().clone()).collect(),
            version: self.reads.version.as_u64(),
            need_commit_ts: self.wanted.needs_commit_ts(),
            ..Default::default()
        }
    }

    fn options(&self, batch: &mut Batch<EncounteredLocks>) -> SendOptions {
        // A batch has no more than `BATCH_GET_SIZE`.
        let keys = u32::try_from(batch.items.len()).unwrap_or(u32::MAX);
        self.reads.options(&mut batch.state, Kind::Scan, keys)
    }

    fn on_answer(
        &self,
        batch: &mut Batch<EncounteredLocks>,
        answer: kvrpcpb::BatchGetResponse,
    ) -> Result<BatchOutcome<Vec<TxnLock>>> {
        if let Some(error) = answer.error {
            // The answer's pairs are worth nothing: all keys are asked for again.
            return Ok(BatchOutcome::Blocked(locks_of(KeyFailure::from(*error))?));
        }
        let (mut found, mut locks) = (self.found.lock(), Vec::new());
        let mut next = 0;
        for pair in answer.pairs {
            match pair.error {
                None => {
                    let item = index_of(self.keys, &pair.key, next)?;
                    found[item] = Some(self.wanted.check(pair.value, pair.commit_ts)?);
                    next = item + 1;
                }
                Some(error) => locks.extend(locks_of(KeyFailure::from(*error))?),
            }
        }
        if locks.is_empty() || planted(Bug::SkipLockedRows) {
            return Ok(BatchOutcome::Done);
        }
        let keys: BTreeSet<&Key> = locks.iter().map(|lock| &lock.key).collect();
        batch.items.retain(|item| keys.contains(&self.keys[*item]));
        if batch.items.is_empty() {
            return Err(Error::protocol(
                "a read met locks on keys that it did not ask for",
            ));
        }
        Ok(BatchOutcome::Blocked(locks))
    }

    fn wait_for_blocker<'a>(
        &'a self,
        call: &'a mut Call<'_>,
        met: &'a mut EncounteredLocks,
        locks: Vec<TxnLock>,
    ) -> BoxFuture<'a, Result<()>> {
        boxed(self.reads.pass(call, met, locks, false))
    }
}

/// The locks of a failure; any other failure is the read's.
fn locks_of(failure: KeyFailure) -> Result<Vec<TxnLock>> {
    match failure {
        KeyFailure::Locked(locks) => Ok(locks),
        other => Err(other.into_error()),
    }
}
