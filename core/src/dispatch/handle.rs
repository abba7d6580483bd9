//! The context from which the calls of a client start: a driver, a cluster and call options.

use std::sync::Arc;
use std::time::Duration;

use crate::base::{Error, Result, Why};
use crate::call::CallOptions;
use crate::cluster::Cluster;
use crate::driver::{Driver, Io};

/// The part of a client that is needed to start a call. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClientHandle {
    pub(crate) driver: Arc<dyn Driver>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) call_options: Arc<CallOptions>,
}

impl ClientHandle {
    /// Starts a step of a call. It has its own timeout, and is not measured as a call.
    pub(crate) fn begin_step(&self, label: &'static str) -> Result<Io<'_>> {
        self.check_open()?;
        Ok(Io::unmeasured(&self.driver, label))
    }

    /// Returns a clone whose calls are steps of another call: they are traced, but not counted.
    pub(crate) fn for_steps(&self) -> Self {
        let mut handle = self.clone();
        handle.options_mut().is_step = true;
        handle
    }

    pub(crate) fn check_open(&self) -> Result<()> {
        if self.cluster.background.is_closed() {
            Err(Error::Closed)
        } else {
            Ok(())
        }
    }

    /// Returns the options of this handle for a change. Its clones keep theirs.
    pub(crate) fn options_mut(&mut self) -> &mut CallOptions {
        Arc::make_mut(&mut self.call_options)
    }

    pub(crate) async fn sleep(&self, time: Duration) {
        let io = Io::unmeasured(&self.driver, "sleep");
        io.sleep_until(io.now() + time, Why::Application).await;
    }
}
