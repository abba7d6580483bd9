//! A proxy that knows HTTP/2 frames, as that of a service mesh does. It follows the frames of a
//! connection, and can add its own between them.
//!
//! Until it gets an order it passes all bytes on unchanged, so they need not be HTTP/2. It decodes
//! no headers.

use std::collections::BTreeMap;

/// The proxy of one connection.
#[derive(Debug)]
pub(super) struct Proxy {
    to_server: Direction,
    to_client: Direction,
    /// The open streams, and whether the server has sent their headers.
    streams: BTreeMap<u32, bool>,
    last_stream: u32,
    is_mute: bool,
}

/// The frames from one side to the other.
#[derive(Debug, Default)]
struct Direction {
    /// The bytes of the client's preface that have not passed.
    preface_left: usize,
    /// The first bytes of the present frame: its header, and enough for the payload of a ping.
    head: [u8; HEADER_LEN + PING_LEN],
    /// The bytes of the present frame that have been seen.
    seen: usize,
    /// The present frame is not passed on.
    drops_frame: bool,
    /// Frames of the proxy, which wait for the end of the present frame.
    inserted: Vec<u8>,
    output: Vec<u8>,
}

/// A frame that has been seen completely.
struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    /// Only meaningful for a ping.
    payload: [u8; PING_LEN],
}

impl Proxy {
    pub(super) fn new() -> Self {
        Proxy {
            to_server: Direction {
                preface_left: PREFACE_LEN,
                ..Direction::default()
            },
            to_client: Direction::default(),
            streams: BTreeMap::new(),
            last_stream: 0,
            is_mute: false,
        }
    }

    pub(super) fn on_client_bytes(&mut self, mut bytes: &[u8]) {
        while let Some(seen) = self.to_server.next_frame(&mut bytes, self.is_mute) {
            match seen.kind {
                HEADERS if seen.stream > self.last_stream => {
                    self.last_stream = seen.stream;
                    self.streams.insert(seen.stream, false);
                }
                RST_STREAM => drop(self.streams.remove(&seen.stream)),
                PING if self.to_server.drops_frame && seen.flags & ACK == 0 => {
                    self.to_client.insert(PING, ACK, 0, &seen.payload);
                }
                _ => {}
            }
        }
    }

    pub(super) fn on_server_bytes(&mut self, mut bytes: &[u8]) {
        while let Some(seen) = self.to_client.next_frame(&mut bytes, self.is_mute) {
            match (seen.kind, seen.flags & END_STREAM) {
                _ if self.to_client.drops_frame => {}
                (RST_STREAM, _) | (HEADERS | DATA, END_STREAM) => {
                    self.streams.remove(&seen.stream);
                }
                (HEADERS, _) => drop(self.streams.entry(seen.stream).and_modify(|it| *it = true)),
                _ => {}
            }
        }
    }

    /// Takes the bytes for the server and those for the client.
    pub(super) fn take_output(&mut self) -> [Vec<u8>; 2] {
        [&mut self.to_server, &mut self.to_client].map(|it| std::mem::take(&mut it.output))
    }

    pub(super) fn mute(&mut self) {
        self.is_mute = true;
    }

    pub(super) fn is_mute(&self) -> bool {
        self.is_mute
    }

    pub(super) fn go_away(&mut self, code: u32) {
        let payload = [self.last_stream.to_be_bytes(), code.to_be_bytes()].concat();
        self.to_client.insert(GOAWAY, 0, 0, &payload);
    }

    pub(super) fn reset_streams(&mut self, code: u32) {
        for (stream, _) in self.cancel_streams() {
            self.to_client
                .insert(RST_STREAM, 0, stream, &code.to_be_bytes());
        }
    }

    pub(super) fn end_streams(&mut self, trailers: &[(&str, &str)]) {
        for (stream, has_headers) in self.cancel_streams() {
            let headers = [(":status", "200"), ("content-type", "application/grpc")];
            let mut block = Vec::new();
            for (name, value) in headers.iter().filter(|_| !has_headers).chain(trailers) {
                // A literal that is not indexed leaves the tables of HPACK as they are.
                block.push(0);
                put_string(&mut block, name);
                put_string(&mut block, value);
            }
            self.to_client
                .insert(HEADERS, END_STREAM | END_HEADERS, stream, &block);
        }
    }

    /// Ends the server's side of all streams, and returns them.
    fn cancel_streams(&mut self) -> BTreeMap<u32, bool> {
        for &stream in self.streams.keys() {
            self.to_server
                .insert(RST_STREAM, 0, stream, &CANCEL.to_be_bytes());
        }
        std::mem::take(&mut self.streams)
    }
}

impl Direction {
    /// Consumes bytes up to the end of a frame. Returns `None` if they end before that.
    fn next_frame(&mut self, bytes: &mut &[u8], drops_new_frames: bool) -> Option<Frame> {
        let preface = take(bytes, self.preface_left);
        self.preface_left -= preface.len();
        self.output.extend_from_slice(preface);
        while !bytes.is_empty() {
            if self.seen == 0 {
                self.drops_frame = drops_new_frames;
            }
            let part = take(bytes, self.known_len() - self.seen);
            if let Some(head) = self.head.get_mut(self.seen..) {
                let len = head.len().min(part.len());
                head[..len].copy_from_slice(&part[..len]);
            }
            self.seen += part.len();
            if !self.drops_frame {
                self.output.extend_from_slice(part);
            }
            if self.seen == self.known_len() {
                self.seen = 0;
                self.output.append(&mut self.inserted);
                let [_, _, _, kind, flags, a, b, c, d, payload @ ..] = self.head;
                let stream = u32::from_be_bytes([a, b, c, d]);
                return Some(Frame {
                    kind,
                    flags,
                    stream,
                    payload,
                });
            }
        }
        None
    }

    /// The length of the present frame, or of its header while that is incomplete.
    fn known_len(&self) -> usize {
        let [a, b, c, ..] = self.head;
        match self.seen < HEADER_LEN {
            true => HEADER_LEN,
            false => HEADER_LEN + u32::from_be_bytes([0, a, b, c]) as usize,
        }
    }

    fn insert(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let len = (payload.len() as u32).to_be_bytes();
        let frame = [&len[1..], &[kind, flags], &stream.to_be_bytes(), payload];
        match self.seen == 0 || self.drops_frame {
            true => self.output.extend(frame.concat()),
            false => self.inserted.extend(frame.concat()),
        }
    }
}

/// Takes at most `len` bytes from the start.
fn take<'a>(bytes: &mut &'a [u8], len: usize) -> &'a [u8] {
    let (first, rest) = bytes.split_at(len.min(bytes.len()));
    *bytes = rest;
    first
}

/// Encodes a string without Huffman coding (RFC 7541, sections 5.1 and 5.2).
fn put_string(block: &mut Vec<u8>, text: &str) {
    block.push(text.len().min(127) as u8);
    if let Some(rest) = text.len().checked_sub(127) {
        prost::encoding::encode_varint(rest as u64, block);
    }
    block.extend_from_slice(text.as_bytes());
}

const PREFACE_LEN: usize = 24;
const HEADER_LEN: usize = 9;
const PING_LEN: usize = 8;

// Kinds of frames, flags and an error code (RFC 9113, sections 6 and 7).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const CANCEL: u32 = 8;
