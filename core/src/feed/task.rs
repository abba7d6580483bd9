//! The background task of a feed: performs the machine's steps, and passes it their results.
//!
//! It never waits for the application or for a request before it reads the streams again. Unread
//! rows would delay the other feeds of a stream, and fill a quota that all subscribers of a store
//! share. It waits only for its disk, and has dedicated streams for that.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use tikv_proto::cdcpb::ChangeDataRequest;

use super::change::ChangeBatch;
use super::client_feeds::KEYSPACE_INTERVAL;
use super::lookups::FeedLookups;
use super::machine::{DiskUse, FeedMachine, FeedStep, LocateJob, LockRound, SafePointJob, TICK};
use super::shared_stream::Subscription;
use super::spill::DiskJob;
use crate::backoff::budget;
use crate::base::{Counted, Error, Instant, Mutex, OnDrop, Result, Timestamp, Why, boxed};
use crate::call::Call;
use crate::driver::{Endpoint, Io, SpillFile};
use crate::task::sleep;
use crate::telemetry::metrics::{FeedMeasure, Measure};

/// The most feeds of a client that have dedicated streams because they may use a disk. Further
/// feeds leave the shared streams once they begin to use their disks, and repeat the scans that are
/// running then.
const DEDICATED_FEEDS_MAX: usize = 16;
/// The least time between two moves to a new stream of a store. Moves do not help if the link is
/// too slow even for the quiet feeds.
const MOVE_INTERVAL: Duration = Duration::from_secs(30);

/// The machine of a feed, which its task and the application share.
pub(crate) struct SharedFeed {
    state: Mutex<FeedAndWakers>,
}

struct FeedAndWakers {
    machine: FeedMachine,
    application: Option<Waker>,
    task: Option<Waker>,
}

impl SharedFeed {
    pub(crate) fn new(machine: FeedMachine) -> Self {
        SharedFeed {
            state: Mutex::new(FeedAndWakers {
                machine,
                application: None,
                task: None,
            }),
        }
    }

    /// The next batch or error for the application.
    pub(crate) fn poll_batch(&self, cx: &Context<'_>) -> Poll<Option<Result<ChangeBatch>>> {
        let mut shared = self.state.lock();
        let polled = shared.machine.poll_batch();
        let replaced = match polled {
            Poll::Pending => shared.application.replace(cx.waker().clone()),
            Poll::Ready(_) => None,
        };
        let may_read_disk = polled.is_ready() && shared.machine.disk_use() != DiskUse::Idle;
        let has_work = shared.machine.has_steps() || may_read_disk;
        let task = if has_work { shared.task.take() } else { None };

        // Wakers are dropped and woken outside the lock.
        drop(shared);
        drop(replaced);
        if let Some(waker) = task {
            waker.wake();
        }
        polled
    }

    /// Ends the feed after the batches that are in memory, unless it has ended.
    pub(crate) fn end(&self, error: Error) {
        self.update(|machine| machine.abort(error));
    }

    /// Passes an input to the machine, and wakes the application if there is output for it.
    fn update<T>(&self, input: impl FnOnce(&mut FeedMachine) -> T) -> T {
        let mut shared = self.state.lock();
        let result = input(&mut shared.machine);
        let application = if shared.machine.has_output() {
            shared.application.take()
        } else {
            None
        };
        drop(shared);
        if let Some(waker) = application {
            waker.wake();
        }
        result
    }

    /// Runs the feed until it has ended.
    pub(crate) async fn run(&self, io: &Io<'_>, lookups: &FeedLookups) {
        let dedicated = if lookups.scope.spill_folder.is_some() {
            lookups.feeds.dedicated.try_increment(DEDICATED_FEEDS_MAX)
        } else {
            None
        };
        let mut task = FeedTask {
            shared: self,
            io,
            lookups,
            streams: BTreeMap::new(),
            recent_moves: Vec::new(),
            dedicated,
            jobs: FuturesUnordered::new(),
            next_tick: boxed(async { Ok(()) }),
            file: None,
            disk_job: None,
        };
        // An empty job creates the file, so a wrong folder is reported before a backlog needs it.
        // Only the few dedicated feeds do this, since a client can have thousands of feeds.
        if task.dedicated.is_some() {
            task.start_disk_job(DiskJob::default());
        }

        let _ended = OnDrop(|| io.measure(&Measure::Feed(FeedMeasure::Ended { feed: self.id() })));
        let mut checks = lookups
            .scope
            .has_keyspace()
            .then(|| boxed(task.keep_checking_keyspace()));
        poll_fn(|cx| {
            if let Some(running) = &mut checks
                && running.poll_unpin(cx).is_ready()
            {
                checks = None;
            }
            task.poll(cx)
        })
        .await;
    }

    /// Distinguishes the feed in metrics.
    fn id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }
}

struct FeedTask<'a> {
    shared: &'a SharedFeed,
    io: &'a Io<'a>,
    lookups: &'a FeedLookups,
    /// The feed's subscriptions, by store id.
    streams: BTreeMap<u64, Subscription<'a>>,
    /// The moves within the last [`MOVE_INTERVAL`].
    recent_moves: Vec<StreamMove>,
    /// Set if all streams of the feed are dedicated.
    dedicated: Option<Counted>,
    /// The running jobs. Each passes its result to the machine.
    jobs: FuturesUnordered<BoxFuture<'a, ()>>,
    next_tick: BoxFuture<'a, Result<()>>,
    file: Option<Box<dyn SpillFile>>,
    /// The running disk job, which owns the file and returns it.
    disk_job: Option<BoxFuture<'a, Option<Box<dyn SpillFile>>>>,
}

/// A feed's move to a new stream, because other feeds delayed it on the old one.
struct StreamMove {
    store: u64,
    at: Instant,
}

impl<'a> FeedTask<'a> {
    /// Reads one message of each stream, and takes one result of a job.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // The waker is stored first, so that a batch that the application takes meanwhile wakes the
        // task again. The replaced waker is bound to a name, so that it is dropped outside the
        // lock.
        let _replaced = self.shared.state.lock().task.replace(cx.waker().clone());

        let mut has_worked = false;
        let has_backpressure = self.disk_use() == DiskUse::Backpressure;
        for store in Vec::from_iter(self.streams.keys().copied()) {
            // Before each read: a step can close a stream, whose messages must not reach the
            // machine.
            has_worked |= self.perform_steps();
            has_worked |= self.leave_if_shared(store);
            if !has_backpressure {
                has_worked |= self.read_message(store, cx);
            }
        }

        has_worked |= self.poll_tick(cx);
        has_worked |= self.poll_disk(cx);
        has_worked |= self.perform_steps();
        has_worked |= matches!(self.jobs.poll_next_unpin(cx), Poll::Ready(Some(())));
        // If the backpressure has ended, the streams must be polled again: this call skipped them.
        has_worked |= has_backpressure && self.disk_use() != DiskUse::Backpressure;

        if self.shared.state.lock().machine.has_ended() {
            return Poll::Ready(());
        }
        has_worked |= self.shared.state.lock().machine.has_steps();
        // The task yields instead of looping, so that other tasks run between the messages of a
        // long scan.
        if has_worked {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn disk_use(&self) -> DiskUse {
        self.shared.state.lock().machine.disk_use()
    }

    /// If the feed uses its disk, makes its stream to a store dedicated, or leaves the stream if
    /// other feeds share it. Returns whether the feed has left the stream.
    fn leave_if_shared(&mut self, store: u64) -> bool {
        if self.disk_use() == DiskUse::Idle {
            return false;
        }
        let Some(stream) = self.streams.get(&store) else {
            return false;
        };
        let must_leave = !stream.make_dedicated();
        if must_leave {
            self.leave_stream(store);
        }
        must_leave
    }

    fn leave_crowded_streams(&mut self, present: Timestamp, now: Instant) {
        self.recent_moves
            .retain(|moved| now.since(moved.at) < MOVE_INTERVAL);

        let mut crowded = Vec::new();
        for (&store, stream) in &self.streams {
            if self.recent_moves.iter().any(|moved| moved.store == store) {
                continue;
            }
            let is_crowded = stream.on_tick(present, now);
            if is_crowded {
                crowded.push(store);
            }
        }

        for store in crowded {
            self.recent_moves.push(StreamMove { store, at: now });
            self.leave_stream(store);
        }
    }

    fn leave_stream(&mut self, store: u64) {
        self.streams.remove(&store);
        self.shared.update(|machine| machine.on_stream_left(store));
    }

    /// Passes the next message of a stream, or its end, to the machine. Returns whether the stream
    /// had a message, or has ended.
    fn read_message(&mut self, store: u64, cx: &Context<'_>) -> bool {
        let Some(stream) = self.streams.get_mut(&store) else {
            return false;
        };
        let Poll::Ready(received) = stream.poll_message(cx) else {
            return false;
        };
        if received.is_err() {
            self.streams.remove(&store);
        }
        let now = self.io.now();
        self.shared.update(|machine| match received {
            Ok(message) => machine.on_message(store, message, now),
            Err(error) => machine.on_stream_ended(store, error, now),
        });
        true
    }

    /// If a tick is due, passes the time to the machine, leaves crowded streams, and updates the
    /// metrics. Ends the feed if the driver is closed. Returns whether a tick was due.
    fn poll_tick(&mut self, cx: &mut Context<'_>) -> bool {
        let Poll::Ready(slept) = self.next_tick.poll_unpin(cx) else {
            return false;
        };
        self.next_tick = boxed(sleep(self.io, TICK, Why::ChangeFeed));
        if let Err(closed) = slept {
            self.shared.end(closed);
            return true;
        }

        let oracle = &self.lookups.handle.cluster.oracle;
        let now = self.io.now();
        let present = Timestamp::new(oracle.age_of(Timestamp::ZERO, now).as_millis() as u64, 0);
        let progress = self.shared.update(|machine| {
            for (store, stream) in &self.streams {
                machine.on_activity(*store, stream.activity());
            }
            machine.on_tick(present, now);
            machine.progress()
        });
        self.perform_steps();
        self.leave_crowded_streams(present, now);

        let feed = self.shared.id();
        let lag = oracle.age_of(progress.checkpoint, now);
        self.io.measure(&Measure::Feed(FeedMeasure::Reading {
            feed,
            lag,
            held_bytes: progress.held_bytes,
        }));
        if let Some(bytes) = progress.disk_bytes {
            self.io
                .measure(&Measure::Feed(FeedMeasure::Spilled { feed, bytes }));
        }
        true
    }

    /// Polls the running disk job, and starts the next job after it. Drops the file while the feed
    /// needs none. Returns whether a job has begun or ended.
    fn poll_disk(&mut self, cx: &mut Context<'_>) -> bool {
        let mut has_ended = false;
        if let Some(running) = &mut self.disk_job {
            let Poll::Ready(file) = running.poll_unpin(cx) else {
                return false;
            };
            self.file = file;
            self.disk_job = None;
            has_ended = true;
        }
        let Some(job) = self.shared.update(FeedMachine::next_disk_job) else {
            if self.disk_use() == DiskUse::Idle {
                self.file = None;
            }
            return has_ended;
        };
        self.start_disk_job(job);
        true
    }

    fn start_disk_job(&mut self, job: DiskJob) {
        let Some(folder) = &self.lookups.scope.spill_folder else {
            return;
        };
        let shared = self.shared;
        let io = self.io;
        let mut file = self.file.take();
        self.disk_job = Some(boxed(async move {
            let outcome = job.run(io, folder, &mut file).await;
            let now = io.now();
            shared.update(|machine| machine.on_disk_job(job, outcome, now));
            file
        }));
    }

    /// Performs the machine's pending steps. Returns whether there were any.
    fn perform_steps(&mut self) -> bool {
        let steps = self.shared.state.lock().machine.take_steps();
        let has_steps = !steps.is_empty();
        self.load_regions_together(&steps);
        for step in steps {
            match step {
                FeedStep::Locate(job) => self.jobs.push(boxed(self.locate(job))),
                FeedStep::CheckSafePoint(job) => self.jobs.push(boxed(self.check_safe_point(job))),
                FeedStep::ResolveLocks(round) => self.jobs.push(boxed(self.resolve_locks(round))),
                FeedStep::Send(store, to, request) => self.send(store, to, request),
                FeedStep::Close(store) => drop(self.streams.remove(&store)),
                FeedStep::CancelAll => {
                    self.streams.clear();
                    self.jobs.clear();
                }
                FeedStep::Report(event) => self.io.report(&event),
                FeedStep::Measure(measure) => self.io.measure(&Measure::Feed(measure)),
            }
        }
        has_steps
    }

    /// Loads the regions of several lookups into the cache during their backoffs. The backoffs end
    /// at different times, so each lookup would send a request of its own.
    fn load_regions_together(&mut self, steps: &VecDeque<FeedStep>) {
        let keys = Vec::from_iter(steps.iter().filter_map(|step| match step {
            FeedStep::Locate(job) => Some(job.range.start().clone()),
            _ => None,
        }));
        if keys.len() > 1 {
            self.jobs
                .push(boxed(self.lookups.load_regions(self.call(), keys)));
        }
    }

    fn send(&mut self, store: u64, to: Arc<Endpoint>, request: ChangeDataRequest) {
        if let Some(stream) = self.streams.get_mut(&store) {
            return stream.send(request);
        }
        let FeedLookups {
            handle,
            feeds,
            scope,
            ..
        } = self.lookups;
        let is_dedicated = self.dedicated.is_some() || self.disk_use() != DiskUse::Idle;
        let timeout = handle.call_options.config.requests.timeout;
        let stream = feeds
            .streams
            .subscribe(self.io, scope, to, request, is_dedicated, timeout);
        self.streams.insert(store, stream);
    }

    fn call(&self) -> Call<'a> {
        Call::new(self.io, &self.lookups.handle.call_options, budget::READ_MS).in_background()
    }

    fn locate(&self, job: LocateJob) -> impl Future<Output = ()> + use<'a> {
        let shared = self.shared;
        let lookups = self.lookups;
        let call = self.call();
        async move {
            let mut leaders = Vec::new();
            let located = async {
                sleep(call.io(), job.delay, Why::ChangeFeed).await?;
                if let Some(preparation) = job.preparation.clone() {
                    boxed(lookups.prepare(&call, preparation)).await?;
                }
                // Boxed, since many jobs can wait for their backoff.
                boxed(lookups.locate(&call, &job.range, &mut leaders)).await
            };
            let error = located.await.err();
            let now = call.now();
            shared.update(|machine| machine.on_located(&job, leaders, error, now));
        }
    }

    fn check_safe_point(&self, job: SafePointJob) -> impl Future<Output = ()> + use<'a> {
        let shared = self.shared;
        let lookups = self.lookups;
        let call = self.call();
        async move {
            let result = sleep(call.io(), job.delay, Why::ChangeFeed)
                .and_then(|()| lookups.check_safe_point(&call, job.from))
                .await;
            let now = call.now();
            shared.update(|machine| machine.on_checked(job, result, now));
        }
    }

    fn resolve_locks(&self, round: LockRound) -> impl Future<Output = ()> + use<'a> {
        let shared = self.shared;
        let lookups = self.lookups;
        let mut call = self.call();
        async move {
            let result = lookups.run_lock_round(&mut call, &round).await;
            let now = call.now();
            shared.update(|machine| machine.on_locks_resolved(&round, result, now));
        }
    }

    /// Ends the feed once the keyspace is disabled or has another clock. The stores notice neither.
    fn keep_checking_keyspace(&self) -> impl Future<Output = ()> + use<'a> {
        let shared = self.shared;
        let lookups = self.lookups;
        let call = self.call();
        async move {
            while sleep(call.io(), KEYSPACE_INTERVAL, Why::ChangeFeed)
                .await
                .is_ok()
            {
                match boxed(lookups.recheck_keyspace(&mut call.step(budget::TSO_MS))).await {
                    Err(error) if !error.is_temporary() => {
                        return shared.update(|machine| machine.end(error));
                    }
                    _ => {}
                }
            }
        }
    }
}
