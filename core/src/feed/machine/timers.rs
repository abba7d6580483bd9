//! Detects registrations that are silent, and resolved timestamps that do not rise.

use std::time::Duration;

use super::feed::FeedMachine;
use super::state::{BlockingLock, FeedStep, PieceState, StalledPiece};
use crate::base::{BackoffKind, Error, Instant, Key, Result, Unavailable};
use crate::feed::pieces::Piece;
use crate::feed::rows::ScanPhase;
use crate::feed::verdict::{FeedCause, Interruption};
use crate::telemetry::event::Event;

/// The interval between the calls of `on_tick`.
pub(in crate::feed) const TICK: Duration = Duration::from_secs(1);
/// The time without a resolved timestamp after which a piece is located again. A leader without a
/// quorum sends none, and no error.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The same for scans, which wait for those of other subscribers. It doubles each time, up to
/// 32 minutes.
const SCAN_SILENCE_MAX: Duration = Duration::from_secs(60);
/// The time for which a resolved timestamp may stand still before locks are resolved, and the
/// interval between these rounds.
const STALL_MAX: Duration = Duration::from_secs(5);
/// The rounds without a lock after which the store is taken to track one that is gone. A new
/// registration makes it read the locks again.
const UNEXPLAINED_MAX: u32 = 2;
/// The interval between the reports of a blocked feed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

impl FeedMachine {
    /// Checks all timeouts.
    pub(in crate::feed) fn on_tick(&mut self, now: Instant) {
        self.now = now;
        // Only now: on the same call, a store sees a deregistration before the next registration.
        let unused = self
            .calls
            .iter()
            .filter(|it| it.1.pieces().next().is_none());
        for store in Vec::from_iter(unused.map(|(store, _)| *store)) {
            self.calls.remove(&store);
            self.steps.push_back(FeedStep::Close(store));
        }
        let silent = self
            .pieces
            .iter()
            .filter_map(|piece| self.silence_of(piece));
        let silent = Vec::from_iter(silent);
        self.slow_scans += u32::from(silent.iter().any(|(_, time)| *time >= SCAN_SILENCE_MAX));
        for (start, silence) in silent {
            self.on_silent(&start, silence);
        }
        if now >= self.next_round {
            let stalled = Vec::from_iter(self.pieces.iter().filter_map(|it| self.stall_of(it)));
            if !stalled.is_empty() {
                self.next_round = Instant::FAR_FUTURE;
                self.steps.push_back(FeedStep::ResolveLocks(stalled));
            }
        }
        self.settle();
    }

    /// Takes the result of a [`FeedStep::ResolveLocks`].
    pub(in crate::feed) fn on_locks_resolved(
        &mut self,
        stalled: &[StalledPiece],
        oldest: Result<Option<BlockingLock>>,
        now: Instant,
    ) {
        (self.now, self.next_round) = (now, now + STALL_MAX);
        let oldest = match oldest {
            Ok(oldest) => oldest,
            Err(error) if error.is_temporary() || error == Error::Closed => {
                return self.on_error(error);
            }
            // The lock may still be removed by its transaction, or by the next round.
            Err(error) => {
                let failed = Unavailable::new(BackoffKind::TxnLock, 1, TICK, error, Vec::new());
                return self.on_error(Error::Unavailable(Box::new(failed)));
            }
        };
        // A store sends the least resolved timestamp of several regions, so the lock of one piece
        // also explains the others.
        for piece in stalled {
            if oldest
                .as_ref()
                .is_none_or(|it| it.start_ts > piece.resolved)
            {
                self.on_unexplained(piece);
            }
        }
        let waited = now.since(self.advanced_at);
        if let Some(first) = stalled.iter().min_by_key(|piece| piece.resolved)
            && waited >= REPORT_INTERVAL
            && now >= self.next_report
        {
            self.next_report = now + REPORT_INTERVAL;
            let oldest = oldest.filter(|lock| lock.start_ts <= first.resolved);
            self.steps.push_back(FeedStep::Report(Event::FeedBlocked {
                region: oldest.as_ref().map_or(first.region, |lock| lock.region),
                lock: oldest.map(|lock| (lock.key, lock.start_ts)),
                waited,
            }));
        }
        self.settle();
    }

    /// The start of a piece and the length of its silence, if that is too long.
    fn silence_of(&self, piece: &Piece<PieceState>) -> Option<(Key, Duration)> {
        let registration = piece.state.registration()?;
        let (silence, limit) = match registration.rows.phase {
            ScanPhase::Scanning => {
                let call = self.calls.get(&registration.leader.store)?;
                let factor = 1 << self.slow_scans.min(5);
                (call.scan_silence(self.now), SCAN_SILENCE_MAX * factor)
            }
            ScanPhase::Checking | ScanPhase::Live => {
                (self.now.since(registration.last_message_at), SILENCE_MAX)
            }
        };
        (silence >= limit).then(|| (piece.range().start().clone(), silence))
    }

    fn on_silent(&mut self, start: &Key, silence: Duration) {
        let Some(state) = self.pieces.get_mut(start).map(|piece| &mut piece.state) else {
            return;
        };
        // Also if its call has just been dropped for another piece.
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
        let call = self.calls.get(&store);
        match call.is_some_and(|call| self.now.since(call.last_message_at) >= SILENCE_MAX) {
            true => self.drop_call(store, &silent),
            false => self.deregister_and_retry(start, silent),
        }
    }

    fn stall_of(&self, piece: &Piece<PieceState>) -> Option<StalledPiece> {
        let registration = piece.state.registration()?;
        // Without messages it is silent instead.
        let stall = registration.last_message_at.since(piece.state.advanced.1);
        let is_needed = piece.resolved() < self.held.horizon();
        let has_resolved = !registration.rows.resolved.is_zero();
        (has_resolved && is_needed && stall >= STALL_MAX).then(|| StalledPiece {
            piece: piece.range().start().clone(),
            serial: registration.serial,
            region: registration.leader.region.id,
            range: self.scope.locks_in(&registration.leader),
            resolved: registration.rows.resolved,
        })
    }

    fn on_unexplained(&mut self, stalled: &StalledPiece) {
        let piece = self.pieces.get_mut(&stalled.piece);
        if let Some(registration) = piece.and_then(|piece| piece.state.registration_mut())
            && (registration.serial, registration.rows.resolved)
                == (stalled.serial, stalled.resolved)
        {
            registration.unexplained += 1;
            if registration.unexplained >= UNEXPLAINED_MAX {
                let message = "its resolved timestamp does not rise, and it has no lock";
                let cause = Interruption::at(&registration.leader, FeedCause::Stall, message);
                self.deregister_and_retry(&stalled.piece, cause);
            }
        }
    }
}
