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

/// Decodes the changes of a chunk. Returns `None` if the chunk is malformed.
pub(super) fn decode(mut chunk: &[u8]) -> Option<Vec<(ChangeId, RowValues)>> {
    let rest = &mut chunk;
    let mut changes = Vec::new();
    while !rest.is_empty() {
        let id = ChangeId {
            commit_ts: decode_varint(rest).ok()?.into(),
            start_ts: decode_varint(rest).ok()?.into(),
            // Every change has a key.
            key: take_field(rest).ok().flatten()?,
        };
        let value = take_field(rest).ok()?;
        let old_value = take_field(rest).ok()?;
        changes.push((id, RowValues { value, old_value }));
    }
    Some(changes)
}

/// The error for a field with an invalid length.
struct MalformedField;

/// Removes a field from the start of `rest`. Returns `None` if the field is marked as absent.
fn take_field<T: From<Bytes>>(rest: &mut &[u8]) -> Result<Option<T>, MalformedField> {
    let header = decode_varint(rest).map_err(|_| MalformedField)?;
    let Some(len) = header.checked_sub(1) else {
        return Ok(None);
    };
    let len = usize::try_from(len).map_err(|_| MalformedField)?;
    let field = rest.split_off(..len).ok_or(MalformedField)?;
    // A slice would keep the whole chunk in memory.
    Ok(Some(Bytes::copy_from_slice(field).into()))
}

pub(super) fn checksum(chunk: &[u8]) -> u64 {
    FixedState::default().hash_one(chunk)
}
