//! The safe points of garbage collection.

use tikv_proto::pdpb;

use crate::base::Timestamp;

/// The two safe points.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GcState {
    /// Snapshots below this timestamp are no longer valid. Never below `gc_safe_point`.
    pub(crate) txn_safe_point: Timestamp,
    /// TiKV may remove the versions that are not visible at this timestamp.
    pub(crate) gc_safe_point: Timestamp,
}

impl GcState {
    /// On a PD without `GetGCState`, a collector can advance the GC safe point alone. That state
    /// survives an upgrade.
    pub(super) fn new(txn_safe_point: Timestamp, gc_safe_point: Timestamp) -> Self {
        GcState {
            txn_safe_point: txn_safe_point.max(gc_safe_point),
            gc_safe_point,
        }
    }

    /// The state of data to which both states apply.
    pub(super) fn max(self, other: Self) -> Self {
        GcState {
            txn_safe_point: self.txn_safe_point.max(other.txn_safe_point),
            gc_safe_point: self.gc_safe_point.max(other.gc_safe_point),
        }
    }
}

impl From<pdpb::GetGcStateResponse> for GcState {
    fn from(reply: pdpb::GetGcStateResponse) -> Self {
        let state = reply.gc_state.unwrap_or_default();
        GcState::new(state.txn_safe_point.into(), state.gc_safe_point.into())
    }
}

/// The transactions' safe point, before and after a request to advance it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Advanced {
    pub(crate) old: Timestamp,
    pub(crate) new: Timestamp,
    /// PD's description of what keeps the safe point below the target; empty if nothing does.
    pub(crate) blocker: String,
}

impl From<pdpb::AdvanceTxnSafePointResponse> for Advanced {
    fn from(response: pdpb::AdvanceTxnSafePointResponse) -> Self {
        Advanced {
            old: response.old_txn_safe_point.into(),
            new: response.new_txn_safe_point.into(),
            blocker: response.blocker_description,
        }
    }
}

/// The result of a request to advance the GC safe point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GcAdvance {
    /// TiKV may collect.
    Done,
    /// Another collector has lowered the transactions' safe point, so clients may have missed it.
    TxnSafePointLowered,
}
