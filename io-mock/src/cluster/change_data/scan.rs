//! The first scan of a registration: the locks of its range, and the versions after its checkpoint.
//!
//! A scan has one message in its call's queue at a time, so live rows come between its messages,
//! and it stops while the client does not read. As in TiKV, the safe point is not checked.

use std::collections::VecDeque;

use tikv_proto::cdcpb::event::row::OpType;
use tikv_proto::cdcpb::event::{LogType, Row};

use super::queue::rows_message;
use super::row;
use super::state::{ChangeData, Phase, Registration, RegistrationId, ScanPace, Timer};
use crate::cluster::ClusterState;
use crate::cluster::mvcc::engine::{Engine, KeyVersions};
use crate::cluster::types::StoreId;

/// TiKV's `cdc.incremental-scan-concurrency`.
const RUNNING_MAX: usize = 6;
/// The size of keys and values after which a message takes no more rows.
const MESSAGE_BYTES: usize = 1 << 20;

impl ClusterState {
    /// Takes the snapshots of as many waiting registrations as a store may scan.
    pub(super) fn start_scans(&mut self, now_ms: u64, store: StoreId) {
        let service = &mut self.change_data;
        while service.store(store).running_scans.len() < RUNNING_MAX
            && let Some(id) = service.store(store).waiting_scans.pop_first()
            && let Some(registration) = service.registrations.get_mut(&id)
        {
            registration.phase = Phase::Scanning {
                rows: snapshot(&self.engine, registration),
                is_held: false,
            };
            service.store(store).running_scans.insert(id);
            service.store(store).totals.scans += 1;
            service.schedule_scan_message(now_ms, service.pace_of(id).first_ms, id);
        }
    }

    /// Continues a scan whose message has been sent.
    pub(super) fn continue_scan(&mut self, now_ms: u64, id: RegistrationId) {
        let service = &mut self.change_data;
        let Some(registration) = service.registrations.get_mut(&id) else {
            return;
        };
        if matches!(&registration.phase, Phase::Scanning { rows, .. } if !rows.is_empty()) {
            return service.schedule_scan_message(now_ms, service.pace_of(id).interval_ms, id);
        }
        registration.phase = Phase::Initialized;
        let store = registration.store;
        service.store(store).running_scans.remove(&id);
        self.start_scans(now_ms, store);
    }
}

impl ChangeData {
    fn pace_of(&self, id: RegistrationId) -> ScanPace {
        let of_call = || Some(self.calls.get(&self.registrations.get(&id)?.call)?.pace);
        self.settings.scan_pace.or_else(of_call).unwrap_or_default()
    }

    fn schedule_scan_message(&mut self, now_ms: u64, after_ms: u64, id: RegistrationId) {
        if after_ms == 0 {
            return self.queue_scan_message(id);
        }
        let at_ms = now_ms.saturating_add(after_ms);
        self.timers.insert((at_ms, Timer::Scan(id)));
    }

    /// Queues the next rows of a scan, unless its store holds back scans.
    pub(super) fn queue_scan_message(&mut self, id: RegistrationId) {
        let rows_max = self.pace_of(id).rows.max(1);
        let Some(registration) = self.registrations.get_mut(&id) else {
            return;
        };
        let Phase::Scanning { rows, is_held } = &mut registration.phase else {
            return;
        };
        let store = self.stores.get(&registration.store);
        *is_held = store.is_some_and(|store| store.faults.holds_scans);
        if *is_held {
            return;
        }
        if let Some(region) = self.regions.get_mut(&registration.request.region_id) {
            region.is_reading_locks = false;
        }
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while taken.len() < rows_max
            && bytes <= MESSAGE_BYTES
            && let Some(row) = rows.pop_front()
        {
            bytes += row.key.len() + row.value.len() + row.old_value.len();
            taken.push(row);
        }
        let message = rows_message(&registration.request, taken);
        let call = registration.call;
        self.push(call, message, Some(id));
    }

    /// Continues the scans that were held back, where they no longer are.
    pub(super) fn resume_scans(&mut self) {
        let registrations = self.registrations.iter();
        let held: Vec<RegistrationId> = registrations
            .filter(|(_, it)| matches!(it.phase, Phase::Scanning { is_held: true, .. }))
            .map(|(id, _)| *id)
            .collect();
        held.into_iter().for_each(|id| self.queue_scan_message(id));
    }
}

/// The rows of a scan: by key, and within a key from the lock to the oldest version.
fn snapshot(engine: &Engine, registration: &Registration) -> VecDeque<Row> {
    let Registration {
        bounds, request, ..
    } = registration;
    let mut rows = Vec::new();
    for (key, lock) in engine.locks(&bounds.start, &bounds.end) {
        if let Some(lock) = row::changing_lock(lock) {
            let history = engine.history(key);
            rows.push(with_long_value(row::prewrite(key, lock, history), history));
        }
    }
    for (key, history) in engine.histories(&bounds.start, &bounds.end) {
        let versions = history.from(u64::MAX);
        let newer = versions.take_while(|(commit_ts, _)| *commit_ts > request.checkpoint_ts);
        for commit in newer.filter_map(|(commit_ts, record)| row::commit(key, commit_ts, record)) {
            let history = Some(history);
            rows.push(with_long_value(row::committed(commit, history), history));
        }
    }
    rows.retain(|row| row::is_wanted(row, request));
    // The sort is stable, and only merges the two ordered parts.
    rows.sort_by(|a, b| a.key.cmp(&b.key));
    rows.push(Row {
        r#type: LogType::Initialized.into(),
        ..Row::default()
    });
    rows.into()
}

fn with_long_value(mut row: Row, history: Option<&KeyVersions>) -> Row {
    if row.op_type() == OpType::Put
        && row.value.is_empty()
        && let Some(value) = history.and_then(|history| history.value(row.start_ts))
    {
        row.value = value.clone();
    }
    row
}
