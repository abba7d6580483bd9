//! A tonic codec for messages in encoded form. The throughput benchmark uses it, too.

use bytes::{Buf, BufMut, Bytes};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Writes each request with this function, and returns each response as bytes.
pub(crate) struct Raw<T>(pub(crate) fn(T, &mut EncodeBuf<'_>));

impl Default for Raw<Bytes> {
    fn default() -> Self {
        Raw(|request, dst| dst.put(request))
    }
}

impl<T: Send + 'static> Codec for Raw<T> {
    type Encode = T;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Raw(self.0)
    }

    fn decoder(&mut self) -> Self {
        Raw(self.0)
    }
}

impl<T> Encoder for Raw<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, dst: &mut EncodeBuf<'_>) -> Result<(), Status> {
        self.0(item, dst);
        Ok(())
    }
}

impl<T> Decoder for Raw<T> {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, src: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(src.copy_to_bytes(src.remaining())))
    }
}
