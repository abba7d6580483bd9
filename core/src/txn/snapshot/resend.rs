//! Checks the GC safe point before resending a prewrite that may have committed its transaction.
//!
//! TiKV recognizes a repeated prewrite by the commit record of its key. If the key was deleted and GC has removed its
//! records, the prewrite locks it again, and the committed primary restores the deleted value.

use std::time::Duration;

use futures_util::future::BoxFuture;

use super::SnapshotReader;
use crate::boxed::boxed;
use crate::call::Call;
use crate::error::{Error, Result};
use crate::request::ResendCheck;

/// A younger transaction may resend even if PD does not respond. GC waits 100 s after advancing the safe point, which
/// leaves 40 s for the prewrite to reach TiKV.
const AGE_WITHOUT_PD_MAX: Duration = Duration::from_secs(60);
/// How long such a transaction waits for PD.
const PD_TIMEOUT: Duration = Duration::from_millis(250);

impl ResendCheck for SnapshotReader {
    fn check<'a>(&'a self, call: &'a Call<'_>) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let now = call.now();
            if self.shared.cluster.oracle.age_of(self.version, now) > AGE_WITHOUT_PD_MAX {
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
