//! The host of a simulated run's cluster: every change happens at the present virtual time.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::ProtocolConfig;
use tikv_core::config::TxnConfig;
use tikv_core::driver::Driver;

use crate::address_book::Node;
use crate::cluster::ClusterState;
use crate::cluster::types::StoreId;
use crate::handle::Host;
use crate::sim::fault_plan::list::Fault;
use crate::sim::runtime::driver::SimDriver;
use crate::sim::state::Shared;
use crate::sim::state::faults::gc::AGE_MAX;
use crate::sim::state::transport::network::Outage;

impl Host for Shared {
    fn change(&self, act: &mut dyn FnMut(&mut ClusterState, u64)) {
        let mut state = self.lock();
        let now_ms = state.now_ms();
        act(&mut state.cluster, now_ms);
        state.refresh_addresses();
        state.deliver_lock_results();
    }

    /// The client's operations are recorded.
    fn new_driver(self: Arc<Self>) -> Arc<dyn Driver> {
        let driver = SimDriver::new(self.clone());
        self.lock().client_history.add(driver.client_id());
        Arc::new(driver)
    }

    /// Options that the test has changed are kept.
    fn adjust_config(&self, config: &mut ProtocolConfig) {
        let drawn = &self.lock().config;
        let defaults = ProtocolConfig::default();
        macro_rules! vary {
            ($($field:ident).+ = $value:expr) => {
                if config.$($field).+ == defaults.$($field).+ {
                    config.$($field).+ = $value;
                }
            };
        }
        vary!(forwarding = drawn.indirect_routes);
        vary!(pd.follower_reads = drawn.indirect_routes);
        vary!(txn.local_latches = NonZeroUsize::new(16).filter(|_| drawn.latches));
        vary!(txn.commit_batch_bytes = drawn.commit_batch_bytes);
        vary!(requests.page_size = drawn.scan_page_size);
        vary!(txn.lock_ttl = drawn.managed_lock_ttl);
        // These limits depend on each other.
        let flush = |it: &TxnConfig| (it.flush_min_keys, it.flush_min_bytes, it.flush_max_bytes);
        if flush(&config.txn) == flush(&defaults.txn) {
            config.txn.flush_min_keys = drawn.flush_keys;
            config.txn.flush_min_bytes = 0;
            // With long values, writes wait for a flush.
            config.txn.flush_max_bytes = drawn.flush_keys * 500;
        }
        // The simulated GC relies on this limit.
        if drawn.faults.intensity(Fault::Gc).is_some() {
            config.txn.max_age = config.txn.max_age.min(AGE_MAX);
        }
    }

    fn apply_acknowledged_writes(&self) {
        let mut state = self.lock();
        for region in std::mem::take(&mut state.faults.regions_applying_late) {
            state.apply_pending_writes(region);
        }
    }

    fn advance_time(&self, by: Duration) {
        let mut state = self.lock();
        state.epoch_ms += by.as_millis() as u64;
        state.deliver_lock_results();
    }

    fn set_reachable(&self, store: StoreId, reachable: bool) {
        let mut state = self.lock();
        match reachable {
            true => state.bring_up(Node::Store(store)),
            false => state.take_down(Node::Store(store), Outage::ConnectionRefused),
        }
    }
}
