//! Which transactions their prewrites may commit, and what TiKV's answers to these say.
//!
//! | way | committed once | the caller waits for |
//! |---|---|---|
//! | two-phase commit | the primary is committed | prewrites, a timestamp, a commit |
//! | async commit | every key is prewritten, each with the list of the others in the primary's lock | a timestamp, prewrites |
//! | one-phase commit | its one prewrite is executed, which leaves no locks | a timestamp, a prewrite |
//!
//! TiKV may answer that it locked the keys as for a two-phase commit: then that goes on.
//! (client-go: `checkAsyncCommit`, `checkOnePC`)

use tikv_proto::kvrpcpb::{Mutation, Op};

use super::mutation::Mutations;
use crate::base::committed::CommitMode;
use crate::base::config::TxnConfig;
use crate::base::error::{Error, Result};
use crate::base::planted_bug::{Bug, planted};
use crate::base::time::Timestamp;

/// Which modes a transaction may still use besides the two-phase commit. One that is ruled out stays ruled out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AllowedModes {
    pub(crate) async_commit: bool,
    pub(crate) one_phase: bool,
}

impl AllowedModes {
    /// Only the commit of the primary can commit the transaction.
    pub(crate) const NONE: Self = AllowedModes {
        async_commit: false,
        one_phase: false,
    };

    /// Those that are allowed and that these mutations can take.
    pub(crate) fn of(mutations: &Mutations, allowed: AllowedModes, config: &TxnConfig) -> Self {
        // A key whose absence is only checked gets no record that could prove the commit. TiKV accepts shared locks in
        // two-phase commits only.
        let is_excluded =
            |item: &Mutation| matches!(item.op(), Op::CheckNotExists | Op::SharedLock);
        if mutations.items().iter().any(is_excluded) {
            return AllowedModes::NONE;
        }
        // The primary's lock names all other keys.
        let key_bytes: usize = mutations.items().iter().map(|item| item.key.len()).sum();
        let is_small = mutations.len() <= config.async_commit_max_keys
            && key_bytes <= config.async_commit_max_bytes;
        let is_one_request = mutations.len() == 1 || mutations.size() <= config.commit_batch_bytes;
        AllowedModes {
            async_commit: allowed.async_commit && is_small,
            one_phase: allowed.one_phase && is_one_request,
        }
    }

    /// Whether prewrites may commit the transaction.
    pub(crate) fn by_prewrites(self) -> bool {
        self.async_commit || self.one_phase
    }

    /// The way on which the prewrites are.
    pub(super) fn mode(self) -> CommitMode {
        match (self.one_phase, self.async_commit) {
            (true, _) => CommitMode::OnePhase,
            (false, true) => CommitMode::Async,
            (false, false) => CommitMode::TwoPhase,
        }
    }
}

/// How far the prewrites of a transaction have got.
#[derive(Debug)]
pub(super) struct PrewriteProgress {
    pub(super) modes: AllowedModes,
    /// The highest commit timestamp that a lock demands.
    min_commit_ts: Timestamp,
    /// When a one-phase commit was executed.
    committed_at: Option<Timestamp>,
    one_phase_tried: bool,
    /// Whether a one-phase commit without an answer may have been executed.
    one_phase_lost: bool,
}

/// What the prewrites have achieved once all are answered.
#[derive(Debug, PartialEq)]
pub(super) enum Achieved {
    /// The keys are locked.
    Locked,
    /// The transaction is committed.
    Committed(Timestamp, CommitMode),
    /// The keys are locked, or an earlier attempt has committed them at a timestamp that nobody said.
    LockedOrCommitted,
}

impl PrewriteProgress {
    /// Of prewrites in these modes; `is_again` if they were sent before, in the same modes.
    pub(super) fn new(modes: AllowedModes, is_again: bool) -> Self {
        PrewriteProgress {
            modes,
            min_commit_ts: Timestamp::ZERO,
            committed_at: None,
            one_phase_tried: is_again && modes.one_phase,
            one_phase_lost: false,
        }
    }

    /// Whether only the commit of the primary can commit the transaction now.
    pub(super) fn needs_primary(&self) -> bool {
        !self.modes.by_prewrites() && !self.one_phase_lost
    }

    /// To be called before each request, with whether it holds all mutations. A part can't commit in one
    /// phase, nor can the others from then on.
    pub(super) fn on_request(&mut self, is_whole: bool) -> AllowedModes {
        self.modes.one_phase &= is_whole;
        self.one_phase_tried |= self.modes.one_phase;
        self.modes
    }

    /// Takes in the answer to a prewrite that wrote its locks: the timestamps in it, zero for none.
    ///
    /// # Errors
    ///
    /// TiKV says that it has committed what it was not asked to commit.
    pub(super) fn on_locked(
        &mut self,
        one_phase_commit_ts: Timestamp,
        min_commit_ts: Timestamp,
        is_retry: bool,
    ) -> Result<()> {
        if !one_phase_commit_ts.is_zero() {
            if !self.modes.one_phase {
                return Err(Error::protocol(format!(
                    "TiKV reports a one-phase commit at {one_phase_commit_ts} that was not requested"
                )));
            }
            self.committed_at = Some(one_phase_commit_ts);
            return Ok(());
        }
        self.one_phase_lost |= self.one_phase_tried && is_retry;
        self.modes.one_phase = false;
        if min_commit_ts.is_zero() {
            self.modes.async_commit = false;
        }
        self.min_commit_ts = match planted(Bug::CommitAtLowestMinimum) {
            true if !self.min_commit_ts.is_zero() => self.min_commit_ts.min(min_commit_ts),
            _ => self.min_commit_ts.max(min_commit_ts),
        };
        Ok(())
    }

    /// What has been achieved, with all prewrites answered.
    pub(super) fn achieved(&self) -> Achieved {
        match self.committed_at {
            Some(commit_ts) => Achieved::Committed(commit_ts, CommitMode::OnePhase),
            None if self.modes.async_commit => {
                Achieved::Committed(self.min_commit_ts, CommitMode::Async)
            }
            None if self.one_phase_lost => Achieved::LockedOrCommitted,
            None => Achieved::Locked,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::buffer::MemBuffer;

    const BOTH: AllowedModes = AllowedModes {
        async_commit: true,
        one_phase: true,
    };

    /// Answers as (one-phase commit timestamp, least commit timestamp, whether it was a retry), each to a
    /// request with all mutations or with a part.
    fn achieved(modes: AllowedModes, answers: &[(bool, u64, u64, bool)]) -> Result<Achieved> {
        let mut progress = PrewriteProgress::new(modes, false);
        for (is_whole, one_phase, least, is_retry) in answers {
            progress.on_request(*is_whole);
            progress.on_locked((*one_phase).into(), (*least).into(), *is_retry)?;
        }
        Ok(progress.achieved())
    }

    #[test]
    fn async_commit_check() {
        let mut buffer = MemBuffer::new();
        for number in 0..16 {
            let key = format!("key {number:02}");
            buffer.put(key.as_bytes(), b"v").unwrap();
        }
        let mutations = Mutations::collect(&buffer, false).unwrap().unwrap();
        for (keys, bytes, batch_bytes, expected) in [
            (16, 96, 112, (true, true)),
            (15, 96, 112, (false, true)),
            (16, 95, 112, (false, true)),
            (16, 96, 111, (true, false)),
        ] {
            let config = TxnConfig {
                async_commit_max_keys: keys,
                async_commit_max_bytes: bytes,
                commit_batch_bytes: batch_bytes,
                ..Default::default()
            };
            let modes = AllowedModes::of(&mutations, BOTH, &config);
            assert_eq!(
                (modes.async_commit, modes.one_phase),
                expected,
                "{config:?}"
            );
        }
    }

    #[test]
    fn the_table_of_answers() {
        let only = |async_commit| AllowedModes {
            async_commit,
            one_phase: !async_commit,
        };
        let one_phase = Achieved::Committed(7.into(), CommitMode::OnePhase);
        let by_locks = |ts: u64| Achieved::Committed(ts.into(), CommitMode::Async);
        for (modes, answers, expected) in [
            (BOTH, &[(true, 7, 7, false)][..], one_phase),
            (BOTH, &[(true, 0, 0, false)], Achieved::Locked),
            // Of two regions, the higher minimum counts.
            (
                BOTH,
                &[(false, 0, 9, false), (false, 0, 8, false)],
                by_locks(9),
            ),
            // One plain lock is enough to leave it to the primary.
            (
                BOTH,
                &[(false, 0, 9, false), (false, 0, 0, false)],
                Achieved::Locked,
            ),
            (
                BOTH,
                &[(false, 0, 0, false), (false, 0, 9, false)],
                Achieved::Locked,
            ),
            (only(true), &[(true, 0, 9, false)], by_locks(9)),
            (only(false), &[(true, 0, 0, false)], Achieved::Locked),
            (only(false), &[(false, 0, 0, true)], Achieved::Locked),
        ] {
            assert_eq!(
                achieved(modes, answers),
                Ok(expected),
                "{modes:?} {answers:?}"
            );
        }
        let unasked = achieved(only(true), &[(true, 7, 7, false)]);
        assert!(matches!(unasked, Err(Error::Protocol { .. })));
    }

    #[test]
    fn a_lost_one_phase_commit_may_have_been_executed() {
        let mut progress = PrewriteProgress::new(
            AllowedModes {
                async_commit: false,
                one_phase: true,
            },
            false,
        );
        assert!(progress.on_request(true).one_phase);
        // No answer; the region has split by now.
        assert!(!progress.on_request(false).one_phase);
        progress.on_locked(0.into(), 0.into(), true).unwrap();
        assert_eq!(progress.achieved(), Achieved::LockedOrCommitted);
    }

    #[test]
    fn a_fallback_needs_the_primary_unless_one_phase_may_have_committed() {
        for is_retry in [false, true] {
            let mut progress = PrewriteProgress::new(BOTH, false);
            progress.on_request(true);
            assert!(!progress.needs_primary());
            progress
                .on_locked(Timestamp::ZERO, Timestamp::ZERO, is_retry)
                .unwrap();
            assert_eq!(progress.needs_primary(), !is_retry);
        }
    }
}
