//! The driver of a workload's client. It counts forwarded requests, and the use of threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use tikv::driver::TokioDriver;
use tikv_core::driver::{Action, Driver, Endpoint, Instant, Measure, Responder, Task, Ticket};

use crate::tally::SharedTally;

pub(crate) const FORWARDED: [&str; 2] = [
    "responses through another store",
    "requests through another PD member",
];
pub(crate) const PARALLEL: &str = "parallel requests of one client";

pub(crate) struct CountingDriver {
    pub(crate) inner: TokioDriver,
    pub(crate) tally: SharedTally,
    /// Whether the client reports metrics, which show the responses to forwarded requests.
    pub(crate) has_metrics: bool,
    /// The number of threads in [`Driver::start`].
    pub(crate) starting: AtomicUsize,
    /// The number of requests so far.
    pub(crate) requests: Arc<AtomicUsize>,
}

impl Driver for CountingDriver {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        let is_forwarded_to_pd = match &action {
            Action::Sleep { .. } => return self.inner.start(action, reply),
            Action::Send(rpc) => rpc.via.is_some() && rpc.to.store_id().is_none(),
            other => matches!(other, Action::ForwardedTimestamp { .. }),
        };
        if is_forwarded_to_pd {
            self.tally.lock().add(FORWARDED[1], 1);
        }
        self.requests.fetch_add(1, SeqCst);
        let others = self.starting.fetch_add(1, SeqCst);
        let ticket = self.inner.start(action, reply);
        self.starting.fetch_sub(1, SeqCst);
        if others > 0 {
            self.tally.lock().add(PARALLEL, 1);
        }
        ticket
    }

    fn measures(&self) -> bool {
        self.has_metrics
    }

    fn measure(&self, measure: &Measure<'_>) {
        if let Measure::Request(ended) = measure
            // PD counts as store 0.
            && ended.via.is_some_and(|store| store != 0)
            && ended.response.is_some_and(|it| it.region_error.is_none())
        {
            self.tally.lock().add(FORWARDED[0], 1);
        }
    }

    fn cancel(&self, ticket: Ticket) {
        self.inner.cancel(ticket);
    }

    fn withdraw(&self, ticket: Ticket) -> bool {
        self.inner.withdraw(ticket)
    }

    fn spawn(&self, task: Task) {
        self.inner.spawn(task);
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn seed(&self) -> u64 {
        self.inner.seed()
    }

    fn spaces_timestamps(&self) -> bool {
        self.inner.spaces_timestamps()
    }

    fn reconnect(&self, server: &Endpoint) {
        self.inner.reconnect(server);
    }
}
