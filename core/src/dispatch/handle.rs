//! The context from which the calls of a client start: a driver, a cluster and call options.

use std::sync::Arc;
use std::time::Duration;

use crate::base::{Error, Result, Why};
use crate::call::{Call, CallOptions};
use crate::cluster::Cluster;
use crate::driver::{Driver, Io};

/// The part of a client that is needed to start a call. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClientHandle {
    pub(crate) driver: Arc<dyn Driver>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) call_options: Arc<CallOptions>,
}

/// A started call: owns the [`Io`] that its [`Call`] borrows.
pub(crate) struct CallScope<'h> {
    pub(crate) io: Io<'h>,
    call_options: &'h CallOptions,
}

impl ClientHandle {
    /// Starts a call that is named `label` in logs and metrics. Fails if the client is closed.
    /// Its result must pass through [`CallScope::end`].
    pub(crate) fn begin(&self, label: &'static str) -> Result<CallScope<'_>> {
        let io = Io::new(&self.driver, label).uncounted_if(self.call_options.is_step);
        self.call_options.mark_internal(&io);
        self.check_open().inspect_err(|error| io.fail(error))?;
        Ok(self.scope(io))
    }

    /// Starts a step of a call. It has its own timeout, and is not measured as a call.
    pub(crate) fn begin_step(&self, label: &'static str) -> Result<CallScope<'_>> {
        self.check_open()?;
        Ok(self.scope(Io::unmeasured(&self.driver, label)))
    }

    /// Returns a clone whose calls are steps of another call: they are traced, but not counted.
    pub(crate) fn for_steps(&self) -> Self {
        let mut handle = self.clone();
        handle.options_mut().is_step = true;
        handle
    }

    /// Starts a call on `io`, even if the client is closed.
    pub(crate) fn scope<'h>(&'h self, io: Io<'h>) -> CallScope<'h> {
        let call_options = &self.call_options;
        CallScope { io, call_options }
    }

    pub(crate) fn check_open(&self) -> Result<()> {
        match self.cluster.background.is_closed() {
            true => Err(Error::Closed),
            false => Ok(()),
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

impl CallScope<'_> {
    /// Returns the call, with a backoff budget from `backoff::budget`.
    pub(crate) fn call(&self, budget_ms: u32) -> Call<'_> {
        Call::new(&self.io, self.call_options, budget_ms)
    }

    /// See [`Io::end`].
    pub(crate) fn end<T>(&self, result: Result<T>) -> Result<T> {
        self.io.end(result)
    }
}
