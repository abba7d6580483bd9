//! A streaming gRPC call whose responses are not copied. tonic's client copies all that it receives
//! into a buffer of its own, which takes about a sixth of the CPU time of a scan. tonic only
//! encodes the requests.

use std::future::poll_fn;
use std::pin::Pin;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::{Stream, StreamExt};
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderValue, Method, StatusCode, Uri};
use http_body::Body as _;
use tonic::body::Body;
use tonic::codec::EncodeBody;
use tonic::{Request, Status};
use tower_service::Service;

use crate::config::Compression;
use crate::grpc::connection::{Connection, MESSAGE_BYTES_MAX};
use crate::grpc::raw_codec::{RawCodec, RawMessage};
use crate::net::status::StreamEnd;

/// Before each message: a byte that says whether it is compressed, and four for its length.
const HEADER_BYTES: usize = 5;
/// The most memory that is reserved for the part of a message that has not arrived.
const RESERVED_BYTES_MAX: usize = 16 << 20;
const NO_STATUS: &str = "the server ended the stream without a gRPC status";

/// The responses of one call. An error says why the call has ended.
pub(crate) struct Messages {
    body: Body,
    splitter: Splitter,
}

impl Messages {
    /// Begins the call, and waits for the headers of the response.
    pub(crate) async fn open(
        mut connection: Connection,
        path: &'static str,
        request: Request<impl Stream<Item: RawMessage> + Send + 'static>,
        compression: Compression,
    ) -> Result<Self, StreamEnd> {
        let failed = |error| StreamEnd::of(&Status::from_error(error));
        let response = connection.call(http_request(path, request, compression));
        Messages::of(response.await.map_err(failed)?)
    }

    fn of(response: http::Response<Body>) -> Result<Self, StreamEnd> {
        if let Some(status) = Status::from_header_map(response.headers()) {
            return Err(StreamEnd::of(&status));
        }
        if response.status() != StatusCode::OK {
            let status = response.status();
            return Err(format!("the server responded with HTTP status {status}").into());
        }
        Ok(Messages {
            body: response.into_body(),
            splitter: Splitter::default(),
        })
    }

    pub(crate) async fn next(&mut self) -> Result<Bytes, StreamEnd> {
        loop {
            if let Some(message) = self.splitter.next() {
                return Ok(payload(message, MESSAGE_BYTES_MAX)?);
            }
            let frame = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await;
            let frame = frame.ok_or(NO_STATUS)?;
            let frame = frame.map_err(|status| StreamEnd::of(&status))?;
            self.splitter.chunk = frame.into_data().map_err(|last| {
                let status = last.trailers_ref().and_then(Status::from_header_map);
                status.map_or(NO_STATUS.into(), |status| StreamEnd::of(&status))
            })?;
        }
    }
}

/// Builds the HTTP request of a call. The connection adds the scheme, the authority and the user
/// agent.
fn http_request<M: RawMessage>(
    path: &'static str,
    request: Request<impl Stream<Item = M> + Send + 'static>,
    compression: Compression,
) -> http::Request<Body> {
    let (metadata, _, messages) = request.into_parts();
    let mut headers = metadata.into_headers();
    headers.insert(TE, HeaderValue::from_static("trailers"));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    // Whether responses are compressed is up to the store.
    #[cfg(feature = "gzip")]
    headers.insert(
        "grpc-accept-encoding",
        HeaderValue::from_static("gzip,identity"),
    );
    let encoding = match compression {
        Compression::None => None,
        #[cfg(feature = "gzip")]
        Compression::Gzip => {
            headers.insert("grpc-encoding", HeaderValue::from_static("gzip"));
            Some(tonic::codec::CompressionEncoding::Gzip)
        }
        // `Config::validate` refuses it.
        #[cfg(not(feature = "gzip"))]
        Compression::Gzip => None,
    };
    let body = EncodeBody::new_client(RawCodec::<M>::new(), messages.map(Ok), encoding, None);
    let mut request = http::Request::new(Body::new(body));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(path);
    *request.headers_mut() = headers;
    request
}

/// Splits an HTTP body into gRPC messages. A message within one chunk is a slice of it.
#[derive(Default)]
struct Splitter {
    /// The rest of the last chunk.
    chunk: Bytes,
    /// The beginning of a message, from earlier chunks.
    partial: BytesMut,
}

impl Splitter {
    /// The next message, with its header. `None` if the chunk is used up.
    fn next(&mut self) -> Option<Bytes> {
        let len = known_len(&self.chunk);
        if self.partial.is_empty() && len <= self.chunk.len() {
            return Some(self.chunk.split_to(len));
        }
        loop {
            let missing = known_len(&self.partial) - self.partial.len();
            if missing == 0 {
                return Some(std::mem::take(&mut self.partial).freeze());
            }
            if self.chunk.is_empty() {
                // An empty slice may still reference h2's read buffer, which prevents its reuse.
                self.chunk = Bytes::new();
                return None;
            }
            let taken = missing.min(self.chunk.len());
            if self.partial.capacity() - self.partial.len() < taken {
                self.partial.reserve(missing.min(RESERVED_BYTES_MAX));
            }
            self.partial.extend_from_slice(&self.chunk[..taken]);
            self.chunk.advance(taken);
        }
    }
}

/// The length of the message at the start of `bytes`, including its header. `HEADER_BYTES` if the
/// header is incomplete.
fn known_len(bytes: &[u8]) -> usize {
    let content = bytes
        .get(1..HEADER_BYTES)
        .map_or(0, |mut len| len.get_u32());
    HEADER_BYTES.saturating_add(content as usize)
}

/// Strips the header, and decompresses the payload if needed, to at most `limit` bytes.
#[cfg_attr(not(feature = "gzip"), allow(unused_variables))]
fn payload(mut message: Bytes, limit: usize) -> Result<Bytes, String> {
    let flag = message[0];
    message.advance(HEADER_BYTES);
    match flag {
        0 => Ok(message),
        // The only encoding that the request accepts.
        #[cfg(feature = "gzip")]
        1 => {
            let mut content = Vec::new();
            let gzip = flate2::bufread::GzDecoder::new(&message[..]);
            let mut gzip = std::io::Read::take(gzip, (limit as u64).saturating_add(1));
            match std::io::Read::read_to_end(&mut gzip, &mut content) {
                Ok(len) if len > limit => {
                    Err(format!("a decompressed message exceeds {limit} bytes"))
                }
                Ok(_) => Ok(content.into_boxed_slice().into()),
                Err(error) => Err(format!("cannot decompress a message: {error}")),
            }
        }
        _ => Err(format!(
            "a message has the unsupported compression flag {flag}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use std::collections::VecDeque;
    use std::task::{Context, Poll};

    use futures_util::FutureExt;
    use http::HeaderMap;
    use http_body::Frame;

    use super::*;
    use crate::net::status;

    fn text_of(end: StreamEnd) -> Arc<str> {
        status::reason(&end.into_error(&"store".into()))
    }

    type Item = Result<Frame<Bytes>, Status>;

    struct Frames(VecDeque<Item>);

    impl http_body::Body for Frames {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Item>> {
            Poll::Ready(self.0.pop_front())
        }
    }

    fn message(flag: u8, content: &[u8]) -> Vec<u8> {
        [&[flag][..], &(content.len() as u32).to_be_bytes(), content].concat()
    }

    fn data(bytes: impl Into<Bytes>) -> Item {
        Ok(Frame::data(bytes.into()))
    }

    fn headers(status: Status) -> HeaderMap {
        let mut headers = HeaderMap::new();
        status.add_header(&mut headers).unwrap();
        headers
    }

    /// All messages, and why there are no more.
    fn read(frames: impl IntoIterator<Item = Item>) -> (Vec<Bytes>, Arc<str>) {
        let body = Body::new(Frames(frames.into_iter().collect()));
        let mut messages = Messages::of(http::Response::new(body)).unwrap();
        let mut all = Vec::new();
        loop {
            match messages.next().now_or_never().unwrap() {
                Ok(message) => all.push(message),
                Err(reason) => return (all, text_of(reason)),
            }
        }
    }

    #[test]
    fn messages_are_found_wherever_the_chunks_end() {
        let contents = [&b"first"[..], b"", b"3", b""];
        let bytes = Bytes::from(contents.map(|content| message(0, content)).concat());
        for a in 0..=bytes.len() {
            for b in a..=bytes.len() {
                let chunks = [bytes.slice(..a), bytes.slice(a..b), bytes.slice(b..)];
                assert_eq!(read(chunks.map(data)).0, contents, "cut at {a} and {b}");
            }
        }
    }

    #[test]
    fn a_message_within_a_chunk_is_not_copied() {
        let bytes = Bytes::from([message(0, b"cut"), message(0, b"whole")].concat());
        let (messages, _) = read([bytes.slice(..6), bytes.slice(6..)].map(data));
        assert_eq!(messages[1].as_ptr(), bytes[13..].as_ptr());
    }

    #[test]
    fn a_header_alone_reserves_little_memory() {
        let mut splitter = Splitter {
            chunk: Bytes::from_static(b"\0\x7f\xff\xff\xffstart"),
            ..Splitter::default()
        };
        assert_eq!(splitter.next(), None);
        assert!(splitter.partial.capacity() < 2 * RESERVED_BYTES_MAX);
    }

    #[test]
    fn the_error_says_why_the_stream_ended() {
        let trailers = |headers| Ok(Frame::trailers(headers));
        let reset = std::io::Error::other("connection reset");
        for (last, expected) in [
            (
                trailers(headers(Status::ok(""))),
                "the server ended the stream",
            ),
            (
                trailers(headers(Status::unavailable("stopping"))),
                "gRPC status 14: stopping",
            ),
            (trailers(HeaderMap::new()), NO_STATUS),
            (data(message(0, b"cut off")[..8].to_vec()), NO_STATUS),
            (Err(Status::from_error(reset.into())), "connection reset"),
            (
                data(message(2, b"")),
                "a message has the unsupported compression flag 2",
            ),
        ] {
            let (messages, reason) = read([data(message(0, b"first")), last]);
            assert_eq!((&messages[..], &*reason), (&["first".into()][..], expected));
        }
    }

    #[test]
    fn headers_can_end_the_call() {
        for (status, headers, expected) in [
            (
                StatusCode::OK,
                headers(Status::unimplemented("no")),
                "gRPC status 12: no",
            ),
            (
                StatusCode::BAD_GATEWAY,
                HeaderMap::new(),
                "the server responded with HTTP status 502 Bad Gateway",
            ),
        ] {
            let mut response = http::Response::new(Body::empty());
            *response.status_mut() = status;
            *response.headers_mut() = headers;
            assert_eq!(
                Messages::of(response).err().map(text_of).as_deref(),
                Some(expected)
            );
        }
    }

    /// Requests are encoded by tonic, in the same format as responses.
    #[cfg(feature = "gzip")]
    #[test]
    fn compressed_messages_are_read_as_tonic_writes_them() {
        let long = Bytes::from(vec![7; 100_000]);
        let request = Request::new(futures_util::stream::iter([long.clone()]));
        let mut body = http_request("/a/b", request, Compression::Gzip).into_body();
        let frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).now_or_never();
        let bytes = frame.unwrap().unwrap().unwrap().into_data().unwrap();
        assert!(bytes.len() < 1000);
        assert_eq!(read([data(bytes.clone())]).0, [long]);
        assert!(payload(bytes.clone(), 100_000).is_ok());
        let too_large = payload(bytes.clone(), 99_999).unwrap_err();
        assert!(too_large.contains("exceeds 99999 bytes"), "{too_large}");

        let (_, reason) = read([data(message(1, &bytes[HEADER_BYTES..bytes.len() - 1]))]);
        assert!(reason.starts_with("cannot decompress"), "{reason}");
    }
}
