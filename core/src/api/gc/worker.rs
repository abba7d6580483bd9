//! The worker that runs periodic GC rounds until it is dropped.

use std::fmt;
use std::time::Duration;

use futures_util::future::{AbortHandle, Abortable};

use super::Gc;
use crate::api::runtime::Runtime;
use crate::base::{Error, OnDrop};
use crate::telemetry::event::Event;
use crate::telemetry::metrics::AdminMeasure;
use crate::txn::gc::claim::INTERVAL;
use crate::txn::gc::schedule::{WorkerState, run_if_due};

/// The retry interval after a failed round.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Collects garbage every ten minutes until it is dropped, from [`Gc::worker`]: versions older than
/// `keep` are removed, as by [`GcRun`](super::GcRun).
///
/// Any number of processes may have a worker. Normally each round is run by one of them, which
/// notes that in PD; concurrent rounds only repeat work. If that process ends before the round is
/// over, another one finishes the round after the next interval. A round that fails is reported to
/// the log, and repeated a minute after its start. The client's timeout does not apply.
///
/// It logs the safe point, each round, and the `blocker` that holds a round back. If you raise
/// `keep`, it waits until the old safe point is that old, while [`Gc::run`] fails until then.
///
/// Beside TiDB it is not needed; see [`GcRun`](super::GcRun).
///
/// ```
/// # use std::time::Duration;
/// # use tikv_core::{Result, TransactionClient};
/// # async fn example(client: TransactionClient, shutdown: impl Future) -> Result<()> {
/// // Keep the worker in a variable: `let _ = ..` would stop it at once.
/// let worker = client.gc().worker(Duration::from_secs(3600));
/// shutdown.await;
/// drop(worker);
/// # Ok(())
/// # }
/// ```
#[must_use = "it stops when it is dropped"]
pub struct GcWorker {
    task: AbortHandle,
}

impl Gc {
    /// Collects garbage every ten minutes until the worker is dropped. See [`GcWorker`].
    pub fn worker(&self, keep: Duration) -> GcWorker {
        let (task, registration) = AbortHandle::new_pair();
        let gc = self.collector.for_steps().without_deadline();
        let runtime = Runtime::new(gc.handle.driver.clone());
        let work = async move {
            let driver = &gc.handle.driver;
            let mut state = WorkerState::default();
            let gauge = |is_running| driver.measure(&AdminMeasure::GcWorker { is_running }.into());
            gauge(true);
            let _running = OnDrop(|| gauge(false));
            loop {
                let began = driver.now();
                let delay = match run_if_due(&gc, keep, &mut state).await {
                    Ok(()) => INTERVAL,
                    Err(Error::Closed) => return,
                    Err(cause) => {
                        driver.report(&Event::GcFailed { cause });
                        RETRY_INTERVAL
                    }
                };
                gc.handle.sleep(began + delay - driver.now()).await;
            }
        };
        runtime.spawn(Abortable::new(work, registration));
        GcWorker { task }
    }
}

impl Drop for GcWorker {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl fmt::Debug for GcWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GcWorker").finish_non_exhaustive()
    }
}
