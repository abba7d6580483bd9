//! The trait that a driver implements.

use std::pin::Pin;
use std::sync::Arc;

use super::action::{Action, Endpoint, Rpc};
use super::responder::Responder;
use crate::base::{Error, Instant, Key, Timestamp, Value};
use crate::telemetry::event::Event;
use crate::telemetry::metrics::{CallResult, Measure};
use crate::telemetry::trace::TraceCategories;
use crate::wire::Response;

/// Background work of the core.
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Identifies a started action, by numbers that the driver chooses, for [`Driver::cancel`]. A
/// [`Stepper`](super::Stepper) also identifies its calls by tickets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Ticket(pub u64, pub u64);

/// The reason why an attempt is not committed. For the reports of `tikv-mock`, and not part of the
/// API.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum LossCause<'a> {
    /// A request of its transaction has failed.
    Failed(&'a Error),
    /// Another call of the client had the turn on one of its keys.
    Yielded,
    /// Its commit would have met a newer version or a lock, and was not sent.
    Discarded,
    /// Its decision was not in the commit of a group.
    NotInGroup,
}

/// The tracing span of one call. It is dropped when the call ends.
pub trait Span: Send + Sync {
    /// Calls `report`, so that the events that it [reports](Driver::report) belong to this span.
    fn in_scope(&self, report: &dyn Fn());

    // The other methods are for the reports of `tikv-mock`, and are not part of the API.

    /// The call is about to send a request.
    #[doc(hidden)]
    fn on_call_request(&self, _rpc: &Rpc<'_>) {}

    /// The call has received a response.
    #[doc(hidden)]
    fn on_call_response(&self, _rpc: &Rpc<'_>, _response: &Response) {}

    /// The call of a scan has fetched these rows, of the keys from `start` on. `version` is `None`
    /// for a raw scan.
    #[doc(hidden)]
    fn on_call_rows(
        &self,
        _start: &Key,
        _version: Option<Timestamp>,
        _rows: &mut dyn Iterator<Item = (&[u8], &[u8])>,
    ) {
    }

    /// An attempt of the call is not committed, and another one may follow. `version` is that of its
    /// reads.
    #[doc(hidden)]
    fn on_attempt_lost(&self, _version: Option<Timestamp>, _cause: LossCause<'_>) {}

    /// Returns the receiver of the results of a change feed that this call starts. The feed
    /// outlives the call, so it can't keep this span.
    #[doc(hidden)]
    fn span_of_feed(&self) -> Option<Arc<dyn Span>> {
        None
    }

    /// The feed returns a batch with these changes, or an error.
    #[doc(hidden)]
    fn on_feed_result(
        &self,
        _changes: &mut dyn Iterator<Item = (&Key, Option<&Value>)>,
        _error: Option<&Error>,
    ) {
    }

    /// The call returns. If `result` is a failure and there is no error, the failure came from the
    /// application's closure.
    #[doc(hidden)]
    fn on_call_result(&self, _result: CallResult, _error: Option<&Error>) {}
}

/// Performs the actions of the protocol. See [the contract](crate::driver#the-contract).
///
/// All clients that share an `Arc` of a driver share its connections. The driver is dropped with
/// the last of them, and all tasks that it has spawned must stop then.
pub trait Driver: Send + Sync + 'static {
    /// Starts an action and returns. Its result goes to `reply`, at once or later.
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket;

    /// Cancels an action: its result is no longer needed. The action may have ended already.
    fn cancel(&self, ticket: Ticket);

    /// Cancels a request if none of it has left the process, and returns `true`: the request will
    /// never be sent, so it needs no rollback, and can go to another server. Otherwise changes
    /// nothing, and returns `false`, which is always safe.
    fn withdraw(&self, ticket: Ticket) -> bool {
        let _ = ticket;
        false
    }

    /// Polls a task until it ends or the driver is closed, independently of the caller.
    fn spawn(&self, task: Task);

    /// Returns the time of a monotonic clock.
    fn now(&self) -> Instant;

    /// Returns the seed of all random choices of a client. Called once for each client. Two clients
    /// must get different seeds; two runs of one simulation must get the same.
    fn seed(&self) -> u64;

    /// Whether the driver takes two consecutive timestamps from PD for each request, and returns
    /// the second, as a [spaced](crate::tso::TsoBatcher::spaced) batcher does. A driver that wraps
    /// another one should return the inner driver's value.
    ///
    /// If timestamps are not spaced, a transaction can start at the commit timestamp of another
    /// one. The rollback of such a transaction needs one more request for each key, and can crash a
    /// store on which a change feed is starting.
    fn spaces_timestamps(&self) -> bool {
        false
    }

    /// Closes the connections to an address at which another store has responded. The next request
    /// resolves the name again. Requests in flight fail.
    ///
    /// The core also calls this method for an endpoint of PD whose server can't serve this client,
    /// such as a follower. In that case, the requests in flight should continue.
    fn reconnect(&self, store: &Endpoint) {
        let _ = store;
    }

    /// Logs an event, or ignores it.
    fn report(&self, event: &Event) {
        let _ = event;
    }

    /// Begins the span of a call, on the caller's task. `None`: the call is not traced.
    fn span(&self, call: &'static str) -> Option<Arc<dyn Span>> {
        let _ = call;
        None
    }

    /// The categories of [`Event::Trace`] to report for a call or task that begins. This method
    /// runs for every call and task, so it must be cheap.
    fn traces(&self) -> TraceCategories {
        TraceCategories::NONE
    }

    /// Whether [`measure`](Self::measure) does anything. Called for each client, each background
    /// task and each ended call.
    fn measures(&self) -> bool {
        false
    }

    /// Records a metric event, or ignores it.
    fn measure(&self, measure: &Measure<'_>) {
        let _ = measure;
    }
}
