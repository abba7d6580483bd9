//! The wait of `Sim::stop_faults` in `simulate`, after which calls are as fast as on a healthy
//! cluster.

use std::time::Duration;

use tikv_core::{Result, TransactionClient};

use super::context::Sim;
use super::state::faults::keyspace::ENABLING_NOTICED;
use crate::handle::Cluster;

/// The interval of checks whether locks have expired.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Longer than the TTL of an abandoned lock. Locks that last longer are kept alive on purpose.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(30);

/// Limits the resolution of locks in a cluster that the test itself has broken.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);

/// A late lock request that waits in TiKV gets its lock once the previous one is resolved. So each
/// such request needs a further round.
const RESOLVE_ROUNDS_MAX: u32 = 64;

impl Sim {
    /// Waits until no lost or late message and no abandoned lock delays a new call.
    pub(super) async fn wait_for_recovery(&self, keyspaces: &[String]) {
        // Before the reset, which would discard writes that arrive after their timeout.
        let arrived = self.shared.lock().in_flight_until();
        self.sleep(arrived.since(self.now())).await;
        self.shared.lock().reset_stalled_links();
        let enabled = self.shared.lock().faults.keyspace_changed;
        if let Some(enabled) = enabled {
            let noticed = enabled + ENABLING_NOTICED;
            self.sleep(noticed.since(self.now())).await;
        }

        let before_ms = self.shared.lock().now_ms();
        let limit = self.now() + LOCK_WAIT_MAX;
        for _ in 0..RESOLVE_ROUNDS_MAX {
            while self.now() < limit && self.shared.lock().has_live_lock(before_ms) {
                self.sleep(CHECK_INTERVAL).await;
            }
            // TiKV makes a lock request wait a second for each lock, also for one that has expired.
            // The final checks report a lock that can't be resolved.
            let has_expired_lock = self.shared.lock().has_expired_lock();
            if !has_expired_lock || self.resolve_locks(keyspaces).await.is_err() {
                return;
            }
        }
    }

    async fn resolve_locks(&self, keyspaces: &[String]) -> Result<()> {
        for client in self.clients_of(keyspaces).await? {
            client
                .with_timeout(RESOLVE_TIMEOUT)
                .locks()
                .resolve(..)
                .await?;
        }
        Ok(())
    }

    /// Connects one client for each keyspace of the run, or one for a run without keyspaces.
    pub(crate) async fn clients_of(&self, keyspaces: &[String]) -> Result<Vec<TransactionClient>> {
        // The cluster of this handle may have the application's configuration.
        let cluster = Cluster::on(self.shared.clone());
        let config_of = |name: &String| cluster.in_keyspace(name).client_config();
        let mut configs = Vec::from_iter(keyspaces.iter().map(config_of));
        if configs.is_empty() {
            configs.push(cluster.client_config());
        }
        let mut clients = Vec::new();
        for config in configs {
            let driver = self.driver();
            self.shared.lock().mark_internal(driver.client_id());
            let driver = self.share(&driver);
            clients.push(TransactionClient::connect_on(driver, self.pd_endpoints(), config).await?);
        }
        Ok(clients)
    }
}
