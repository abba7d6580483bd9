//! Which replica of a region a request goes to, attempt after attempt.
//!
//! A [`Selector`] lives as long as one request stays with one region. It is asked for the next
//! [`SelectedReplica`] and given the result; it answers with a [`RegionVerdict`] and carries out what the
//! verdict says of the request, the region and the store. It sends nothing, waits for nothing and
//! reads no clock. (client-go: `replicaSelector`)

mod forward;
mod read_options;
mod score;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;
use tikv_proto::metapb;

pub use self::read_options::{Isolation, ReplicaRead};
pub(crate) use self::read_options::{ReadOptions, ReplicaChoice};
use crate::base::error::{Error, TransportError};
use crate::base::random::Random;
use crate::base::time::Instant;
use crate::base::wait_reason::BackoffKind;
use crate::driver::action::Endpoint;
use crate::replica::score::{Candidate, Criteria};
use crate::routing::store::{Label, Liveness, ResolveState, StoreEntry};
use crate::routing::{
    CachedRegion, Effect, Flag, Hint, InvalidReason, RegionError, RegionVerdict, ReplicaFlag,
    RetryDecision, Route, has_store_failed, judge, transport_verdict,
};

/// What a request wants of its replicas. The default is a write: only the leader can take it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SelectorOptions<'a> {
    pub(crate) read_type: ReplicaRead,
    /// Whether it is a read command. Only such go to a replica as replica reads.
    pub(crate) is_read: bool,
    /// Whether a version that is a little old will do. Goes with [`ReplicaRead::Mixed`].
    pub(crate) stale_read: bool,
    /// Whether the caller limited the time of a read so that another replica is asked instead
    /// of a slow one waited for.
    pub(crate) has_attempt_timeout: bool,
    /// Whether it carries the coprocessor tasks of several regions.
    pub(crate) is_batched: bool,
    /// Whether only a leader may serve it. Followers are still asked who leads.
    pub(crate) leader_only: bool,
    /// Whether a leader that can't be reached is asked through another store.
    pub(crate) forwarding: bool,
    /// Stores with all of these labels are preferred.
    pub(crate) labels: &'a [Label],
    /// A leader read goes to a replica that is less busy than this if the leader is not; zero for
    /// never.
    pub(crate) busy_threshold_ms: u32,
}

/// One attempt: to whom, and how.
#[derive(Clone, Debug)]
pub(crate) struct SelectedReplica<'a> {
    pub(crate) peer: metapb::Peer,
    pub(crate) store: &'a Arc<StoreEntry>,
    pub(crate) endpoint: Cow<'a, Arc<Endpoint>>,
    /// The store that forwards the request, if the peer's can't be reached.
    pub(crate) via: Option<Via>,
    /// Whether the peer leads, as far as is known.
    pub(crate) is_leader: bool,
    /// The flag of the request's context.
    pub(crate) replica_read: bool,
    /// The flag of the request's context.
    pub(crate) stale_read: bool,
    /// For the request's context; zero for none.
    pub(crate) busy_threshold_ms: u32,
    /// What to wait for first: the store was busy when it was last asked.
    pub(crate) pause: Option<Box<Pause>>,
}

/// A store that forwards requests.
#[derive(Clone, Debug)]
pub(crate) struct Via {
    pub(crate) store: Arc<StoreEntry>,
    pub(crate) endpoint: Arc<Endpoint>,
}

impl SelectedReplica<'_> {
    /// The store that the request is sent to, by whichever way it gets to its replica.
    pub(crate) fn contacted(&self) -> &Arc<StoreEntry> {
        self.via.as_ref().map_or(self.store, |via| &via.store)
    }
}

/// A pause that is due before a store is asked again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pause {
    pub(crate) kind: BackoffKind,
    pub(crate) cause: Error,
}

/// Chooses the replica of each attempt of one request. (client-go: `replicaSelector`)
#[derive(Debug)]
pub(crate) struct Selector<'a> {
    region: &'a Arc<CachedRegion>,
    /// As the request began, until only the leader can be asked, or busy replicas no longer be avoided.
    options: SelectorOptions<'a>,
    /// In the order of the region's peers.
    replicas: SmallVec<[Replica; 5]>,
    /// Whether a leader is asked for a stale version: not once a plain read was fallen back to.
    stays_stale: bool,
    attempts: u32,
    target: Option<Choice>,
    /// May go on once although the region has become invalid.
    once_more: bool,
    pauses: Vec<(u64, Pause)>,
    probe: BusyProbe,
    hints_followed: usize,
    ties: Ties<'a>,
}

/// What a request remembers of one replica.
#[derive(Debug)]
struct Replica {
    /// The store's fail epoch when the request began.
    epoch: u32,
    attempts: u32,
    /// How long these have taken.
    time_ms: u32,
    /// Errors answered that is first retried without a pause.
    idle_replies: u16,
    flags: u8,
}

impl Replica {
    fn has(&self, flag: ReplicaFlag) -> bool {
        self.flags & flag as u8 != 0
    }

    fn set(&mut self, flag: ReplicaFlag) {
        self.flags |= flag as u8;
    }

    fn clear(&mut self, flag: ReplicaFlag) {
        self.flags &= !(flag as u8);
    }

    fn is_exhausted(&self) -> bool {
        self.attempts >= ATTEMPTS_MAX || self.time_ms >= TIME_MS_MAX
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Choice {
    place: usize,
    /// Where the store stands that forwards the request, if one does.
    proxy: Option<usize>,
    replica_read: bool,
    stale_read: bool,
}

impl Choice {
    /// Whose store the request is sent to.
    fn contacted(self) -> usize {
        self.proxy.unwrap_or(self.place)
    }
}

/// Counts the busy answers of one leader. A read pool that is stuck answers "busy" before Raft is
/// asked, so a leader that was deposed never says so: after two such answers another replica is
/// asked once, and its hint corrects the cached leader.
#[derive(Debug, Default)]
struct BusyProbe {
    leader: Option<usize>,
    count: u32,
    fired: bool,
}

/// How equals are told apart.
#[derive(Debug)]
enum Ties<'a> {
    Drawn(&'a Random),
    #[cfg(test)]
    First,
}

impl<'a> Selector<'a> {
    /// Begins with a region that was looked up for the request. `random` decides between equals.
    pub(crate) fn new(
        region: &'a Arc<CachedRegion>,
        options: SelectorOptions<'a>,
        random: &'a Random,
    ) -> Self {
        let replicas = region
            .peers()
            .iter()
            .map(|peer| Replica {
                epoch: peer.epoch(),
                attempts: 0,
                time_ms: 0,
                idle_replies: 0,
                flags: 0,
            })
            .collect();
        Selector {
            region,
            replicas,
            stays_stale: options.stale_read,
            attempts: 0,
            target: None,
            once_more: false,
            pauses: Vec::new(),
            probe: BusyProbe::default(),
            hints_followed: 0,
            ties: Ties::Drawn(random),
            options,
        }
    }

    /// The region of the request.
    pub(crate) fn region(&self) -> &'a Arc<CachedRegion> {
        self.region
    }

    /// The next attempt. `None`: there is nobody left to ask, or the region is not what it was;
    /// first wait for [`last_pause`](Selector::last_pause), then locate the region again.
    pub(crate) fn next(&mut self, now: Instant) -> Option<SelectedReplica<'a>> {
        self.target = None;
        if !std::mem::take(&mut self.once_more) && !self.region.is_valid(now) {
            // The region may have expired during backoff. The cache uses the time of the last request, and would
            // return it again.
            self.region.invalidate(InvalidReason::Other, now);
            return None;
        }
        self.attempts += 1;
        let choice = match self.options.read_type {
            ReplicaRead::Leader => self.leader_path(now),
            ReplicaRead::Follower
            | ReplicaRead::Mixed
            | ReplicaRead::Learner
            | ReplicaRead::PreferLeader => self.mixed_path(now),
        }?;
        if self.is_stale(choice.place) {
            self.region.invalidate(InvalidReason::Other, now);
            return None;
        }
        let peer = &self.region().peers()[choice.place];
        let Some(endpoint) = peer.store.borrow_endpoint() else {
            // The store was removed from the cluster, and the region has moved.
            self.region.invalidate(InvalidReason::StoreNotFound, now);
            return None;
        };
        let via = match choice.proxy {
            Some(proxy) => {
                let store = self.region.peers()[proxy].store.clone();
                let endpoint = store.endpoint()?;
                self.replicas[proxy].attempts += 1;
                Some(Via { store, endpoint })
            }
            None => None,
        };
        self.replicas[choice.place].attempts += 1;
        self.stays_stale = choice.stale_read;
        self.target = Some(choice);
        let pause = self.take_pause(peer.store.id()).map(Box::new);
        Some(SelectedReplica {
            peer: peer.peer,
            store: &peer.store,
            endpoint,
            via,
            is_leader: choice.place == self.region.leader_index(),
            replica_read: choice.replica_read,
            stale_read: choice.stale_read,
            busy_threshold_ms: self.options.busy_threshold_ms,
            pause,
        })
    }

    /// What to wait for once nobody is left to ask: the longest of the pauses that were put off.
    pub(crate) fn last_pause(&self) -> Option<Pause> {
        self.pauses
            .iter()
            .map(|(_, pause)| pause)
            .reduce(|longest, other| {
                let longer =
                    crate::backoff::base_ms(other.kind) > crate::backoff::base_ms(longest.kind);
                if longer { other } else { longest }
            })
            .cloned()
    }

    /// The attempt took so long, whatever came of it.
    pub(crate) fn spent(&mut self, time: Duration) {
        if let Some(target) = self.target {
            let ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
            for place in [Some(target.place), target.proxy].into_iter().flatten() {
                let spent = &mut self.replicas[place].time_ms;
                *spent = spent.saturating_add(ms);
            }
        }
    }

    /// Counts the duration of the attempt for the health of its store, if another store could have served it.
    pub(crate) fn record_latency(&self, time: Duration) {
        if let Some(target) = self.target
            && self.options.read_type != ReplicaRead::Leader
        {
            let store = &self.region.peers()[target.place].store;
            store.health().on_read(time);
        }
    }

    /// The attempt was answered. Only the leader answers a plain request.
    pub(crate) fn on_success(&mut self) {
        if let Some(target) = self.target {
            if target.proxy.is_some() {
                self.region.set_proxy(target.proxy);
            }
            let plain = !target.replica_read && !target.stale_read;
            if plain {
                self.region.switch_leader(target.place);
            }
        }
    }

    /// The attempt was answered by a region error. What the verdict's effects say of the request,
    /// its replica, its store and the validity and leader of its region is done already.
    pub(crate) fn on_region_error(&mut self, error: &RegionError, now: Instant) -> RegionVerdict {
        let hint = match error {
            RegionError::NotLeader { leader: Some(peer) } => self.hint(peer),
            _ => Hint::Foreign,
        };
        let verdict = judge(error, &self.route(hint));
        self.carry_out(&verdict, now);
        if let (RetryDecision::Postpone(kind), Some(store)) = (verdict.then, self.target_store()) {
            let cause = error.to_error(self.region.id(), store.id());
            self.defer_pause(Pause { kind, cause });
        }
        verdict
    }

    /// The attempt failed on its way. After [`RetryDecision::Probe`], call
    /// [`on_probed`](Selector::on_probed).
    pub(crate) fn on_transport_error(
        &mut self,
        error: &TransportError,
        now: Instant,
    ) -> RegionVerdict {
        let verdict = transport_verdict(error, &self.route(Hint::Foreign));
        self.carry_out(&verdict, now);
        verdict
    }

    /// The [contacted](Target::contacted) store of the failed attempt was probed.
    pub(crate) fn on_probed(&self, found: Liveness, now: Instant) {
        if let Some(target) = self.target
            && has_store_failed(found, self.can_forward())
        {
            self.fail_store(target.contacted(), now);
        }
    }

    fn leader_path(&mut self, now: Instant) -> Option<Choice> {
        let leader = self.region.leader_index();
        let plain = |place, stays_stale| Choice {
            place,
            proxy: None,
            replica_read: false,
            stale_read: stays_stale,
        };
        let replica_read = |place| Choice {
            place,
            proxy: None,
            replica_read: true,
            stale_read: false,
        };
        if self.options.forwarding && self.is_cut_off(leader) {
            let proxy = Some(self.proxy_or_give_up(now)?);
            let direct = plain(leader, self.stays_stale);
            return Some(Choice { proxy, ..direct });
        }
        if self.is_usable(leader) && !self.replicas[leader].has(ReplicaFlag::SuspectNotLeader) {
            if self.avoids_busy() && self.is_busy(leader, now) {
                let criteria = Criteria::idle_within(self.busy_threshold());
                if let Some(place) = self.best(&criteria, now) {
                    return Some(replica_read(place));
                }
                self.options.busy_threshold_ms = 0;
            }
            return Some(plain(leader, self.stays_stale));
        }
        let criteria = Criteria::default();
        let place = self.best_or_give_up(&criteria, now)?;
        let leader_too_slow = self.replicas[leader].has(ReplicaFlag::DeadlineExceeded);
        Some(
            match self.options.is_read && leader_too_slow && !self.options.leader_only {
                true => replica_read(place),
                false => plain(place, self.stays_stale),
            },
        )
    }

    fn mixed_path(&mut self, now: Instant) -> Option<Choice> {
        let leader = self.region.leader_index();
        if self.options.stale_read
            && self.attempts == 2
            && self.replicas[leader].attempts == 0
            && self.is_usable(leader)
        {
            return Some(Choice {
                place: leader,
                proxy: None,
                replica_read: false,
                stale_read: false,
            });
        }
        let read_type = self.options.read_type;
        let criteria = Criteria {
            try_leader: matches!(read_type, ReplicaRead::Mixed | ReplicaRead::PreferLeader),
            prefer_leader: read_type == ReplicaRead::PreferLeader,
            learner_only: read_type == ReplicaRead::Learner,
            has_labels: !self.options.labels.is_empty(),
            idle_within: None,
        };
        let place = match self.best(&criteria, now) {
            Some(place) => place,
            None if self.avoids_busy() => {
                // All of them would take too long: the leader is asked, whatever that takes.
                self.options.busy_threshold_ms = 0;
                self.options.read_type = ReplicaRead::Leader;
                self.stays_stale = false;
                return self.leader_path(now);
            }
            None => self.best_or_give_up(&criteria, now)?,
        };
        let leader = self.region.leader_index();
        let (replica_read, stale_read) = if !self.options.stale_read {
            (self.options.is_read && place != leader, false)
        } else {
            let asked = &self.replicas[leader];
            let leader_answers = asked.attempts > 0
                && !asked.has(ReplicaFlag::DeadlineExceeded)
                && !asked.has(ReplicaFlag::ServerBusy);
            (leader_answers, !leader_answers)
        };
        Some(Choice {
            place,
            proxy: None,
            replica_read,
            stale_read,
        })
    }

    /// The best candidate; without one the request is over, unless a leader that was only
    /// suspected can be asked after all.
    fn best_or_give_up(&mut self, criteria: &Criteria, now: Instant) -> Option<usize> {
        let best = self.best(criteria, now);
        if best.is_some() {
            return best;
        }
        let leader = self.region.leader_index();
        if self.replicas[leader].has(ReplicaFlag::SuspectNotLeader) {
            self.replicas[leader].clear(ReplicaFlag::SuspectNotLeader);
            if self.is_usable(leader) {
                return Some(leader);
            }
        }
        // Slow replicas do not invalidate the region.
        let is_slow = |replica: &Replica| replica.has(ReplicaFlag::DeadlineExceeded);
        if !self.replicas.iter().any(is_slow) {
            self.region.invalidate(InvalidReason::Other, now);
        }
        None
    }

    fn best(&mut self, criteria: &Criteria, now: Instant) -> Option<usize> {
        let mut best: SmallVec<[usize; 5]> = SmallVec::new();
        let mut best_score = 0;
        for place in 0..self.replicas.len() {
            let candidate = self.candidate(place, now);
            if candidate.is_stale && self.should_reload(place) {
                self.region.set_flag(Flag::DelayedPending);
            }
            let Some(score) = candidate.score(criteria) else {
                continue;
            };
            if best.is_empty() || score > best_score {
                best.clear();
                best_score = score;
            }
            if score == best_score {
                best.push(place);
            }
        }
        match best.len() {
            0 => None,
            1 => Some(best[0]),
            equals => Some(best[self.ties.draw(equals)]),
        }
    }

    fn candidate(&self, place: usize, now: Instant) -> Candidate {
        let replica = &self.replicas[place];
        let peer = &self.region.peers()[place];
        Candidate {
            is_leader: place == self.region.leader_index(),
            is_learner: peer.peer.role() == metapb::PeerRole::Learner,
            is_stale: self.is_stale(place),
            is_lost: peer.store.liveness() == Liveness::Unreachable,
            is_slow: peer.store.health().is_slow(now),
            matches: self.matches_labels(place),
            attempts: replica.attempts,
            data_not_ready: replica.has(ReplicaFlag::DataNotReady),
            server_busy: replica.has(ReplicaFlag::ServerBusy),
            estimated_wait: peer.store.estimated_wait(now),
        }
    }

    /// Whether the region should be loaded again because the replica's store failed and came
    /// back, or because it is the leader's.
    fn should_reload(&self, place: usize) -> bool {
        let store = &self.region.peers()[place].store;
        let is_back = store.liveness() == Liveness::Reachable
            && store.resolve_state() == ResolveState::Resolved;
        is_back || place == self.region.leader_index()
    }

    fn matches_labels(&self, place: usize) -> bool {
        let store = &self.region.peers()[place].store;
        store.has_labels(self.options.labels)
    }

    /// Whether the store has failed since the request began.
    fn is_stale(&self, place: usize) -> bool {
        self.replicas[place].epoch != self.region.peers()[place].store.fail_epoch()
    }

    /// Whether the replica can be asked as a leader.
    fn is_usable(&self, place: usize) -> bool {
        let replica = &self.replicas[place];
        self.region.peers()[place].store.liveness() == Liveness::Reachable
            && !replica.is_exhausted()
            && !replica.has(ReplicaFlag::DeadlineExceeded)
            && !replica.has(ReplicaFlag::NotLeader)
            && !self.is_stale(place)
    }

    fn busy_threshold(&self) -> Duration {
        Duration::from_millis(self.options.busy_threshold_ms.into())
    }

    fn avoids_busy(&self) -> bool {
        self.options.is_read && self.options.busy_threshold_ms > 0
    }

    fn is_busy(&self, place: usize, now: Instant) -> bool {
        let store = &self.region.peers()[place].store;
        self.replicas[place].has(ReplicaFlag::ServerBusy)
            || store.estimated_wait(now) > self.busy_threshold()
    }

    fn route(&self, hint: Hint) -> Route {
        let leader = self.region.leader_index();
        let target = self.target;
        let leader_holds = self.options.read_type == ReplicaRead::Leader
            && self.is_usable(leader)
            && !self.replicas[leader].has(ReplicaFlag::ServerBusy);
        Route {
            region: self.region.ver_id(),
            on_leader: target.is_some_and(|target| target.place == leader),
            leader_tried: self.replicas[leader].attempts > 0,
            leader_holds,
            reads_replica: target.is_some_and(|t| t.replica_read || t.stale_read),
            has_attempt_timeout: self.options.is_read && self.options.has_attempt_timeout,
            has_busy_threshold: self.avoids_busy(),
            is_batched: self.options.is_batched,
            is_repeated: target.is_some_and(|t| self.replicas[t.place].idle_replies > 0),
            hint,
        }
    }

    fn hint(&self, leader: &metapb::Peer) -> Hint {
        let Some(place) = self.region.place_of(leader) else {
            return Hint::Foreign;
        };
        if self.region.peers()[place].store.liveness() != Liveness::Reachable {
            return Hint::Unreachable;
        }
        match self.hints_followed < self.replicas.len() + HINTS_BEYOND_REPLICAS {
            true => Hint::Good { place },
            false => Hint::Circular { place },
        }
    }

    fn carry_out(&mut self, verdict: &RegionVerdict, now: Instant) {
        for effect in &verdict.effects {
            match *effect {
                Effect::Invalidate(reason) => self.region.invalidate(reason, now),
                Effect::SwitchLeader(place) => self.region.switch_leader(place),
                Effect::Follow(place) => self.follow(place),
                Effect::AskLeader => self.options.read_type = ReplicaRead::Leader,
                Effect::OnceMore => self.once_more = true,
                Effect::DropBusyThreshold => self.options.busy_threshold_ms = 0,
                Effect::CountBusy => self.count_busy(),
                Effect::Flag(flag) => self.with_target(|replica, _| replica.set(flag)),
                Effect::CountIdle => self.with_target(|replica, _| {
                    replica.idle_replies = replica.idle_replies.saturating_add(1);
                }),
                Effect::EstimatedWait(wait) => {
                    self.with_target(|_, store| store.set_estimated_wait(wait, now));
                }
                Effect::MarkSlow => self.with_target(|_, store| store.health().mark_slow(now)),
                Effect::NeedCheck => self.with_target(|_, store| {
                    store.mark_need_check();
                }),
                // The sender's.
                Effect::InsertRegions | Effect::ReplaceBuckets | Effect::Reconnect => {}
            }
        }
    }

    fn with_target(&mut self, act: impl FnOnce(&mut Replica, &StoreEntry)) {
        if let Some(target) = self.target {
            let store = &self.region.peers()[target.place].store;
            act(&mut self.replicas[target.place], store);
        }
    }

    /// Counts a failure of a store, unless another request has done so already.
    fn fail_store(&self, place: usize, now: Instant) {
        let store = &self.region.peers()[place].store;
        store.fail(self.replicas[place].epoch, now);
    }

    fn target_store(&self) -> Option<&Arc<StoreEntry>> {
        let target = self.target?;
        Some(&self.region.peers()[target.place].store)
    }

    fn follow(&mut self, place: usize) {
        self.hints_followed += 1;
        let replica = &mut self.replicas[place];
        replica.clear(ReplicaFlag::NotLeader);
        replica.clear(ReplicaFlag::SuspectNotLeader);
        if replica.is_exhausted() {
            replica.attempts = ATTEMPTS_MAX - 1;
            replica.time_ms = 0;
        }
        self.region.switch_leader(place);
        if self.is_usable(place) {
            self.options.read_type = ReplicaRead::Leader;
        }
    }

    fn count_busy(&mut self) {
        let leader = self.region.leader_index();
        let on_leader = self.target.is_some_and(|target| target.place == leader);
        let probes = self.options.read_type == ReplicaRead::Leader
            && !self.options.stale_read
            && on_leader
            && !self.probe.fired;
        if !probes {
            return;
        }
        if self.probe.leader != Some(leader) {
            self.probe.leader = Some(leader);
            self.probe.count = 0;
        }
        self.probe.count += 1;
        if self.probe.count == BUSY_BEFORE_SUSPECT {
            self.probe.fired = true;
            self.replicas[leader].set(ReplicaFlag::SuspectNotLeader);
        }
    }

    fn defer_pause(&mut self, pause: Pause) {
        let Some(store) = self.target_store().map(|store| store.id()) else {
            return;
        };
        self.take_pause(store);
        self.pauses.push((store, pause));
    }

    fn take_pause(&mut self, store: u64) -> Option<Pause> {
        let place = self.pauses.iter().position(|(of, _)| *of == store)?;
        Some(self.pauses.remove(place).1)
    }
}

impl Ties<'_> {
    fn draw(&self, equals: usize) -> usize {
        match self {
            Ties::Drawn(random) => random.below(equals as u64) as usize,
            #[cfg(test)]
            Ties::First => 0,
        }
    }
}

const ATTEMPTS_MAX: u32 = 10;
const TIME_MS_MAX: u32 = 50_000;
const BUSY_BEFORE_SUSPECT: u32 = 2;
/// How many more hints than replicas are followed before they count as going in a circle.
const HINTS_BEYOND_REPLICAS: usize = 2;
