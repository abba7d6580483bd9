//! An application that follows one range with one feed after the other, and judges their errors.
//! Its batches are recorded, and compared when the run ends.

use std::num::NonZeroU32;
use std::time::Duration;

use futures_util::future::maybe_done;
use tikv_core::driver::Instant;
use tikv_core::{ChangeFeed, Error, KeyRange, Result, Timestamp};

use super::{Plan, UNAVAILABLE_MIN, collector, sleep_under_faults};
use crate::check::feed::{CHANGE_OVERHEAD, FeedRecord};
use crate::check::{CheckResult, Violation};
use crate::sim::unpolled::draw_polls;
use crate::sim::{CoveragePoint, Fault, Sim, SimDriver};
use crate::workload::calls::{Caller, call, set, start};
use crate::workload::recorded_client::RecordedClient;

/// The default of `WatchRange::max_bytes`.
const DEFAULT_MAX_BYTES: usize = 256 << 20;
/// The time after the faults in which a delayed message can keep a call silent.
const FAULT_EFFECTS: Duration = Duration::from_secs(90);
/// The longest time without a batch after the faults. It covers the longest wait for a silent scan.
const BATCH_WAIT_MAX: Duration = Duration::from_secs(180);
/// The time in which a feed catches up after the writers have ended, one pass for each commit.
const CATCH_UP_MAX: Duration = Duration::from_secs(900);
/// The longest time between two feeds.
const DOWNTIME_MAX: Duration = Duration::from_secs(2);

/// The state of the application, which outlives its feeds.
pub(super) struct Watcher {
    sim: Sim,
    client: RecordedClient,
    plan: Plan,
    pub(super) range: KeyRange,
    old_values: bool,
    max_bytes: Option<usize>,
    may_split: bool,
    disk_bytes: Option<u64>,
    /// Whether its client has a second feed, which is never read, and shares the calls.
    has_companion: bool,
    barrier: Option<BarrierState>,
    /// The percentage of batches after which it pauses.
    pause_percent: u64,
    /// The mean time for which it keeps a feed while faults last.
    feed_lifetime: Duration,
    /// The start of the next feed; `None` for the present.
    resume_at: Option<Timestamp>,
    /// The time at which the start of its last feed began.
    started_at: Instant,
    /// The starts and the checkpoints of all its feeds.
    checkpoints: Vec<Timestamp>,
    pub(super) feeds: Vec<FeedRecord>,
}

/// The barrier of a watcher's feeds.
#[derive(Default)]
struct BarrierState {
    /// The number in its name.
    number: u32,
    /// It has not been moved beyond this timestamp.
    confirmed: Timestamp,
    /// PD keeps it until then at least; `None` if it may never have been set.
    held_until: Option<Instant>,
}

/// The reason to stop reading a feed.
enum FeedEnd {
    /// The application drops it, and starts another.
    Restart,
    Failed(Error),
    CaughtUp,
}

impl Watcher {
    pub(super) fn new(sim: &Sim, number: u32, plan: &Plan) -> Self {
        let mut client = match sim.is_fault_free() {
            true => RecordedClient::without_timeout(sim, number),
            false => RecordedClient::new(sim, number),
        };
        let (mut config, limits) = (
            sim.client_config(),
            &mut sim.rng(&format!("limits of watcher {number}")),
        );
        if sim.has_unpolled_futures() && limits.bool() {
            config.stores.max_in_flight = NonZeroU32::new(limits.log_uniform(4..=16) as u32);
        }
        // This also gives it metrics.
        client.tune(config);
        let rng = &mut sim.rng(&format!("watcher {number}"));
        let few_changes = CHANGE_OVERHEAD * rng.log_uniform(1..=24) as usize + rng.index(600);
        let is_new = rng.below(4) == 0;
        Watcher {
            sim: sim.clone(),
            client,
            range: plan.keys.draw_range(rng),
            old_values: rng.bool(),
            max_bytes: rng.bool().then_some(few_changes),
            may_split: rng.below(3) == 0 || plan.may_all_split,
            disk_bytes: rng.bool().then(|| rng.log_uniform(100..=1_000_000)),
            has_companion: rng.below(3) == 0,
            barrier: (plan.has_barriers && rng.below(4) > 0).then(BarrierState::default),
            pause_percent: [0, 5, 30][rng.index(3)],
            feed_lifetime: sim.config().fault_duration * 4 / rng.log_uniform(1..=32) as u32,
            resume_at: (!is_new).then(|| plan.starts[rng.index(plan.starts.len())]),
            started_at: sim.now(),
            checkpoints: plan.starts.to_vec(),
            feeds: Vec::new(),
            plan: plan.clone(),
        }
    }

    /// Follows the range until a feed has passed the end of the writes, or until it is certain that
    /// the stores have no feeds.
    pub(super) async fn run(&mut self) -> CheckResult {
        loop {
            self.check_progress()?;
            let had_faults = self.sim.faults_active();
            let _companion = self.start_companion().await;
            let (driver, started) = self.start_feed().await;
            match started {
                Some(Ok(feed)) => match self.follow(feed, &driver).await? {
                    FeedEnd::CaughtUp => return Ok(()),
                    FeedEnd::Restart => self.restart(&driver),
                    FeedEnd::Failed(error) => self.on_feed_error(error)?,
                },
                // `call!` has checked it, and no store is upgraded any more.
                Some(Err(Error::Unsupported(_))) if !had_faults => return Ok(()),
                Some(Err(Error::Unsupported(_))) => {
                    let time = self.sim.config().fault_duration / 10;
                    sleep_under_faults(&self.sim, self.plan.faults_end, time).await;
                }
                Some(Err(error)) => self.on_start_error(&error)?,
                None => {}
            }
            let time = self.client.rng.duration(Duration::ZERO..=DOWNTIME_MAX);
            self.sim.sleep(time).await;
        }
    }

    /// Returns the second feed, or its start if that is never polled again.
    async fn start_companion(&mut self) -> Option<Box<dyn Send>> {
        if !self.has_companion {
            return None;
        }
        let (driver, client) = self.client.connected().await;
        let caller = Caller::new(&self.sim, &driver, None);
        // The driver has one maximum of the memory for both feeds.
        let max_bytes = self.max_bytes.unwrap_or(DEFAULT_MAX_BYTES);
        let watch = client
            .watch(self.range.clone())
            .max_bytes(max_bytes)
            .without_splits();
        // `call!` checks the error.
        let mut start = Box::pin(maybe_done(async move {
            call!(caller, watch.into_future()).await
        }));
        let polls = match self.sim.draw_unpolled() {
            Some(mut rng) => draw_polls(&mut rng),
            None => u64::MAX,
        };
        self.sim.cancel_after(polls, &mut start).await;
        Some(Box::new(start))
    }

    /// Returns no result if the call was dropped.
    async fn start_feed(&mut self) -> (SimDriver, Option<Result<ChangeFeed>>) {
        let sim = self.sim.clone();
        let (driver, plain) = self.client.connected().await;
        let (caller, client) = match sim.faults_active() {
            true => self.client.with_own_timeout().await,
            false => (Caller::new(&sim, &driver, None), plain),
        };
        let mut watch = start!(sim, client.watch(self.range.clone()));
        if let Some(checkpoint) = self.resume_at {
            watch = set!(sim, watch.after(checkpoint));
        }
        if self.old_values {
            watch = set!(sim, watch.old_values());
        }
        if let Some(bytes) = self.max_bytes {
            watch = set!(sim, watch.max_bytes(bytes));
        }
        if let Some(limit) = self.disk_bytes {
            watch = set!(sim, watch.spill_to("backlogs", limit));
        }
        if !self.may_split {
            watch = set!(sim, watch.without_splits());
        }
        if let Some(barrier) = &mut self.barrier {
            // Otherwise a late request of an earlier feed could move the barrier beyond the start.
            if self.resume_at.is_none_or(|start| start < barrier.confirmed) {
                (barrier.number, barrier.held_until) = (barrier.number + 1, None);
            }
            barrier.confirmed = self.resume_at.unwrap_or(Timestamp::MAX);
            let name = format!("watcher {}.{}", self.client.number(), barrier.number);
            watch = set!(sim, watch.barrier(&name, self.plan.barrier_ttl));
        }
        driver.take_feed_bytes_max();
        self.started_at = sim.now();
        let started = sim.maybe_cancel(call!(caller, watch.into_future())).await;
        (driver, started)
    }

    /// Reads a feed, and drops it.
    async fn follow(&mut self, feed: ChangeFeed, driver: &SimDriver) -> Result<FeedEnd, Violation> {
        let start = feed.checkpoint();
        let record = FeedRecord {
            name: format!("feed {} of {}", self.feeds.len(), driver.client_id()),
            range: self.range.clone(),
            start,
            old_values: self.old_values,
            max_bytes: self.max_bytes.unwrap_or(DEFAULT_MAX_BYTES),
            batches: Vec::new(),
            too_large: None,
        };
        self.sim.log(|| format!("{record:?} starts"));
        if let Some(requested) = self.resume_at.filter(|requested| *requested != start) {
            let detail = format!("starts at {start}, not at {requested}");
            return Err(self.violation("feed's checkpoint is wrong", &detail));
        }
        let limit = record.max_bytes;
        self.feeds.push(record);
        self.note_checkpoint(start);
        let end = self.read(feed).await?;
        match driver.take_feed_bytes_max() {
            held if held <= limit => Ok(end),
            held => {
                let detail = format!("has held {held} bytes, the limit is {limit}");
                Err(self.violation("feed exceeded its memory bound", &detail))
            }
        }
    }

    async fn read(&mut self, mut feed: ChangeFeed) -> Result<FeedEnd, Violation> {
        let (sim, caller) = (self.sim.clone(), Caller::without_timeout(&self.sim));
        let restart_at = sim.now() + self.client.rng.duration_with_mean(self.feed_lifetime);
        let mut batch_at = sim.now();
        self.note_barrier(feed.checkpoint());
        loop {
            self.check_progress()?;
            if self.plan.is_reached(feed.checkpoint()) {
                return Ok(FeedEnd::CaughtUp);
            } else if sim.faults_active() && sim.now() >= restart_at {
                return Ok(FeedEnd::Restart);
            } else if sim.now() > batch_at.max(sim.faults_ended_at()) + BATCH_WAIT_MAX {
                let detail = format!("stands still at {}", feed.checkpoint());
                return Err(self.violation("feed not live after faults ended", &detail));
            }
            // Many of these calls are dropped.
            let wait = Duration::from_millis(self.client.rng.log_uniform(20..=20_000));
            let next = sim.within(wait, call!(caller, feed.try_next()));
            let (confirmed, next) = (self.resume_at, next.await);
            self.note_barrier(confirmed.unwrap_or_default());
            match next {
                None => {}
                Some(Ok(Some(batch))) => {
                    let (checkpoint, count) = (batch.checkpoint, batch.changes.len());
                    sim.log(|| {
                        format!("{} takes {count} changes, up to {checkpoint}", self.name())
                    });
                    if feed.checkpoint() != checkpoint {
                        let detail = format!("is at {}, not {checkpoint}", feed.checkpoint());
                        return Err(self.violation("feed's checkpoint is wrong", &detail));
                    } else if count > 0 && sim.faults_active() {
                        sim.hit(CoveragePoint::FeedDelivered);
                    }
                    self.note_checkpoint(checkpoint);
                    if let Some(record) = self.feeds.last_mut() {
                        record.batches.push(batch.into());
                    }
                    self.process_batch().await;
                    batch_at = sim.now();
                }
                Some(Err(error)) if error.is_temporary() => self.on_error(&error, None)?,
                Some(Err(error)) => match sim.within(BATCH_WAIT_MAX, feed.try_next()).await {
                    Some(Ok(None)) => return Ok(FeedEnd::Failed(error)),
                    next => {
                        let detail = format!("returns {next:?} after the error: {error}");
                        return Err(self.violation("feed went on after its end", &detail));
                    }
                },
                Some(Ok(None)) => {
                    return Err(self.violation("feed ended without cause", "has no error"));
                }
            }
        }
    }

    /// Sometimes takes long.
    async fn process_batch(&mut self) {
        let rng = &mut self.client.rng;
        if rng.below(100) < self.pause_percent {
            let time = rng.duration(Duration::ZERO..=self.sim.config().fault_duration);
            let time = time / rng.log_uniform(1..=8) as u32;
            sleep_under_faults(&self.sim, self.plan.faults_end, time).await;
        }
    }

    fn note_checkpoint(&mut self, checkpoint: Timestamp) {
        self.resume_at = Some(checkpoint);
        self.checkpoints.push(checkpoint);
    }

    /// Notes that the feed is running, and may move its barrier to `confirmed`.
    fn note_barrier(&mut self, confirmed: Timestamp) {
        if let Some(barrier) = &mut self.barrier {
            barrier.confirmed = confirmed;
            // The other half is for renewals that have failed.
            barrier.held_until = Some(self.sim.now() + self.plan.barrier_ttl / 2);
        }
    }

    /// Chooses where the next feed starts, which may be in a new process.
    fn restart(&mut self, driver: &SimDriver) {
        let may_crash = (self.sim.config().faults.faults()).contains(Fault::ClientCrash);
        let rng = &mut self.client.rng;
        if may_crash && rng.below(3) == 0 {
            driver.crash();
        }
        self.resume_at = match rng.below(8) {
            0 => None,
            1 | 2 => rng.choose(&self.checkpoints).copied(),
            // The last batch was not saved.
            3 | 4 => self
                .barrier
                .as_ref()
                .map(|it| it.confirmed)
                .or(self.resume_at),
            _ => self.resume_at,
        };
    }

    /// Checks the error that has ended a feed, and reacts as its documentation says.
    fn on_feed_error(&mut self, error: Error) -> CheckResult {
        let keys = &self.plan.keys;
        // A store reports many faults as it reports a write of a key that begins with `r`.
        let may_need_split = !keys.has_keyspace && (keys.has_raw_prefix || self.may_have_faults());
        match (&error, self.feeds.last_mut()) {
            (&Error::ChangesTooLarge { commit_ts, limit }, Some(feed))
                if limit == feed.max_bytes =>
            {
                self.sim.hit(CoveragePoint::FeedChangesTooLarge);
                feed.too_large = Some(commit_ts);
                match self.client.rng.bool() {
                    true => self.max_bytes = Some(limit * 3 / 2),
                    false => self.resume_at = Some(commit_ts),
                }
            }
            (Error::InvalidArgument { .. }, _)
                if !self.may_split && may_need_split && error.to_string().contains("split it") =>
            {
                self.sim.hit(CoveragePoint::FeedSplitRefused);
                self.may_split = true;
            }
            _ => return self.on_error(&error, self.resume_at),
        }
        self.sim.log(|| format!("{} ends: {error}", self.name()));
        Ok(())
    }

    fn on_start_error(&mut self, error: &Error) -> CheckResult {
        // "PD or a region was not available within the budget or the client's timeout." `call!`
        // checks the time. `progress` checks that one unreachable region is not enough.
        if matches!(error, Error::Unavailable(_) | Error::DeadlineExceeded(_))
            && self.may_have_faults()
        {
            self.sim.log(|| format!("{} fails: {error}", self.name()));
            return Ok(());
        }
        if self.is_barrier_refused(error) {
            self.sim.log(|| format!("{} fails: {error}", self.name()));
            self.resume_at = None;
            return Ok(());
        }
        self.on_error(error, self.resume_at)
    }

    /// Whether PD 8.5 has refused the barrier as below the service safe point `gc_worker`. That is
    /// above the safe point if the barriers were set under a leader of `master`: PD 8.5 then
    /// creates `gc_worker` at the lowest one.
    fn is_barrier_refused(&self, error: &Error) -> bool {
        let Error::SnapshotTooOld {
            start_ts,
            safe_point,
        } = error
        else {
            return false;
        };
        let Some(barrier) = &self.barrier else {
            return false;
        };
        let gc_worker = self
            .sim
            .with_cluster(|cluster, _| cluster.pd().gc().gc_worker_safe_point());
        barrier
            .held_until
            .is_none_or(|until| until <= self.sim.now())
            && gc_worker == Some(safe_point.as_u64())
            && safe_point > start_ts
    }

    /// Checks an error that both the start of a feed and the feed can have.
    fn on_error(&mut self, error: &Error, checkpoint: Option<Timestamp>) -> CheckResult {
        self.sim.log(|| format!("{} fails: {error}", self.name()));
        let faults = self.sim.config().faults.faults();
        let is_justified = match error {
            Error::SnapshotTooOld { start_ts, .. } => {
                let held_until = self.barrier.as_ref().and_then(|it| it.held_until);
                if held_until.is_some_and(|until| self.sim.now() < until) {
                    return Err(self.violation("a barrier did not hold", &error.to_string()));
                }
                self.sim.hit(CoveragePoint::FeedTooOld);
                self.resume_at = None;
                collector::safe_point(&self.sim) > checkpoint.unwrap_or(*start_ts).max(*start_ts)
            }
            _ if error.is_keyspace_disabled() => faults.contains(Fault::KeyspaceDisabled),
            // The limit of the client is not the fault of a region.
            Error::TooManyRequests { .. } => false,
            _ => {
                let age = self.sim.now().since(self.started_at);
                error.is_temporary() && self.may_have_faults() && age >= UNAVAILABLE_MIN
            }
        };
        match is_justified {
            true => Ok(()),
            false => Err(self.violation("feed failed without cause", &error.to_string())),
        }
    }

    fn may_have_faults(&self) -> bool {
        !self.sim.is_fault_free() && self.sim.now() <= self.sim.faults_ended_at() + FAULT_EFFECTS
    }

    /// Ends a run in which no feed can catch up.
    fn check_progress(&self) -> CheckResult {
        if self.sim.cluster().change_data().stats().store_panics > 0 {
            let detail = "a request has stopped a store; the event log shows it";
            return Err(Violation::new("request that would panic TiKV", detail));
        }
        match self.plan.last_write.get() {
            Some(&(last, at)) if self.sim.now() > at + CATCH_UP_MAX => {
                let detail = format!("is at {:?}, and has to pass {last}", self.resume_at);
                Err(self.violation("feed not live after faults ended", &detail))
            }
            _ => Ok(()),
        }
    }

    fn name(&self) -> String {
        format!("watcher {}", self.client.number())
    }

    fn violation(&self, rule: &'static str, detail: &str) -> Violation {
        Violation::new(
            rule,
            format!("{} of {:?}: {detail}", self.name(), self.range),
        )
    }
}
