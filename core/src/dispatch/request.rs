//! The options of a request to one region, and its result.

use std::fmt::Debug;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use smallvec::SmallVec;

use crate::base::{BackoffKind, Error, Instant, Result, Timestamp};
use crate::call::Call;
use crate::driver::perform::SharedRequest;
use crate::plant;
use crate::wire::command::RequestKind;
use crate::wire::{Response, TikvRequest};

/// The options of one request. Those of the whole call are in its call options.
#[derive(Clone, Debug)]
pub(crate) struct SendOptions {
    pub(crate) kind: RequestKind,
    /// Whether an earlier request with the same effect may have been executed.
    pub(crate) is_retry: bool,
    /// The maximum number of keys that the request reads.
    pub(crate) keys: u32,
    /// Whether an earlier request for the same read met a lock.
    pub(crate) met_lock: bool,
    /// Whether the request carries the coprocessor tasks of several regions.
    pub(crate) is_batched: bool,
    /// Whether a retry after a timeout may read fewer rows. The call's `rows_requested` then says
    /// how many the response covers.
    pub(crate) is_divisible: bool,
    /// Transactions whose locks the request ignores.
    pub(crate) resolved_locks: Vec<u64>,
    /// Committed transactions whose locks hold the values to read.
    pub(crate) committed_locks: Vec<u64>,
    /// The guard of the commit that the request may complete, and the request's parts of it.
    pub(crate) commits: Option<(Arc<dyn CommitGuard>, CommitParts)>,
}

/// Permits and records the attempts of requests that may commit a transaction. All requests of a
/// commit share one guard.
pub(crate) trait CommitGuard: Debug + Send + Sync {
    /// Returns the check that the next attempt must pass, if any.
    fn before_send<'a>(
        &'a self,
        parts: &CommitParts,
        call: &'a Call<'_>,
        now: Instant,
    ) -> Option<BoxFuture<'a, Result<()>>>;

    /// Records an attempt. Returns `false` if it must not be sent.
    fn try_start(&self, parts: &CommitParts) -> bool;

    /// Records that the last attempt waits for its connection, or is overdue. The guard may
    /// withdraw it.
    fn on_stalled(&self, parts: &CommitParts, request: SharedRequest);

    /// Whether the guard has withdrawn the last attempt.
    fn has_withdrawn(&self, parts: &CommitParts) -> bool;

    /// Records that the last attempt failed or was rejected.
    fn on_failure(&self, parts: &CommitParts, may_be_applied: bool);

    /// Records that the last attempt stays in flight beside later ones. It may have been executed
    /// until its end is recorded, with the same `Arc`.
    fn on_kept_open(&self, attempt: &Arc<CommitParts>);

    /// Records the end of an attempt that was kept open.
    fn on_open_ended(&self, attempt: &Arc<CommitParts>, end: OpenEnd);
}

/// The end of an attempt that was kept open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenEnd {
    /// It was not executed.
    Refused,
    /// It may have been executed, and its response is not used.
    Lost,
    /// The attempt's response is used, so it counts as the last attempt again. A later attempt in
    /// flight is given up.
    Used,
}

/// The parts of a commit that one request executes. Only the [`CommitGuard`] reads the fields.
#[derive(Clone, Debug)]
pub(crate) struct CommitParts {
    pub(crate) indexes: SmallVec<[usize; 2]>,
    /// Zero in a prewrite.
    pub(crate) commit_ts: Timestamp,
}

impl SendOptions {
    pub(crate) fn new(kind: RequestKind) -> Self {
        SendOptions {
            kind,
            is_retry: false,
            keys: 1,
            met_lock: false,
            is_batched: false,
            is_divisible: false,
            resolved_locks: Vec::new(),
            committed_locks: Vec::new(),
            commits: None,
        }
    }

    /// Whether the request must not be sent again once an attempt may have been executed.
    pub(crate) fn is_once(&self) -> bool {
        plant!(RepeatSwaps => false);
        self.kind == RequestKind::WriteOnce
    }
}

/// The result of a request.
#[derive(Debug)]
pub(crate) struct Sent<R> {
    /// The response, or the reason why there is none.
    pub(crate) outcome: Result<SendOutcome<R>>,
    /// Whether an attempt without a response may have been executed. The caller decides whether
    /// that matters: the response to a later attempt often settles it.
    pub(crate) may_be_applied: bool,
    /// The number of attempts sent.
    pub(crate) sends: u32,
}

/// The outcome of a request that has not failed.
#[derive(Debug)]
pub(crate) enum SendOutcome<R> {
    /// A response without a region error.
    Response(R),
    /// The region must be located again: it moved, split, merged, or can't be reached.
    Relocate(Relocate),
}

impl SendOutcome<Response> {
    /// The same outcome, with the type of the response to `C`.
    pub(super) fn into_typed<C: TikvRequest>(self) -> Result<SendOutcome<C::Response>> {
        match self {
            SendOutcome::Response(response) => {
                response_to::<C>(response).map(SendOutcome::Response)
            }
            SendOutcome::Relocate(relocate) => Ok(SendOutcome::Relocate(relocate)),
        }
    }
}

/// The message in a response to `C`.
pub(crate) fn response_to<C: TikvRequest>(response: Response) -> Result<C::Response> {
    C::response(response)
        .ok_or_else(|| Error::protocol("the response type does not match the request"))
}

/// The reason why a region must be located again.
#[derive(Debug)]
pub(crate) struct Relocate {
    pub(super) backoff: Option<BackoffKind>,
    pub(super) cause: Error,
}

impl Relocate {
    /// The error for a caller that does not retry.
    pub(crate) fn into_cause(self) -> Error {
        self.cause
    }

    /// Backs off, unless the server named the current region.
    pub(crate) async fn back_off(self, call: &mut Call<'_>) -> Result<()> {
        match self.backoff {
            Some(kind) => call.back_off(kind, self.cause).await,
            None => Ok(()),
        }
    }
}
