//! Errors of commands: region errors, key errors, and gRPC errors.

use tikv_proto::errorpb;
use tikv_proto::kvrpcpb::KeyError;

use super::mvcc::error::MvccError;

/// An error of a command.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub enum CommandError {
    /// The store cannot serve the request for this region.
    Region(Box<errorpb::Error>),
    /// A key has an error.
    Key(MvccError),
}

impl From<MvccError> for CommandError {
    fn from(error: MvccError) -> Self {
        match error {
            // TiKV returns this as a region error with only a message.
            MvccError::InvalidMaxTs(message) => CommandError::region(errorpb::Error {
                message,
                ..errorpb::Error::default()
            }),
            other => CommandError::Key(other),
        }
    }
}

impl From<Box<errorpb::Error>> for CommandError {
    fn from(error: Box<errorpb::Error>) -> Self {
        CommandError::Region(error)
    }
}

impl From<errorpb::Error> for CommandError {
    fn from(error: errorpb::Error) -> Self {
        CommandError::region(error)
    }
}

impl CommandError {
    /// A region error.
    pub fn region(error: errorpb::Error) -> Self {
        CommandError::Region(Box::new(error))
    }

    /// Returns a region error or a key error, for the two fields of a response.
    pub fn split(self) -> (Option<Box<errorpb::Error>>, Option<Box<KeyError>>) {
        match self {
            CommandError::Region(error) => (Some(error), None),
            CommandError::Key(error) => (None, Some(Box::new(error.to_key_error()))),
        }
    }
}

/// A gRPC error: the client gets no response message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrpcError {
    /// The status code.
    pub code: GrpcCode,
    /// The message.
    pub message: String,
}

/// The gRPC status codes that the simulated servers return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrpcCode {
    /// The request is invalid.
    InvalidArgument,
    /// A requested entity does not exist.
    NotFound,
    /// The server belongs to another cluster.
    FailedPrecondition,
    /// A revision that the request names has been compacted, or does not exist yet.
    OutOfRange,
    /// The server is down, or is not the leader.
    Unavailable,
    /// A rate limit is exceeded.
    ResourceExhausted,
    /// The server does not know the method.
    Unimplemented,
    /// Any other error.
    Unknown,
}

impl GrpcError {
    /// Creates an error with a code and a message.
    pub fn new(code: GrpcCode, message: impl Into<String>) -> Self {
        GrpcError {
            code,
            message: message.into(),
        }
    }
}
