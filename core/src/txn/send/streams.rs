//! Sends a request that has a stream of responses: once to a store, or with retries to a region.
//!
//! Deliberately absent: a retry after the first response. The client does not read a plan, so it
//! can't know whether the plan gives the missing results when it is run on the unread keys.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

use super::{Destination, Reply, Sender};
use crate::backoff::budget;
use crate::base::error::refusal::rejection;
use crate::base::{Error, Instant, Result, Why, earliest};
use crate::call::{Call, StreamRest};
use crate::driver::{Io, ResponseStream};
use crate::routing::RegionError;
use crate::task::until;
use crate::txn::lock::{TxnLock, locked};
use crate::wire::{Command, Response};

type ReplyStream = BoxStream<'static, Result<Reply<Response>>>;

/// The fields of a [`Reply`] that are the same for all responses of a stream.
struct Origin {
    region: Option<u64>,
    store: u64,
    address: Arc<str>,
    attempts: u32,
}

impl Sender {
    /// Sends the request, and returns its responses.
    pub(super) async fn open(self, io: Arc<Io<'static>>) -> Result<ReplyStream> {
        self.handle.check_open()?;
        match self.to {
            Destination::Store(id) => self.open_at_store(io, id).await,
            _ => self.open_at_region(io).await,
        }
    }

    async fn open_at_store(self, io: Arc<Io<'static>>, id: u64) -> Result<ReplyStream> {
        let mut call = Call::new(&io, &self.handle.call_options, budget::READ_MS);
        if let Command::BatchCoprocessor(request) = &self.command {
            call.note_regions(self.command.label(), || request.regions.len());
        }
        let stores = &self.handle.cluster.stores;
        let timeout = call.config().requests.range_timeout;

        self.prepare_timestamps(&mut call).await?;
        let to = stores.endpoint(&call, id).await?;
        self.preflight(&call, id, &to).await?;
        let deadline = call.request_deadline(call.now(), timeout)?;
        let opening = stores.open(&mut call, &to, self.command.clone(), deadline);
        let responses = opening
            .await
            .map_err(|error| call.or_timeout(to.failure(error)))?;

        let origin = Origin {
            region: None,
            store: id,
            address: to.address().clone(),
            attempts: call.attempts(),
        };
        // The streams of TiFlash may outlast the timeout.
        let is_of_tikv = matches!(self.command, Command::CoprocessorStream(_));
        let end = if is_of_tikv { call.deadline() } else { None };
        // The call borrows `self` and `io`, which move into the stream.
        drop(call);
        Ok(self.receive(io, origin, end, responses))
    }

    /// Retries the request until its first response has neither a region error nor a lock.
    async fn open_at_region(mut self, io: Arc<Io<'static>>) -> Result<ReplyStream> {
        // The request returns only the first response, and leaves the rest of the stream here.
        let rest = Arc::new(StreamRest::default());
        let options = self.handle.options_mut();
        options.stream_rest = Some(rest.clone());
        // TiKV would apply this timeout to the whole stream, which can't move to another replica.
        options.set_reads(|reads| reads.attempt_timeout = None);

        let mut call = Call::new(&io, &self.handle.call_options, budget::READ_MS);
        let first = self.send_to_destination(&mut call).await?;
        let end = call.deadline();
        // The call borrows `self` and `io`, which move into the stream.
        drop(call);
        let Some(responses) = rest.take() else {
            return Ok(stream::empty().boxed());
        };

        let codec = self.handle.cluster.regions.codec();
        let address = first.address.clone();
        let responses = ResponseStream::new(responses.map(move |response| {
            let mut response = response?;
            response.remove_prefixes(codec, &address)?;
            Ok(response)
        }));
        let origin = Origin {
            region: first.region,
            store: first.store,
            address: first.address.clone(),
            attempts: first.attempts,
        };
        let later = self.receive(io, origin, end, responses);
        let later = later.map(|reply| reply.and_then(check_later_response));
        Ok(stream::iter([Ok(first)]).chain(later).boxed())
    }

    /// Waits for each response for up to `requests.range_timeout`, and no longer than until `end`.
    fn receive(
        self,
        io: Arc<Io<'static>>,
        from: Origin,
        end: Option<Instant>,
        responses: ResponseStream,
    ) -> ReplyStream {
        let id = from.store;
        let timeout = self.handle.call_options.config.requests.range_timeout;
        let messages = stream::try_unfold(
            (self, io, responses),
            move |(sender, io, mut responses)| async move {
                let deadline = earliest(end, Some(io.now() + timeout));
                let wait = until(&io, deadline, Why::Response, responses.next());
                let stores = &sender.handle.cluster.stores.table;
                let cause = || stores.get_or_add(id).timeout_error();
                let received = wait.await.map_err(|error| error.or_last(cause))?;
                // `None` at the end of the stream.
                let message = received.transpose().map_err(|error| error.at(Some(id)))?;

                // A stream can last long, so the safe point is checked after each response.
                let call = Call::new(&io, &sender.handle.call_options, budget::READ_MS)
                    .with_deadline(None);
                sender.check_safe_point(&call).await?;
                drop(call);
                Ok(message.map(|message| (message, (sender, io, responses))))
            },
        );
        let replies = messages.map_ok(move |message| Reply {
            refusal: message.refusal_text().map(rejection),
            message,
            region: from.region,
            ranges: Vec::new(),
            store: from.store,
            address: from.address.clone(),
            attempts: from.attempts,
        });
        replies.boxed()
    }
}

/// Turns a lock or a region error into an error. TiKV ends the stream after either, and a caller
/// who relies on the client to handle both would take the results for complete.
fn check_later_response(mut reply: Reply<Response>) -> Result<Reply<Response>> {
    let Response::CoprocessorStream(response) = &mut reply.message else {
        let label = reply.message.label();
        return Err(Error::protocol(format!(
            "{} responded with {label}",
            reply.address
        )));
    };
    if let Some(error) = response.region_error.take() {
        let region = reply.region.unwrap_or_default();
        return Err(RegionError::classify(*error).to_error(region, reply.store));
    }
    match response.locked.take() {
        Some(lock) => Err(locked(&TxnLock::expand(*lock))),
        None => Ok(reply),
    }
}
