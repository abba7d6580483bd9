//! A driver that forwards to another, with hooks.
//!
//! It uses only `tikv_core`, so that the tests of the drivers' crates can include this file.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use tikv_core::driver::{
    Action, Driver, Endpoint, Event, Instant, Measure, Responder, Span, Task, Ticket,
    TraceCategories,
};

/// Forwards every method of [`Driver`], and counts the tasks. Wrappers can be nested.
pub struct Wrapper {
    inner: Arc<dyn Driver>,
    start: StartHook,
    report: Box<dyn Fn(&Event) + Send + Sync>,
    measure: MeasureHook,
    has_metrics: Option<bool>,
    seed: Option<u64>,
    traces: Mutex<Option<TraceCategories>>,
    spawned: AtomicUsize,
    /// Each task holds a clone.
    running: Arc<()>,
}

type StartHook = Box<dyn Fn(&Arc<dyn Driver>, Action<'_>, Responder) -> Ticket + Send + Sync>;
type MeasureHook = Box<dyn Fn(&Measure<'_>) + Send + Sync>;

impl Wrapper {
    /// The ticket of an action that a hook has handled itself. It can't be cancelled or withdrawn.
    pub const HANDLED: Ticket = Ticket(u64::MAX, 0);
    /// The ticket of a request that a hook holds back. It can be withdrawn.
    pub const QUEUED: Ticket = Ticket(u64::MAX, 1);

    /// Wraps a driver, without hooks.
    pub fn new(inner: Arc<dyn Driver>) -> Self {
        Wrapper {
            inner,
            start: Box::new(|inner, action, reply| inner.start(action, reply)),
            report: Box::new(|_| {}),
            measure: Box::new(|_| {}),
            has_metrics: None,
            seed: None,
            traces: Mutex::default(),
            spawned: AtomicUsize::new(0),
            running: Arc::default(),
        }
    }

    /// Lets `hook` start each action. It either passes the action to the inner driver, or returns
    /// [`HANDLED`](Self::HANDLED) or [`QUEUED`](Self::QUEUED).
    pub fn on_start(
        mut self,
        hook: impl Fn(&Arc<dyn Driver>, Action<'_>, Responder) -> Ticket + Send + Sync + 'static,
    ) -> Self {
        self.start = Box::new(hook);
        self
    }

    /// Calls `hook` with each event, before it is forwarded.
    pub fn on_report(mut self, hook: impl Fn(&Event) + Send + Sync + 'static) -> Self {
        self.report = Box::new(hook);
        self
    }

    /// Calls `hook` with each measure, before it is forwarded. The core takes most measures only
    /// [with metrics](Self::with_metrics).
    pub fn on_measure(mut self, hook: impl Fn(&Measure<'_>) + Send + Sync + 'static) -> Self {
        self.measure = Box::new(hook);
        self
    }

    /// Turns metrics on.
    pub fn with_metrics(mut self) -> Self {
        self.has_metrics = Some(true);
        self
    }

    /// Turns metrics off, even if the inner driver has them.
    pub fn without_metrics(mut self) -> Self {
        self.has_metrics = Some(false);
        self
    }

    /// Replaces the seed, which decides the jitter of backoffs.
    pub fn with_seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Replaces the enabled categories of trace events.
    pub fn set_traces(&self, categories: TraceCategories) {
        *self.traces.lock().expect("nobody panics") = Some(categories);
    }

    /// The number of tasks that were spawned.
    pub fn spawned_tasks(&self) -> usize {
        self.spawned.load(Relaxed)
    }

    /// The number of tasks that have not ended.
    pub fn running_tasks(&self) -> usize {
        Arc::strong_count(&self.running) - 1
    }
}

#[deny(clippy::missing_trait_methods)] // A default method would silently not be forwarded.
impl Driver for Wrapper {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        (self.start)(&self.inner, action, reply)
    }

    fn cancel(&self, ticket: Ticket) {
        if ticket != Self::HANDLED && ticket != Self::QUEUED {
            self.inner.cancel(ticket);
        }
    }

    fn withdraw(&self, ticket: Ticket) -> bool {
        match ticket {
            Self::HANDLED => false,
            Self::QUEUED => true,
            _ => self.inner.withdraw(ticket),
        }
    }

    fn spawn(&self, task: Task) {
        self.spawned.fetch_add(1, Relaxed);
        let running = self.running.clone();
        self.inner.spawn(Box::pin(async move {
            let _running = running;
            task.await;
        }));
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn seed(&self) -> u64 {
        self.seed.unwrap_or_else(|| self.inner.seed())
    }

    fn spaces_timestamps(&self) -> bool {
        self.inner.spaces_timestamps()
    }

    fn reconnect(&self, store: &Endpoint) {
        self.inner.reconnect(store);
    }

    fn report(&self, event: &Event) {
        (self.report)(event);
        self.inner.report(event);
    }

    fn span(&self, call: &'static str) -> Option<Arc<dyn Span>> {
        self.inner.span(call)
    }

    fn traces(&self) -> TraceCategories {
        let replaced = *self.traces.lock().expect("nobody panics");
        replaced.unwrap_or_else(|| self.inner.traces())
    }

    fn measures(&self) -> bool {
        self.has_metrics.unwrap_or_else(|| self.inner.measures())
    }

    fn measure(&self, measure: &Measure<'_>) {
        (self.measure)(measure);
        self.inner.measure(measure);
    }
}
