//! Sends a request on a better route while its first attempt stays open.
//!
//! The first store may only be slow, and may have executed the request. Cancelling the first
//! attempt could turn a success into a timeout or an undetermined commit. So the first response
//! without a region error is used, from either store. The other attempt counts as one whose
//! response was lost.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, select};

use super::leaving::LastAttempt;
use super::{AttemptFailure, Attempts, check_response};
use crate::base::{Error, Key, Result, TransportError, boxed};
use crate::call::Call;
use crate::cluster::LookupKey;
use crate::dispatch::request::{
    CommitGuard, CommitParts, OpenEnd, Relocate, SendOptions, SendOutcome,
};
use crate::driver::Rpc;
use crate::driver::perform::OpenRequest;
use crate::health::AccessKind;
use crate::plant;
use crate::replica::SelectedReplica;
use crate::routing::{CachedRegion, RegionError};
use crate::wire::{Command, RegionResponse, Response};

/// The side whose result ends the request.
enum Winner {
    First(Response),
    Resend(Result<SendOutcome<Response>>),
}

/// The parts of a commit that the first attempt executes, and the guard that records its end.
struct GuardedParts {
    guard: Arc<dyn CommitGuard>,
    parts: Arc<CommitParts>,
}

/// The record of the first attempt. Dropping it before its end counts it as lost.
struct FirstAttempt {
    commits: Option<GuardedParts>,
    is_open: AtomicBool,
    /// Whether the first attempt or a resend has failed, and may have been executed.
    is_any_lost: AtomicBool,
}

impl Attempts<'_> {
    /// Ends the request whose attempt at `target` is still open as `request`. `error` describes
    /// that attempt so far.
    pub(super) fn resend<'r>(
        &'r mut self,
        call: &'r mut Call<'_>,
        target: &'r SelectedReplica<'_>,
        command: &'r Command,
        request: OpenRequest,
        error: TransportError,
    ) -> BoxFuture<'r, Result<SendOutcome<Response>>> {
        self.state = LastAttempt::Settled;
        self.sends += 1;
        let end = self.sent_at + self.timeout(call);
        let deadline = call.deadline().map_or(end, |deadline| deadline.min(end));
        let mut request = call.resume(request, Rpc::new(&target.endpoint, command, deadline));
        let first = FirstAttempt::keep_open(self.options);
        let cause = target.contacted().failure(error);

        boxed(async move {
            let first_response = async {
                let received = request.response().await;
                let response = match self.check_first(target, command, received) {
                    Ok(response) => Some(response),
                    Err(failure) => {
                        first.on_failure(failure);
                        None
                    }
                };
                plant!(IgnoreFirstResponse => None, else response)
            };
            let resend = self.send_again(call, command.clone(), &first, cause);
            let winner = self.race(first_response, resend).await;
            let outcome = match winner {
                Winner::First(response) => {
                    first.end(OpenEnd::Used);
                    call.end_with(&request);
                    call.on_served();
                    // The resend may have been dropped in flight.
                    self.may_be_applied = true;
                    return Ok(SendOutcome::Response(response));
                }
                Winner::Resend(outcome) => outcome,
            };

            self.may_be_applied |= first.is_open() || first.is_any_lost.load(Ordering::Relaxed);
            // A commit whose prewrite has met a lock now waits for it, and may time out. That is a
            // definite failure only if the first store has refused its attempt by then.
            if first.commits.is_some() && is_prewrite_with_errors(&outcome) {
                request.finish_in_background(move |received| {
                    if let Ok(mut response) = received
                        && let Some(error) = response.take_region_error()
                    {
                        first.on_failure(AttemptFailure::Region(Box::new(error)));
                    }
                });
            }
            outcome
        })
    }

    /// [Checks](check_response) the result of the first attempt, and returns its response.
    fn check_first(
        &self,
        target: &SelectedReplica<'_>,
        command: &Command,
        received: Result<Response, TransportError>,
    ) -> Result<Response, AttemptFailure> {
        let mut response = received.map_err(AttemptFailure::Transport)?;
        check_response(self.cluster, target, command, &mut response)?;
        Ok(response)
    }

    /// Waits for the result that ends the request. `first` yields `None` if that attempt has
    /// failed.
    async fn race(
        &self,
        first: impl Future<Output = Option<Response>>,
        resend: impl Future<Output = Result<SendOutcome<Response>>>,
    ) -> Winner {
        match select(pin!(first), pin!(resend)).await {
            Either::Left((Some(response), _)) => Winner::First(response),
            Either::Left((None, resend)) => Winner::Resend(resend.await),
            Either::Right((outcome, first)) => {
                let is_final = match &outcome {
                    Ok(SendOutcome::Response(_)) => true,
                    // The caller has to build other requests, and can't wait for the first attempt
                    // meanwhile. A test read has only shown that the new leader serves reads.
                    Ok(SendOutcome::Relocate(_)) => self.access == AccessKind::Read,
                    Err(_) => false,
                };
                if !is_final && let Some(response) = first.await {
                    return Winner::First(response);
                }
                Winner::Resend(outcome)
            }
        }
    }

    /// Sends the request with the usual retries. If the region changes, this function locates
    /// it again, for as long as one region can serve the request. Leaving that to the caller would
    /// give up the first attempt.
    async fn send_again(
        &self,
        call: &mut Call<'_>,
        mut command: Command,
        first: &FirstAttempt,
        cause: Error,
    ) -> Result<SendOutcome<Response>> {
        let mut options = self.options.clone();
        options.is_retry = true;
        let original = self.selector.region();
        let keys = command.movable_keys().into_iter();
        let keys = Vec::from_iter(keys.map(|key| self.without_prefix(key)));
        let can_serve = |region: &CachedRegion| {
            let is_same = region.id() == original.id() && region.range() == original.range();
            is_same || (!keys.is_empty() && keys.iter().all(|key| region.contains(key)))
        };
        let key = self.key_in_region(Some(&command));
        let lookup = LookupKey::At(&key);

        loop {
            let region = self.cluster.regions.locate(call, lookup).await?;
            if !can_serve(&region) {
                return Ok(SendOutcome::Relocate(Relocate {
                    backoff: None,
                    cause,
                }));
            }

            let mut attempts = Attempts::new(self.cluster, call, &region, &command, &options);
            attempts.kept_open = self.kept_open + 1;
            let outcome = attempts.send_with_retries(call, &mut command).await;
            first
                .is_any_lost
                .fetch_or(attempts.may_be_applied, Ordering::Relaxed);
            let needs_reload = region.invalid_reason().is_some();
            match outcome {
                Ok(SendOutcome::Relocate(relocate)) if needs_reload && first.is_open() => {
                    relocate.back_off(call).await?;
                }
                outcome => return outcome,
            }
        }
    }

    /// A key by which the request finds its part of the region after a split.
    pub(super) fn key_in_region(&self, command: Option<&Command>) -> Key {
        let first = command.and_then(|command| command.keys().next());
        // The application may have chosen a region that does not hold the keys.
        let region = self.selector.region();
        let key = first.map(|key| self.without_prefix(key));
        key.filter(|key| region.contains(key))
            .unwrap_or_else(|| region.start().clone())
    }

    /// A key of the request in the form that the region cache uses.
    fn without_prefix(&self, key: &Bytes) -> Key {
        let codec = self.cluster.regions.codec();
        let prefix_len = codec.prefix().map_or(0, |prefix| prefix.len());
        key.slice(prefix_len.min(key.len())..).into()
    }
}

/// Whether the outcome is the response to a prewrite that has key errors, such as locks.
fn is_prewrite_with_errors(outcome: &Result<SendOutcome<Response>>) -> bool {
    match outcome {
        Ok(SendOutcome::Response(Response::Prewrite(response))) => !response.errors.is_empty(),
        _ => false,
    }
}

impl FirstAttempt {
    fn keep_open(options: &SendOptions) -> Self {
        let commits = options.commits.clone();
        let commits = commits.map(|(guard, parts)| GuardedParts {
            guard,
            parts: Arc::new(parts),
        });
        if let Some(GuardedParts { guard, parts }) = &commits {
            guard.on_kept_open(parts);
        }
        FirstAttempt {
            commits,
            is_open: AtomicBool::new(true),
            is_any_lost: AtomicBool::new(false),
        }
    }

    fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Relaxed)
    }

    fn on_failure(&self, failure: AttemptFailure) {
        let may_be_applied = match failure {
            AttemptFailure::Region(error) => RegionError::classify(*error).may_be_applied(),
            AttemptFailure::Transport(error) => error.may_have_been_sent(),
        };
        self.is_any_lost.fetch_or(may_be_applied, Ordering::Relaxed);
        self.end(if may_be_applied {
            OpenEnd::Lost
        } else {
            OpenEnd::Refused
        });
    }

    /// Records the end of the attempt. Later calls do nothing.
    fn end(&self, end: OpenEnd) {
        let was_open = self.is_open.swap(false, Ordering::Relaxed);
        if was_open && let Some(GuardedParts { guard, parts }) = &self.commits {
            guard.on_open_ended(parts, end);
        }
    }
}

impl Drop for FirstAttempt {
    fn drop(&mut self) {
        self.end(OpenEnd::Lost);
    }
}
