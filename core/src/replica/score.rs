//! Scores a replica for a request. Pure: the selector builds the candidates, and the test below is
//! the table of scores. (client-go: `ReplicaSelectMixedStrategy`)

use std::time::Duration;

/// The properties of a replica that affect its score.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Candidate {
    pub(super) is_leader: bool,
    pub(super) is_learner: bool,
    /// Its store has failed since the replica was last known to be good.
    pub(super) has_failed_store: bool,
    /// Its store is unreachable.
    pub(super) is_lost: bool,
    /// Its store ignores test reads, or reports an unknown health.
    pub(super) is_out_of_service: bool,
    pub(super) is_slow: bool,
    /// Its store has the preferred labels, and one of the preferred ids.
    pub(super) is_on_preferred_store: bool,
    pub(super) attempts: u32,
    pub(super) data_not_ready: bool,
    pub(super) server_busy: bool,
    pub(super) estimated_wait: Duration,
}

/// The preferences of a request.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Criteria {
    pub(super) try_leader: bool,
    pub(super) prefer_leader: bool,
    pub(super) prefer_learner: bool,
    pub(super) has_labels: bool,
    /// Admits only replicas other than the leader whose estimated wait is at most this.
    pub(super) idle_within: Option<Duration>,
}

impl Criteria {
    pub(super) fn idle_within(limit: Duration) -> Self {
        Criteria {
            idle_within: Some(limit),
            ..Criteria::default()
        }
    }
}

impl Candidate {
    /// The score, or `None` if the replica is not eligible. The highest wins; each bit outweighs
    /// all lower ones.
    pub(super) fn score(&self, criteria: &Criteria) -> Option<u8> {
        if !self.is_candidate(criteria) {
            return None;
        }
        let mut score = 0;
        if !self.is_out_of_service {
            score |= IN_SERVICE;
        }
        if !self.is_slow {
            score |= NOT_SLOW;
        }
        if self.is_on_preferred_store {
            score |= LABEL_MATCH;
        }
        if self.is_leader {
            score |= self.leader_score(criteria);
        } else if !criteria.prefer_learner || self.is_learner {
            score |= NORMAL_PEER;
        }
        if self.attempts == 0 {
            score |= NOT_ATTEMPTED;
        }
        Some(score)
    }

    fn is_candidate(&self, criteria: &Criteria) -> bool {
        // A follower that was not ready for a stale read may still serve a replica read.
        let attempts_max = if self.data_not_ready && !self.is_leader {
            2
        } else {
            1
        };
        let is_idle = |limit| !self.is_leader && self.estimated_wait <= limit && !self.server_busy;
        let is_usable = !self.has_failed_store && !self.is_lost && self.attempts < attempts_max;
        // A request that prefers the leader gains nothing from a slow follower.
        let is_slow_alternative = criteria.prefer_leader && self.is_slow && !self.is_leader;
        is_usable && !is_slow_alternative && criteria.idle_within.is_none_or(is_idle)
    }

    fn leader_score(&self, criteria: &Criteria) -> u8 {
        if criteria.prefer_leader {
            if self.is_slow {
                NORMAL_PEER
            } else {
                PREFER_LEADER
            }
        } else if !criteria.try_leader {
            0
        } else if criteria.has_labels {
            PREFER_LEADER
        } else {
            NORMAL_PEER
        }
    }
}

const IN_SERVICE: u8 = 32;
const NOT_SLOW: u8 = 16;
const LABEL_MATCH: u8 = 8;
const PREFER_LEADER: u8 = 4;
const NORMAL_PEER: u8 = 2;
const NOT_ATTEMPTED: u8 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    /// A candidate before the first attempt.
    fn fresh(is_leader: bool) -> Candidate {
        Candidate {
            is_leader,
            is_on_preferred_store: true,
            ..Candidate::default()
        }
    }

    fn with<T>(mut value: T, change: impl FnOnce(&mut T)) -> T {
        change(&mut value);
        value
    }

    /// The candidate after this many attempts that failed with `DataIsNotReady`.
    fn not_ready(candidate: Candidate, attempts: u32) -> Candidate {
        Candidate {
            attempts,
            data_not_ready: true,
            ..candidate
        }
    }

    #[test]
    fn replica_selector_calculate_score() {
        let leader = fresh(true);
        let follower = fresh(false);
        let slow = |candidate: Candidate| with(candidate, |it| it.is_slow = true);
        let elsewhere = with(leader, |it| it.is_on_preferred_store = false);
        let learner = with(follower, |it| it.is_learner = true);
        let plain = Criteria::default();
        let mixed = with(plain, |it| it.try_leader = true);
        let labelled = with(mixed, |it| it.has_labels = true);
        let prefer = with(mixed, |it| it.prefer_leader = true);
        let learners = with(plain, |it| it.prefer_learner = true);
        let tried = not_ready(follower, 1);
        let hung = with(follower, |it| it.is_out_of_service = true);
        let all = IN_SERVICE | NOT_SLOW | LABEL_MATCH | NOT_ATTEMPTED;
        for (candidate, criteria, score) in [
            (leader, plain, all),
            (follower, plain, all | NORMAL_PEER),
            (leader, mixed, all | NORMAL_PEER),
            (follower, mixed, all | NORMAL_PEER),
            (leader, labelled, all | PREFER_LEADER),
            (elsewhere, labelled, (all | PREFER_LEADER) - LABEL_MATCH),
            (leader, prefer, all | PREFER_LEADER),
            (slow(leader), prefer, (all | NORMAL_PEER) - NOT_SLOW),
            (slow(leader), plain, all - NOT_SLOW),
            (slow(follower), plain, (all | NORMAL_PEER) - NOT_SLOW),
            (tried, plain, (all | NORMAL_PEER) - NOT_ATTEMPTED),
            (hung, plain, (all | NORMAL_PEER) - IN_SERVICE),
            (follower, learners, all),
            (learner, learners, all | NORMAL_PEER),
            (learner, plain, all | NORMAL_PEER),
        ] {
            assert_eq!(
                candidate.score(&criteria),
                Some(score),
                "{candidate:?} {criteria:?}"
            );
        }
        // Slow stores. A slow follower is no candidate where the leader is preferred.
        let labels = |criteria: Criteria| with(criteria, |it| it.has_labels = true);
        let normal = LABEL_MATCH | NORMAL_PEER;
        for (criteria, is_on_preferred_store, of_leader, of_follower) in [
            (mixed, true, normal, Some(normal)),
            (prefer, true, normal, None),
            (learners, true, LABEL_MATCH, Some(LABEL_MATCH)),
            (labels(learners), false, 0, Some(0)),
            (labelled, false, PREFER_LEADER, Some(NORMAL_PEER)),
            (labels(prefer), false, NORMAL_PEER, None),
            (labels(prefer), true, normal, None),
        ] {
            for (candidate, score) in [(leader, Some(of_leader)), (follower, of_follower)] {
                let candidate = with(slow(candidate), |it| {
                    it.is_on_preferred_store = is_on_preferred_store
                });
                let score = score.map(|score| score | IN_SERVICE | NOT_ATTEMPTED);
                assert_eq!(candidate.score(&criteria), score, "{criteria:?}");
            }
        }
    }

    #[test]
    fn a_failed_exhausted_or_busy_replica_has_no_score() {
        let leader = fresh(true);
        let follower = fresh(false);
        let idle = Criteria::idle_within(Duration::from_millis(10));
        let plain = Criteria::default();
        let prefer = with(plain, |it| it.prefer_leader = true);
        let waits = |ms| with(follower, |it| it.estimated_wait = Duration::from_millis(ms));
        for (candidate, criteria, expected) in [
            (
                with(follower, |it| it.has_failed_store = true),
                plain,
                false,
            ),
            (with(follower, |it| it.is_lost = true), plain, false),
            (with(follower, |it| it.attempts = 1), plain, false),
            (not_ready(leader, 1), plain, false),
            (not_ready(follower, 2), plain, false),
            (leader, idle, false),
            (waits(10), idle, true),
            (waits(11), idle, false),
            (with(follower, |it| it.server_busy = true), idle, false),
            (with(follower, |it| it.is_slow = true), prefer, false),
            (with(leader, |it| it.is_slow = true), prefer, true),
        ] {
            let got = candidate.score(&criteria).is_some();
            assert_eq!(got, expected, "{candidate:?} {criteria:?}");
        }
    }
}
