//! Decides when the regions of one store are checked, and when PD is asked. No I/O and no clock.
//!
//! A check that finds nothing only adds load to a cluster that may be overloaded. So each round
//! allows one check, and a check that finds a new leader allows two more. A region is checked at
//! most once in a round. The regions beyond that limit are checked at PD, in one request for all
//! stores.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::base::Instant;
use crate::cluster::check_rate::{CHECK_INTERVAL, LEADER_SEARCH};

/// The round from which PD is asked although the replicas keep naming the suspected store. Only PD
/// shows that a region has split, and that its other half has a new leader.
const ROUNDS_BEFORE_PD: u32 = 4;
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
    /// The number of the current round; zero while no task begins rounds.
    round: u32,
    /// Whether a leader has left since the last request to PD. Others have probably left too.
    has_moved: bool,
}

pub(super) struct ScheduledCheck<T> {
    pub(super) stage: CheckStage,
    /// The last time at which a request has asked for the check.
    wanted_at: Instant,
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
            round: 0,
            has_moved: false,
        }
    }
}

impl<T> CheckSchedule<T> {
    /// Returns the check of a region, and adds one if there is none. `None` at the limit.
    pub(super) fn request(
        &mut self,
        region: u64,
        now: Instant,
        new: impl FnOnce() -> T,
    ) -> Option<&mut ScheduledCheck<T>> {
        if !self.checks.contains_key(&region) && self.checks.len() < CHECKS_MAX {
            let stage = if self.started.contains(&region) {
                CheckStage::Deferred
            } else {
                self.queue.push_back(region);
                CheckStage::Queued
            };
            let check = ScheduledCheck {
                stage,
                wanted_at: now,
                data: new(),
            };
            self.checks.insert(region, check);
        }
        let check = self.checks.get_mut(&region)?;
        check.wanted_at = now;
        Some(check)
    }

    /// Begins the first round, unless rounds are running. If it returns `true`, the caller must
    /// begin the next ones.
    pub(super) fn begin_first_round(&mut self, now: Instant) -> bool {
        self.round == 0 && self.begin_round(now)
    }

    /// Begins a round. Returns `false` if nothing is left to check, which ends the rounds.
    pub(super) fn begin_round(&mut self, now: Instant) -> bool {
        self.started.clear();
        if self.checks.is_empty() && !self.has_moved {
            self.round = 0;
            return false;
        }
        self.round = self.round.saturating_add(1);
        let rounds = now.since(self.round_at).as_millis() / CHECK_INTERVAL.as_millis();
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

    /// Removes the checks whose replicas have given no result in their round, and those that no
    /// request has wanted for as long as PD may take to be asked. A request that still waits asks
    /// again in each round.
    pub(super) fn take_expired(&mut self, now: Instant) -> Vec<T> {
        let is_expired = |(_, check): &(&u64, &ScheduledCheck<T>)| {
            check.stage == CheckStage::Running
                || now.since(check.wanted_at) > LEADER_SEARCH.interval_max
        };
        let expired = Vec::from_iter(self.checks.iter().filter(is_expired).map(|it| *it.0));
        let expired = Vec::from_iter(expired.into_iter().filter_map(|it| self.end(it)));
        self.queue.retain(|it| self.checks.contains_key(it));
        expired
    }

    /// Whether the next request to PD should have regions of this store.
    pub(super) fn needs_pd(&self) -> bool {
        let is_due = |check: &ScheduledCheck<T>| {
            check.stage != CheckStage::Deferred || self.round >= ROUNDS_BEFORE_PD
        };
        self.has_moved || self.checks.values().any(is_due)
    }

    /// Records a request to PD, and returns all checks for it.
    pub(super) fn start_at_pd(&mut self) -> impl Iterator<Item = &T> {
        self.has_moved = false;
        self.checks.values().map(|check| &check.data)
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

    /// Records that a check has found a new leader.
    pub(super) fn on_moved(&mut self) {
        self.allowance = (self.allowance + 2).min(ALLOWANCE_MAX);
        self.has_moved = true;
    }

    /// Removes the check of a region unless its replicas have been queried in this round.
    pub(super) fn end_queued(&mut self, region: u64) -> Option<T> {
        let is_queued = self.checks.get(&region)?.stage == CheckStage::Queued;
        is_queued.then(|| self.end(region)).flatten()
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
            schedule.request(region, Instant::ZERO, || region);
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
            assert!(schedule.begin_round(Instant::ZERO + CHECK_INTERVAL * round));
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
        assert!(run(schedule).is_empty());
        assert!(schedule.begin_round(Instant::from_millis(500)));
        assert_eq!(run(schedule), [0]);
        assert!(!schedule.begin_round(Instant::from_millis(1_000)));
    }

    #[test]
    fn a_region_whose_replicas_respond_needs_pd_only_from_the_fourth_round() {
        let schedule = &mut CheckSchedule::default();
        request(schedule, 0..1);
        for (round, expected) in (0..).zip([false, false, false, true, true]) {
            assert!(schedule.begin_round(Instant::ZERO + CHECK_INTERVAL * round));
            assert!(schedule.needs_pd());
            assert_eq!(run(schedule), [0]);
            request(schedule, 0..1);
            assert_eq!(schedule.needs_pd(), expected, "{round}");
        }
    }

    #[test]
    fn a_full_schedule_refuses_new_checks_until_some_expire() {
        let schedule = &mut CheckSchedule::default();
        let at = Instant::from_millis;
        request(schedule, 0..CHECKS_MAX as u64);
        assert!(schedule.request(9_999, at(0), || 0).is_none());
        schedule.start_next();
        assert_eq!(schedule.take_expired(at(500)), [0]);
        schedule.request(7, at(2_000), || 7);
        assert_eq!(schedule.take_expired(at(2_500)).len(), CHECKS_MAX - 2);
        assert_eq!(Vec::from_iter(schedule.start_at_pd()), [&7]);
        assert_eq!(schedule.start_next(), Some(&7));
    }
}
