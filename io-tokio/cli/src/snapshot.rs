//! The snapshots that commands read, and the limits of `--at`.

use std::time::Duration;

use humantime::format_rfc3339_seconds;
use tikv::gc::GcStatus;
use tikv::{Snapshot, Timestamp, TransactionClient};

use crate::failure::Failure;
use crate::start::{PLAUSIBLE_FROM_MS, Start};

/// A snapshot of the time that `--at` names, or else of now. It does not hold back GC.
pub(crate) async fn snapshot(
    client: &TransactionClient,
    at: Option<Start>,
) -> Result<Snapshot, Failure> {
    let Some(at) = at else {
        return Ok(client.snapshot().await?);
    };
    let at = at.timestamp(client).await?;
    check_time(at, &client.gc().status().await?)?;
    Ok(client.snapshot_at(at))
}

/// Refuses a time of which the cluster has no state.
pub(crate) fn check_time(at: Timestamp, status: &GcStatus) -> Result<(), Failure> {
    if at > status.now {
        let now = format_rfc3339_seconds(status.now.to_time());
        return Err(format!("`--at` is in the future: the cluster's time is {now}").into());
    } else if at < status.safe_point {
        return Err(too_old(at, status.safe_point));
    } else if at.physical_ms() < PLAUSIBLE_FROM_MS {
        return Err("`--at` is in 1970 or before".into());
    }
    Ok(())
}

/// The error for a time that GC has passed.
pub(crate) fn too_old(at: Timestamp, safe_point: Timestamp) -> Failure {
    // Rounded up, so that `--at` accepts it.
    let oldest = format_rfc3339_seconds(safe_point.to_time() + Duration::from_secs(1));
    let at = format_rfc3339_seconds(at.to_time());
    format!("GC has removed the state of {at}; the oldest time for `--at` is {oldest} (timestamp {safe_point})").into()
}
