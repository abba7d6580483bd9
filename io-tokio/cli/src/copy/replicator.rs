//! The work of a mirror: a first copy, and then the change feed.
//!
//! After a temporary error it starts again from the checkpoint in the target, as a new process would.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use tikv::feed::{Change, ChangeFeed};
use tikv::{Error, KeyRange, Timestamp, TransactionClient};
use tokio::time::{Instant, sleep};

use super::batch::{Batcher, RESERVED, Row};
use super::checkpoint::{self, Checkpoint, Claim, Location};
use super::meter::Meter;
use super::store::{Comparison, Difference, Store, rows_of};
use crate::args::MirrorArgs;
use crate::failure::{Failure, cause, of_target, warn};

/// Transactions run one after the other, so they are larger than those of an import.
const BATCH_BYTES: usize = 4 << 20;
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Replicator<'a> {
    source: &'a TransactionClient,
    target: &'a TransactionClient,
    options: &'a MirrorArgs,
    range: KeyRange,
    /// The state of a mirror that begins with this process.
    new: Checkpoint,
    /// The last state that is known to be stored; `None` before the first claim.
    state: RefCell<Option<Checkpoint>>,
    started: Instant,
    progressed: Cell<Instant>,
    pub(super) meter: Meter,
}

impl<'a> Replicator<'a> {
    /// Refuses what can't be mirrored. Writes nothing.
    pub(super) async fn new(
        source: &'a TransactionClient,
        target: &'a TransactionClient,
        range: KeyRange,
        options: &'a MirrorArgs,
    ) -> Result<Self, Failure> {
        let (from, to) = (Location::of(source), Location::of(target));
        if from == to && share_a_store(source, target).await? {
            return Err(
                "the target is the source itself; check `--target` and `--target-keyspace`".into(),
            );
        }
        // Without a split, since the mirror may still be refused.
        drop(source.watch(range.clone()).without_splits().await?);
        let reverse = checkpoint::overlapping(source, &range).await?;
        if reverse.iter().any(|stored| stored.source == to) {
            let message = "the source is a mirror of the target, so changes would circulate; \
                           end that mirror with `--forget` first";
            return Err(message.into());
        }
        let (now, started) = (source.current_timestamp().await?, Instant::now());
        Ok(Replicator {
            new: Checkpoint::new(&range, from, now),
            state: RefCell::new(None),
            progressed: Cell::new(started),
            meter: Meter::new("starting", options.limit, true),
            source,
            target,
            options,
            range,
            started,
        })
    }

    /// The stored state, and the age of its timestamp.
    pub(super) fn status(&self) -> Option<(Checkpoint, Duration)> {
        let state = self.state.borrow().clone()?;
        // It needs neither a response of the source, nor a local clock that agrees with PD's.
        let now = self.new.timestamp().to_time() + self.started.elapsed();
        let lag = now.duration_since(state.timestamp().to_time());
        Some((state, lag.unwrap_or_default()))
    }

    /// Runs until an error that is not temporary, or with `--once` until the target has caught up.
    pub(super) async fn run(&self) -> Result<(), Failure> {
        loop {
            let Err(failure) = self.attempt().await else {
                return Ok(());
            };
            let is_temporary = cause(&failure).is_some_and(|error| {
                error.is_temporary() || error.is_undetermined() || error.is_retryable()
            });
            // Attempts renew the barrier, which must not hold back GC for ever.
            if !is_temporary || self.progressed.get().elapsed() >= self.options.barrier_ttl {
                return Err(failure);
            }
            let message = format!("the mirror goes on after an error: {failure}");
            self.meter.bar.suspend(|| warn(message));
            sleep(RETRY_DELAY).await;
        }
    }

    async fn attempt(&self) -> Result<(), Failure> {
        let overwrite = self.options.overwrite;
        let claim = match *self.state.borrow() {
            None => Claim::First { overwrite },
            Some(_) => Claim::Repeated,
        };
        let claimed = checkpoint::claim(self.target, &self.new, claim).await;
        let mut state = claimed.map_err(of_target)?;
        self.state.replace(Some(state.clone()));
        // Its barrier protects the snapshot of the first copy, too.
        let mut feed = self.watch(&state).await?;
        self.copy(&mut state).await?;
        while !self.options.once || state.timestamp() < self.new.timestamp() {
            // Requesting a batch moves the barrier, so each checkpoint is stored, even without changes.
            let batch = feed.try_next().await?.ok_or(Error::Closed)?;
            let changes = batch.changes.into_iter();
            let changes = changes.filter(|change| !change.key.starts_with(RESERVED));
            let differences: Vec<Difference> = changes.map(difference).collect();
            let size = |it: &Difference| it.wanted().map_or(it.key().len(), Row::size);
            let bytes = differences.iter().map(size).sum();
            self.meter.pace(bytes).await;
            self.advance(&mut state, batch.checkpoint, None, &differences)
                .await?;
            self.meter.add(differences.len(), bytes);
        }
        Ok(())
    }

    async fn watch(&self, state: &Checkpoint) -> tikv::Result<ChangeFeed> {
        let watch = self
            .source
            .watch(self.range.clone())
            .after(state.timestamp());
        let watch = watch.barrier(&state.barrier_name(), self.options.barrier_ttl);
        let watch = watch.max_bytes(self.options.max_bytes);
        match self.options.no_split {
            true => watch.without_splits().await,
            false => watch.await,
        }
    }

    /// Completes the first copy. It writes only the differences, so it also replaces earlier data.
    async fn copy(&self, state: &mut Checkpoint) -> Result<(), Failure> {
        let Some(from) = state.copy_from.clone() else {
            return Ok(());
        };
        let (at, rest) = (
            state.timestamp(),
            KeyRange::new(from.0, self.range.end().cloned()),
        );
        let mut rows = rows_of(self.source.snapshot_at(at).scan(rest.clone()).prefetch(1));
        let mut batcher = Batcher::new(Some(rest), self.meter.batch_bytes(BATCH_BYTES));
        let target = Store::Transactional(self.target.clone());
        while let Some(batch) = batcher.next(&mut rows).await? {
            let (count, bytes) = (batch.rows.len(), batch.size());
            self.meter.pace(bytes).await;
            let found = target.counterpart(&batch).await.map_err(of_target)?;
            let span = batch.span.unwrap_or_default();
            let mut comparison = Comparison::new(batch.rows, found);
            while !comparison.is_finished {
                let differences = comparison.next_chunk().await.map_err(of_target)?;
                let copy_from = match comparison.is_finished {
                    true => span.end().filter(|_| !batch.is_last).cloned(),
                    false => Some(span.start().clone()),
                };
                self.advance(state, at, copy_from, &differences).await?;
            }
            self.meter.add(count, bytes);
        }
        Ok(())
    }

    async fn advance(
        &self,
        state: &mut Checkpoint,
        timestamp: Timestamp,
        copy_from: Option<tikv::Key>,
        differences: &[Difference],
    ) -> Result<(), Failure> {
        let next = state.at(timestamp, copy_from);
        // A source transaction of any size must fit into the time. The retries of each request have their own limit.
        let target = self.target.with_timeout(Duration::from_secs(3600));
        let advanced = checkpoint::advance(&target, state, &next, differences).await;
        advanced.map_err(of_target)?;
        self.state.replace(Some(next.clone()));
        self.progressed.set(Instant::now());
        *state = next;
        Ok(())
    }
}

/// Clusters that were restored from the same disks have the same id, as have simulated ones.
async fn share_a_store(
    source: &TransactionClient,
    target: &TransactionClient,
) -> Result<bool, Failure> {
    let stores = source.regions().stores().await?;
    let others = target.regions().stores().await.map_err(of_target)?;
    let addresses: std::collections::BTreeSet<_> =
        stores.into_iter().map(|it| it.address).collect();
    Ok(others
        .iter()
        .any(|other| addresses.contains(&other.address)))
}

fn difference(Change { key, value, .. }: Change) -> Difference {
    match value {
        Some(value) => Difference::Changed(Row {
            key,
            value,
            expires_at: None,
        }),
        None => Difference::Extra(key),
    }
}
