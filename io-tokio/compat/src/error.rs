//! The error type of `tikv-client`, and the mapping of native errors to it.

use tikv::Error as Native;
use tikv::error::{BackoffKind, ConflictReason, Escaped, TransportError, Why};
use tikv::request::proto::kvrpcpb::write_conflict::Reason;
use tonic::{Code, Status};

use crate::proto::{self, ProtoKeyError, ProtoLockInfo, ProtoRegionError};
use crate::range::BoundRange;
use crate::server_words;

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

/// The error of a call. It has all variants of `tikv-client`; those marked *unused* exist only so
/// that programs which name them compile.
///
/// Programs search the texts of errors. So a text has the identifying words of `tikv-client` and of
/// the servers, and then the explanation of the native client.
#[derive(Debug, thiserror::Error)]
#[allow(clippy::large_enum_variant, missing_docs)]
pub enum Error {
    /// Unused.
    #[error("Unimplemented feature: not implemented")]
    Unimplemented,
    /// The transaction has read or written a value of the key that it inserts.
    #[error("Duplicate key insertion: the inserted key exists already")]
    DuplicateKeyInsertion,
    /// Another transaction held a lock for longer than the call could wait.
    #[error("Failed to resolve lock: a key is locked by another transaction: {0:?}")]
    ResolveLockError(Vec<ProtoLockInfo>),
    /// Unused.
    #[error(
        "Invalid operation for this type of transaction: the call does not apply to this type of transaction"
    )]
    InvalidTransactionType,
    /// A commit or a rollback has begun, or the transaction is read-only and has neither.
    #[error(
        "Cannot read or write data after any attempt to commit or roll back the transaction: the transaction has ended, or is read-only"
    )]
    OperationAfterCommitError,
    /// Unused: a one-phase commit falls back to two phases.
    #[error("1PC transaction could not be committed: the one-phase commit failed")]
    OnePcFailure,
    /// A heartbeat was requested for a transaction without keys.
    #[error("the transaction has no primary key")]
    NoPrimaryKey,
    /// The raw call needs an atomic client, or one that is not atomic.
    #[error(
        "The operation is not supported in current mode: the call is not supported in this mode of the client; see `with_atomic_for_cas` for the atomic mode"
    )]
    UnsupportedMode,
    /// Unused.
    #[error(
        "no current_regions in the EpochNotMatch error: TiKV reported an outdated region epoch without the current regions"
    )]
    NoCurrentRegions,
    /// Unused.
    #[error("entry is not found in the region cache: the region is not cached")]
    EntryNotFoundInRegionCache,
    /// Unused.
    #[error("IO error: I/O failed: {0}")]
    Io(#[from] std::io::Error),
    /// Unused.
    #[error("tokio channel error: a channel was closed: {0}")]
    Channel(#[from] tokio::sync::oneshot::error::RecvError),
    /// A store has never been reached. It has the native error.
    #[error("gRPC error: transport error: cannot connect: {0}")]
    Grpc(#[source] Native),
    /// A request to a store failed or timed out.
    #[error("gRPC api error: status: {code:?}, a request failed: {0}", code = .0.code())]
    GrpcAPI(#[from] Status),
    /// Unused.
    #[error("url error: invalid address: {0}")]
    Url(#[from] tonic::codegen::http::uri::InvalidUri),
    /// Unused.
    #[error("oneshot channel was canceled: cancelled: {0}")]
    Canceled(Native),
    /// A region was not available, or refused the request.
    #[error("Region error: {}region error: {}", .0.describe_fields(), Escaped::new(&.0.message))]
    RegionError(Box<ProtoRegionError>),
    /// The commit or the atomic write may have taken effect, or may still do so.
    #[error(
        "Whether the transaction is committed or not is undetermined: the outcome is undetermined: {0}"
    )]
    UndeterminedError(Box<Error>),
    /// TiKV's error for one key, such as its refusal to commit the primary.
    #[error("{0:?}")]
    KeyError(Box<ProtoKeyError>),
    /// The errors of a raw write of many keys, a rollback, a heartbeat or a clean-up of locks.
    #[error("Multiple errors: {0:?}")]
    ExtractedErrors(Vec<Error>),
    /// The errors in a response, such as the write conflict of a commit.
    #[error("Multiple key errors: {0:?}")]
    MultipleKeyErrors(Vec<Error>),
    /// No column family has this name.
    #[error("Unsupported column family {name}: there is no column family {name}; use default, lock or write", name = Escaped::new(.0))]
    ColumnFamilyError(String),
    /// Unused.
    #[error("Failed to join tokio tasks: a task failed: {0}")]
    JoinError(#[from] tokio::task::JoinError),
    /// Unused.
    #[error("Region is not found for key: no region holds the key {key:?}")]
    RegionForKeyNotFound { key: Vec<u8> },
    /// Unused.
    #[error("Region is not found for range: no region holds the range {range:?}")]
    RegionForRangeNotFound { range: BoundRange },
    /// Unused.
    #[error(
        "Region {region_id} is not found in the response: PD did not return region {region_id}"
    )]
    RegionNotFoundInResponse { region_id: u64 },
    /// Unused.
    #[error("Leader of region {id} is not found: region {id} has no leader", id = .region.id)]
    LeaderNotFound { region: proto::RegionVerId },
    /// The limit of a raw scan is too high.
    #[error(
        "Limit {limit} exceeds max scan limit {max_limit}: the limit of the scan is {limit}, the maximum is {max_limit}"
    )]
    MaxScanLimitExceeded { limit: u32, max_limit: u32 },
    /// The version requirement of a coprocessor is malformed.
    #[error("Invalid Semver string: invalid version requirement: {0}")]
    InvalidSemver(semver::Error),
    /// TiKV refused a raw request.
    #[error("Kv error. {}", Escaped::new(.message))]
    KvError { message: String },
    /// Any other failure, such as one of PD.
    #[error("{}", Escaped::new(.message))]
    InternalError { message: String },
    /// An argument is invalid.
    #[error("{}", Escaped::new(.0))]
    StringError(String),
    /// A pessimistic transaction could not lock a key. `success_keys` is always empty. A write
    /// conflict has one of [these causes](crate::Transaction#plain-reads-in-a-pessimistic-transaction).
    #[error("PessimisticLock error: {inner:?}; cannot lock a key: {}", explanation(.inner))]
    PessimisticLockError {
        inner: Box<Error>,
        success_keys: Vec<Vec<u8>>,
    },
    /// PD has no keyspace of this name.
    #[error("Keyspace not found: {name}: keyspace {name} does not exist (ErrKeyspaceNotFound: keyspace does not exist)", name = Escaped::new(.0))]
    KeyspaceNotFound(String),
    /// Unused.
    #[error("Transaction not found error: transaction {} was not found", .0.start_ts)]
    TxnNotFound(proto::TxnNotFound),
    /// A blocking call was made inside of a tokio runtime.
    #[error(
        "Nested Tokio runtime detected: a blocking call cannot run inside of a tokio runtime; use `TransactionClient`{0}"
    )]
    NestedRuntimeError(String),
}

/// The part of an error's text that its `Debug` form lacks.
fn explanation(error: &Error) -> String {
    match error {
        Error::MultipleKeyErrors(_) => "Multiple key errors".into(),
        other => other.to_string(),
    }
}

impl Error {
    /// The error of a rollback that comes too late. Released programs take every other variant for
    /// proof that nothing is committed. The inner error is that of `tikv-client`.
    pub(crate) fn rollback_of_committed(commit_ts: tikv::Timestamp) -> Self {
        let refusal = ProtoKeyError {
            abort: format!("Committed: the transaction was committed at {commit_ts}"),
            ..Default::default()
        };
        Self::UndeterminedError(Self::ExtractedErrors(vec![refusal.into()]).into())
    }
}

impl From<ProtoRegionError> for Error {
    fn from(error: ProtoRegionError) -> Self {
        Self::RegionError(error.into())
    }
}

impl From<ProtoKeyError> for Error {
    fn from(error: ProtoKeyError) -> Self {
        Self::KeyError(error.into())
    }
}

impl From<semver::Error> for Error {
    fn from(error: semver::Error) -> Self {
        Self::InvalidSemver(error)
    }
}

impl From<Native> for Error {
    /// Converts as for a transaction, so that `?` works on native calls.
    fn from(error: Native) -> Self {
        Call::Txn.error(error)
    }
}

/// The end of the text of a call whose last request got no response.
const TIMEOUT_ADVICE: &str =
    "; if the store is healthy, this request or its response needs more than `Config::timeout`";

/// The kind of a call, which decides how `tikv-client` wraps its errors.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Call {
    Txn,
    Commit,
    /// A call that removes or extends locks.
    LockMaintenance,
    /// A call of a pessimistic transaction that locks keys.
    Lock,
    Raw,
    RawBatchWrite,
}

impl Call {
    /// Maps a native error. The variant follows from its cause; the text is that of the whole.
    pub(crate) fn error(self, native: Native) -> Error {
        let text = text_of(&native);
        let key_error = |fill: &dyn Fn(&mut ProtoKeyError)| {
            let mut error = ProtoKeyError::default();
            match native.is_retryable() {
                true => error.retryable = text.clone(),
                false => error.abort = text.clone(),
            }
            fill(&mut error);
            match self {
                // Only the commit of a key fails with this error of TiKV, never a prewrite.
                Call::Commit if error.retryable.contains("TxnLockNotFound") => error.into(),
                Call::LockMaintenance => Error::ExtractedErrors(vec![error.into()]),
                _ => Error::MultipleKeyErrors(vec![error.into()]),
            }
        };
        let region_error = |name, text| ProtoRegionError::named(name, text).into();
        let error = match cause(&native) {
            Native::Undetermined(_) => {
                return Error::UndeterminedError(Box::new(Status::unknown(text).into()));
            }
            Native::TransactionEnded => return Error::OperationAfterCommitError,
            cause if is_of_pd(cause) => return Error::InternalError { message: text },
            Native::KeyspaceNotFound { name } => Error::KeyspaceNotFound(name.to_string()),
            Native::InvalidArgument { .. } => Error::StringError(text),
            Native::Aborted { .. } | Native::KeyTooLarge { .. } if self == Call::Raw => {
                Error::MultipleKeyErrors(vec![Error::KvError { message: text }])
            }
            Native::Aborted { .. } | Native::KeyTooLarge { .. } if self == Call::RawBatchWrite => {
                Error::ExtractedErrors(vec![Error::KvError { message: text }])
            }
            Native::WriteConflict(conflict) => key_error(&|error| {
                error.conflict = Some(proto::WriteConflict {
                    start_ts: conflict.start_ts.into(),
                    conflict_ts: conflict.conflict_start_ts.into(),
                    key: conflict.key.to_vec(),
                    primary: conflict.primary.to_vec(),
                    conflict_commit_ts: conflict.conflict_commit_ts.into(),
                    reason: reason(conflict.reason).into(),
                });
            }),
            Native::KeyExists { key } => key_error(&|error| {
                error.abort.clear();
                error.already_exist = Some(proto::AlreadyExist { key: key.to_vec() });
            }),
            Native::Deadlock(deadlock) => key_error(&|error| {
                let (lock_ts, lock_key) = (deadlock.held_by.into(), deadlock.key.to_vec());
                error.retryable.clear();
                error.deadlock = Some(proto::Deadlock { lock_ts, lock_key });
            }),
            // Programs search the text for TiKV's name of the error.
            Native::KeyTooLarge { .. } => key_error(&|it| it.abort.insert_str(0, "KeyTooLarge: ")),
            // TiKV reports a lost pessimistic lock in `abort`, where retry loops look for it.
            Native::Restart { message } if message.contains("PessimisticLock") => {
                key_error(&|error| error.abort = text.clone())
            }
            Native::Restart { .. }
            | Native::Aborted { .. }
            | Native::AssertionFailed(_)
            | Native::SnapshotTooOld { .. }
            | Native::TransactionTooOld { .. } => key_error(&|_| ()),
            Native::Locked(lock) => Error::ResolveLockError(vec![lock.as_ref().into()]),
            Native::Region(refusal) => region_error(refusal.error, text),
            // Retry loops look at the fields. client-go sets this one for the same failure.
            Native::NoReplica { .. } => region_error("epoch_not_match", text),
            Native::TooManyRequests { .. } | Native::Throttled { .. } => {
                region_error("server_is_busy", text)
            }
            Native::EntryTooLarge { .. } | Native::TransactionTooLarge { .. } => {
                region_error("raft_entry_too_large", text)
            }
            Native::Transport(failure) => match failure.error {
                TransportError::Address { .. } => Error::Grpc(native.clone()),
                // `tikv-client` keeps a channel that has once connected, and gets a status from it.
                TransportError::Connect { .. } if failure.was_never_reached() => {
                    Error::Grpc(native.clone())
                }
                TransportError::Status { code, .. } => {
                    Status::new(Code::from(code as i32), text).into()
                }
                TransportError::Deadline { sent: true, .. } => {
                    Status::deadline_exceeded(text + TIMEOUT_ADVICE).into()
                }
                TransportError::Deadline { .. } => Status::deadline_exceeded(text).into(),
                _ => Status::unavailable(text).into(),
            },
            Native::DeadlineExceeded(_) => Status::deadline_exceeded(text).into(),
            _ => Error::InternalError { message: text },
        };
        match self {
            Call::Lock => Error::PessimisticLockError {
                inner: Box::new(error),
                success_keys: Vec::new(),
            },
            _ => error,
        }
    }
}

/// Maps the error of a call that only PD responds to.
pub(crate) fn pd_error(native: Native) -> Error {
    match cause(&native) {
        Native::DeadlineExceeded(_) => Error::InternalError {
            message: format!("{}: {native}", server_words::PD_UNREACHABLE),
        },
        _ => native.into(),
    }
}

/// The text of a native error, and the words that `tikv-client` would pass on for its cause.
fn text_of(native: &Native) -> String {
    let cause = match cause(native) {
        Native::Undetermined(outcome) => cause(&outcome.cause),
        cause => cause,
    };
    if is_of_pd(cause) && native.is_temporary() {
        return format!("{}: {native}", server_words::PD_UNREACHABLE);
    }
    let explanation = match cause {
        // The native advice is to lock the key again, which would overwrite the other commit.
        Native::WriteConflict(it) if it.reason == ConflictReason::PessimisticRetry => format!(
            "write conflict on key {}: a value that was read without a lock may have changed; \
             retry in a new transaction, or read with `get_for_update` and do not call \
             `start_timestamp`",
            Escaped::new(&it.key)
        ),
        _ => native.to_string(),
    };
    match server_words::of(cause) {
        Some(words) => format!("{words}: {explanation}"),
        None => explanation,
    }
}

/// Whether PD has failed. `tikv-client` reports that in one way, and never wraps it.
fn is_of_pd(cause: &Native) -> bool {
    match cause {
        Native::Pd { .. } => true,
        Native::Transport(failure) => failure.store.is_none(),
        Native::DeadlineExceeded(exceeded) => {
            matches!(
                exceeded.waiting_for,
                Why::Backoff(BackoffKind::PdRpc) | Why::MemberRefresh
            )
        }
        _ => false,
    }
}

/// The last failure of a call that has run out of retries or time.
fn cause(error: &Native) -> &Native {
    match error {
        Native::Unavailable(unavailable) => cause(&unavailable.last),
        Native::DeadlineExceeded(exceeded) => exceeded.last.as_ref().map_or(error, cause),
        _ => error,
    }
}

fn reason(native: ConflictReason) -> Reason {
    match native {
        ConflictReason::Optimistic => Reason::Optimistic,
        ConflictReason::PessimisticRetry => Reason::PessimisticRetry,
        ConflictReason::SelfRolledBack => Reason::SelfRolledBack,
        _ => Reason::Unknown,
    }
}
