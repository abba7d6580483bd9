//! The range of a feed, and its requests. Wrong bounds crash a store, so they are built only here.

use std::path::Path;
use std::sync::Arc;

use tikv_proto::cdcpb::change_data_request::{Deregister, Register, Request};
use tikv_proto::cdcpb::{ChangeDataRequest, Header};
use tikv_proto::kvrpcpb::ExtraOp;

use crate::base::{Error, Key, KeyCodec, KeyRange, Result, Timestamp, codec};
use crate::driver::Endpoint;
use crate::routing::RegionVerId;

/// The bounds of the keys that a store takes for raw keys of API v2, even with API v1.
pub(super) const RAW_BOUNDS: [Key; 2] = [Key::from_static(b"r"), Key::from_static(b"s")];
/// Without a version that it can parse, a store sends no resolved timestamps.
const PROTOCOL_VERSION: &str = "8.5.0";

/// The range and the options of a feed.
#[derive(Clone, Debug)]
pub(crate) struct FeedScope {
    pub(super) range: KeyRange,
    codec: KeyCodec,
    cluster_id: u64,
    pub(crate) old_values: bool,
    /// Whether a region may be split, for keys that begin with `r` or for a missing lock.
    pub(crate) may_split: bool,
    pub(crate) spill_folder: Option<Arc<Path>>,
}

/// A region, and the store that has just served a request as its leader.
#[derive(Clone, Debug)]
pub(crate) struct RegionLeader {
    pub(super) region: RegionVerId,
    /// The whole range of the region at that epoch.
    pub(super) range: KeyRange,
    pub(super) store: u64,
    pub(super) endpoint: Arc<Endpoint>,
}

impl FeedScope {
    /// Fails if the range is empty, or if a store would lose its rows.
    pub(crate) fn new(range: KeyRange, codec: KeyCodec, cluster_id: u64) -> Result<Self> {
        let scope = FeedScope {
            range,
            codec,
            cluster_id,
            old_values: false,
            may_split: true,
            spill_folder: None,
        };
        if scope.range.is_empty() {
            return Err(Error::invalid_argument(
                "the range to watch is empty: its start must be below its end",
            ));
        } else if scope.overlaps_raw_prefix(&scope.range) {
            return Err(Error::invalid_argument(
                "without a keyspace, TiKV loses the changes of keys that begin with `r`; watch a \
                 range within `..\"r\"` or within `\"s\"..`, or use a keyspace",
            ));
        }
        Ok(scope)
    }

    pub(super) fn has_keyspace(&self) -> bool {
        self.codec.keyspace().is_some()
    }

    /// Whether a store takes some transactional keys of `range` for raw ones.
    pub(super) fn overlaps_raw_prefix(&self, range: &KeyRange) -> bool {
        let [start, end] = RAW_BOUNDS;
        let raw = KeyRange::new(start, Some(end));
        !self.has_keyspace() && !range.intersect(&raw).is_empty()
    }

    /// The part of the range in a region. If the region has no part of the range, a registration
    /// would crash the store.
    pub(super) fn piece_in(&self, leader: &RegionLeader) -> Option<KeyRange> {
        let piece = self.range.intersect(&leader.range);
        (!piece.is_empty()).then_some(piece)
    }

    /// The keys whose locks hold back a region's resolved timestamp. A store ignores bounds without
    /// an end.
    pub(super) fn locks_in(&self, leader: &RegionLeader) -> KeyRange {
        if self.codec.encode_end(self.range.end()).is_empty() {
            leader.range.clone()
        } else {
            self.range.intersect(&leader.range)
        }
    }

    /// The caller's key for the key of a row; `None` if it is of another keyspace.
    pub(super) fn own_key<'k>(&self, stored: &'k [u8]) -> Option<&'k [u8]> {
        match self.codec.prefix() {
            Some(prefix) => stored.strip_prefix(&prefix),
            None => Some(stored),
        }
    }

    /// The request for the changes after `from` in a region that has a [piece](Self::piece_in).
    pub(super) fn register(
        &self,
        region: RegionVerId,
        request_id: u64,
        from: Timestamp,
    ) -> ChangeDataRequest {
        let extra_op = if self.old_values {
            ExtraOp::ReadOldValue
        } else {
            ExtraOp::Noop
        };
        ChangeDataRequest {
            region_epoch: Some(region.epoch()),
            checkpoint_ts: from.as_u64(),
            // Also an empty start is encoded, or the store would ignore the end.
            start_key: self.codec.encode_key(self.range.start()),
            end_key: self.codec.encode_end(self.range.end()),
            extra_op: extra_op.into(),
            ..self.request(region.id, request_id, Request::Register(Register {}))
        }
    }

    pub(super) fn deregister(&self, region_id: u64, request_id: u64) -> ChangeDataRequest {
        self.request(region_id, request_id, Request::Deregister(Deregister {}))
    }

    fn request(&self, region_id: u64, request_id: u64, request: Request) -> ChangeDataRequest {
        ChangeDataRequest {
            header: Some(Header {
                cluster_id: self.cluster_id,
                ticdc_version: PROTOCOL_VERSION.into(),
            }),
            region_id,
            request_id,
            request: Some(request),
            ..Default::default()
        }
    }
}

/// Whether a key of the default column family is that of a transactional value: an encoded key and
/// a timestamp.
pub(super) fn is_transactional(stored: &[u8]) -> bool {
    codec::decode_prefix(stored).is_ok_and(|(_, rest)| rest.len() == size_of::<u64>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::KeyMode;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(start, (!end.is_empty()).then(|| end.into()))
    }

    fn scope(range: KeyRange, keyspace: Option<u32>) -> Result<FeedScope> {
        FeedScope::new(range, KeyCodec::new(KeyMode::Txn, keyspace), 1)
    }

    #[test]
    fn empty_ranges_and_keys_that_begin_with_r_are_refused() {
        for (start, end, without_keyspace, in_keyspace) in [
            ("a", "b", true, true),
            ("", "r", true, true),
            ("s", "", true, true),
            ("", "r\0", false, true),
            ("rz", "", false, true),
            ("", "", false, true),
            ("a", "a", false, false),
            ("b", "a", false, false),
        ] {
            let accepted = [None, Some(7)].map(|id| scope(range(start, end), id).is_ok());
            assert_eq!(accepted, [without_keyspace, in_keyspace], "{start}..{end}");
        }
    }

    #[test]
    fn a_registration_has_the_encoded_bounds_of_the_feed() {
        for (start, end, keyspace, (start_key, end_key)) in [
            ("a", "b", None, (&b"a"[..], Some(&b"b"[..]))),
            ("", "b", None, (b"", Some(b"b"))),
            ("s", "", None, (b"s", None)),
            ("", "", Some(7), (b"x\0\0\x07", Some(b"x\0\0\x08"))),
        ] {
            let scope = scope(range(start, end), keyspace).unwrap();
            let request = scope.register(RegionVerId::default(), 1, Timestamp::ZERO);
            assert_eq!(request.start_key, codec::encode(start_key));
            let end = end_key.map(codec::encode).unwrap_or_default();
            assert_eq!(request.end_key, end);
        }
    }

    #[test]
    fn a_region_outside_the_range_has_no_piece() {
        let region = |start, end| RegionLeader {
            region: RegionVerId::default(),
            range: range(start, end),
            store: 1,
            endpoint: Endpoint::store(1, "store"),
        };
        let closed = scope(range("c", "f"), None).unwrap();
        assert_eq!(closed.piece_in(&region("a", "c")), None);
        assert_eq!(closed.piece_in(&region("f", "")), None);
        assert_eq!(closed.piece_in(&region("a", "d")), Some(range("c", "d")));
        assert_eq!(closed.locks_in(&region("a", "d")), range("c", "d"));
        let open = scope(range("t", ""), None).unwrap();
        assert_eq!(open.locks_in(&region("s", "u")), range("s", "u"));
    }

    #[test]
    fn only_an_encoded_key_with_a_timestamp_is_transactional() {
        let encoded = codec::encode(b"stock/7");
        assert!(is_transactional(&[&encoded[..], &[7; 8]].concat()));
        for raw in [&encoded[..], b"k", b"a key of 17 bytes"] {
            assert!(!is_transactional(raw), "{raw:?}");
        }
    }
}
