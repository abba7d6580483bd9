//! GC on a PD without GC states, such as 8.5: service safe points and the GC safe point.
//!
//! The two are independent there, and PD does not know the transaction safe point: GC workers write
//! it to [its key](super::etcd_keys). Service safe points are stored where `master` stores
//! barriers, so each version sees those of the other.

use tikv_proto::pdpb::{UpdateServiceGcSafePointRequest, UpdateServiceGcSafePointResponse};

use super::{Barrier, GC_WORKER, GcState};
use crate::cluster::pd::Pd;

/// The etcd key of the GC safe point, below the cluster's root.
const GC_SAFE_POINT: &str = "gc/safe_point";
/// The prefix of the etcd keys of service safe points.
const SERVICES: &str = "gc/safe_point/service/";

impl Pd {
    /// Sets or deletes a service safe point. One below the lowest is not stored, which is no error.
    pub(super) fn update_service_safe_point(
        &mut self,
        now_ms: u64,
        request: &UpdateServiceGcSafePointRequest,
    ) -> Result<UpdateServiceGcSafePointResponse, String> {
        let service = String::from_utf8_lossy(&request.service_id);
        // Expiry follows the timestamps here, not the clock.
        let now_s = (self.next_tso(now_ms) >> 18) / 1_000;
        let state = &mut self.gc.shared;
        if request.ttl <= 0 {
            state.remove_service(&service)?;
        }
        let mut lowest = state.lowest_service(now_s);
        if request.ttl > 0 && request.safe_point >= lowest.1.ts {
            let barrier = Barrier::new(now_s * 1_000, request.safe_point, request.ttl);
            state.save_service(&service, barrier)?;
            if key_of(&service) == key_of(&lowest.0) {
                lowest = state.lowest_service(now_s);
            }
        }
        let (service, barrier) = lowest;
        let expires_at_s = barrier.expires_at_ms.map(|ms| ms.div_ceil(1_000));
        let expires_at_s = expires_at_s.and_then(|at| i64::try_from(at).ok());
        Ok(UpdateServiceGcSafePointResponse {
            header: self.header(),
            service_id: service.into(),
            ttl: expires_at_s
                .unwrap_or(i64::MAX)
                .saturating_sub_unsigned(now_s),
            min_safe_point: barrier.ts,
        })
    }
}

impl GcState {
    /// The GC safe point, unless a service safe point has overwritten its key.
    pub(super) fn load_gc_safe_point(&self) -> Result<u64, String> {
        match self.gc_safe_point_overwritten {
            true => Err("[PD:strconv:ErrStrconvParseUint]parse uint error".to_owned()),
            false => Ok(self.gc_safe_point),
        }
    }

    /// The lowest service safe point; of equal ones, the first by name. Removes those that have
    /// expired, and creates that of the GC worker if it is missing.
    fn lowest_service(&mut self, now_s: u64) -> (String, Barrier) {
        let lives = |at_ms: u64| at_ms.div_ceil(1_000) >= now_s;
        self.barriers
            .retain(|_, barrier| barrier.expires_at_ms.is_none_or(lives));
        let others = self.barriers.iter().map(|(id, barrier)| (&**id, *barrier));
        let worker = |ts| {
            let expires_at_ms = None;
            (GC_WORKER, Barrier { ts, expires_at_ms })
        };
        let (service, barrier) = match self.gc_worker {
            Some(ts) => others.fold(worker(ts), |lowest, other| {
                std::cmp::min_by_key(lowest, other, |(id, barrier)| (barrier.ts, *id))
            }),
            None => {
                let lowest = others.map(|(_, barrier)| barrier.ts).min();
                worker(*self.gc_worker.insert(lowest.unwrap_or(0)))
            }
        };
        (service.to_owned(), barrier)
    }

    fn save_service(&mut self, service: &str, barrier: Barrier) -> Result<(), String> {
        if service.is_empty() {
            return Err("service id of service safepoint cannot be empty".to_owned());
        }
        if service == GC_WORKER {
            if barrier.expires_at_ms.is_some() {
                return Err("TTL of gc_worker's service safe point must be infinity".to_owned());
            }
            self.gc_worker = Some(barrier.ts);
            return Ok(());
        }
        let key = key_of(service);
        match key.strip_prefix(SERVICES) {
            // The entry has another id inside, so PD replaces it with the lowest of all.
            Some(GC_WORKER) => {
                let others = self.barriers.values().map(|other| other.ts);
                self.gc_worker = Some(others.fold(barrier.ts, u64::min));
            }
            Some(id) => drop(self.barriers.insert(id.to_owned(), barrier)),
            // No other key is ever read as a service safe point.
            None => self.gc_safe_point_overwritten |= key == GC_SAFE_POINT,
        }
        Ok(())
    }

    fn remove_service(&mut self, service: &str) -> Result<(), String> {
        if service == GC_WORKER {
            return Err("cannot remove service safe point of gc_worker".to_owned());
        }
        let key = key_of(service);
        match key.strip_prefix(SERVICES) {
            Some(GC_WORKER) => self.gc_worker = None,
            Some(id) => drop(self.barriers.remove(id)),
            None if key == GC_SAFE_POINT => {
                (self.gc_safe_point, self.gc_safe_point_overwritten) = (0, false);
            }
            None => {}
        }
        Ok(())
    }
}

/// The etcd key of a service. PD joins it like a file path, which resolves empty parts, `.` and
/// `..`.
fn key_of(service: &str) -> String {
    let mut parts = Vec::new();
    for part in SERVICES.split('/').chain(service.split('/')) {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    parts.join("/")
}
