//! Scores a replica for a request. Pure: the selector builds the candidates, and the test below is
//! the table of scores. (client-go: `ReplicaSelectMixedStrategy`)

use std::time::Duration;

/// The properties of a replica that affect its score.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Candidate {
    pub(super) is_leader: bool,
    pub(super) is_learner: bool,
    /// Its store failed since the request began.
    pub(super) is_stale: bool,
    /// Its store is unreachable.
    pub(super) is_lost: bool,
    pub(super) is_slow: bool,
    /// Its store has the preferred labels.
    pub(super) matches: bool,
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
    pub(super) learner_only: bool,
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
        if !self.is_slow {
            score |= NOT_SLOW;
        }
        if self.matches {
            score |= LABEL_MATCH;
        }
        score |= match self.is_leader {
            true => self.leader_score(criteria),
            false if !criteria.learner_only || self.is_learner => NORMAL_PEER,
            false => 0,
        };
        if self.attempts == 0 {
            score |= NOT_ATTEMPTED;
        }
        Some(score)
    }

    fn is_candidate(&self, criteria: &Criteria) -> bool {
        let attempts_max = if self.data_not_ready && !self.is_leader {
            2
        } else {
            1
        };
        let is_idle = |limit| !self.is_leader && self.estimated_wait <= limit && !self.server_busy;
        !self.is_stale
            && !self.is_lost
            && self.attempts < attempts_max
            && criteria.idle_within.is_none_or(is_idle)
            && !(criteria.prefer_leader && self.is_slow && !self.is_leader)
    }

    fn leader_score(&self, criteria: &Criteria) -> u8 {
        if criteria.prefer_leader {
            if self.is_slow {
                NORMAL_PEER
            } else {
                PREFER_LEADER
            }
        } else if criteria.try_leader {
            if criteria.has_labels {
                PREFER_LEADER
            } else {
                NORMAL_PEER
            }
        } else {
            0
        }
    }
}

const NOT_SLOW: u8 = 16;
const LABEL_MATCH: u8 = 8;
const PREFER_LEADER: u8 = 4;
const NORMAL_PEER: u8 = 2;
const NOT_ATTEMPTED: u8 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    /// Whose turn it could be at the first attempt.
    fn fresh(is_leader: bool) -> Candidate {
        Candidate {
            is_leader,
            matches: true,
            ..Candidate::default()
        }
    }

    #[test]
    fn replica_selector_calculate_score() {
        let slow = |candidate: Candidate| Candidate {
            is_slow: true,
            ..candidate
        };
        let tried = |candidate: Candidate| Candidate {
            attempts: 1,
            data_not_ready: true,
            ..candidate
        };
        let elsewhere = |candidate: Candidate| Candidate {
            matches: false,
            ..candidate
        };
        let learner = Candidate {
            is_learner: true,
            ..fresh(false)
        };
        let (leader, follower) = (fresh(true), fresh(false));
        let plain = Criteria::default();
        let mixed = Criteria {
            try_leader: true,
            ..plain
        };
        let labelled = Criteria {
            has_labels: true,
            ..mixed
        };
        let prefer = Criteria {
            prefer_leader: true,
            ..mixed
        };
        let learners = Criteria {
            learner_only: true,
            ..plain
        };
        let all = NOT_SLOW | LABEL_MATCH | NOT_ATTEMPTED;
        for (candidate, criteria, score) in [
            (leader, plain, all),
            (follower, plain, all | NORMAL_PEER),
            (leader, mixed, all | NORMAL_PEER),
            (follower, mixed, all | NORMAL_PEER),
            (leader, labelled, all | PREFER_LEADER),
            (
                elsewhere(leader),
                labelled,
                (all | PREFER_LEADER) - LABEL_MATCH,
            ),
            (leader, prefer, all | PREFER_LEADER),
            (slow(leader), prefer, (all | NORMAL_PEER) - NOT_SLOW),
            (slow(leader), plain, all - NOT_SLOW),
            (slow(follower), plain, (all | NORMAL_PEER) - NOT_SLOW),
            (tried(follower), plain, (all | NORMAL_PEER) - NOT_ATTEMPTED),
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
    }

    #[test]
    fn who_is_no_candidate() {
        let (leader, follower) = (fresh(true), fresh(false));
        let idle = Criteria::idle_within(Duration::from_millis(10));
        let prefer = Criteria {
            prefer_leader: true,
            ..Criteria::default()
        };
        let waits = |ms| Candidate {
            estimated_wait: Duration::from_millis(ms),
            ..follower
        };
        for (candidate, criteria, expected) in [
            (
                Candidate {
                    is_stale: true,
                    ..follower
                },
                Criteria::default(),
                false,
            ),
            (
                Candidate {
                    is_lost: true,
                    ..follower
                },
                Criteria::default(),
                false,
            ),
            (
                Candidate {
                    attempts: 1,
                    ..follower
                },
                Criteria::default(),
                false,
            ),
            (
                Candidate {
                    attempts: 1,
                    data_not_ready: true,
                    ..leader
                },
                Criteria::default(),
                false,
            ),
            (
                Candidate {
                    attempts: 2,
                    data_not_ready: true,
                    ..follower
                },
                Criteria::default(),
                false,
            ),
            (leader, idle, false),
            (waits(10), idle, true),
            (waits(11), idle, false),
            (
                Candidate {
                    server_busy: true,
                    ..follower
                },
                idle,
                false,
            ),
            (
                Candidate {
                    is_slow: true,
                    ..follower
                },
                prefer,
                false,
            ),
            (
                Candidate {
                    is_slow: true,
                    ..leader
                },
                prefer,
                true,
            ),
        ] {
            let got = candidate.score(&criteria).is_some();
            assert_eq!(got, expected, "{candidate:?} {criteria:?}");
        }
    }
}
