//! The conversion between a client's keys and stored keys, for applications.

use bytes::Bytes;

use super::codec;
use super::error::{Error, Result};
use super::key::{Key, KeyRange};
use super::keyspace::{ID_MAX, KeyCodec, KeyMode, PREFIX_LEN};

/// Converts between the keys of a client and their two forms in the cluster. A client's `codec()`
/// returns its codec (client-go: `tikv.Codec`).
///
/// - A *key* is the prefix of the keyspace, if any, and the client's key. TiKV's messages,
///   coprocessor plans and change feeds have these.
/// - A *region key* is such a key in [memcomparable](crate::codec::encode) form, unless it is raw
///   and without a keyspace. PD's messages and placement rules have these.
///
/// Calls of a client convert their keys themselves, also `send`. Use this for keys that the client
/// does not see, such as those inside a plan or in PD's messages.
///
/// ```
/// use tikv_core::{KeyMode, KeyspaceCodec};
///
/// let codec = KeyspaceCodec::new(KeyMode::Txn, Some(7))?;
/// let stored = codec.encode_key(b"apple");
/// assert_eq!(&stored[..], b"x\0\0\x07apple");
/// assert_eq!(&codec.decode_key(&stored)?[..], b"apple");
/// # Ok::<(), tikv_core::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyspaceCodec(pub(crate) KeyCodec);

impl KeyspaceCodec {
    /// Creates the codec of the keyspace with this id, or that of API v1 for `None` (client-go:
    /// `NewCodecV2`, `NewCodecV1`).
    ///
    /// # Errors
    ///
    /// The id has more than 24 bits.
    pub fn new(mode: KeyMode, keyspace: Option<u32>) -> Result<Self> {
        match keyspace {
            Some(id) if id > ID_MAX => Err(Error::invalid_argument(format!(
                "keyspace {id} can't exist: ids have 24 bits"
            ))),
            _ => Ok(KeyspaceCodec(KeyCodec::new(mode, keyspace))),
        }
    }

    /// The API that the keys belong to.
    pub fn mode(&self) -> KeyMode {
        self.0.mode()
    }

    /// The id of the keyspace; `None` with API v1.
    pub fn keyspace_id(&self) -> Option<u32> {
        self.0.keyspace()
    }

    /// Adds the prefix of the keyspace to a key.
    pub fn encode_key(&self, key: &[u8]) -> Key {
        match self.0.prefix() {
            Some(prefix) => [&prefix[..], key].concat().into(),
            None => key.into(),
        }
    }

    /// Removes the prefix of the keyspace from a key.
    ///
    /// # Errors
    ///
    /// The key is outside of the keyspace.
    pub fn decode_key(&self, stored: &[u8]) -> Result<Key> {
        match self.0.prefix() {
            Some(prefix) if stored.starts_with(&prefix) => Ok(stored[PREFIX_LEN..].into()),
            Some(_) => Err(self.outside_keyspace_error(format_args!("key {}", Key::from(stored)))),
            None => Ok(stored.into()),
        }
    }

    /// Adds the prefix of the keyspace to the bounds of a range. If the range has no end, the
    /// result ends where the keyspace ends.
    pub fn encode_range(&self, range: &KeyRange) -> KeyRange {
        let end = range.end().map(|end| self.encode_key(end));
        let end = end.or_else(|| self.0.end().map(Key::from));
        KeyRange::new(self.encode_key(range.start()), end)
    }

    /// Returns the client's keys between two prefixed keys. An empty `end` means no end, as in
    /// messages. Bounds beyond the keyspace are cut to it.
    ///
    /// # Errors
    ///
    /// The range is outside of the keyspace.
    pub fn decode_range(&self, start: &[u8], end: &[u8]) -> Result<KeyRange> {
        let stored =
            KeyRange::from_wire(Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        if self.0.prefix().is_none() {
            return Ok(stored);
        }
        // The inner codec cuts a range to the keyspace, but it takes region keys.
        let region_end = stored.end().map(|end| codec::encode(end));
        let region_start = codec::encode(start);
        let range = self
            .0
            .decode_range(&region_start, &region_end.unwrap_or_default());
        range.ok_or_else(|| self.outside_keyspace_error(format_args!("range {stored:?}")))
    }

    /// Converts a key to a region key.
    pub fn encode_region_key(&self, key: &[u8]) -> Key {
        self.0.encode_key(&key.into()).into()
    }

    /// Converts a region key to the client's key.
    ///
    /// # Errors
    ///
    /// The encoding is invalid, or the key is outside of the keyspace.
    pub fn decode_region_key(&self, encoded: &[u8]) -> Result<Key> {
        if self.0.has_plain_bounds() {
            return Ok(encoded.into());
        }
        let stored = codec::decode(encoded).map_err(|error| {
            Error::invalid_argument(format!("{} is no region key: {error}", Key::from(encoded)))
        })?;
        self.decode_key(&stored)
    }

    /// Converts the bounds of a range to region keys.
    pub fn encode_region_range(&self, range: &KeyRange) -> KeyRange {
        let (start, end) = self.0.encode_range(range);
        // In a keyspace, a range without an end gets the end of the keyspace.
        let has_end = range.end().is_some() || !end.is_empty();
        KeyRange::new(start, has_end.then(|| end.into()))
    }

    /// Returns the client's keys between two region keys, such as the bounds of a region or of a
    /// bucket. An empty `end` means no end. Bounds beyond the keyspace are cut to it. A bound that
    /// is not validly encoded, as raw data causes with API v1, is rounded up to the next key.
    ///
    /// # Errors
    ///
    /// The range is outside of the keyspace.
    pub fn decode_region_range(&self, start: &[u8], end: &[u8]) -> Result<KeyRange> {
        let start = Bytes::copy_from_slice(start);
        let end = Bytes::copy_from_slice(end);
        let range = self.0.decode_range(&start, &end);
        range.ok_or_else(|| {
            self.outside_keyspace_error(format_args!("range {:?}", KeyRange::from_wire(start, end)))
        })
    }

    fn outside_keyspace_error(&self, what: std::fmt::Arguments<'_>) -> Error {
        let mode = self.mode();
        let id = self.keyspace_id().unwrap_or_default();
        Error::invalid_argument(format!("{what} is outside of keyspace {id} ({mode:?})"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    /// Bounds of any length around the prefixes of the keyspaces below.
    fn bound() -> impl Strategy<Value = Vec<u8>> {
        let rest = vec(select(vec![0, 1, 0xff]), 0..5);
        let bound = (select(b"qrswxy".to_vec()), rest);
        let bound = bound.prop_map(|(first, rest)| [vec![first], rest].concat());
        prop_oneof![1 => Just(Vec::new()), 7 => bound]
    }

    proptest! {
        #[test]
        fn a_decoded_range_has_the_keys_that_are_stored_in_it(start in bound(), end in bound()) {
            let stored = KeyRange::from_wire(start.clone().into(), end.clone().into());
            let ids = [0, 1, 0xff, 0x100, 0xffff, ID_MAX].map(Some);
            for id in ids.into_iter().chain([None]) {
                for mode in [KeyMode::Txn, KeyMode::Raw] {
                    let codec = KeyspaceCodec::new(mode, id).unwrap();
                    let range = codec.decode_range(&start, &end).ok();
                    let bounds = [&start, &end].map(|bound| codec.decode_key(bound).ok());
                    let others = [&[][..], &[0], &[1, 0], &[0xff; 6]].map(Key::from);
                    let mut has_keys = false;
                    for key in bounds.into_iter().flatten().chain(others) {
                        let is_inside = stored.contains(&codec.encode_key(&key));
                        let is_found = range.as_ref().is_some_and(|range| range.contains(&key));
                        prop_assert_eq!(is_found, is_inside, "{:?} {}", codec, key);
                        has_keys |= is_inside;
                    }
                    prop_assert!(stored.is_empty() || range.is_some() == has_keys, "{:?}", codec);
                }
            }
        }
    }

    #[test]
    fn a_short_start_behind_the_last_key_is_outside_of_the_keyspace() {
        for (mode, id, start, end) in [
            (KeyMode::Txn, 0xff, "x\0\x01", ""),
            (KeyMode::Txn, ID_MAX, "y", "z"),
            (KeyMode::Raw, ID_MAX, "s", "t"),
        ] {
            let codec = KeyspaceCodec::new(mode, Some(id)).unwrap();
            let range = codec.decode_range(start.as_bytes(), end.as_bytes());
            assert!(range.is_err(), "{codec:?}: {range:?}");
        }
    }

    #[test]
    fn keys_and_ranges_round_trip_in_both_encodings() {
        for mode in [KeyMode::Txn, KeyMode::Raw] {
            for id in [None, Some(0), Some(4242), Some(ID_MAX)] {
                let codec = KeyspaceCodec::new(mode, id).unwrap();
                assert_eq!((codec.mode(), codec.keyspace_id()), (mode, id));
                for key in ["", "a", "more than eight bytes"].map(Key::from) {
                    assert_eq!(codec.decode_key(&codec.encode_key(&key)), Ok(key.clone()));
                    let encoded = codec.encode_region_key(&key);
                    assert_eq!(codec.decode_region_key(&encoded), Ok(key));
                }
                for (start, end) in [("", ""), ("", "b"), ("a", ""), ("a", "b")] {
                    let range = KeyRange::from_wire(start.into(), end.into());
                    let it = codec.encode_range(&range);
                    assert_eq!(
                        codec.decode_range(it.start(), &it.wire_end()),
                        Ok(range.clone())
                    );
                    let it = codec.encode_region_range(&range);
                    assert_eq!(
                        codec.decode_region_range(it.start(), &it.wire_end()),
                        Ok(range)
                    );
                }
                assert!(codec.encode_range(&KeyRange::empty()).is_empty());
                assert!(codec.encode_region_range(&KeyRange::empty()).is_empty());
            }
        }
    }

    #[test]
    fn ranges_are_cut_to_the_keyspace_and_other_keys_are_refused() {
        assert!(KeyspaceCodec::new(KeyMode::Raw, Some(ID_MAX + 1)).is_err());
        let codec = KeyspaceCodec::new(KeyMode::Raw, Some(7)).unwrap();
        let before = "r\0\0\x06k";
        let start = "r\0\0\x07";
        let inside = "r\0\0\x07k";
        let end = "r\0\0\x08";
        assert_eq!(codec.encode_range(&("k"..).into()), (inside..end).into());
        assert_eq!(
            codec.encode_region_key(b"k"),
            codec::encode(inside.as_bytes()).into()
        );
        for (from, to, range) in [
            ("", "", Some(KeyRange::all())),
            (before, inside, Some((.."k").into())),
            (inside, "s", Some(("k"..).into())),
            (before, start, None),
            (end, "", None),
        ] {
            assert_eq!(
                codec.decode_range(from.as_bytes(), to.as_bytes()).ok(),
                range
            );
        }
        let error = codec.decode_key(before.as_bytes()).unwrap_err().to_string();
        assert!(error.contains("outside of keyspace 7"), "{error}");
        let error = codec
            .decode_region_key(inside.as_bytes())
            .unwrap_err()
            .to_string();
        assert!(error.contains("no region key"), "{error}");
        assert!(
            codec
                .decode_region_range(&codec::encode(end.as_bytes()), b"")
                .is_err()
        );
    }
}
