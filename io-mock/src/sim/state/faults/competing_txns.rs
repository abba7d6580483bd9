//! Transactions of clients other than the one under test: of any commit protocol, and some of them
//! abandoned at any step. Their locks are for the clients under test to resolve.
//!
//! A competing transaction changes no value, so applications need not know of it: see
//! [`CompetingEffect`]. An application whose values have no meaning allows new ones
//! ([`Sim::allow_competing_writes`](crate::sim::Sim::allow_competing_writes)). Its requests reach
//! the leader at once and are not lost: the network between it and the stores is not what this
//! tests.
//!
//! Two faults show only here, since they need async commit: leaders whose `max_ts` is not
//! synchronized, and writes that are acknowledged before they are applied.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::wire::{Command, Response};
use tikv_core::{Key as UserKey, Timestamp};
use tikv_proto::kvrpcpb::prewrite_request::PessimisticAction;
use tikv_proto::kvrpcpb::{self, Mutation, Op};

use crate::check::{CheckResult, GroundTruth, Violation};
use crate::cluster::key::Key;
use crate::cluster::mvcc::write_record::WriteKind;
use crate::cluster::region::{Region, RegionId, StoreId};
use crate::cluster::version::Feature;
use crate::request;
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::faults::state::{CommitProtocol, CompetingEffect, CompetingTxn};
use crate::sim::state::{Event, Phase, SimState};
use crate::sim::trace::coverage::CoveragePoint;

const PROTOCOLS: [CommitProtocol; 7] = [
    CommitProtocol::TwoPhase,
    CommitProtocol::AsyncCommit,
    CommitProtocol::AsyncCommit,
    CommitProtocol::OnePhase,
    CommitProtocol::Pipelined,
    CommitProtocol::Pessimistic,
    CommitProtocol::LocksOnly,
];
const KEYS: RangeInclusive<u64> = 1..=4;
const TTL_MS: RangeInclusive<u64> = 50..=4_000;
const STEP: RangeInclusive<Duration> = Duration::from_micros(100)..=Duration::from_millis(250);
const APPLY: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_millis(400);
const SYNC: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(1);
/// One in so many steps is the last one: the client crashes before it.
const CRASH_ONE_IN: u64 = 9;
const TRIES_MAX: u32 = 8;
/// One in so many prewrites has a `max_commit_ts` that is too low for async commit and 1PC.
const LOW_BOUND_ONE_IN: u64 = 6;
/// `max_commit_ts` of the others, above the start timestamp: one second.
const BOUND: u64 = 1_000 << 18;

/// The result of one step.
enum StepResult<T> {
    Done(T),
    /// No leader could be reached.
    Retry,
}

impl SimState {
    /// Starts a competing transaction.
    pub(crate) fn start_competing_txn(&mut self) {
        let everything = Bytes::new();
        let histories = self.cluster.engine().histories(&everything, &everything);
        let mut known: Vec<Bytes> = histories.map(|(key, _)| key.decode()).collect();
        let can_pipeline = self.oldest_store_version().has(Feature::SafePipelining);
        let rng = self.fault_events.rng(Fault::CompetingTxns);
        let protocol = match PROTOCOLS[rng.index(PROTOCOLS.len())] {
            CommitProtocol::Pipelined if !can_pipeline => CommitProtocol::TwoPhase,
            protocol => protocol,
        };
        let count = rng.range(KEYS) as usize;
        let ttl_ms = rng.log_uniform(TTL_MS);
        let mut keys = Vec::new();
        while keys.len() < count && !known.is_empty() {
            keys.push(known.swap_remove(rng.index(known.len())));
        }
        if protocol == CommitProtocol::OnePhase
            && let Some(first) = keys.first()
        {
            let region = self.cluster.regions().find(Key::encode(first).encoded());
            keys.retain(|key| {
                let encoded = Key::encode(key);
                region.is_some_and(|region| region.contains(encoded.encoded()))
            });
        }
        if let Some(number) = self.begin_competing_txn(protocol, keys, ttl_ms) {
            self.schedule_step(number);
        }
    }

    /// Commits a key at once if it has a value, so that a write on its way gets a conflict.
    pub(super) fn commit_competing_write(&mut self, key: Bytes) {
        if self.cluster.engine().history(&Key::encode(&key)).is_some()
            && let Some(number) =
                self.begin_competing_txn(CommitProtocol::OnePhase, vec![key], *TTL_MS.start())
        {
            self.step_competing_txn(number);
        }
    }

    /// Returns the number of a new transaction; `None` if it can't begin.
    fn begin_competing_txn(
        &mut self,
        protocol: CommitProtocol,
        keys: Vec<Bytes>,
        ttl_ms: u64,
    ) -> Option<usize> {
        if keys.is_empty() || self.cluster.pd().leader().is_none() {
            return None;
        }
        let now_ms = self.now_ms();
        let mut rest: Vec<usize> = (0..keys.len()).collect();
        let mut order = Vec::new();
        let rng = self.fault_events.rng(Fault::CompetingTxns);
        while !rest.is_empty() {
            order.push(rest.swap_remove(rng.index(rest.len())));
        }
        if self.tso_streams.is_spaced {
            self.cluster.pd_mut().next_tso(now_ms);
        }
        let start_ts = self.cluster.pd_mut().next_tso(now_ms);
        let number = self.faults.competing_txns.len();
        self.recorder.log(self.now, || {
            format!("competing transaction {number} begins at {start_ts}, {protocol:?}, {keys:?}")
        });
        self.recorder.hit(CoveragePoint::CompetingTxnStarted);
        self.faults.competing_txns.push(CompetingTxn {
            protocol,
            effect: self.competing_effect(protocol),
            start_ts,
            ttl_ms,
            keys,
            order,
            locked: 0,
            committed: 0,
            min_commit_ts: 0,
            falls_back: false,
            commit_ts: 0,
            decided: None,
            fails: false,
            tries: 0,
            is_over: false,
        });
        Some(number)
    }

    fn competing_effect(&self, protocol: CommitProtocol) -> CompetingEffect {
        match protocol {
            _ if self.faults.competing_writes_allowed => CompetingEffect::NewValues,
            _ if self.faults.rewrites_values => CompetingEffect::SameValues,
            // No other client can commit these while their primary is not committed.
            CommitProtocol::TwoPhase | CommitProtocol::Pipelined => CompetingEffect::RolledBack,
            _ => CompetingEffect::Locks,
        }
    }

    fn schedule_step(&mut self, number: usize) {
        let after = self.fault_events.rng(Fault::CompetingTxns).duration(STEP);
        let next = FaultEffect::StepCompetingTxn(number);
        self.schedule(after, Event::FaultEffect(next));
    }

    /// Executes the next step of a transaction, or abandons it.
    pub(crate) fn step_competing_txn(&mut self, number: usize) {
        let too_old = self.cluster.pd().gc().gc_safe_point;
        let crashes = self
            .fault_events
            .rng(Fault::CompetingTxns)
            .below(CRASH_ONE_IN)
            == 0;
        let Some(txn) = self.faults.competing_txns.get_mut(number) else {
            return;
        };
        if txn.is_over || self.phase != Phase::Faults {
            return;
        }
        if crashes || txn.tries > TRIES_MAX || txn.start_ts <= too_old {
            txn.is_over = true;
            self.recorder.log(self.now, || {
                format!("competing transaction {number} is abandoned")
            });
            self.recorder.hit(CoveragePoint::CompetingClientCrashed);
            return;
        }
        let locks = txn.locked < txn.order.len();
        let fails = txn.fails || (!locks && txn.effect == CompetingEffect::RolledBack);
        let result = match (fails, locks) {
            (true, _) => self.roll_back_competing_txn(number),
            (false, true) => self.lock_next(number),
            (false, false) => self.commit_next(number),
        };
        let Some(txn) = self.faults.competing_txns.get_mut(number) else {
            return;
        };
        match result {
            StepResult::Done(true) => txn.is_over = true,
            StepResult::Done(false) => {
                txn.tries = 0;
                self.schedule_step(number);
            }
            StepResult::Retry => {
                txn.tries += 1;
                self.schedule_step(number);
            }
        }
    }

    /// Sends a request to the leader of a key's region. Returns `None` if there is none or it
    /// returns a region error.
    fn ask_leader(
        &mut self,
        key: &[u8],
        request: impl FnOnce(Box<kvrpcpb::Context>) -> Command,
    ) -> Option<Response> {
        let (store, context) = self.leader_of(key)?;
        let now_ms = self.now_ms();
        let response =
            request::handle_store_request(&mut self.cluster, now_ms, store, request(context))
                .ok()?;
        request::region_error(&response)
            .is_none()
            .then_some(response)
    }

    fn leader_of(&self, key: &[u8]) -> Option<(StoreId, Box<kvrpcpb::Context>)> {
        let region = self.cluster.regions().find(Key::encode(key).encoded())?;
        let peer = *region.leader_peer()?;
        if self.is_isolated(peer.store_id) {
            return None;
        }
        let context = kvrpcpb::Context {
            region_id: region.meta.id,
            region_epoch: region.meta.region_epoch,
            peer: Some(peer),
            ..Default::default()
        };
        Some((peer.store_id, Box::new(context)))
    }

    /// The mutation of a key; `None` if the key has no value, and new ones are not allowed.
    fn mutation_for(&mut self, number: usize, key: &Bytes) -> Option<Mutation> {
        let value = self.value_for(number, key)?;
        let (op, value) = match self.faults.competing_txns.get(number)?.effect {
            CompetingEffect::Locks => (Op::Lock, Bytes::new()),
            _ => (Op::Put, value),
        };
        Some(Mutation {
            op: op.into(),
            key: key.clone(),
            value,
            ..Default::default()
        })
    }

    /// The value to write to a key: the present one, unless new ones are allowed.
    fn value_for(&mut self, number: usize, key: &Bytes) -> Option<Bytes> {
        if self.faults.competing_txns.get(number)?.effect == CompetingEffect::NewValues {
            let value = self.fault_events.rng(Fault::CompetingTxns).next_u64();
            return Some(format!("competing transaction {number} {value}").into());
        }
        let start_ts = self.faults.competing_txns.get(number)?.start_ts;
        let history = self.cluster.engine().history(&Key::encode(key))?;
        let mut records = history.from(start_ts);
        let newest = records.find(|(_, it)| matches!(it.kind, WriteKind::Put | WriteKind::Delete));
        let (_, record) = newest.filter(|(_, record)| record.kind == WriteKind::Put)?;
        match &record.short_value {
            Some(value) => Some(value.clone()),
            None => history.value(record.start_ts).cloned(),
        }
    }

    /// Locks the next key; for 1PC, all keys.
    fn lock_next(&mut self, number: usize) -> StepResult<bool> {
        let Some(txn) = self.faults.competing_txns.get(number) else {
            return StepResult::Done(true);
        };
        let (protocol, start_ts) = (txn.protocol, txn.start_ts);
        let (ttl_ms, primary) = (txn.ttl_ms, txn.keys[0].clone());
        let keys: Vec<Bytes> = match protocol {
            CommitProtocol::OnePhase => txn.keys.clone(),
            _ => vec![txn.keys[txn.order[txn.locked]].clone()],
        };
        let secondaries = match protocol {
            CommitProtocol::AsyncCommit => txn.keys[1..].to_vec(),
            _ => Vec::new(),
        };
        if matches!(
            protocol,
            CommitProtocol::Pessimistic | CommitProtocol::LocksOnly
        ) {
            let mutation = Mutation {
                op: Op::PessimisticLock.into(),
                key: keys[0].clone(),
                ..Default::default()
            };
            let lock = kvrpcpb::PessimisticLockRequest {
                mutations: vec![mutation],
                primary_lock: primary,
                start_version: start_ts,
                for_update_ts: start_ts,
                lock_ttl: ttl_ms,
                wait_timeout: -1,
                ..Default::default()
            };
            let asked = self.ask_leader(&keys[0], |context| {
                let context = Some(context);
                kvrpcpb::PessimisticLockRequest { context, ..lock }.into()
            });
            return match asked {
                Some(Response::PessimisticLock(answer)) => {
                    self.on_lock_response(number, answer.errors.is_empty(), 0, 0)
                }
                _ => StepResult::Retry,
            };
        }
        let Some((_, context)) = self.leader_of(&keys[0]) else {
            return StepResult::Retry;
        };
        let region = context.region_id;
        self.apply_pending_writes(region);
        let mut mutations = Vec::new();
        for key in &keys {
            match self.mutation_for(number, key) {
                Some(mutation) => mutations.push(mutation),
                None => return self.on_lock_response(number, false, 0, 0),
            }
        }
        if protocol == CommitProtocol::Pipelined {
            let generation = 1 + self.fault_events.rng(Fault::CompetingTxns).below(3);
            let asked = self.ask_leader(&keys[0], |context| {
                let flush = kvrpcpb::FlushRequest {
                    context: Some(context),
                    mutations,
                    primary_key: primary,
                    start_ts,
                    generation,
                    lock_ttl: ttl_ms,
                    ..Default::default()
                };
                flush.into()
            });
            return match asked {
                Some(Response::Flush(answer)) => {
                    self.on_lock_response(number, answer.errors.is_empty(), 0, 0)
                }
                _ => StepResult::Retry,
            };
        }
        let rng = self.fault_events.rng(Fault::CompetingTxns);
        let bounded = rng.below(LOW_BOUND_ONE_IN) == 0;
        let early = protocol != CommitProtocol::TwoPhase && self.begin_async_apply(region);
        let asked = self.ask_leader(&keys[0], |context| {
            let prewrite = kvrpcpb::PrewriteRequest {
                context: Some(context),
                txn_size: mutations.len() as u64,
                mutations,
                primary_lock: primary,
                start_version: start_ts,
                lock_ttl: ttl_ms,
                use_async_commit: protocol == CommitProtocol::AsyncCommit,
                try_one_pc: protocol == CommitProtocol::OnePhase,
                secondaries,
                min_commit_ts: start_ts + 1,
                max_commit_ts: if bounded { start_ts + BOUND / 8 } else { 0 },
                ..Default::default()
            };
            prewrite.into()
        });
        if early {
            self.finish_async_apply(region, asked.as_ref());
        }
        match asked {
            Some(Response::Prewrite(answer)) => {
                let (one_phase, min) = (answer.one_pc_commit_ts, answer.min_commit_ts);
                self.on_lock_response(number, answer.errors.is_empty(), one_phase, min)
            }
            _ => StepResult::Retry,
        }
    }

    /// Notes whether a transaction got its lock, and the commit timestamp that the store chose.
    fn on_lock_response(
        &mut self,
        number: usize,
        locked: bool,
        one_phase: u64,
        min_commit_ts: u64,
    ) -> StepResult<bool> {
        let Some(txn) = self.faults.competing_txns.get_mut(number) else {
            return StepResult::Done(true);
        };
        if !locked {
            txn.fails = true;
            return StepResult::Done(false);
        }
        match txn.protocol {
            CommitProtocol::OnePhase => {
                txn.locked = txn.order.len();
                if one_phase != 0 {
                    txn.decided = Some(one_phase);
                    self.recorder.log(self.now, || {
                        format!("competing transaction {number} is committed at {one_phase}")
                    });
                    self.recorder.hit(CoveragePoint::CompetingTxnCommitted);
                    return StepResult::Done(true);
                }
                txn.falls_back = true;
            }
            CommitProtocol::AsyncCommit => {
                txn.locked += 1;
                txn.falls_back |= min_commit_ts == 0;
                txn.min_commit_ts = txn.min_commit_ts.max(min_commit_ts);
                if txn.locked == txn.order.len() && !txn.falls_back {
                    txn.decided = Some(txn.min_commit_ts);
                }
            }
            _ => txn.locked += 1,
        }
        StepResult::Done(txn.protocol == CommitProtocol::LocksOnly && txn.locked == txn.order.len())
    }

    /// Commits the next key. The first call gets the commit timestamp.
    fn commit_next(&mut self, number: usize) -> StepResult<bool> {
        let now_ms = self.now_ms();
        let Some(txn) = self.faults.competing_txns.get_mut(number) else {
            return StepResult::Done(true);
        };
        if txn.protocol == CommitProtocol::Pessimistic {
            // All keys are locked, so they are written now.
            txn.protocol = CommitProtocol::TwoPhase;
            txn.locked = 0;
            return self.prewrite_locked(number);
        }
        if txn.commit_ts == 0 {
            let by_locks = txn.protocol == CommitProtocol::AsyncCommit && !txn.falls_back;
            txn.commit_ts = match by_locks {
                true => txn.min_commit_ts,
                false => self.cluster.pd_mut().next_tso(now_ms),
            };
            let commit_ts = txn.commit_ts;
            self.recorder.log(self.now, || {
                format!("competing transaction {number} commits at {commit_ts}")
            });
            return StepResult::Done(false);
        }
        let key = txn.keys[txn.committed].clone();
        let commit = kvrpcpb::CommitRequest {
            start_version: txn.start_ts,
            commit_version: txn.commit_ts,
            keys: vec![key.clone()],
            ..Default::default()
        };
        let asked = self.ask_leader(&key, |context| {
            let context = Some(context);
            kvrpcpb::CommitRequest { context, ..commit }.into()
        });
        let Some(Response::Commit(answer)) = asked else {
            return StepResult::Retry;
        };
        let Some(txn) = self.faults.competing_txns.get_mut(number) else {
            return StepResult::Done(true);
        };
        if answer.error.is_some() {
            return StepResult::Done(true);
        }
        txn.committed += 1;
        txn.decided = Some(txn.commit_ts);
        self.recorder.hit(CoveragePoint::CompetingTxnCommitted);
        StepResult::Done(txn.committed == txn.keys.len())
    }

    /// Prewrites all keys of a pessimistic transaction.
    fn prewrite_locked(&mut self, number: usize) -> StepResult<bool> {
        let Some(txn) = self.faults.competing_txns.get(number) else {
            return StepResult::Done(true);
        };
        let (keys, start_ts, ttl_ms) = (txn.keys.clone(), txn.start_ts, txn.ttl_ms);
        for key in &keys {
            let Some(mutation) = self.mutation_for(number, key) else {
                return self.on_lock_response(number, false, 0, 0);
            };
            let asked = self.ask_leader(key, |context| {
                let prewrite = kvrpcpb::PrewriteRequest {
                    context: Some(context),
                    mutations: vec![mutation],
                    pessimistic_actions: vec![PessimisticAction::DoPessimisticCheck.into()],
                    primary_lock: keys[0].clone(),
                    start_version: start_ts,
                    for_update_ts: start_ts,
                    lock_ttl: ttl_ms,
                    ..Default::default()
                };
                prewrite.into()
            });
            let locked = match asked {
                Some(Response::Prewrite(answer)) => answer.errors.is_empty(),
                _ => false,
            };
            if !locked {
                return self.on_lock_response(number, false, 0, 0);
            }
        }
        if let Some(txn) = self.faults.competing_txns.get_mut(number) {
            txn.locked = txn.order.len();
        }
        StepResult::Done(false)
    }

    /// Rolls back a transaction that has failed.
    fn roll_back_competing_txn(&mut self, number: usize) -> StepResult<bool> {
        let Some(txn) = self.faults.competing_txns.get(number) else {
            return StepResult::Done(true);
        };
        let (keys, start_ts) = (txn.keys.clone(), txn.start_ts);
        for key in &keys {
            let rollback = kvrpcpb::BatchRollbackRequest {
                start_version: start_ts,
                keys: vec![key.clone()],
                ..Default::default()
            };
            let asked = self.ask_leader(key, |context| {
                let context = Some(context);
                kvrpcpb::BatchRollbackRequest {
                    context,
                    ..rollback
                }
                .into()
            });
            if asked.is_none() {
                return StepResult::Retry;
            }
        }
        StepResult::Done(true)
    }

    /// Ends all competing transactions. Their pessimistic locks are removed, since no reader would
    /// resolve them.
    pub(crate) fn stop_competing_txns(&mut self) {
        let now_ms = self.now_ms();
        let regions: Vec<RegionId> = self.cluster.regions().ids().collect();
        for region in regions {
            self.cluster.apply_pending_writes(now_ms, region);
            self.maybe_delay_max_ts_sync(region);
        }
        for number in 0..self.faults.competing_txns.len() {
            let txn = &mut self.faults.competing_txns[number];
            txn.is_over = true;
            let (keys, start_ts) = (txn.keys.clone(), txn.start_ts);
            for key in &keys {
                let unlock = kvrpcpb::PessimisticRollbackRequest {
                    start_version: start_ts,
                    for_update_ts: u64::MAX,
                    keys: vec![key.clone()],
                    ..Default::default()
                };
                self.ask_leader(key, |context| {
                    let context = Some(context);
                    kvrpcpb::PessimisticRollbackRequest { context, ..unlock }.into()
                });
            }
        }
    }

    /// Checks that each transaction is committed with all its writes at one timestamp, or not at
    /// all.
    pub(crate) fn competing_txns_are_atomic(&self, truth: &GroundTruth) -> CheckResult {
        for txn in &self.faults.competing_txns {
            let start_ts = txn.start_ts.into();
            let commits = truth.commits(start_ts);
            let decided = txn.decided.map(Timestamp::from);
            let first = commits.first().map(|(_, commit_ts)| *commit_ts);
            let Some(commit_ts) = decided.or(first) else {
                continue;
            };
            let is_there = |key: &Bytes| {
                let is_key = |other: &UserKey| other.as_bytes() == key;
                let committed = commits
                    .iter()
                    .any(|(other, at)| is_key(other) && *at == commit_ts);
                let mut locks = truth.locks.iter();
                committed || locks.any(|lock| is_key(&lock.key) && lock.start_ts == start_ts)
            };
            let missing = txn.keys.iter().find(|key| !is_there(key));
            if let Some(key) = missing {
                let detail = format!(
                    "the competing transaction {start_ts} is committed at {commit_ts}, but {key:?} is not: {commits:?}"
                );
                return Err(Violation::new("competing transaction not atomic", detail));
            }
        }
        Ok(())
    }

    /// Draws whether the next prewrite in a region is acknowledged before it is applied. If so, its
    /// response goes to [`finish_async_apply`](Self::finish_async_apply).
    pub(crate) fn begin_async_apply(&mut self, region: RegionId) -> bool {
        let early = self.fault_events.hits(self.now, Fault::AsyncApply);
        if early {
            self.cluster.pause_apply(region);
        }
        early
    }

    /// Has a prewrite applied after a while. Only async commit and 1PC are acknowledged early;
    /// anything else is applied now.
    pub(crate) fn finish_async_apply(&mut self, region: RegionId, response: Option<&Response>) {
        self.cluster.resume_apply(region);
        let by_locks = matches!(response, Some(Response::Prewrite(answer))
            if answer.min_commit_ts != 0 || answer.one_pc_commit_ts != 0);
        if !by_locks {
            self.apply_pending_writes(region);
            return;
        }
        let after = self.fault_events.rng(Fault::AsyncApply).duration(APPLY);
        self.schedule(after, Event::FaultEffect(FaultEffect::Apply(region)));
        self.faults.regions_applying_late.insert(region);
        self.recorder.hit(CoveragePoint::AppliedAfterResponse);
    }

    /// Applies the writes that a region has acknowledged.
    pub(crate) fn apply_pending_writes(&mut self, region: RegionId) {
        self.faults.regions_applying_late.remove(&region);
        let now_ms = self.now_ms();
        self.cluster.apply_pending_writes(now_ms, region);
    }

    /// After a leader change, synchronizes the leader's `max_ts`, perhaps late.
    pub(crate) fn maybe_delay_max_ts_sync(&mut self, id: RegionId) {
        let is_synced = |region: &Region| region.max_ts_synced;
        if self.cluster.region(id).is_none_or(is_synced) {
            return;
        }
        let late = self
            .fault_events
            .draw(self.now, Fault::MaxTsNotSynced, |rng| rng.duration(SYNC));
        if let Some(after) = late {
            self.recorder.hit(CoveragePoint::MaxTsSyncedLate);
            let end = FaultEffect::SyncMaxTs(id);
            self.schedule(after, Event::FaultEffect(end));
        } else {
            self.sync_max_ts(id);
        }
    }

    pub(crate) fn sync_max_ts(&mut self, id: RegionId) {
        let now_ms = self.now_ms();
        self.cluster.sync_max_ts(now_ms, id);
    }
}
