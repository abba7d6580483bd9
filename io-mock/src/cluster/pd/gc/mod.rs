//! The GC state of keyspaces: the transaction safe point, the GC safe point, and the barriers that
//! hold them back. [`requests`](self::requests) and [`legacy_requests`](self::legacy_requests)
//! handle the requests.
//!
//! Neither safe point ever falls. The GC safe point is never above the transaction safe point,
//! which is never above a valid barrier when it advances. Keyspaces without their own GC share the
//! state of the null keyspace. An expired barrier is removed when the safe point advances next.
//!
//! Old TiDB nodes write their oldest running transaction to PD's etcd, which also holds the safe
//! points back; see [`etcd_keys`](self::etcd_keys).
//!
//! A release has the same data, but enforces fewer of these rules; see
//! [`service_safe_points`](self::service_safe_points).

pub(super) mod etcd_keys;
mod legacy_requests;
mod requests;
mod service_safe_points;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use tikv_proto::keyspacepb::KeyspaceMeta;
use tikv_proto::pdpb::{KeyspaceScope, keyspace_scope};

use self::etcd_keys::SafePointCopies;
use super::Pd;
use super::keyspaces::ID_MAX;
use crate::cluster::version::Feature;

/// The id of the null keyspace.
pub(super) const NULL_KEYSPACE: u32 = u32::MAX;
/// The service id that advances the safe point itself.
pub(super) const GC_WORKER: &str = "gc_worker";

/// The GC state of one keyspace, or the shared state of all keyspaces without their own GC.
#[derive(Clone, Debug, Default)]
pub struct GcState {
    /// The transaction safe point: older transactions are not valid any more.
    pub txn_safe_point: u64,
    /// The GC safe point: GC may delete older versions.
    pub gc_safe_point: u64,
    pub(super) barriers: Barriers,
    /// The oldest running transaction of each old TiDB node.
    pub(super) min_start_ts: BTreeMap<String, u64>,
    /// The service safe point of the GC worker, once a release has stored it.
    gc_worker: Option<u64>,
    /// A release has stored a service safe point under the key of the GC safe point.
    gc_safe_point_overwritten: bool,
}

impl GcState {
    /// The service safe point `gc_worker`. Only a release creates it; `master` then keeps it at the
    /// transaction safe point.
    pub fn gc_worker_safe_point(&self) -> Option<u64> {
        self.gc_worker
    }
}

/// Barriers by id.
pub(super) type Barriers = BTreeMap<String, Barrier>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Barrier {
    pub(super) ts: u64,
    /// `None` means never.
    pub(super) expires_at_ms: Option<u64>,
}

impl Barrier {
    pub(super) fn new(now_ms: u64, ts: u64, ttl_seconds: i64) -> Self {
        // A TTL that overflows a signed number of nanoseconds never expires.
        let fits = ttl_seconds.checked_mul(1_000_000_000).is_some();
        let ttl_ms = u64::try_from(ttl_seconds)
            .ok()
            .filter(|_| fits)
            .map(|ttl| ttl * 1000);
        Barrier {
            ts,
            expires_at_ms: ttl_ms.and_then(|ms| now_ms.checked_add(ms)),
        }
    }

    fn lives(&self, now_ms: u64) -> bool {
        // The barrier is still valid in its last millisecond.
        self.expires_at_ms.is_none_or(|at| at >= now_ms)
    }

    pub(super) fn ttl_seconds(&self, now_ms: u64) -> i64 {
        match self.expires_at_ms {
            None => i64::MAX,
            Some(at) => i64::try_from(at.saturating_sub(now_ms).div_ceil(1000)).unwrap_or(i64::MAX),
        }
    }
}

/// The GC states of all keyspaces, and the global barriers.
#[derive(Clone, Debug, Default)]
pub(super) struct GcStates {
    pub(super) shared: GcState,
    pub(super) own: BTreeMap<u32, GcState>,
    pub(super) global: Barriers,
    pub(super) copies: SafePointCopies,
}

/// The result of advancing the transaction safe point.
pub(super) struct Advance {
    pub(super) old: u64,
    pub(super) new: u64,
    /// The barrier that limited it, in PD's words.
    pub(super) blocker: Option<(String, String)>,
}

/// A barrier, or an old TiDB node, that limits the safe point.
struct Blocker {
    /// Its description in a response to an older request.
    service: String,
    ts: u64,
    /// Its description in a response to a new request.
    text: String,
}

impl Blocker {
    fn new(kind: &str, id: &str, ts: u64) -> Self {
        Blocker {
            service: id.to_owned(),
            ts,
            text: format!("{kind} {{ BarrierID: {id:?}, BarrierTS: {ts} }}"),
        }
    }

    fn min_start_ts(node: &str, ts: u64) -> Self {
        Blocker {
            service: format!("tidb_min_start_ts_{node}"),
            ts,
            text: format!("TiDBMinStartTS {{ Key: {node:?}, MinStartTS: {ts} }}"),
        }
    }
}

impl GcStates {
    pub(super) fn of(&self, keyspace: u32) -> Option<&GcState> {
        match keyspace {
            NULL_KEYSPACE => Some(&self.shared),
            own => self.own.get(&own),
        }
    }

    pub(super) fn of_mut(&mut self, keyspace: u32) -> &mut GcState {
        match keyspace {
            NULL_KEYSPACE => &mut self.shared,
            own => self.own.entry(own).or_default(),
        }
    }

    /// The highest transaction safe point of all keyspaces.
    pub(super) fn txn_safe_point_max(&self) -> u64 {
        let own = self.own.values().map(|state| state.txn_safe_point);
        own.max().unwrap_or(0).max(self.shared.txn_safe_point)
    }

    /// Advances the transaction safe point as far as barriers allow. Returns an error text if it
    /// would fall.
    pub(super) fn advance_txn(
        &mut self,
        now_ms: u64,
        keyspace: u32,
        target: u64,
    ) -> Result<Advance, String> {
        self.copies.reload(keyspace);
        let old = self.of(keyspace).map_or(0, |state| state.txn_safe_point);
        if target < old {
            return Err(format!(
                "[PD:gc:ErrDecreasingTxnSafePoint]trying to update txn safe point to a smaller value, \
                 current value: {old}, given: {target}"
            ));
        }
        self.global.retain(|_, barrier| barrier.lives(now_ms));
        let state = self.of_mut(keyspace);
        state.barriers.retain(|_, barrier| barrier.lives(now_ms));
        let least = |barriers: &Barriers| {
            let least = barriers.iter().min_by_key(|(_, barrier)| barrier.ts);
            least.map(|(id, barrier)| Blocker::new("GCBarrier", id, barrier.ts))
        };
        let own = least(&state.barriers);
        let oldest = state.min_start_ts.iter().min_by_key(|(_, ts)| **ts);
        let oldest = oldest.map(|(node, ts)| Blocker::min_start_ts(node, *ts));
        let global = least(&self.global).map(|found| Blocker {
            text: format!("Global{}", found.text),
            ..found
        });
        // If several barriers are equal, PD reports the first one.
        let blockers = [own, oldest, global].into_iter().flatten();
        let blocker = blockers
            .filter(|blocker| blocker.ts < target)
            .min_by_key(|blocker| blocker.ts);
        let bound = blocker.as_ref().map_or(target, |blocker| blocker.ts);
        let new = bound.max(old);
        let state = self.of_mut(keyspace);
        state.txn_safe_point = new;
        state.gc_worker = state.gc_worker.map(|_| new);
        let blocker = blocker.map(|blocker| (blocker.service, blocker.text));
        Ok(Advance { old, new, blocker })
    }

    /// Advances the GC safe point, or returns an error text.
    pub(super) fn advance_gc(&mut self, keyspace: u32, target: u64) -> Result<(u64, u64), String> {
        self.copies.reload(keyspace);
        let state = self.of_mut(keyspace);
        let old = state.load_gc_safe_point()?;
        if target < old {
            return Err(format!(
                "[PD:gc:ErrDecreasingGCSafePoint]trying to update GC safe point to a smaller value, \
                 current value: {old}, given: {target}"
            ));
        }
        if target > state.txn_safe_point {
            return Err(format!(
                "[PD:gc:ErrGCSafePointExceedsTxnSafePoint]trying to update GC safe point to a too large \
                 value that exceeds the txn safe point, current value: {old}, given: {target}, current \
                 txn safe point: {}",
                state.txn_safe_point
            ));
        }
        state.gc_safe_point = target;
        Ok((old, target))
    }
}

impl Pd {
    /// The shared GC state of all keyspaces without their own GC.
    pub fn gc(&self) -> &GcState {
        &self.gc.shared
    }

    /// The shared GC state, mutable.
    pub fn gc_mut(&mut self) -> &mut GcState {
        &mut self.gc.shared
    }

    /// Advances both shared safe points as far as barriers allow, and returns the new value.
    ///
    /// # Errors
    ///
    /// The safe points are already higher.
    pub fn advance_safe_points(&mut self, now_ms: u64, target: u64) -> Result<u64, String> {
        let reached = self.gc.advance_txn(now_ms, NULL_KEYSPACE, target)?.new;
        self.gc.advance_gc(NULL_KEYSPACE, reached)?;
        // On a release, a GC worker sets its service safe point first.
        if !self.member_has(self.leader.unwrap_or(0), Feature::GcStates) {
            self.gc.shared.gc_worker = Some(reached);
        }
        Ok(reached)
    }

    /// Postpones the expiry of all barriers, for a clock that skips this time.
    #[cfg(feature = "sim")]
    pub(crate) fn extend_barriers(&mut self, by_ms: u64) {
        let states = self.gc.own.values_mut().chain([&mut self.gc.shared]);
        let barriers = states.flat_map(|state| state.barriers.values_mut());
        for barrier in barriers.chain(self.gc.global.values_mut()) {
            barrier.expires_at_ms = barrier.expires_at_ms.map(|at| at.saturating_add(by_ms));
        }
    }

    /// Whether a keyspace has its own GC state. The version of the leader decides, or without one
    /// that of the first member. (PD: `EffectiveGCManagementType`)
    fn is_keyspace_level_gc(&self, meta: &KeyspaceMeta) -> bool {
        if let Some(kind) = meta.config.get("gc_management_type") {
            return kind == "keyspace_level";
        }
        let version = meta.config.get("safe_point_version");
        let member = self.leader().unwrap_or(0);
        version.is_some_and(|it| it == "v2") && self.member_has(member, Feature::SafePointVersionV2)
    }

    /// The GC safe points of all keyspaces with their own GC.
    pub fn keyspace_level_safe_points(&self) -> BTreeMap<u32, u64> {
        let own = self
            .keyspaces()
            .filter(|(_, meta)| self.is_keyspace_level_gc(meta));
        own.map(|(id, _)| (id, self.gc.of(id).map_or(0, |state| state.gc_safe_point)))
            .collect()
    }

    /// The keyspace whose GC state a request uses. A keyspace without its own GC may read the
    /// shared state and set barriers in it, but not advance it.
    pub(super) fn gc_scope(
        &self,
        scope: Option<&KeyspaceScope>,
        to_advance: bool,
    ) -> Result<u32, String> {
        use keyspace_scope::Keyspace::{KeyspaceId, KeyspaceIdentity};
        let id = match scope.and_then(|scope| scope.keyspace.as_ref()) {
            None => NULL_KEYSPACE,
            Some(KeyspaceId(id)) => *id,
            Some(KeyspaceIdentity(identity)) => identity.keyspace_id,
        };
        self.gc_scope_of(id, to_advance)
    }

    pub(super) fn gc_scope_of(&self, id: u32, to_advance: bool) -> Result<u32, String> {
        if id > ID_MAX {
            return Ok(NULL_KEYSPACE);
        }
        let meta = self
            .keyspace(id)
            .ok_or_else(|| "[PD:keyspace:ErrKeyspaceNotFound]keyspace does not exist".to_owned())?;
        match self.is_keyspace_level_gc(meta) {
            true => Ok(id),
            false if to_advance => Err(format!(
                "[PD:gc:ErrGCOnInvalidKeyspace]trying to manage GC in keyspace {id} where keyspace \
                 level GC is not enabled"
            )),
            false => Ok(NULL_KEYSPACE),
        }
    }
}
