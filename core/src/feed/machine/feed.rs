//! The passes of a feed, and the lookup, registration and retry of each piece.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU32;
use std::task::Poll;
use std::time::Duration;

use super::planted;
use super::state::{
    FeedStep, LocateJob, LockFindings, PieceFailures, PieceStage, PieceState, Preparation,
    Registration, ReportTimes, ResolvedMark, RoundSchedule,
};
use crate::backoff::{Backoffer, budget};
use crate::base::error::Advice;
use crate::base::{Error, Instant, Key, KeyRange, Random, Result, Timestamp};
use crate::feed::change::ChangeBatch;
use crate::feed::changes::{FeedLimits, HeldChanges};
use crate::feed::pieces::Pieces;
use crate::feed::rows::RowMatcher;
use crate::feed::scope::{FeedScope, RegionLeader};
use crate::feed::store_stream::StoreStream;
use crate::feed::verdict::{FeedCause, Interruption};
use crate::plant;
use crate::telemetry::metrics::FeedMeasure;

/// The delay after a backoff budget is used up, and after a pass that has delivered nothing.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state of one feed.
#[derive(Debug)]
pub(crate) struct FeedMachine {
    pub(super) scope: FeedScope,
    pub(super) held: HeldChanges,
    pub(super) pieces: Pieces<PieceState>,
    /// The streams, by store id.
    pub(super) streams: BTreeMap<u64, StoreStream>,
    pub(super) steps: VecDeque<FeedStep>,
    phase: FeedPhase,
    /// A failure since the last progress that the application has not received yet.
    pub(super) temporary_error: Option<Error>,
    /// The time of the first temporary error since the last progress, or since the last round of
    /// lock resolution that has succeeded.
    pub(super) failing_since: Option<Instant>,
    /// The time of the last progress, or of the start of the pass.
    pub(super) advanced_at: Instant,
    pub(super) reports: ReportTimes,
    /// The result of the last round of lock resolution.
    pub(super) locks: Option<LockFindings>,
    /// Whether a round of lock resolution is running, or when the next round is due.
    pub(super) lock_round: RoundSchedule,
    /// The number of times that scans were given up since the last progress.
    pub(super) slow_scans: u32,
    /// The ticks of this pass at which the feed was waiting for its disk.
    pub(super) backpressure_ticks: u32,
    /// The time from which a disk that has failed is tried again.
    pub(super) disk_retry_at: Option<Instant>,
    /// The estimate of PD's clock at the last tick.
    pub(super) present: Timestamp,
    /// The time of the current input.
    pub(super) now: Instant,
    last_serial: u64,
    backoff_weight: NonZeroU32,
    random: Random,
}

#[derive(Debug)]
enum FeedPhase {
    /// The feed is in a pass that began at the checkpoint `from`.
    Reading { from: Timestamp },
    /// The pass has reached its horizon. The next one begins `delay` after the application has
    /// taken all changes.
    Draining { delay: Duration },
    /// The feed has ended. The application takes the error after the last batch.
    Ended(Option<Error>),
}

/// The state of a feed that its metrics show.
pub(in crate::feed) struct FeedProgress {
    /// The checkpoint of the last batch.
    pub(in crate::feed) checkpoint: Timestamp,
    /// The memory that counts against the limit.
    pub(in crate::feed) held_bytes: usize,
    /// The size of the chunks on disk; `None` for a feed without a disk.
    pub(in crate::feed) disk_bytes: Option<u64>,
}

impl FeedMachine {
    /// Begins a feed of the changes after `start`, in the regions of `leaders`. It locates the rest
    /// of the range.
    pub(crate) fn new(
        scope: FeedScope,
        start: Timestamp,
        leaders: Vec<RegionLeader>,
        limits: FeedLimits,
        backoff_weight: NonZeroU32,
        random: Random,
        now: Instant,
    ) -> Self {
        let mut feed = FeedMachine {
            scope,
            held: HeldChanges::new(start, limits),
            pieces: Pieces::none(),
            streams: BTreeMap::new(),
            steps: VecDeque::new(),
            phase: FeedPhase::Reading { from: start },
            temporary_error: None,
            failing_since: None,
            advanced_at: now,
            reports: ReportTimes::default(),
            locks: None,
            backpressure_ticks: 0,
            disk_retry_at: None,
            present: start,
            lock_round: RoundSchedule::DueAt(now),
            slow_scans: 0,
            now,
            last_serial: 0,
            backoff_weight,
            random,
        };

        let job = feed.begin_pass(FeedCause::Start, Duration::ZERO);
        for leader in leaders {
            feed.assign(leader);
        }
        for range in feed.unlocated_ranges(&job) {
            feed.steps.push_back(FeedStep::Locate(LocateJob {
                range,
                ..job.clone()
            }));
        }
        feed.after_input();
        feed
    }

    /// The next batch or error for the application; `None` after the error that ends the feed.
    pub(in crate::feed) fn poll_batch(&mut self) -> Poll<Option<Result<ChangeBatch>>> {
        if let Some(batch) = self.held.take() {
            self.resume_if_drained();
            return Poll::Ready(Some(Ok(batch)));
        }
        // A feed that has ended drops its temporary error.
        let temporary_error = self.temporary_error.take();
        match (&mut self.phase, temporary_error) {
            (FeedPhase::Ended(_), _) if self.held.uses_disk() => Poll::Pending,
            (FeedPhase::Ended(error), _) => Poll::Ready(error.take().map(Err)),
            (_, Some(error)) => Poll::Ready(Some(Err(error))),
            (_, None) => Poll::Pending,
        }
    }

    /// Whether [`poll_batch`](Self::poll_batch) is ready.
    pub(in crate::feed) fn has_output(&self) -> bool {
        self.held.has_batch() || self.temporary_error.is_some() || self.has_ended()
    }

    pub(in crate::feed) fn take_steps(&mut self) -> VecDeque<FeedStep> {
        std::mem::take(&mut self.steps)
    }

    pub(in crate::feed) fn has_steps(&self) -> bool {
        !self.steps.is_empty()
    }

    /// Whether the feed's task has no more work.
    pub(in crate::feed) fn has_ended(&self) -> bool {
        matches!(self.phase, FeedPhase::Ended(_)) && !self.held.uses_disk()
    }

    pub(in crate::feed) fn progress(&self) -> FeedProgress {
        FeedProgress {
            checkpoint: self.held.taken(),
            held_bytes: self.held.total_bytes(),
            disk_bytes: self.held.disk.as_ref().map(|disk| disk.stored_bytes),
        }
    }

    /// Ends the feed after the changes that are complete. The first error is kept.
    pub(in crate::feed) fn end(&mut self, error: Error) {
        if !matches!(self.phase, FeedPhase::Ended(_)) {
            self.stop_reading(FeedPhase::Ended(Some(error)));
        }
    }

    /// As [`end`](Self::end), without the changes that its task would have to read from disk.
    pub(in crate::feed) fn abort(&mut self, error: Error) {
        self.end(error);
        self.held.abandon_disk();
    }

    /// Ends the feed after an error that is not temporary. Passes a temporary one on to the
    /// application, but only if the failures have lasted for the backoff budget.
    pub(super) fn on_error(&mut self, error: Error) {
        if !error.is_temporary() {
            return self.end(error);
        }
        let since = *self.failing_since.get_or_insert(self.now);
        let waited = match &error {
            // The budget of a piece also counts backoffs that have not ended.
            Error::Unavailable(failure) => failure.waited.min(self.now.since(self.advanced_at)),
            _ => Duration::ZERO,
        };
        let budget = Duration::from_millis(budget::READ_MS.into()) * self.backoff_weight.get();
        if waited.max(self.now.since(since)) >= budget {
            self.temporary_error = Some(error);
        }
    }

    /// Makes the whole range one piece, and returns the job that locates it.
    fn begin_pass(&mut self, cause: FeedCause, delay: Duration) -> LocateJob {
        let from = self.held.complete();
        let serial = self.next_serial();
        let state = PieceState {
            stage: PieceStage::Locating(serial),
            cause,
            failures: self.no_failures(),
            advanced: ResolvedMark {
                ts: Timestamp::ZERO,
                arrived_at: self.now,
            },
            remedies: Default::default(),
        };

        self.held.lift_horizon();
        self.pieces = Pieces::whole(self.scope.range.clone(), from, state);
        self.phase = FeedPhase::Reading { from };
        self.advanced_at = self.now;
        self.lock_round = RoundSchedule::DueAt(self.now);
        self.locks = None;
        self.backpressure_ticks = 0;

        LocateJob {
            serial,
            range: self.scope.range.clone(),
            delay,
            preparation: None,
        }
    }

    /// Ends all registrations, and drops the changes that are not complete.
    fn stop_reading(&mut self, next: FeedPhase) {
        self.phase = next;
        self.pieces = Pieces::none();
        self.streams.clear();
        self.held.prewrite_bytes = 0;
        self.held.exclude_from(self.held.complete().next());
        self.steps.push_back(FeedStep::CancelAll);
    }

    /// Begins the next pass if the application has taken all changes of the last one.
    pub(super) fn resume_if_drained(&mut self) {
        if let FeedPhase::Draining { delay } = self.phase
            && self.held.is_empty()
        {
            if let Some(error) = self.held.too_large() {
                return self.end(error);
            }
            let job = self.begin_pass(FeedCause::Pass, delay);
            self.steps.push_back(FeedStep::Locate(job));
            self.steps.push_back(FeedStep::Measure(FeedMeasure::Pass));
        }
    }

    /// Raises the checkpoint. Then registers queued pieces, or ends the pass at its horizon.
    pub(super) fn after_input(&mut self) {
        let FeedPhase::Reading { from } = self.phase else {
            return;
        };
        let Some(resolved) = self.pieces.least_resolved() else {
            return;
        };

        if self.held.advance(resolved) {
            self.advanced_at = self.now;
            self.temporary_error = None;
            self.failing_since = None;
            self.slow_scans = 0;
        }

        if self.held.complete() < self.held.horizon() {
            for store in Vec::from_iter(self.streams.keys().copied()) {
                self.register_queued(store);
            }
        } else {
            self.end_pass(from);
        }
    }

    /// Ends the pass that began at the checkpoint `from`.
    fn end_pass(&mut self, from: Timestamp) {
        if let Some(error) = self.held.too_large() {
            return self.end(error);
        }
        // A large transaction that is still being committed can end one pass after the other.
        let delay = if self.held.complete() == from {
            RETRY_DELAY
        } else {
            Duration::ZERO
        };
        self.stop_reading(FeedPhase::Draining { delay });
        self.resume_if_drained();
    }

    /// Takes the result of a [`FeedStep::Locate`]: the leaders that it has found, and its error.
    pub(in crate::feed) fn on_located(
        &mut self,
        job: &LocateJob,
        leaders: Vec<RegionLeader>,
        error: Option<Error>,
        now: Instant,
    ) {
        self.now = now;
        match &error {
            // The leaders are not used, because their stores may not have passed the checks.
            Some(error) if !error.is_temporary() => return self.end(error.clone()),
            Some(error) => self.on_error(error.clone()),
            None => {}
        }

        for leader in leaders {
            self.assign(leader);
        }
        for range in self.unlocated_ranges(job) {
            let outdated =
                || Error::pd("BatchScanRegions", "a region has changed during its lookup");
            let interruption = Interruption {
                cause: FeedCause::LookupFailed,
                error: error.clone().unwrap_or_else(outdated),
            };
            self.retry(range.start(), interruption, None);
        }
        self.after_input();
    }

    /// The ranges of the pieces for which a job has found no leader.
    fn unlocated_ranges(&self, job: &LocateJob) -> Vec<KeyRange> {
        self.pieces
            .overlapping(&job.range)
            .filter(|piece| piece.state.job() == Some(job.serial))
            .map(|piece| piece.range().clone())
            .collect()
    }

    /// Makes a region's part of the range one piece, and queues its registration. Ends the
    /// registrations of older regions that overlap the piece, and drops the store's stream if the
    /// store has a new address.
    fn assign(&mut self, leader: RegionLeader) {
        plant!(planted::register_beside(
            &self.scope,
            &leader,
            &mut self.steps
        ));
        let Some(range) = self.scope.piece_in(&leader) else {
            return;
        };

        // The stream may have reached another store, which now has the old address and keeps it
        // open.
        let stream = self.streams.get(&leader.store);
        if stream.is_some_and(|stream| stream.endpoint.address() != leader.endpoint.address()) {
            let moved = Interruption::at(&leader, FeedCause::StreamEnded, "it has a new address");
            self.drop_stream(leader.store, &moved);
        }

        let mut replaced = Vec::new();
        for piece in self.pieces.overlapping(&range) {
            match piece.state.leader() {
                // A split or a merge raises the versions of all regions that it changes.
                Some(old) if old.region.ver >= leader.region.ver => return,
                Some(old) => replaced.push((piece.range().start().clone(), old.clone())),
                None => {}
            }
        }
        for (start, old) in replaced {
            self.deregister(&start);
            self.retry(
                &start,
                Interruption::at(&old, FeedCause::Replaced, ""),
                None,
            );
        }

        self.pieces.cut_out(&range, PieceState::for_part);
        if let Some(piece) = self.pieces.get_mut(range.start()) {
            let open = || StoreStream::new(leader.endpoint.clone(), self.now);
            let stream = self.streams.entry(leader.store).or_insert_with(open);
            let wasted_scans = piece.state.failures.wasted_scans;
            stream.enqueue(range.start().clone(), piece.resolved(), wasted_scans);
            piece.state.stage = PieceStage::Queued(leader);
        }
    }

    /// Registers the queued pieces of a store, up to its limit of concurrent scans.
    fn register_queued(&mut self, store: u64) {
        while let Some(stream) = self.streams.get_mut(&store)
            && let Some(start) = stream.dequeue(self.held.disk.is_some())
            && let Some(piece) = self.pieces.get_mut(&start)
            && let Some(leader) = piece.state.leader().cloned()
        {
            let from = piece.resolved();
            let cause = piece.state.cause.label();
            let remedies = piece.state.remedies;
            let request_id =
                stream.register(leader.region.id, start, remedies.has_begun(), self.now);
            // The search for a missing lock needs the commits at the lock's start timestamp.
            let scan_from = remedies
                .searched_ts()
                .map_or(from, |ts| from.min(ts.previous()));
            let request = self.scope.register(leader.region, request_id, scan_from);
            self.steps.extend([
                FeedStep::Send(store, stream.endpoint.clone(), request),
                FeedStep::Measure(FeedMeasure::Registration { cause }),
            ]);

            // As `next_serial`, which can't be called while the piece is borrowed.
            self.last_serial += 1;
            piece.state.stage = PieceStage::Registered(Box::new(Registration {
                serial: self.last_serial,
                leader,
                request_id,
                rows: RowMatcher::new(piece.range().clone(), from, remedies.searched_ts()),
                last_message_at: self.now,
                omitted_for: Duration::ZERO,
                has_rows: false,
                unexplained: Default::default(),
            }));
        }
    }

    /// Deregisters a piece that the store still serves, before its [`retry`](Self::retry).
    pub(super) fn deregister(&mut self, start: &Key) {
        let piece = self.pieces.get_mut(start);
        if let Some(old) = piece.and_then(|piece| piece.state.registration())
            && let Some(stream) = self.streams.get(&old.leader.store)
        {
            let request = self.scope.deregister(old.leader.region.id, old.request_id);
            let step = FeedStep::Send(old.leader.store, stream.endpoint.clone(), request);
            self.steps.push_back(step);
        }
    }

    /// Ends the registration of a piece, and locates it again after a backoff. The piece keeps its
    /// resolved timestamp and its held changes. If the backoff budget is used up, the application
    /// gets the error, and the piece gets a new budget.
    pub(super) fn retry(
        &mut self,
        start: &Key,
        interruption: Interruption,
        preparation: Option<Preparation>,
    ) {
        let serial = self.next_serial();
        let no_failures = self.no_failures();
        let Some(piece) = self.pieces.get_mut(start) else {
            return;
        };

        let store = piece.state.leader().map(|leader| leader.store);
        if let Some(stream) = store.and_then(|store| self.streams.get_mut(&store)) {
            let id = piece.state.registration().map(Registration::id);
            stream.remove(start, piece.resolved(), id);
        }
        let old = std::mem::replace(&mut piece.state.stage, PieceStage::Locating(serial));
        let mut least_delay = Duration::ZERO;
        if let PieceStage::Registered(registration) = old {
            if registration.is_scan_wasted() {
                least_delay = piece.state.failures.on_wasted_scan(interruption.cause);
            }
            registration.rows.release(&mut self.held);
        }

        let range = piece.range().clone();
        let kind = interruption.cause.backoff_kind();
        let backoff = &mut piece.state.failures.backoff;
        piece.state.cause = interruption.cause;
        let error = interruption.error;
        let delay = match backoff.next(kind, error.clone(), None, self.now, &self.random) {
            Ok(delay) => {
                backoff.slept(kind, delay.max(least_delay));
                delay
            }
            Err(exhausted) => {
                *backoff = no_failures.backoff;
                // A report of the feed's lag names the last error.
                backoff.remember(error, self.now);
                let failures = &piece.state.failures;
                let is_cut_off = piece.state.cause == FeedCause::StreamEnded
                    && !failures.rescan_delay().is_zero();
                self.on_error(if is_cut_off {
                    exhausted.with_advice(Advice::LongerStreams)
                } else {
                    exhausted
                });
                RETRY_DELAY
            }
        };

        self.steps.push_back(FeedStep::Locate(LocateJob {
            serial,
            range,
            delay: delay.max(least_delay),
            preparation,
        }));
    }

    pub(super) fn no_failures(&self) -> PieceFailures {
        PieceFailures {
            backoff: Backoffer::new(budget::READ_MS, self.backoff_weight),
            not_found: Default::default(),
            wasted_scans: 0,
        }
    }

    fn next_serial(&mut self) -> u64 {
        self.last_serial += 1;
        self.last_serial
    }
}
