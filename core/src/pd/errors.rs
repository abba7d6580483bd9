//! Classifies the errors of requests to PD: final, refused, rate-limited, or worth a retry.

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::pdpb;

use crate::base::error::server_text::{NO_STORE, RATE_LIMIT, ServerText, is_transient};
use crate::base::grpc_code::{INVALID_ARGUMENT, RESOURCE_EXHAUSTED, UNKNOWN};
use crate::base::key::are_redacted;
use crate::base::{Error, TransportError};
use crate::wire::Response;

/// The time for which refusals are retried: they may be brief failures with an unknown text.
const REFUSALS_RETRIED: Duration = Duration::from_secs(2);

impl Error {
    /// An [`Error::Pd`] for the request named `call`.
    pub(crate) fn pd(call: &'static str, message: impl Into<Arc<str>>) -> Self {
        let message = message.into();
        Error::Pd { call, message }
    }
}

/// The error in the header of a response to the request named `call`.
pub(super) fn error_from_header(call: &'static str, error: &pdpb::Error) -> Error {
    let message = &error.message;
    match error.r#type() {
        pdpb::ErrorType::NotBootstrapped => Error::pd(
            call,
            format!("{NO_STORE} ({message}); start one, or check its --pd-endpoints"),
        ),
        // PD's text has the bounds.
        pdpb::ErrorType::RegionsNotContainAllKeyRange if are_redacted() => {
            Error::pd(call, "a gap between the regions")
        }
        _ => Error::pd(call, message.as_str()),
    }
}

/// Whether the endpoint can't be a PD member: its address or its TLS is wrong, or the server is of
/// another kind.
pub(crate) fn is_not_pd(error: &Error) -> bool {
    matches!(error, Error::Transport(it) if matches!(it.error, TransportError::Address { .. }))
}

/// The error for a server that has rejected `GetMembers` as unimplemented.
pub(super) fn not_pd(address: &Arc<str>, rejection: &TransportError) -> TransportError {
    let candidates = if address.ends_with(":2379") {
        "it may be etcd, which has the same default port, a web server or a proxy"
    } else {
        "PD listens on port 2379 by default, a TiKV store on 20160"
    };
    let detail = match rejection {
        TransportError::Status { message, .. } if !message.is_empty() => format!(" ({message})"),
        _ => String::new(),
    };
    TransportError::Address {
        address: address.clone(),
        message: format!("the server is not PD{detail}; {candidates}").into(),
    }
}

/// Whether the server responded that it has no such method.
pub(super) fn is_unimplemented(error: &Error) -> bool {
    matches!(error, Error::Transport(failure) if failure.error.is_unimplemented())
}

/// Whether PD does not allow this access to its metadata storage. The text decides, because a proxy
/// can return the same code, `PERMISSION_DENIED`, for a short time.
pub(super) fn is_metadata_refused(error: &Error) -> bool {
    let Error::Transport(failure) = error else {
        return false;
    };
    match &failure.error {
        TransportError::Status { message, .. } => ServerText::MetadataKeyRefused.is_in(message),
        _ => false,
    }
}

/// PD's message, if PD has refused a request with a gRPC status. A service whose responses have no
/// header reports a refusal with one of these two codes. Other failures have other codes.
pub(super) fn refusal_message(error: &Error) -> Option<&Arc<str>> {
    match error {
        Error::Transport(failure) => match &failure.error {
            TransportError::Status {
                code: UNKNOWN | INVALID_ARGUMENT,
                message,
                ..
            } => Some(message),
            _ => None,
        },
        _ => None,
    }
}

/// Whether PD's leader has refused a request, or trying again can't help for another reason.
pub(super) fn is_refused(error: &Error) -> bool {
    match error {
        Error::Pd { message, .. } => !is_transient(message),
        Error::InvalidArgument { .. } => true,
        error => is_final(error),
    }
}

/// Whether to give up a request that has been tried for this long.
pub(crate) fn is_lasting_refusal(error: &Error, tried_for: Duration) -> bool {
    let may_be_brief = matches!(error, Error::Pd { .. }) && tried_for < REFUSALS_RETRIED;
    is_refused(error) && !may_be_brief
}

/// Whether trying again can't help.
pub(crate) fn is_final(error: &Error) -> bool {
    is_unimplemented(error)
        || matches!(
            error,
            Error::ClusterIdMismatch { .. }
                | Error::Closed
                | Error::DeadlineExceeded(_)
                | Error::Protocol { .. }
                // For a barrier that is too late.
                | Error::SnapshotTooOld { .. }
                | Error::Unsupported(_)
        )
}

/// Converts each report of PD's rate limit to the status `RESOURCE_EXHAUSTED`, which is retried.
/// Released versions of PD report their rate limit like a final refusal, and newer ones by a gRPC
/// status.
pub(super) fn with_rate_limit_as_status(
    sent: Result<Response, TransportError>,
    address: &Arc<str>,
) -> Result<Response, TransportError> {
    let is_limited = match &sent {
        Ok(response) => response
            .header_error()
            .is_some_and(|error| ServerText::RateLimit.is_in(&error.message)),
        Err(TransportError::Status { message, .. }) => ServerText::RateLimit.is_in(message),
        Err(_) => false,
    };
    if is_limited {
        Err(TransportError::Status {
            address: address.clone(),
            code: RESOURCE_EXHAUSTED,
            message: RATE_LIMIT.into(),
        })
    } else {
        sent
    }
}
