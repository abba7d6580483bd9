//! Checks the GC safe point before a prewrite is repeated that may have committed its transaction.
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

/// Up to this age, a transaction goes on without PD's answer: GC waits 100 s after it advances the safe point. The other
/// 40 s are for the request to arrive.
const SAFE_AGE: Duration = Duration::from_secs(60);
/// How long such a transaction waits for PD.
const PD_WAIT: Duration = Duration::from_millis(250);

impl ResendCheck for SnapshotReader {
    fn check<'a>(&'a self, call: &'a Call<'_>) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let now = call.now();
            if self.shared.cluster.oracle.age_of(self.version, now) > SAFE_AGE {
                return self.check_safe_point_for_commit(call).await;
            }
            let deadline = call.deadline().into_iter().chain([now + PD_WAIT]).min();
            let call = call.step(0).with_deadline(deadline);
            match self.check_safe_point_for_commit(&call).await {
                Err(error @ Error::SnapshotTooOld { .. }) => Err(error),
                _ => Ok(()),
            }
        })
    }
}
