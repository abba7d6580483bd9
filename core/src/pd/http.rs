//! Sends requests to PD's HTTP API, and decides which of them may be repeated.
//!
//! A follower passes a request on to the leader and returns its response, so there are no redirects
//! to follow. (PD Go client: `http/client.go`; PD: `redirector`)

use std::sync::Arc;
use std::time::Duration;

use super::PdClient;
use super::confirmation_checks::IdRequirement;
use super::errors::is_final;
use crate::base::error::server_text::{REDIRECT_FAILED, ServerText};
use crate::base::error::{Undetermined, Unsupported};
use crate::base::{Advertiser, BackoffKind, Error, Feature, Result, Timestamp, TransportError};
use crate::call::Call;
use crate::driver::{Action, HttpCall, Reply};
use crate::wire::{HttpRequest, HttpResponse};

/// The number of attempts that may time out in a call without a timeout. The backoff budget does
/// not count their time, and PD may still be working on each of them.
const TIMED_OUT_ATTEMPTS_MAX: u32 = 3;
/// The longest timeout of an attempt. The limit keeps the deadline from overflowing an instant.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// An attempt without a response of the leader.
#[derive(Debug)]
struct HttpFailure {
    error: Error,
    effect: HttpEffect,
}

/// The effect of a failed attempt on PD.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HttpEffect {
    None,
    Unknown,
    /// As `Unknown`, after the whole timeout.
    TimedOut,
}

impl From<Error> for HttpFailure {
    fn from(error: Error) -> Self {
        let effect = HttpEffect::None;
        HttpFailure { error, effect }
    }
}

impl PdClient {
    /// Sends a request to the leader, and repeats it while that is safe and the budget lasts.
    pub(crate) async fn http(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        request: HttpRequest,
    ) -> Result<HttpResponse> {
        let request = self.prepare(request)?;
        let mut timeouts = 0;
        loop {
            let failure = match self.attempt_http(call, &request).await {
                Ok(response) => return within_limit(&request, response.of(&request)),
                Err(failure) => failure,
            };
            if failure.effect == HttpEffect::TimedOut {
                timeouts += 1;
            }
            if failure.effect != HttpEffect::None && !request.is_idempotent {
                // The caller's next request should go to the new leader.
                let _ = self.refresh_for(call).await;
                return Err(undetermined(failure.error));
            }
            let cause = failure.error;
            if is_final(&cause) {
                return Err(cause);
            }

            if let Err(mismatch @ Error::ClusterIdMismatch { .. }) = self.refresh_for(call).await {
                return Err(mismatch);
            }
            if timeouts == TIMED_OUT_ATTEMPTS_MAX && !call.tries_until_deadline() {
                call.check(&cause)?;
                return Err(cause);
            }
            call.back_off(BackoffKind::PdRpc, cause).await?;
        }
    }

    /// As [`http`](Self::http) with one attempt, for a caller that has another source.
    pub(super) async fn http_once(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        request: HttpRequest,
    ) -> Result<HttpResponse> {
        let request = self.prepare(request)?;
        let response = self.attempt_http(call, &request).await;
        let response = response.map_err(|failure| failure.error)?;
        within_limit(&request, response.of(&request))
    }

    fn prepare(&self, request: HttpRequest) -> Result<HttpRequest> {
        request.check()?;
        // PD's audit log names the caller by this header.
        let request = request.or_header("x-caller-id", &self.header(0).caller_component);
        Ok(if request.body.is_empty() {
            request
        } else {
            request.or_header("content-type", "application/json")
        })
    }

    async fn attempt_http(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        request: &HttpRequest,
    ) -> Result<HttpResponse, HttpFailure> {
        let leader = self.leader(call).await?;
        let via = self.forwarder();
        let url = via.as_ref().unwrap_or(&leader);
        // An operator must be able to look at a PD whose gRPC service is failing.
        let requirement = match &*request.method {
            "GET" | "HEAD" | "OPTIONS" => IdRequirement::Optional,
            _ => IdRequirement::Required,
        };
        self.confirm_cluster(call, url, requirement).await?;

        let timeout = request.attempt_timeout.min(ATTEMPT_TIMEOUT_MAX);
        let deadline = call.request_deadline(call.now(), timeout)?;
        call.count_attempt();
        let action = Action::Http(HttpCall {
            url,
            request,
            deadline,
        });
        match call.io().perform(action).await {
            Some(Reply::Http(Ok(response))) => {
                self.discovery.on_reached(url);
                match effect_of_unserved(&response) {
                    None => Ok(*response),
                    Some(effect) => Err(HttpFailure {
                        error: unserved_error(url, &response),
                        effect,
                    }),
                }
            }
            Some(Reply::Http(Err(error))) => Err(HttpFailure {
                effect: effect_of(&error),
                error: self.failure(error, &leader, via.as_ref(), Advertiser::Pd),
            }),
            _ => Err(unsupported_by_driver().into()),
        }
    }
}

fn effect_of(error: &TransportError) -> HttpEffect {
    if !error.may_have_been_sent() {
        return HttpEffect::None;
    }
    match error {
        TransportError::Deadline { .. } => HttpEffect::TimedOut,
        _ => HttpEffect::Unknown,
    }
}

/// The effect of a request, if the response says that the member could not get it served by the
/// leader. `None` for any other response.
fn effect_of_unserved(response: &HttpResponse) -> Option<HttpEffect> {
    // A follower that loses the leader in the middle of a body has sent the status already.
    if response.body.ends_with(REDIRECT_FAILED) {
        return Some(HttpEffect::Unknown);
    }
    // Version 2 of the API returns the text as a JSON string.
    let text = response.body.strip_prefix(b"\"").unwrap_or(&response.body);
    let code = text.split_inclusive(|byte| *byte == b']').next()?;
    let code = std::str::from_utf8(code).ok()?;
    match response.status {
        503 if ServerText::RedirectNoLeader.is_in(code) => Some(HttpEffect::None),
        500 if ServerText::RedirectRefused.is_in(code) => Some(HttpEffect::None),
        500 if ServerText::RedirectFailed.is_in(code) => Some(HttpEffect::Unknown),
        _ => None,
    }
}

/// The error for a response that is not that of the leader. A body that was cut short gets a
/// message of its own, because the start of such a body does not show the cause.
fn unserved_error(member: &str, response: &HttpResponse) -> Error {
    match response.body.strip_suffix(REDIRECT_FAILED) {
        Some(part) if !part.is_empty() => {
            let message = format!("{member} lost PD's leader in the middle of the response");
            Error::pd("HTTP", message)
        }
        _ => response.to_error(),
    }
}

/// The error of a request that PD may have executed, and that must not be repeated.
fn undetermined(cause: Error) -> Error {
    let details = Undetermined::new(Timestamp::ZERO, Timestamp::ZERO, cause);
    Error::Undetermined(Box::new(details))
}

fn within_limit(request: &HttpRequest, response: HttpResponse) -> Result<HttpResponse> {
    let status = response.status;
    let limit = request.max_response_bytes;
    if response.body.len() <= limit {
        return Ok(response);
    }
    let message = format!(
        "the response with status {status} is larger than {limit} bytes (HttpRequest::max_response_bytes)"
    );
    Err(Error::pd("HTTP", message))
}

fn unsupported_by_driver() -> Error {
    Error::Unsupported(Box::new(Unsupported {
        feature: Feature::PdHttp,
        server: "the client's driver".into(),
        version: None,
        needed: "a driver that performs `Action::Http`",
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_errors_of_the_redirector_mean_that_an_http_request_was_not_served() {
        let none = Some(HttpEffect::None);
        let unknown = Some(HttpEffect::Unknown);
        for (status, body, expected) in [
            (503, "[PD:apiutil:ErrRedirectNoLeader]redirect finds", none),
            (503, "\"[PD:server:ErrLeaderNil]leader is nil\"", none),
            (500, "[PD:apiutil:ErrRedirectToNotLeader]redirect to", none),
            (500, "[PD:server:ErrServerNotStarted]server not", none),
            (500, "[PD:apiutil:ErrRedirect]redirect failed", unknown),
            (200, "{[PD:apiutil:ErrRedirect]redirect failed\n", unknown),
            (404, "[PD:apiutil:ErrRedirect]redirect failed\n", unknown),
            (200, "\"[PD:apiutil:ErrRedirect]redirect failed\"\n", None),
            (200, "[PD:apiutil:ErrRedirect]", None),
            (500, "\"[PD:cluster:ErrNotBootstrapped]TiKV\"", None),
            (500, "failed to save: not leader", None),
            (503, "", None),
        ] {
            let response = HttpResponse::new(status, Vec::new(), body);
            assert_eq!(effect_of_unserved(&response), expected, "{body}");
        }
    }
}
