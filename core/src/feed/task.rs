//! The background task of a feed: performs the machine's steps, and passes it their results.
//!
//! It never waits for the application or for a job before it reads the calls again. Unread rows
//! would fill a quota that all subscribers of a store share.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::{BoxFuture, select};
use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{StreamExt, TryFutureExt};
use tikv_proto::cdcpb::ChangeDataRequest;

use super::changes::ChangeBatch;
use super::lookups::FeedLookups;
use super::machine::{FeedMachine, FeedStep, LocateJob, SafePointJob, StalledPiece, TICK};
use crate::backoff::budget;
use crate::base::{Error, Feature, Mutex, OnDrop, Result, TransportError, Unsupported, Why, boxed};
use crate::call::Call;
use crate::driver::{Action, Endpoint, Io, Reply, RequestSender, RequestStream, Rpc};
use crate::task::sleep;
use crate::telemetry::metrics::{FeedMeasure, Measure};
use crate::wire::{Command, Response};

/// The interval between the checks of a keyspace's state and clock.
const KEYSPACE_INTERVAL: Duration = Duration::from_secs(10);

/// The machine of a feed, which its task and the application share.
pub(crate) struct SharedFeed(Mutex<FeedAndWakers>);

struct FeedAndWakers {
    machine: FeedMachine,
    application: Option<Waker>,
    task: Option<Waker>,
}

impl SharedFeed {
    pub(crate) fn new(machine: FeedMachine) -> Self {
        SharedFeed(Mutex::new(FeedAndWakers {
            machine,
            application: None,
            task: None,
        }))
    }

    /// The next batch or error for the application.
    pub(crate) fn poll_batch(&self, cx: &Context<'_>) -> Poll<Option<Result<ChangeBatch>>> {
        let mut shared = self.0.lock();
        let polled = shared.machine.poll_batch();
        let replaced = match polled {
            Poll::Pending => shared.application.replace(cx.waker().clone()),
            Poll::Ready(_) => None,
        };
        let has_steps = shared.machine.has_steps();
        let task = shared.task.take_if(|_| has_steps);
        drop((shared, replaced));
        task.into_iter().for_each(Waker::wake);
        polled
    }

    /// Ends the feed after the batches that are ready, unless it has ended.
    pub(crate) fn end(&self, error: Error) {
        self.update(|machine| machine.end(error));
    }

    fn update<T>(&self, input: impl FnOnce(&mut FeedMachine) -> T) -> T {
        let mut shared = self.0.lock();
        let result = input(&mut shared.machine);
        let has_output = shared.machine.has_output();
        let application = shared.application.take_if(|_| has_output);
        drop(shared);
        application.into_iter().for_each(Waker::wake);
        result
    }

    /// Runs the feed until it has ended.
    pub(crate) async fn run(&self, io: &Io<'_>, lookups: &FeedLookups) {
        let mut task = FeedTask {
            shared: self,
            io,
            lookups,
            calls: BTreeMap::new(),
            jobs: FuturesUnordered::new(),
        };
        let mut timers = pin!(task.timers());
        poll_fn(|cx| task.poll(cx, timers.as_mut())).await;
    }
}

/// The two directions of the call to one store.
struct DuplexCall<'a> {
    // Dropped first, which cancels the call.
    responses: BoxStream<'a, Result<Response, TransportError>>,
    requests: RequestSender,
    address: Arc<str>,
}

struct FeedTask<'a> {
    shared: &'a SharedFeed,
    io: &'a Io<'a>,
    lookups: &'a FeedLookups,
    calls: BTreeMap<u64, DuplexCall<'a>>,
    /// Each passes its result to the machine.
    jobs: FuturesUnordered<BoxFuture<'a, ()>>,
}

impl<'a> FeedTask<'a> {
    /// Reads one message of each call, and takes one result of a job.
    fn poll(&mut self, cx: &mut Context<'_>, timers: Pin<&mut impl Future>) -> Poll<()> {
        let mut has_worked = false;
        for store in Vec::from_iter(self.calls.keys().copied()) {
            // First, since a step can close a call, whose messages must not reach the machine.
            has_worked |= self.perform_steps();
            has_worked |= self.read(store, cx);
        }
        let _ = timers.poll(cx);
        has_worked |= self.perform_steps();
        has_worked |= matches!(self.jobs.poll_next_unpin(cx), Poll::Ready(Some(())));
        let mut shared = self.shared.0.lock();
        if shared.machine.has_ended() {
            return Poll::Ready(());
        }
        let replaced = shared.task.replace(cx.waker().clone());
        has_worked |= shared.machine.has_steps();
        drop((shared, replaced));
        // Not a loop, so that other tasks run between the messages of a long scan.
        if has_worked {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Returns whether the call had a message, or has ended.
    fn read(&mut self, store: u64, cx: &mut Context<'_>) -> bool {
        let Some(call) = self.calls.get_mut(&store) else {
            return false;
        };
        let Poll::Ready(next) = call.responses.poll_next_unpin(cx) else {
            return false;
        };
        let (address, now) = (call.address.clone(), self.io.now());
        let message = match next {
            Some(Ok(Response::ChangeData(message))) => Ok(message),
            Some(Err(error)) => Err(error),
            Some(Ok(other)) => {
                let message = format!("{} is no change event", other.label()).into();
                Err(TransportError::Decode { address, message })
            }
            None => Err(TransportError::Broken {
                address,
                message: "the store ended the change feed".into(),
                sent: true,
            }),
        };
        if message.is_err() {
            self.calls.remove(&store);
        }
        self.shared.update(|machine| match message {
            Ok(message) => machine.on_message(store, message, now),
            Err(error) => machine.on_call_ended(store, error, now),
        });
        true
    }

    /// Returns whether there were any.
    fn perform_steps(&mut self) -> bool {
        let steps = self.shared.0.lock().machine.take_steps();
        let has_steps = !steps.is_empty();
        for step in steps {
            match step {
                FeedStep::Locate(job) => self.jobs.push(boxed(self.locate(job))),
                FeedStep::CheckSafePoint(job) => self.jobs.push(boxed(self.check(job))),
                FeedStep::ResolveLocks(pieces) => self.jobs.push(boxed(self.resolve(pieces))),
                FeedStep::Send(store, to, request) => match self.calls.get(&store) {
                    Some(call) => call.requests.send(Command::ChangeData(request)),
                    None => drop(self.calls.insert(store, self.open(to, request))),
                },
                FeedStep::Close(store) => drop(self.calls.remove(&store)),
                FeedStep::CancelAll => {
                    self.calls.clear();
                    self.jobs.clear();
                }
                FeedStep::Report(event) => self.io.report(&event),
                FeedStep::Measure(measure) => self.io.measure(&Measure::Feed(measure)),
            }
        }
        has_steps
    }

    /// A call that is opened when it is first polled.
    fn open(&self, to: Arc<Endpoint>, first: ChangeDataRequest) -> DuplexCall<'a> {
        let (io, address) = (self.io, to.address().clone());
        let timeout = self.lookups.handle.call_options.config.requests.timeout;
        let (requests, more) = RequestStream::new();
        let opened = async move {
            let command = Command::ChangeData(first);
            let rpc = Rpc::new(&to, &command, io.now() + timeout);
            match io.perform(Action::Duplex { rpc, more: &more }).await {
                Some(Reply::Stream(responses)) => responses,
                _ => Err(TransportError::Refused(Box::new(unsupported_by_driver()))),
            }
        };
        DuplexCall {
            responses: opened.try_flatten_stream().boxed(),
            requests,
            address,
        }
    }

    fn call(&self) -> Call<'a> {
        Call::new(self.io, &self.lookups.handle.call_options, budget::READ_MS).in_background()
    }

    fn locate(&self, job: LocateJob) -> impl Future<Output = ()> + use<'a> {
        let (shared, lookups, call) = (self.shared, self.lookups, self.call());
        async move {
            let mut leaders = Vec::new();
            let located = async {
                sleep(call.io(), job.delay, Why::ChangeFeed).await?;
                if let Some(preparation) = job.preparation {
                    boxed(lookups.prepare(&call, preparation)).await?;
                }
                // Boxed, since many jobs can wait for their backoff.
                boxed(lookups.locate(&call, &job.range, &mut leaders)).await
            };
            let (error, now) = (located.await.err(), call.now());
            shared.update(|machine| machine.on_located(&job, leaders, error, now));
        }
    }

    fn check(&self, job: SafePointJob) -> impl Future<Output = ()> + use<'a> {
        let (shared, lookups, call) = (self.shared, self.lookups, self.call());
        async move {
            let checked = sleep(call.io(), job.delay, Why::ChangeFeed);
            let checked = checked.and_then(|()| lookups.check_safe_point(&call, job.from));
            let (checked, now) = (checked.await, call.now());
            shared.update(|machine| machine.on_checked(job, checked, now));
        }
    }

    fn resolve(&self, pieces: Vec<StalledPiece>) -> impl Future<Output = ()> + use<'a> {
        let (shared, lookups, mut call) = (self.shared, self.lookups, self.call());
        async move {
            let (oldest, now) = (lookups.resolve_locks(&mut call, &pieces).await, call.now());
            shared.update(|machine| machine.on_locks_resolved(&pieces, oldest, now));
        }
    }

    /// The periodic work. If it ends, it has ended the feed.
    fn timers(&self) -> impl Future<Output = ()> + use<'a> {
        let (shared, lookups, io) = (self.shared, self.lookups, self.io);
        let call = self.call();
        async move {
            let ticks = pin!(tick(shared, io, lookups));
            let checks = pin!(keep_checking_keyspace(&call, lookups));
            let (Err(error), _) = select(ticks, checks).await.factor_first();
            shared.end(error);
        }
    }
}

/// Passes the time to the machine, and its state to the metrics.
async fn tick(shared: &SharedFeed, io: &Io<'_>, lookups: &FeedLookups) -> Result<Infallible> {
    let feed = std::ptr::from_ref(shared).addr();
    let _ended = OnDrop(|| io.measure(&Measure::Feed(FeedMeasure::Ended { feed })));
    loop {
        let now = io.now();
        let (checkpoint, held_bytes) = shared.update(|machine| {
            machine.on_tick(now);
            machine.progress()
        });
        io.measure(&Measure::Feed(FeedMeasure::Reading {
            feed,
            lag: lookups.handle.cluster.oracle.age_of(checkpoint, now),
            held_bytes,
        }));
        sleep(io, TICK, Why::ChangeFeed).await?;
    }
}

/// Fails once the keyspace is disabled or has another clock. The stores notice neither.
async fn keep_checking_keyspace(call: &Call<'_>, lookups: &FeedLookups) -> Result<Infallible> {
    while lookups.scope.has_keyspace() {
        sleep(call.io(), KEYSPACE_INTERVAL, Why::ChangeFeed).await?;
        match boxed(lookups.check_keyspace(&mut call.step(budget::TSO_MS))).await {
            Err(error) if !error.is_temporary() => return Err(error),
            _ => {}
        }
    }
    std::future::pending().await
}

fn unsupported_by_driver() -> Error {
    Error::Unsupported(Box::new(Unsupported {
        feature: Feature::ChangeFeed,
        server: "the client's driver".into(),
        version: None,
        needed: "a driver that performs `Action::Duplex`",
    }))
}
