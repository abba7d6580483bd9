//! Converts gRPC statuses and connection failures to the core's errors.
//!
//! A status that the server has sent is a [`TransportError::Status`]. One that was made in this
//! process is a broken connection.

use std::error::Error as _;
use std::fmt::{self, Write as _};
use std::sync::Arc;

use tikv_core::batch_commands::status_error;
use tikv_core::driver::TransportError;
use tonic::{Code, Status};

/// The connection had ended before a request was written to it, or its peer has refused the request
/// unprocessed.
#[derive(Debug)]
pub(crate) struct NotSent;

impl fmt::Display for NotSent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the connection was closed")
    }
}

impl std::error::Error for NotSent {}

/// A failure of a call that was handed to a connection.
pub(crate) fn call_failed(address: &Arc<str>, status: &Status) -> TransportError {
    let address = address.clone();
    let message = text(status);
    if is_local_error(status) {
        TransportError::Broken {
            address,
            message,
            sent: !status.source().is_some_and(|it| it.is::<NotSent>()),
        }
    } else {
        TransportError::Status {
            address,
            code: status.code() as i32 as u32,
            message: Arc::from(status.message()),
        }
    }
}

/// The end of a connection on which requests may have been sent.
pub(crate) fn broken(address: &Arc<str>, message: Arc<str>) -> TransportError {
    TransportError::Broken {
        address: address.clone(),
        message,
        sent: true,
    }
}

/// The reason for which a BatchCommands stream has ended.
#[derive(Debug)]
pub(crate) enum StreamEnd {
    /// The server has sent a status.
    Status { code: Code, message: String },
    /// The stream has failed, or this process has closed it.
    Broken(Arc<str>),
}

impl StreamEnd {
    pub(crate) fn of(status: &Status) -> Self {
        if is_local_error(status) {
            return StreamEnd::Broken(text(status));
        }
        StreamEnd::Status {
            code: status.code(),
            message: status.message().to_owned(),
        }
    }

    /// The error for the requests that were sent on the stream.
    pub(crate) fn into_error(self, address: &Arc<str>) -> TransportError {
        match self {
            StreamEnd::Status { code, message } => status_error(address, code as u32, &message),
            StreamEnd::Broken(reason) => broken(address, reason),
        }
    }
}

impl<T: Into<Arc<str>>> From<T> for StreamEnd {
    fn from(reason: T) -> Self {
        StreamEnd::Broken(reason.into())
    }
}

/// The cause of a failure to connect, without the address.
pub(crate) fn reason(error: &TransportError) -> Arc<str> {
    match error {
        TransportError::Address { message, .. }
        | TransportError::Connect { message, .. }
        | TransportError::Broken { message, .. } => message.clone(),
        other => other.to_string().into(),
    }
}

/// The cause of a failure: the system's error if there is one, because the layers above add no
/// detail.
pub(crate) fn cause(error: &(dyn std::error::Error + 'static)) -> Arc<str> {
    match io_error(error) {
        Some(error) => error.to_string().into(),
        None => chain(error),
    }
}

pub(crate) fn io_error<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> Option<&'a std::io::Error> {
    match error.downcast_ref() {
        Some(found) => Some(found),
        None => io_error(error.source()?),
    }
}

/// Every cause of a failure in one line.
fn chain(error: &(dyn std::error::Error + 'static)) -> Arc<str> {
    let mut line = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let inner_line = inner.to_string();
        // Some layers repeat the text of what they wrap.
        if !line.ends_with(&inner_line) {
            let _ = write!(line, ": {inner_line}");
        }
        cause = inner.source();
    }
    line.into()
}

/// The prefixes of the statuses that tonic creates, without a source, for a response that is cut
/// off or has no status.
const NO_STATUS: [&str; 3] = [
    "protocol error: missing grpc-status",
    "grpc-status header missing",
    "Unexpected EOF decoding stream",
];

/// The advice for a response that is not gRPC.
pub(crate) const NOT_GRPC_HINT: &str = "the server may be a web server or a proxy";

/// Whether the status was made in this process. A status from a server has no source error.
fn is_local_error(status: &Status) -> bool {
    if status.source().is_some() {
        return true;
    }
    let message_starts_with = |start: &&str| status.message().starts_with(start);
    match status.code() {
        Code::Cancelled => true,
        // tonic also uses this code for HTTP status 404, which also means that the server lacks the
        // method.
        Code::Unimplemented => false,
        _ => NO_STATUS.iter().any(message_starts_with),
    }
}

fn text(status: &Status) -> Arc<str> {
    match status.source() {
        Some(source) => cause(source),
        None if status.message().is_empty() => Arc::from(status.code().description()),
        None if status.message().contains("mapped from HTTP status") => {
            format!("{}; {NOT_GRPC_HINT}", status.message()).into()
        }
        None => Arc::from(status.message()),
    }
}
