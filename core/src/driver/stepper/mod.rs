//! [`Stepper`]: the core as a state machine that its user steps by hand.
//!
//! It is a [`Driver`] and an executor like any other, so the protocol does not know of it. It has
//! no thread or socket, and its user provides the time.

// queued_action  a copy of an action, until the user polls it
// event          `StepperEvent`
// table          the state of each action
// loop_waker     interrupts the user's wait
// queue          the `Driver`, which other threads share
// tasks          runs the calls and the background tasks
mod event;
mod loop_waker;
mod queue;
mod queued_action;
mod table;
mod tasks;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::task::Waker;

pub use self::event::StepperEvent;
use self::queue::ActionQueue;
use self::queued_action::QueuedAction;
use self::tasks::TaskSet;
use super::action::{Action, Reply};
use super::contract::{Driver, Ticket};
use crate::base::{Error, Instant, Result};

/// Steps the core by hand, without a runtime or a thread.
///
/// Create it with [`new`](Self::new) for virtual time, or [`with_clock`](Self::with_clock) for a
/// real transport.
///
/// [Start](Self::start) calls whose result is a `T`, and then repeat these steps:
///
/// 1. [`poll_action`](Self::poll_action) until it returns `None`, and perform each action. If other
///    threads use its clients, stop after a few, so that an overload does not delay the timers.
/// 2. [`poll_event`](Self::poll_event) and [`poll_result`](Self::poll_result) until they return
///    `None`.
/// 3. Wait for a reply, for the waker, or until the time that
///    [`poll_timeout`](Self::poll_timeout) returns.
/// 4. Pass the time to [`handle_timeout`](Self::handle_timeout), and each reply that has arrived
///    to [`handle_reply`](Self::handle_reply).
///
/// The stepper keeps all timers. It never returns [`Action::Sleep`], and an action that has no
/// reply by its deadline fails with [`TransportError::Deadline`](super::TransportError::Deadline).
/// So you need not report a lost response. The same seed and the same steps give the same actions.
///
/// The [crate's front page](crate) has a whole commit. This is a client whose PD never responds:
///
/// ```
/// use tikv_core::driver::{Action, Stepper};
/// use tikv_core::{ProtocolConfig, RawClient};
///
/// let mut stepper = Stepper::new(7);
/// let config = ProtocolConfig::default();
/// stepper.start(RawClient::connect_on(stepper.driver(), "pd:2379", config));
/// let connected = loop {
///     while let Some((ticket, action)) = stepper.poll_action() {
///         match action {
///             Action::Send(rpc) => println!("{} to {}", rpc.command.label(), rpc.to),
///             _ => stepper.decline(ticket)?,
///         }
///     }
///     if let Some((_, connected)) = stepper.poll_result() {
///         break connected;
///     }
///     let timeout = stepper.poll_timeout().expect("connecting has a timeout");
///     stepper.handle_timeout(timeout)?;
/// };
/// assert!(connected.is_err());
/// # Ok::<(), tikv_core::Error>(())
/// ```
///
/// Calls run inside the methods that take `&mut self`, which also pass on their panics. A call need
/// not be `Send`, so the stepper is not: create it on the thread that steps it.
///
/// # Channels, streams and timers
///
/// A [`ResponseStream`](super::ResponseStream) must wake its reader when a response arrives, as any
/// `Stream` must. The receiver of an async channel does that. A stepper without a waker can't
/// interrupt your wait in step 3, so poll it after each message that you send to a stream or a
/// call.
///
/// After each poll, also take the new requests of a [`RequestStream`](super::RequestStream), such
/// as with `next().now_or_never()`. For timers and tasks inside a call, use the client's
/// [`Runtime`](crate::Runtime), since tokio's work only on its runtime.
///
/// # Dropping it
///
/// Drops its calls and the background work of its clients, as if the process had ended. To finish
/// that work, such as the rest of a commit, first run [`close`](crate::TransactionClient::close) as
/// a call. A client that is used afterwards fails with [`Error::Closed`].
pub struct Stepper<T> {
    queue: Arc<ActionQueue>,
    tasks: TaskSet<T>,
    /// The action that `poll_action` has lent out.
    polled: Option<QueuedAction>,
}

impl<T: 'static> Stepper<T> {
    /// Creates a stepper at [`Instant::ZERO`]. `seed` decides the random choices of its clients,
    /// such as the jitter of backoffs; outside of tests, pass a random number.
    pub fn new(seed: u64) -> Self {
        Self::with_queue(ActionQueue::new(seed, None, Waker::noop().clone()))
    }

    /// Creates a stepper for a real transport. Its clients can be used on any thread.
    ///
    /// - The clients read the time from `clock`, which must be monotonic. So a call that begins
    ///   while the loop waits gets its whole timeout. Timers still fire only after
    ///   [`handle_timeout`](Self::handle_timeout), to which you pass the time of the same clock.
    /// - `waker` is woken once if work arises after [`poll_timeout`](Self::poll_timeout). That
    ///   can happen on any thread, also the loop's own, and before your wait has begun. It must
    ///   only signal the loop, and not block.
    /// - The stepper [sweeps](super::SlowCallWatch) its requests, so that calls leave a store that
    ///   hangs.
    ///
    /// The loop must [poll the events](Self::poll_event). Otherwise they pile up, and
    /// `poll_timeout` never lets it wait. The book's page on drivers has such a loop.
    ///
    /// ```
    /// use std::sync::Arc;
    /// use std::task::Wake;
    /// use std::thread::{self, Thread};
    /// use tikv_core::driver::{Instant, Stepper};
    ///
    /// struct Unpark(Thread);
    ///
    /// impl Wake for Unpark {
    ///     fn wake(self: Arc<Self>) {
    ///         self.0.unpark();
    ///     }
    /// }
    ///
    /// let started = std::time::Instant::now();
    /// let clock = move || Instant::ZERO + started.elapsed();
    /// let waker = Arc::new(Unpark(thread::current())).into();
    /// let mut stepper = Stepper::<()>::with_clock(7, clock, waker);
    /// assert_eq!(stepper.poll_timeout(), None);
    ///
    /// let driver = stepper.driver();
    /// thread::spawn(move || driver.spawn(Box::pin(async {})));
    /// thread::park();
    /// ```
    pub fn with_clock(
        seed: u64,
        clock: impl Fn() -> Instant + Send + Sync + 'static,
        waker: Waker,
    ) -> Self {
        let queue = ActionQueue::new(seed, Some(Box::new(clock)), waker);
        queue.record_events();
        Self::with_queue(queue)
    }

    fn with_queue(queue: ActionQueue) -> Self {
        let queue = Arc::new(queue);
        Stepper {
            tasks: TaskSet::new(queue.clone()),
            queue,
            polled: None,
        }
    }

    /// Returns the driver for [`connect_on`](crate::TransactionClient::connect_on). Any number of
    /// clients can share it.
    ///
    /// It records no logs or metrics. For those, wrap it in a driver of your own, as the book shows
    /// for changing requests.
    pub fn driver(&self) -> Arc<dyn Driver> {
        self.queue.clone()
    }

    /// Declares whether your transport [spaces its timestamps](Driver::spaces_timestamps). Call it
    /// before a client connects. Default `false`.
    pub fn set_spaces_timestamps(&mut self, is_spaced: bool) {
        self.queue.set_spaces_timestamps(is_spaced);
    }

    /// Returns the time of the last [`handle_timeout`](Self::handle_timeout).
    pub fn now(&self) -> Instant {
        self.queue.stepped_to()
    }

    /// Starts a call: any future that awaits clients of [this driver](Self::driver), such as a
    /// whole transaction. [`poll_result`](Self::poll_result) returns its result with this ticket.
    ///
    /// Calls run concurrently. If their results have different types, make `T` an enum.
    pub fn start(&mut self, call: impl Future<Output = T> + 'static) -> Ticket {
        let ticket = self.queue.ticket_of_call();
        self.tasks.start(ticket, call);
        self.queue.loop_waker.wake();
        ticket
    }

    /// Drops the future of a call, which then has no result. The documentation of each call says
    /// what dropping it does.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`]: the ticket is not that of a call, or its call has been cancelled
    /// or its result polled.
    pub fn cancel(&mut self, call: Ticket) -> Result<()> {
        let is_cancelled = self.tasks.cancel(call);
        if !is_cancelled {
            return Err(Error::invalid_argument(
                "the call is unknown or finished; `cancel` needs a ticket from `start`",
            ));
        }
        self.tasks.run();
        Ok(())
    }

    /// Returns the result of a call that has ended, in the order in which they have ended.
    pub fn poll_result(&mut self) -> Option<(Ticket, T)> {
        self.run();
        self.tasks.next_result()
    }

    /// Returns the next action to perform, and the ticket for its reply. From now on, a request
    /// counts as sent, unless it [waits for a connection](Self::handle_connecting), or its reply is
    /// an error that says otherwise.
    ///
    /// The action borrows from the stepper, so encode or copy it before the next step. Replies may
    /// come in any order.
    pub fn poll_action(&mut self) -> Option<(Ticket, Action<'_>)> {
        self.polled = None;
        self.run();
        let (ticket, action) = self.queue.next_action()?;
        let polled = self.polled.insert(action);
        Some((ticket, polled.as_action()))
    }

    /// Returns the next event for the transport, such as the end of an action that it performs.
    ///
    /// A stepper from [`new`](Self::new) records events from the first call of this method, so a
    /// program that needs none does not have to poll them. To get all, call it before any action.
    pub fn poll_event(&mut self) -> Option<StepperEvent> {
        self.queue.record_events();
        self.run();
        self.queue.next_event()
    }

    /// Reports that none of a polled action has been sent, because its connection is not open yet.
    /// If that takes long, the client looks for a better address, and may withdraw the action.
    ///
    /// **Do not send it unless [`handle_connected`](Self::handle_connected) returns `true`.** If
    /// the connection fails, reply with the error as usual. This does nothing if the action has
    /// ended, or if `handle_connected` has already allowed you to send it.
    pub fn handle_connecting(&mut self, action: Ticket) {
        self.queue.set_connecting(action, true);
    }

    /// Reports that the connection of an action has opened, and returns whether to send the action.
    ///
    /// If it returns `false`, the action has ended, even if you have not polled that event yet. The
    /// client may have reported it as not sent, so sending it could apply a write that has failed.
    #[must_use = "the action must not be sent if this is `false`"]
    pub fn handle_connected(&mut self, action: Ticket) -> bool {
        self.queue.set_connecting(action, false)
    }

    /// Passes the reply to an action. [`Action`] says which kind of [`Reply`] each needs.
    ///
    /// A reply is ignored if its action has timed out, or no call waits for it any more. The
    /// response to another kind of request counts as a malformed response of the server.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`]: the ticket is not from [`poll_action`](Self::poll_action), its
    /// action has a reply already, or the reply is of another kind than the action needs. Nothing
    /// changes then, so the right reply can follow. A second reply is ignored if it could be a late
    /// one: after the action's deadline, or after more than 128 later actions have been cancelled.
    pub fn handle_reply(&mut self, action: Ticket, reply: Reply) -> Result<()> {
        self.queue.complete(action, Some(reply))
    }

    /// Ends an action of a kind that you do not know or support, like dropping its
    /// [`Responder`](super::Responder). [`Action`] says what the client does without the optional
    /// kinds.
    ///
    /// [`Action::Send`], [`Action::Open`] and [`Action::Timestamp`] are not optional. They then
    /// count as sent on a connection that broke, and are retried. To report a request that was not
    /// sent, reply with [`TransportError::Connect`](super::TransportError::Connect); to fail its
    /// call at once, with [`TransportError::Refused`](super::TransportError::Refused).
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`]: the ticket is not from [`poll_action`](Self::poll_action), or
    /// its action has a reply already.
    pub fn decline(&mut self, action: Ticket) -> Result<()> {
        self.queue.complete(action, None)
    }

    /// Returns the time of the next timer, or `None` if there is none. Any other step can change
    /// it. It is [`now`](Self::now) while there is anything to poll, or work to do.
    ///
    /// A connected client always has timers, for its periodic work.
    pub fn poll_timeout(&mut self) -> Option<Instant> {
        self.run();
        // Armed before the checks below, so that work which arises after them wakes the loop.
        self.queue.loop_waker.arm();
        if !self.tasks.is_idle() {
            return Some(self.now());
        }
        self.queue.next_timeout()
    }

    /// Advances the time to `now`. In a stepper from [`new`](Self::new), this is the only clock of
    /// the clients: in real time, also call it before you start a call or pass a reply.
    ///
    /// The timers that are due fire at the next poll. Replies that you pass before it are still in
    /// time, so a loop that was delayed does not lose the responses that it has received.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`]: `now` is earlier than the last one, or is
    /// [`Instant::FAR_FUTURE`].
    #[doc(alias("advance", "advance_to"))]
    pub fn handle_timeout(&mut self, now: Instant) -> Result<()> {
        if now == Instant::FAR_FUTURE {
            return Err(Error::invalid_argument(
                "the time can't advance to `Instant::FAR_FUTURE`, which means never",
            ));
        }
        if now < self.now() {
            return Err(Error::invalid_argument(format!(
                "the time can't go back by {:?}; use a monotonic clock",
                self.now().since(now)
            )));
        }
        // Earlier steps take effect at their own time, whether or not a poll has followed them.
        self.tasks.run();
        self.queue.step_to(now);
        Ok(())
    }

    /// Lets the calls handle their replies first, and then the timers that are due.
    fn run(&mut self) {
        self.tasks.run();
        let may_have_woken_tasks = self.queue.fire_timers();
        if may_have_woken_tasks {
            self.tasks.run();
        }
    }
}

impl<T> Drop for Stepper<T> {
    fn drop(&mut self) {
        // Before the tasks are dropped: their destructors may spawn more, which nobody would drop.
        self.queue.close();
    }
}

impl<T> fmt::Debug for Stepper<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stepper")
            .field("now", &self.queue.stepped_to())
            .finish_non_exhaustive()
    }
}
