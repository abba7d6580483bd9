//! Garbage collection: the removal of versions that no snapshot needs.
//!
//! A round has four steps. PD lets no new snapshot begin below a safe point; the locks of older
//! transactions are resolved; every client learns of the safe point; then TiKV may collect.
//! (client-go: `KVStore.GC`; TiDB: `gcworker`)
//!
//! | File | Content |
//! |---|---|
//! | `mod` | one round |
//! | `schedule` | the choice of the process that runs a periodic round |
//! | `claim` | the record in PD with which that process keeps the others from running one |
//! | `barriers` | the barriers of a client, and their requests to PD |
//!
//! Tests: `cargo test --workspace --lib --test client txn::gc::`

pub(crate) mod barriers;
pub(crate) mod claim;
pub(crate) mod schedule;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{Either, select};

use self::barriers::Barriers;
use super::lock_scan::LockScanner;
use super::snapshot::ReadServices;
use super::timestamps::new_timestamp;
use crate::backoff::budget;
use crate::base::{Error, Instant, Key, KeyMode, KeyRange, Keyspace, Result, Timestamp, boxed};
use crate::call::{Call, counted};
use crate::dispatch::{
    ClientHandle, OnProgress, PartOptions, PartTask, Progress, REGIONS_PER_PART, RangeTimeout,
    for_each_part,
};
use crate::pd::{Advanced, GcAdvance, GcState};
use crate::plant;
use crate::task::{OnClose, attached};
use crate::telemetry::event::Event;

/// The time after which every client knows of a new safe point (client-go:
/// `gcSafePointCacheInterval`).
const KNOWN_AFTER: Duration = Duration::from_secs(100);
/// The maximum number of times that a round sets its safe point while another collector, such as
/// TiDB, lowers it.
const ROUND_ATTEMPTS_MAX: usize = 3;
/// The interval at which a round checks that its safe point is still in effect.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);

/// The GC protocol of one client. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Collector {
    pub(crate) handle: ClientHandle,
    pub(crate) services: Arc<ReadServices>,
    pub(crate) barriers: Arc<Barriers>,
    pub(crate) owner: barriers::BarrierOwner,
}

impl Collector {
    /// Removes the client's timeout, for work that outlives the call that began it.
    pub(crate) fn without_deadline(mut self) -> Self {
        let call_options = self.handle.options_mut();
        call_options.timeout = None;
        call_options.until = None;
        self
    }

    /// See [`ClientHandle::for_steps`].
    pub(crate) fn for_steps(&self) -> Self {
        let handle = self.handle.for_steps();
        Collector {
            handle,
            ..self.clone()
        }
    }

    /// Returns a clone whose calls share one timeout, which starts now.
    pub(crate) fn with_one_deadline(&self) -> Self {
        let mut gc = self.clone();
        gc.handle.options_mut().until = self.handle.call_options.deadline(self.handle.driver.now());
        gc
    }

    pub(crate) async fn current_timestamp(&self) -> Result<Timestamp> {
        let io = self.handle.begin_step("timestamp")?;
        let mut call = Call::new(&io, &self.handle.call_options, budget::TSO_MS);
        new_timestamp(&self.handle.cluster.oracle, &mut call).await
    }

    /// Resolves the locks of all transactions that began before a safe point, and lets TiKV
    /// collect.
    pub(crate) async fn collect(
        &self,
        ranges: &[KeyRange],
        advanced: Advanced,
        concurrency: usize,
        mut report: OnProgress<'_>,
    ) -> Result<GcReport> {
        let safe_point = advanced.new;
        let resolved = AtomicU64::new(0);
        let began = self.handle.driver.now();
        for _ in 0..ROUND_ATTEMPTS_MAX {
            let attempt =
                self.resolve_and_wait(ranges, safe_point, concurrency, &mut report, &resolved);
            let lowered = self.until_lowered(safe_point);
            let regions = match select(boxed(attempt), boxed(lowered)).await {
                Either::Left((regions, _)) => Some(regions?),
                Either::Right((watched, _)) => {
                    watched?;
                    None
                }
            };

            if let Some(regions) = regions {
                let gc_advance = self.advance_gc_safe_point(safe_point).await?;
                if gc_advance == GcAdvance::Done {
                    let finished = GcReport {
                        safe_point,
                        blocker: Some(advanced.blocker).filter(|text| !text.is_empty()),
                        resolved_locks: resolved.into_inner(),
                        regions,
                    };
                    self.report_finished(&finished, began);
                    return Ok(finished);
                }
            }

            // Another collector has lowered the safe point, so it is set again.
            match self.advance(safe_point).await {
                Ok(_) => {}
                // Another round has raised it further.
                Err(Error::Pd { .. }) if self.state().await?.txn_safe_point > safe_point => {}
                Err(error) => return Err(error),
            }
        }
        Err(Error::Pd {
            call: "UpdateGCSafePoint",
            message: "not sent: another collector keeps lowering the safe point".into(),
        })
    }

    /// As [`resolve_locks`](Self::resolve_locks), and then waits until every client knows of the
    /// safe point.
    async fn resolve_and_wait(
        &self,
        ranges: &[KeyRange],
        safe_point: Timestamp,
        concurrency: usize,
        report: &mut OnProgress<'_>,
        resolved: &AtomicU64,
    ) -> Result<usize> {
        let handle = &self.handle;
        let known_at = handle.driver.now() + KNOWN_AFTER;
        let resolving = self.resolve_locks(ranges, safe_point, concurrency, report, resolved);
        let regions = resolving.await?;
        // Prewrites that were sent before may still arrive; see `ResolveLocks::roll_back_open`.
        let settled_at = handle.driver.now() + handle.call_options.config.txn.safe_window;
        handle
            .sleep(known_at.max(settled_at) - handle.driver.now())
            .await;
        Ok(regions)
    }

    fn report_finished(&self, round: &GcReport, began: Instant) {
        let driver = &self.handle.driver;
        driver.report(&Event::GcFinished {
            safe_point: round.safe_point,
            elapsed: driver.now() - began,
            regions: round.regions,
            resolved_locks: round.resolved_locks,
            blocker: round.blocker.clone(),
        });
    }

    /// Returns once the transactions' safe point is below that of a round. TiDB lowers it on a PD
    /// that keeps it as metadata. A check at the end alone would miss that if a third collector has
    /// raised it again.
    async fn until_lowered(&self, safe_point: Timestamp) -> Result<()> {
        loop {
            self.handle.sleep(WATCH_INTERVAL).await;
            match self.state().await {
                Ok(state) if state.txn_safe_point < safe_point => return Ok(()),
                Err(Error::Closed) => return Err(Error::Closed),
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Resolves the locks of all transactions that began before a safe point. Counts them in
    /// `resolved`, and returns the number of regions.
    async fn resolve_locks(
        &self,
        ranges: &[KeyRange],
        safe_point: Timestamp,
        concurrency: usize,
        report: &mut OnProgress<'_>,
        resolved: &AtomicU64,
    ) -> Result<usize> {
        // A barrier holds the safe point just below the start of the transaction that it protects.
        let oldest_open = plant!(RollBackAtBarrier => safe_point.next().next(), else safe_point);
        let started_before = Some(oldest_open);
        let mut regions = 0;
        for (index, range) in ranges.iter().enumerate() {
            let task: PartTask<'_> = Box::new(|part, _| {
                let resolver = self.services.resolver.clone();
                let mut scanner = LockScanner::new(self.handle.clone(), resolver, part);
                scanner.started_before = started_before;
                // The round's concurrency bounds its requests.
                scanner.regions_max = 1;
                boxed(async move {
                    resolved.fetch_add(scanner.resolve_all(true).await?, Ordering::Relaxed);
                    Ok(())
                })
            });
            let earlier_regions = regions;
            let next_range = ranges.get(index + 1);
            let report_range: OnProgress<'_> = Box::new(|progress| {
                report(&Progress {
                    regions: earlier_regions + progress.regions,
                    remaining: progress.remaining.as_ref().or(next_range).cloned(),
                })
            });
            let range = range.clone();
            let options = PartOptions {
                name: "resolve-locks-runner",
                timeout: RangeTimeout::EachStep,
                concurrency,
                regions_per_part: REGIONS_PER_PART,
            };
            regions += for_each_part(&self.handle, options, range, task, report_range).await?;
        }
        Ok(regions)
    }

    /// The keys to which the safe point of a round applies. Fails if this client must not run one,
    /// so it is called before the safe point is advanced.
    pub(crate) async fn ranges(&self) -> Result<Vec<KeyRange>> {
        counted!(self.handle, "gc_keyspaces", TSO_MS, |call| {
            let left_out = self.handle.cluster.pd.plan_gc_round(call).await?;
            Ok(ranges_without(&left_out))
        })
        .await
    }

    pub(crate) async fn state(&self) -> Result<GcState> {
        counted!(self.handle, "gc_state", TSO_MS, |call| {
            self.handle.cluster.pd.gc_state(call).await
        })
        .await
    }

    /// Advances the transaction safe point toward `target`, as far as barriers allow.
    pub(crate) async fn advance(&self, target: Timestamp) -> Result<Advanced> {
        let io = self.handle.begin_step("advance_txn_safe_point")?;
        let handle = self.handle.clone();
        let advancing = attached(&io, OnClose::Drop, async move |io| {
            let mut call = Call::new(&io, &handle.call_options, budget::TSO_MS);
            // Closing the client waits for this.
            let running = Arc::new(handle.cluster.background.enter());
            let pd = &handle.cluster.pd;
            pd.advance_txn_safe_point(&mut call, target, running).await
        });
        advancing.await
    }

    /// Lets TiKV remove the versions that are not visible at `safe_point` or later.
    async fn advance_gc_safe_point(&self, safe_point: Timestamp) -> Result<GcAdvance> {
        counted!(self.handle, "advance_gc_safe_point", TSO_MS, |call| {
            let pd = &self.handle.cluster.pd;
            match pd.advance_gc_safe_point(call, safe_point).await {
                // A later round has already finished.
                Err(Error::Pd { .. }) if self.state().await?.gc_safe_point >= safe_point => {
                    Ok(GcAdvance::Done)
                }
                other => other,
            }
        })
        .await
    }
}

/// The result of a round of garbage collection.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GcReport {
    /// The new safe point. Versions that are not visible at this timestamp, or later, are removed.
    pub safe_point: Timestamp,
    /// PD's description of what blocked the safe point from advancing further, usually a barrier.
    pub blocker: Option<String>,
    /// The number of locks of old transactions that were removed.
    pub resolved_locks: u64,
    /// The number of regions that were scanned for locks.
    pub regions: usize,
}

/// All keys but those of these keyspaces, whose ids must be in order.
fn ranges_without(keyspaces: &[u32]) -> Vec<KeyRange> {
    let mut ranges = Vec::new();
    let mut rest = KeyRange::all();
    let keyspaces = keyspaces.iter().map(|id| Keyspace::Id(*id));
    for keyspace in keyspaces.filter_map(|keyspace| keyspace.range(KeyMode::Txn)) {
        let before = KeyRange::new(Key::EMPTY, Some(keyspace.start().clone()));
        ranges.push(rest.intersect(&before));
        if let Some(end) = keyspace.end() {
            rest = KeyRange::new(end.clone(), None);
        }
    }
    ranges.push(rest);
    ranges.retain(|range| !range.is_empty());
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_keyspaces_can_be_left_out() {
        let key = |id: u8| Key::from(vec![b'x', 0, 0, id]);
        let all = KeyRange::all();
        let before_and_after = |first, end| {
            vec![
                KeyRange::new(Key::EMPTY, Some(key(first))),
                KeyRange::new(key(end), None),
            ]
        };
        assert_eq!(ranges_without(&[]), [all]);
        assert_eq!(ranges_without(&[1]), before_and_after(1, 2));
        assert_eq!(ranges_without(&[1, 2]), before_and_after(1, 3));
        let mut expected = before_and_after(1, 6);
        expected.insert(1, KeyRange::new(key(2), Some(key(5))));
        assert_eq!(ranges_without(&[1, 5]), expected);
    }
}
