//! The work of a mirror: a first copy, and then the change feed.
//!
//! After a temporary error it repeats only the step that has failed, so an outage of the target
//! does not discard the backlog that the feed has read.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::future::join;
use tikv::feed::{ChangeBatch, ChangeFeed};
use tikv::{Error, KeyRange, Timestamp};
use tokio::time::{Instant, sleep, timeout};

use super::admission::{Admission, admit, check_consent};
use super::link::{Link, needs_records, samples};
use super::ownership::{self, OwnershipLost};
use crate::args::MirrorArgs;
use crate::background::note;
use crate::copy::batch::{Batch, Batcher, Mutation, RESERVED, ROW_OVERHEAD};
use crate::copy::client::{Client, rows_of};
use crate::copy::comparison::{Comparison, Difference};
use crate::copy::records::{self, Ended, IncompleteSource, MirrorState, Record};
use crate::copy::tally::Tally;
use crate::copy::text::Digits;
use crate::copy::{RETRY_DELAY, SILENCE_MAX, WRITE_BACKOFF_WEIGHT};
use crate::failure::{AT_SOURCE, Failure, is_temporary, message, of_target};
use crate::lease::Lease;
use crate::output::counted;
use crate::steps::{StepLimit, StepRunner, step_len};

/// Transactions run one after the other, so they are larger than those of an import.
const COPY_BYTES: usize = 4 << 20;
/// A mirror that is behind writes up to so many changes at once, since each transaction takes
/// several round trips.
const CHANGES_BYTES: usize = 16 << 20;
/// The wait for a further batch of a backlog, which the feed may have to read from its disk.
const BACKLOG_WAIT: Duration = Duration::from_millis(10);
/// An idle mirror reads the source's records this often.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A mirror that does not write reads its checkpoint this often.
const OWNERSHIP_INTERVAL: Duration = Duration::from_secs(2);
/// A source transaction of any size must fit into this time. The retries of each request have their
/// own limit.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3600);
/// A write that can be divided is given up after this time, and continues in smaller ones.
const DIVISIBLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A mirror that can do without the source's records tries again after this time.
const RECORDS_BACKOFF: Duration = Duration::from_secs(30);
/// The longest wait for each write of the process that has taken over.
const SUCCESSOR_TIME: Duration = Duration::from_secs(300);

pub(crate) struct Replicator<'a> {
    link: Link<'a>,
    options: &'a MirrorArgs,
    /// The source's timestamp at the start of this process, and the local time of that.
    started: (Timestamp, Instant),
    /// The last state that is known to be stored; `None` before the claim.
    state: RefCell<Option<MirrorState>>,
    /// The writes of this process in the first copy.
    copied: RefCell<Tally>,
    /// The deletions of the feed that this process has written.
    followed_deletions: Cell<u64>,
    /// The time of the last write to the target.
    progressed: Cell<Instant>,
    /// The size of the writes after one has taken too long.
    step_limit: Cell<Option<StepLimit>>,
}

/// The changes of the source that have one commit timestamp. They are written together.
struct Commit {
    at: Timestamp,
    mutations: Vec<Mutation>,
}

impl Commit {
    fn size(&self) -> usize {
        counted_bytes(&self.mutations)
    }
}

impl<'a> Replicator<'a> {
    /// Refuses what can't be mirrored. Writes nothing.
    pub(crate) async fn new(link: Link<'a>, options: &'a MirrorArgs) -> Result<Self, Failure> {
        link.check_possible().await?;
        Ok(Replicator {
            started: (link.source.current_timestamp().await?, Instant::now()),
            link,
            options,
            state: RefCell::new(None),
            copied: RefCell::new(Tally::partial()),
            followed_deletions: Cell::new(0),
            progressed: Cell::new(Instant::now()),
            step_limit: Cell::new(None),
        })
    }

    /// The stored state, and the age of its timestamp.
    pub(super) fn status(&self) -> Option<(MirrorState, Duration)> {
        let state = self.state.borrow().clone()?;
        // It needs neither a response of the source, nor a local clock that agrees with PD's.
        let now = self.started.0.to_time() + self.started.1.elapsed();
        let lag = now.duration_since(state.timestamp().to_time());
        Some((state, lag.unwrap_or_default()))
    }

    /// The keys that this process has deleted.
    pub(super) fn deleted(&self) -> u64 {
        self.copied.borrow().deleted + self.followed_deletions.get()
    }

    /// Runs until an error that is not temporary, or with `--once` until the target has caught up.
    pub(crate) async fn run(&self) -> Result<(), Failure> {
        let mut state = Box::pin(self.start()).await?;
        let lease = Lease::new(
            self.link.source,
            state.barrier_name(),
            self.options.barrier_ttl,
        );
        let ended = Box::pin(self.replicate(&mut state, &lease)).await;
        match ended.as_ref().err().and_then(|it| it.downcast_ref()) {
            Some(OwnershipLost::Forgotten) => {
                self.state.take();
                self.refuse_restart(&state).await?;
                // This process may have set it again after its removal.
                lease.remove().await;
            }
            Some(OwnershipLost::TakenOver) if !self.options.once => {
                self.state.take();
                self.wait_for_successor(state.clone()).await;
                if self.stored().await == Ok(None) {
                    self.refuse_restart(&state).await?;
                }
            }
            _ => {}
        }
        ended
    }

    /// Waits until the process that has taken over has caught up. Two services that restart at once
    /// would otherwise keep reading the backlog, and displace each other before they write it.
    async fn wait_for_successor(&self, mut last: MirrorState) {
        self.link
            .meter
            .warn("another mirror has taken over; this one ends when that has caught up");
        let mut changed = Instant::now();
        while changed.elapsed() < SUCCESSOR_TIME
            && let Ok(Some(Record::Mirror(stored))) = self.stored().await
            && (stored.copy_from.is_some() || stored.timestamp().as_u64() < stored.owner.0)
        {
            if (stored.timestamp(), &stored.copy_from) != (last.timestamp(), &last.copy_from) {
                (last, changed) = (stored, Instant::now());
                self.link.meter.add(0, 0);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Without `--overwrite`, a restart is refused anyway while the target has rows.
    async fn refuse_restart(&self, state: &MirrorState) -> Result<(), Failure> {
        if !self.options.overwrite {
            return Ok(());
        }
        let target = self.link.target;
        self.retry(async || {
            ownership::refuse_restart(target, state)
                .await
                .map_err(of_target)
        })
        .await
    }

    async fn stored(&self) -> tikv::Result<Option<Record>> {
        ownership::read(&self.link.target.snapshot().await?, &self.link.range).await
    }

    /// Claims the range.
    async fn start(&self) -> Result<MirrorState, Failure> {
        let (link, options) = (&self.link, self.options);
        let (claim, state) = loop {
            let admitted = self.retry(async || admit(link, options, self.started.0).await);
            let claim = match admitted.await? {
                Admission::Start(claim, _) => claim,
                Admission::Refuse(refusal, _) => return Err(refusal),
            };
            let taken = self
                .retry(async || claim.take(link.target).await.map_err(of_target))
                .await;
            if taken.as_ref().is_err_and(|it| it.is::<OwnershipLost>()) {
                self.refuse_restart(&claim.state).await?;
            }
            match taken? {
                Some(state) => break (claim, state),
                None if self.has_time_left() => sleep(RETRY_DELAY).await,
                None => return Err("other copies keep starting or ending in this range".into()),
            }
        };
        // Mirrors that start together see each other only now.
        let checked = self.retry(async || {
            let upstream = link.check_direction(&state).await?;
            match claim.is_new() && options.overwrite {
                true => records::check_complete(&upstream),
                false => Ok(()),
            }
        });
        if let Err(refusal) = checked.await {
            if claim.is_new() {
                self.retry(async || claim.undo(link.target).await.map_err(of_target))
                    .await?;
            }
            return Err(refusal);
        }
        // The first copy removes the record by which `--forget` would find an earlier barrier.
        for record in &claim.records {
            if let Record::Ended(Ended { mirror, .. }) = record
                && mirror.source == state.source
            {
                Lease::new(link.source, mirror.barrier_name(), options.barrier_ttl)
                    .remove()
                    .await;
            }
        }
        if options.overwrite && !claim.is_new() {
            link.meter.warn("resuming from the checkpoint, so `--overwrite` does not affect the keys that are copied already; `--verify` compares the clusters; to copy again, `--forget` it first");
        }
        self.state.replace(Some(state.clone()));
        Ok(state)
    }

    async fn replicate(&self, state: &mut MirrorState, lease: &Lease) -> Result<(), Failure> {
        let lost = self.wait_for_loss(state.clone());
        let work = async {
            // The barrier protects the snapshot of the first copy, too.
            self.retry(async || Ok(lease.resume(state.timestamp()).await?))
                .await?;
            self.retry(async || self.copy(state, lease).await).await?;
            self.follow(state, lease).await
        };
        let work = async {
            tokio::select! {
                biased;
                ended = Box::pin(work) => ended,
                lost = Box::pin(lost) => Err(lost.into()),
            }
        };
        lease.during(work).await?;
        // The next run expects the barrier where this one leaves it.
        self.advance(state, state.clone(), &[], false, lease)
            .await?;
        match state.is_complete() {
            true => Ok(()),
            false => Err(IncompleteSource(
                "another mirror has not finished writing the range".into(),
            )
            .into()),
        }
    }

    /// Waits until this process may no longer write. Each write checks that too, but a mirror whose
    /// source is lost makes none, and must still notice its end.
    async fn wait_for_loss(&self, own: MirrorState) -> OwnershipLost {
        loop {
            sleep(OWNERSHIP_INTERVAL).await;
            if self.progressed.get().elapsed() >= OWNERSHIP_INTERVAL
                && let Ok(stored) = self.stored().await
                && let Err(lost) = ownership::owned(stored, &own)
            {
                return lost;
            }
        }
    }

    /// Completes the first copy. It writes only the differences, so it also replaces earlier data.
    async fn copy(&self, state: &mut MirrorState, lease: &Lease) -> Result<(), Failure> {
        let Some(rest) = state.uncopied() else {
            return Ok(());
        };
        let mut template = state.clone();
        self.link.check_history(&mut template).await?;
        self.link.read_origins(&mut template).await?;
        let mut rows = rows_of(
            self.link.source.snapshot_at(state.timestamp()),
            rest.clone(),
        );
        let mut batcher = Batcher::new(Some(rest), self.link.meter.batch_bytes(COPY_BYTES));
        let mut last_read = Instant::now();
        let mut next = batcher.next(&mut rows).await?;
        while let Some(batch) = next {
            if last_read.elapsed() >= SILENCE_MAX {
                self.link.check_history(&mut state.clone()).await?;
            }
            last_read = Instant::now();
            let (read, written) = join(
                batcher.next(&mut rows),
                self.copy_batch(batch, state, &template, lease),
            )
            .await;
            written?;
            next = read?;
        }
        if state.consent.is_some() {
            let copied = self.copied.borrow();
            let (rows, deleted) = (counted(copied.written(), "row"), copied.deleted);
            note(format!(
                "the first copy is complete: {rows} written, {deleted} deleted"
            ));
        }
        Ok(())
    }

    /// `template` is the next state apart from its position.
    async fn copy_batch(
        &self,
        batch: Batch,
        state: &mut MirrorState,
        template: &MirrorState,
        lease: &Lease,
    ) -> Result<(), Failure> {
        let (count, bytes) = (batch.rows.len(), batch.size());
        self.link.meter.pace(bytes).await;
        let target = Client::Transactional(self.link.target.clone());
        let found = target
            .current_rows(&batch, &StepRunner::default())
            .await
            .map_err(of_target)?;
        let end = batch
            .span
            .as_ref()
            .and_then(KeyRange::end)
            .filter(|_| !batch.is_last);
        let mut comparison = Comparison::new(batch.rows, found);
        while let Some(chunk) = comparison.next_chunk().await.map_err(of_target)? {
            // The target may have changed since the start.
            let mut copied = self.copied.borrow().clone();
            copied.add(&chunk);
            check_consent(self.options, Some(state), &copied)?;
            let mut rest = &chunk[..];
            // Even an empty chunk moves the position.
            loop {
                let len = step_len(self.step_limit.get(), rest.iter().map(Difference::size));
                let part = &rest[..len];
                let copy_from = if len == rest.len() && comparison.is_finished() {
                    end.cloned()
                } else {
                    part.last().map(|last| last.key().next())
                };
                let next = template.at(state.timestamp(), copy_from);
                let mutations: Vec<_> = part.iter().map(Difference::mutation).collect();
                if self
                    .advance(state, next, &mutations, len > 1, lease)
                    .await?
                {
                    self.copied.borrow_mut().add(part);
                    rest = &rest[len..];
                    if rest.is_empty() {
                        break;
                    }
                }
            }
        }
        self.link.meter.add(count, bytes);
        Ok(())
    }

    async fn follow(&self, state: &mut MirrorState, lease: &Lease) -> Result<(), Failure> {
        let (link, options) = (&self.link, self.options);
        let is_done = |state: &MirrorState| options.once && state.timestamp() >= self.started.0;
        if is_done(state) {
            return Ok(());
        }
        let watch = || {
            options
                .feed
                .apply(link.source.watch(link.range.clone()))
                .after(state.timestamp())
        };
        let mut last_read = Instant::now();
        let mut feed = self.retry(async || Ok(watch().await?)).await?;
        let limit = link
            .meter
            .batch_bytes(CHANGES_BYTES.min(options.feed.max_bytes.unwrap_or(usize::MAX)));
        let (mut next_origins, mut unavailable_until) = (Instant::now(), Instant::now());
        let mut backlog = Backlog::default();
        while !is_done(state) {
            if backlog.commits.is_empty() {
                if let Some(error) = backlog.error.filter(|error| !error.is_temporary()) {
                    return Err(error.into());
                }
                let first = self
                    .retry(async || Ok(feed.try_next().await?.ok_or(Error::Closed)?))
                    .await?;
                backlog = with_backlog(first, &mut feed, limit).await;
            }
            let commits = &backlog.commits;
            let len = step_len(self.step_limit.get(), commits.iter().map(Commit::size));
            let checkpoint = if len == commits.len() {
                feed.checkpoint()
            } else {
                commits[len - 1].at
            };
            let changes = commits[..len].iter().flat_map(|it| &it.mutations);
            let changes: Vec<_> = changes.cloned().collect();
            // Each checkpoint is stored, even without changes, so that the barrier can move.
            let mut next = state.at(checkpoint, None);
            let is_due =
                !changes.is_empty() || state.source_incomplete || Instant::now() >= next_origins;
            if is_due && Instant::now() >= unavailable_until {
                if !self.read_origins(&mut next).await? {
                    unavailable_until = Instant::now() + RECORDS_BACKOFF;
                }
                next_origins = Instant::now() + CHECK_INTERVAL;
            }
            if last_read.elapsed() >= SILENCE_MAX {
                self.retry(async || link.check_history(&mut state.clone()).await)
                    .await?;
            }
            last_read = Instant::now();
            let bytes = changes.iter().map(size).sum();
            link.meter.pace(bytes).await;
            if !self.advance(state, next, &changes, len > 1, lease).await? {
                continue;
            }
            backlog.commits.drain(..len);
            link.meter.add(changes.len(), bytes);
            let deletions = changes.iter().filter(|(_, value)| value.is_none()).count();
            self.followed_deletions.update(|it| it + deletions as u64);
        }
        Ok(())
    }

    /// Returns `false` if the mirror goes on without the source's records.
    async fn read_origins(&self, next: &mut MirrorState) -> Result<bool, Failure> {
        if needs_records(next) {
            return self
                .retry(async || self.link.read_origins(next).await)
                .await
                .map(|()| true);
        }
        let source = &self.link.source.with_timeout(CHECK_INTERVAL);
        let link = Link {
            source,
            range: self.link.range.clone(),
            ..self.link
        };
        match link.read_origins(next).await {
            Err(failure) if is_temporary(&failure) => {
                link.meter
                    .warn(format!("{AT_SOURCE}{}", records::unavailable(failure)));
                Ok(false)
            }
            read => read.map(|()| true),
        }
    }

    /// Writes data together with the next state. Returns `false` if a write that `is_divisible` has
    /// taken too long. It has no effect then, and the caller continues with a smaller one.
    async fn advance(
        &self,
        state: &mut MirrorState,
        mut next: MirrorState,
        mutations: &[Mutation],
        is_divisible: bool,
        lease: &Lease,
    ) -> Result<bool, Failure> {
        next.samples = samples(&state.samples, mutations);
        next.barrier = lease.stored().map(|at| Digits(at.as_u64()));
        let target = self.link.target.with_timeout(WRITE_TIMEOUT);
        let target = target.with_backoff_weight(WRITE_BACKOFF_WEIGHT);
        let timeout = if is_divisible {
            DIVISIBLE_TIMEOUT
        } else {
            WRITE_TIMEOUT
        };
        let writer = target.with_timeout(timeout);
        let bytes = counted_bytes(mutations);
        let write = async || {
            let started = Instant::now();
            let written = ownership::advance(&writer, state, &next, mutations).await;
            let took = started.elapsed();
            match written.map_err(of_target) {
                Ok(()) => {
                    self.step_limit.update(|it| it?.after_step(bytes, took));
                    Ok(true)
                }
                // The client gives up before its timeout if a backoff would end after that.
                Err(failure) if is_divisible && is_temporary(&failure) && took > timeout / 2 => {
                    self.link
                        .meter
                        .warn(format!("retrying after an error: {failure}"));
                    self.step_limit
                        .update(|it| Some(StepLimit::after_failed_step(it, bytes, took)));
                    Ok(false)
                }
                Err(failure) => Err(failure),
            }
        };
        // A smaller write has another next state, so this one must not be committed later.
        let settle = async || {
            ownership::settle(&target, state, &next)
                .await
                .map_err(of_target)
        };
        if !self.retry(write).await? && !self.retry(settle).await? {
            return Ok(false);
        }
        lease.on_progress(next.timestamp());
        self.link.meter.add(0, 0);
        self.progressed.set(Instant::now());
        self.state.replace(Some(next.clone()));
        *state = next;
        Ok(true)
    }

    /// Repeats a step after temporary errors, until the barrier would have expired.
    async fn retry<T>(
        &self,
        mut step: impl AsyncFnMut() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        loop {
            match Box::pin(step()).await {
                Err(failure) if is_temporary(&failure) && self.has_time_left() => {
                    let message = message(&failure);
                    self.link
                        .meter
                        .warn(format!("retrying after an error: {message}"));
                    sleep(RETRY_DELAY).await;
                }
                ended => return ended,
            }
        }
    }

    fn has_time_left(&self) -> bool {
        self.progressed.get().elapsed() < self.options.barrier_ttl
    }
}

/// The changes that were taken from the feed, and are not written yet.
#[derive(Default)]
struct Backlog {
    commits: Vec<Commit>,
    /// The error of the feed that came after them.
    error: Option<Error>,
}

/// The changes of a batch, and of those that are ready after it, up to about `limit` bytes.
async fn with_backlog(mut batch: ChangeBatch, feed: &mut ChangeFeed, limit: usize) -> Backlog {
    let mut commits = Vec::<Commit>::new();
    let mut bytes = 0;
    let until = Instant::now() + 10 * BACKLOG_WAIT;
    let error = loop {
        let changes = batch.changes.into_iter();
        for change in changes.filter(|it| !it.key.starts_with(RESERVED)) {
            let mutation = (change.key, change.value);
            bytes += size(&mutation) + ROW_OVERHEAD;
            match commits.last_mut() {
                Some(last) if last.at == change.commit_ts => last.mutations.push(mutation),
                _ => commits.push(Commit {
                    at: change.commit_ts,
                    mutations: vec![mutation],
                }),
            }
        }
        if bytes == 0 || bytes >= limit || Instant::now() >= until {
            break None;
        }
        match timeout(BACKLOG_WAIT, feed.try_next()).await {
            Ok(Ok(Some(next))) => batch = next,
            Ok(Err(error)) => break Some(error),
            Ok(Ok(None)) | Err(_) => break None,
        }
    };
    Backlog { commits, error }
}

/// The bytes that a write counts for.
fn counted_bytes(mutations: &[Mutation]) -> usize {
    mutations.iter().map(|it| size(it) + ROW_OVERHEAD).sum()
}

fn size((key, value): &Mutation) -> usize {
    key.len() + value.as_deref().map_or(0, <[u8]>::len)
}
