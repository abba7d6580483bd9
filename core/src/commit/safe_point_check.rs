//! Checks the GC safe point for a commit.
//!
//! If a key was deleted and GC has removed its records, a prewrite finds no conflict, and TiKV does
//! not recognize a repeated one. Either would restore the deleted value. The check at the start of
//! the commit does not rule that out, since the waits for PD, locks and busy stores come after it.
//! So a prewrite that may commit is checked again if it is a resend or its transaction is old.
//!
//! The client cannot stop a request that the network delays until GC has passed it.

use std::sync::Arc;

use futures_util::future::{BoxFuture, try_join};

use crate::backoff::budget;
use crate::base::{Error, Instant, Result, Timestamp, boxed, earliest};
use crate::call::Call;
use crate::cluster::Cluster;
use crate::pd::BRIEF_PD_TIMEOUT;
use crate::txn::safe_point::{AGE_WITHOUT_PD_MAX, CheckFor, SafePoint};

/// The safe point check of one transaction.
pub(super) struct SafePointCheck {
    pub(super) cluster: Arc<Cluster>,
    pub(super) safe_point: Arc<SafePoint>,
    pub(super) start_ts: Timestamp,
}

impl SafePointCheck {
    /// Whether [`verify`](Self::verify) may have to wait for PD.
    pub(super) fn may_wait(&self, now: Instant) -> bool {
        SafePoint::applies_at(self.cluster.oracle.age_of(self.start_ts, now))
    }

    /// As [`verify`](Self::verify), and gets a new timestamp in the same round trip to PD.
    pub(super) fn verify_beside_timestamp<'a>(
        &'a self,
        call: &'a mut Call<'_>,
    ) -> BoxFuture<'a, Result<Timestamp>> {
        boxed(async move {
            let beside = call.split();
            let both = try_join(self.verify(&beside), self.cluster.oracle.timestamp(call));
            let ((), timestamp) = both.await?;
            Ok(timestamp)
        })
    }

    /// Checks that the transaction may commit. The safe point must be below its start, not at it:
    /// rollback records have the start timestamp, and once the primary's is collected, a late
    /// prewrite succeeds although other keys are rolled back.
    pub(super) async fn verify(&self, call: &Call<'_>) -> Result<()> {
        if self.may_wait(call.ended_at()) {
            self.safe_point.refresh_if_due(call.io(), &self.cluster);
        }
        let start_ts = self.start_ts;
        let below_start = self.start_ts.previous();
        let check = self
            .safe_point
            .check(call, &self.cluster, below_start, CheckFor::Commit);
        match check.await {
            Err(Error::SnapshotTooOld { safe_point, .. }) => Err(Error::SnapshotTooOld {
                start_ts,
                safe_point,
            }),
            result => result.map(drop),
        }
    }

    /// Whether the transaction is old enough for GC to have removed its records. An old transaction
    /// passes only on a recent safe point, either cached or from PD.
    pub(super) fn is_old(&self, now: Instant) -> bool {
        self.cluster.oracle.age_of(self.start_ts, now) > AGE_WITHOUT_PD_MAX
    }

    /// As [`verify`](Self::verify), but a young transaction passes if PD does not respond in time.
    pub(super) fn before_prewrite<'a>(&'a self, call: &'a Call<'_>) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let now = call.now();
            if self.is_old(now) {
                return self.verify(call).await;
            }
            let deadline = earliest(call.deadline(), Some(now + BRIEF_PD_TIMEOUT));
            let call = call.step(budget::UNLIMITED).with_deadline(deadline);
            match self.verify(&call).await {
                Err(error @ Error::SnapshotTooOld { .. }) => Err(error),
                _ => Ok(()),
            }
        })
    }
}
