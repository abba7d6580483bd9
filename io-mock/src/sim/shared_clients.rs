//! The clients that two tasks of a workload share on a real cluster, so that calls of one client
//! run on several threads at once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tikv_core::TransactionClient;

use crate::sim::runtime::driver::SimDriver;

type DrivenClient = (SimDriver, TransactionClient);

/// The latest client of each pair of tasks.
#[derive(Clone, Default)]
pub(crate) struct SharedClients(Arc<Mutex<BTreeMap<u32, DrivenClient>>>);

impl SharedClients {
    /// Returns the open client of a pair. If there is none, `new` becomes it.
    pub(crate) fn open_or(&self, pair: u32, new: DrivenClient) -> DrivenClient {
        let mut clients = self.lock();
        clients.retain(|_, (driver, _)| driver.is_open());
        clients.entry(pair).or_insert(new).clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u32, DrivenClient>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
