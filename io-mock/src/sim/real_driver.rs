//! A driver with connections and timers of its own, to which a [`SimDriver`](super::SimDriver)
//! hands its actions.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tikv_core::driver::Driver;

use crate::sim::client_id::ClientId;

/// The driver under test, for one client.
pub struct RealDriver {
    pub(crate) driver: Arc<dyn Driver>,
    close: Box<dyn Fn() + Send + Sync>,
    is_closed: AtomicBool,
}

/// Creates the driver of a new client.
pub(crate) type NewRealDriver = Arc<dyn Fn(ClientId) -> Arc<RealDriver> + Send + Sync>;

impl RealDriver {
    /// Wraps a driver. `close` must close its connections and fail its pending actions, without
    /// waiting.
    pub fn new(driver: impl Driver, close: impl Fn() + Send + Sync + 'static) -> Self {
        RealDriver {
            driver: Arc::new(driver),
            close: Box::new(close),
            is_closed: AtomicBool::new(false),
        }
    }

    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        (self.close)();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for RealDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RealDriver").finish_non_exhaustive()
    }
}
