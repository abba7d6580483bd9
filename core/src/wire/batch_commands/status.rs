//! The meaning of the gRPC status with which a store ends its stream.

use std::sync::Arc;

use crate::base::TransportError;

/// Returns the error for [`Mux::on_broken`](super::mux::Mux::on_broken) after the store at
/// `address` has ended its stream with a gRPC status.
///
/// The status usually says nothing about any single request, so the stream counts as broken. The
/// exception is a refusal after which the store has read none of the requests.
pub fn status_error(address: &Arc<str>, code: u32, message: &str) -> TransportError {
    let status = TransportError::Status {
        address: address.clone(),
        code,
        message: message.into(),
    };
    if !status.may_have_been_sent() {
        return status;
    }
    let message = match code {
        0 => "the server ended the stream".into(),
        _ => format!("gRPC status {code}: {message}").into(),
    };
    TransportError::Broken {
        address: address.clone(),
        message,
        sent: true,
    }
}
