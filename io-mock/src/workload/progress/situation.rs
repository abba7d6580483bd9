//! The callers and the trouble that a seed draws. No I/O.

use std::ops::RangeInclusive;
use std::time::Duration;

use tikv_core::driver::Instant;

use super::operation::Operation;
use crate::check::progress::{Call, Load};
use crate::sim::SimRng;

#[derive(Debug)]
pub(super) struct Situation {
    pub(super) groups: Vec<Group>,
    pub(super) disturbance: Option<Disturbance>,
    /// The time of a short transaction.
    transaction: Duration,
}

/// Callers that do the same.
#[derive(Clone, Copy, Debug)]
pub(super) struct Group {
    pub(super) callers: u32,
    pub(super) client: usize,
    pub(super) operation: Operation,
    pub(super) timeout: Option<Duration>,
    /// The mean time between two calls of a caller.
    pub(super) pause: Duration,
}

/// The trouble of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disturbance {
    /// The store without the busy key passes health checks, and does nothing else.
    OtherStoreStalls,
    /// That store does not respond at all.
    OtherStoreHangs,
    /// Each request to etcd takes so long.
    SlowEtcd(Duration),
    /// The store of the busy key stalls for so long.
    StoreStalls(Duration),
    /// PD is down for so long, and then starts.
    PdRestarts(Duration),
}

impl Disturbance {
    /// Its length, if no call can do without the server. The others last until all callers that
    /// can go on have done so.
    pub(super) fn outage(self) -> Option<Duration> {
        match self {
            Disturbance::StoreStalls(time) | Disturbance::PdRestarts(time) => Some(time),
            _ => None,
        }
    }

    fn blocks(self, operation: Operation) -> bool {
        match self {
            Disturbance::OtherStoreStalls | Disturbance::OtherStoreHangs => {
                operation == Operation::TransactOnBoth
            }
            Disturbance::SlowEtcd(_) => false,
            Disturbance::StoreStalls(_) | Disturbance::PdRestarts(_) => true,
        }
    }
}

impl Situation {
    pub(super) fn draw(rng: &mut SimRng, clients: usize, transaction: Duration) -> Self {
        let disturbance = match rng.below(12) {
            0 | 1 => Some(Disturbance::OtherStoreStalls),
            2 | 3 => Some(Disturbance::OtherStoreHangs),
            4 => Some(Disturbance::SlowEtcd(millis(rng, 500..=2_500))),
            5 => Some(Disturbance::StoreStalls(millis(rng, 5_000..=150_000))),
            6 => Some(Disturbance::PdRestarts(millis(rng, 5_000..=150_000))),
            _ => None,
        };
        let groups = (0..rng.range(2..=4)).map(|_| Group::draw(rng, clients));
        let mut situation = Situation {
            groups: groups.collect(),
            disturbance,
            transaction,
        };
        if matches!(disturbance, Some(Disturbance::SlowEtcd(_))) {
            // Few other calls need etcd at all.
            situation.groups.push(Group {
                callers: 1,
                client: 0,
                operation: Operation::SnapshotReads,
                timeout: None,
                pause: Duration::from_secs(1),
            });
        }
        let outage = disturbance.and_then(Disturbance::outage);
        for index in 0..situation.groups.len() {
            let group = situation.groups[index];
            let call = situation.call(&group, Instant::ZERO);
            let fair = call.load.fair_time();
            let timeout = match rng.below(4) {
                0 => Some(rng.duration(call.alone..=fair)),
                1 => Some(fair),
                2 => outage.map(|outage| fair + outage * 3),
                _ => None,
            };
            situation.groups[index].timeout = timeout.filter(|_| group.operation.competes());
        }
        situation
    }

    pub(super) fn is_blocked(&self, group: &Group) -> bool {
        self.disturbance
            .is_some_and(|it| it.blocks(group.operation))
    }

    /// A call of a group, as the checker sees it.
    pub(super) fn call(&self, group: &Group, began: Instant) -> Call {
        let goes_on = |group: &Group| !self.is_blocked(group);
        Call {
            began,
            timeout: group.timeout,
            alone: group.operation.time_alone(self.transaction),
            load: self.load(group, |_| true),
            load_in_trouble: goes_on(group).then(|| self.load(group, goes_on)),
        }
    }

    /// The load of the active callers on the key of a group.
    fn load(&self, of: &Group, is_active: impl Fn(&Group) -> bool) -> Load {
        let time = |group: &Group| group.operation.time_alone(self.transaction);
        if !of.operation.competes() {
            return Load {
                round: time(of),
                is_local: true,
            };
        }
        let all = || self.groups.iter().filter(|it| it.operation.competes());
        let active = all().filter(|it| is_active(it));
        let locks = |group: &Group| matches!(group.operation, Operation::Pessimistic { .. });
        // Puts take turns only with each other.
        let is_put = |group: &Group| group.operation == Operation::Put;
        Load {
            round: active.map(|it| time(it) * it.callers).sum(),
            is_local: all()
                .all(|it| it.client == of.client && !locks(it) && is_put(it) == is_put(of)),
        }
    }
}

impl Group {
    fn draw(rng: &mut SimRng, clients: usize) -> Self {
        let (short, long) = (millis(rng, 1..=10), millis(rng, 200..=2_500));
        let (is_dropped, commits) = (rng.bool(), rng.bool());
        let (operation, callers_max) = match rng.below(14) {
            0 | 1 => (Operation::Put, 8),
            2..=4 => (Operation::Update, 8),
            5 => (Operation::Transact { work: short }, 8),
            6 | 7 => (Operation::Transact { work: long }, 1),
            8 => (Operation::Pessimistic { work: short }, 8),
            9 => (Operation::Pessimistic { work: long / 4 }, 1),
            10 | 11 => (Operation::TransactOnBoth, 30),
            12 => (
                Operation::OptionalLock {
                    is_dropped,
                    commits,
                },
                1,
            ),
            _ => (Operation::SnapshotReads, 1),
        };
        Group {
            callers: rng.range(1..=callers_max) as u32,
            client: rng.index(clients),
            operation,
            timeout: None,
            pause: match operation.competes() {
                true => millis(rng, 1..=300) * u32::from(rng.bool()),
                false => millis(rng, 300..=1_000),
            },
        }
    }
}

fn millis(rng: &mut SimRng, range: RangeInclusive<u64>) -> Duration {
    Duration::from_millis(rng.log_uniform(range))
}
