//! The client's side of a call of the change data service.
//!
//! Further requests are sent when the responses are polled, so the call needs no task.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::{Stream, StreamExt};
use tikv_core::driver::{
    Reply, RequestStream, Responder, ResponseStream, Rpc, Ticket, TransportError,
};
use tikv_core::wire::{Command, Response};

use crate::cluster::change_data::FeedCallId;
use crate::sim::client_id::ClientId;
use crate::sim::state::Shared;
use crate::sim::state::transport::feed_calls::FromClient;

/// Dropping it cancels the call.
struct FeedCall {
    shared: Arc<Shared>,
    id: FeedCallId,
    /// `None` once it has ended.
    more: Option<RequestStream>,
}

/// Opens a call, and sends its first request.
pub(super) fn open(
    shared: &Arc<Shared>,
    client: ClientId,
    (rpc, more): (Rpc<'_>, &RequestStream),
    reply: Responder,
) -> Ticket {
    let opened = shared.lock().open_feed_call(client, rpc);
    let id = match opened {
        Ok(id) => id,
        Err(refusal) => return Ticket(shared.lock().refuse_feed_call(client, refusal, reply), 0),
    };
    // Without the lock, which the call takes when it is dropped.
    reply.complete(Reply::Stream(Ok(ResponseStream::new(FeedCall {
        shared: shared.clone(),
        id,
        more: Some(more.clone()),
    }))));
    Ticket::default()
}

impl Stream for FeedCall {
    type Item = Result<Response, TransportError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut messages = Vec::new();
        while let Some(more) = &mut self.more
            && let Poll::Ready(command) = more.poll_next_unpin(cx)
        {
            if let Some(Command::ChangeData(request)) = command {
                messages.push(FromClient::Request(request));
            } else {
                messages.push(FromClient::CloseRequests);
                self.more = None;
            }
        }
        let mut state = self.shared.lock();
        state.send_on_feed_call(self.id, messages);
        state.poll_feed_call(self.id, cx.waker())
    }
}

impl Drop for FeedCall {
    fn drop(&mut self) {
        self.shared.lock().drop_feed_call(self.id);
    }
}
