//! The error type of all calls.
//!
//! The variant and its fields describe the failure. [`Error::is_retryable`],
//! [`Error::is_temporary`] and [`Error::is_undetermined`] say what the caller can do next, and
//! [`Unavailable`] has the attempts and the last cause. An error contains no type of a transport, a
//! runtime or the wire. It is cheap to clone and fits one cache line: rare details are boxed.
//!
//! A message is one [`Escaped`] line. The fields are not escaped.

mod advertised;
mod advice;
pub(crate) mod commit_token;
mod conflict;
mod disabled_keyspace;
mod escaped;
mod key_errors;
mod last_cause;
pub(crate) mod limit;
mod message;
pub(crate) mod refusal;
pub(crate) mod server_text;
mod undetermined;
mod unsupported;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::advertised::Advertiser;
pub(crate) use self::advice::Advice;
pub use self::conflict::{
    AssertionFailed, ConflictReason, Deadlock, LockType, Locked, WaitFor, WriteConflict,
};
pub(crate) use self::disabled_keyspace::IN_STATE;
pub use self::escaped::{Escaped, needs_escape};
pub(crate) use self::last_cause::LastCause;
use self::server_text::ServerText;
pub use self::undetermined::Undetermined;
pub use self::unsupported::{Feature, Unsupported};
use super::grpc_code::{DEADLINE_EXCEEDED, UNAUTHENTICATED, UNIMPLEMENTED};
use super::key::Key;
use super::time::Timestamp;
pub use super::wait_reason::{BackoffKind, Why};

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// Another transaction committed a write to a key after this one began, or a newer transaction
    /// holds a lock on the key. In a serializable transaction, it may be a key that was only read.
    /// Retry in a new transaction.
    #[doc(alias = "ErrWriteConflict")]
    WriteConflict(Box<WriteConflict>),
    /// An inserted key exists already.
    #[doc(alias = "ErrKeyExist")]
    KeyExists {
        /// The key.
        key: Key,
    },
    /// Waiting for this lock would cause a deadlock. The lock was not taken; earlier locks and
    /// writes remain. Roll back, and begin again.
    #[doc(alias = "ErrDeadlock")]
    Deadlock(Box<Deadlock>),
    /// Another transaction held a lock on a key for longer than the call could wait.
    #[doc(alias = "ErrResolveLockTimeout")]
    Locked(Box<Locked>),
    /// An assertion about the existence of a key has failed.
    #[doc(alias = "ErrAssertionFailed")]
    AssertionFailed(Box<AssertionFailed>),
    /// The transaction can't continue; a new one may succeed.
    #[doc(alias = "ErrRetryable")]
    Restart {
        /// The reason, with TiKV's name for it if there is one.
        message: Arc<str>,
    },
    /// TiKV rejected the request with an error that is not retryable.
    Aborted {
        /// The reason, TiKV's name for it if there is one, and the next step.
        message: Arc<str>,
    },
    /// The outcome is unknown: the response to a commit or to an atomic raw write was lost. The
    /// write may have taken effect, or may still do so. A retry may therefore apply it twice, and a
    /// read right afterwards does not settle the outcome.
    ///
    /// To learn the outcome of a commit, pass its [token](Undetermined::token) to
    /// [`settle`](crate::TransactionClient::settle). A client from
    /// [`with_auto_settle`](crate::TransactionClient::with_auto_settle) has already tried that.
    #[doc(alias = "ErrResultUndetermined")]
    Undetermined(Box<Undetermined>),
    /// A region, a store or PD could not serve the call within its backoff budget.
    #[doc(alias = "ErrPDServerTimeout")]
    #[doc(alias = "ErrRegionUnavailable")]
    #[doc(alias = "ErrTiKVServerBusy")]
    #[doc(alias = "ErrTiKVServerTimeout")]
    Unavailable(Box<Unavailable>),
    /// The caller's deadline passed.
    DeadlineExceeded(Box<DeadlineExceeded>),
    /// A request failed with a transport error.
    Transport(Box<RequestFailure>),
    /// No replica of a region is available: its stores do not respond, or the region has changed.
    NoReplica {
        /// The region.
        region: u64,
    },
    /// The client has reached one of its limits, which the message names:
    /// `Config::stores.max_in_flight`, `Config::txn.max_background_tasks` or
    /// `Config::requests.max_queued_bytes`.
    #[doc(alias = "ErrTokenLimit")]
    TooManyRequests {
        /// The store whose limit was reached. For a limit of the whole client, this is 0 (tasks) or
        /// `u64::MAX` (bytes).
        store: u64,
        /// The limit in requests, tasks or bytes; `u32::MAX` if it is larger.
        limit: u32,
    },
    /// A request would have to wait too long for the request units of its resource group: beyond
    /// the call's timeout, or for more than 30 s if the call has no timeout. The request was not
    /// sent.
    ///
    /// A later call can succeed if other calls have used up the units. But an idle group keeps only
    /// its burst limit, so a call that costs much more needs a longer timeout or a higher rate.
    Throttled {
        /// The group.
        resource_group: Arc<str>,
        /// The time for which the request would have had to wait; `None` if PD grants no units.
        wait: Option<Duration>,
    },
    /// TiKV returned a region error that the client does not retry: the request is too large, the
    /// region is in a flashback, the store requires a newer version of the transaction protocol, or
    /// the caller has pinned the request to an outdated region epoch.
    /// As the cause of another error, it can be any of TiKV's region errors. After
    /// `flashback_in_progress`, retry when the flashback has ended.
    Region(Box<RegionRefusal>),
    /// PD returned an error or an unusable response, or the client's keyspace is disabled. If the
    /// cause ends by itself, as a rate limit does, the error is [temporary](Error::is_temporary).
    Pd {
        /// The name of the request.
        call: &'static str,
        /// PD's error message.
        message: Arc<str>,
    },
    /// PD belongs to another cluster than when the client connected. Calls fail for as long as
    /// that is so.
    ClusterIdMismatch {
        /// The cluster of this client.
        expected: u64,
        /// The cluster of the server that responded.
        got: u64,
        /// The address of that server.
        from: Arc<str>,
    },
    /// A key exceeds the maximum key size (`Config::requests.max_key_bytes`). Nothing was stored or
    /// sent.
    #[doc(alias = "ErrKeyTooLarge")]
    KeyTooLarge {
        /// Bytes of the key.
        size: usize,
        /// Bytes allowed.
        limit: usize,
    },
    /// A key and its value exceed the maximum entry size. Nothing was stored or sent.
    #[doc(alias = "ErrEntryTooLarge")]
    EntryTooLarge {
        /// The key.
        key: Key,
        /// Bytes of key and value.
        size: usize,
        /// Bytes allowed.
        limit: usize,
    },
    /// The writes of a transaction exceed the maximum transaction size. A pessimistic transaction
    /// may keep the lock of the refused key. If the commit of a serializable transaction returns
    /// this error, the transaction's reads exceed `Config::txn.read_set_max_bytes`.
    #[doc(alias = "ErrTxnTooLarge")]
    TransactionTooLarge {
        /// Bytes of all keys and values.
        size: usize,
        /// Bytes allowed.
        limit: usize,
    },
    /// A pipelined transaction was given an empty value. TiKV cannot tell a flushed empty value
    /// from a deletion. All other transactions store empty values.
    #[doc(alias = "ErrCannotSetNilValue")]
    EmptyValue {
        /// The key.
        key: Key,
    },
    /// The transaction has ended already.
    #[doc(alias = "ErrInvalidTxn")]
    TransactionEnded,
    /// The transaction has exceeded its maximum age.
    TransactionTooOld {
        /// The age of the transaction.
        age: Duration,
        /// The maximum age.
        limit: Duration,
    },
    /// PD's clock is too far behind the timestamp after which the transaction was to be committed
    /// ([`set_commit_after`](crate::Transaction::set_commit_after)).
    #[doc(alias = "ErrCommitTSLag")]
    CommitTsLag {
        /// The timestamp that PD granted.
        commit_ts: Timestamp,
        /// The timestamp that `commit_ts` had to exceed.
        wanted: Timestamp,
    },
    /// The timestamp is below the GC safe point, so versions may be missing: read at a newer
    /// timestamp. A transaction that began below the safe point can't commit, since it could miss
    /// conflicts: begin a new transaction.
    #[doc(alias = "ErrTxnAbortedByGC")]
    SnapshotTooOld {
        /// The read timestamp, or the start timestamp of the transaction.
        start_ts: Timestamp,
        /// The safe point of the cluster's transactions.
        safe_point: Timestamp,
    },
    /// An argument or a combination of options is invalid.
    InvalidArgument {
        /// A description of the problem.
        message: Arc<str>,
    },
    /// The client is closed, or the runtime on which it was connected has ended. Tests that each
    /// start their own runtime must each connect their own client.
    Closed,
    /// A [spawned task](crate::Runtime::spawn) or a
    /// [`commit_check`](crate::TransactionOptions::commit_check) has panicked.
    Panicked {
        /// The message of the panic.
        message: Arc<str>,
    },
    /// PD has no keyspace with this name or id.
    KeyspaceNotFound {
        /// The name, or the id if that was given.
        name: Arc<str>,
    },
    /// A response violates the protocol. This is a bug in the server or in this client; please
    /// report it. The exception is [`is_txn_not_found`](Error::is_txn_not_found).
    Protocol {
        /// A description of the problem.
        message: Arc<str>,
    },
    /// A server lacks a feature that the call needs. Retrying does not help until the server is
    /// upgraded.
    Unsupported(Box<Unsupported>),
    /// PD has discarded changes that a [`Watch`](crate::Watch) needs. Read the present state, and
    /// watch from the revision after it.
    Compacted {
        /// The first revision that the watch has not returned.
        revision: i64,
    },
    /// The changes of one commit timestamp exceed the memory limit of a
    /// [`ChangeFeed`](crate::ChangeFeed). The feed has delivered all earlier changes. Resume at its
    /// checkpoint with a higher [`max_bytes`](crate::WatchRange::max_bytes), or skip the changes of
    /// this timestamp with `after(commit_ts)`.
    ChangesTooLarge {
        /// The commit timestamp.
        commit_ts: Timestamp,
        /// Bytes allowed.
        limit: usize,
    },
}

/// The category of an [`Error`], for matching without its details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A write conflict or a deadlock with another transaction.
    Conflict,
    /// A key exists that should not, or an assertion failed.
    Constraint,
    /// The transaction can't continue; a new one may succeed.
    Restart,
    /// The outcome of a commit or of an atomic raw write is not known.
    Undetermined,
    /// Regions, stores or PD could not be reached in time.
    Unavailable,
    /// Locks of other transactions could not be resolved in time.
    LockTimeout,
    /// The caller's deadline passed.
    DeadlineExceeded,
    /// A key, an entry, a request or a transaction is too large.
    TooLarge,
    /// An argument or option is invalid.
    InvalidArgument,
    /// The server rejected the request, sent an invalid response, or is not the kind of server that
    /// was expected.
    Server,
    /// The client, the transaction or a spawned task has ended.
    Closed,
}

impl Error {
    /// Whether a request was sent, and had no response in time.
    pub(crate) fn is_response_timeout(&self) -> bool {
        matches!(self, Error::Transport(failure) if failure.error.is_response_timeout())
    }

    /// Whether a new transaction that does the same may succeed (conflicts, deadlocks, locks that
    /// were lost). An [undetermined](Error::is_undetermined) commit is never retryable. Neither are
    /// the `…TooOld` errors, because a new transaction would take as long again.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Error::WriteConflict(_) | Error::Deadlock(_) | Error::Restart { .. }
        )
    }

    /// Whether the same call may succeed later: the cluster was not available in time, or a key
    /// stayed locked. A commit that fails with such an error has not taken effect; retry in a new
    /// transaction. A raw write may have taken effect.
    pub fn is_temporary(&self) -> bool {
        matches!(
            self.kind(),
            ErrorKind::Unavailable | ErrorKind::LockTimeout | ErrorKind::DeadlineExceeded
        )
    }

    /// Whether the transaction or the atomic raw write may or may not have taken effect.
    pub fn is_undetermined(&self) -> bool {
        matches!(self, Error::Undetermined(_))
    }

    /// Whether this is a write conflict or a deadlock.
    pub fn is_conflict(&self) -> bool {
        self.kind() == ErrorKind::Conflict
    }

    /// Returns the category of this error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::WriteConflict(_) | Error::Deadlock(_) => ErrorKind::Conflict,
            Error::KeyExists { .. } | Error::AssertionFailed(_) => ErrorKind::Constraint,
            Error::Locked(_) => ErrorKind::LockTimeout,
            Error::Restart { .. }
            | Error::TransactionTooOld { .. }
            | Error::SnapshotTooOld { .. } => ErrorKind::Restart,
            Error::Undetermined(_) => ErrorKind::Undetermined,
            Error::Transport(failure) if failure.error.is_permanent() => ErrorKind::Server,
            // Programs that fall back to another call match on this kind.
            Error::Unsupported(unsupported) if unsupported.feature == Feature::CompareAndDelete => {
                ErrorKind::InvalidArgument
            }
            Error::Pd { message, .. } if server_text::is_transient(message) => {
                ErrorKind::Unavailable
            }
            Error::Region(refusal) if refusal.error == ENTRY_TOO_LARGE => ErrorKind::TooLarge,
            Error::Unavailable(_)
            | Error::CommitTsLag { .. }
            | Error::Transport(_)
            | Error::NoReplica { .. }
            | Error::TooManyRequests { .. }
            | Error::Throttled { .. } => ErrorKind::Unavailable,
            Error::DeadlineExceeded(_) => ErrorKind::DeadlineExceeded,
            Error::KeyTooLarge { .. }
            | Error::EntryTooLarge { .. }
            | Error::ChangesTooLarge { .. }
            | Error::TransactionTooLarge { .. } => ErrorKind::TooLarge,
            Error::EmptyValue { .. }
            | Error::InvalidArgument { .. }
            | Error::KeyspaceNotFound { .. } => ErrorKind::InvalidArgument,
            Error::Aborted { .. }
            | Error::Region(_)
            | Error::Pd { .. }
            | Error::Compacted { .. }
            | Error::ClusterIdMismatch { .. }
            | Error::Protocol { .. }
            | Error::Unsupported(_) => ErrorKind::Server,
            Error::TransactionEnded | Error::Closed | Error::Panicked { .. } => ErrorKind::Closed,
        }
    }

    /// The region and the store that the error names, if any.
    pub(crate) fn region_and_store(&self) -> (Option<u64>, Option<u64>) {
        match self {
            Error::Transport(failure) => (failure.region, failure.store),
            Error::Region(refusal) => (Some(refusal.region), Some(refusal.store)),
            Error::NoReplica { region } => (Some(*region), None),
            _ => (None, None),
        }
    }

    /// Adds `cause` to a [`Error::DeadlineExceeded`] that has none. Returns other errors unchanged.
    pub(crate) fn or_last(mut self, cause: impl FnOnce() -> Error) -> Self {
        if let Error::DeadlineExceeded(exceeded) = &mut self
            && exceeded.last.is_none()
        {
            exceeded.last = Some(cause());
        }
        self
    }

    /// The error for the payload of a caught panic.
    pub(crate) fn panicked(payload: &(dyn std::any::Any + Send)) -> Self {
        let formatted = payload.downcast_ref::<String>().map(String::as_str);
        let message = formatted.or(payload.downcast_ref::<&str>().copied());
        Error::Panicked {
            message: message.unwrap_or("no message").into(),
        }
    }

    /// Sets the waiting time of an [`Error::Locked`]. Returns other errors unchanged.
    pub(crate) fn after_waiting(mut self, waited: Duration) -> Self {
        if let Error::Locked(lock) = &mut self {
            lock.waited = waited;
        }
        self
    }

    /// An [`Error::InvalidArgument`] with this message.
    pub fn invalid_argument(message: impl Into<Arc<str>>) -> Self {
        Error::InvalidArgument {
            message: message.into(),
        }
    }

    /// An [`Error::Protocol`] with this message.
    pub fn protocol(message: impl Into<Arc<str>>) -> Self {
        Error::Protocol {
            message: message.into(),
        }
    }
}

/// The details of a call that has exhausted its retries.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unavailable {
    /// The kind of backoff that used most of the budget, or `TikvServerBusy` if its own limit of 10
    /// minutes was reached.
    pub reason: BackoffKind,
    /// The number of attempts.
    pub attempts: u32,
    /// The total backoff time.
    pub waited: Duration,
    /// The last error before giving up.
    pub last: Error,
    /// The causes of the last attempts, oldest first.
    pub recent: Vec<Arc<str>>,
    /// Set if the call may have had too much to do for the time of its requests.
    advice: Option<Advice>,
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.reason {
            BackoffKind::TikvRpc => "TiKV server timeout",
            BackoffKind::TiflashRpc => "TiFlash server timeout",
            BackoffKind::TxnLock | BackoffKind::TxnLockFast | BackoffKind::LockTaken => {
                "resolve lock timeout"
            }
            BackoffKind::PdRpc => "PD could not serve the request",
            BackoffKind::RegionMiss | BackoffKind::RegionScheduling => "region is unavailable",
            BackoffKind::TikvServerBusy => "TiKV server is busy",
            BackoffKind::TiflashServerBusy => "TiFlash server is busy",
            BackoffKind::TikvDiskFull => "TiKV disk is full",
            BackoffKind::RegionRecoveryInProgress => "region is being recovered",
            BackoffKind::StaleCommand => "region is unavailable (its leader has changed)",
            BackoffKind::MaxTsNotSynced => {
                "region is unavailable (its new leader has no timestamp from PD yet)"
            }
            BackoffKind::CommitTsLag => "PD's clock is behind",
            BackoffKind::RegionNotInitialized => {
                "region is unavailable (a replica has no data yet)"
            }
            BackoffKind::IsWitness => "region is unavailable (a witness replica has no data)",
        };
        write!(
            f,
            "{what}: gave up after {} attempts and {:?} of backoff; last cause: {}",
            self.attempts, self.waited, self.last
        )?;
        match self.advice {
            Some(advice) => write!(f, "; {advice}"),
            None => Ok(()),
        }
    }
}

impl Unavailable {
    /// An error after `attempts` attempts and `waited` of backoff, most of it because of `reason`.
    pub fn new(
        reason: BackoffKind,
        attempts: u32,
        waited: Duration,
        last: Error,
        recent: Vec<Arc<str>>,
    ) -> Self {
        Unavailable {
            reason,
            attempts,
            waited,
            last,
            recent,
            advice: None,
        }
    }
}

/// The details of a call whose deadline has passed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadlineExceeded {
    /// The wait that the deadline ended.
    pub waiting_for: Why,
    /// The number of attempts.
    pub attempts: u32,
    /// The last error before the deadline, if any.
    pub last: Option<Error>,
    /// Set if the call may have had too much to do for its time.
    advice: Option<Advice>,
}

impl DeadlineExceeded {
    /// The deadline passed while waiting for `waiting_for`.
    pub fn new(waiting_for: Why, attempts: u32, last: Option<Error>) -> Self {
        DeadlineExceeded {
            waiting_for,
            attempts,
            last,
            advice: None,
        }
    }
}

impl fmt::Display for DeadlineExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "deadline exceeded while waiting for {}",
            self.waiting_for
        )?;
        if self.waiting_for == Why::RangeTask {
            f.write_str("; raise the client's timeout, or lower `regions_per_task` and `concurrency`, and resume from the last checkpoint")?;
        }
        if self.attempts > 0 {
            write!(f, ", attempt {}", self.attempts)?;
        }
        if let Some(last) = &self.last {
            write!(f, "; last cause: {last}")?;
        }
        match self.advice {
            Some(advice) => write!(f, "; {advice}"),
            None => Ok(()),
        }
    }
}

/// A transport error, with the destination of the request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestFailure {
    /// The region of the request, if any.
    pub region: Option<u64>,
    /// The TiKV store, `None` for PD.
    pub store: Option<u64>,
    /// The transport error.
    pub error: TransportError,
    /// The kind of server, if its address was learned from PD and has never been reached.
    advertiser: Option<Advertiser>,
}

impl fmt::Display for RequestFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.store {
            Some(store) => write!(f, "store {store}: {}", self.error),
            None => write!(f, "PD: {}", self.error),
        }?;
        if let Some(advice) = self.advertiser {
            write!(f, "; {advice}")?;
        }
        Ok(())
    }
}

/// A transport failure: the request got no response, or an unreadable one.
///
/// The driver alone knows whether the request may have reached the server; it reports this in
/// [`TransportError::may_have_been_sent`], which decides whether a commit without a response is
/// undetermined.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TransportError {
    /// The address is invalid, the server speaks another protocol, or the TLS settings do not
    /// match. Retrying does not help. The request was not sent.
    Address {
        /// The address.
        address: Arc<str>,
        /// A description of the problem.
        message: Arc<str>,
    },
    /// No connection could be made, or the host name can't be resolved. The request was not sent.
    Connect {
        /// The address of the server.
        address: Arc<str>,
        /// The reason.
        message: Arc<str>,
    },
    /// No response arrived before the deadline.
    Deadline {
        /// The address of the server.
        address: Arc<str>,
        /// Whether the request may have left this process.
        sent: bool,
    },
    /// The stream or connection broke.
    Broken {
        /// The address of the server.
        address: Arc<str>,
        /// The reason.
        message: Arc<str>,
        /// Whether the request may have left this process.
        sent: bool,
    },
    /// The server returned a gRPC status instead of a message.
    Status {
        /// The address of the server.
        address: Arc<str>,
        /// The gRPC code.
        code: u32,
        /// The message of the status.
        message: Arc<str>,
    },
    /// The response can't be decoded, or is of the wrong type for the request.
    Decode {
        /// The address of the server.
        address: Arc<str>,
        /// A description of the problem.
        message: Arc<str>,
    },
    /// An interceptor of the caller refused the request, which was not sent; or the driver refused
    /// the response to a read as too large.
    Refused(Box<Error>),
    /// The driver has been closed.
    Closed {
        /// Whether the request may have left this process.
        sent: bool,
    },
}

impl TransportError {
    /// Whether the server may have received, and executed, the request. It is `false` for a read
    /// whose response was [refused](Self::Refused), since that has changed no data.
    pub fn may_have_been_sent(&self) -> bool {
        match self {
            TransportError::Address { .. }
            | TransportError::Connect { .. }
            | TransportError::Refused(_) => false,
            TransportError::Deadline { sent, .. }
            | TransportError::Broken { sent, .. }
            | TransportError::Closed { sent } => *sent,
            // A store refuses the name in the client's certificate before it reads the request.
            TransportError::Status { code, message, .. } => {
                *code != UNAUTHENTICATED || !ServerText::CommonNameRefused.is_in(message)
            }
            TransportError::Decode { .. } => true,
        }
    }

    /// Whether the request was sent, and its time ran out here or at the server.
    pub(crate) fn is_response_timeout(&self) -> bool {
        matches!(
            self,
            TransportError::Deadline { sent: true, .. }
                | TransportError::Status {
                    code: DEADLINE_EXCEEDED,
                    ..
                }
        )
    }

    /// Whether the server does not implement the method.
    pub(crate) fn is_unimplemented(&self) -> bool {
        matches!(self, TransportError::Status { code, .. } if *code == UNIMPLEMENTED)
    }

    /// Whether the same request to the same address will always fail.
    fn is_permanent(&self) -> bool {
        self.is_unimplemented() || matches!(self, TransportError::Address { .. })
    }

    /// The failure of a request to a store, or to PD for `None`.
    pub(crate) fn at(self, store: Option<u64>) -> Error {
        match self {
            TransportError::Closed { .. } => Error::Closed,
            TransportError::Refused(error) => *error,
            error => Error::Transport(Box::new(RequestFailure {
                region: None,
                store,
                error,
                advertiser: None,
            })),
        }
    }
}

/// The name of the region error for a request that is too large.
pub(crate) const ENTRY_TOO_LARGE: &str = "raft_entry_too_large";
/// The name of the region error for a version of the transaction protocol that a store rejects.
pub(crate) const INCOMPATIBLE_REQUEST: &str = "incompatible_request";

/// A region error returned by TiKV.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "RegionError")]
pub struct RegionRefusal {
    /// The region.
    pub region: u64,
    /// The store.
    pub store: u64,
    /// The name of TiKV's region error.
    pub error: &'static str,
    /// TiKV's error message.
    pub message: Arc<str>,
}

impl RegionRefusal {
    /// Creates the region error `error` that `store` returned for `region`.
    pub fn new(region: u64, store: u64, error: &'static str, message: impl Into<Arc<str>>) -> Self {
        RegionRefusal {
            region,
            store,
            error,
            message: message.into(),
        }
    }
}

impl fmt::Display for RegionRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RegionRefusal {
            region,
            store,
            error,
            message,
        } = self;
        write!(
            f,
            "store {store} refused the request for region {region}: {error}"
        )?;
        if !message.is_empty() && **message != **error {
            write!(f, " ({})", Escaped::new(message))?;
        }
        if let Some(step) = refusal::step_after_region_error(error) {
            write!(f, "; {step}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
