//! Decides whether a call of `transact` retries, and when it waits in the local queue of a key. No
//! I/O, no clock.

use std::sync::Arc;
use std::time::Duration;

use super::backoff::{self, HeadBackoff};
use crate::api::transaction::Mode;
use crate::base::{Instant, Key};
use crate::task::{KeyQueues, QueuePermit};

/// The queue policy of one call. A call is in at most one queue: two calls that are each in two
/// could block each other.
pub(super) struct QueuePolicy<'a> {
    queues: &'a Arc<KeyQueues>,
    turn: Option<QueuePermit>,
    is_blind: bool,
    conflicts: u32,
    backoffs: u32,
}

/// The time of the next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retry {
    /// Outside the queue.
    AtOnce,
    /// After the calls ahead in the queue, or after a backoff if there are none.
    InTurn,
}

/// A blind write conflicts only if a later one overtakes it, so a retry nearly always succeeds. A
/// queue would limit its key to one write in two round trips.
const BLIND_QUICK_RETRIES: u32 = 3;
/// The limit of a blind write. `transact` has none.
const BLIND_ATTEMPTS_MAX: u32 = 100;

/// The time at which a call stops waiting for its turn, if its last attempt lasted `took`.
///
/// Under overload, a call that waited until its deadline would reach the head too late to commit,
/// and so would every call after it. The time of four such attempts is left: the last one may have
/// stopped before its commit, which is most of a short transaction.
pub(super) fn end_of_wait(now: Instant, deadline: Instant, took: Duration) -> Instant {
    now + deadline.since(now).saturating_sub(took.saturating_mul(4))
}

impl<'a> QueuePolicy<'a> {
    /// `is_blind`: the call writes without reading.
    pub(super) fn new(queues: &'a Arc<KeyQueues>, is_blind: bool) -> Self {
        QueuePolicy {
            queues,
            turn: None,
            is_blind,
            conflicts: 0,
            backoffs: 0,
        }
    }

    /// Counts a conflict. `None`: the call fails with it.
    pub(super) fn retry(&mut self) -> Option<Retry> {
        let is_quick = self.has_quick_retries();
        self.conflicts = self.conflicts.saturating_add(1);
        let is_last = self.is_blind && self.conflicts == BLIND_ATTEMPTS_MAX;
        match is_quick {
            true => Some(Retry::AtOnce),
            false => (!is_last).then_some(Retry::InTurn),
        }
    }

    fn has_quick_retries(&self) -> bool {
        self.is_blind && self.conflicts < BLIND_QUICK_RETRIES
    }

    /// The backoff after an attempt that lasted `took`, when no local call is ahead.
    pub(super) fn next_backoff(&mut self, took: Duration) -> HeadBackoff {
        let earlier = self.backoffs;
        self.backoffs = earlier.saturating_add(1);
        let holds_blind_writes = self.turn.as_ref().is_some_and(QueuePermit::has_bypassers);
        backoff::plan(took, earlier, holds_blind_writes)
    }

    /// Ends a wait before a commit. A blind write has let the calls ahead of it finish, and does
    /// not make those behind it wait.
    pub(super) fn after_wait(&self) {
        if let Some(turn) = self.turn.as_ref().filter(|_| self.has_quick_retries()) {
            turn.leave();
        }
    }

    /// Lets the blind writes that wait behind this call go ahead.
    pub(super) fn let_blind_writes_pass(&self) {
        self.turn.iter().for_each(QueuePermit::let_bypass);
    }

    /// Leaves the queue. Returns its key.
    pub(super) fn leave(&mut self) -> Option<Key> {
        self.turn.take().map(|turn| turn.key().clone())
    }

    /// Returns a turn if the attempt must not commit, because other calls are retrying on a key
    /// that it `touches`. The call then waits for that turn and begins a new attempt.
    pub(super) fn before_commit(
        &mut self,
        mode: Mode,
        touches: impl Fn(&Key) -> bool,
    ) -> Option<&QueuePermit> {
        // Transactions of other modes already hold locks, and others wait for those.
        if self.turn.is_some() || mode != Mode::Optimistic {
            return None;
        }
        let key = self.queues.first_busy(touches)?;
        Some(self.turn.insert(self.queues.enter_as(key, self.is_blind)))
    }

    /// Joins the queue of the conflicting key, if that is known. Returns the turn to wait for, or
    /// `None` if no local call is ahead, so that the call backs off instead.
    pub(super) fn after_conflict(&mut self, key: Option<Key>) -> Option<&QueuePermit> {
        self.turn
            .take_if(|turn| !turn.is_queued() || key.as_ref().is_some_and(|key| key != turn.key()));
        if self.turn.is_none() {
            self.turn = key.map(|key| self.queues.enter_as(key, self.is_blind));
        }
        self.turn.as_ref().filter(|turn| !turn.is_first())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_blind_write_retries_at_once_or_gives_up() {
        for (is_blind, earlier, expected) in [
            (true, 0, Some(Retry::AtOnce)),
            (true, 2, Some(Retry::AtOnce)),
            (true, 3, Some(Retry::InTurn)),
            (true, 98, Some(Retry::InTurn)),
            (true, 99, None),
            (false, 0, Some(Retry::InTurn)),
            (false, 99, Some(Retry::InTurn)),
        ] {
            let queues = Arc::default();
            let mut policy = QueuePolicy::new(&queues, is_blind);
            (0..earlier).for_each(|_| _ = policy.retry());
            assert_eq!(policy.retry(), expected, "{is_blind}, {earlier}");
        }
    }

    #[test]
    fn a_wait_leaves_the_time_of_four_attempts() {
        let at = Instant::from_millis;
        for (deadline, took, end) in [(100, 0, 100), (100, 10, 60), (100, 50, 20), (10, 1, 20)] {
            let found = end_of_wait(at(20), at(deadline), Duration::from_millis(took));
            assert_eq!(found, at(end), "{deadline}, {took}");
        }
    }

    #[test]
    fn a_call_waits_only_behind_calls_that_retry_on_its_key() {
        let queues = Arc::default();
        let [mut first, mut second] = [(); 2].map(|()| QueuePolicy::new(&queues, false));
        assert!(first.after_conflict(Some("k".into())).is_none());
        assert!(first.before_commit(Mode::Optimistic, |_| true).is_none());
        assert!(second.before_commit(Mode::Optimistic, |_| false).is_none());
        assert!(second.before_commit(Mode::Pessimistic, |_| true).is_none());
        assert!(second.before_commit(Mode::Optimistic, |_| true).is_some());
        // The head keeps its turn until it conflicts on another key.
        for (key, waits) in [(Some("k"), true), (None, true), (Some("l"), false)] {
            assert!(first.after_conflict(key.map(Key::from)).is_none());
            assert_eq!(second.after_conflict(None).is_some(), waits, "{key:?}");
        }
    }

    #[test]
    fn a_blind_write_yields_once_and_queues_only_after_a_conflict() {
        let queues = Arc::default();
        let [mut reader, mut blind] = [false, true].map(|it| QueuePolicy::new(&queues, it));
        assert!(reader.after_conflict(Some("k".into())).is_none());
        assert!(blind.before_commit(Mode::Optimistic, |_| true).is_some());
        blind.after_wait();
        assert!(blind.before_commit(Mode::Optimistic, |_| true).is_none());
        drop(reader);
        assert_eq!(queues.first_busy(|_| true), None);
        assert!(blind.after_conflict(Some("k".into())).is_none());
        assert_eq!(queues.first_busy(|_| true), Some("k".into()));
    }
}
