//! Counts the requests of a connection, and replaces the addresses in its responses. No I/O: the
//! proxies pass the bytes, in pieces of any size.

use std::collections::HashMap;
use std::net::Ipv4Addr;

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The length, type, flags and stream before each HTTP/2 frame.
const FRAME_HEADER: usize = 9;
const DATA_FRAME: u8 = 0;
/// The compression flag and the length before each gRPC message.
const MESSAGE_HEADER: usize = 5;

/// Counts the gRPC messages that a client sends, and a `BatchCommands` message as its commands.
#[derive(Default)]
pub struct RequestCounter {
    has_preface: bool,
    /// The bytes of an incomplete frame.
    frames: BytesMut,
    /// The bytes of an incomplete message, by stream.
    messages: HashMap<u32, BytesMut>,
}

/// Field 1 of any request: the commands of a batch, and otherwise one context or header.
#[derive(Message)]
struct FirstField {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    values: Vec<Bytes>,
}

impl RequestCounter {
    /// Returns the number of requests that these bytes complete.
    pub fn count(&mut self, bytes: &[u8]) -> usize {
        self.frames.extend_from_slice(bytes);
        if !self.has_preface {
            if !self.frames.starts_with(PREFACE) {
                return 0;
            }
            self.frames.advance(PREFACE.len());
            self.has_preface = true;
        }
        let mut count = 0;
        while let Some((mut header, payload)) = take(&mut self.frames, FRAME_HEADER, 0..3) {
            if header[3] != DATA_FRAME {
                continue;
            }
            header.advance(5);
            let messages = self.messages.entry(header.get_u32()).or_default();
            messages.extend_from_slice(&payload);
            while let Some((_, message)) = take(messages, MESSAGE_HEADER, 1..5) {
                count += FirstField::decode(message).map_or(1, |it| it.values.len().max(1));
            }
        }
        count
    }
}

/// Removes a header and its payload, if both are complete. `length` is a part of the header.
fn take(
    buffer: &mut BytesMut,
    header: usize,
    length: std::ops::Range<usize>,
) -> Option<(BytesMut, BytesMut)> {
    let length = buffer.get(length.clone())?.get_uint(length.len()) as usize;
    (buffer.len() >= header + length).then(|| (buffer.split_to(header), buffer.split_to(length)))
}

/// Replaces `127.0.0.1` with another address of the form `127.0.x.y`, where x and y are digits.
pub struct HostReplacer {
    digits: [u8; 2],
    /// The last bytes, as the server has sent them.
    recent: [u8; 9],
}

impl HostReplacer {
    pub fn new(host: Ipv4Addr) -> Self {
        let [127, 0, x @ 0..=9, y @ 0..=9] = host.octets() else {
            panic!("{host} differs from 127.0.0.1 in more than two digits");
        };
        HostReplacer {
            digits: [b'0' + x, b'0' + y],
            recent: [0; 9],
        }
    }

    /// Each byte depends only on those before it, so none has to be held back.
    pub fn replace(&mut self, bytes: &mut [u8]) {
        for byte in bytes {
            self.recent.copy_within(1.., 0);
            self.recent[8] = *byte;
            match self.recent {
                [.., b'1', b'2', b'7', b'.', b'0', b'.', b'0'] => *byte = self.digits[0],
                recent if &recent == b"127.0.0.1" => *byte = self.digits[1],
                _ => {}
            }
        }
    }
}
