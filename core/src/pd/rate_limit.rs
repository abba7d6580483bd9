//! Gives PD's rate limit one form, whatever the version.

use std::sync::Arc;

use crate::base::error::TransportError;
use crate::wire::command::Response;

pub(super) const RESOURCE_EXHAUSTED: u32 = 8;

/// Released versions of PD report their rate limit like a final refusal, and newer ones by a gRPC status.
pub(super) fn with_rate_limit_as_status(
    sent: Result<Response, TransportError>,
    address: &Arc<str>,
) -> Result<Response, TransportError> {
    const TEXT: &str = "rate limit exceeded";
    let is_limited = match &sent {
        Ok(response) => response
            .header_error()
            .is_some_and(|error| error.message.contains(TEXT)),
        Err(TransportError::Status { message, .. }) => message.contains(TEXT),
        Err(_) => false,
    };
    match is_limited {
        true => Err(TransportError::Status {
            address: address.clone(),
            code: RESOURCE_EXHAUSTED,
            message: TEXT.into(),
        }),
        false => sent,
    }
}
