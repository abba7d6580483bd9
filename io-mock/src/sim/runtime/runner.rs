//! Drives the executor of a run: on its own, or on tokio with the feature `tokio`.

use std::pin::pin;
use std::sync::Arc;

use super::executor::{Executor, HaltReason};
#[cfg(feature = "tokio")]
use super::paused_tokio::PausedTokio;
use crate::sim::state::Shared;

/// All tasks of one run.
pub(crate) struct Runner {
    pub(crate) executor: Executor,
    #[cfg(feature = "tokio")]
    tokio: Option<PausedTokio>,
}

impl Runner {
    /// Creates the runner. `allows_tokio` is `false` for applications that are known not to use
    /// it, which run faster without.
    #[cfg_attr(not(feature = "tokio"), allow(unused_variables))]
    pub(crate) fn new(shared: &Arc<Shared>, allows_tokio: bool) -> Self {
        Runner {
            executor: Executor::new(shared.clone()),
            #[cfg(feature = "tokio")]
            tokio: allows_tokio.then(|| PausedTokio::new(shared)).flatten(),
        }
    }

    /// Runs all tasks until `root` ends.
    pub(crate) fn run<T>(&mut self, root: impl Future<Output = T>) -> Result<T, HaltReason> {
        self.executor.wake_root();
        #[cfg(feature = "tokio")]
        if let Some(tokio) = &self.tokio {
            return tokio.run(&mut self.executor, root);
        }
        self.executor.run(pin!(root))
    }

    /// Ends the application if it has left tokio tasks, which rarely end by themselves. Its other
    /// tasks end with them, as when a process exits, since they may wait for each other.
    pub(crate) fn end_application(&mut self) {
        #[cfg(feature = "tokio")]
        if self.tokio.as_ref().is_some_and(PausedTokio::has_tasks) {
            self.clear();
        }
    }

    /// Drops all tasks.
    pub(crate) fn clear(&mut self) {
        #[cfg(feature = "tokio")]
        if let Some(tokio) = self.tokio.take() {
            return tokio.shut_down(&mut self.executor);
        }
        self.executor.clear();
    }
}
