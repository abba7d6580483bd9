//! Leader election with compare-and-swap.

use std::time::Duration;

use tikv::{RawClient, Result};

/// Does the work as the leader, which must take less than 29 s. Returns `false` if there is another
/// leader. `me` names this process, which makes one call at a time, each with a new `term`.
pub(crate) async fn lead(
    raw: &RawClient,
    me: &str,
    term: u64,
    work: impl Future<Output = ()>,
) -> Result<bool> {
    // If the leader crashes, its lease expires.
    let (raw, ttl) = (raw.with_atomic(), Duration::from_secs(30));
    // The key is `nobody` after a leader has finished, and absent after a lease has expired.
    // It names this process if an earlier call could not release it.
    let held = raw.get("leader").await?;
    let own = format!("{me}#");
    let is_free = |held: &[u8]| held == b"nobody" || held.starts_with(own.as_bytes());
    if !held.as_deref().is_none_or(is_free) {
        return Ok(false);
    }
    // With the term, a release that arrives late cannot end a newer lease.
    let lease = format!("{own}{term}");
    let swap = raw.compare_and_swap_with_ttl("leader", held.as_deref(), lease.as_bytes(), ttl);
    if !swap.await?.swapped {
        return Ok(false);
    }
    work.await;
    // Changes nothing if somebody else leads by now. If it fails, the lease expires.
    let release = raw.compare_and_swap("leader", Some(&*lease), "nobody");
    let _ = release.await;
    Ok(true)
}
