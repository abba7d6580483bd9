//! Selects the replica for each attempt of one request, and applies the verdicts on its errors.
//!
//! A [`Selector`] lives as long as a request stays with one region. It returns the next
//! [`SelectedReplica`] and is given the result. For an error it returns a [`RegionVerdict`], whose
//! effects on the request, the region and the store it has applied. (client-go: `replicaSelector`)

use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;
use tikv_proto::metapb;

use super::read_options::{ReplicaRead, SelectorOptions};
use super::score::{Candidate, Criteria};
use super::target::{AttemptRoute, DeferredBackoff, SelectedReplica, Via};
use crate::backoff::base_ms;
use crate::base::{Instant, Random, TransportError};
use crate::health::{AvoidReason, Signal};
use crate::routing::{
    CachedRegion, Effect, Flag, Hint, InvalidReason, Liveness, RegionError, RegionVerdict,
    ReplicaFlag, ResolveState, RetryDecision, Route, StoreEntry, has_store_failed, judge,
    rerouted_verdict, transport_verdict,
};

/// Chooses the replica of each attempt of one request. (client-go: `replicaSelector`)
#[derive(Debug)]
pub(crate) struct Selector<'a> {
    pub(super) region: &'a Arc<CachedRegion>,
    /// The request's options, changed when it falls back to the leader or stops avoiding busy
    /// replicas.
    pub(super) options: SelectorOptions<'a>,
    /// In the order of the region's peers.
    pub(super) replicas: SmallVec<[Replica; 5]>,
    /// Whether a request to the leader is a stale read; `false` after a fallback to a plain read.
    stays_stale: bool,
    attempts: u32,
    pub(super) target: Option<Choice>,
    /// Allows one more attempt although the region has been invalidated.
    allows_invalid_region_once: bool,
    /// The deferred backoffs, by store id.
    pub(super) deferred: Vec<(u64, DeferredBackoff)>,
    /// The index of the cached leader when the current attempt was selected.
    known_leader: u32,
    hints_followed: u32,
    /// The reason for which `next` has last found no replica.
    failure: SelectorFailure,
    pub(super) ties: Ties<'a>,
}

/// The state of one replica during a request.
#[derive(Debug)]
pub(super) struct Replica {
    /// The store's fail epoch when the peer was last known to be good. It is copied from the region
    /// when the request begins, and again when the request follows a leader hint to this peer.
    epoch: u32,
    pub(super) attempts: u32,
    /// The total duration of the failed attempts.
    time_ms: u32,
    /// The number of the replica's errors of the kinds that are first retried without backoff.
    fast_retries: u16,
    flags: u8,
}

impl Replica {
    pub(super) fn has(&self, flag: ReplicaFlag) -> bool {
        self.flags & flag as u8 != 0
    }

    pub(super) fn set(&mut self, flag: ReplicaFlag) {
        self.flags |= flag as u8;
    }

    pub(super) fn clear(&mut self, flag: ReplicaFlag) {
        self.flags &= !(flag as u8);
    }

    fn is_exhausted(&self) -> bool {
        self.attempts >= ATTEMPTS_MAX || self.time_ms >= TIME_MS_MAX
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Choice {
    pub(super) index: usize,
    /// See [`proxy`](Self::proxy). A `u16` keeps the future of each request small.
    proxy: Option<u16>,
    replica_read: bool,
    stale_read: bool,
}

impl Choice {
    /// A request to the peer at `index` that is not a replica read.
    fn direct(index: usize, stale_read: bool) -> Self {
        Choice {
            index,
            proxy: None,
            replica_read: false,
            stale_read,
        }
    }

    /// The index of the peer whose store forwards the request.
    pub(super) fn proxy(self) -> Option<usize> {
        self.proxy.map(usize::from)
    }

    /// The index of the peer whose store receives the request.
    pub(super) fn contacted(self) -> usize {
        self.proxy().unwrap_or(self.index)
    }
}

/// The tie-breaker for equal scores.
#[derive(Debug)]
pub(super) enum Ties<'a> {
    Drawn(&'a Random),
    #[cfg(test)]
    First,
}

#[derive(Clone, Copy, Debug)]
enum SelectorFailure {
    Invalid,
    Exhausted,
    StaleStore,
}

impl<'a> Selector<'a> {
    /// Starts a request to `region`. `random` breaks ties.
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
                fast_retries: 0,
                flags: 0,
            })
            .collect();
        Selector {
            region,
            replicas,
            stays_stale: options.stale_read,
            attempts: 0,
            target: None,
            allows_invalid_region_once: false,
            deferred: Vec::new(),
            known_leader: 0,
            hints_followed: 0,
            failure: SelectorFailure::Exhausted,
            ties: Ties::Drawn(random),
            options,
        }
    }

    pub(crate) fn region(&self) -> &'a Arc<CachedRegion> {
        self.region
    }

    /// client-go's name of the reason for which [`next`](Self::next) has returned `None`.
    pub(crate) fn failure(&self) -> &'static str {
        match self.failure {
            SelectorFailure::Invalid => "invalid",
            SelectorFailure::Exhausted => "exhausted",
            SelectorFailure::StaleStore => "stale_store",
        }
    }

    pub(crate) fn is_stale_read(&self) -> bool {
        self.options.stale_read
    }

    pub(crate) fn prefers_leader(&self) -> bool {
        self.options.read_type == ReplicaRead::PreferLeader
    }

    /// Selects the next attempt. `None` if no replica is left or the region is invalid: wait for
    /// [`longest_deferred`](Selector::longest_deferred), then locate the region again.
    pub(crate) fn next(&mut self, now: Instant) -> Option<SelectedReplica<'a>> {
        self.target = None;
        let allows_invalid_region_once = std::mem::take(&mut self.allows_invalid_region_once);
        if !allows_invalid_region_once && !self.region.is_valid(now) {
            // The region may have expired during backoff. The cache uses the time of the last
            // request, and would return the region again unless it is invalidated.
            self.failure = SelectorFailure::Invalid;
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
        if self.has_failed_store(choice.index) {
            self.failure = SelectorFailure::StaleStore;
            self.region.invalidate(InvalidReason::Other, now);
            return None;
        }

        let peer = &self.region().peers()[choice.index];
        let Some(endpoint) = peer.store.borrow_endpoint() else {
            // The store was removed from the cluster, and the region has moved.
            self.region.invalidate(InvalidReason::StoreNotFound, now);
            self.failure = SelectorFailure::StaleStore;
            return None;
        };
        let via = match choice.proxy() {
            Some(proxy) => Some(self.use_proxy(proxy)?),
            None => None,
        };

        self.replicas[choice.index].attempts += 1;
        self.stays_stale = choice.stale_read;
        self.target = Some(choice);
        let leader = self.region.leader_index();
        self.known_leader = leader as u32;
        let backoff = self.take_deferred(peer.store.id()).map(Box::new);
        Some(SelectedReplica {
            peer: peer.peer,
            store: &peer.store,
            endpoint,
            via,
            is_leader: choice.index == leader,
            replica_read: choice.replica_read,
            stale_read: choice.stale_read,
            busy_threshold_ms: self.options.busy_threshold_ms,
            backoff,
        })
    }

    /// Counts an attempt through the store of the peer at `index`, and returns that store. `None`
    /// if the store has no endpoint.
    fn use_proxy(&mut self, index: usize) -> Option<Via> {
        let store = self.region.peers()[index].store.clone();
        let endpoint = store.endpoint()?;
        self.replicas[index].attempts += 1;
        Some(Via { store, endpoint })
    }

    /// The unreachable stores that the next attempt might use if they were reachable.
    pub(crate) fn lost_stores(&self) -> impl Iterator<Item = &'a Arc<StoreEntry>> + use<'a> {
        let peers = self.region.peers();
        let leader = self.region.leader_index();
        let peers = if self.attempts == 0 && self.options.read_type == ReplicaRead::Leader {
            &peers[leader..=leader]
        } else {
            peers
        };
        let stores = peers.iter().map(|peer| &peer.store);
        stores.filter(|store| store.liveness() != Liveness::Reachable)
    }

    /// The longest deferred backoff, which is due once no replica is left.
    pub(crate) fn longest_deferred(&self) -> Option<DeferredBackoff> {
        self.deferred
            .iter()
            .map(|(_, backoff)| backoff)
            .reduce(|longest, other| {
                let longer = base_ms(other.kind) > base_ms(longest.kind);
                if longer { other } else { longest }
            })
            .cloned()
    }

    /// Records the duration of an attempt that has failed.
    pub(crate) fn record_failed_time(&mut self, time: Duration) {
        if let Some(target) = self.target {
            let ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
            for index in [Some(target.index), target.proxy()].into_iter().flatten() {
                let spent = &mut self.replicas[index].time_ms;
                *spent = spent.saturating_add(ms);
            }
        }
    }

    /// Counts the duration of the attempt for the health of its store, if another store could have
    /// served it.
    pub(crate) fn record_latency(&self, time: Duration, ended: Instant) {
        if let Some(target) = self.target
            && self.options.read_type != ReplicaRead::Leader
        {
            let store = &self.region.peers()[target.index].store;
            store.health().on_read(time, ended);
        }
    }

    /// Records a successful attempt. If it was a plain request, its replica is the leader.
    pub(crate) fn on_success(&mut self) {
        if let Some(target) = self.target {
            if target.proxy.is_some() {
                self.region.set_proxy(target.proxy());
            }
            let plain = !target.replica_read && !target.stale_read;
            // A former leader completes the requests that it has begun. So a success does not
            // replace a leader that was cached after this attempt was selected.
            if plain && self.region.leader_index() == self.known_leader as usize {
                self.region.switch_leader(target.index);
            }
        }
    }

    /// Handles a region error. Applies the verdict's effects on the request, the replica, the
    /// store, and the validity and leader of the region.
    pub(crate) fn on_region_error(&mut self, error: &RegionError, now: Instant) -> RegionVerdict {
        let hint = match error {
            RegionError::NotLeader { leader: Some(peer) } => Some(self.classify_hint(peer)),
            _ => None,
        };
        let verdict = judge(error, &self.route(hint));
        self.apply_effects(&verdict, now);
        if let (RetryDecision::Postpone(kind), Some(store)) = (verdict.then, self.target_store()) {
            let cause = error.to_error(self.region.id(), store.id());
            self.defer_backoff(DeferredBackoff { kind, cause });
        }
        verdict
    }

    /// Handles a transport error. After [`RetryDecision::Probe`], call
    /// [`on_probed`](Selector::on_probed).
    pub(crate) fn on_transport_error(
        &mut self,
        error: &TransportError,
        now: Instant,
    ) -> RegionVerdict {
        let verdict = transport_verdict(error, &self.route(None));
        self.apply_effects(&verdict, now);
        verdict
    }

    /// The route of the current attempt.
    pub(crate) fn current(&self) -> Option<AttemptRoute> {
        let target = self.target?;
        Some(AttemptRoute {
            index: target.index,
            contacted: target.contacted(),
            known_leader: self.known_leader as usize,
            replica_read: target.replica_read,
            // The leader gets a stale read as a plain one.
            stale_read: target.stale_read && target.index != self.known_leader as usize,
            has_alternatives: self.accepts_any_replica()
                || target.replica_read
                || target.stale_read,
        })
    }

    /// Whether the next attempt goes to the leader, if the leader is usable.
    pub(crate) fn is_for_leader(&self) -> bool {
        self.options.read_type == ReplicaRead::Leader
    }

    /// Whether the current attempt is the first of a read that any replica can serve.
    fn accepts_any_replica(&self) -> bool {
        self.options.read_type != ReplicaRead::Leader && self.attempts == 1
    }

    /// Handles an attempt that was withdrawn unsent, because a better route is known.
    pub(crate) fn on_rerouted(&mut self, now: Instant) -> RegionVerdict {
        let verdict = rerouted_verdict(self.accepts_any_replica());
        self.apply_effects(&verdict, now);
        verdict
    }

    /// Handles the result of probing the [contacted](SelectedReplica::contacted) store of the
    /// failed attempt.
    pub(crate) fn on_probed(&self, liveness: Liveness, now: Instant) {
        if let Some(target) = self.target
            && has_store_failed(liveness, self.can_forward())
        {
            self.fail_store(target.contacted(), now);
        }
    }

    /// Chooses the leader, or another replica if the leader is busy or not usable. If no other
    /// replica is idle either, the request stops avoiding busy replicas.
    fn leader_path(&mut self, now: Instant) -> Option<Choice> {
        let leader = self.region.leader_index();
        let replica_read = |index| Choice {
            replica_read: true,
            ..Choice::direct(index, false)
        };
        if self.options.forwarding {
            if self.is_cut_off(leader) {
                let proxy = u16::try_from(self.proxy_or_give_up(now)?).ok();
                let direct = Choice::direct(leader, self.stays_stale);
                return Some(Choice { proxy, ..direct });
            }
            // After the leader's next failure, the search for a proxy begins at the first store.
            self.region.set_proxy(None);
        }

        if self.is_usable_as_leader(leader) {
            if self.avoids_busy() && self.is_busy(leader, now) {
                let criteria = Criteria::idle_within(self.busy_threshold());
                if let Some(index) = self.best(&criteria, now) {
                    return Some(replica_read(index));
                }
                self.options.busy_threshold_ms = 0;
            }
            return Some(Choice::direct(leader, self.stays_stale));
        }

        let index = self.best_or_give_up(&Criteria::default(), now)?;
        let leader_too_slow = self.replicas[leader].has(ReplicaFlag::DeadlineExceeded);
        if self.options.is_read && leader_too_slow && !self.options.leader_only {
            Some(replica_read(index))
        } else {
            Some(Choice::direct(index, self.stays_stale))
        }
    }

    /// Chooses the replica with the best score. A stale read tries the leader on its second
    /// attempt.
    fn mixed_path(&mut self, now: Instant) -> Option<Choice> {
        let leader = self.region.leader_index();
        let is_first_stale_retry = self.options.stale_read && self.attempts == 2;
        if is_first_stale_retry
            && self.replicas[leader].attempts == 0
            && self.is_usable_as_leader(leader)
        {
            return Some(Choice::direct(leader, false));
        }

        let read_type = self.options.read_type;
        let criteria = Criteria {
            try_leader: matches!(read_type, ReplicaRead::Mixed | ReplicaRead::PreferLeader),
            prefer_leader: read_type == ReplicaRead::PreferLeader,
            prefer_learner: read_type == ReplicaRead::Learner,
            has_labels: !self.options.labels.is_empty(),
            idle_within: None,
        };
        let index = match self.best(&criteria, now) {
            Some(index) => index,
            None if self.avoids_busy() => {
                // All replicas are too busy: use the leader, however long that takes.
                self.options.busy_threshold_ms = 0;
                self.options.read_type = ReplicaRead::Leader;
                self.stays_stale = false;
                return self.leader_path(now);
            }
            None => self.best_or_give_up(&criteria, now)?,
        };

        Some(self.read_from(index))
    }

    /// The attempt at the replica that [`mixed_path`](Self::mixed_path) has chosen. A stale read
    /// continues as a replica read once the leader was tried, unless the leader was slow or busy:
    /// a replica read needs the leader's read index.
    fn read_from(&self, index: usize) -> Choice {
        let leader = self.region.leader_index();
        if !self.options.stale_read {
            return Choice {
                replica_read: self.options.is_read && index != leader,
                ..Choice::direct(index, false)
            };
        }
        let leader_state = &self.replicas[leader];
        let leader_responds = leader_state.attempts > 0
            && !leader_state.has(ReplicaFlag::DeadlineExceeded)
            && !leader_state.has(ReplicaFlag::ServerBusy);
        Choice {
            replica_read: leader_responds,
            ..Choice::direct(index, !leader_responds)
        }
    }

    /// The best candidate. `None` ends the attempts, and the region is then invalidated unless an
    /// attempt has exceeded its timeout.
    fn best_or_give_up(&mut self, criteria: &Criteria, now: Instant) -> Option<usize> {
        let best = self.best(criteria, now);
        if best.is_some() {
            return best;
        }
        // Slow replicas do not invalidate the region.
        let has_timed_out = |replica: &Replica| replica.has(ReplicaFlag::DeadlineExceeded);
        if !self.replicas.iter().any(has_timed_out) {
            self.region.invalidate(InvalidReason::Other, now);
        }
        None
    }

    /// The eligible replica with the highest score. If the store of a replica has failed, this may
    /// also schedule a reload of the region.
    fn best(&mut self, criteria: &Criteria, now: Instant) -> Option<usize> {
        let mut tied: SmallVec<[usize; 5]> = SmallVec::new();
        let mut best_score = 0;
        for index in 0..self.replicas.len() {
            let candidate = self.candidate(index, now);
            if candidate.has_failed_store && self.should_reload(index) {
                self.region.set_flag(Flag::DelayedPending);
            }
            let Some(score) = candidate.score(criteria) else {
                continue;
            };
            if tied.is_empty() || score > best_score {
                tied.clear();
                best_score = score;
            }
            if score == best_score {
                tied.push(index);
            }
        }
        match tied.len() {
            0 => None,
            1 => Some(tied[0]),
            count => Some(tied[self.ties.draw(count)]),
        }
    }

    fn candidate(&self, index: usize, now: Instant) -> Candidate {
        let replica = &self.replicas[index];
        let peer = &self.region.peers()[index];
        Candidate {
            is_leader: index == self.region.leader_index(),
            is_learner: peer.peer.role() == metapb::PeerRole::Learner,
            has_failed_store: self.has_failed_store(index),
            is_lost: peer.store.liveness() == Liveness::Unreachable,
            is_out_of_service: peer.store.health().is_out_of_service(),
            is_slow: peer.store.health().is_slow(now),
            is_on_preferred_store: self.options.prefers_store(&peer.store),
            attempts: replica.attempts,
            data_not_ready: replica.has(ReplicaFlag::DataNotReady),
            server_busy: replica.has(ReplicaFlag::ServerBusy),
            estimated_wait: peer.store.estimated_wait(now),
        }
    }

    /// Whether to reload the region after the replica's store failed: the store has recovered, or
    /// it has the leader.
    fn should_reload(&self, index: usize) -> bool {
        let store = &self.region.peers()[index].store;
        let is_back = store.liveness() == Liveness::Reachable
            && store.resolve_state() == ResolveState::Resolved;
        is_back || index == self.region.leader_index()
    }

    /// Whether the store at `index` has failed since its replica was last known to be good.
    pub(super) fn has_failed_store(&self, index: usize) -> bool {
        self.replicas[index].epoch != self.region.peers()[index].store.fail_epoch()
    }

    /// Whether the replica can be tried as the leader.
    #[inline(always)]
    fn is_usable_as_leader(&self, index: usize) -> bool {
        let replica = &self.replicas[index];
        let is_ruled_out = replica.is_exhausted()
            || replica.has(ReplicaFlag::DeadlineExceeded)
            || replica.has(ReplicaFlag::NotLeader);
        let is_reachable = self.region.peers()[index].store.liveness() == Liveness::Reachable;
        is_reachable && !is_ruled_out && !self.has_failed_store(index)
    }

    fn busy_threshold(&self) -> Duration {
        Duration::from_millis(self.options.busy_threshold_ms.into())
    }

    fn avoids_busy(&self) -> bool {
        self.options.is_read && self.options.busy_threshold_ms > 0
    }

    fn is_busy(&self, index: usize, now: Instant) -> bool {
        let store = &self.region.peers()[index].store;
        self.replicas[index].has(ReplicaFlag::ServerBusy)
            || store.estimated_wait(now) > self.busy_threshold()
    }

    fn route(&self, hint: Option<Hint>) -> Route {
        let leader = self.region.leader_index();
        let target = self.target;
        let can_retry_leader = self.options.read_type == ReplicaRead::Leader
            && self.is_usable_as_leader(leader)
            && !self.replicas[leader].has(ReplicaFlag::ServerBusy);
        Route {
            region: self.region.ver_id(),
            on_leader: target.is_some_and(|target| target.index == leader),
            leader_tried: self.replicas[leader].attempts > 0,
            can_retry_leader,
            reads_replica: target.is_some_and(|t| t.replica_read || t.stale_read),
            has_attempt_timeout: self.options.is_read && self.options.has_attempt_timeout,
            has_busy_threshold: self.avoids_busy(),
            is_batched: self.options.is_batched,
            has_had_fast_retry: target.is_some_and(|t| self.replicas[t.index].fast_retries > 0),
            hint,
        }
    }

    fn classify_hint(&self, leader: &metapb::Peer) -> Hint {
        let Some(index) = self.region.index_of(leader) else {
            return Hint::Foreign;
        };
        if self.region.peers()[index].store.liveness() != Liveness::Reachable {
            return Hint::Unreachable;
        }
        if (self.hints_followed as usize) < self.replicas.len() + HINTS_BEYOND_REPLICAS {
            Hint::Good { index }
        } else {
            Hint::Circular { index }
        }
    }

    fn apply_effects(&mut self, verdict: &RegionVerdict, now: Instant) {
        for effect in &verdict.effects {
            match *effect {
                Effect::Invalidate(reason) => self.region.invalidate(reason, now),
                Effect::SwitchLeader(index) => self.region.switch_leader(index),
                Effect::Follow(index) => self.follow_hint(index),
                Effect::UseLeader => self.options.read_type = ReplicaRead::Leader,
                Effect::OnceMore => self.allows_invalid_region_once = true,
                Effect::DropBusyThreshold => self.options.busy_threshold_ms = 0,
                Effect::Flag(flag) => self.with_target(|replica, _| replica.set(flag)),
                Effect::CountFastRetry => self.with_target(|replica, _| {
                    replica.fast_retries = replica.fast_retries.saturating_add(1);
                }),
                Effect::EstimatedWait(wait) => {
                    self.with_target(|_, store| store.set_estimated_wait(wait, now));
                }
                Effect::MarkSlow => self.with_target(|_, store| {
                    store.health().on(Signal::Marked(AvoidReason::Busy), now);
                }),
                Effect::NeedCheck => self.with_target(|_, store| {
                    store.mark_need_check();
                }),
                // The sender applies these.
                Effect::InsertRegions | Effect::ReplaceBuckets | Effect::Reconnect => {}
            }
        }
    }

    fn with_target(&mut self, act: impl FnOnce(&mut Replica, &StoreEntry)) {
        if let Some(target) = self.target {
            let store = &self.region.peers()[target.index].store;
            act(&mut self.replicas[target.index], store);
        }
    }

    /// Counts a failure of a store, unless another request has done so already.
    pub(super) fn fail_store(&self, index: usize, now: Instant) {
        let store = &self.region.peers()[index].store;
        store.fail(self.replicas[index].epoch, now);
    }

    fn target_store(&self) -> Option<&Arc<StoreEntry>> {
        let target = self.target?;
        Some(&self.region.peers()[target.index].store)
    }

    /// Follows a leader hint: makes the peer at `index` the cached leader, and allows one more
    /// attempt at that peer even if it is exhausted.
    fn follow_hint(&mut self, index: usize) {
        self.hints_followed += 1;
        let replica = &mut self.replicas[index];
        replica.clear(ReplicaFlag::NotLeader);
        if replica.is_exhausted() {
            replica.attempts = ATTEMPTS_MAX - 1;
            replica.time_ms = 0;
        }
        self.region.switch_leader(index);
        // The store may have failed and restarted since the region was loaded.
        self.replicas[index].epoch = self.region.peers()[index].epoch();
        if self.is_usable_as_leader(index) {
            self.options.read_type = ReplicaRead::Leader;
        }
    }

    /// Defers a backoff for the store of the current attempt. It replaces that store's earlier one.
    pub(super) fn defer_backoff(&mut self, backoff: DeferredBackoff) {
        let Some(store) = self.target_store().map(|store| store.id()) else {
            return;
        };
        self.take_deferred(store);
        self.deferred.push((store, backoff));
    }

    pub(super) fn take_deferred(&mut self, store: u64) -> Option<DeferredBackoff> {
        let index = self.deferred.iter().position(|(id, _)| *id == store)?;
        let (_, backoff) = self.deferred.remove(index);
        Some(backoff)
    }
}

impl Ties<'_> {
    fn draw(&self, count: usize) -> usize {
        match self {
            Ties::Drawn(random) => random.below(count as u64) as usize,
            #[cfg(test)]
            Ties::First => 0,
        }
    }
}

/// The most attempts of a request at one leader.
const ATTEMPTS_MAX: u32 = 10;
/// The longest total duration of these attempts.
const TIME_MS_MAX: u32 = 50_000;
/// The number of leader hints, beyond one for each replica, after which they count as circular.
const HINTS_BEYOND_REPLICAS: usize = 2;
