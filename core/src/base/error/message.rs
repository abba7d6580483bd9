//! The messages of [`Error`] and [`TransportError`]. Each is [`Escaped`] as a whole, so a message
//! can quote any text as it is.

use std::fmt::{self, Display};
use std::time::Duration;

use super::{Error, Escaped, TransportError, limit};
use crate::base::time::Timestamp;

impl std::error::Error for Error {}

impl std::error::Error for TransportError {}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Escaped::new(Unescaped(self)).fmt(f)
    }
}

impl Display for TransportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Escaped::new(Unescaped(self)).fmt(f)
    }
}

struct Unescaped<'a, E>(&'a E);

impl Display for Unescaped<'_, Error> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Error::WriteConflict(details) => details.fmt(f),
            Error::KeyExists { key } => write!(f, "key {key} already exists"),
            Error::Deadlock(details) => details.fmt(f),
            Error::Locked(details) => details.fmt(f),
            Error::AssertionFailed(details) => details.fmt(f),
            Error::Restart { message } => {
                write!(f, "transaction aborted, retry in a new one: {message}")
            }
            Error::Aborted { message } => write!(f, "TiKV rejected the request: {message}"),
            Error::Undetermined(details) => details.fmt(f),
            Error::Unavailable(details) => details.fmt(f),
            Error::DeadlineExceeded(details) => details.fmt(f),
            Error::Transport(details) => details.fmt(f),
            Error::NoReplica { region } => write!(f, "no replica of region {region} is available"),
            Error::TooManyRequests { store, limit } => {
                write!(f, "{}", limit::message(*store, *limit))
            }
            Error::Throttled {
                resource_group,
                wait,
            } => write!(
                f,
                "resource group {resource_group} is out of request units; {}",
                next_units(wait)
            ),
            Error::Region(details) => details.fmt(f),
            Error::Pd { call, message } => write!(f, "PD request {call} failed: {message}"),
            Error::ClusterIdMismatch {
                expected,
                got,
                from,
            } => write!(
                f,
                "cluster id mismatch: PD at {from} belongs to cluster {got}, this client to {expected}; check the addresses, and connect a new client"
            ),
            Error::KeyTooLarge { size, limit } => write!(
                f,
                "key is {size} bytes, the limit is {limit} (Config::requests.max_key_bytes, minus the encoding overhead)"
            ),
            Error::EntryTooLarge { key, size, limit } => write!(
                f,
                "entry of {size} bytes at key {key} is too large, the limit is {limit} (Config::txn.max_entry_bytes)"
            ),
            Error::TransactionTooLarge { size, limit } => write!(
                f,
                "transaction of {size} bytes is too large, the limit is {limit} (Config::txn.max_bytes); pipelined \
                 transactions have no size limit; from a serializable commit, this is instead the size of \
                 its reads, and the limit is Config::txn.read_set_max_bytes"
            ),
            Error::EmptyValue { key } => write!(
                f,
                "the value of key {key} is empty, which a pipelined transaction can't store; store at least one byte, or use \
                 an ordinary transaction"
            ),
            Error::TransactionEnded => {
                f.write_str("the transaction has been committed or rolled back already")
            }
            Error::TransactionTooOld { age, limit } => write!(
                f,
                "the transaction is too old: it began {age:?} ago, the limit is {limit:?} (Config::txn.max_age)"
            ),
            Error::CommitTsLag { commit_ts, wanted } => write!(
                f,
                "PD's clock is {} ms behind timestamp {wanted}, after which this transaction must commit (because of \
                 `set_commit_after` or of TiKV); retry later",
                ms_between(commit_ts, wanted)
            ),
            Error::SnapshotTooOld {
                start_ts,
                safe_point,
            } => write!(
                f,
                "the snapshot of {start_ts} is too old: the GC safe point is {safe_point}, {} ms later; use a new snapshot \
                 or transaction, or set a GC barrier before long reads",
                ms_between(start_ts, safe_point)
            ),
            Error::InvalidArgument { message } => write!(f, "invalid argument: {message}"),
            Error::Closed => f.write_str(
                "the client is closed, or the runtime on which it was connected has ended",
            ),
            Error::Panicked { message } => write!(
                f,
                "a task or callback of the application has panicked: {message}"
            ),
            Error::KeyspaceNotFound { name } => write!(
                f,
                "keyspace {name} does not exist; `pd-ctl keyspace create` makes one, if TiKV has storage.api-version = 2"
            ),
            Error::Protocol { message } => write!(f, "invalid response from TiKV or PD: {message}"),
            Error::Unsupported(details) => details.fmt(f),
            Error::ChangesTooLarge { commit_ts, limit } => write!(
                f,
                "the changes committed at {commit_ts} exceed the feed's limit of {limit} bytes; resume with a higher `max_bytes`, or skip them by resuming after that timestamp"
            ),
            Error::Compacted { revision } => write!(
                f,
                "PD has compacted revision {revision}; read the present state, and begin a new watch"
            ),
        }
    }
}

impl Display for Unescaped<'_, TransportError> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            TransportError::Address { address, message } => {
                write!(f, "cannot use the address {address}: {message}")
            }
            TransportError::Connect { address, message } => {
                write!(f, "cannot connect to {address}: {message}")
            }
            TransportError::Deadline { address, sent } => {
                let unsent = if *sent {
                    ""
                } else {
                    " (the request was not sent)"
                };
                write!(f, "no response from {address} within the deadline{unsent}")
            }
            TransportError::Broken {
                address, message, ..
            } => write!(f, "the connection to {address} broke: {message}"),
            TransportError::Status {
                address,
                code,
                message,
            } => write!(f, "{address} answered with gRPC status {code}: {message}"),
            TransportError::Decode { address, message } => {
                write!(f, "cannot decode the response from {address}: {message}")
            }
            TransportError::Refused(error) => error.fmt(f),
            TransportError::Closed { .. } => f.write_str("the transport is closed"),
        }
    }
}

fn ms_between(earlier: &Timestamp, later: &Timestamp) -> u64 {
    later.physical_ms().saturating_sub(earlier.physical_ms())
}

fn next_units(wait: &Option<Duration>) -> String {
    match wait {
        Some(wait) => format!(
            "the request would have to wait {wait:.1?}, which is too long for the call; raise the \
             timeout or the fill rate of the group, or reduce the load"
        ),
        None => "PD grants no request units; check the fill rate of the group".into(),
    }
}
