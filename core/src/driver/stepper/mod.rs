//! [`Stepper`]: the core as a state machine that its user steps by hand.
//!
//! It is a [`Driver`] and an executor like any other, so the protocol does not know of it. It has
//! no clock, thread or socket.

// queued_action  a copy of an action, until the user polls it
// queue          the `Driver`: actions that wait for the user, and their deadlines
// tasks          runs the calls and the background tasks
mod queue;
mod queued_action;
mod tasks;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use self::queue::ActionQueue;
use self::queued_action::QueuedAction;
use self::tasks::TaskSet;
use super::action::{Action, Reply};
use super::contract::{Driver, Ticket};
use crate::base::{Error, Instant, Result};

/// Steps the core by hand, without a runtime, a thread or a waker.
///
/// [Start](Self::start) calls whose result is a `T`, and then repeat these steps:
///
/// 1. [`poll_action`](Self::poll_action) until it returns `None`, and perform each action.
/// 2. [`poll_result`](Self::poll_result) until it returns `None`.
/// 3. Wait for a reply, or until the time that [`poll_timeout`](Self::poll_timeout) returns.
/// 4. Pass the time to [`handle_timeout`](Self::handle_timeout), and each reply that has arrived
///    to [`handle_reply`](Self::handle_reply).
///
/// The stepper keeps all timers. It never returns [`Action::Sleep`], and an action that has no
/// reply by its deadline fails with [`TransportError::Deadline`](super::TransportError::Deadline).
/// So you need not report a lost response. The stepper does not report such failures, or cancelled
/// actions, to you either: if you keep a table of requests in flight, remove each at its deadline.
/// The same seed and the same steps give the same actions.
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
/// `Stream` must. The receiver of an async channel does that. The stepper can't interrupt your wait
/// in step 3, so poll again after each message that you send to a stream or to a call.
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
        let queue = Arc::new(ActionQueue::new(seed));
        Stepper {
            tasks: TaskSet::new(queue.clone()),
            queue,
            polled: None,
        }
    }

    /// Returns the driver for [`connect_on`](crate::TransactionClient::connect_on). Any number of
    /// clients can share it.
    ///
    /// It records no logs or metrics, and does not claim to [space
    /// timestamps](Driver::spaces_timestamps). To change that, wrap it in a driver of your own, as
    /// the book shows for changing requests.
    pub fn driver(&self) -> Arc<dyn Driver> {
        self.queue.clone()
    }

    /// Returns the time of the last [`handle_timeout`](Self::handle_timeout).
    pub fn now(&self) -> Instant {
        self.queue.now()
    }

    /// Starts a call: any future that awaits clients of [this driver](Self::driver), such as a
    /// whole transaction. [`poll_result`](Self::poll_result) returns its result with this ticket.
    ///
    /// Calls run concurrently. If their results have different types, make `T` an enum.
    pub fn start(&mut self, call: impl Future<Output = T> + 'static) -> Ticket {
        let ticket = self.queue.ticket_of_call();
        self.tasks.start(ticket, call);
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
        if !self.tasks.cancel(call) {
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
    /// counts as sent, unless its reply is an error that says otherwise.
    ///
    /// The action borrows from the stepper, so encode or copy it before the next step. Replies may
    /// come in any order.
    pub fn poll_action(&mut self) -> Option<(Ticket, Action<'_>)> {
        self.polled = None;
        self.run();
        let (ticket, action) = self.queue.next_action()?;
        Some((ticket, self.polled.insert(action).as_action()))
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
    /// changes then, so the right reply can follow. After the action's deadline, a second reply
    /// can't be told from a late one, and is ignored too.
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
    /// it. It is [`now`](Self::now) while there is an action or a result to poll, or work to do.
    ///
    /// A connected client always has timers, for its periodic work.
    pub fn poll_timeout(&mut self) -> Option<Instant> {
        self.run();
        if !self.tasks.is_idle() {
            return Some(self.now());
        }
        self.queue.next_timeout()
    }

    /// Advances the time to `now`. This is the only clock of the clients: with a real clock, also
    /// call it before you start a call or pass a reply.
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
        self.queue.set_now(now);
        Ok(())
    }

    /// Lets the calls handle their replies first, and then the timers that are due.
    fn run(&mut self) {
        self.tasks.run();
        if self.queue.fire_timers() {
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
            .field("now", &self.queue.now())
            .finish_non_exhaustive()
    }
}
