//! The choice of the commit mode, and the fallback that TiKV's prewrite responses require.
//!
//! | mode | committed once | the caller waits for |
//! |---|---|---|
//! | two-phase commit | the primary is committed | prewrites, a timestamp, a commit |
//! | async commit | every key is prewritten; the primary lists them | a timestamp, prewrites |
//! | one-phase commit | its one prewrite is executed, without locks | a timestamp, a prewrite |
//!
//! [`AllowedModes::of`] has the conditions that are known in advance. Later, keys in several
//! regions rule out one-phase commit, and both modes are ruled out if the application's commit
//! check refuses their `max_commit_ts`. If TiKV writes ordinary locks instead, the transaction
//! continues as a two-phase commit.
//! (client-go: `checkAsyncCommit`, `checkOnePC`)

use tikv_proto::kvrpcpb::{Mutation, Op};

use super::mutation::Mutations;
use crate::base::{CommitMode, Committed, Error, Result, Timestamp, TxnConfig};
use crate::plant;

/// The modes still allowed besides two-phase commit. A mode that is ruled out stays ruled out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AllowedModes {
    pub(crate) async_commit: bool,
    pub(crate) one_phase: bool,
}

/// The facts about a transaction, besides its mutations, that rule out both modes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Exclusions {
    /// The transaction's locks were flushed, so it has no prewrites.
    pub(super) is_pipelined: bool,
    /// The transaction fails after the prewrites, so they must not commit it.
    pub(super) has_refuted_assertion: bool,
    /// The transaction is serializable, and validates its reads after the prewrites.
    pub(super) validates_reads: bool,
    /// The application took the commit token before the commit's `max_commit_ts` was known, and
    /// `settle` would need that timestamp in the token.
    pub(super) has_early_token: bool,
}

impl Exclusions {
    /// Whether at least one of the facts applies.
    fn any(self) -> bool {
        self.is_pipelined
            || self.has_refuted_assertion
            || self.validates_reads
            || self.has_early_token
    }
}

impl AllowedModes {
    /// Only the commit of the primary can commit the transaction.
    pub(crate) const NONE: Self = AllowedModes {
        async_commit: false,
        one_phase: false,
    };

    /// The `allowed` modes for which these mutations qualify.
    pub(super) fn of(
        mutations: &Mutations,
        allowed: AllowedModes,
        exclusions: Exclusions,
        config: &TxnConfig,
    ) -> Self {
        // A key that is only checked for absence gets no record that could prove the commit. TiKV
        // accepts shared locks in two-phase commits only.
        let is_excluded =
            |item: &Mutation| matches!(item.op(), Op::CheckNotExists | Op::SharedLock);
        if exclusions.any() || mutations.items().iter().any(is_excluded) {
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

    /// Records in the result of a commit which of these modes it has fallen back from.
    pub(super) fn with_fallbacks(self, committed: Committed) -> Committed {
        Committed {
            async_commit_fallback: self.async_commit && committed.mode == CommitMode::TwoPhase,
            one_pc_fallback: self.one_phase && committed.mode != CommitMode::OnePhase,
            ..committed
        }
    }

    /// The mode that the prewrites request.
    pub(super) fn mode(self) -> CommitMode {
        if self.one_phase {
            CommitMode::OnePhase
        } else if self.async_commit {
            CommitMode::Async
        } else {
            CommitMode::TwoPhase
        }
    }
}

/// The progress of a transaction's prewrites.
#[derive(Debug)]
pub(super) struct PrewriteProgress {
    pub(super) modes: AllowedModes,
    /// The highest `min_commit_ts` of the locks.
    min_commit_ts: Timestamp,
    /// The timestamp of an executed one-phase commit.
    committed_at: Option<Timestamp>,
    one_phase_tried: bool,
    /// Whether a one-phase commit may have been executed without a response.
    one_phase_lost: bool,
}

/// The result of the prewrites once all have succeeded.
#[derive(Debug, PartialEq)]
pub(super) enum PrewriteOutcome {
    /// The keys are locked.
    Locked,
    /// The transaction is committed.
    Committed(Timestamp, CommitMode),
    /// The keys are locked, or an earlier attempt has committed them at an unknown timestamp.
    LockedOrCommitted,
}

impl PrewriteProgress {
    /// Starts prewrites in these modes. `is_resend`: they were sent before, in the same modes.
    pub(super) fn new(modes: AllowedModes, is_resend: bool) -> Self {
        PrewriteProgress {
            modes,
            min_commit_ts: Timestamp::ZERO,
            committed_at: None,
            one_phase_tried: is_resend && modes.one_phase,
            one_phase_lost: false,
        }
    }

    /// Whether only the commit of the primary can commit the transaction now.
    pub(super) fn needs_primary(&self) -> bool {
        !self.modes.by_prewrites() && !self.one_phase_lost
    }

    /// Returns the modes of the next request. A request without all mutations rules out one-phase
    /// commit.
    pub(super) fn on_request(&mut self, is_whole: bool) -> AllowedModes {
        self.modes.one_phase &= is_whole;
        self.one_phase_tried |= self.modes.one_phase;
        self.modes
    }

    /// Records the timestamps in the response to a successful prewrite, zero for none.
    ///
    /// # Errors
    ///
    /// TiKV reports a one-phase commit that was not requested.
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
        // TiKV returns zero if it has written ordinary locks, which need the commit of the primary.
        if min_commit_ts.is_zero() {
            self.modes.async_commit = false;
        }
        self.min_commit_ts = highest(self.min_commit_ts, min_commit_ts);
        Ok(())
    }

    /// The result, once all prewrites have succeeded.
    pub(super) fn outcome(&self) -> PrewriteOutcome {
        if let Some(commit_ts) = self.committed_at {
            PrewriteOutcome::Committed(commit_ts, CommitMode::OnePhase)
        } else if self.modes.async_commit {
            PrewriteOutcome::Committed(self.min_commit_ts, CommitMode::Async)
        } else if self.one_phase_lost {
            PrewriteOutcome::LockedOrCommitted
        } else {
            PrewriteOutcome::Locked
        }
    }
}

/// The lowest commit timestamp that satisfies the earlier locks and a new one.
fn highest(earlier: Timestamp, new: Timestamp) -> Timestamp {
    plant!(CommitAtLowestMinimum => if earlier.is_zero() { new } else { earlier.min(new) });
    earlier.max(new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::buffer::MemBuffer;

    const BOTH: AllowedModes = AllowedModes {
        async_commit: true,
        one_phase: true,
    };

    /// Only async commit, or only one-phase commit.
    fn only(async_commit: bool) -> AllowedModes {
        AllowedModes {
            async_commit,
            one_phase: !async_commit,
        }
    }

    /// Each response is (whole request, one-phase commit timestamp, `min_commit_ts`, retry).
    fn outcome(
        modes: AllowedModes,
        responses: &[(bool, u64, u64, bool)],
    ) -> Result<PrewriteOutcome> {
        let mut progress = PrewriteProgress::new(modes, false);
        for (is_whole, one_phase, least, is_retry) in responses {
            progress.on_request(*is_whole);
            progress.on_locked((*one_phase).into(), (*least).into(), *is_retry)?;
        }
        Ok(progress.outcome())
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
            let modes = AllowedModes::of(&mutations, BOTH, Exclusions::default(), &config);
            let found = (modes.async_commit, modes.one_phase);
            assert_eq!(found, expected, "{config:?}");
        }
        for index in 0..4 {
            let exclusions = Exclusions {
                is_pipelined: index == 0,
                has_refuted_assertion: index == 1,
                validates_reads: index == 2,
                has_early_token: index == 3,
            };
            let modes = AllowedModes::of(&mutations, BOTH, exclusions, &TxnConfig::default());
            assert_eq!(modes, AllowedModes::NONE, "{exclusions:?}");
        }
    }

    #[test]
    fn the_prewrite_responses_decide_the_commit_mode_and_timestamp() {
        let one_phase = PrewriteOutcome::Committed(7.into(), CommitMode::OnePhase);
        let by_locks = |ts: u64| PrewriteOutcome::Committed(ts.into(), CommitMode::Async);
        let part = |min_commit_ts| (false, 0, min_commit_ts, false);
        for (modes, responses, expected) in [
            (BOTH, &[(true, 7, 7, false)][..], one_phase),
            (BOTH, &[(true, 0, 0, false)], PrewriteOutcome::Locked),
            // Of two regions, the higher minimum counts.
            (BOTH, &[part(9), part(8)], by_locks(9)),
            // One ordinary lock forces the fallback to two-phase commit.
            (BOTH, &[part(9), part(0)], PrewriteOutcome::Locked),
            (BOTH, &[part(0), part(9)], PrewriteOutcome::Locked),
            (only(true), &[(true, 0, 9, false)], by_locks(9)),
            (only(false), &[(true, 0, 0, false)], PrewriteOutcome::Locked),
            (only(false), &[(false, 0, 0, true)], PrewriteOutcome::Locked),
        ] {
            let found = outcome(modes, responses);
            assert_eq!(found, Ok(expected), "{modes:?} {responses:?}");
        }
        let unrequested = outcome(only(true), &[(true, 7, 7, false)]);
        assert!(matches!(unrequested, Err(Error::Protocol { .. })));
    }

    #[test]
    fn a_lost_one_phase_commit_may_have_been_executed() {
        let mut progress = PrewriteProgress::new(only(false), false);
        assert!(progress.on_request(true).one_phase);
        // No response; the region has split by now.
        assert!(!progress.on_request(false).one_phase);
        progress.on_locked(0.into(), 0.into(), true).unwrap();
        assert_eq!(progress.outcome(), PrewriteOutcome::LockedOrCommitted);
    }

    #[test]
    fn a_fallback_needs_the_primary_unless_one_phase_may_have_committed() {
        for is_retry in [false, true] {
            let mut progress = PrewriteProgress::new(BOTH, false);
            progress.on_request(true);
            assert!(!progress.needs_primary());
            progress.on_locked(0.into(), 0.into(), is_retry).unwrap();
            assert_eq!(progress.needs_primary(), !is_retry);
        }
    }
}
