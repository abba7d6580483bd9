//! Garbage collection's state in PD: its two safe points, and the barriers that hold them back.
//!
//! A keyspace has a state of its own, or shares that of the cluster: PD knows, and its state is asked for in
//! either case.
//! (PD Go client: `gc.GCStatesClient`, `gc.InternalController`)

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::pdpb;

use super::{Pd, says};
use crate::call::Call;
use crate::error::Result;
use crate::time::Timestamp;

/// The keyspace of data without one.
pub(super) const NULL_KEYSPACE: u32 = u32::MAX;

/// How far garbage collection has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GcState {
    /// Snapshots below it are no longer valid.
    pub(crate) txn_safe_point: Timestamp,
    /// TiKV may remove the versions that are not visible at it.
    pub(crate) gc_safe_point: Timestamp,
}

impl From<pdpb::GetGcStateResponse> for GcState {
    fn from(reply: pdpb::GetGcStateResponse) -> Self {
        let state = reply.gc_state.unwrap_or_default();
        GcState {
            txn_safe_point: state.txn_safe_point.into(),
            gc_safe_point: state.gc_safe_point.into(),
        }
    }
}

/// The transactions' safe point, before and after a request to advance it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Advanced {
    pub(crate) old: Timestamp,
    pub(crate) new: Timestamp,
    /// What keeps it below the timestamp that was asked for, in PD's words; empty if nothing does.
    pub(crate) blocker: String,
}

impl Pd {
    /// The safe points. Retries within the budget of the call.
    pub(crate) async fn gc_state(self: &Arc<Self>, call: &mut Call<'_>) -> Result<GcState> {
        let request = self.gc_state_request();
        Ok(self.ask_unless_refused(call, request).await?.into())
    }

    /// One request, which is not repeated.
    pub(crate) async fn gc_state_once(self: &Arc<Self>, call: &mut Call<'_>) -> Result<GcState> {
        Ok(self.call_once(call, self.gc_state_request()).await?.into())
    }

    fn gc_state_request(&self) -> pdpb::GetGcStateRequest {
        pdpb::GetGcStateRequest {
            keyspace_scope: self.scope(),
            exclude_gc_barriers: true,
            ..Default::default()
        }
    }

    /// Makes snapshots below `target` invalid, or below the lowest barrier if that is lower.
    pub(crate) async fn advance_txn_safe_point(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        target: Timestamp,
    ) -> Result<Advanced> {
        let request = pdpb::AdvanceTxnSafePointRequest {
            keyspace_scope: self.scope(),
            target: target.as_u64(),
            ..Default::default()
        };
        let reply = self.ask_unless_refused(call, request).await?;
        Ok(Advanced {
            old: reply.old_txn_safe_point.into(),
            new: reply.new_txn_safe_point.into(),
            blocker: reply.blocker_description,
        })
    }

    /// Lets TiKV remove what is not visible at `target` or later. PD refuses one above the transactions' safe
    /// point, and one below the last.
    pub(crate) async fn advance_gc_safe_point(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        target: Timestamp,
    ) -> Result<()> {
        let request = pdpb::AdvanceGcSafePointRequest {
            keyspace_scope: self.scope(),
            target: target.as_u64(),
            ..Default::default()
        };
        self.ask_unless_refused(call, request).await.map(drop)
    }

    /// Creates a barrier, or changes the one with this name. Until it expires, the safe point stays below `at`, as
    /// the commit of a transaction that began there requires; or at `at`, if it is there already.
    pub(crate) async fn set_gc_barrier(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        name: &str,
        at: Timestamp,
        ttl: Duration,
    ) -> Result<()> {
        let request = |at: Timestamp| pdpb::SetGcBarrierRequest {
            keyspace_scope: self.scope(),
            barrier_id: self.barrier_id(name),
            barrier_ts: at.as_u64(),
            ttl_seconds: whole_seconds(ttl),
            ..Default::default()
        };
        match self.ask_unless_refused(call, request(at.previous())).await {
            Err(error) if says(&error, "BehindTxnSafePoint") => {
                self.ask_unless_refused(call, request(at)).await.map(drop)
            }
            set => set.map(drop),
        }
    }

    /// Removes a barrier, if there is one with this name.
    pub(crate) async fn delete_gc_barrier(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        name: &str,
    ) -> Result<()> {
        let request = pdpb::DeleteGcBarrierRequest {
            keyspace_scope: self.scope(),
            barrier_id: self.barrier_id(name),
            ..Default::default()
        };
        self.ask_unless_refused(call, request).await.map(drop)
    }

    /// PD keeps the barriers of all keyspaces that share the cluster's state in one place, by name.
    fn barrier_id(&self, name: &str) -> String {
        match self.codec().keyspace() {
            // PD refuses these two, also in a keyspace.
            Some(id) if !["", "gc_worker"].contains(&name) => format!("{name}@{id}"),
            _ => name.to_owned(),
        }
    }

    fn scope(&self) -> Option<pdpb::KeyspaceScope> {
        let id = self.codec().keyspace().unwrap_or(NULL_KEYSPACE);
        Some(pdpb::KeyspaceScope {
            keyspace: Some(pdpb::keyspace_scope::Keyspace::KeyspaceId(id)),
        })
    }
}

/// Rounded up. PD takes the largest number as "for ever".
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
