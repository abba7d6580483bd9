//! The encoding of a chunk. A file never outlasts its process, so the format has no version.

use std::hash::BuildHasher;

use bytes::Bytes;
use foldhash::quality::FixedState;
use prost::encoding::{decode_varint, encode_varint};

use crate::feed::change::{ChangeId, RowValues};

pub(super) fn append(chunk: &mut Vec<u8>, (id, values): &(ChangeId, RowValues)) {
    encode_varint(id.0.as_u64(), chunk);
    encode_varint(id.1.as_u64(), chunk);
    for field in [
        Some(&*id.2),
        values.value.as_deref(),
        values.old_value.as_deref(),
    ] {
        encode_varint(field.map_or(0, |bytes| bytes.len() as u64 + 1), chunk);
        chunk.extend_from_slice(field.unwrap_or_default());
    }
}

/// Returns `None` if the chunk is malformed.
pub(super) fn decode(mut chunk: &[u8]) -> Option<Vec<(ChangeId, RowValues)>> {
    let (rest, mut changes) = (&mut chunk, Vec::new());
    while !rest.is_empty() {
        let (commit_ts, start_ts) = (decode_varint(rest).ok()?, decode_varint(rest).ok()?);
        let id = (commit_ts.into(), start_ts.into(), take_field(rest)??);
        let (value, old_value) = (take_field(rest)?, take_field(rest)?);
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
