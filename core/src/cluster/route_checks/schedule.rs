//! Decides when the regions of one store are checked. No I/O and no clock.
//!
//! A check that finds nothing only adds load to a cluster that may be overloaded. So each round
//! allows one check, and a check that finds a new leader allows two more. A region is checked at
//! most once in a round. The regions beyond that limit are checked at PD, all in one request.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::base::Instant;

/// The length of a round.
pub(crate) const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// The largest allowance that accumulates over rounds without checks.
const SAVED_MAX: usize = 4;
/// The most checks that start at once.
pub(super) const ALLOWANCE_MAX: usize = 32;
/// The most regions that wait for a check.
const CHECKS_MAX: usize = 1_024;

/// The checks of one store. `T` is the data of a check.
pub(super) struct CheckSchedule<T> {
    /// By the id of their region.
    checks: BTreeMap<u64, ScheduledCheck<T>>,
    /// The queued checks, in order. One that has ended meanwhile is skipped.
    queue: VecDeque<u64>,
    /// The regions whose check has started in this round.
    started: BTreeSet<u64>,
    /// The number of checks that may start now.
    allowance: usize,
    /// The start of the last round.
    round_at: Instant,
    /// Whether a task begins the rounds.
    has_rounds: bool,
}

pub(super) struct ScheduledCheck<T> {
    pub(super) stage: CheckStage,
    pub(super) data: T,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CheckStage {
    /// The check waits for the next round, since its region was checked in this one.
    Deferred,
    Queued,
    Running,
}

impl<T> Default for CheckSchedule<T> {
    fn default() -> Self {
        CheckSchedule {
            checks: BTreeMap::new(),
            queue: VecDeque::new(),
            started: BTreeSet::new(),
            allowance: SAVED_MAX,
            round_at: Instant::ZERO,
            has_rounds: false,
        }
    }
}

impl<T> CheckSchedule<T> {
    /// Returns the check of a region, and adds one if there is none. `None` at the limit.
    pub(super) fn request(
        &mut self,
        region: u64,
        new: impl FnOnce() -> T,
    ) -> Option<&ScheduledCheck<T>> {
        if !self.checks.contains_key(&region) && self.checks.len() < CHECKS_MAX {
            let stage = if self.started.contains(&region) {
                CheckStage::Deferred
            } else {
                self.queue.push_back(region);
                CheckStage::Queued
            };
            self.checks
                .insert(region, ScheduledCheck { stage, data: new() });
        }
        self.checks.get(&region)
    }

    /// Begins the first round, unless rounds are running. If it returns `true`, the caller must
    /// begin the next ones.
    pub(super) fn begin_first_round(&mut self, now: Instant) -> bool {
        if self.has_rounds {
            return false;
        }
        self.begin_round(now)
    }

    /// Begins a round. Returns `false` if no check is left, which ends the rounds.
    pub(super) fn begin_round(&mut self, now: Instant) -> bool {
        self.started.clear();
        self.has_rounds = !self.checks.is_empty();
        if !self.has_rounds {
            return false;
        }
        let rounds = now.since(self.round_at).as_millis() / ROUND_INTERVAL.as_millis();
        let saved = (self.allowance as u128 + rounds).min(SAVED_MAX as u128);
        self.allowance = self.allowance.max(saved as usize);
        self.round_at = now;
        for (region, check) in &mut self.checks {
            if check.stage == CheckStage::Deferred {
                check.stage = CheckStage::Queued;
                self.queue.push_back(*region);
            }
        }
        true
    }

    /// Starts the next check, if one is queued and allowed.
    pub(super) fn start_next(&mut self) -> Option<&T> {
        if self.allowance == 0 {
            return None;
        }
        let region = self.dequeue()?;
        self.allowance -= 1;
        self.started.insert(region);
        self.checks.get(&region).map(|check| &check.data)
    }

    /// Starts up to `limit` checks at PD: those that have no result yet, and then queued ones.
    pub(super) fn start_at_pd(&mut self, limit: usize) -> Vec<&T> {
        let running = self
            .checks
            .iter()
            .filter(|(_, check)| check.stage == CheckStage::Running);
        let mut regions: Vec<u64> = running.map(|(region, _)| *region).take(limit).collect();
        while regions.len() < limit {
            let Some(region) = self.dequeue() else {
                break;
            };
            regions.push(region);
        }
        let checks = regions.iter().filter_map(|region| self.checks.get(region));
        checks.map(|check| &check.data).collect()
    }

    /// Marks the next queued check as running, and returns its region.
    fn dequeue(&mut self) -> Option<u64> {
        loop {
            let region = self.queue.pop_front()?;
            if let Some(check) = self.checks.get_mut(&region)
                && check.stage == CheckStage::Queued
            {
                check.stage = CheckStage::Running;
                return Some(region);
            }
        }
    }

    /// Whether the replicas of a region were queried in this round.
    pub(super) fn has_started(&self, region: u64) -> bool {
        self.started.contains(&region)
    }

    /// Records that a check has found a new leader.
    pub(super) fn on_moved(&mut self) {
        self.allowance = (self.allowance + 2).min(ALLOWANCE_MAX);
    }

    /// Removes the check of a region.
    pub(super) fn end(&mut self, region: u64) -> Option<T> {
        self.checks.remove(&region).map(|check| check.data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(schedule: &mut CheckSchedule<u64>, regions: std::ops::Range<u64>) {
        for region in regions {
            schedule.request(region, || region);
        }
    }

    /// Starts and ends all checks that are allowed.
    fn run(schedule: &mut CheckSchedule<u64>) -> Vec<u64> {
        let started = Vec::from_iter(std::iter::from_fn(|| schedule.start_next().copied()));
        for region in &started {
            schedule.end(*region);
        }
        started
    }

    #[test]
    fn without_a_new_leader_each_round_checks_one_region_in_order() {
        let schedule = &mut CheckSchedule::default();
        let rounds: [&[u64]; 5] = [&[0, 1, 2, 3], &[4], &[5], &[0], &[1]];
        for (round, expected) in (0..).zip(rounds) {
            request(schedule, 0..6);
            assert!(schedule.begin_round(Instant::ZERO + ROUND_INTERVAL * round));
            assert_eq!(run(schedule), expected);
        }
    }

    #[test]
    fn each_new_leader_allows_two_more_checks() {
        let schedule = &mut CheckSchedule::default();
        request(schedule, 0..200);
        for expected in [4, 8, 16, 32, 32] {
            assert_eq!(run(schedule).len(), expected);
            (0..expected).for_each(|_| schedule.on_moved());
        }
    }

    #[test]
    fn a_region_is_checked_once_in_a_round_and_rounds_end_without_checks() {
        let schedule = &mut CheckSchedule::default();
        request(schedule, 0..1);
        assert!(schedule.begin_first_round(Instant::ZERO));
        assert_eq!(run(schedule), [0]);
        request(schedule, 0..1);
        assert!(!schedule.begin_first_round(Instant::ZERO));
        assert!(run(schedule).is_empty() && schedule.start_at_pd(9).is_empty());
        assert!(schedule.begin_round(Instant::from_millis(500)));
        assert_eq!(run(schedule), [0]);
        assert!(!schedule.begin_round(Instant::from_millis(1_000)));
    }

    #[test]
    fn unfinished_checks_go_to_pd_and_a_full_schedule_refuses_new_checks() {
        let schedule = &mut CheckSchedule::default();
        request(schedule, 0..CHECKS_MAX as u64);
        assert!(schedule.request(9_999, || 0).is_none());
        schedule.start_next();
        schedule.end(1);
        assert_eq!(schedule.start_at_pd(3), [&0, &2, &3]);
        assert_eq!(schedule.start_next(), Some(&4));
    }
}
