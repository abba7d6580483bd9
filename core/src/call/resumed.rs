//! A request that stays open at its store while its call sends it to another one.

use super::Call;
use crate::base::{TransportError, Why};
use crate::driver::Rpc;
use crate::driver::perform::{OpenRequest, Perform};
use crate::task::until;
use crate::wire::{Command, Response};

/// The open request. It is cancelled when dropped, except that a lock request stays open in
/// [`LateRequests`](super::LateRequests).
pub(crate) struct ResumedRequest<'a> {
    /// The call as it was when the request's attempt ended.
    call: Call<'a>,
    rpc: Rpc<'a>,
    sending: Perform<'a, 'a>,
}

impl<'a> Call<'a> {
    /// Takes over the request `rpc`, whose attempt has just ended.
    pub(crate) fn resume<'r>(&self, request: OpenRequest, rpc: Rpc<'r>) -> ResumedRequest<'r>
    where
        'a: 'r,
    {
        ResumedRequest {
            call: self.split(),
            rpc,
            sending: self.io.resume(request),
        }
    }

    /// Makes a resumed request the last one of this call, because its response is used.
    pub(crate) fn end_with(&mut self, request: &ResumedRequest<'_>) {
        self.ended_at = self.now();
        self.arrived_at = request.call.arrived_at;
        self.last_store = request.call.last_store;
        self.rows_requested = request.call.rows_requested;
    }
}

impl ResumedRequest<'_> {
    /// Waits for the response until the request's deadline.
    pub(crate) async fn response(&mut self) -> Result<Response, TransportError> {
        let io = self.call.io;
        // The deadline is checked here, because the driver may have a later one for a lock request:
        // see `LateRequests::send`.
        let reply = until(
            io,
            Some(self.rpc.deadline),
            Why::Response,
            &mut self.sending,
        )
        .await;
        io.response(&self.rpc, reply.ok().flatten(), self.call.decoding)
    }

    /// Waits for the response in the background, and passes it to `on_end`. Does nothing if the
    /// request has ended.
    pub(crate) fn finish_in_background(
        &mut self,
        on_end: impl FnOnce(Result<Response, TransportError>) + Send + 'static,
    ) {
        let Some(request) = self.sending.hand_over() else {
            return;
        };
        let to = self.rpc.to.clone();
        let command = self.rpc.command.clone();
        let deadline = self.rpc.deadline;
        let decoding = self.call.decoding;
        self.call.io.spawn("first_attempt", move |io| async move {
            let reply = io.resume(request).await;
            on_end(io.response(&Rpc::new(&to, &command, deadline), reply, decoding));
        });
    }
}

impl Drop for ResumedRequest<'_> {
    fn drop(&mut self) {
        if let Some(late_requests) = self.call.late_requests
            && let Command::PessimisticLock(request) = self.rpc.command
        {
            late_requests.keep(&mut self.sending, request);
        }
    }
}
