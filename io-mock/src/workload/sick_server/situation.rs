//! The sickness and the callers that a seed draws. No I/O.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::operation::{Limit, Operation};
use crate::address_book::Node;
use crate::cluster::types::StoreId;
use crate::sim::SimRng;
use crate::sim::state::faults::state::Sickness;

#[derive(Debug)]
pub(super) struct Situation {
    pub(super) server: Node,
    pub(super) trouble: Trouble,
    /// The time from the start of the sickness until the other servers take over.
    pub(super) moves_after: Duration,
    /// Whether PD keeps naming the former leaders.
    pub(super) pd_lags: bool,
    pub(super) is_raw: bool,
    pub(super) forwards: bool,
    pub(super) has_feed: bool,
    pub(super) callers: Vec<Caller>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    Sick(Sickness),
    /// The server executes each request, and its response takes so much longer.
    Slow(Duration),
}

/// The only caller of a region.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    pub(super) region: usize,
    pub(super) operation: Operation,
    pub(super) limit: Limit,
    /// The time from the start of the sickness to its first call.
    pub(super) first_call: Duration,
    /// The least time between two calls.
    pub(super) interval: Duration,
    pub(super) first_leader: StoreId,
    pub(super) last_leader: StoreId,
    /// Whether the sick store keeps leading the region, so that no bound applies to the calls.
    pub(super) is_stuck: bool,
}

impl Situation {
    pub(super) const SICK_STORE: StoreId = 1;

    pub(super) fn draw(rng: &mut SimRng, regions: usize) -> Self {
        let is_of_pd = rng.below(5) == 0;
        let is_raw = !is_of_pd && rng.below(4) == 0;
        let time = Duration::from_millis([100, 300, 1_000, 5_000, 30_000][rng.index(5)]);
        let limit = match rng.below(5) {
            0 => Limit::None,
            1 | 2 => Limit::Drop(time),
            _ => Limit::Timeout(time),
        };
        let has_stuck_regions = !is_of_pd && rng.below(4) == 0;
        let pd_lags = !is_of_pd && !has_stuck_regions && rng.below(4) == 0;
        let all = if is_raw {
            Operation::RAW
        } else {
            Operation::TRANSACTIONAL
        };
        // With few operations, none profits from what the others have found out.
        let operations = Vec::from_iter((0..rng.range(1..=4)).map(|_| all[rng.index(all.len())]));
        let draw_caller = |region| {
            let is_stuck = has_stuck_regions && region % 2 == 1;
            let healthy = rng.range(2..=3);
            let is_led_by_sick = is_stuck || rng.below(3) > 0;
            let is_seldom_used = rng.below(3) == 0;
            Caller {
                region,
                operation: operations[rng.index(operations.len())],
                limit,
                first_call: millis(
                    rng,
                    if is_seldom_used {
                        10_000..=140_000
                    } else {
                        1..=1_000
                    },
                ),
                interval: millis(rng, 100..=2_000),
                first_leader: if is_led_by_sick {
                    Self::SICK_STORE
                } else {
                    healthy
                },
                last_leader: if is_stuck { Self::SICK_STORE } else { healthy },
                is_stuck,
            }
        };
        Situation {
            callers: (0..regions).map(draw_caller).collect(),
            server: if is_of_pd {
                Node::Pd(0)
            } else {
                Node::Store(Self::SICK_STORE)
            },
            trouble: Trouble::draw(rng, is_of_pd, limit),
            moves_after: millis(rng, 100..=12_000),
            pd_lags,
            is_raw,
            forwards: rng.below(4) == 0,
            // A feed finds leaders only through PD.
            has_feed: !pd_lags && rng.below(3) == 0,
        }
    }

    /// Sometimes replaces the sickness of a store by one that only a current replica read shows.
    pub(super) fn widen(mut self, rng: &mut SimRng) -> Self {
        if matches!(self.server, Node::Store(_)) && rng.below(8) == 0 {
            self.trouble = Trouble::Sick(Sickness::AppliesNothing);
        }
        self
    }
}

impl Trouble {
    fn draw(rng: &mut SimRng, is_of_pd: bool, limit: Limit) -> Self {
        // A server is sick only if its callers notice that.
        let noticed = match limit {
            Limit::None => Duration::from_secs(1),
            Limit::Timeout(time) | Limit::Drop(time) => time.min(Duration::from_secs(1)),
        };
        let of_any_server = [
            Trouble::Slow(rng.duration(noticed * 2..=noticed * 10)),
            Trouble::Sick(Sickness::ReadsHang),
            Trouble::Sick(Sickness::WritesHang),
            Trouble::Sick(Sickness::Busy),
            Trouble::Sick(Sickness::OnlyPings),
        ];
        let mut all = of_any_server.to_vec();
        if !is_of_pd {
            all.extend([Sickness::HungDisk, Sickness::CutOff].map(Trouble::Sick));
        }
        all[rng.index(all.len())]
    }
}

fn millis(rng: &mut SimRng, range: RangeInclusive<u64>) -> Duration {
    Duration::from_millis(rng.log_uniform(range))
}
