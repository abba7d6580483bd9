//! A tonic codec whose messages are bytes that are encoded already, so that no connection task
//! ever encodes or decodes a message.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The initial capacity of a write buffer. Most frames of point requests fit in.
const WRITE_BUFFER_BYTES: usize = 8 * 1024;
/// Each message goes to the connection before the next one is polled. Otherwise a connection
/// without send capacity would look idle, and requests would wait for it while the others are free.
const WRITE_THRESHOLD_BYTES: usize = 1;
/// Shorter responses are copied: a slice would keep the read buffer of its stream in memory.
const COPIED_BELOW: usize = 64 * 1024;

/// A message that can be copied into the write buffer of a stream.
pub(crate) trait RawMessage: Send + Sync + 'static {
    /// The number of bytes that `put` writes.
    fn len(&self) -> usize;
    fn put(self, buf: &mut EncodeBuf<'_>);
}

impl RawMessage for Bytes {
    fn len(&self) -> usize {
        Bytes::len(self)
    }

    fn put(self, buf: &mut EncodeBuf<'_>) {
        buf.put(self);
    }
}

/// Sends messages of type `M` as they are, and receives bytes.
#[derive(Debug)]
pub(crate) struct RawCodec<M>(PhantomData<fn(M)>);

impl<M> RawCodec<M> {
    pub(crate) const fn new() -> Self {
        RawCodec(PhantomData)
    }
}

impl<M: RawMessage> Codec for RawCodec<M> {
    type Encode = M;
    type Decode = Bytes;
    type Encoder = RawCodec<M>;
    type Decoder = RawCodec<M>;

    fn encoder(&mut self) -> Self::Encoder {
        RawCodec::new()
    }

    fn decoder(&mut self) -> Self::Decoder {
        RawCodec::new()
    }
}

impl<M: RawMessage> Encoder for RawCodec<M> {
    type Item = M;
    type Error = Status;

    fn encode(&mut self, item: M, dst: &mut EncodeBuf<'_>) -> Result<(), Status> {
        dst.reserve(item.len());
        item.put(dst);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(WRITE_BUFFER_BYTES, WRITE_THRESHOLD_BYTES)
    }
}

impl<M> Decoder for RawCodec<M> {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, src: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let message = src.copy_to_bytes(src.remaining());
        if message.len() < COPIED_BELOW {
            return Ok(Some(Bytes::copy_from_slice(&message)));
        }
        Ok(Some(message))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use http_body::Body;
    use tonic::codec::EncodeBody;

    use super::*;

    #[test]
    fn a_message_goes_to_the_connection_before_the_next_is_polled() {
        let mut first = Some(Bytes::from_static(b"frame"));
        let messages = futures_util::stream::poll_fn(|_| {
            Poll::Ready(Some(Ok(first.take().expect("only one is polled"))))
        });
        let body = EncodeBody::new_client(RawCodec::<Bytes>::new(), messages, None, None);
        let mut cx = Context::from_waker(Waker::noop());
        assert!(pin!(body).poll_frame(&mut cx).is_ready());
    }
}
