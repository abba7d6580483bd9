//! Detects resolved timestamps that do not rise, and acts on the rounds of lock resolution.

use std::time::Duration;

use super::feed::FeedMachine;
use super::state::{
    FeedStep, LockFindings, LockRound, PieceState, Preparation, RoundSchedule, StalledPiece,
};
use crate::base::{BackoffKind, Error, Instant, Result, Timestamp, Unavailable};
use crate::feed::missing_lock::LockRemedy;
use crate::feed::pieces::Piece;
use crate::feed::verdict::{FeedCause, Interruption};

/// The time for which a resolved timestamp may stand still before locks are resolved, and the
/// shortest interval between these rounds.
pub(in crate::feed) const STALL_MAX: Duration = Duration::from_secs(5);
/// The longest interval between rounds, which applies while the rounds change nothing.
const ROUND_INTERVAL_MAX: Duration = Duration::from_secs(30);

impl FeedMachine {
    /// Starts a round if one is due.
    pub(super) fn check_stalls(&mut self) {
        let stalled = self
            .pieces
            .iter()
            .filter_map(|piece| self.stalled_at(piece));
        let Some(least) = stalled.min() else {
            return;
        };
        let RoundSchedule::DueAt(due_at) = self.lock_round else {
            return;
        };

        // The interval applies only to rounds for the same locks.
        let is_new_stall = self.locks.as_ref().is_some_and(|it| it.least < least);
        if is_new_stall {
            self.locks = None;
        }
        if is_new_stall || self.now >= due_at {
            let pieces = self
                .pieces
                .iter()
                .filter_map(|it| self.stall_of(it))
                .collect();
            // If `least` has fallen, the last round has not looked for the lock that holds it.
            let may_still_apply = |it: &LockFindings| it.least == least && !it.holders.is_empty();
            let previous = self.locks.clone().filter(may_still_apply);
            self.lock_round = RoundSchedule::Running;
            self.steps.push_back(FeedStep::ResolveLocks(LockRound {
                pieces,
                least,
                previous,
            }));
        }
    }

    /// Takes the result of a [`FeedStep::ResolveLocks`].
    pub(in crate::feed) fn on_locks_resolved(
        &mut self,
        round: &LockRound,
        result: Result<LockFindings>,
        now: Instant,
    ) {
        self.now = now;
        self.lock_round = RoundSchedule::DueAt(now + STALL_MAX);
        self.locks = None;
        let findings = match result {
            Ok(findings) => findings,
            Err(error) if error.is_temporary() || error == Error::Closed => {
                return self.on_error(error);
            }
            // The lock may still be removed by its transaction, or by the next round.
            Err(error) => {
                let failed =
                    Unavailable::new(BackoffKind::TxnLock, 1, STALL_MAX, error, Vec::new());
                return self.on_error(Error::Unavailable(Box::new(failed)));
            }
        };

        self.failing_since = None;

        // A store sends the least resolved timestamp of several regions, so the lock of one piece
        // also explains the others.
        for piece in &round.pieces {
            let oldest = findings.oldest.as_ref();
            let is_explained = oldest.is_some_and(|it| it.start_ts <= piece.resolved);
            if !is_explained {
                self.on_unexplained_stall(piece, findings.at);
            }
        }

        let interval = if findings.holders.is_empty() {
            let failures = round.pieces.iter().map(|piece| piece.failed_remedies).min();
            STALL_MAX * failures.unwrap_or(0).saturating_sub(1)
        } else {
            // The store reports a commit or a rollback by itself. Rounds only find an expiry.
            now.since(self.advanced_at) / 4
        };
        self.lock_round = RoundSchedule::DueAt(now + interval.clamp(STALL_MAX, ROUND_INTERVAL_MAX));
        self.locks = Some(findings);
        self.after_input();
    }

    /// The resolved timestamp of a piece, if that stands still.
    pub(super) fn stalled_at(&self, piece: &Piece<PieceState>) -> Option<Timestamp> {
        let registration = piece.state.registration()?;
        // The time since the last message counts as silence, not as a stall.
        let stall = registration
            .last_message_at
            .since(piece.state.advanced.arrived_at);
        let is_needed = piece.resolved() < self.held.horizon();
        let resolved = registration.rows.resolved;
        (!resolved.is_zero() && is_needed && stall >= STALL_MAX).then_some(resolved)
    }

    fn stall_of(&self, piece: &Piece<PieceState>) -> Option<StalledPiece> {
        let resolved = self.stalled_at(piece)?;
        let registration = piece.state.registration()?;
        let range = self.scope.locks_in(&registration.leader);
        let mut suspects = registration.rows.suspects();
        // After a remedy, the resolved timestamp is the start of the missing lock. If the range has
        // only one key, that identifies the lock.
        if piece.state.remedies.has_begun() && range.end() == Some(&range.start().next()) {
            suspects.insert(resolved, [range.start().clone()].into());
        }
        Some(StalledPiece {
            piece: piece.range().start().clone(),
            serial: registration.serial,
            region: registration.leader.region.id,
            failed_remedies: piece.state.remedies.failures(resolved),
            range,
            resolved,
            suspects,
        })
    }

    /// Counts a round at the timestamp `at` that has found no lock to explain the stall of a piece.
    /// Begins the next remedy if one is due.
    fn on_unexplained_stall(&mut self, stalled: &StalledPiece, at: Timestamp) {
        let Some(Piece { state, .. }) = self.pieces.get_mut(&stalled.piece) else {
            return;
        };
        let resolved = stalled.resolved;
        let rounds_needed = state.remedies.rounds_needed(resolved);
        let Some(registration) = state.registration_mut() else {
            return;
        };
        // During the round, the piece may have advanced or been registered again.
        if registration.serial != stalled.serial || registration.rows.resolved != resolved {
            return;
        }
        let leader = registration.leader.clone();
        let Some(stream) = self.streams.get(&leader.store) else {
            return;
        };

        // On a slow link, the commit or the rollback may still be in flight.
        let rounds = &mut registration.unexplained;
        if !stream.activity.has_passed(rounds.last_at, self.now) {
            return;
        }
        rounds.count += 1;
        rounds.last_at = at;
        if rounds.count < rounds_needed {
            return;
        }

        let split_key = leader.range.start().next();
        let can_split = self.scope.may_split && leader.range.contains(&split_key);
        let remedy = state
            .remedies
            .next(resolved, can_split.then_some(leader.region.ver), at);
        let split = Preparation::SplitForLock {
            region: leader.region.id,
            store: leader.store,
            key: split_key,
            resolved,
        };

        let message = "its resolved timestamp does not rise, and it has no lock";
        let interruption = Interruption::at(&leader, FeedCause::Stall, message);
        self.deregister(&stalled.piece);
        let preparation = (remedy == LockRemedy::Split).then_some(split);
        self.retry(&stalled.piece, interruption, preparation);
    }
}
