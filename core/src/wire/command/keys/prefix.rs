//! Adds the prefix of a client's keyspace to the keys of its requests, and removes it from those of
//! the responses.
//!
//! One table, that of the parent module, names the keys of all messages, so no call can omit the
//! prefix. A key of another keyspace must not reach the caller: a response with one is an error,
//! unless the key is only informational, as in a deadlock's wait chain.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tikv_proto::{kvrpcpb, mpp};

use super::{Visitor, visit_request, visit_response};
use crate::base::key::{LAST, is_end_of_all};
use crate::base::keyspace::PREFIX_LEN;
use crate::base::{KeyCodec, KeyRange, TransportError};
use crate::wire::command::{Command, EncodedRows, Response};

impl Command {
    /// Converts the caller's keys to stored keys. Called once per request, not per attempt.
    pub(crate) fn add_prefixes(&mut self, codec: KeyCodec) {
        if let (Some(prefix), Some(keyspace_end)) = (codec.prefix(), codec.end()) {
            let mut size = PrefixedSize { bytes: 0 };
            visit_request(self, &mut size);
            let buffer = BytesMut::with_capacity(size.bytes);
            let mut add = AddPrefix {
                codec,
                prefix,
                keyspace_end,
                buffer,
            };
            visit_request(self, &mut add);
        }
    }
}

impl Response {
    /// Converts stored keys and region bounds to the caller's keys.
    ///
    /// # Errors
    ///
    /// The server at `address` returned a key outside the keyspace.
    pub(crate) fn remove_prefixes(
        &mut self,
        codec: KeyCodec,
        address: &Arc<str>,
    ) -> Result<(), TransportError> {
        let Some(prefix) = codec.prefix() else {
            if !codec.has_plain_bounds() {
                visit_response(self, &mut DecodeBounds(codec));
            }
            return Ok(());
        };
        let mut remove = RemovePrefix {
            codec,
            prefix,
            found_foreign: false,
        };
        visit_response(self, &mut remove);
        if remove.found_foreign {
            return Err(TransportError::Decode {
                address: address.clone(),
                message: format!("{} with a key of another keyspace", self.label()).into(),
            });
        }
        Ok(())
    }
}

/// Counts the bytes that [`AddPrefix`] writes, except for the longer ends of the last keyspace.
struct PrefixedSize {
    bytes: usize,
}

impl Visitor for PrefixedSize {
    fn key(&mut self, key: &mut Bytes) {
        self.bytes += PREFIX_LEN + key.len();
    }

    fn range(&mut self, start: &mut Bytes, end: &mut Bytes) {
        self.key(start);
        self.bytes += PREFIX_LEN;
        if !is_end_of_all(end) {
            self.bytes += end.len();
        }
    }

    fn region(&mut self, _: &mut Bytes, _: &mut Bytes) -> bool {
        true
    }

    fn bound(&mut self, _: &mut Bytes) -> bool {
        true
    }
}

/// Adds the prefix to the keys of a request.
struct AddPrefix {
    codec: KeyCodec,
    prefix: [u8; PREFIX_LEN],
    /// The first key after the keyspace.
    keyspace_end: [u8; PREFIX_LEN],
    /// One allocation for all keys of the request.
    buffer: BytesMut,
}

impl AddPrefix {
    fn write(&mut self, prefix: [u8; PREFIX_LEN], key: &[u8]) -> Bytes {
        self.buffer.put_slice(&prefix);
        self.buffer.put_slice(key);
        if self.buffer.len() == self.buffer.capacity() {
            // The last key, and often the only one, takes the buffer itself.
            std::mem::take(&mut self.buffer).freeze()
        } else {
            self.buffer.split().freeze()
        }
    }
}

impl Visitor for AddPrefix {
    fn key(&mut self, key: &mut Bytes) {
        *key = self.write(self.prefix, key);
    }

    fn range(&mut self, start: &mut Bytes, end: &mut Bytes) {
        self.key(start);
        let is_unbounded = end.is_empty() || is_end_of_all(end);
        *end = if !is_unbounded {
            self.write(self.prefix, end)
        } else if self.keyspace_end[0] == self.prefix[0] {
            self.write(self.keyspace_end, &[])
        } else {
            // TiKV requires both bounds to begin with the same byte, but the first key after the
            // last keyspace begins with another.
            self.write(self.prefix, &LAST)
        };
    }

    fn region(&mut self, start: &mut Bytes, end: &mut Bytes) -> bool {
        let range = KeyRange::from_wire(start.clone(), end.clone());
        (*start, *end) = self.codec.encode_range(&range);
        true
    }

    fn bound(&mut self, bound: &mut Bytes) -> bool {
        *bound = self.codec.encode_key(&bound.clone().into());
        true
    }

    fn task(&mut self, meta: &mut mpp::TaskMeta) {
        meta.api_version = kvrpcpb::ApiVersion::V2.into();
        let id = self.codec.keyspace();
        meta.keyspace = id.map(mpp::task_meta::Keyspace::KeyspaceId);
    }

    fn compaction(&mut self, request: &mut kvrpcpb::CompactRequest) {
        request.api_version = kvrpcpb::ApiVersion::V2.into();
        let id = self.codec.keyspace();
        request.keyspace = id.map(kvrpcpb::compact_request::Keyspace::KeyspaceId);
    }
}

/// Removes the prefix from the keys of a response.
struct RemovePrefix {
    codec: KeyCodec,
    prefix: [u8; PREFIX_LEN],
    /// Whether a key did not have the prefix.
    found_foreign: bool,
}

impl Visitor for RemovePrefix {
    fn key(&mut self, key: &mut Bytes) {
        if key.starts_with(&self.prefix) {
            key.advance(PREFIX_LEN);
        } else if !key.is_empty() {
            // An empty key is a field that TiKV has not set.
            self.found_foreign = true;
        }
    }

    fn range(&mut self, start: &mut Bytes, end: &mut Bytes) {
        self.key(start);
        // Reverses `AddPrefix::range`: both forms of the keyspace's end become an empty end.
        let is_keyspace_end = **end == self.codec.end().unwrap_or_default();
        if !is_keyspace_end {
            self.key(end);
        }
        let is_last_keyspace = self
            .codec
            .end()
            .is_some_and(|next| next[0] != self.prefix[0]);
        if is_keyspace_end || (is_last_keyspace && **end == LAST) {
            end.clear();
        }
    }

    fn region(&mut self, start: &mut Bytes, end: &mut Bytes) -> bool {
        DecodeBounds(self.codec).region(start, end)
    }

    fn bound(&mut self, bound: &mut Bytes) -> bool {
        DecodeBounds(self.codec).bound(bound)
    }

    fn rows(&mut self, rows: &mut EncodedRows) {
        let all_had_prefix = rows.strip_prefix(&self.prefix);
        self.found_foreign |= !all_had_prefix;
    }

    fn is_own(&self, key: &Bytes) -> bool {
        key.starts_with(&self.prefix)
    }
}

/// Decodes only region bounds, for a client without a keyspace.
struct DecodeBounds(KeyCodec);

impl Visitor for DecodeBounds {
    fn key(&mut self, _: &mut Bytes) {}

    fn range(&mut self, _: &mut Bytes, _: &mut Bytes) {}

    fn region(&mut self, start: &mut Bytes, end: &mut Bytes) -> bool {
        let decoded = self.0.decode_range(start, end);
        let non_empty = decoded.filter(|range| !range.is_empty());
        let has_keys = non_empty.is_some();
        let range = non_empty.unwrap_or_default();
        *start = range.start().clone().into();
        *end = range.wire_end().into();
        has_keys
    }

    fn bound(&mut self, bound: &mut Bytes) -> bool {
        let key = self.0.decode_bound(bound);
        let has_keys = key.is_some();
        *bound = key.unwrap_or_default().into();
        has_keys
    }
}
