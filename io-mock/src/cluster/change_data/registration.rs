//! Accepts, refuses and ends registrations.

use tikv_proto::cdcpb::change_data_request::KvApi;
use tikv_proto::cdcpb::{self, ChangeDataRequest};
use tikv_proto::kvrpcpb::{ApiVersion, Context};

use super::bounds::{Bounds, are_reversed};
use super::error::{RegistrationError, cluster_id_mismatch, epoch_not_match, not_leader};
use super::queue::error_message;
use super::row::changing_lock;
use super::state::{
    Call, ChangeData, FeedCallId, Phase, Registration, RegistrationId, Timer, WatchedRegion,
};
use crate::cluster::ClusterState;
use crate::cluster::region::Region;
use crate::cluster::types::{RegionId, StoreId};

/// The first version of clients whose cluster id is checked.
const CHECKS_CLUSTER_ID: [u64; 3] = [5, 3, 0];

impl ClusterState {
    /// Registers a region, or sends the reason for refusing it.
    pub(super) fn register(&mut self, now_ms: u64, id: FeedCallId, request: ChangeDataRequest) {
        let Some(store) = self.change_data.calls.get(&id).map(|call| call.store) else {
            return;
        };
        if are_reversed(&request) {
            let cause = "a registration whose start key is above its end key";
            return self.panic_in_change_data(now_ms, store, "ChangeData", cause);
        }
        if let Some(error) = self.change_data.take_refusal(store) {
            let message = error_message(&request, error_for(&request, error));
            return self.change_data.push(id, message, None);
        }
        let Some(call) = self.change_data.calls.get(&id) else {
            return;
        };
        let is_first = !self.change_data.regions.contains_key(&request.region_id);
        let bounds = match self.check_registration(call, &request) {
            Ok(region) => Bounds::new(&request, &region.meta, is_first),
            Err(error) => {
                let message = error_message(&request, *error);
                return self.change_data.push(id, message, None);
            }
        };
        let Some(bounds) = bounds else {
            let cause = "a registration whose bounds do not overlap its region";
            return self.panic_in_change_data(now_ms, store, "ChangeData", cause);
        };
        self.watch_region(store, request.region_id);
        let registration = Registration {
            call: id,
            store,
            request,
            bounds,
            phase: Phase::Waiting,
            resolved_ts: 0,
        };
        self.change_data.add_registration(now_ms, registration);
        self.start_scans(now_ms, store);
    }

    /// Checks a request in the same order as TiKV, and returns its region.
    fn check_registration(
        &self,
        call: &Call,
        request: &ChangeDataRequest,
    ) -> Result<&Region, Box<cdcpb::Error>> {
        let refuse = |error| Err(Box::new(error_for(request, error)));
        let (store, id) = (call.store, request.region_id);
        let (current, requested) = (self.config.cluster_id, cluster_id(request));
        if call.version >= Some(CHECKS_CLUSTER_ID) && current != requested {
            return Err(cluster_id_mismatch(current, requested).into());
        }
        match request.kv_api() {
            KvApi::TiDb => {}
            KvApi::RawKv if self.config.api_version == ApiVersion::V2 => {}
            KvApi::RawKv | KvApi::TxnKv => return refuse(RegistrationError::Compatibility),
        }
        let service = self.change_data.stores.get(&store);
        let pending = service.map_or(0, |it| it.running_scans.len() + it.waiting_scans.len());
        if pending >= self.change_data.settings.pending_scans_max {
            return refuse(RegistrationError::ServerIsBusy);
        }
        let known = self.region_as_seen_by(store, id);
        let Some(known) = known.filter(|region| region.peer_of_store(store).is_some()) else {
            return refuse(RegistrationError::RegionNotFound);
        };
        if call.registrations.contains_key(&(request.request_id, id)) {
            return refuse(RegistrationError::DuplicateRequest);
        }
        let Some(region) = self.regions.get(id).filter(|it| it.leader == Some(store)) else {
            let leader = known.leader_peer().filter(|peer| peer.store_id != store);
            return Err(not_leader(id, leader.copied()).into());
        };
        if request.region_epoch.unwrap_or_default().version != region.epoch().version {
            let context = Context {
                region_epoch: request.region_epoch,
                ..Default::default()
            };
            let found = self.epoch_not_match(store, region, &context);
            let regions = found.epoch_not_match.unwrap_or_default().current_regions;
            return Err(epoch_not_match(regions).into());
        }
        Ok(region)
    }

    /// Starts to follow the locks of a region, unless it has a registration already.
    fn watch_region(&mut self, store: StoreId, id: RegionId) {
        let Some(region) = self.regions.get(id) else {
            return;
        };
        self.change_data.regions.entry(id).or_insert_with(|| {
            let meta = &region.meta;
            let locks = self.engine.locks(&meta.start_key, &meta.end_key);
            WatchedRegion {
                store,
                term: region.term,
                version: region.epoch().version,
                registrations: Default::default(),
                is_reading_locks: true,
                locks: locks
                    .filter_map(|(key, lock)| Some((key.clone(), changing_lock(lock)?.start_ts)))
                    .collect(),
            }
        });
    }

    /// Ends the registrations of regions whose leader or range has changed. Several regions are the
    /// parts of a split.
    pub(in crate::cluster) fn end_stale_registrations(&mut self, ids: &[RegionId]) {
        for &id in ids {
            let Some(watched) = self.change_data.regions.get(&id) else {
                continue;
            };
            let error = match self.regions.get(id) {
                None => epoch_not_match(Vec::new()),
                Some(region) if region.epoch().version != watched.version => {
                    let parts = ids.iter().filter(|_| ids.len() > 1);
                    let parts = parts.filter_map(|part| self.regions.get(*part));
                    epoch_not_match(parts.map(|part| part.meta.clone()).collect())
                }
                Some(it) if it.leader != Some(watched.store) || it.term != watched.term => {
                    let leader = it.leader_peer().filter(|it| it.store_id != watched.store);
                    not_leader(id, leader.copied())
                }
                Some(_) => continue,
            };
            for registration in self.change_data.registrations_of(id) {
                self.change_data
                    .end_registration(registration, |_| error.clone());
            }
        }
    }
}

impl ChangeData {
    fn take_refusal(&mut self, store: StoreId) -> Option<RegistrationError> {
        self.refusals.retain(|refusal| refusal.left > 0);
        let mut refusals = self.refusals.iter_mut();
        let refusal = refusals.find(|it| it.store.is_none_or(|id| id == store))?;
        refusal.left -= 1;
        Some(refusal.error)
    }

    fn add_registration(&mut self, now_ms: u64, registration: Registration) {
        let id = RegistrationId(self.next_id());
        let (request, store) = (&registration.request, registration.store);
        if let Some(call) = self.calls.get_mut(&registration.call) {
            let pair = (request.request_id, request.region_id);
            call.registrations.insert(pair, id);
        }
        if let Some(region) = self.regions.get_mut(&request.region_id) {
            region.registrations.insert(id);
        }
        self.registrations.insert(id, registration);
        self.store(store).waiting_scans.insert(id);
        self.resolve_later(now_ms, store);
    }

    /// Ends one registration of a call, or with region 0 all that have the request id.
    pub(super) fn deregister(&mut self, id: FeedCallId, request: &ChangeDataRequest) {
        let Some(call) = self.calls.get(&id) else {
            return;
        };
        let (first, last) = match request.region_id {
            0 => (0, RegionId::MAX),
            region => (region, region),
        };
        let pairs = (request.request_id, first)..=(request.request_id, last);
        let ended: Vec<_> = call.registrations.range(pairs).map(|(_, id)| *id).collect();
        self.fail_registrations(ended, RegistrationError::RegionNotFound);
    }

    pub(super) fn registrations_of(&self, region: RegionId) -> Vec<RegistrationId> {
        let region = self.regions.get(&region).into_iter();
        region.flat_map(|it| &it.registrations).copied().collect()
    }

    /// Ends registrations with an error, and returns their number.
    pub(super) fn fail_registrations(
        &mut self,
        ids: Vec<RegistrationId>,
        error: RegistrationError,
    ) -> usize {
        for &id in &ids {
            self.end_registration(id, |request| error_for(request, error));
        }
        ids.len()
    }

    fn end_registration(
        &mut self,
        id: RegistrationId,
        error: impl FnOnce(&ChangeDataRequest) -> cdcpb::Error,
    ) {
        if let Some(Registration { call, request, .. }) = self.remove_registration(id) {
            self.push(call, error_message(&request, error(&request)), None);
        }
    }

    /// Removes a registration without a message. The last one of a region takes the remembered
    /// locks with it.
    pub(super) fn remove_registration(&mut self, id: RegistrationId) -> Option<Registration> {
        let removed = self.registrations.remove(&id)?;
        let request = &removed.request;
        if let Some(call) = self.calls.get_mut(&removed.call) {
            let pair = (request.request_id, request.region_id);
            call.registrations.remove(&pair);
        }
        if let Some(region) = self.regions.get_mut(&request.region_id) {
            region.registrations.remove(&id);
            if region.registrations.is_empty() {
                self.regions.remove(&request.region_id);
            }
        }
        let store = self.store(removed.store);
        store.waiting_scans.remove(&id);
        if store.running_scans.remove(&id) && !store.waiting_scans.is_empty() {
            self.timers.insert((0, Timer::StartScans(removed.store)));
        }
        Some(removed)
    }
}

fn error_for(request: &ChangeDataRequest, error: RegistrationError) -> cdcpb::Error {
    error.to_proto(request.region_id, cluster_id(request))
}

fn cluster_id(request: &ChangeDataRequest) -> u64 {
    request.header.as_ref().map_or(0, |it| it.cluster_id)
}
