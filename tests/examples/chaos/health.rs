//! Waits until the cluster is healthy.

use std::time::Duration;

use tikv::TransactionClient;

use super::Result;
use super::servers::{NODES, Servers, until_ok};

/// The timeout of a call that causes a fault, or looks at the cluster's health.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Repeats a call until it succeeds while all servers listen.
pub(crate) async fn once_healthy<T>(
    servers: &mut Servers,
    call: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    let attempt = async || match servers.are_listening()? {
        true => Ok(call().await),
        false => Ok(Err("a server does not listen".into())),
    };
    until_ok(attempt).await
}

/// Succeeds if PD and all stores respond, and each region has all its replicas.
pub(crate) async fn check_health(admin: &TransactionClient) -> Result {
    admin.ready(ADMIN_TIMEOUT).await?;
    let regions = admin.with_timeout(ADMIN_TIMEOUT).regions();
    regions.reload(..).await?;
    for region in regions.locate_range(..).await? {
        let voters = region.peers.iter().filter(|peer| !peer.is_learner);
        if voters.count() < NODES || region.leader.is_none() {
            return Err(format!("a region is not complete: {region:?}").into());
        }
    }
    Ok(())
}
