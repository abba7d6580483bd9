//! Garbage collection's state in PD: its two safe points, and the barriers that hold them back.
//!
//! A keyspace has its own state or shares the cluster's; PD resolves that, so the request is the
//! same. A PD without these methods gets those of `service_safe_points`. Each change tries the
//! newer method first: a PD that has it caches the state, and would miss a write of the older kind.
//! (PD Go client: `gc.GCStatesClient`, `gc.InternalController`)
//!
//! | file | contents |
//! |---|---|
//! | `state` | the safe points, and the results of advancing them |
//! | `barrier_list` | the list of all barriers |
//! | `round` | whether a client may run a round, and the keyspaces that it leaves out |
//! | `service_safe_points` | the protocol for a PD without `GetGCState` |

mod barrier_list;
mod round;
mod service_safe_points;
mod state;

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::keyspacepb::KeyspaceMeta;
use tikv_proto::pdpb;

pub use self::barrier_list::BarrierInfo;
use self::service_safe_points::{GC_WORKER, ServiceSafePoints};
pub(crate) use self::state::{Advanced, GcAdvance, GcState};
use super::gc_settings::{has_own_gc, may_have_own_gc};
use super::{PdClient, keyspace_id};
use crate::backoff::budget;
use crate::base::error::server_text::ServerText;
use crate::base::{Error, Feature, Result, Timestamp, Why};
use crate::call::Call;
use crate::task::detached;
use crate::wire::support::unsupported_by_pd;

/// The keyspace of data without one.
pub(super) const NULL_KEYSPACE: u32 = u32::MAX;

impl PdClient {
    /// The safe points. Retries within the budget of the call.
    pub(crate) async fn gc_state(self: &Arc<Self>, call: &mut Call<'_>) -> Result<GcState> {
        retry_on_leader!(self, call, |leader| self.gc_state_at(call, &leader))
    }

    /// As [`gc_state`](Self::gc_state), with one attempt.
    pub(crate) async fn gc_state_once(self: &Arc<Self>, call: &mut Call<'_>) -> Result<GcState> {
        let leader = self.leader(call).await?;
        self.gc_state_at(call, &leader).await
    }

    /// Whether PD is known to have no `GetGCState`.
    pub(crate) fn lacks_gc_state(&self) -> bool {
        self.support.lacks_gc_state()
    }

    /// Whether the client is in a keyspace to which the safe point of the cluster applies.
    pub(crate) fn is_in_shared_keyspace(&self) -> bool {
        let is_exempt = self.gc_settings.has_own_gc() && self.call_options.config.next_gen;
        self.keyspace.get().is_some() && !is_exempt
    }

    async fn gc_state_at(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        leader: &Arc<str>,
    ) -> Result<GcState> {
        if !self.support.lacks_gc_state()
            && let Some(state) = self.gc_state_if_supported(call, leader).await?
        {
            return Ok(state);
        }
        self.service_safe_points(leader).state(call).await
    }

    /// The safe points; `None` if the member has no `GetGCState`.
    pub(super) async fn gc_state_if_supported(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        leader: &Arc<str>,
    ) -> Result<Option<GcState>> {
        let mut state = GcState::default();
        for keyspace_scope in self.scopes() {
            let request = pdpb::GetGcStateRequest {
                keyspace_scope,
                exclude_gc_barriers: true,
                ..Default::default()
            };
            match self.call_member(call, leader, request).await {
                Err(Error::Unsupported(_)) => return Ok(None),
                response => state = state.max(response?.into()),
            }
        }
        Ok(Some(state))
    }

    /// Checks that this client may run a round. Returns the ids of the keyspaces that the round
    /// leaves out, in order.
    ///
    /// # Errors
    ///
    /// [`Error::Unsupported`] if the round needs stores that collect a keyspace by its own safe
    /// point.
    pub(crate) async fn plan_gc_round(self: &Arc<Self>, call: &mut Call<'_>) -> Result<Vec<u32>> {
        let is_next_gen = call.config().next_gen;
        if let Some(keyspace) = self.keyspace.get() {
            let may_have_own_gc = self.gc_settings.may_have_own_gc();
            let checked = round::check_in_keyspace(&keyspace.name, may_have_own_gc, is_next_gen);
            return checked.map(|()| Vec::new());
        }
        let mut separate = self.keyspaces_with_own_gc(call).await?;
        if !separate.is_empty() {
            let state = retry_on_leader!(self, call, |leader| self
                .gc_state_if_supported(call, &leader));
            if state?.is_none() {
                // This PD ignores the setting.
                separate.clear();
            }
        }
        round::excluded_keyspaces(&separate, is_next_gen)
    }

    /// The keyspaces whose garbage collection is not that of the cluster, in the order of their
    /// ids. On classic stores, a keyspace with only the older setting is not among them: earlier
    /// releases run rounds beside it, and its clients use the cluster's state too.
    async fn keyspaces_with_own_gc(
        self: &Arc<Self>,
        call: &mut Call<'_>,
    ) -> Result<Vec<KeyspaceMeta>> {
        let mut separate = self.keyspaces(call).await?;
        separate.retain(may_have_own_gc);
        // PD's version decides what the older setting means, so one keyspace shows it for all.
        let older_setting_applies = match separate.iter().find(|meta| !has_own_gc(meta)) {
            Some(meta) if call.config().next_gen => self.has_own_state(call, meta).await?,
            _ => false,
        };
        if !older_setting_applies {
            separate.retain(has_own_gc);
        }
        Ok(separate)
    }

    /// Whether this version of PD gives the keyspace its own state.
    async fn has_own_state(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        meta: &KeyspaceMeta,
    ) -> Result<bool> {
        let request = pdpb::GetGcStateRequest {
            keyspace_scope: keyspace_id(meta).and_then(scope),
            exclude_gc_barriers: true,
            ..Default::default()
        };
        match self.request(call, request).await {
            Err(Error::Unsupported(_)) => Ok(false),
            response => Ok(response?.gc_state.is_some_and(|it| it.is_keyspace_level_gc)),
        }
    }

    /// Makes snapshots below `target` invalid, or below the lowest barrier if that is lower.
    /// `guard` is kept until no request is in flight, which can be after the future is dropped.
    pub(crate) async fn advance_txn_safe_point(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        target: Timestamp,
        guard: Arc<dyn Send + Sync>,
    ) -> Result<Advanced> {
        retry_on_leader!(self, call, |leader| self.advance_at(
            call,
            &leader,
            target,
            guard.clone()
        ))
    }

    async fn advance_at(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        leader: &Arc<str>,
        target: Timestamp,
        guard: Arc<dyn Send + Sync>,
    ) -> Result<Advanced> {
        let request = pdpb::AdvanceTxnSafePointRequest {
            keyspace_scope: self.own_scope(),
            target: target.as_u64(),
            ..Default::default()
        };
        match self.call_member(call, leader, request.clone()).await {
            Err(Error::Unsupported(_)) => {}
            // PD's own text suggests a setting with which classic TiKV can lose writes.
            Err(Error::Pd {
                call: method,
                message,
            }) if ServerText::GcInSharedKeyspace.is_in(&message) => {
                let message = "ErrGCOnInvalidKeyspace: this keyspace shares the safe point of the \
                               cluster; run GC from a client without a keyspace";
                return Err(Error::pd(method, message));
            }
            response => return Ok(response?.into()),
        }
        if self.keyspace.get().is_some() {
            return Err(unsupported_by_pd(Feature::KeyspaceGc, leader));
        }

        // The older protocol runs in a task: stopping between its requests could leave a wrong
        // value in PD.
        let pd = self.clone();
        let member = leader.clone();
        let advancing = detached(call.io(), "advance_txn_safe_point", async move |io| {
            // The task owns the guard, because the task continues if the caller is dropped.
            let _guard = guard;
            let mut call = Call::new(&io, &pd.call_options, budget::UNLIMITED).with_deadline(None);
            pd.service_safe_points(&member)
                .advance(&mut call, target)
                .await
        });
        let advancing = async { advancing.result(call.io()).await? };
        let waited = call.wait(Why::Response, advancing).await;
        let task_result = waited.map_err(|error| error.or_last(|| self.outage_cause()))?;
        let advanced = task_result?;

        // The member may have been upgraded meanwhile. Its cache of the state has then missed the
        // write of the older protocol, so the newer method is tried once more.
        match self.call_member(call, leader, request).await {
            Err(Error::Unsupported(_)) => Ok(advanced),
            response => Ok(Advanced {
                old: advanced.old,
                ..response?.into()
            }),
        }
    }

    /// Lets TiKV remove the versions that are not visible at `target` or later. PD may refuse a
    /// target above the transactions' safe point, or below the current GC safe point.
    pub(crate) async fn advance_gc_safe_point(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        target: Timestamp,
    ) -> Result<GcAdvance> {
        retry_on_leader!(self, call, |leader| self
            .advance_gc_at(call, &leader, target))
    }

    async fn advance_gc_at(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        leader: &Arc<str>,
        target: Timestamp,
    ) -> Result<GcAdvance> {
        let request = pdpb::AdvanceGcSafePointRequest {
            keyspace_scope: self.own_scope(),
            target: target.as_u64(),
            ..Default::default()
        };
        match self.call_member(call, leader, request).await {
            // The older method would advance the safe point of all keyspaces.
            Err(Error::Unsupported(_)) if self.keyspace.get().is_some() => {
                Err(unsupported_by_pd(Feature::KeyspaceGc, leader))
            }
            Err(Error::Unsupported(_)) => {
                self.service_safe_points(leader)
                    .advance_gc_safe_point(call, target)
                    .await
            }
            response => response.map(|_| GcAdvance::Done),
        }
    }

    /// Creates a barrier, or changes the one with this name. Until the barrier expires, the safe
    /// point stays below `at`, as the commit of a transaction that began at `at` requires. If the
    /// safe point is at `at` already, it stays there.
    pub(crate) async fn set_gc_barrier(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        name: &str,
        at: Timestamp,
        ttl: Duration,
    ) -> Result<()> {
        let id = self.barrier_id(name);
        let ttl = whole_seconds(ttl);
        retry_on_leader!(self, call, |leader| self
            .set_barrier_at(call, &leader, &id, at, ttl))
    }

    /// As [`set_gc_barrier`](Self::set_gc_barrier) for a barrier that exists, normally with one
    /// request. It does not notice a collector that ignores service safe points.
    pub(crate) async fn update_gc_barrier(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        name: &str,
        at: Timestamp,
        ttl: Duration,
    ) -> Result<()> {
        // PD may have been upgraded meanwhile, and then treats the service safe point as a barrier
        // of the cluster. A keyspace with its own state also needs a barrier in that state, so such
        // a keyspace always uses `set_gc_barrier`.
        if self.lacks_gc_state() && !self.gc_settings.may_have_own_gc() {
            let id = &self.barrier_id(name);
            let ttl = whole_seconds(ttl);
            let lowest = retry_on_leader!(self, call, |leader| self
                .service_safe_points(&leader)
                .update(call, id, at.previous(), ttl));
            // PD stores no service safe point below the lowest one, so a minimum below `at` shows
            // that it has stored this one.
            if lowest?.min_safe_point < at.as_u64() {
                return Ok(());
            }
        }
        self.set_gc_barrier(call, name, at, ttl).await
    }

    async fn set_barrier_at(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        leader: &Arc<str>,
        id: &str,
        at: Timestamp,
        ttl_seconds: i64,
    ) -> Result<()> {
        for keyspace_scope in self.scopes() {
            let request = |at: Timestamp| pdpb::SetGcBarrierRequest {
                keyspace_scope,
                barrier_id: id.to_owned(),
                barrier_ts: at.as_u64(),
                ttl_seconds,
                ..Default::default()
            };
            match self.call_member(call, leader, request(at.previous())).await {
                Err(Error::Unsupported(_)) => {
                    let older = self.service_safe_points(leader);
                    return older.set_barrier(call, id, at, ttl_seconds).await;
                }
                // The safe point has passed `at.previous()`, but a barrier at `at` may still hold.
                Err(error) if ServerText::BarrierBehindSafePoint.is_in_error(&error) => {
                    self.call_member(call, leader, request(at)).await?
                }
                response => response?,
            };
        }
        Ok(())
    }

    /// Removes a barrier, if there is one with this name.
    pub(crate) async fn delete_gc_barrier(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        name: &str,
    ) -> Result<()> {
        let id = self.barrier_id(name);
        retry_on_leader!(self, call, |leader| self
            .delete_barrier_at(call, &leader, &id))
    }

    async fn delete_barrier_at(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        leader: &Arc<str>,
        id: &str,
    ) -> Result<()> {
        for keyspace_scope in self.scopes() {
            let request = pdpb::DeleteGcBarrierRequest {
                keyspace_scope,
                barrier_id: id.to_owned(),
                ..Default::default()
            };
            match self.call_member(call, leader, request).await {
                Err(Error::Unsupported(_)) => {
                    return self
                        .service_safe_points(leader)
                        .delete_barrier(call, id)
                        .await;
                }
                response => response?,
            };
        }
        Ok(())
    }

    fn service_safe_points<'a>(self: &'a Arc<Self>, member: &'a Arc<str>) -> ServiceSafePoints<'a> {
        ServiceSafePoints { pd: self, member }
    }

    /// PD keeps the barriers of all keyspaces that share the cluster's state in one namespace.
    fn barrier_id(&self, name: &str) -> String {
        match self.codec().keyspace() {
            // PD refuses these two names, also in a keyspace.
            Some(id) if !["", GC_WORKER].contains(&name) => format!("{name}@{id}"),
            _ => name.to_owned(),
        }
    }

    fn own_scope(&self) -> Option<pdpb::KeyspaceScope> {
        scope(self.codec().keyspace().unwrap_or(NULL_KEYSPACE))
    }

    /// The states that apply to the client's keys. Only next-generation stores exempt a keyspace
    /// with its own state from the cluster's. If PD gives the keyspace no state, both scopes name the
    /// cluster's.
    fn scopes(&self) -> impl Iterator<Item = Option<pdpb::KeyspaceScope>> + use<> {
        let has_both = self.gc_settings.may_have_own_gc() && !self.call_options.config.next_gen;
        let cluster = has_both.then(|| scope(NULL_KEYSPACE));
        cluster.into_iter().chain([self.own_scope()])
    }
}

fn scope(id: u32) -> Option<pdpb::KeyspaceScope> {
    Some(pdpb::KeyspaceScope {
        keyspace: Some(pdpb::keyspace_scope::Keyspace::KeyspaceId(id)),
    })
}

/// Rounds up to seconds. PD takes the largest number as "for ever".
fn whole_seconds(time: Duration) -> i64 {
    let seconds = time
        .as_secs()
        .saturating_add(u64::from(time.subsec_nanos() > 0));
    i64::try_from(seconds).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_to_live_are_rounded_up_to_seconds() {
        for (time, expected) in [
            (Duration::from_secs(1), 1),
            (Duration::from_millis(1001), 2),
            (Duration::from_nanos(1), 1),
            (Duration::MAX, i64::MAX),
        ] {
            assert_eq!(whole_seconds(time), expected, "{time:?}");
        }
    }
}
