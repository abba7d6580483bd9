//! The requests to which `grpc.max_read_bytes` applies, and its error.

use tikv_core::Error;
use tikv_core::driver::TransportError;
use tikv_core::wire::Command;
use tonic::{Code, Status};

use crate::config::GrpcConfig;

/// The limit of the response to this request.
pub(crate) fn of(command: &Command, config: &GrpcConfig) -> Option<usize> {
    let limit = config.max_read_bytes;
    (limit > 0 && command.reads_several_rows()).then_some(limit)
}

/// The error of a call, if tonic has ended it at this limit. It is not retried, and does not count
/// against the store.
pub(crate) fn exceeded(limit: usize, status: &Status) -> Option<TransportError> {
    // tonic uses `ResourceExhausted` if the message is compressed.
    let is_exceeded = matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted)
        && status.message().contains(&format!(" {limit} bytes"));
    is_exceeded.then(|| {
        TransportError::Refused(Box::new(Error::invalid_argument(format!(
            "the rows of one response exceed {limit} bytes (Config::grpc.max_read_bytes); read \
             fewer at once"
        ))))
    })
}
