//! What a pipelined transaction has flushed: how it is read, how it fails, and how it ends.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::future::{AbortHandle, Abortable, BoxFuture, Either, join, select};
use tikv_proto::kvrpcpb::{self, Op};

use super::flush::Flush;
use super::plan::{FlushTime, Next, PipelineOptions, next};
use crate::backoff::budget;
use crate::base::boxed::boxed;
use crate::base::error::{Error, Result};
use crate::base::key::{Key, KeyRange};
use crate::base::planted_bug::{Bug, planted};
use crate::base::sync::Mutex;
use crate::base::time::{Instant, Timestamp};
use crate::base::wait_reason::Why;
use crate::call::{Call, CallOptions};
use crate::cluster::{BackgroundTask, Cluster, Counted, LookupKey};
use crate::commit::Mutations;
use crate::commit::flushed::FlushedLocks;
use crate::dispatch::{
    KeyWork, Kind, Policy, SendOptions, fan_out, key_of, presplit, send_to, to_bytes,
};
use crate::driver::io::Io;
use crate::routing::CachedRegion;
use crate::task::key_queue::{KeyQueues, Turn};
use crate::task::singleflight::until;
use crate::telemetry::metrics::Measure;
use crate::txn::buffer::MemBuffer;
use crate::txn::key_error::KeyFailure;
use crate::txn::lock::heartbeat::{Heartbeats, MAX_LIFE_PIPELINED, PrimaryLock, keep_alive};
use crate::txn::lock::verdict::TxnOutcome;
use crate::txn::resolver::LockResolver;
use crate::txn::unattended::{self, Abandoned};

/// The flushed writes of one transaction.
pub(crate) struct Pipeline {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) resolver: Arc<LockResolver>,
    /// What is not being flushed yet.
    pub(crate) buffer: Arc<Mutex<MemBuffer>>,
    pub(crate) start_ts: Timestamp,
    /// When the transaction began, on the driver's clock.
    pub(crate) began: Instant,
    pub(crate) options: PipelineOptions,
    pub(crate) assertion_level: kvrpcpb::AssertionLevel,
    /// How many flushes have begun. Changes only while the buffer is locked.
    pub(crate) generation: AtomicU64,
    /// Whether a deletion was flushed.
    pub(crate) has_deletions: AtomicBool,
    pub(crate) progress: Mutex<FlushProgress>,
    /// Flushes, and the removal of the locks, run one after the other.
    pub(crate) key_queues: Arc<KeyQueues>,
    /// Set by the rollback: nobody waits for the running flush any more.
    pub(crate) abandoned: Abandoned,
}

/// How far a transaction has been flushed.
#[derive(Default)]
pub(crate) struct FlushProgress {
    /// What is being flushed.
    flushing: Option<Arc<MemBuffer>>,
    /// The first key that was locked, and what is done to it. All locks name it.
    primary: Option<kvrpcpb::Mutation>,
    /// All keys that were sent are in it.
    range: Option<KeyRange>,
    heartbeats: Option<Heartbeats>,
    time: FlushTime,
    /// Ends what a flush waits for.
    waits: Vec<AbortHandle>,
    /// Why the transaction can't be committed any more.
    failure: Option<Error>,
    /// Whether a commit or a rollback has taken over.
    has_ended: bool,
}

/// What a commit takes over.
pub(crate) struct Flushed {
    pub(crate) primary: kvrpcpb::Mutation,
    pub(crate) locks: FlushedLocks,
}

impl FlushProgress {
    fn check(&self) -> Result<()> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        match &self.heartbeats {
            Some(heartbeats) if heartbeats.are_lost() => Err(lost_locks()),
            _ => Ok(()),
        }
    }

    /// As [`check`](Self::check), for calls that write or commit.
    fn check_open(&self) -> Result<()> {
        self.check()?;
        match self.has_ended {
            true => Err(Error::TransactionEnded),
            false => Ok(()),
        }
    }

    /// The transaction can't be committed any more. Nobody has to wait for its locks, and its flush for nobody.
    pub(super) fn fail(&mut self, error: Error) {
        self.failure.get_or_insert(error);
        self.heartbeats = None;
        self.waits.drain(..).for_each(|wait| wait.abort());
    }

    pub(super) fn extend_range(&mut self, first: &[u8], last: &[u8]) {
        let (mut start, mut end) = (Key::from(first.to_vec()), Key::from(last.to_vec()).next());
        if let Some(range) = &self.range {
            start = start.min(range.start().clone());
            end = range
                .end()
                .map_or(end.clone(), |before| end.max(before.clone()));
        }
        self.range = Some(KeyRange::new(start, Some(end)));
    }
}

impl Pipeline {
    /// Flushes all writes so far, and waits until TiKV has them.
    pub(crate) async fn flush_all(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
    ) -> Result<()> {
        let flush = loop {
            // Not behind the removal of the locks.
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
                None if buffer.is_empty() => return Ok(()),
                None => break self.begin_flush(&mut progress, &mut buffer)?,
            }
        };
        flush.spawn(io, call_options.clone());
        self.wait_for_flush(io, call_options).await?;
        self.progress.lock().check()
    }

    /// To be called before each write: flushes if there is enough to flush, and waits if there is too much.
    ///
    /// # Errors
    ///
    /// An earlier flush has failed, so that the transaction can't be committed.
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
                let is_flushing = progress.flushing.is_some();
                let next = match buffer.stage_depth() > 0 {
                    // What may still be undone can't be flushed.
                    true => Next::Write,
                    false => next(
                        &call_options.config.txn,
                        buffer.len(),
                        buffer.used(),
                        is_flushing,
                    ),
                };
                match next {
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

    async fn wait_for_flush(&self, io: &Io<'_>, call_options: &CallOptions) -> Result<()> {
        let turn = self.key_queues.enter(Key::EMPTY);
        until(
            io,
            call_options.deadline(io.began()),
            Why::Flush,
            turn.wait(),
        )
        .await
    }

    /// How many flushes have begun. What was written before the last one can't be undone.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Bytes that the writes take: those in the buffer, and those that are being flushed.
    pub(crate) fn memory(&self) -> usize {
        let progress = self.progress.lock();
        let flushing = progress.flushing.as_ref();
        flushing.map_or(0, |writes| writes.memory()) + self.buffer.lock().memory()
    }

    /// Whether a key may have been flushed as deleted.
    pub(crate) fn has_deletions(&self) -> bool {
        self.has_deletions.load(Ordering::Acquire)
    }

    /// Takes the writes out of the buffer. What is returned must be dropped or spawned without these locks.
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
        let mut writes = buffer.take_writes();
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
            _turn: self.key_queues.enter(Key::EMPTY),
            _running: running,
            _queued: queued,
        })
    }

    /// Waits for something that a flush needs, unless the transaction is rolled back meanwhile.
    pub(super) async fn unless_rolled_back<F: Future>(&self, wait: F) -> Result<F::Output> {
        let (handle, registration) = AbortHandle::new_pair();
        {
            let mut progress = self.progress.lock();
            if progress.has_ended || progress.failure.is_some() {
                return Err(Error::TransactionEnded);
            }
            progress.waits.push(handle);
        }
        let waited = Abortable::new(wait, registration).await;
        waited.map_err(|_| Error::TransactionEnded)
    }

    async fn flush(
        &self,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
        generation: u64,
        writes: &MemBuffer,
    ) -> Result<()> {
        let Some(mutations) = Mutations::collect(writes, false)? else {
            return Ok(());
        };
        let is_lock = |item: &kvrpcpb::Mutation| matches!(item.op(), Op::Lock | Op::SharedLock);
        if mutations.items().iter().any(is_lock) {
            return Err(Error::invalid_argument(LOCKS_IN_PIPELINE));
        }
        let (primary, is_first, pause) = {
            let mut progress = self.progress.lock();
            let is_first = progress.primary.is_none();
            // Keys of which only the absence is checked are not locked, and can't be the primary.
            if is_first && !mutations.to_commit().is_empty() {
                progress.primary = Some(kvrpcpb::Mutation {
                    value: Bytes::new(),
                    ..mutations.items()[mutations.primary()].clone()
                });
            }
            let primary = progress
                .primary
                .as_ref()
                .map(|primary| primary.key.clone().into());
            let primary = primary.unwrap_or_else(|| mutations.primary_key());
            (
                primary,
                is_first,
                progress.time.pause(self.options.write_throttle),
            )
        };
        if !pause.is_zero() {
            let end = io.sleep_until(io.now() + pause, Why::WriteThrottle);
            self.unless_rolled_back(end).await?;
        }
        let mut call = Call::new(io, call_options, budget::PREWRITE_MS).in_background();
        if !pause.is_zero() {
            call.record(&Measure::WriteThrottle(pause));
        }
        let (items, weight) = (mutations.items(), Mutations::weight);
        let split = presplit(&self.cluster, &call, items, |item| &item.key, weight);
        self.unless_rolled_back(split).await?;
        let (began, ttl) = (io.now(), call_options.config.txn.lock_ttl);
        let age = self
            .cluster
            .oracle
            .txn_age(self.start_ts, self.began, began);
        let limit = call_options.config.txn.max_age;
        if age > limit {
            return Err(Error::TransactionTooOld { age, limit });
        }
        let work = Flush {
            io,
            pipeline: self,
            mutations: &mutations,
            primary: primary.clone(),
            generation: match planted(Bug::RepeatGeneration) {
                true => 1,
                false => generation,
            },
            lock_ttl: ttl,
            alone: is_first.then(|| {
                (
                    mutations.primary(),
                    call_options.config.txn.commit_batch_bytes,
                )
            }),
        };
        let beats = Call::new(io, call_options, 0).in_background();
        let policy = Policy {
            batch_limit: call_options.config.txn.commit_batch_bytes,
            concurrency: self.options.flush_concurrency,
            // Readers can pass the other locks only once the primary is locked.
            first: is_first.then(|| mutations.primary()),
            continue_on_error: false,
        };
        let all = (0..mutations.len()).collect();
        let mut flushing = pin!(fan_out(&self.cluster, &mut call, &work, all, policy));
        let due = began + ttl / 2;
        let mut lock = PrimaryLock {
            key: primary,
            start_ts: self.start_ts,
            is_locked: false,
            raises_min_commit_ts: true,
            max_life: MAX_LIFE_PIPELINED,
            margin: ttl / 2,
        };
        let flushed = match is_first {
            true => {
                let alive = keep_alive(&beats, &self.cluster, lock.clone(), due, || true);
                match select(flushing.as_mut(), pin!(alive)).await {
                    Either::Left((flushed, _)) => flushed,
                    Either::Right(_) => flushing.await,
                }
            }
            false => flushing.await,
        };
        flushed?;
        let time = io.now() - began;
        beats.record(&Measure::Flush {
            keys: mutations.len() as u64,
            bytes: mutations.size() as u64,
            time,
        });
        let mut progress = self.progress.lock();
        progress.time.add(time);
        if is_first && progress.primary.is_some() && !progress.has_ended {
            lock.is_locked = true;
            let cluster = self.cluster.clone();
            progress.heartbeats = Some(Heartbeats::start(
                io,
                call_options.clone(),
                cluster,
                lock,
                due,
            ));
        }
        Ok(())
    }

    /// What this transaction has written to keys that its buffer does not know: `None` for nothing, empty for
    /// a deletion. (client-go: `BufferBatchGetter`)
    pub(crate) async fn read(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        keys: &[Key],
    ) -> Result<Vec<Option<Bytes>>> {
        let (flushing, range) = {
            let progress = self.progress.lock();
            progress.check()?;
            if progress.has_ended && self.generation() > 0 {
                return Err(Error::TransactionEnded);
            }
            let is_first = progress.flushing.is_some() && self.generation() == 1;
            let range = progress.range.clone().filter(|_| !is_first);
            (progress.flushing.clone(), range)
        };
        let mut found = vec![None; keys.len()];
        if let Some(flushing) = flushing {
            for (key, found) in keys.iter().zip(&mut found) {
                *found = flushing.get(key)?;
            }
        }
        let may_be_flushed = |key: &Key| range.as_ref().is_some_and(|range| range.contains(key));
        let unknown = keys.iter().zip(&found).filter(|(_, found)| found.is_none());
        let unknown = unknown
            .map(|(key, _)| key)
            .filter(|key| may_be_flushed(key));
        let mut unknown: Vec<Key> = unknown.cloned().collect();
        if unknown.is_empty() {
            return Ok(found);
        }
        unknown.sort();
        unknown.dedup();
        let flushed = self.read_flushed(io, call_options, &unknown).await?;
        if flushed.len() < unknown.len() {
            // What is not found was never written, or others have removed its lock. The primary goes first.
            self.check_primary(io, call_options).await?;
        }
        for (key, found) in keys.iter().zip(&mut found) {
            if let Ok(place) = flushed.binary_search_by(|(at, _)| at.cmp(key)) {
                *found = Some(flushed[place].1.clone());
            }
        }
        Ok(found)
    }

    async fn check_primary(&self, io: &Io<'_>, call_options: &CallOptions) -> Result<()> {
        let primary = {
            let progress = self.progress.lock();
            // A clone may have ended the transaction during the read.
            progress.check_open()?;
            // Heartbeats start once the primary is locked.
            let primary = progress
                .primary
                .as_ref()
                .filter(|_| progress.heartbeats.is_some());
            primary.map(|primary| Key::from(primary.key.clone()))
        };
        let Some(primary) = primary else {
            return Ok(());
        };
        match self
            .read_flushed(io, call_options, &[primary])
            .await?
            .is_empty()
        {
            true => Err(lost_locks()),
            false => Ok(()),
        }
    }

    /// What the locks of this transaction hold, sorted by key.
    async fn read_flushed(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        keys: &[Key],
    ) -> Result<Vec<(Key, Bytes)>> {
        let mut call = Call::new(io, call_options, budget::READ_MS);
        let policy = Policy {
            batch_limit: BATCH_SIZE,
            concurrency: call_options.config.txn.commit_concurrency,
            first: None,
            continue_on_error: false,
        };
        let found = Mutex::new(Vec::new());
        let work = KeyWork {
            items: keys,
            key: key_of,
            weight: |_: &Key| 1,
            // Only leaders have the locks of a moment ago.
            options: SendOptions::new(Kind::Write),
            request: |keys: Vec<&Key>| kvrpcpb::BufferBatchGetRequest {
                keys: to_bytes(keys),
                version: self.start_ts.as_u64(),
                ..Default::default()
            },
            on_answer: |_, reply: kvrpcpb::BufferBatchGetResponse| {
                if let Some(error) = reply.error {
                    return Err(KeyFailure::from(*error).into_error());
                }
                let mut found = found.lock();
                for pair in reply.pairs {
                    if let Some(error) = pair.error {
                        return Err(KeyFailure::from(*error).into_error());
                    }
                    found.push((Key::from(pair.key), pair.value));
                }
                Ok(())
            },
        };
        let all = (0..keys.len()).collect();
        fan_out(&self.cluster, &mut call, &work, all, policy).await?;
        let mut found = found.into_inner();
        found.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        Ok(found)
    }

    /// Flushes what is left, and gives the locks to the commit, which ends them whatever its outcome is. `None`
    /// if nothing was flushed: what there is to commit is in the buffer.
    ///
    /// # Errors
    ///
    /// A flush has failed, or the deadline has passed.
    pub(crate) async fn finish(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
    ) -> Result<Option<Flushed>> {
        let waits = !planted(Bug::CommitBeforeFlush);
        loop {
            let flush = {
                let mut progress = self.progress.lock();
                progress.check_open()?;
                if self.generation() == 0 {
                    progress.has_ended = true;
                    return Ok(None);
                }
                if progress.flushing.is_none() || !waits {
                    let mut buffer = self.buffer.lock();
                    if buffer.is_empty() {
                        if self.cluster.background.is_closed() {
                            return Err(Error::Closed);
                        }
                        return Ok(progress.hand_over(self));
                    }
                    Some(self.begin_flush(&mut progress, &mut buffer)?)
                } else {
                    None
                }
            };
            if let Some(flush) = flush {
                flush.spawn(io, call_options.clone());
            }
            if waits {
                self.wait_for_flush(io, call_options).await?;
            }
        }
    }

    /// Ends the transaction. What is returned removes its locks, once the running flush has ended. `None`:
    /// there are none, or it has ended already.
    pub(crate) fn roll_back(
        self: &Arc<Self>,
        call_options: Arc<CallOptions>,
    ) -> Option<impl FnOnce(Io<'static>) -> BoxFuture<'static, ()> + Send + use<>> {
        {
            let mut progress = self.progress.lock();
            // After a failed flush the removal has begun by itself, and is only waited for.
            let has_ended = std::mem::replace(&mut progress.has_ended, true);
            if (has_ended && progress.failure.is_none()) || self.generation() == 0 {
                return None;
            }
            // Nobody has to wait for the locks any more, and the flush for nobody.
            progress.heartbeats = None;
            progress.waits.drain(..).for_each(|wait| wait.abort());
        }
        self.abandoned.set();
        let (pipeline, running) = (self.clone(), self.cluster.background.enter());
        let turn = self.key_queues.enter(Key::EMPTY);
        Some(move |io| -> BoxFuture<'static, ()> {
            boxed(async move {
                let _running = running;
                turn.wait().await;
                let (flushed, has_failed) = {
                    let mut progress = pipeline.progress.lock();
                    (progress.hand_over(&pipeline), progress.failure.is_some())
                };
                let Some(Flushed { primary, locks }) = flushed else {
                    return;
                };
                let primary_rolled_back = async {
                    if has_failed {
                        pipeline
                            .roll_back_primary(&io, &call_options, primary.key)
                            .await;
                    }
                };
                let ending = TxnOutcome::RolledBack;
                let removed = locks.end(&io, &pipeline.cluster, &call_options, ending);
                let both = pin!(join(primary_rolled_back, removed));
                let removed = unattended::limit(&io, &pipeline.cluster, both).await;
                io.report_cleanup(locks.start_ts, removed.and_then(|((), removed)| removed));
            })
        })
    }

    /// Writes a rollback record, whether the primary is locked or not. Requests of a failed flush may still be
    /// under way: they can't lock the primary then, so others need not wait for the locks that they leave.
    async fn roll_back_primary(&self, io: &Io<'_>, call_options: &CallOptions, primary: Bytes) {
        let mut call = Call::new(io, call_options, budget::CLEANUP_MS).in_background();
        let request = |_: &CachedRegion| kvrpcpb::BatchRollbackRequest {
            start_version: self.start_ts.as_u64(),
            keys: vec![primary.clone()],
            ..Default::default()
        };
        let (key, options) = (Key::from(primary.clone()), SendOptions::new(Kind::Write));
        // If this rollback fails, a late lock expires by its TTL.
        let _ = send_to(
            &self.cluster,
            &mut call,
            LookupKey::At(&key),
            &options,
            request,
        )
        .await;
    }
}

impl FlushProgress {
    fn hand_over(&mut self, pipeline: &Pipeline) -> Option<Flushed> {
        self.has_ended = true;
        self.heartbeats = None;
        let (primary, range) = (self.primary.take()?, self.range.take()?);
        let locks = FlushedLocks {
            start_ts: pipeline.start_ts,
            range,
            concurrency: pipeline.options.resolve_concurrency,
        };
        Some(Flushed { primary, locks })
    }
}

fn lost_locks() -> Error {
    Error::Restart {
        message: "the transaction has lost its locks, which had expired".into(),
    }
}

/// A lock would replace what was flushed for the key before, and TiKV panics when it is read back.
pub(crate) const LOCKS_IN_PIPELINE: &str =
    "a pipelined transaction locks the keys that it writes, and cannot lock others";

/// How many keys one request reads.
const BATCH_SIZE: usize = 5120;

/// A flush that has begun. Its end is noted also if the driver drops it.
struct RunningFlush {
    pipeline: Arc<Pipeline>,
    generation: u64,
    writes: Arc<MemBuffer>,
    result: Result<()>,
    // Dropped after the end was noted.
    _turn: Turn,
    _running: BackgroundTask,
    _queued: Counted,
}

impl RunningFlush {
    fn spawn(self, io: &Io<'_>, call_options: Arc<CallOptions>) {
        io.spawn("flush", move |io| async move {
            let mut this = self;
            let (pipeline, writes) = (this.pipeline.clone(), this.writes.clone());
            this.result = {
                let flush = pin!(pipeline.flush(&io, &call_options, this.generation, &writes));
                let abandoned = pipeline.abandoned.wait();
                let flushed = unattended::limit_after(&io, &pipeline.cluster, abandoned, flush);
                flushed.await.and_then(|flushed| flushed)
            };
            // The application may be busy elsewhere, while others wait for locks that can't be committed.
            let removal = this.result.as_ref().err().and_then(|error| {
                pipeline.progress.lock().fail(error.clone());
                pipeline.roll_back(call_options)
            });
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
