//! Helpers for PD's tests of safe points: all kinds of keyspaces, and short methods for the
//! requests.

use tikv_proto::keyspacepb::update_keyspace_state_request::Keyspace;
use tikv_proto::keyspacepb::{KeyspaceState, UpdateKeyspaceStateRequest};
use tikv_proto::pdpb::{
    self, AdvanceGcSafePointRequest, AdvanceTxnSafePointRequest, DeleteGcBarrierRequest,
    DeleteGlobalGcBarrierRequest, GetAllKeyspacesGcStatesRequest, GetGcSafePointV2Request,
    GetGcStateRequest, KeyspaceScope, SetGcBarrierRequest, SetGlobalGcBarrierRequest,
    UpdateGcSafePointV2Request, UpdateServiceGcSafePointRequest, UpdateServiceSafePointV2Request,
    get_gc_safe_point_v2_request, keyspace_scope, update_gc_safe_point_v2_request,
    update_service_safe_point_v2_request,
};

use crate::cluster::pd::Pd;
pub(super) use crate::cluster::pd::gc::NULL_KEYSPACE;
pub(super) use crate::cluster::pd::test_util::header;
use crate::cluster::pd::test_util::{message, pd};

pub(super) const HOUR: i64 = 3_600;
pub(super) const NOW_MS: u64 = 1_741_584_577_000;
pub(super) const FOREVER: i64 = i64::MAX;
/// All existing keyspaces.
pub(super) const ALL: [u32; 5] = [NULL_KEYSPACE, 0, 1, 2, 3];
/// The keyspaces whose safe points can be advanced.
pub(super) const MANAGEABLE: [u32; 2] = [NULL_KEYSPACE, 2];
/// The keyspaces without their own GC.
pub(super) const UNMANAGEABLE: [u32; 3] = [0, 1, 3];
pub(super) const UNIFIED: [u32; 4] = [NULL_KEYSPACE, 0, 1, 3];
pub(super) const NOT_EXISTING: [u32; 2] = [5, 0xff_ffff];
/// Other ids that mean the null keyspace.
pub(super) const NULL_SYNONYMS: [u32; 3] = [NULL_KEYSPACE, 0x100_0000, 0xffff_fffe];

pub(super) struct TestPd {
    pub(super) pd: Pd,
    pub(super) now_ms: u64,
}

impl TestPd {
    pub(super) fn new() -> Self {
        let mut pd = pd();
        for (name, kind) in [
            ("ks1", Some("global")),
            ("ks2", Some("keyspace_level")),
            ("ks3", None),
            ("ks4", None),
        ] {
            let kind = kind.map(|kind| ("gc_management_type".to_owned(), kind.to_owned()));
            let config = kind.into_iter().collect();
            pd.add_keyspace(NOW_MS, name, config).unwrap();
        }
        let disable = UpdateKeyspaceStateRequest {
            header: header(),
            keyspace: Some(Keyspace::Id(4)),
            state: KeyspaceState::Disabled.into(),
        };
        pd.update_keyspace_state(NOW_MS, 0, disable).unwrap();
        TestPd { pd, now_ms: NOW_MS }
    }

    /// The old and the new safe point, and the barrier that limited it; or the error.
    pub(super) fn advance_txn(
        &mut self,
        keyspace: u32,
        target: u64,
    ) -> Result<(u64, u64, String), String> {
        let request = AdvanceTxnSafePointRequest {
            header: header(),
            keyspace_scope: scope(keyspace),
            target,
        };
        let response = self
            .pd
            .advance_txn_safe_point(self.now_ms, 0, request)
            .unwrap();
        check_header(&response.header)?;
        let (old, new) = (response.old_txn_safe_point, response.new_txn_safe_point);
        Ok((old, new, response.blocker_description))
    }

    /// Advances the safe point, and checks that PD has stored it. Returns it with the id of the
    /// barrier that limited it.
    pub(super) fn advance_checked(&mut self, keyspace: u32, target: u64) -> (u64, String) {
        let (_, new, blocker) = self.advance_txn(keyspace, target).unwrap();
        assert_eq!(self.state(keyspace).txn_safe_point, new);
        let id = blocker.split('"').nth(1).unwrap_or_default();
        (new, id.to_owned())
    }

    pub(super) fn advance_gc(&mut self, keyspace: u32, target: u64) -> Result<(u64, u64), String> {
        let request = AdvanceGcSafePointRequest {
            header: header(),
            keyspace_scope: scope(keyspace),
            target,
        };
        let response = self.pd.advance_gc_safe_point(0, request).unwrap();
        check_header(&response.header)?;
        Ok((response.old_gc_safe_point, response.new_gc_safe_point))
    }

    pub(super) fn get(&self, keyspace: u32) -> Result<pdpb::GcState, String> {
        let request = GetGcStateRequest {
            header: header(),
            keyspace_scope: scope(keyspace),
            ..Default::default()
        };
        let response = self.pd.get_gc_state(self.now_ms, 0, request).unwrap();
        check_header(&response.header)?;
        Ok(response.gc_state.unwrap())
    }

    pub(super) fn state(&self, keyspace: u32) -> pdpb::GcState {
        self.get(keyspace).unwrap()
    }

    /// Id and timestamp of all barriers.
    pub(super) fn barriers(&self, keyspace: u32) -> Vec<(String, u64)> {
        let barriers = self.state(keyspace).gc_barriers.into_iter();
        barriers
            .map(|barrier| (barrier.barrier_id, barrier.barrier_ts))
            .collect()
    }

    pub(super) fn global_barriers(&self) -> Vec<(String, u64)> {
        let request = GetAllKeyspacesGcStatesRequest {
            header: header(),
            ..Default::default()
        };
        let response = self.pd.get_all_keyspaces_gc_states(self.now_ms, 0, request);
        let barriers = response.unwrap().global_gc_barriers.into_iter();
        barriers
            .map(|barrier| (barrier.barrier_id, barrier.barrier_ts))
            .collect()
    }

    /// Sets a barrier and returns its TTL in seconds.
    pub(super) fn set(
        &mut self,
        keyspace: u32,
        id: &str,
        ts: u64,
        ttl: i64,
    ) -> Result<i64, String> {
        let request = SetGcBarrierRequest {
            header: header(),
            keyspace_scope: scope(keyspace),
            barrier_id: id.to_owned(),
            barrier_ts: ts,
            ttl_seconds: ttl,
        };
        let response = self.pd.set_gc_barrier(self.now_ms, 0, request).unwrap();
        check_header(&response.header)?;
        let set = response.new_barrier_info.unwrap();
        assert_eq!((&*set.barrier_id, set.barrier_ts), (id, ts));
        Ok(set.ttl_seconds)
    }

    pub(super) fn delete(&mut self, keyspace: u32, id: &str) -> Result<Option<u64>, String> {
        let request = DeleteGcBarrierRequest {
            header: header(),
            keyspace_scope: scope(keyspace),
            barrier_id: id.to_owned(),
        };
        let response = self.pd.delete_gc_barrier(self.now_ms, 0, request).unwrap();
        check_header(&response.header)?;
        Ok(response
            .deleted_barrier_info
            .map(|barrier| barrier.barrier_ts))
    }

    pub(super) fn set_global(&mut self, id: &str, ts: u64, ttl: i64) -> Result<i64, String> {
        let request = SetGlobalGcBarrierRequest {
            header: header(),
            barrier_id: id.to_owned(),
            barrier_ts: ts,
            ttl_seconds: ttl,
        };
        let response = self
            .pd
            .set_global_gc_barrier(self.now_ms, 0, request)
            .unwrap();
        check_header(&response.header)?;
        Ok(response.new_barrier_info.unwrap().ttl_seconds)
    }

    pub(super) fn delete_global(&mut self, id: &str) -> Result<Option<u64>, String> {
        let request = DeleteGlobalGcBarrierRequest {
            header: header(),
            barrier_id: id.to_owned(),
        };
        let response = self
            .pd
            .delete_global_gc_barrier(self.now_ms, 0, request)
            .unwrap();
        check_header(&response.header)?;
        Ok(response
            .deleted_barrier_info
            .map(|barrier| barrier.barrier_ts))
    }

    /// Sets a service safe point, as older clients do, and returns the lowest one.
    pub(super) fn update_service(
        &mut self,
        keyspace: u32,
        id: &str,
        ts: u64,
        ttl: i64,
    ) -> Result<(String, u64), String> {
        let service_id = bytes::Bytes::copy_from_slice(id.as_bytes());
        let (service, min_safe_point) = if keyspace == NULL_KEYSPACE {
            let request = UpdateServiceGcSafePointRequest {
                header: header(),
                service_id,
                ttl,
                safe_point: ts,
            };
            let response = self
                .pd
                .update_service_gc_safe_point(self.now_ms, 0, request)
                .map_err(|status| status.message)?;
            (response.service_id, response.min_safe_point)
        } else {
            let request = UpdateServiceSafePointV2Request {
                header: header(),
                keyspace: Some(update_service_safe_point_v2_request::Keyspace::KeyspaceId(
                    keyspace,
                )),
                service_id,
                ttl,
                safe_point: ts,
            };
            let response = self
                .pd
                .update_service_safe_point_v2(self.now_ms, 0, request)
                .map_err(|status| status.message)?;
            (response.service_id, response.min_safe_point)
        };
        Ok((String::from_utf8(service.to_vec()).unwrap(), min_safe_point))
    }

    pub(super) fn update_gc(&mut self, keyspace: u32, safe_point: u64) -> Result<u64, String> {
        let request = UpdateGcSafePointV2Request {
            header: header(),
            keyspace: Some(update_gc_safe_point_v2_request::Keyspace::KeyspaceId(
                keyspace,
            )),
            safe_point,
        };
        let response = self.pd.update_gc_safe_point_v2(0, request);
        response
            .map(|response| response.new_safe_point)
            .map_err(|status| status.message)
    }

    pub(super) fn load_gc(&self, keyspace: u32) -> Result<u64, String> {
        let request = GetGcSafePointV2Request {
            header: header(),
            keyspace: Some(get_gc_safe_point_v2_request::Keyspace::KeyspaceId(keyspace)),
        };
        let response = self.pd.get_gc_safe_point_v2(0, request);
        response
            .map(|response| response.safe_point)
            .map_err(|status| status.message)
    }
}

pub(super) fn scope(keyspace: u32) -> Option<KeyspaceScope> {
    Some(KeyspaceScope {
        keyspace: Some(keyspace_scope::Keyspace::KeyspaceId(keyspace)),
    })
}

/// Returns the error in the header of a response, if it has one.
fn check_header(header: &Option<pdpb::ResponseHeader>) -> Result<(), String> {
    match message(header) {
        error if error.is_empty() => Ok(()),
        error => Err(error),
    }
}

#[track_caller]
pub(super) fn assert_refused<T: std::fmt::Debug>(result: Result<T, String>, code: &str) {
    let error = result.expect_err(code);
    assert!(error.contains(code), "expected {code}, got: {error}");
}

/// The expected ids and timestamps of barriers.
pub(super) fn barrier_list(pairs: &[(&str, u64)]) -> Vec<(String, u64)> {
    let pairs = pairs.iter();
    pairs.map(|(id, ts)| ((*id).to_owned(), *ts)).collect()
}

/// The expected result of [`TestPd::update_service`]: the service with the lowest safe point.
pub(super) fn lowest_service(service: &str, ts: u64) -> Result<(String, u64), String> {
    Ok((service.to_owned(), ts))
}
