//! gRPC calls with encoded messages: unary and streaming.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use hyper::body::Incoming;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::server::{Grpc, ServerStreamingService, StreamingService, UnaryService};
use tonic::{Code, Request, Response, Status, Streaming};

use super::codec::RawCodec;
use crate::cluster::error::{GrpcCode, GrpcError};

/// A stream of response messages.
// A newtype, because the compiler loses the lifetime of a boxed stream in an `async fn` of a trait.
pub(super) struct ResponseStream(BoxStream<'static, Result<Bytes, Status>>);

impl ResponseStream {
    fn new(messages: impl Stream<Item = Result<Bytes, Status>> + Send + 'static) -> Self {
        ResponseStream(messages.boxed())
    }
}

impl Stream for ResponseStream {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

/// Answers a unary call.
pub(super) async fn unary<F, A>(request: http::Request<Incoming>, answer: F) -> http::Response<Body>
where
    F: FnOnce(Bytes) -> A + Send + 'static,
    A: Future<Output = Result<Bytes, Status>> + Send + 'static,
{
    server().unary(Once(Some(answer)), request).await
}

/// Answers each message of a bidirectional stream with one message, in order, until the client ends
/// the stream or a response is an error.
pub(super) async fn bidi_one_to_one<F, A>(
    request: http::Request<Incoming>,
    answer: F,
) -> http::Response<Body>
where
    F: FnMut(Bytes) -> A + Send + 'static,
    A: Future<Output = Result<Bytes, Status>> + Send + 'static,
{
    bidi_streaming(request, move |requests| {
        ResponseStream::new(requests.and_then(answer))
    })
    .await
}

/// Answers a bidirectional stream.
pub(super) async fn bidi_streaming<F>(
    request: http::Request<Incoming>,
    answer: F,
) -> http::Response<Body>
where
    F: FnOnce(Streaming<Bytes>) -> ResponseStream + Send + 'static,
{
    server().streaming(Both(Some(answer)), request).await
}

/// Answers a call with a stream of responses.
pub(super) async fn server_streaming<F>(
    request: http::Request<Incoming>,
    answer: F,
) -> http::Response<Body>
where
    F: FnOnce(Bytes) -> Result<ResponseStream, Status> + Send + 'static,
{
    server().server_streaming(Many(Some(answer)), request).await
}

/// The response to an unknown call.
pub(super) fn unimplemented(path: &str) -> http::Response<Body> {
    Status::unimplemented(format!("unknown method {path}")).into_http()
}

/// Converts a gRPC error of the cluster.
pub(super) fn status(error: GrpcError) -> Status {
    let code = match error.code {
        GrpcCode::Unknown => Code::Unknown,
        GrpcCode::InvalidArgument => Code::InvalidArgument,
        GrpcCode::NotFound => Code::NotFound,
        GrpcCode::FailedPrecondition => Code::FailedPrecondition,
        GrpcCode::ResourceExhausted => Code::ResourceExhausted,
        GrpcCode::OutOfRange => Code::OutOfRange,
        GrpcCode::Unimplemented => Code::Unimplemented,
        GrpcCode::Unavailable => Code::Unavailable,
    };
    Status::new(code, error.message)
}

/// The error for a request that cannot be decoded.
pub(super) fn unreadable(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("cannot decode the request: {error}"))
}

/// The tonic server. Like TiKV, it accepts compressed requests and does not compress responses.
fn server() -> Grpc<RawCodec> {
    Grpc::new(RawCodec)
        .accept_compressed(CompressionEncoding::Gzip)
        .accept_compressed(CompressionEncoding::Deflate)
        .max_decoding_message_size(usize::MAX)
        .max_encoding_message_size(usize::MAX)
}

fn called_twice() -> Status {
    Status::internal("called twice")
}

struct Once<F>(Option<F>);

impl<F, A> UnaryService<Bytes> for Once<F>
where
    F: FnOnce(Bytes) -> A,
    A: Future<Output = Result<Bytes, Status>> + Send + 'static,
{
    type Response = Bytes;
    type Future = BoxFuture<'static, Result<Response<Bytes>, Status>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let answer = self.0.take().map(|answer| answer(request.into_inner()));
        Box::pin(async move { Ok(Response::new(answer.ok_or_else(called_twice)?.await?)) })
    }
}

struct Both<F>(Option<F>);

impl<F> StreamingService<Bytes> for Both<F>
where
    F: FnOnce(Streaming<Bytes>) -> ResponseStream + Send + 'static,
{
    type Response = Bytes;
    type ResponseStream = ResponseStream;
    type Future = BoxFuture<'static, Result<Response<ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        let answers = self.0.take().map(|answer| answer(request.into_inner()));
        Box::pin(after_first_message(answers.ok_or_else(called_twice)))
    }
}

/// Delays the response headers until the first message, as TiKV and PD do. So a client hangs if it
/// waits for the headers before it sends a request, and a watch without changes gets nothing.
async fn after_first_message(
    messages: Result<ResponseStream, Status>,
) -> Result<Response<ResponseStream>, Status> {
    let mut messages = messages?.fuse();
    let first = messages.next().await.transpose()?;
    let first = stream::iter(first.map(Ok));
    Ok(Response::new(ResponseStream::new(first.chain(messages))))
}

struct Many<F>(Option<F>);

impl<F> ServerStreamingService<Bytes> for Many<F>
where
    F: FnOnce(Bytes) -> Result<ResponseStream, Status>,
{
    type Response = Bytes;
    type ResponseStream = ResponseStream;
    type Future = BoxFuture<'static, Result<Response<ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let answer = self.0.take().ok_or_else(called_twice);
        let messages = answer.and_then(|answer| answer(request.into_inner()));
        Box::pin(after_first_message(messages))
    }
}

/// A stream of given messages.
pub(super) fn all(messages: Vec<Bytes>) -> ResponseStream {
    ResponseStream::new(stream::iter(messages.into_iter().map(Ok)))
}

/// A stream that calls `next` for each message.
pub(super) fn unfold<S, F, A>(state: S, next: F) -> ResponseStream
where
    S: Send + 'static,
    F: FnMut(S) -> A + Send + 'static,
    A: Future<Output = Result<Option<(Bytes, S)>, Status>> + Send + 'static,
{
    ResponseStream::new(stream::try_unfold(state, next))
}
