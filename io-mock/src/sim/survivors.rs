//! The clients of a workload that have lived through faults, kept for the check that they heal.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tikv_core::{ProtocolConfig, RawClient, TransactionClient};

use super::runtime::driver::SimDriver;

/// A client of either kind.
#[derive(Clone)]
pub(crate) enum AnyClient {
    Transactional(TransactionClient),
    Raw(RawClient),
}

/// A client with its driver and its options.
#[derive(Clone)]
pub(crate) struct Connected {
    pub(crate) client: AnyClient,
    pub(crate) driver: SimDriver,
    pub(crate) config: ProtocolConfig,
}

impl Connected {
    fn is_alive(&self) -> bool {
        self.driver.is_open()
            && match &self.client {
                AnyClient::Transactional(client) => !client.is_closed(),
                AnyClient::Raw(client) => !client.is_closed(),
            }
    }
}

/// The kept clients, the oldest first; `None` in a run that keeps none. They are not in the state
/// of the run, because dropping a client locks that.
#[derive(Clone, Default)]
pub(crate) struct Survivors(Arc<Mutex<Option<Vec<Connected>>>>);

impl Survivors {
    /// Keeps the clients that are offered from now on.
    pub(crate) fn start(&self) {
        *self.lock() = Some(Vec::new());
    }

    pub(crate) fn offer(&self, client: impl FnOnce() -> Connected) {
        if let Some(kept) = &mut *self.lock() {
            kept.retain(Connected::is_alive);
            kept.push(client());
        }
    }

    /// Takes the clients that have neither crashed nor been closed, and keeps no more.
    pub(crate) fn take(&self) -> Vec<Connected> {
        let mut kept = self.lock().take().unwrap_or_default();
        kept.retain(Connected::is_alive);
        kept
    }

    fn lock(&self) -> MutexGuard<'_, Option<Vec<Connected>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
