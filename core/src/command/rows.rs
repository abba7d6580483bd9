//! Decodes the rows of scans and batch gets. The generated code changes the reference count of the message several
//! times for each key and value, which was most of the cost of a scan.

use std::ops::Range;

use bytes::{Buf, Bytes};
use prost::encoding::decode_varint;
use tikv_proto::kvrpcpb::KvPair;

/// The tag of a length-delimited field 2: the rows of these responses, and the key of a row.
const ROW: u8 = 2 << 3 | 2;
const KEY: u8 = ROW;
const VALUE: u8 = 3 << 3 | 2;

/// Decodes and removes the leading rows that contain only a key and an optional value. The rest is for the generated
/// code, which also reports what is malformed.
pub(super) fn take_plain_rows(bytes: &mut Bytes) -> Vec<KvPair> {
    // Gives this response its own reference count, because cores contend for that of the frame.
    *bytes = Bytes::from_owner(std::mem::take(bytes));
    let (mut rows, mut at) = (Vec::new(), 0);
    while let Some(row) = field(bytes, at, ROW)
        && let Some(key) = field(&bytes[..row.end], row.start, KEY)
    {
        let value = field(&bytes[..row.end], key.end, VALUE).unwrap_or(key.end..key.end);
        if value.end != row.end {
            break;
        }
        if rows.is_empty() {
            // Rows are mostly of a similar size. The limit is for when they are not.
            rows.reserve((bytes.len() / row.end).min(4096));
        }
        rows.push(KvPair {
            key: bytes.slice(key),
            value: bytes.slice(value),
            ..Default::default()
        });
        at = row.end;
    }
    bytes.advance(at);
    rows
}

/// Where the content of the field at `at` is, if it has this tag and is complete.
#[inline(always)]
fn field(bytes: &[u8], at: usize, tag: u8) -> Option<Range<usize>> {
    let mut rest = bytes.get(at..)?.strip_prefix(&[tag])?;
    let len = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
    let start = bytes.len() - rest.len();
    (len <= rest.len()).then(|| start..start + len)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;
    use prost::Message;
    use tikv_proto::kvrpcpb::ScanResponse;

    use super::*;
    use crate::command::{Command, Details};

    fn row() -> impl Strategy<Value = KvPair> {
        (
            vec(any::<u8>(), 0..8),
            prop_oneof![0..3usize, 120..140usize],
            0..12,
        )
            .prop_map(|(key, len, kind)| KvPair {
                key: key.into(),
                value: vec![7; len].into(),
                error: (kind == 0).then(Box::default),
                commit_ts: u64::from(kind == 1),
            })
    }

    #[test]
    fn plain_rows_need_no_generated_code() {
        let pairs = [("a", "1"), ("b", "")].map(|(key, value)| KvPair {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        });
        let response = ScanResponse {
            pairs: pairs.to_vec(),
            ..Default::default()
        };
        let mut bytes = response.encode_to_vec().into();
        assert_eq!(take_plain_rows(&mut bytes), pairs);
        assert!(bytes.is_empty());
    }

    proptest! {
        #[test]
        fn the_result_is_that_of_the_generated_code(pairs in vec(row(), 1..6), damage: Option<(Index, u8)>) {
            let mut bytes = ScanResponse { pairs, ..Default::default() }.encode_to_vec();
            if let Some((place, byte)) = damage {
                *place.get_mut(&mut bytes) = byte;
            }
            let bytes = Bytes::from(bytes);
            for command in [
                Command::Scan(Default::default()),
                Command::BatchGet(Default::default()),
                Command::RawScan(Default::default()),
                Command::RawBatchGet(Default::default()),
            ] {
                let decoded = Details::Keep.decode(&command, bytes.clone());
                prop_assert_eq!(decoded, command.decode_response(bytes.clone()));
            }
        }
    }
}
