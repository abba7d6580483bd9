//! The parts of a [`Sim`] that only the built-in workloads use for their checks.

use std::collections::BTreeSet;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use tikv_core::driver::Instant;
use tikv_core::{Key, ProtocolConfig, Timestamp, Value};

use crate::check::CheckResult;
use crate::check::settled::Settlements;
use crate::sim::client_id::ClientId;
use crate::sim::context::Sim;
use crate::sim::fault_plan::list::{Fault, Faults};
use crate::sim::lock_expiry::{LockExpiry, held_locks};
use crate::sim::reported_locks::ReportedLocks;
use crate::sim::runtime::driver::SimDriver;
use crate::sim::state::Phase;
use crate::sim::state::transport::batch_stream::WRITER;
use crate::sim::survivors::{AnyClient, Connected};
use crate::sim::timing::Timing;

/// A lock is resolved within so many messages.
const MESSAGES_TO_RESOLVE: u32 = 8;
/// The time by which a call may be late in real time, on a machine that also runs the servers.
const SCHEDULING_DELAY_MAX: Duration = Duration::from_secs(2);

impl Sim {
    /// Whether the run has neither faults nor upgrades.
    pub(crate) fn is_fault_free(&self) -> bool {
        let state = self.shared.lock();
        let upgrade = state.faults.upgrade.as_ref();
        state.config.faults.faults() == Faults::none()
            && state.network.real_cluster.is_none()
            && upgrade.is_none_or(|upgrade| upgrade.targets.is_empty())
    }

    /// Whether clients or their futures may be paused in this run.
    pub(crate) fn may_pause(&self) -> bool {
        let state = self.shared.lock();
        state.faults.has_unpolled_futures
            || state.config.faults.faults().contains(Fault::ClientPause)
    }

    /// The timing and the limits of the servers.
    pub(crate) fn timing(&self) -> Timing {
        self.shared.lock().service.timing
    }

    /// The longest time of a message, without faults. Even without latency, a request waits for the
    /// writer of its stream. Every latency that a seed draws covers that wait.
    pub(crate) fn latency_max(&self) -> Duration {
        self.config().latency.max.max(*WRITER.end())
    }

    /// The longest time of a message and the write that it causes, without faults and queues.
    pub(crate) fn message_time_max(&self) -> Duration {
        self.latency_max() + self.timing().write_max()
    }

    /// The newest version that a member of PD has, or that an upgrade will install.
    pub(crate) fn newest_pd_version(&self) -> crate::ServerVersion {
        let state = self.shared.lock();
        let pd = state.cluster.pd();
        let members = (0..pd.members().len()).map(|member| pd.member_version(member));
        let targets = state.faults.upgrade.iter().flat_map(|it| &it.targets);
        members.chain(targets.copied()).max().unwrap_or_default()
    }

    /// Whether the seed has drawn the versions of the servers.
    pub(crate) fn has_drawn_versions(&self) -> bool {
        self.shared.lock().faults.upgrade.is_some()
    }

    /// Watches for expired locks from now on, if the run is [fault-free](Self::is_fault_free). New
    /// clients then stay open until the run ends.
    pub(crate) fn watch_lock_expiry(&self) {
        if self.is_fault_free() {
            let margin = self.message_time_max() * MESSAGES_TO_RESOLVE;
            self.shared.lock().lock_expiry = Some(LockExpiry::new(margin));
        }
    }

    /// Fails if a call has waited for a lock to expire.
    pub(crate) fn check_lock_expiry(&self) -> CheckResult {
        let state = self.shared.lock();
        let lock_expiry = state.lock_expiry.as_ref();
        lock_expiry.map_or(Ok(()), LockExpiry::result)
    }

    /// Records from now on what the reasons for errors are compared with. The responses to real
    /// drivers do not pass the simulator's transport.
    pub(crate) fn watch_reasons(&self) {
        if !self.has_real_drivers() {
            self.shared.lock().reported_locks = Some(ReportedLocks::default());
        }
    }

    /// Whether the reasons for errors are [watched](Self::watch_reasons).
    pub(crate) fn knows_reasons(&self) -> bool {
        self.shared.lock().reported_locks.is_some()
    }

    /// The last time at which a response has reported this lock to a client.
    pub(crate) fn last_report_of_lock(&self, key: &Key, holder: Timestamp) -> Option<Instant> {
        let state = self.shared.lock();
        state.reported_locks.as_ref()?.last_report(key, holder)
    }

    /// The locked keys with the start timestamps of their transactions, also those in the memory of
    /// leaders.
    pub(crate) fn held_locks(&self) -> Vec<(Key, Timestamp)> {
        held_locks(&self.shared.lock().cluster)
    }

    /// The tokens of the run's commits, and the results of `settle`.
    pub(crate) fn settlements(&self) -> MutexGuard<'_, Settlements> {
        self.settlements
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a method of a type was called.
    pub(crate) fn note_call(&self, method: (&'static str, &'static str)) {
        self.shared.lock().recorder.calls.insert(method);
    }

    /// Makes the protocol checks fail if a call that ends now is late. A paused client gets its
    /// timers when it resumes, and a paused future when it is polled again.
    pub(crate) fn check_timeout(
        &self,
        client: ClientId,
        method: &str,
        began: Instant,
        timeout: Duration,
    ) {
        let resumed_at = self.shared.lock().faults.resumed.get(&client).copied();
        let noticed_at = (began + timeout).max(resumed_at.unwrap_or(began));
        if self.pauses().explain(method, noticed_at, self.now()) {
            return;
        }
        let mut state = self.shared.lock();
        let took = state.now.since(began);
        let was_paused = state.faults.paused_clients.contains_key(&client)
            || state.faults.resumed.get(&client) == Some(&state.now);
        let limit = match state.network.real_drivers {
            Some(_) if state.network.real_cluster.is_some() => timeout + SCHEDULING_DELAY_MAX,
            // Tokio's timers have a resolution of one millisecond.
            Some(_) => Duration::from_millis(timeout.as_nanos().div_ceil(1_000_000) as u64),
            None => timeout,
        };
        if took > limit && !was_paused {
            let checks = &mut state.protocol_checks;
            checks.on_late_call(method, began, timeout, took);
        }
    }

    /// Whether a leader that the client took for a follower has served a stale read at this
    /// timestamp, above its safe timestamp.
    pub(crate) fn was_read_stale_on_leader(&self, ts: u64) -> bool {
        let state = self.shared.lock();
        let mut reads = state.faults.reads_on_unknown_leaders.iter();
        reads.any(|read| read.ts == ts)
    }

    /// The timestamps of stale reads that may have missed a commit through no fault of the client.
    pub(crate) fn stale_reads_overtaken(&self) -> BTreeSet<u64> {
        self.shared.lock().stale_reads_overtaken()
    }

    /// The number of raw writes that were applied so far.
    pub(crate) fn raw_write_count(&self) -> usize {
        self.shared.lock().raw_writes.len()
    }

    /// The raw writes after the first `count`, with their keys as stores have them.
    pub(crate) fn raw_writes_after(&self, count: usize) -> Vec<(Key, Option<Value>)> {
        let state = self.shared.lock();
        let writes = state.raw_writes[count..].iter();
        writes
            .map(|(key, write)| (key.clone(), write.value.clone()))
            .collect()
    }

    /// Offers a client for the check that it heals, if it has connected while faults happen.
    pub(crate) fn offer_survivor(
        &self,
        client: AnyClient,
        driver: &SimDriver,
        config: &ProtocolConfig,
    ) {
        if self.faults_active() {
            self.survivors.offer(|| Connected {
                client,
                driver: driver.clone(),
                config: config.clone(),
            });
        }
    }

    /// Records that the only client on a driver has returned a timestamp. From now on it can
    /// detect one that is not above it.
    pub(crate) fn note_timestamp(&self, client: ClientId, ts: Timestamp) {
        let seen = &mut self.shared.lock().faults.seen_timestamps;
        let seen = seen.entry(client).or_insert(ts..=ts);
        *seen = *seen.start()..=ts.max(*seen.end());
    }

    /// The end of the faults, or the present if they have not ended.
    pub(crate) fn faults_ended_at(&self) -> Instant {
        let state = self.shared.lock();
        match state.phase {
            Phase::Recovery(ended) => ended,
            Phase::BeforeFaults | Phase::Faults => state.now,
        }
    }

    /// The time until late messages have arrived, and the scheduled effects of faults are over.
    pub(crate) fn fault_effects_left(&self) -> Duration {
        let state = self.shared.lock();
        state.in_flight_until().since(state.now)
    }

    /// Counts a result for the report of a run on a real cluster.
    pub(crate) fn count(&self, kind: &'static str) {
        if let Some(real) = self.on_real_cluster() {
            real.cluster.count(kind);
        }
    }

    /// Whether clients have real drivers and connections.
    pub(crate) fn has_real_drivers(&self) -> bool {
        self.shared.lock().network.real_drivers.is_some()
    }

    /// Changes the state of the keyspace that [may be disabled](Self::allow_disabled_keyspace).
    pub(crate) fn set_keyspace_enabled(&self, is_enabled: bool) {
        self.shared.lock().set_keyspace_enabled(is_enabled);
    }

    /// The configuration of new clients.
    pub(crate) fn client_config(&self) -> ProtocolConfig {
        self.cluster().client_config()
    }
}
