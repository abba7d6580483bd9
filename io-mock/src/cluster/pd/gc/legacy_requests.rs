//! The older requests about safe points. They use the same state as the new ones, but fail with a
//! gRPC status instead of an error in the response's header. A release has only these, with
//! [its own rules](super::service_safe_points).

use tikv_proto::pdpb::{
    GcSafePointV2, GetAllGcSafePointV2Request, GetAllGcSafePointV2Response, GetGcSafePointRequest,
    GetGcSafePointResponse, GetGcSafePointV2Request, GetGcSafePointV2Response,
    UpdateGcSafePointRequest, UpdateGcSafePointResponse, UpdateGcSafePointV2Request,
    UpdateGcSafePointV2Response, UpdateServiceGcSafePointRequest, UpdateServiceGcSafePointResponse,
    UpdateServiceSafePointV2Request, UpdateServiceSafePointV2Response, gc_safe_point_v2,
    get_gc_safe_point_v2_request, update_gc_safe_point_v2_request,
    update_service_safe_point_v2_request,
};

use super::{Barrier, GC_WORKER, NULL_KEYSPACE};
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::pd::Pd;
use crate::cluster::pd::keyspaces::is_enabled;
use crate::cluster::version::Feature;

/// The service whose barrier applies to all keyspaces.
const NATIVE_BR: &str = "native_br";

/// The service safe point with the lowest timestamp, as the older requests return it.
struct MinServiceSafePoint {
    service: String,
    ts: u64,
}

impl Pd {
    /// Returns the GC safe point.
    pub fn get_gc_safe_point(
        &self,
        member: usize,
        request: GetGcSafePointRequest,
    ) -> Result<GetGcSafePointResponse, GrpcError> {
        self.check(member, request.header.as_ref())?;
        Ok(GetGcSafePointResponse {
            header: self.header(),
            safe_point: self.gc.shared.load_gc_safe_point().map_err(unknown)?,
        })
    }

    /// Advances the GC safe point. A lower target changes nothing and is not an error. A release
    /// takes any higher target, whatever the barriers and the transaction safe point.
    pub fn update_gc_safe_point(
        &mut self,
        member: usize,
        request: UpdateGcSafePointRequest,
    ) -> Result<UpdateGcSafePointResponse, GrpcError> {
        self.check(member, request.header.as_ref())?;
        let new_safe_point = match self.member_has(member, Feature::GcStates) {
            true => self.raise_gc(NULL_KEYSPACE, request.safe_point),
            false => self.gc.shared.load_gc_safe_point().map(|old| {
                self.gc.shared.gc_safe_point = old.max(request.safe_point);
                self.gc.shared.gc_safe_point
            }),
        };
        Ok(UpdateGcSafePointResponse {
            new_safe_point: new_safe_point.map_err(unknown)?,
            header: self.header(),
        })
    }

    fn raise_gc(&mut self, id: u32, target: u64) -> Result<u64, String> {
        let keyspace = self.gc_scope_of(id, true)?;
        let now = self.gc.of_mut(keyspace).gc_safe_point;
        if target < now {
            return Ok(now);
        }
        self.gc.advance_gc(keyspace, target).map(|(_, new)| new)
    }

    /// Sets a service safe point. For the GC worker's own service, `master` advances the
    /// transaction safe point. A target that is too old is not an error; the response contains the
    /// present value.
    pub fn update_service_gc_safe_point(
        &mut self,
        now_ms: u64,
        member: usize,
        request: UpdateServiceGcSafePointRequest,
    ) -> Result<UpdateServiceGcSafePointResponse, GrpcError> {
        self.check(member, request.header.as_ref())?;
        if !self.member_has(member, Feature::GcStates) {
            return self
                .update_service_safe_point(now_ms, &request)
                .map_err(unknown);
        }
        let id = String::from_utf8_lossy(&request.service_id);
        let least = self
            .hold(now_ms, NULL_KEYSPACE, &id, request.safe_point, request.ttl)
            .map_err(unknown)?;
        Ok(UpdateServiceGcSafePointResponse {
            header: self.header(),
            service_id: least.service.into(),
            ttl: endless_ttl(now_ms),
            min_safe_point: least.ts,
        })
    }

    /// All service safe points of the shared GC state, with their expiry times in seconds since the
    /// Unix epoch.
    pub fn service_safe_points(&self) -> Vec<(String, u64, i64)> {
        let barriers = self.gc.shared.barriers.iter();
        let until_s = |at_ms: Option<u64>| match at_ms {
            Some(at_ms) => i64::try_from(at_ms.div_ceil(1_000)).unwrap_or(i64::MAX),
            None => i64::MAX,
        };
        barriers
            .map(|(id, barrier)| (id.clone(), barrier.ts, until_s(barrier.expires_at_ms)))
            .collect()
    }

    /// Deletes a service safe point.
    pub fn delete_service_safe_point(&mut self, service: &str) {
        self.gc.shared.barriers.remove(service);
    }

    fn hold(
        &mut self,
        now_ms: u64,
        id: u32,
        service: &str,
        ts: u64,
        ttl_seconds: i64,
    ) -> Result<MinServiceSafePoint, String> {
        let keyspace = self.gc_scope_of(id, false)?;
        let worker = |ts| MinServiceSafePoint {
            service: GC_WORKER.to_owned(),
            ts,
        };
        if service == GC_WORKER {
            if ttl_seconds != i64::MAX {
                return Err("TTL of gc_worker's service safe point must be infinity".to_owned());
            }
            let advance = self.gc.advance_txn(now_ms, keyspace, ts)?;
            return Ok(match advance.blocker {
                Some((service, _)) if advance.new != ts => MinServiceSafePoint {
                    service,
                    ts: advance.new,
                },
                _ => worker(advance.new),
            });
        }
        let barrier = Barrier::new(now_ms, ts, ttl_seconds);
        if service == NATIVE_BR && keyspace == NULL_KEYSPACE {
            let bound = self.gc.txn_safe_point_max();
            if ttl_seconds <= 0 {
                self.gc.global.remove(service);
            } else if ts >= bound {
                self.put_global_barrier(service, barrier)?;
            }
            return Ok(worker(bound));
        }
        let bound = self.gc.of_mut(keyspace).txn_safe_point;
        if service.is_empty() {
            return Err("invalid argument, barrierID: ".to_owned());
        }
        if ttl_seconds <= 0 {
            self.gc.of_mut(keyspace).barriers.remove(service);
        } else if ts >= bound {
            self.put_barrier(keyspace, service, barrier)?;
        }
        Ok(worker(bound))
    }

    /// Returns the GC safe point of a keyspace with its own GC.
    pub fn get_gc_safe_point_v2(
        &self,
        member: usize,
        request: GetGcSafePointV2Request,
    ) -> Result<GetGcSafePointV2Response, GrpcError> {
        use get_gc_safe_point_v2_request::Keyspace::{KeyspaceId, KeyspaceIdentity};
        self.check(member, request.header.as_ref())?;
        let id = match request.keyspace {
            Some(KeyspaceId(id)) => id,
            Some(KeyspaceIdentity(identity)) => identity.keyspace_id,
            None => 0,
        };
        let keyspace = self.gc_scope_of(id, true).map_err(unknown)?;
        Ok(GetGcSafePointV2Response {
            header: self.header(),
            safe_point: self.gc.of(keyspace).map_or(0, |state| state.gc_safe_point),
        })
    }

    /// Advances the GC safe point of a keyspace with its own GC.
    pub fn update_gc_safe_point_v2(
        &mut self,
        member: usize,
        request: UpdateGcSafePointV2Request,
    ) -> Result<UpdateGcSafePointV2Response, GrpcError> {
        use update_gc_safe_point_v2_request::Keyspace::{KeyspaceId, KeyspaceIdentity};
        self.check(member, request.header.as_ref())?;
        let id = match request.keyspace {
            Some(KeyspaceId(id)) => id,
            Some(KeyspaceIdentity(identity)) => identity.keyspace_id,
            None => 0,
        };
        let new_safe_point = self.raise_gc(id, request.safe_point);
        Ok(UpdateGcSafePointV2Response {
            new_safe_point: new_safe_point.map_err(unknown)?,
            header: self.header(),
        })
    }

    /// Sets a service safe point of a keyspace, or advances its transaction safe point.
    pub fn update_service_safe_point_v2(
        &mut self,
        now_ms: u64,
        member: usize,
        request: UpdateServiceSafePointV2Request,
    ) -> Result<UpdateServiceSafePointV2Response, GrpcError> {
        use update_service_safe_point_v2_request::Keyspace::{KeyspaceId, KeyspaceIdentity};
        self.check(member, request.header.as_ref())?;
        let keyspace = match request.keyspace {
            Some(KeyspaceId(id)) => id,
            Some(KeyspaceIdentity(identity)) => identity.keyspace_id,
            None => 0,
        };
        let service = String::from_utf8_lossy(&request.service_id);
        let least = self
            .hold(now_ms, keyspace, &service, request.safe_point, request.ttl)
            .map_err(unknown)?;
        Ok(UpdateServiceSafePointV2Response {
            header: self.header(),
            service_id: least.service.into(),
            ttl: endless_ttl(now_ms),
            min_safe_point: least.ts,
        })
    }

    /// The GC safe points of all keyspaces with their own GC.
    pub fn get_all_gc_safe_points_v2(
        &self,
        member: usize,
        request: GetAllGcSafePointV2Request,
    ) -> Result<GetAllGcSafePointV2Response, GrpcError> {
        self.check(member, request.header.as_ref())?;
        let gc_safe_points = self
            .keyspaces()
            .filter(|(_, meta)| is_enabled(meta) && self.is_keyspace_level_gc(meta))
            .map(|(id, _)| GcSafePointV2 {
                keyspace: Some(gc_safe_point_v2::Keyspace::KeyspaceId(id)),
                gc_safe_point: self.gc.of(id).map_or(0, |state| state.gc_safe_point),
            })
            .collect();
        Ok(GetAllGcSafePointV2Response {
            header: self.header(),
            gc_safe_points,
            revision: 0,
        })
    }
}

/// PD returns no other error status for these requests.
fn unknown(message: String) -> GrpcError {
    GrpcError::new(GrpcCode::Unknown, message)
}

/// The seconds until the latest time that PD can represent.
fn endless_ttl(now_ms: u64) -> i64 {
    i64::MAX.saturating_sub_unsigned(now_ms / 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::pd::test_util::{header, pd};

    fn service(
        pd: &mut Pd,
        id: &'static str,
        safe_point: u64,
        ttl: i64,
    ) -> Result<(String, u64), GrpcError> {
        let request = UpdateServiceGcSafePointRequest {
            header: header(),
            service_id: id.into(),
            ttl,
            safe_point,
        };
        let answer = pd.update_service_gc_safe_point(9_000, 0, request)?;
        assert_eq!(answer.ttl, i64::MAX - 9);
        let service = String::from_utf8(answer.service_id.to_vec()).unwrap();
        Ok((service, answer.min_safe_point))
    }

    #[test]
    fn service_safe_points_limit_the_safe_point_of_the_gc_worker() {
        let mut pd = pd();
        let worker = |ts| Ok((GC_WORKER.to_owned(), ts));
        assert_eq!(service(&mut pd, GC_WORKER, 10, i64::MAX), worker(10));
        assert_eq!(service(&mut pd, "cdc", 20, 60), worker(10));
        assert_eq!(
            service(&mut pd, GC_WORKER, 30, i64::MAX),
            Ok(("cdc".to_owned(), 20))
        );
        assert_eq!(
            service(&mut pd, "late", 15, 60),
            worker(20),
            "too old is no error"
        );
        assert_eq!(service(&mut pd, "cdc", 0, 0), worker(20));
        assert_eq!(service(&mut pd, NATIVE_BR, 25, 60), worker(20));
        assert_eq!(
            service(&mut pd, GC_WORKER, 30, i64::MAX),
            Ok((NATIVE_BR.to_owned(), 25))
        );
        let refused = service(&mut pd, GC_WORKER, 30, 5).unwrap_err();
        assert_eq!(refused.code, GrpcCode::Unknown);
        assert!(refused.message.contains("must be infinity"), "{refused:?}");
    }

    #[test]
    fn legacy_update_never_lowers_the_safe_point() {
        let mut pd = pd();
        pd.gc_mut().txn_safe_point = 20;
        let mut update = |safe_point| {
            let request = UpdateGcSafePointRequest {
                header: header(),
                safe_point,
            };
            let answer = pd.update_gc_safe_point(0, request);
            answer.map(|answer| answer.new_safe_point)
        };
        assert_eq!(update(15), Ok(15));
        assert_eq!(update(0), Ok(15));
        let refused = update(21).unwrap_err();
        assert_eq!(refused.code, GrpcCode::Unknown);
        assert!(
            refused.message.contains("exceeds the txn safe point"),
            "{refused:?}"
        );
        assert_eq!(update(20), Ok(20));
    }
}
