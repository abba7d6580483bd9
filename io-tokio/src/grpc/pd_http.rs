//! Requests to PD's HTTP API. They use HTTP/1.1, because without TLS, PD passes every HTTP/2
//! connection to its gRPC server.
//!
//! Each request has its own connection. PD could close a kept one while a request is written to it,
//! and a request that is not idempotent would then end undetermined.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::{Either, select};
use http::header::{HOST, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use http_body::{Body, Frame, SizeHint};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tikv_core::driver::TransportError;
use tikv_core::{Error, HttpRequest, HttpResponse};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::connect::{Dialer, Http1Stream};
use super::connection::AGENT;
use crate::net::connector::BoxStream;
use crate::net::status;
use crate::runtime::tasks::catch_panic;

/// The maximum number of concurrent requests of a driver. Others wait.
const CONNECTIONS_MAX: usize = 32;

/// Sends the HTTP requests of a driver.
#[derive(Debug)]
pub(crate) struct HttpClient {
    dialer: Arc<Dialer>,
    connections: Semaphore,
}

impl HttpClient {
    pub(crate) fn new(dialer: Arc<Dialer>) -> Self {
        HttpClient {
            dialer,
            connections: Semaphore::new(CONNECTIONS_MAX),
        }
    }

    /// Sends a request to the member of PD at `url`. Ends at the deadline at the latest.
    pub(crate) async fn send(
        &self,
        url: &Arc<str>,
        request: HttpRequest,
        deadline: Instant,
    ) -> Result<HttpResponse, TransportError> {
        let mut sent = false;
        let attempt = async {
            let _permit = self.connections.acquire().await;
            let Http1Stream { stream, authority } = self.dialer.connect_http1(url).await?;
            let limit = request.max_response_bytes;
            let message = self.build_message(&authority, request);
            let message = message.map_err(|error| TransportError::Refused(Box::new(error)))?;
            sent = true;
            let response = exchange(stream, message, limit).await;
            response.map_err(|error| status::broken(url, status::cause(&error)))
        };

        let ended = timeout_at(deadline, catch_panic(attempt)).await;
        let address = url.clone();
        match ended {
            Ok(Ok(response)) => response,
            Ok(Err(panic)) => Err(TransportError::Broken {
                address,
                message: panic,
                sent,
            }),
            Err(_) => Err(self.dialer.timeout_error(&address, sent)),
        }
    }

    /// Builds the HTTP message with the connector's headers. If the request has a header of the
    /// same name, the request's value is used.
    fn build_message(
        &self,
        authority: &str,
        request: HttpRequest,
    ) -> Result<Request<WholeBody>, Error> {
        fn invalid(error: impl std::fmt::Display) -> Error {
            Error::invalid_argument(format!("the HTTP request is not valid: {error}"))
        }
        let path = request.path.split('?').next().unwrap_or_default();
        let mut headers = self.dialer.headers(authority, path)?;
        let mut request_headers = HeaderMap::new();
        for (name, value) in &request.headers {
            let name = HeaderName::try_from(name).map_err(invalid)?;
            let value = HeaderValue::try_from(value).map_err(invalid)?;
            request_headers.try_append(name, value).map_err(invalid)?;
        }
        headers.extend(request_headers);
        headers.insert(HOST, authority.parse().map_err(invalid)?);
        let agent = headers.entry(USER_AGENT);
        agent.or_insert(HeaderValue::from_static(AGENT));

        let head = Request::builder()
            .method(&*request.method)
            .uri(request.path);
        let mut message = head.body(WholeBody(request.body)).map_err(invalid)?;
        *message.headers_mut() = headers;
        Ok(message)
    }
}

/// Writes a request, and reads the response until its body ends or exceeds `limit`.
async fn exchange(
    stream: BoxStream,
    request: Request<WholeBody>,
    limit: usize,
) -> hyper::Result<HttpResponse> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let receive = pin!(async {
        let (head, mut frames) = sender.send_request(request).await?.into_parts();
        let mut body = Vec::new();
        while body.len() <= limit
            && let Some(frame) = poll_fn(|cx| Pin::new(&mut frames).poll_frame(cx)).await
        {
            body.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        let headers = head.headers.iter().map(|(name, value)| {
            let value = String::from_utf8_lossy(value.as_bytes());
            (name.as_str().to_owned(), value.into_owned())
        });
        Ok(HttpResponse::new(
            head.status.as_u16(),
            headers.collect(),
            body,
        ))
    });
    match select(receive, connection).await {
        Either::Left((response, _)) => response,
        // Before the connection ends, it passes the rest of the body, or its error, to `receive`.
        Either::Right((_, receive)) => receive.await,
    }
}

/// A body of known length.
struct WholeBody(Bytes);

impl Body for WholeBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let bytes = std::mem::take(&mut self.0);
        Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0.len() as u64)
    }
}
