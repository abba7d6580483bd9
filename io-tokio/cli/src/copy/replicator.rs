//! The work of a mirror: a first copy, and then the change feed.
//!
//! After a temporary error it starts again from the checkpoint in the target, as a new process would.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::time::Duration;

use tikv::{Error, KeyRange, TransactionClient};
use tokio::time::{Instant, sleep};

use super::batch::{Batcher, RESERVED};
use super::client::{Client, Comparison, Difference, Mutation, rows_of};
use super::meter::Meter;
use super::mirror_state::{self, Claim, Location, MirrorState};
use crate::args::MirrorArgs;
use crate::failure::{Failure, cause, of_target};

/// Transactions run one after the other, so they are larger than those of an import.
const BATCH_BYTES: usize = 4 << 20;
/// A source transaction of any size must fit into this time. The retries of each request have their own limit.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3600);
/// With a weight, the backoff budgets apply despite that timeout, and an outage ends the attempt.
const WRITE_BACKOFF_WEIGHT: NonZeroU32 = NonZeroU32::new(2).unwrap();
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Replicator<'a> {
    source: &'a TransactionClient,
    target: &'a TransactionClient,
    options: &'a MirrorArgs,
    meter: &'a Meter,
    /// The state of a mirror that begins with this process.
    new: MirrorState,
    /// The last state that is known to be stored; `None` before the first claim.
    state: RefCell<Option<MirrorState>>,
    started: Instant,
    progressed: Cell<Instant>,
}

impl<'a> Replicator<'a> {
    /// Refuses what can't be mirrored. Writes nothing.
    pub(super) async fn new(
        source: &'a TransactionClient,
        target: &'a TransactionClient,
        options: &'a MirrorArgs,
        meter: &'a Meter,
    ) -> Result<Self, Failure> {
        let range = options.range.nonempty_range()?;
        let (from, to) = (Location::of(source), Location::of(target));
        // Clusters that were restored from the same disks have the same id, as have simulated ones.
        if from == to {
            let others = addresses(target).await.map_err(of_target)?;
            if !addresses(source).await?.is_disjoint(&others) {
                let hint = "check `--target` and `--target-keyspace`";
                return Err(format!("the target is the source itself; {hint}").into());
            }
        }
        // Without a split, since the mirror may still be refused.
        drop(source.watch(range.clone()).without_splits().await?);
        let reverse = mirror_state::overlapping(source, &range).await?;
        if reverse.iter().any(|stored| stored.source == to) {
            let message = "the source is a mirror of the target, which would be a replication \
                           loop; end that mirror with `--forget` first";
            return Err(message.into());
        }
        let (now, started) = (source.current_timestamp().await?, Instant::now());
        Ok(Replicator {
            source,
            target,
            options,
            meter,
            new: MirrorState::new(&range, from, now),
            state: RefCell::new(None),
            started,
            progressed: Cell::new(started),
        })
    }

    /// The stored state, and the age of its timestamp.
    pub(super) fn status(&self) -> Option<(MirrorState, Duration)> {
        let state = self.state.borrow().clone()?;
        // It needs neither a response of the source, nor a local clock that agrees with PD's.
        let now = self.new.timestamp().to_time() + self.started.elapsed();
        let lag = now.duration_since(state.timestamp().to_time());
        Some((state, lag.unwrap_or_default()))
    }

    /// The time since the last write to the target.
    pub(super) fn stalled_for(&self) -> Duration {
        self.progressed.get().elapsed()
    }

    /// Runs until an error that is not temporary, or with `--once` until the target has caught up.
    pub(super) async fn run(&self) -> Result<(), Failure> {
        while let Err(failure) = self.attempt().await {
            let is_temporary = cause(&failure).is_some_and(|error| {
                error.is_temporary() || error.is_undetermined() || error.is_retryable()
            });
            // Attempts renew the barrier, which must not hold back GC for ever.
            if !is_temporary || self.stalled_for() >= self.options.barrier_ttl {
                return Err(failure);
            }
            self.meter
                .warn(format!("retrying after an error: {failure}"));
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    async fn attempt(&self) -> Result<(), Failure> {
        let mut state = self.claim().await?;
        let watch = self.source.watch(state.bounds.range());
        // The barrier protects the snapshot of the first copy, too.
        let watch = watch.barrier(&state.barrier_name(), self.options.barrier_ttl);
        let watch = self.options.feed.apply(watch);
        let mut feed = watch.after(state.timestamp()).await?;
        state = self.copy(state).await?;
        while !self.options.once || state.timestamp() < self.new.timestamp() {
            // Requesting a batch moves the barrier, so each checkpoint is stored, even without changes.
            let batch = feed.try_next().await?.ok_or(Error::Closed)?;
            let changes = batch.changes.into_iter().map(|it| (it.key, it.value));
            let changes: Vec<_> = changes.filter(|it| !it.0.starts_with(RESERVED)).collect();
            let size =
                |(key, value): &Mutation| key.len() + value.as_deref().map_or(0, <[u8]>::len);
            let bytes = changes.iter().map(size).sum();
            self.meter.pace(bytes).await;
            let next = state.at(batch.checkpoint, None);
            state = self.advance(&state, next, &changes).await?;
            self.meter.add(changes.len(), bytes);
        }
        Ok(())
    }

    async fn claim(&self) -> Result<MirrorState, Failure> {
        let overwrite = self.options.overwrite;
        let (own, claim) = match self.state.borrow().clone() {
            None => (self.new.clone(), Claim::First { overwrite }),
            Some(state) => (state, Claim::Repeated),
        };
        let claimed = mirror_state::claim(self.target, &own, claim).await;
        let state = claimed.map_err(of_target)?;
        let is_first = self.state.replace(Some(state.clone())).is_none();
        if is_first && overwrite && state != self.new {
            self.meter
                .warn("resuming from the checkpoint; to copy again, `--forget` it first");
        }
        Ok(state)
    }

    /// Completes the first copy. It writes only the differences, so it also replaces earlier data.
    async fn copy(&self, mut state: MirrorState) -> Result<MirrorState, Failure> {
        let Some(from) = state.copy_from.clone() else {
            return Ok(state);
        };
        let rest = KeyRange::new(from.0, state.bounds.range().end().cloned());
        let snapshot = self.source.snapshot_at(state.timestamp());
        let mut rows = rows_of(snapshot.scan(rest.clone()).prefetch(1));
        let mut batcher = Batcher::new(Some(rest), self.meter.batch_bytes(BATCH_BYTES));
        let target = Client::Transactional(self.target.clone());
        while let Some(batch) = batcher.next(&mut rows).await? {
            let (count, bytes) = (batch.rows.len(), batch.size());
            self.meter.pace(bytes).await;
            let found = target.current_rows(&batch).await.map_err(of_target)?;
            let span = batch.span.unwrap_or_default();
            let mut comparison = Comparison::new(batch.rows, found);
            while let Some(chunk) = comparison.next_chunk().await.map_err(of_target)? {
                let copy_from = match comparison.is_finished() {
                    true => span.end().filter(|_| !batch.is_last),
                    false => Some(span.start()),
                };
                let next = state.at(state.timestamp(), copy_from.cloned());
                let mutations: Vec<_> = chunk.iter().map(Difference::mutation).collect();
                state = self.advance(&state, next, &mutations).await?;
            }
            self.meter.add(count, bytes);
        }
        Ok(state)
    }

    async fn advance(
        &self,
        state: &MirrorState,
        next: MirrorState,
        mutations: &[Mutation],
    ) -> Result<MirrorState, Failure> {
        let target = self.target.with_timeout(WRITE_TIMEOUT);
        let target = target.with_backoff_weight(WRITE_BACKOFF_WEIGHT);
        let advanced = mirror_state::advance(&target, state, &next, mutations).await;
        advanced.map_err(of_target)?;
        self.state.replace(Some(next.clone()));
        self.progressed.set(Instant::now());
        Ok(next)
    }
}

/// The addresses of a cluster's stores.
async fn addresses(client: &TransactionClient) -> tikv::Result<BTreeSet<std::sync::Arc<str>>> {
    let stores = client.regions().stores().await?;
    Ok(stores.into_iter().map(|store| store.address).collect())
}
