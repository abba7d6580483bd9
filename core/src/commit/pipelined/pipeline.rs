//! The flushed writes of a pipelined transaction: starts flushes, reads them back, and ends them.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join, select};
use tikv_proto::kvrpcpb::{self, Op};

use super::flush::Flush;
use super::plan::{self, Next, PipelineOptions};
use super::progress::{FlushProgress, LocalRead, WriteTotals, unless_rolled_back};
use crate::backoff::budget;
use crate::base::{
    Counted, Error, Instant, Key, KeyRange, Mutex, Result, Timestamp, TxnConfig, Why, boxed,
    sorted_keys,
};
use crate::call::{Call, CallOptions, with_expiry};
use crate::cluster::{BackgroundTask, Cluster, LookupKey};
use crate::commit::Mutations;
use crate::commit::flushed::{FlushedLocks, REQUEST_SOURCE};
use crate::commit::prewrite::check_age;
use crate::dispatch::{
    FanOutPolicy, KeyWork, RequestKind, SendOptions, fan_out, key_of, presplit, send_to, to_bytes,
};
use crate::driver::Io;
use crate::driver::awaited_tasks::AwaitedTasks;
use crate::plant;
use crate::routing::CachedRegion;
use crate::task::{KeyQueues, OnClose, QueuePermit, attached, until};
use crate::telemetry::metrics::Measure;
use crate::txn::buffer::MemBuffer;
use crate::txn::key_error::check_key_error;
use crate::txn::lock::heartbeat::{Heartbeats, PrimaryLock, lost_locks};
use crate::txn::lock::verdict::TxnOutcome;
use crate::txn::removals::{EARLY_REMOVAL_AFTER, Removals, Unlock};
use crate::txn::resolver::LockResolver;
use crate::txn::snapshot::ValueCache;
use crate::txn::unattended::{self, Abandoned};

/// The flushed writes of one transaction.
///
/// A function that needs both `progress` and `buffer` locks them in this order.
pub(crate) struct Pipeline {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) resolver: Arc<LockResolver>,
    pub(crate) removals: Arc<Removals>,
    /// The writes whose flush has not begun.
    pub(crate) buffer: Arc<Mutex<MemBuffer>>,
    pub(crate) start_ts: Timestamp,
    /// The start of the transaction on the driver's clock.
    pub(crate) began: Instant,
    pub(crate) options: PipelineOptions,
    /// Changes only before the first flush.
    pub(crate) assertion_level: Mutex<kvrpcpb::AssertionLevel>,
    /// The number of flushes begun. Changes only while the buffer is locked.
    pub(crate) generation: AtomicU64,
    /// Whether a deletion was flushed.
    pub(crate) has_deletions: AtomicBool,
    pub(crate) progress: Mutex<FlushProgress>,
    /// Held by each flush and by the rollback, so that they run one after the other.
    pub(crate) flush_lock: FifoLock,
    /// The task of the running flush.
    pub(crate) flushes: AwaitedTasks,
    /// Set by the rollback: nobody waits for the running flush any more.
    pub(crate) abandoned: Abandoned,
    /// Set before the commit gets its timestamp.
    pub(crate) is_committing: Arc<AtomicBool>,
}

/// An async lock that is granted in the order of the calls to [`enter`](Self::enter).
#[derive(Default)]
pub(crate) struct FifoLock(Arc<KeyQueues>);

impl FifoLock {
    /// Joins the queue. The permit holds the lock once all earlier permits are dropped.
    fn enter(&self) -> QueuePermit {
        // All permits use the same key, and so form one queue.
        self.0.enter(Key::EMPTY)
    }
}

/// The next step of [`Pipeline::finish`].
enum FinishStep {
    /// Wait for the running flush.
    Wait,
    /// Spawn this flush of the remaining writes, and wait for it.
    Flush(RunningFlush),
    /// Commit, with the flushed locks if there are any.
    Commit(Option<Flushed>),
}

/// The primary and the locks that a commit takes over.
pub(crate) struct Flushed {
    pub(crate) primary: kvrpcpb::Mutation,
    pub(crate) locks: FlushedLocks,
}

/// The effect of a read of flushed writes on their cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlushedRead {
    Once,
    /// For a batch get, with which a database prefetches the keys of its next writes.
    FillCache,
}

impl Pipeline {
    /// Flushes all writes so far, and waits until TiKV has them.
    pub(crate) async fn flush_all(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
    ) -> Result<()> {
        let flush = loop {
            // Fail at once, rather than wait behind the removal of the locks.
            self.progress.lock().check_open()?;
            self.wait_for_flush(io, call_options).await?;
            let mut progress = self.progress.lock();
            progress.check_open()?;
            let mut buffer = self.buffer.lock();
            if buffer.stage_depth() > 0 {
                return Err(Error::invalid_argument(
                    "writes cannot be flushed while a stage of the buffer is open",
                ));
            }
            match progress.flushing {
                // Another task has begun a flush meanwhile.
                Some(_) => {}
                None if buffer.is_empty() => {
                    progress.cache = ValueCache::default();
                    return Ok(());
                }
                None => {
                    let flush = self.begin_flush(&mut progress, &mut buffer)?;
                    buffer.on_explicit_flush();
                    break flush;
                }
            }
        };
        flush.spawn(io, call_options.clone());
        self.wait_for_flush(io, call_options).await?;
        self.progress.lock().check()
    }

    /// Runs before each write: starts a flush if the buffer is large enough, and waits if it is
    /// full. Fails if an earlier flush has failed, so that the transaction can't be committed.
    pub(crate) async fn flush_if_needed(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
    ) -> Result<()> {
        loop {
            let flush = {
                let mut progress = self.progress.lock();
                progress.check_open()?;
                let mut buffer = self.buffer.lock();
                // Writes that may still be undone cannot be flushed.
                if buffer.stage_depth() > 0 {
                    return Ok(());
                }
                let is_flushing = progress.flushing.is_some();
                let config = &call_options.config.txn;
                let keys = buffer.len();
                let bytes = buffer.used();
                match plan::next(config, keys, bytes, is_flushing) {
                    Next::Write => return Ok(()),
                    Next::Flush => Some(self.begin_flush(&mut progress, &mut buffer)?),
                    Next::Wait => None,
                }
            };
            match flush {
                Some(flush) => {
                    flush.spawn(io, call_options.clone());
                    return Ok(());
                }
                None => self.wait_for_flush(io, call_options).await?,
            }
        }
    }

    /// Waits until the running flush has ended, and adds the time to [`Self::flush_wait`].
    async fn wait_for_flush(&self, io: &Io<'_>, call_options: &CallOptions) -> Result<()> {
        let permit = self.flush_lock.enter();
        let deadline = call_options.deadline(io.began());
        self.flushes.await_until(deadline);
        let began = io.now();
        // Later flushes and the rollback wait until the permit is dropped.
        let wait = attached(io, OnClose::Drop, async move |io| {
            until(&io, deadline, Why::Flush, permit.wait()).await
        });
        let ended = wait.await;
        let waited = io.now() - began;
        self.progress.lock().waited += waited;
        ended.map_err(|error| self.cluster.explain(error, &self.flushes, io.now()))
    }

    /// The total time that calls have waited for flushes.
    pub(crate) fn flush_wait(&self) -> Duration {
        self.progress.lock().waited
    }

    /// The number of flushes begun. Writes before the last flush cannot be undone.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// The bytes of memory used by the buffer and by the writes that are being flushed.
    pub(crate) fn memory(&self) -> usize {
        let progress = self.progress.lock();
        let flushing = progress.flushing.as_ref();
        flushing.map_or(0, |writes| writes.memory()) + self.buffer.lock().memory()
    }

    /// The keys and bytes of all flushes begun, and of the buffer.
    pub(crate) fn totals(&self) -> WriteTotals {
        let progress = self.progress.lock();
        progress.flushed.plus(&self.buffer.lock())
    }

    /// Whether the locks are not kept alive, although the application has not ended the
    /// transaction.
    pub(crate) fn locks_expired(&self, now: Instant) -> bool {
        let progress = self.progress.lock();
        match &progress.heartbeats {
            Some(heartbeats) => heartbeats.have_expired(now),
            // A failed flush stops the heartbeats, and removes the locks.
            None => progress.failure.is_some(),
        }
    }

    /// Whether a key may have been flushed as deleted.
    pub(crate) fn has_deletions(&self) -> bool {
        self.has_deletions.load(Ordering::Acquire)
    }

    /// Takes the writes out of the buffer. Release both mutexes before spawning or dropping the
    /// result.
    fn begin_flush(
        self: &Arc<Self>,
        progress: &mut FlushProgress,
        buffer: &mut MemBuffer,
    ) -> Result<RunningFlush> {
        let background = &self.cluster.background;
        if self.generation() == 0 {
            background.admit_transaction()?;
        }
        let running = background.begin().ok_or(Error::Closed)?;
        let queued = background.queue(buffer.size());

        progress.flushed = progress.flushed.plus(buffer);
        progress.cache = ValueCache::default();
        let mut writes = buffer.take_for_flush();
        writes.seal();
        self.has_deletions
            .fetch_or(writes.has_deletions(), Ordering::AcqRel);
        let writes = Arc::new(writes);
        let generation = self.generation.fetch_add(1, Ordering::AcqRel) + 1;
        progress.flushing = Some(writes.clone());
        Ok(RunningFlush {
            pipeline: self.clone(),
            generation,
            writes,
            result: Err(Error::Closed),
            _permit: self.flush_lock.enter(),
            _running: running,
            _queued: queued,
        })
    }

    /// Writes the locks of one generation. The first flush that locks a key starts the heartbeats.
    async fn flush(
        &self,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
        generation: u64,
        writes: &MemBuffer,
    ) -> Result<()> {
        let flushed = self.progress.lock().range.clone();
        let Some(mutations) = Mutations::collect_flush(writes, flushed.as_ref())? else {
            return Ok(());
        };
        reject_locks(&mutations)?;

        let throttle = self.options.write_throttle;
        let plan = self.progress.lock().plan_flush(&mutations, throttle);
        let labelled = call_options.or_source(REQUEST_SOURCE);
        let mut call = self.prepare(io, &labelled, &mutations, plan.delay).await?;
        let flush_began = io.now();
        let config = &call_options.config.txn;
        let oracle = &self.cluster.oracle;
        let age = oracle.txn_age(self.start_ts, self.began, flush_began);
        check_age(age.at_least, config)?;

        let assertion_level = *self.assertion_level.lock();
        let work = Flush {
            io,
            cluster: &self.cluster,
            resolver: &self.resolver,
            progress: &self.progress,
            config,
            start_ts: self.start_ts,
            began: self.began,
            assertion_level,
            mutations: &mutations,
            primary: self.primary_lock(plan.primary, config),
            generation,
            is_first: plan.is_first,
        };
        let heartbeat_call = Call::new(io, call_options, budget::UNLIMITED).in_background();
        let due = flush_began + config.lock_ttl / 2;
        let concurrency = self.options.flush_concurrency;
        work.run(&mut call, concurrency, &heartbeat_call, due)
            .await?;

        let time = io.now() - flush_began;
        heartbeat_call.record(&Measure::Flush {
            keys: mutations.len() as u64,
            bytes: mutations.size() as u64,
            time,
        });
        let mut progress = self.progress.lock();
        progress.time.add(time);
        if work.is_first {
            self.start_heartbeats(io, call_options, &mut progress, work.primary, due);
        }
        Ok(())
    }

    /// Starts the heartbeats after a first flush, unless the transaction has ended meanwhile.
    fn start_heartbeats(
        &self,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
        progress: &mut FlushProgress,
        mut lock: PrimaryLock,
        due: Instant,
    ) {
        // There is no primary if the flush has only checked keys for absence.
        if progress.primary.is_some() && !progress.has_ended {
            lock.is_locked = true;
            let cluster = self.cluster.clone();
            // The heartbeats of a long flush have extended the lock since `due`, so its expiry must
            // not be counted from there.
            let due = due.max(io.now());
            let heartbeats = Heartbeats::start(io, call_options.clone(), cluster, lock, due);
            progress.heartbeats = Some(heartbeats);
        }
    }

    /// The lock that the heartbeats extend, before it is written.
    fn primary_lock(&self, primary: Key, config: &TxnConfig) -> PrimaryLock {
        PrimaryLock {
            key: primary,
            start_ts: self.start_ts,
            is_locked: false,
            raises_min_commit_ts: true,
            max_life: config.max_pipelined_lock_ttl,
            margin: config.lock_ttl / 2,
        }
    }

    /// Waits for the write throttle and presplits the regions. Returns the call of the flush.
    async fn prepare<'a>(
        &self,
        io: &'a Io<'_>,
        call_options: &'a CallOptions,
        mutations: &Mutations,
        delay: Duration,
    ) -> Result<Call<'a>> {
        if !delay.is_zero() {
            let end = io.sleep_until(io.now() + delay, Why::WriteThrottle);
            unless_rolled_back(&self.progress, end).await?;
        }
        let call = Call::new(io, call_options, budget::PREWRITE_MS).in_background();
        if !delay.is_zero() {
            call.record(&Measure::WriteThrottle(delay));
        }
        let items = mutations.items();
        let weight = Mutations::weight;
        let split = presplit(&self.cluster, &call, items, |item| &item.key, weight);
        unless_rolled_back(&self.progress, split).await?;
        Ok(call)
    }

    /// Reads the transaction's own writes that are not in its buffer: `None` for no write, empty
    /// for a deletion. (client-go: `BufferBatchGetter`)
    pub(crate) async fn read(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        keys: &[Key],
        caching: FlushedRead,
    ) -> Result<Vec<Option<Bytes>>> {
        let local = self.read_locally(keys)?;
        let mut writes = local.writes;
        if !local.unknown_keys.is_empty() {
            if self.cluster.background.is_closed() {
                return Err(Error::Closed);
            }
            let unknown_keys = sorted_keys(local.unknown_keys);
            let pairs = self.read_flushed(io, call_options, &unknown_keys).await?;
            if pairs.len() < unknown_keys.len() {
                // A missing key was never written, or another transaction has removed its lock.
                // In the second case, the primary lock was removed first.
                self.check_primary(io, call_options).await?;
            }
            for (key, write) in keys.iter().zip(&mut writes) {
                if let Ok(index) = pairs.binary_search_by(|(other, _)| other.cmp(key)) {
                    let (_, value) = &pairs[index];
                    *write = Some(value.clone());
                }
            }
        }

        if caching == FlushedRead::FillCache && local.generation > 0 {
            let mut progress = self.progress.lock();
            // A flush that has begun during the read may replace these values.
            if self.generation() == local.generation && !progress.has_ended {
                progress.fill_cache(keys, &writes);
            }
        }
        Ok(writes)
    }

    /// Finds the flushed writes that need no request. Fails if the locks are lost or handed over.
    fn read_locally(&self, keys: &[Key]) -> Result<LocalRead> {
        let progress = self.progress.lock();
        progress.check()?;
        let generation = self.generation();
        if progress.has_ended && generation > 0 {
            return Err(Error::TransactionEnded);
        }
        progress.find_all(keys, generation)
    }

    /// Fails if the primary lock is gone.
    async fn check_primary(&self, io: &Io<'_>, call_options: &CallOptions) -> Result<()> {
        let primary = {
            let progress = self.progress.lock();
            // A clone may have ended the transaction during the read.
            progress.check_open()?;
            // Heartbeats start once the primary is locked.
            match (&progress.primary, &progress.heartbeats) {
                (Some(primary), Some(_)) => Key::from(primary.key.clone()),
                _ => return Ok(()),
            }
        };
        let found = self.read_flushed(io, call_options, &[primary]).await?;
        if found.is_empty() {
            return Err(lost_locks());
        }
        Ok(())
    }

    /// Reads the values in the transaction's locks, sorted by key.
    async fn read_flushed(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        keys: &[Key],
    ) -> Result<Vec<(Key, Bytes)>> {
        let mut call = Call::new(io, call_options, budget::READ_MS);
        let policy = FanOutPolicy::new(BATCH_SIZE, call_options.config.txn.commit_concurrency);
        let found = Mutex::new(Vec::new());
        let work = KeyWork {
            items: keys,
            key: key_of,
            weight: |_: &Key| 1,
            // Only leaders are certain to have the latest locks.
            options: SendOptions {
                is_divisible: true,
                ..SendOptions::new(RequestKind::Write)
            },
            request: |keys: Vec<&Key>| kvrpcpb::BufferBatchGetRequest {
                keys: to_bytes(keys),
                version: self.start_ts.as_u64(),
                ..Default::default()
            },
            on_response: |_, response: kvrpcpb::BufferBatchGetResponse| {
                check_key_error(response.error)?;
                let mut found = found.lock();
                for pair in response.pairs {
                    check_key_error(pair.error)?;
                    found.push((Key::from(pair.key), pair.value));
                }
                Ok(())
            },
        };
        let all = (0..keys.len()).collect();
        let read = fan_out(&self.cluster, &mut call, &work, all, policy).await;
        read.map_err(|failed| failed.for_rows(keys.len()))?;
        let mut found = found.into_inner();
        found.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        Ok(found)
    }

    /// Flushes the remaining writes, and hands the locks to the commit, which releases them
    /// whatever its outcome. `None` if nothing was flushed, so that all writes are in the buffer.
    /// Fails if a flush has failed, or the deadline has passed.
    pub(crate) async fn finish(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
    ) -> Result<Option<Flushed>> {
        self.is_committing.store(true, Ordering::SeqCst);
        loop {
            match self.begin_finish_step()? {
                FinishStep::Wait => {}
                FinishStep::Flush(flush) => flush.spawn(io, call_options.clone()),
                FinishStep::Commit(flushed) => return Ok(flushed),
            }
            self.wait_before_commit(io, call_options).await?;
        }
    }

    /// Begins the last flush, or ends the transaction if no flush is running or needed.
    fn begin_finish_step(self: &Arc<Self>) -> Result<FinishStep> {
        let mut progress = self.progress.lock();
        progress.check_open()?;
        if self.generation() == 0 {
            progress.has_ended = true;
            return Ok(FinishStep::Commit(None));
        }
        self.buffer.lock().check_flushes(self.generation())?;
        if progress.blocks_commit() {
            return Ok(FinishStep::Wait);
        }

        let mut buffer = self.buffer.lock();
        if !buffer.is_empty() {
            let flush = self.begin_flush(&mut progress, &mut buffer)?;
            return Ok(FinishStep::Flush(flush));
        }
        if self.cluster.background.is_closed() {
            return Err(Error::Closed);
        }
        Ok(FinishStep::Commit(self.hand_over(&mut progress)))
    }

    /// Waits for the running flush: all keys must be locked before the commit gets its timestamp.
    async fn wait_before_commit(&self, io: &Io<'_>, call_options: &CallOptions) -> Result<()> {
        plant!(CommitBeforeFlush => Ok(()));
        self.wait_for_flush(io, call_options).await
    }

    /// Ends the transaction. Returns a task that removes its locks after the running flush, or
    /// `None` if there are no locks or it has ended already.
    pub(crate) fn roll_back(
        self: &Arc<Self>,
        call_options: Arc<CallOptions>,
    ) -> Option<impl FnOnce(Io<'static>) -> BoxFuture<'static, ()> + Send + use<>> {
        {
            let mut progress = self.progress.lock();
            // After a failed flush the removal has begun already, and is only awaited.
            let had_ended = std::mem::replace(&mut progress.has_ended, true);
            if (had_ended && progress.failure.is_none()) || self.generation() == 0 {
                return None;
            }
            progress.stop();
        }

        self.abandoned.set();
        let pipeline = self.clone();
        // Taken before the task runs, so that `close` and a wait for the removal see it at once,
        // and so that it directly follows the running flush.
        let running = self.cluster.background.enter();
        let permit = self.flush_lock.enter();
        let pending = self.removals.begin();
        Some(move |io: Io<'static>| -> BoxFuture<'static, ()> {
            boxed(async move {
                let _running = running;
                pipeline
                    .wait_before_rollback(&io, &call_options, &permit)
                    .await;
                let Some(rollback) = pipeline.hand_over_to_rollback() else {
                    return pending.end();
                };
                let removed = pending.run(&io, &pipeline.cluster, &call_options, rollback);
                io.report_cleanup(pipeline.start_ts, removed.await);
            })
        })
    }

    /// Waits until `permit` holds the flush lock. If the running flush takes long, the locks that
    /// are already in TiKV are removed meanwhile.
    async fn wait_before_rollback(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        permit: &QueuePermit,
    ) {
        let early_removal = boxed(self.remove_early(io, call_options));
        select(pin!(permit.wait()), early_removal).await;
        permit.wait().await;
    }

    /// Ends the transaction, and returns the rollback of its locks; `None` if it has no locks.
    fn hand_over_to_rollback(&self) -> Option<Arc<FlushRollback>> {
        let mut progress = self.progress.lock();
        let Flushed { primary, locks } = self.hand_over(&mut progress)?;
        let has_failed = progress.failure.is_some();
        drop(progress);

        Some(Arc::new(FlushRollback {
            cluster: self.cluster.clone(),
            locks,
            primary: has_failed.then_some(primary.key),
        }))
    }

    /// Waits for [`EARLY_REMOVAL_AFTER`], then removes the locks written so far. Otherwise a flush
    /// that hangs on one store would keep the keys on all stores locked.
    async fn remove_early(&self, io: &Io<'_>, call_options: &CallOptions) {
        io.sleep_until(io.now() + EARLY_REMOVAL_AFTER, Why::CallerDeadline)
            .await;
        let Some(range) = self.progress.lock().range.clone() else {
            return;
        };
        let labelled = call_options.or_source(REQUEST_SOURCE);
        let call = Call::new(io, &labelled, budget::CLEANUP_MS).in_background();
        // The removal after the flush reports failures.
        let _ = self
            .locks_in(range)
            .end_without_broadcasts(&call, &self.cluster, TxnOutcome::RolledBack)
            .await;
    }

    fn locks_in(&self, range: KeyRange) -> FlushedLocks {
        FlushedLocks {
            start_ts: self.start_ts,
            range,
            concurrency: self.options.resolve_concurrency,
        }
    }

    /// Ends the transaction, and returns its locks for the commit or the rollback.
    fn hand_over(&self, progress: &mut FlushProgress) -> Option<Flushed> {
        progress.has_ended = true;
        progress.heartbeats = None;
        progress.cache = ValueCache::default();
        let primary = progress.primary.take()?;
        let range = progress.range.take()?;
        let locks = self.locks_in(range);
        Some(Flushed { primary, locks })
    }
}

/// Fails if a key is locked without a write. See [`LOCKS_IN_PIPELINE`].
fn reject_locks(mutations: &Mutations) -> Result<()> {
    let is_lock = |item: &kvrpcpb::Mutation| matches!(item.op(), Op::Lock | Op::SharedLock);
    if mutations.items().iter().any(is_lock) {
        return Err(Error::invalid_argument(LOCKS_IN_PIPELINE));
    }
    Ok(())
}

/// A lock would replace the key's flushed write, and TiKV panics when it is read back.
pub(crate) const LOCKS_IN_PIPELINE: &str =
    "a pipelined transaction locks the keys that it writes, and cannot lock others";

/// The maximum number of keys that one request reads.
const BATCH_SIZE: usize = 5120;

/// A flush that has begun. Its end is recorded even if the driver drops it.
struct RunningFlush {
    pipeline: Arc<Pipeline>,
    generation: u64,
    writes: Arc<MemBuffer>,
    result: Result<()>,
    // Dropped after the end is recorded.
    _permit: QueuePermit,
    _running: BackgroundTask,
    _queued: Counted,
}

impl RunningFlush {
    fn spawn(self, io: &Io<'_>, call_options: Arc<CallOptions>) {
        self.pipeline
            .flushes
            .await_until(call_options.deadline(io.began()));
        io.spawn("flush", move |io| async move {
            // The task owns the whole value, including its permit, until the `drop` below.
            let mut this = self;
            let pipeline = this.pipeline.clone();
            let writes = this.writes.clone();
            pipeline.flushes.add(&io);
            pipeline.removals.tasks.add(&io);
            this.result = {
                let flush = pin!(pipeline.flush(&io, &call_options, this.generation, &writes));
                // The first flush takes locks before the heartbeats begin.
                let flush = with_expiry(&io, call_options.transact.as_deref(), flush);
                let abandoned = pipeline.abandoned.wait();
                let limited = unattended::limit_after(&io, &pipeline.cluster, abandoned, flush);
                limited.await.and_then(|flush_result| flush_result)
            };

            // Roll back at once: the application may be busy while others wait for the locks.
            let removal = match &this.result {
                Ok(()) => None,
                Err(error) => {
                    pipeline.progress.lock().fail(error.clone());
                    pipeline.roll_back(call_options)
                }
            };
            // The removal waits for the permit of this flush.
            drop((this, writes));
            if let Some(removal) = removal {
                removal(io).await;
            }
        });
    }
}

impl Drop for RunningFlush {
    fn drop(&mut self) {
        let mut progress = self.pipeline.progress.lock();
        progress.flushing = None;
        progress.waits.clear();
        if let Err(error) = std::mem::replace(&mut self.result, Ok(())) {
            progress.fail(error);
        }
    }
}

/// The removal of all flushed locks.
struct FlushRollback {
    cluster: Arc<Cluster>,
    locks: FlushedLocks,
    /// The primary, if a flush has failed.
    primary: Option<Bytes>,
}

impl FlushRollback {
    /// Writes a rollback record, whether the primary is locked or not. Requests of a failed flush
    /// that are still in flight then cannot lock it, so others need not wait for their locks.
    async fn roll_back_primary(&self, mut call: Call<'_>) {
        let Some(primary) = &self.primary else {
            return;
        };
        let request = |_: &CachedRegion| kvrpcpb::BatchRollbackRequest {
            start_version: self.locks.start_ts.as_u64(),
            keys: vec![primary.clone()],
            ..Default::default()
        };
        let key = Key::from(primary.clone());
        let lookup = LookupKey::At(&key);
        let options = SendOptions::new(RequestKind::Write);
        // If this rollback fails, a late lock expires by its TTL.
        let _ = send_to(&self.cluster, &mut call, lookup, &options, request).await;
    }
}

impl Unlock for FlushRollback {
    fn unlock<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let removed = self.locks.end(&call, &self.cluster, TxnOutcome::RolledBack);
            let ((), result) = join(self.roll_back_primary(call.split()), removed).await;
            result
        })
    }
}
