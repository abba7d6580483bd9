//! Checks the GC safe point right before each prewrite that may commit its transaction.
//!
//! If a key was deleted and GC has removed its records, a prewrite finds no conflict, and TiKV does not recognize a
//! repeated one. Either would restore the deleted value. The check at the start of the commit does not rule that out:
//! the waits for PD, for locks and for busy stores come after it.

use std::time::Duration;

use futures_util::future::BoxFuture;

use super::point::PrewriteCheck;
use crate::base::boxed::boxed;
use crate::base::error::{Error, Result};
use crate::base::time::Instant;
use crate::call::Call;
use crate::txn::snapshot::SnapshotReader;

/// A younger transaction may send a prewrite even if PD does not respond. GC waits 100 s after advancing the safe point, which
/// leaves 40 s for the prewrite to reach TiKV.
const AGE_WITHOUT_PD_MAX: Duration = Duration::from_secs(60);
/// How long such a transaction waits for PD.
const PD_TIMEOUT: Duration = Duration::from_millis(250);

impl SnapshotReader {
    fn is_old(&self, now: Instant) -> bool {
        self.shared.cluster.oracle.age_of(self.version, now) > AGE_WITHOUT_PD_MAX
    }
}

impl PrewriteCheck for SnapshotReader {
    fn is_due(&self, now: Instant, is_resend: bool) -> bool {
        is_resend || self.is_old(now)
    }

    fn check<'a>(&'a self, call: &'a Call<'_>) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let now = call.now();
            if self.is_old(now) {
                return self.check_safe_point_for_commit(call).await;
            }
            let deadline = call.deadline().into_iter().chain([now + PD_TIMEOUT]).min();
            let call = call.step(0).with_deadline(deadline);
            match self.check_safe_point_for_commit(&call).await {
                Err(error @ Error::SnapshotTooOld { .. }) => Err(error),
                _ => Ok(()),
            }
        })
    }
}
