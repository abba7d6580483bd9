//! The one public error, and what it tells the caller to do.
//!
//! An error answers three questions: what happened (the variant and its fields), what now
//! ([`Error::is_retryable`], [`Error::is_temporary`], [`Error::is_undetermined`]), and what was tried
//! ([`Unavailable`] carries the attempts and the last cause). No type of a transport, a runtime or
//! the wire is in it. It is cheap to clone and one cache line long: rare contents are boxed.

mod advertised;
mod conflict;
pub(crate) mod limit;
pub(crate) mod refusal;
mod unsupported;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::advertised::Advertiser;
pub use self::conflict::{
    AssertionFailed, ConflictReason, Deadlock, Locked, WaitFor, WriteConflict,
};
pub use self::unsupported::{Feature, Unsupported};
use super::key::Key;
use super::time::Timestamp;
pub use super::wait_reason::{BackoffKind, Why};

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Another transaction committed a write to a key after this one began, or a newer transaction holds a lock on the
    /// key. Retry in a new transaction.
    #[error("{0}")]
    WriteConflict(Box<WriteConflict>),
    /// A key that was to be inserted is there already.
    #[error("key {key} already exists")]
    KeyExists {
        /// The key.
        key: Key,
    },
    /// Waiting for this lock would cause a deadlock. The lock was not taken; earlier locks and writes remain. Roll
    /// back, and begin again.
    #[error("{0}")]
    Deadlock(Box<Deadlock>),
    /// Another transaction holds a lock on a key, and kept it for longer than the call could wait.
    #[error("{0}")]
    Locked(Box<Locked>),
    /// A key is not what an assertion said it would be.
    #[error("{0}")]
    AssertionFailed(Box<AssertionFailed>),
    /// TiKV says that the transaction can't go on but that a new one may succeed.
    #[error("transaction aborted, retry in a new one: {message}")]
    Restart {
        /// The reason, with TiKV's name for it if there is one.
        message: Arc<str>,
    },
    /// TiKV rejected the request with an error that is not retryable.
    #[error("TiKV rejected the request: {message}")]
    Aborted {
        /// The reason, TiKV's name for it if there is one, and the next step.
        message: Arc<str>,
    },
    /// The outcome is unknown: the response to a commit or to an atomic raw write was lost. It may have taken effect,
    /// or may still do so, so a retry may apply the writes twice, and a read right afterwards does not settle it.
    ///
    /// Store a request id with the writes, and let the retry check for it under a lock
    /// ([`get_for_update`](crate::Transaction::get_for_update)). To learn the outcome without a retry, wait until the
    /// transaction's locks have expired, and then read a value that only it could have written.
    #[error("{0}")]
    Undetermined(Box<Undetermined>),
    /// A region, a store or PD could not serve the call until its retries were used up.
    #[error("{0}")]
    Unavailable(Box<Unavailable>),
    /// The caller's deadline passed.
    #[error("{0}")]
    DeadlineExceeded(Box<DeadlineExceeded>),
    /// A request failed with a transport error.
    #[error("{0}")]
    Transport(Box<RequestFailure>),
    /// No replica of a region is available: its stores do not respond, or the region has changed.
    #[error("no replica of region {region} is available")]
    NoReplica {
        /// The region.
        region: u64,
    },
    /// The client has reached one of its limits, which the message names: `Config::stores.max_in_flight`,
    /// `Config::txn.max_background_tasks` or `Config::requests.max_queued_bytes`.
    #[error("{}", limit::message(*.store, *.limit))]
    TooManyRequests {
        /// The store. The limits of the whole client have none: 0 stands for tasks, and `u64::MAX` for bytes.
        store: u64,
        /// How many requests, tasks or bytes are allowed; `u32::MAX` if more.
        limit: u32,
    },
    /// The resource group of the call has too few request units left. The request was not sent.
    #[error("resource group {resource_group} is out of request units; {}", next_units(.wait))]
    Throttled {
        /// The group.
        resource_group: Arc<str>,
        /// When there would be enough; `None` if PD grants none.
        wait: Option<Duration>,
    },
    /// A store refused a request for a region, and the client does not retry it: the request is too large, the
    /// region is in a flashback, or the request named a region epoch that is outdated. As the cause of
    /// another error, it can be any of TiKV's region errors.
    #[error("{0}")]
    Region(Box<RegionRefusal>),
    /// PD answered with an error, or with something that can't be used.
    #[error("PD request {call} failed: {message}")]
    Pd {
        /// Which call.
        call: &'static str,
        /// PD's own words.
        message: Arc<str>,
    },
    /// PD belongs to another cluster than when the client connected. The client is
    /// of no more use.
    #[error(
        "cluster id mismatch: PD at {from} belongs to cluster {got}, this client to {expected}; check the addresses, and connect a new client"
    )]
    ClusterIdMismatch {
        /// The cluster of this client.
        expected: u64,
        /// The cluster that answered.
        got: u64,
        /// Who answered.
        from: Arc<str>,
    },
    /// A key exceeds the maximum key size (`Config::requests.max_key_bytes`). Nothing was stored or sent.
    #[error(
        "key is {size} bytes, the limit is {limit} (Config::requests.max_key_bytes, minus the encoding overhead)"
    )]
    KeyTooLarge {
        /// Bytes of the key.
        size: usize,
        /// Bytes allowed.
        limit: usize,
    },
    /// A key and its value are larger than an entry may be. Nothing was stored or sent.
    #[error(
        "entry of {size} bytes at key {key} is too large, the limit is {limit} (Config::txn.max_entry_bytes)"
    )]
    EntryTooLarge {
        /// The key.
        key: Key,
        /// Bytes of key and value.
        size: usize,
        /// Bytes allowed.
        limit: usize,
    },
    /// All writes of a transaction together are larger than allowed.
    #[error(
        "transaction of {size} bytes is too large, the limit is {limit} (Config::txn.max_bytes); pipelined \
         transactions have no size limit"
    )]
    TransactionTooLarge {
        /// Bytes of all keys and values.
        size: usize,
        /// Bytes allowed.
        limit: usize,
    },
    /// A pipelined transaction was given an empty value. TiKV cannot tell a flushed empty value from a deletion. All
    /// other transactions store empty values.
    #[error(
        "the value of key {key} is empty, which a pipelined transaction can't store; store at least one byte, or use \
         an ordinary transaction"
    )]
    EmptyValue {
        /// The key.
        key: Key,
    },
    /// The transaction has ended already.
    #[error("the transaction has been committed or rolled back already")]
    TransactionEnded,
    /// The transaction began longer ago than a transaction may take.
    #[error(
        "the transaction is too old: it began {age:?} ago, the limit is {limit:?} (Config::txn.max_age)"
    )]
    TransactionTooOld {
        /// How long ago it began.
        age: Duration,
        /// How long it may take.
        limit: Duration,
    },
    /// PD's clock is too far behind the timestamp after which the transaction was to be committed
    /// ([`set_commit_after`](crate::Transaction::set_commit_after)).
    #[error(
        "PD's clock is {} ms behind timestamp {wanted}, after which this transaction must commit (because of \
         `set_commit_after` or of TiKV); retry later",
        ms_between(.commit_ts, .wanted)
    )]
    CommitTsLag {
        /// What PD granted.
        commit_ts: Timestamp,
        /// What it had to be above.
        wanted: Timestamp,
    },
    /// The version is below the GC safe point, so values of it may be missing: read a newer one. A
    /// transaction that began there can't be committed, since conflicts with it may go unnoticed:
    /// begin again.
    #[error(
        "the snapshot of {start_ts} is too old: the GC safe point is {safe_point}, {} ms later; use a new snapshot \
         or transaction, or set a GC barrier before long reads",
        ms_between(.start_ts, .safe_point)
    )]
    SnapshotTooOld {
        /// The version that was read, or at which the transaction began.
        start_ts: Timestamp,
        /// The safe point of the cluster's transactions.
        safe_point: Timestamp,
    },
    /// An argument or a combination of options makes no sense.
    #[error("invalid argument: {message}")]
    InvalidArgument {
        /// What is wrong.
        message: Arc<str>,
    },
    /// The client is closed, or the runtime on which it was connected has ended. Tests that each
    /// start their own runtime must each connect their own client.
    #[error("the client is closed, or the runtime on which it was connected has ended")]
    Closed,
    /// A [spawned task](crate::Runtime::spawn) or a [`commit_check`](crate::TransactionOptions::commit_check) has
    /// panicked.
    #[error("a task or callback of the application has panicked: {message}")]
    Panicked {
        /// The message of the panic.
        message: Arc<str>,
    },
    /// PD knows no keyspace of this name or id.
    #[error(
        "keyspace {name} does not exist; `pd-ctl keyspace create` makes one, if TiKV has storage.api-version = 2"
    )]
    KeyspaceNotFound {
        /// The name, or the id if that was given.
        name: Arc<str>,
    },
    /// A response violates the protocol. This is a bug in the server or in this client; please report it.
    #[error("invalid response from TiKV or PD: {message}")]
    Protocol {
        /// What is wrong with it.
        message: Arc<str>,
    },
    /// A server lacks a feature that the call needs. Retrying does not help until the server is upgraded.
    #[error("{0}")]
    Unsupported(Box<Unsupported>),
}

fn ms_between(earlier: &Timestamp, later: &Timestamp) -> u64 {
    later.physical_ms().saturating_sub(earlier.physical_ms())
}

fn next_units(wait: &Option<Duration>) -> String {
    match wait {
        Some(wait) => format!("retry in {wait:.1?}"),
        None => "PD grants no request units; check the fill rate of the group".into(),
    }
}

/// What sort of failure an [`Error`] is, for `match`ing without its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A write conflict or a deadlock with another transaction.
    Conflict,
    /// A key exists that should not, or an assertion failed.
    Constraint,
    /// The transaction can't go on; a new one can.
    Restart,
    /// The outcome of a commit is not known.
    Undetermined,
    /// Regions, stores or PD could not be reached in time.
    Unavailable,
    /// Locks of others could not be resolved in time.
    LockTimeout,
    /// The caller's deadline passed.
    DeadlineExceeded,
    /// Too large.
    TooLarge,
    /// The caller asked for something that makes no sense.
    InvalidArgument,
    /// The server rejected the request, sent an invalid response, or is not the kind of server that was expected.
    Server,
    /// The client, the transaction or a spawned task has ended.
    Closed,
}

impl Error {
    /// Whether a new transaction that does the same may succeed (conflicts, deadlocks, locks that
    /// were lost). An [undetermined](Error::is_undetermined) commit never is. Neither are the `…TooOld` errors:
    /// the transaction would take as long again.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Error::WriteConflict(_) | Error::Deadlock(_) | Error::Restart { .. }
        )
    }

    /// Whether the same call may succeed later: the cluster was not available in time, or a key
    /// stayed locked. A commit that fails with such an error has not taken effect; retry in a new transaction.
    /// A raw write may have taken effect.
    pub fn is_temporary(&self) -> bool {
        matches!(
            self.kind(),
            ErrorKind::Unavailable | ErrorKind::LockTimeout | ErrorKind::DeadlineExceeded
        )
    }

    /// Whether the transaction may or may not be committed.
    pub fn is_undetermined(&self) -> bool {
        matches!(self, Error::Undetermined(_))
    }

    /// Whether this is a write conflict or a deadlock.
    pub fn is_conflict(&self) -> bool {
        self.kind() == ErrorKind::Conflict
    }

    /// What sort of failure this is.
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
            | Error::TransactionTooLarge { .. } => ErrorKind::TooLarge,
            Error::EmptyValue { .. }
            | Error::InvalidArgument { .. }
            | Error::KeyspaceNotFound { .. } => ErrorKind::InvalidArgument,
            Error::Aborted { .. }
            | Error::Region(_)
            | Error::Pd { .. }
            | Error::ClusterIdMismatch { .. }
            | Error::Protocol { .. }
            | Error::Unsupported(_) => ErrorKind::Server,
            Error::TransactionEnded | Error::Closed | Error::Panicked { .. } => ErrorKind::Closed,
        }
    }

    /// The region and the store that it speaks of, if it does.
    pub(crate) fn place(&self) -> (Option<u64>, Option<u64>) {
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

    /// Says in a [`Error::Locked`] how long the call waited. Returns other errors unchanged.
    pub(crate) fn after_waiting(mut self, waited: Duration) -> Self {
        if let Error::Locked(lock) = &mut self {
            lock.waited = waited;
        }
        self
    }

    /// An [`Error::InvalidArgument`] that says `message`.
    pub fn invalid_argument(message: impl Into<Arc<str>>) -> Self {
        Error::InvalidArgument {
            message: message.into(),
        }
    }

    /// An [`Error::Protocol`] that says `message`.
    pub fn protocol(message: impl Into<Arc<str>>) -> Self {
        Error::Protocol {
            message: message.into(),
        }
    }
}

/// A commit or a raw compare-and-swap whose outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Undetermined {
    /// When the transaction began, zero for a request that belongs to none.
    pub start_ts: Timestamp,
    /// The commit timestamp that was tried, zero if there was none.
    pub commit_ts: Timestamp,
    /// What went wrong last.
    pub cause: Error,
}

impl Undetermined {
    /// The outcome of the transaction that began at `start_ts` is not known because of `cause`.
    pub fn new(start_ts: Timestamp, commit_ts: Timestamp, cause: Error) -> Self {
        Undetermined {
            start_ts,
            commit_ts,
            cause,
        }
    }
}

impl fmt::Display for Undetermined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("execution result undetermined: ")?;
        let (start_ts, commit_ts) = (self.start_ts, self.commit_ts);
        match start_ts.is_zero() {
            true => f.write_str("the request may have taken effect")?,
            false => {
                let transaction = "the transaction with start timestamp";
                write!(f, "{transaction} {start_ts} may be committed")?;
            }
        }
        if !commit_ts.is_zero() {
            write!(f, " at {commit_ts}")?;
        }
        write!(
            f,
            "; repeat it only if that is safe, since it may still take effect after a read ({})",
            self.cause
        )
    }
}

/// Retries that were used up.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unavailable {
    /// The kind of backoff that used most of the budget, or `TikvServerBusy` if its own limit of 10 minutes was reached.
    pub reason: BackoffKind,
    /// How often it was tried.
    pub attempts: u32,
    /// The total backoff time.
    pub waited: Duration,
    /// The last error before giving up.
    pub last: Error,
    /// The causes of the last attempts, oldest first.
    pub recent: Vec<Arc<str>>,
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
        )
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
        }
    }
}

/// A caller's deadline that passed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadlineExceeded {
    /// What was being waited for.
    pub waiting_for: Why,
    /// How often it had been tried.
    pub attempts: u32,
    /// The last error before, if there was one.
    pub last: Option<Error>,
}

impl DeadlineExceeded {
    /// The deadline passed while waiting for `waiting_for`.
    pub fn new(waiting_for: Why, attempts: u32, last: Option<Error>) -> Self {
        DeadlineExceeded {
            waiting_for,
            attempts,
            last,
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
            f.write_str("; raise the client's timeout, or lower `regions_per_task` and resume from the last checkpoint")?;
        }
        if self.attempts > 0 {
            write!(f, ", attempt {}", self.attempts)?;
        }
        match &self.last {
            Some(last) => write!(f, "; last cause: {last}"),
            None => Ok(()),
        }
    }
}

/// A request that failed on its way, and where it went.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestFailure {
    /// The region that it was for, if it was for one.
    pub region: Option<u64>,
    /// The TiKV store, `None` for PD.
    pub store: Option<u64>,
    /// What happened.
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
        self.advertiser
            .map_or(Ok(()), |advice| write!(f, "; {advice}"))
    }
}

/// A transport failure: the request got no response, or an unreadable one.
///
/// The driver alone knows whether the request may have reached the server; it reports this in
/// [`TransportError::may_have_been_sent`], which decides whether a commit without a response is undetermined.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    /// The address is invalid, or leads to a server that speaks another protocol, or TLS does not fit.
    /// Retrying does not help. The request was not sent.
    #[error("cannot use the address {address}: {message}")]
    Address {
        /// The address.
        address: Arc<str>,
        /// What is wrong with it.
        message: Arc<str>,
    },
    /// No connection could be made, or the host's name is not known. The request was not sent.
    #[error("cannot connect to {address}: {message}")]
    Connect {
        /// Where to.
        address: Arc<str>,
        /// Why not.
        message: Arc<str>,
    },
    /// No answer came in time.
    #[error("no response from {address} within the deadline")]
    Deadline {
        /// From whom.
        address: Arc<str>,
        /// Whether the request may have left this process.
        sent: bool,
    },
    /// The stream or connection broke.
    #[error("the connection to {address} broke: {message}")]
    Broken {
        /// To whom.
        address: Arc<str>,
        /// How.
        message: Arc<str>,
        /// Whether the request may have left this process.
        sent: bool,
    },
    /// The server answered with a gRPC status instead of a message.
    #[error("{address} answered with gRPC status {code}: {message}")]
    Status {
        /// Who.
        address: Arc<str>,
        /// The gRPC code.
        code: u32,
        /// The status' message.
        message: Arc<str>,
    },
    /// An answer came that can't be read, or is of another kind than asked for.
    #[error("cannot decode the response from {address}: {message}")]
    Decode {
        /// From whom.
        address: Arc<str>,
        /// What is wrong with it.
        message: Arc<str>,
    },
    /// An interceptor of the caller refused the request, which was not sent.
    #[error("{0}")]
    Refused(Box<Error>),
    /// The driver has been closed.
    #[error("the transport is closed")]
    Closed {
        /// Whether the request may have left this process.
        sent: bool,
    },
}

impl TransportError {
    /// Whether the server may have received, and executed, the request.
    pub fn may_have_been_sent(&self) -> bool {
        match self {
            TransportError::Address { .. }
            | TransportError::Connect { .. }
            | TransportError::Refused(_) => false,
            TransportError::Deadline { sent, .. }
            | TransportError::Broken { sent, .. }
            | TransportError::Closed { sent } => *sent,
            TransportError::Status { .. } | TransportError::Decode { .. } => true,
        }
    }
}

impl TransportError {
    /// Whether the server answered that it has no such method.
    pub(crate) fn is_unimplemented(&self) -> bool {
        const UNIMPLEMENTED: u32 = 12;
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

/// A store's refusal to serve a request for a region.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegionRefusal {
    /// The region.
    pub region: u64,
    /// The store.
    pub store: u64,
    /// The name of TiKV's region error.
    pub error: &'static str,
    /// TiKV's own words.
    pub message: Arc<str>,
}

impl RegionRefusal {
    /// Store `store` refused a request for region `region` with `error`.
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
            write!(f, " ({message})")?;
        }
        refusal::step_after_region_error(error).map_or(Ok(()), |step| write!(f, "; {step}"))
    }
}

#[cfg(test)]
mod tests;
