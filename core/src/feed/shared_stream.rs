//! One stream to a store for all feeds of a client.
//!
//! Each feed has a [`Subscription`], which it uses like a stream of its own. The subscription's
//! number is the upper half of the feed's request ids. A task reads the stream, and passes each
//! message to its feed. The task stops while too much is unread, so a feed that may stop reading
//! must have a dedicated stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures_core::Stream;
use futures_util::TryFutureExt;
use tikv_proto::cdcpb::change_data_request::Request;
use tikv_proto::cdcpb::event::Event;
use tikv_proto::cdcpb::{ChangeDataEvent, ChangeDataRequest};

use super::activity::{StreamActivity, rows_of};
use super::crowding::{CarriedBytes, Crowding};
use super::scope::FeedScope;
use super::store_stream::RegistrationId;
use crate::base::{Error, Feature, Instant, Mutex, OnDrop, Timestamp, TransportError, Unsupported};
use crate::driver::{Action, Endpoint, Io, Reply, RequestSender, RequestStream, Rpc};
use crate::wire::{Command, Response};

/// The size of unread messages at which the stream is not read any further.
const UNREAD_BYTES_MAX: usize = 1 << 20;
/// The memory of a message or a row, beyond its keys and values.
const OVERHEAD_BYTES: usize = 256;
/// A stream that has been silent for this time may be dead, and gets no more feeds.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// A stream is behind if its newest message is older than this. With API v2, messages are up to 4 s
/// old anyway.
const BEHIND_MS: u64 = 5_000;
/// The messages after which the reading task lets other tasks run.
const MESSAGES_PER_POLL: usize = 64;

/// The latest shared stream to each store.
#[derive(Default)]
pub(super) struct SharedStreams(Mutex<BTreeMap<Option<u64>, Weak<SharedStream>>>);

struct SharedStream {
    to: Arc<Endpoint>,
    requests: RequestSender,
    state: Mutex<Subscribers>,
}

struct Subscribers {
    /// The inboxes, by subscription number. The stream ends when the last one is removed.
    inboxes: BTreeMap<u32, Inbox>,
    /// The number of the next subscription; `None` if no feed may join.
    next_number: Option<u32>,
    unread_bytes: usize,
    /// The size of the keys and values of all messages so far.
    carried_bytes: u64,
    reader: Option<Waker>,
    activity: StreamActivity,
    end: Option<TransportError>,
}

#[derive(Default)]
struct Inbox {
    messages: VecDeque<UnreadMessage>,
    waker: Option<Waker>,
    carried_bytes: u64,
    crowding: Crowding,
}

struct UnreadMessage {
    message: ChangeDataEvent,
    /// The memory that counts against [`UNREAD_BYTES_MAX`].
    bytes: usize,
}

/// One feed's part of a stream. Dropping it ends its registrations.
pub(super) struct Subscription<'a> {
    stream: Arc<SharedStream>,
    number: u32,
    scope: &'a FeedScope,
    registrations: BTreeSet<RegistrationId>,
}

impl SharedStreams {
    /// Sends a feed's first request to a store, on an open stream if possible, or else on a new
    /// one.
    pub(super) fn subscribe<'a>(
        &self,
        io: &Io<'_>,
        scope: &'a FeedScope,
        to: Arc<Endpoint>,
        first: ChangeDataRequest,
        is_dedicated: bool,
        timeout: Duration,
    ) -> Subscription<'a> {
        let now = io.now();
        let mut streams = self.0.lock();
        let registrations =
            BTreeSet::from([RegistrationId::new(first.region_id, first.request_id)]);
        let open = streams.get(&to.store_id()).and_then(Weak::upgrade);
        if let Some(stream) = open.filter(|it| it.to.address() == to.address())
            && !is_dedicated
            && let Some(number) = stream.join(now)
        {
            drop(streams);
            let mut joined = Subscription {
                stream,
                number,
                scope,
                registrations,
            };
            joined.send(first);
            return joined;
        }

        let (requests, more) = RequestStream::new();
        let state = Mutex::new(Subscribers::new(now));
        let stream = Arc::new(SharedStream {
            to,
            requests,
            state,
        });
        if !is_dedicated {
            streams.insert(stream.to.store_id(), Arc::downgrade(&stream));
        }
        drop(streams);
        stream.start(io, first, more, now + timeout);
        Subscription {
            stream,
            number: 0,
            scope,
            registrations,
        }
    }
}

impl SharedStream {
    /// Adds a subscription and returns its number, unless the stream accepts no more feeds.
    fn join(&self, now: Instant) -> Option<u32> {
        let mut state = self.state.lock();
        let is_usable = state.end.is_none()
            && state.activity.silence(now) < SILENCE_MAX
            && !state.activity.keeps_refusing();
        if !is_usable || state.inboxes.is_empty() {
            return None;
        }

        let number = state.next_number?;
        state.next_number = number.checked_add(1);
        state.inboxes.insert(number, Inbox::default());
        Some(number)
    }

    /// Starts the task that opens and reads the stream.
    fn start(
        self: &Arc<Self>,
        io: &Io<'_>,
        first: ChangeDataRequest,
        more: RequestStream,
        deadline: Instant,
    ) {
        // The guard is created outside the task, which the driver may drop before its first poll.
        let end_on_drop = OnDrop({
            let stream = self.clone();
            move || stream.end(stream.broken("its task has stopped"))
        });
        let stream = self.clone();
        io.spawn("change_feed_call", async move |io| {
            let _end_on_drop = end_on_drop;
            let command = Command::ChangeData(first);
            let opened = async {
                let rpc = Rpc::new(&stream.to, &command, deadline);
                match io.perform(Action::Duplex { rpc, more: &more }).await {
                    Some(Reply::Stream(responses)) => responses,
                    _ => Err(TransportError::Refused(Box::new(unsupported_by_driver()))),
                }
            };
            let mut responses = pin!(opened.try_flatten_stream());
            if let Err(error) = poll_fn(|cx| stream.poll_read(cx, &io, responses.as_mut())).await {
                stream.end(error);
            }
        });
    }

    /// Distributes messages until the stream fails, or has no feed left.
    fn poll_read(
        &self,
        cx: &mut Context<'_>,
        io: &Io<'_>,
        mut responses: Pin<&mut impl Stream<Item = Result<Response, TransportError>>>,
    ) -> Poll<Result<(), TransportError>> {
        // The replaced waker is bound to a name, so that it is dropped outside the lock.
        let _replaced = self.state.lock().reader.replace(cx.waker().clone());
        for _ in 0..MESSAGES_PER_POLL {
            let state = self.state.lock();
            if state.inboxes.is_empty() {
                return Poll::Ready(Ok(()));
            }
            if state.unread_bytes >= UNREAD_BYTES_MAX {
                return Poll::Pending;
            }
            drop(state);

            let next = ready!(responses.as_mut().poll_next(cx));
            let Some(received) = next else {
                return Poll::Ready(Err(self.broken("the store ended the change feed")));
            };
            match received? {
                Response::ChangeData(message) => self.distribute(message, io.now()),
                other => {
                    let address = self.to.address().clone();
                    let message = format!("{} is no change event", other.label()).into();
                    return Poll::Ready(Err(TransportError::Decode { address, message }));
                }
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Puts each feed's part of a message into its inbox, and wakes these feeds.
    fn distribute(&self, message: ChangeDataEvent, now: Instant) {
        let mut guard = self.state.lock();
        let mut wakers = Vec::new();
        let state = &mut *guard;
        state.activity.on_message(&message, now);
        for (number, part) in by_subscription(message) {
            let rows = rows_of(&part).map(|it| it.key.len() + it.value.len() + it.old_value.len());
            let carried: usize = rows.sum();
            state.carried_bytes += carried as u64;
            if let Some(inbox) = state.inboxes.get_mut(&number) {
                let bytes = carried + (1 + rows_of(&part).count()) * OVERHEAD_BYTES;
                inbox.carried_bytes += carried as u64;
                state.unread_bytes += bytes;
                inbox.messages.push_back(UnreadMessage {
                    message: part,
                    bytes,
                });
                wakers.extend(inbox.waker.take());
            }
        }
        drop(guard);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Ends the stream for all its feeds. The first error is kept.
    fn end(&self, error: TransportError) {
        let mut state = self.state.lock();
        state.end.get_or_insert(error);
        let mut wakers = Vec::new();
        for inbox in state.inboxes.values_mut() {
            if let Some(waker) = inbox.waker.take() {
                wakers.push(waker);
            }
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    fn broken(&self, message: &str) -> TransportError {
        TransportError::Broken {
            address: self.to.address().clone(),
            message: message.into(),
            sent: true,
        }
    }
}

impl Subscribers {
    /// The state of a new stream, whose first subscription has the number 0.
    fn new(now: Instant) -> Self {
        Subscribers {
            inboxes: BTreeMap::from([(0, Inbox::default())]),
            next_number: Some(1),
            unread_bytes: 0,
            carried_bytes: 0,
            reader: None,
            activity: StreamActivity::new(now),
            end: None,
        }
    }

    /// Counts messages as read. Returns the waker of the stream's task if the task must resume or
    /// end.
    fn release(&mut self, bytes: usize) -> Option<Waker> {
        let was_full = self.unread_bytes >= UNREAD_BYTES_MAX;
        self.unread_bytes -= bytes;
        let can_resume = was_full && self.unread_bytes < UNREAD_BYTES_MAX;
        if can_resume || self.inboxes.is_empty() {
            self.reader.take()
        } else {
            None
        }
    }
}

impl Subscription<'_> {
    pub(super) fn send(&mut self, mut request: ChangeDataRequest) {
        let id = RegistrationId::new(request.region_id, request.request_id);
        match request.request {
            Some(Request::Deregister(_)) => self.registrations.remove(&id),
            Some(Request::Register(_)) | None => self.registrations.insert(id),
        };
        request.request_id |= u64::from(self.number) << u32::BITS;
        self.stream.requests.send(Command::ChangeData(request));
    }

    /// The next message, or the error that has ended the stream.
    pub(super) fn poll_message(
        &mut self,
        cx: &Context<'_>,
    ) -> Poll<Result<ChangeDataEvent, TransportError>> {
        let mut state = self.stream.state.lock();
        let inbox = state.inboxes.entry(self.number).or_default();
        let Some(UnreadMessage { message, bytes }) = inbox.messages.pop_front() else {
            inbox.waker = Some(cx.waker().clone());
            return match &state.end {
                Some(error) => Poll::Ready(Err(error.clone())),
                None => Poll::Pending,
            };
        };
        let reader = state.release(bytes);
        drop(state);
        if let Some(waker) = reader {
            waker.wake();
        }

        // An error ends a registration, which then needs no deregistration.
        for event in &message.events {
            if let Some(Event::Error(_)) = event.event {
                self.registrations
                    .remove(&RegistrationId::new(event.region_id, event.request_id));
            }
        }
        Poll::Ready(Ok(message))
    }

    pub(super) fn activity(&self) -> StreamActivity {
        self.stream.state.lock().activity
    }

    /// Counts a tick, and returns whether the rows of other feeds delay this one. The stream then
    /// takes no more feeds.
    pub(super) fn on_tick(&self, present: Timestamp, now: Instant) -> bool {
        let state = &mut *self.stream.state.lock();
        let recent = Timestamp::new(present.physical_ms().saturating_sub(BEHIND_MS), 0);
        let is_behind = !state.activity.has_passed(recent, now);
        let feeds = state.inboxes.len();
        let inbox = state.inboxes.entry(self.number).or_default();
        let bytes = CarriedBytes {
            own: inbox.carried_bytes,
            all: state.carried_bytes,
        };
        let is_delayed = inbox.crowding.on_tick(is_behind, bytes, feeds);
        if is_delayed {
            state.next_number = None;
        }
        is_delayed
    }

    /// Keeps other feeds from joining the stream. Returns `false` if other feeds have joined
    /// already.
    pub(super) fn make_dedicated(&self) -> bool {
        let mut state = self.stream.state.lock();
        let is_alone = state.inboxes.len() == 1;
        if is_alone {
            state.next_number = None;
        }
        is_alone
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut state = self.stream.state.lock();
        let inbox = state.inboxes.remove(&self.number).unwrap_or_default();
        let reader = state.release(inbox.messages.iter().map(|unread| unread.bytes).sum());
        let stays_open = state.end.is_none() && !state.inboxes.is_empty();
        drop(state);
        if let Some(waker) = reader {
            waker.wake();
        }

        if stays_open {
            while let Some(id) = self.registrations.pop_first() {
                self.send(self.scope.deregister(id.region_id, id.request_id));
            }
        }
    }
}

/// Divides a message, and restores the request ids of the feeds.
fn by_subscription(message: ChangeDataEvent) -> BTreeMap<u32, ChangeDataEvent> {
    let take_number = |id: &mut u64| {
        let number = (*id >> u32::BITS) as u32;
        *id &= u64::from(u32::MAX);
        number
    };
    let mut parts = BTreeMap::<u32, ChangeDataEvent>::new();
    for mut event in message.events {
        let part = parts.entry(take_number(&mut event.request_id));
        part.or_default().events.push(event);
    }
    if let Some(mut resolved) = message.resolved_ts {
        let part = parts.entry(take_number(&mut resolved.request_id));
        part.or_default().resolved_ts = Some(resolved);
    }
    parts
}

fn unsupported_by_driver() -> Error {
    Error::Unsupported(Box::new(Unsupported {
        feature: Feature::ChangeFeed,
        server: "the client's driver".into(),
        version: None,
        needed: "a driver that performs `Action::Duplex`",
    }))
}
