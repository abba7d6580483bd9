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
/// quorum sends none, and no error. Nor does an overloaded store, which a new scan only loads more.
/// So from the third scan on, the time doubles up to 80 s.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The same for scans, which wait for those of other subscribers. It doubles each time, up to
/// 32 minutes.
const SCAN_SILENCE_MAX: Duration = Duration::from_secs(60);

impl FeedMachine {
    /// Takes the activity of the stream to a store, before each tick.
    pub(in crate::feed) fn on_activity(&mut self, store: u64, activity: StreamActivity) {
        if let Some(stream) = self.streams.get_mut(&store) {
            stream.is_resolving = activity.resolved_at > stream.activity.resolved_at;
            stream.activity = activity;
        }
    }

    /// Checks all timeouts. `present` is an estimate of PD's clock.
    pub(in crate::feed) fn on_tick(&mut self, present: Timestamp, now: Instant) {
        (self.now, self.present) = (now, present);
        // Only now: on the same stream, a store sees a deregistration before the next registration.
        let unused = self
            .streams
            .iter()
            .filter(|it| it.1.pieces().next().is_none());
        for store in Vec::from_iter(unused.map(|(store, _)| *store)) {
            self.streams.remove(&store);
            self.steps.push_back(FeedStep::Close(store));
        }
        self.leave_refusing_streams();
        self.check_lag();
        match self.held.has_backpressure() {
            // The streams are not read, so they seem silent.
            true => self.on_backpressure_tick(),
            false => self.check_silence(),
        }
        self.check_stalls();
        self.settle();
    }

    /// Leaves the streams that get only errors, unless a registration has lasted for a tick. That one
    /// is probably queued at the right store, and would lose its turn on a new stream.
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

    fn check_silence(&mut self) {
        for registration in self
            .pieces
            .iter_mut()
            .filter_map(|it| it.state.registration_mut())
        {
            let stream = self.streams.get(&registration.leader.store);
            if stream.is_some_and(|stream| stream.is_resolving) {
                registration.left_out += TICK;
            }
        }
        let silent = Vec::from_iter(self.pieces.iter().filter_map(|it| self.silence_of(it)));
        self.slow_scans += u32::from(silent.iter().any(|(.., is_scan)| *is_scan));
        for (start, silence, _) in silent {
            self.on_silent(&start, silence);
        }
    }

    /// If a piece has been silent for too long: its start, that time, and whether it is in its
    /// scan. Messages queue behind the rows of all registrations, so the time for those does not
    /// count.
    fn silence_of(&self, piece: &Piece<PieceState>) -> Option<(Key, Duration, bool)> {
        let registration = piece.state.registration()?;
        let stream = self.streams.get(&registration.leader.store)?;
        let is_scan = registration.rows.phase == ScanPhase::Scanning;
        let (silence, limit) = match is_scan {
            true if stream.activity.is_saturated(self.now) => return None,
            true => (
                stream.scan_silence(self.now),
                SCAN_SILENCE_MAX * (1 << self.slow_scans.min(5)),
            ),
            false => {
                let silence = stream.activity.silence(self.now).max(registration.left_out);
                let doublings = piece.state.failures.scans.saturating_sub(1).min(3);
                (silence, SILENCE_MAX * (1 << doublings))
            }
        };
        (silence >= limit).then(|| (piece.range().start().clone(), silence, is_scan))
    }

    fn on_silent(&mut self, start: &Key, silence: Duration) {
        let Some(state) = self.pieces.get_mut(start).map(|piece| &mut piece.state) else {
            return;
        };
        // Also if its stream has just been dropped for another piece.
        let (_, kind) = FeedCause::Silence.spec();
        state.failures.backoff.slept(kind, silence);
        let Some(leader) = state.leader() else {
            return;
        };
        let message = format!(
            "it has sent no resolved timestamp for {} s",
            silence.as_secs()
        );
        let (store, silent) = (
            leader.store,
            Interruption::at(leader, FeedCause::Silence, &message),
        );
        let stream = self.streams.get(&store);
        if stream.is_some_and(|stream| stream.activity.silence(self.now) >= SILENCE_MAX) {
            return self.drop_stream(store, &silent);
        }
        self.deregister(start);
        self.retry(start, silent, None);
    }
}
