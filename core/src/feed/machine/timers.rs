//! The ticks of a feed, and the detection of silent registrations.

use std::time::Duration;

use super::feed::FeedMachine;
use super::state::{FeedStep, PieceState};
use crate::base::{Instant, Key, Timestamp};
use crate::feed::activity::StreamActivity;
use crate::feed::pieces::Piece;
use crate::feed::rows::ScanPhase;
use crate::feed::verdict::{FeedCause, Interruption};

/// The interval between the calls of `on_tick`.
pub(in crate::feed) const TICK: Duration = Duration::from_secs(1);
/// The time without a resolved timestamp after which a piece is located again. A leader without a
/// quorum sends neither resolved timestamps nor an error. An overloaded store is silent too, and a
/// new scan only adds to its load. So the time doubles with each wasted scan after the first, up to
/// 80 s.
const FIRST_SILENCE_LIMIT: Duration = Duration::from_secs(10);
const SILENCE_DOUBLINGS_MAX: u32 = 3;
/// The time without a row after which a scan is given up. A scan may be waiting for the scans of
/// other subscribers. The time doubles whenever scans are given up, up to 32 minutes.
const FIRST_SCAN_SILENCE_LIMIT: Duration = Duration::from_secs(60);
const SCAN_SILENCE_DOUBLINGS_MAX: u32 = 5;

/// A piece whose registration has been silent for too long.
struct SilentPiece {
    start: Key,
    silence: Duration,
    is_scanning: bool,
}

impl FeedMachine {
    /// Records the activity of the stream to a store. Call it before each tick.
    pub(in crate::feed) fn on_activity(&mut self, store: u64, activity: StreamActivity) {
        if let Some(stream) = self.streams.get_mut(&store) {
            stream.is_resolving = activity.resolved_at > stream.activity.resolved_at;
            stream.activity = activity;
        }
    }

    /// Checks all timeouts. `present` is an estimate of PD's clock.
    pub(in crate::feed) fn on_tick(&mut self, present: Timestamp, now: Instant) {
        self.now = now;
        self.present = present;

        self.close_unused_streams();
        self.leave_refusing_streams();
        self.check_lag();
        if self.held.has_backpressure() {
            // The streams are not read, so they would seem silent.
            self.on_backpressure_tick();
        } else {
            self.count_omitted_time();
            self.check_silence();
        }
        self.check_stalls();
        self.after_input();
    }

    /// Closes the streams without pieces. This waits for a tick, so that a retry can use the same
    /// stream: there, the store sees the deregistration before the next registration.
    fn close_unused_streams(&mut self) {
        let unused = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.pieces().next().is_none());
        for store in Vec::from_iter(unused.map(|(store, _)| *store)) {
            self.streams.remove(&store);
            self.steps.push_back(FeedStep::Close(store));
        }
    }

    /// Leaves the streams that get only errors, unless a registration has lasted for a tick. That
    /// registration is probably queued at the right store, and would lose its turn on a new stream.
    fn leave_refusing_streams(&mut self) {
        let refusing = self.streams.iter().filter(|(_, stream)| {
            stream.activity.keeps_refusing() && stream.longest_scan(self.now) < TICK
        });
        for store in Vec::from_iter(refusing.map(|(store, _)| *store)) {
            self.leave_stream(
                store,
                FeedCause::StreamEnded,
                "it refuses all registrations",
            );
        }
    }

    /// Adds a tick to the silence of each registration whose stream has received resolved
    /// timestamps in that tick. A registration resets this time when it gets one itself.
    fn count_omitted_time(&mut self) {
        for registration in self
            .pieces
            .iter_mut()
            .filter_map(|it| it.state.registration_mut())
        {
            let stream = self.streams.get(&registration.leader.store);
            if stream.is_some_and(|stream| stream.is_resolving) {
                registration.omitted_for += TICK;
            }
        }
    }

    fn check_silence(&mut self) {
        let silent = Vec::from_iter(self.pieces.iter().filter_map(|it| self.silence_of(it)));
        if silent.iter().any(|piece| piece.is_scanning) {
            self.slow_scans += 1;
        }
        for piece in silent {
            self.on_silent(&piece.start, piece.silence);
        }
    }

    /// The silence of a piece, if it has reached its limit. Messages queue behind the rows of all
    /// registrations, so the time in which rows arrive does not count.
    fn silence_of(&self, piece: &Piece<PieceState>) -> Option<SilentPiece> {
        let registration = piece.state.registration()?;
        let stream = self.streams.get(&registration.leader.store)?;
        let is_scanning = registration.rows.phase == ScanPhase::Scanning;
        if is_scanning && stream.activity.is_saturated(self.now) {
            return None;
        }

        let (silence, limit) = if is_scanning {
            let silence = stream.scan_silence(self.now);
            let doublings = self.slow_scans.min(SCAN_SILENCE_DOUBLINGS_MAX);
            (silence, FIRST_SCAN_SILENCE_LIMIT * (1 << doublings))
        } else {
            let silence = stream
                .activity
                .silence(self.now)
                .max(registration.omitted_for);
            let wasted_scans = piece.state.failures.wasted_scans;
            let doublings = wasted_scans.saturating_sub(1).min(SILENCE_DOUBLINGS_MAX);
            (silence, FIRST_SILENCE_LIMIT * (1 << doublings))
        };
        (silence >= limit).then(|| SilentPiece {
            start: piece.range().start().clone(),
            silence,
            is_scanning,
        })
    }

    fn on_silent(&mut self, start: &Key, silence: Duration) {
        let Some(state) = self.pieces.get_mut(start).map(|piece| &mut piece.state) else {
            return;
        };
        // The silence counts against the backoff budget, even if the stream has just been dropped
        // for another piece.
        let kind = FeedCause::Silence.backoff_kind();
        state.failures.backoff.slept(kind, silence);
        let Some(leader) = state.leader() else {
            return;
        };

        let message = format!(
            "it has sent no resolved timestamp for {} s",
            silence.as_secs()
        );
        let store = leader.store;
        let silent = Interruption::at(leader, FeedCause::Silence, &message);
        let stream = self.streams.get(&store);
        if stream.is_some_and(|stream| stream.activity.silence(self.now) >= FIRST_SILENCE_LIMIT) {
            return self.drop_stream(store, &silent);
        }
        self.deregister(start);
        self.retry(start, silent, None);
    }
}
