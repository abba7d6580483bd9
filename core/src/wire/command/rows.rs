//! Decodes the rows of scans and batch gets. The generated code changes the reference count of the
//! message several times for each key and value, which would be most of the cost of a scan.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Buf, Bytes};
use prost::encoding::decode_varint;
use tikv_proto::kvrpcpb::KvPair;

/// The tag of the rows in these responses: field 2, length-delimited.
const ROW: u8 = (2 << 3) | 2;
/// The tag of the key in a row: field 2, length-delimited.
const KEY: u8 = (2 << 3) | 2;
/// The tag of the value in a row: field 3, length-delimited.
const VALUE: u8 = (3 << 3) | 2;

/// The most rows for which memory is reserved before they are decoded.
const RESERVED_ROWS_MAX: usize = 4096;

/// Decodes and removes the leading plain rows (only a key and a value). The rest is left to prost's
/// decoder, which also reports what is malformed.
pub(super) fn take_plain_rows(bytes: &mut Bytes) -> Vec<KvPair> {
    *bytes = with_own_refcount(std::mem::take(bytes));
    let mut rows = Vec::new();
    let mut at = 0;
    while let Some(PlainRow { key, value }) = plain_row(bytes, at) {
        at = value.end;
        if rows.is_empty() {
            rows.reserve(expected_rows(bytes, at));
        }
        rows.push(KvPair {
            key: bytes.slice(key),
            value: bytes.slice(value),
            ..Default::default()
        });
    }
    bytes.advance(at);
    rows
}

/// A response that consists of plain rows, with the positions of their keys and values. Reading a
/// row changes no reference count.
#[derive(Clone, Debug, PartialEq)]
pub struct EncodedRows {
    message: Bytes,
    rows: VecDeque<RowPosition>,
}

/// The position of a row in its message.
#[derive(Clone, Debug, PartialEq)]
struct RowPosition {
    key: Range<u32>,
    value: Range<u32>,
}

impl EncodedRows {
    /// `None` if the message has anything but plain rows, or is 4 GiB or larger.
    pub(super) fn parse(message: &Bytes) -> Option<Self> {
        // Positions are stored as `u32`.
        u32::try_from(message.len()).ok()?;
        let narrow = |range: Range<usize>| range.start as u32..range.end as u32;
        let bytes = &message[..];
        let mut rows = Vec::new();
        let mut at = 0;
        while at < bytes.len() {
            let PlainRow { key, value } = plain_row(bytes, at)?;
            at = value.end;
            if rows.is_empty() {
                rows.reserve(expected_rows(bytes, at));
            }
            rows.push(RowPosition {
                key: narrow(key),
                value: narrow(value),
            });
        }
        Some(EncodedRows {
            message: with_own_refcount(message.clone()),
            rows: rows.into(),
        })
    }

    /// The response as it was received.
    pub(crate) fn message(&self) -> &Bytes {
        &self.message
    }

    /// Removes a prefix from every key. `false` if a key does not have it.
    pub(super) fn strip_prefix<const N: usize>(&mut self, prefix: &[u8; N]) -> bool {
        for row in &mut self.rows {
            if !self.message[widen(&row.key)].starts_with(prefix) {
                return false;
            }
            row.key.start += N as u32;
        }
        true
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    /// The key and the value of a row.
    #[inline(always)]
    pub(crate) fn row(&self, index: usize) -> (&[u8], &[u8]) {
        let row = &self.rows[index];
        let bytes = &self.message[..];
        (&bytes[widen(&row.key)], &bytes[widen(&row.value)])
    }

    /// The key of a row, as a slice of the response.
    pub(crate) fn key(&self, index: usize) -> Bytes {
        self.message.slice(widen(&self.rows[index].key))
    }

    /// Removes the first row, and returns its key and value as slices of the response.
    #[inline]
    pub(crate) fn pop_front(&mut self) -> Option<(Bytes, Bytes)> {
        let row = self.rows.pop_front()?;
        let slice = |range| self.message.slice(widen(range));
        Some((slice(&row.key), slice(&row.value)))
    }

    /// All rows, as slices of the response.
    pub(crate) fn to_pairs(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        let slice = |range| self.message.slice(widen(range));
        let rows = self.rows.iter();
        rows.map(move |row| (slice(&row.key), slice(&row.value)))
    }

    pub(crate) fn truncate(&mut self, len: usize) {
        self.rows.truncate(len);
    }

    pub(crate) fn clear_values(&mut self) {
        self.rows.iter_mut().for_each(|row| row.value = 0..0);
    }
}

#[inline]
fn widen(range: &Range<u32>) -> Range<usize> {
    range.start as usize..range.end as usize
}

/// Gives a response its own reference count, because CPU cores contend for the count that a frame
/// shares.
fn with_own_refcount(response: Bytes) -> Bytes {
    Bytes::from_owner(response)
}

/// Estimates the row count from the first row's size, capped in case that row is unusually small.
fn expected_rows(bytes: &[u8], first_row_len: usize) -> usize {
    (bytes.len() / first_row_len).min(RESERVED_ROWS_MAX)
}

/// The positions in a row that has only a key and an optional value. The row ends with its value.
struct PlainRow {
    key: Range<usize>,
    value: Range<usize>,
}

/// Parses the row at `at`, if it is plain.
#[inline(always)]
fn plain_row(bytes: &[u8], at: usize) -> Option<PlainRow> {
    let row = field(bytes, at, ROW)?;
    let key = field(&bytes[..row.end], row.start, KEY)?;
    let value = field(&bytes[..row.end], key.end, VALUE).unwrap_or(key.end..key.end);
    (value.end == row.end).then_some(PlainRow { key, value })
}

/// The position of the content of the field at `at`, if it has this tag and is complete.
#[inline(always)]
fn field(bytes: &[u8], at: usize, tag: u8) -> Option<Range<usize>> {
    let (len, rest) = match bytes.get(at..)? {
        [first_byte, len @ 0..0x80, rest @ ..] if *first_byte == tag => (usize::from(*len), rest),
        [first_byte, rest @ ..] if *first_byte == tag => long_length(rest)?,
        _ => return None,
    };
    let start = bytes.len() - rest.len();
    (len <= rest.len()).then(|| start..start + len)
}

/// Decodes a length of several bytes, and returns what follows it. Not inlined, which keeps the
/// loops over rows short.
#[inline(never)]
fn long_length(mut bytes: &[u8]) -> Option<(usize, &[u8])> {
    let len = decode_varint(&mut bytes).ok()?;
    Some((len.try_into().ok()?, bytes))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;
    use prost::Message;
    use tikv_proto::kvrpcpb::{RawScanResponse, ScanRequest, ScanResponse};

    use super::*;
    use crate::base::{KeyCodec, KeyMode};
    use crate::wire::command::{Command, Decoding, Response, TikvRequest};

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

    fn without_pages(response: Response) -> Response {
        let pairs = |mut rows: EncodedRows| {
            let pair = |(key, value)| KvPair {
                key,
                value,
                ..Default::default()
            };
            std::iter::from_fn(|| rows.pop_front()).map(pair).collect()
        };
        match response {
            Response::ScanPage(rows) => Response::Scan(ScanResponse {
                pairs: pairs(rows),
                ..Default::default()
            }),
            Response::RawScanPage(rows) => Response::RawScan(RawScanResponse {
                kvs: pairs(rows),
                ..Default::default()
            }),
            other => other,
        }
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
        let rows = EncodedRows::parse(&bytes).unwrap();
        assert_eq!(rows.row(0), (&b"a"[..], &b"1"[..]));
        assert_eq!(rows.row(1), (&b"b"[..], &b""[..]));
        assert_eq!(take_plain_rows(&mut bytes), pairs);
        assert!(bytes.is_empty());
    }

    #[test]
    fn a_page_has_the_keys_of_one_keyspace() {
        let codec = KeyCodec::new(KeyMode::Txn, Some(7));
        let keys_of = |keys: [&'static str; 3]| {
            let pairs = keys.map(|key| KvPair {
                key: key.into(),
                ..Default::default()
            });
            let response = ScanResponse {
                pairs: pairs.to_vec(),
                ..Default::default()
            };
            let rows = EncodedRows::parse(&response.encode_to_vec().into()).unwrap();
            let mut page = Response::ScanPage(rows);
            page.remove_prefixes(codec, &"store".into()).ok()?;
            let pairs = ScanRequest::response(without_pages(page)).unwrap().pairs;
            Some(pairs.into_iter().map(|pair| pair.key).collect::<Vec<_>>())
        };
        let own = keys_of(["x\0\0\x07", "x\0\0\x07a", "x\0\0\x07b"]);
        assert_eq!(own.unwrap(), ["", "a", "b"]);
        for foreign in ["x\0\0\x08a", "x\0"] {
            assert_eq!(keys_of(["x\0\0\x07", foreign, "x\0\0\x07b"]), None);
        }
    }

    proptest! {
        #[test]
        fn the_result_is_that_of_the_generated_code(pairs in vec(row(), 1..6), damage: Option<(Index, u8)>) {
            let mut bytes = ScanResponse { pairs, ..Default::default() }.encode_to_vec();
            if let Some((index, byte)) = damage {
                *index.get_mut(&mut bytes) = byte;
            }
            let bytes = Bytes::from(bytes);
            for command in [
                Command::Scan(Default::default()),
                Command::BatchGet(Default::default()),
                Command::RawScan(Default::default()),
                Command::RawBatchGet(Default::default()),
            ] {
                let decoded = Decoding::FULL.decode(&command, bytes.clone());
                prop_assert_eq!(&decoded, &command.decode_response(bytes.clone()));
                let paged = Decoding { details: true, pages: true }.decode(&command, bytes.clone());
                prop_assert_eq!(paged.map(without_pages), decoded);
            }
        }
    }
}
