//! A call of the change data service, for a client in this process.
//!
//! Further requests are executed when the responses are polled, so the call needs no task.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::{Stream, StreamExt};
use tikv_core::driver::{RequestStream, ResponseStream, Rpc, TransportError};
use tikv_core::wire::{Command, Response};

use super::Shared;
use crate::cluster::change_data::{CallEnd, FeedCallId, ScanPace};
use crate::request::feed;

/// The client's side of a call. Dropping it cancels the call.
struct FeedCall {
    shared: Arc<Shared>,
    id: FeedCallId,
    address: Arc<str>,
    more: RequestStream,
    has_ended: bool,
}

/// Opens a call, and executes its first request.
pub(super) fn open(
    shared: &Arc<Shared>,
    rpc: Rpc<'_>,
    more: &RequestStream,
) -> Result<ResponseStream, TransportError> {
    let address = rpc.to.address();
    let id = shared.reach(address, |inner, now_ms, node| {
        let first = feed::first_request(node, rpc.command, address)?;
        let cluster = &mut inner.cluster;
        let id = cluster.open_feed_call(first.store, first.features, ScanPace::default());
        cluster.feed_request(now_ms, id, first.request);
        Ok(id)
    })?;
    Ok(ResponseStream::new(FeedCall {
        shared: shared.clone(),
        id,
        address: address.clone(),
        more: more.clone(),
        has_ended: false,
    }))
}

impl Stream for FeedCall {
    type Item = Result<Response, TransportError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let id = self.id;
        self.shared.adapt_to_caller();
        while let Poll::Ready(command) = self.more.poll_next_unpin(cx) {
            let Some(Command::ChangeData(request)) = command else {
                self.shared
                    .change(|inner, _| inner.cluster.end_feed_call(id, CallEnd::Cancelled));
                break;
            };
            self.shared
                .change(|inner, now_ms| inner.cluster.feed_request(now_ms, id, request));
        }
        let next = self
            .shared
            .change(|inner, now_ms| inner.poll_feed_call(now_ms, id, cx.waker()));
        self.has_ended = matches!(next, Poll::Ready(Err(_)));
        next.map(|next| Some(feed::to_response(&self.address, next)))
    }
}

impl Drop for FeedCall {
    fn drop(&mut self) {
        self.shared
            .change(|inner, _| inner.cluster.close_feed_call(self.id));
    }
}
