//! Checks that a client refuses a feature only while a store lacks it.
//!
//! The cluster checks the opposite: a request that a store can't execute safely is a protocol
//! violation.

use tikv_core::error::Feature as Refused;
use tikv_core::{Error, Result};

use crate::check::Violation;
use crate::cluster::version::Feature;
use crate::sim::{CoveragePoint, Sim};

/// Awaits a call. If it is refused without cause, the protocol checks fail.
pub(super) async fn checked<T>(sim: &Sim, call: impl Future<Output = Result<T>>) -> Result<T> {
    // This version never falls, so it is the lowest during the whole call.
    let oldest = sim.oldest_store_version();
    let result = call.await;
    if let Err(Error::Unsupported(lack)) = &result {
        let feature = match lack.feature {
            Refused::SharedLocks => Some(Feature::SharedLocks),
            Refused::ReadCommitTimestamps => Some(Feature::CommitTsOfReads),
            Refused::PipelinedTransactions => Some(Feature::SafePipelining),
            Refused::CompareAndDelete => Some(Feature::CompareAndDelete),
            _ => None,
        };
        match feature.is_some_and(|feature| !oldest.has(feature)) {
            true => sim.hit(CoveragePoint::FeatureRefused),
            false => {
                let detail = format!("the oldest store was {oldest} when the call began: {lack}");
                sim.report(Violation::new("supported feature refused", detail));
            }
        }
    }
    result
}
