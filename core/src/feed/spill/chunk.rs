//! The encoding of a chunk. A file never outlasts its process, so the format has no version.

use std::hash::BuildHasher;

use bytes::Bytes;
use foldhash::quality::FixedState;
use prost::encoding::{decode_varint, encode_varint};

use crate::feed::change::{ChangeId, RowValues};

/// Appends a change. Each field of bytes begins with its length plus one, or with 0 if it is
/// absent.
pub(super) fn append(chunk: &mut Vec<u8>, id: &ChangeId, values: &RowValues) {
    encode_varint(id.commit_ts.as_u64(), chunk);
    encode_varint(id.start_ts.as_u64(), chunk);
    for field in [
        Some(&*id.key),
        values.value.as_deref(),
        values.old_value.as_deref(),
    ] {
        encode_varint(field.map_or(0, |bytes| bytes.len() as u64 + 1), chunk);
        chunk.extend_from_slice(field.unwrap_or_default());
    }
}

/// Returns `None` if the chunk is malformed.
pub(super) fn decode(mut chunk: &[u8]) -> Option<Vec<(ChangeId, RowValues)>> {
    let rest = &mut chunk;
    let mut changes = Vec::new();
    while !rest.is_empty() {
        let id = ChangeId {
            commit_ts: decode_varint(rest).ok()?.into(),
            start_ts: decode_varint(rest).ok()?.into(),
            key: take_field(rest)??,
        };
        let value = take_field(rest)?;
        let old_value = take_field(rest)?;
        changes.push((id, RowValues { value, old_value }));
    }
    Some(changes)
}

/// The inner `None` is a field without a value.
fn take_field<T: From<Bytes>>(rest: &mut &[u8]) -> Option<Option<T>> {
    let Some(len) = decode_varint(rest).ok()?.checked_sub(1) else {
        return Some(None);
    };
    let field = rest.split_off(..usize::try_from(len).ok()?)?;
    // A slice would keep the whole chunk in memory.
    Some(Some(Bytes::copy_from_slice(field).into()))
}

pub(super) fn checksum(chunk: &[u8]) -> u64 {
    FixedState::default().hash_one(chunk)
}
