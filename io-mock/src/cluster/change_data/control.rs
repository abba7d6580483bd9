//! Faults of the change data service on demand, and its counters. Where a function takes an
//! optional store, `None` means all stores.

use tikv_proto::cdcpb::{ChangeDataEvent, ChangeDataRequest};

use super::error::RegistrationError;
use super::row::changing_lock;
use super::state::{ChangeData, Faults, Phase, Refusal};
use crate::cluster::ClusterState;
use crate::cluster::key::Key;
use crate::cluster::types::StoreId;

/// The counters of the change data service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeDataStats {
    /// The calls that are open now.
    pub open_calls: usize,
    /// The registrations that exist now.
    pub registrations: usize,
    /// The registrations whose scan runs or waits now.
    pub pending_scans: usize,
    /// The size of the messages that clients have not read yet.
    pub queued_bytes: usize,
    /// All calls that have been opened.
    pub calls: u64,
    /// All requests that have been received, to register or to deregister.
    pub requests: u64,
    /// All scans that have been started.
    pub scans: u64,
    /// All rows that have been sent.
    pub rows: u64,
    /// All inputs that would have stopped a real store.
    pub store_panics: u64,
}

/// A registration of a change feed at a store.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct RegistrationInfo {
    /// The store.
    pub store: StoreId,
    /// The request, with the region, the request id and the checkpoint.
    pub request: ChangeDataRequest,
    /// Whether its scan has ended.
    pub is_initialized: bool,
    /// Its resolved timestamp; 0 before the first one.
    pub resolved_ts: u64,
}

impl ClusterState {
    pub(crate) fn change_data(&mut self) -> &mut ChangeData {
        &mut self.change_data
    }

    /// Sets whether raw scans with API v1 also return the long values of transactions.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn set_raw_scans_see_transactions(&mut self, see: bool) {
        self.change_data.settings.raw_scans_see_transactions = see;
    }

    /// Changes the lasting faults of stores.
    pub(crate) fn set_feed_faults(&mut self, store: Option<StoreId>, set: impl Fn(&mut Faults)) {
        for &id in self.stores.keys().filter(|id| selects(store, **id)) {
            set(&mut self.change_data.store(id).faults);
        }
        self.change_data.resume_scans();
    }

    /// Ends the registrations of the region of a key, and returns their number.
    pub(crate) fn end_registrations_at(&mut self, key: &[u8], error: RegistrationError) -> usize {
        let region = self.regions.find(Key::encode(key).encoded());
        let ids = region.map(|region| self.change_data.registrations_of(region.meta.id));
        self.change_data
            .fail_registrations(ids.unwrap_or_default(), error)
    }

    /// Makes the leader of a key remember a new lock that does not exist. Returns `false` if its
    /// region has no registration, or if it remembers a lock of the key already.
    pub(crate) fn remember_missing_lock(&mut self, now_ms: u64, key: &[u8]) -> bool {
        let key = Key::encode(key);
        let region = self.regions.find(key.encoded());
        let watched = region.and_then(|it| self.change_data.regions.get_mut(&it.meta.id));
        let Some(watched) = watched.filter(|it| !it.locks.contains_key(&key)) else {
            return false;
        };
        watched.locks.insert(key, self.pd.next_tso(now_ms));
        true
    }

    /// Whether the leader of a key has read the locks of its region for a change feed.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn tracks_locks_at(&self, key: &[u8]) -> bool {
        let region = self.regions.find(Key::encode(key).encoded());
        let watched = region.and_then(|it| self.change_data.regions.get(&it.meta.id));
        watched.is_some_and(|it| !it.is_reading_locks)
    }

    /// Removes the remembered locks that do not exist.
    pub(crate) fn clear_missing_locks(&mut self, store: Option<StoreId>) {
        let regions = self.change_data.regions.values_mut();
        for region in regions.filter(|region| selects(store, region.store)) {
            region.locks.retain(|key, start_ts| {
                let lock = self.engine.lock(key).and_then(changing_lock);
                lock.is_some_and(|lock| lock.start_ts == *start_ts)
            });
        }
    }
}

impl ChangeData {
    /// Ends the registrations of stores, and returns their number.
    pub(crate) fn end_registrations(
        &mut self,
        store: Option<StoreId>,
        error: RegistrationError,
    ) -> usize {
        let selected = self.registrations.iter();
        let selected = selected.filter(|(_, it)| selects(store, it.store));
        self.fail_registrations(selected.map(|(id, _)| *id).collect(), error)
    }

    /// Refuses the next registrations.
    pub(crate) fn refuse(&mut self, store: Option<StoreId>, count: u64, error: RegistrationError) {
        self.refusals.push(Refusal {
            store,
            left: count,
            error,
        });
    }

    /// Sets whether the open calls keep their messages back, and returns their number.
    pub(crate) fn set_silent(&mut self, store: Option<StoreId>, is_silent: bool) -> usize {
        let ids = self.open_calls(store);
        for id in &ids {
            if let Some(call) = self.calls.get_mut(id) {
                call.is_silent = is_silent;
                self.ready.insert(*id);
            }
        }
        ids.len()
    }

    /// Queues a message on the open calls, and returns their number.
    pub(crate) fn send(&mut self, store: Option<StoreId>, message: &ChangeDataEvent) -> usize {
        let ids = self.open_calls(store);
        for &id in &ids {
            self.push(id, message.clone(), None);
        }
        ids.len()
    }

    /// Sets whether a store is cut off from the other stores.
    #[cfg(feature = "sim")]
    pub(crate) fn set_isolated(&mut self, store: StoreId, is_isolated: bool) {
        self.store(store).is_isolated = is_isolated;
    }

    /// Ends the lasting faults, the silence of calls, and the refusals.
    pub(crate) fn clear_faults(&mut self, store: Option<StoreId>) {
        for (_, service) in self.stores.iter_mut().filter(|it| selects(store, *it.0)) {
            service.faults = Faults::default();
        }
        self.refusals
            .retain(|refusal| store.is_some() && refusal.store != store);
        self.set_silent(store, false);
        self.resume_scans();
    }

    pub(crate) fn stats(&self, store: Option<StoreId>) -> ChangeDataStats {
        let registrations = self.registrations.values();
        let mut stats = ChangeDataStats {
            open_calls: self.open_calls(store).len(),
            registrations: registrations.filter(|it| selects(store, it.store)).count(),
            ..ChangeDataStats::default()
        };
        for (_, service) in self.stores.iter().filter(|it| selects(store, *it.0)) {
            stats.pending_scans += service.running_scans.len() + service.waiting_scans.len();
            stats.queued_bytes += service.queued_bytes;
            stats.calls += service.totals.calls;
            stats.requests += service.totals.requests;
            stats.scans += service.totals.scans;
            stats.rows += service.totals.rows;
            stats.store_panics += service.totals.panics;
        }
        stats
    }

    pub(crate) fn list(&self, store: Option<StoreId>) -> Vec<RegistrationInfo> {
        let registrations = self.registrations.values();
        registrations
            .filter(|registration| selects(store, registration.store))
            .map(|registration| RegistrationInfo {
                store: registration.store,
                request: registration.request.clone(),
                is_initialized: matches!(registration.phase, Phase::Initialized),
                resolved_ts: registration.resolved_ts,
            })
            .collect()
    }
}

fn selects(selection: Option<StoreId>, store: StoreId) -> bool {
    selection.is_none_or(|selected| selected == store)
}
