//! Keyspaces, and the conversion between the caller's keys and stored keys.
//!
//! All of this crate works with the caller's keys. Requests to TiKV have the prefix of the client's
//! keyspace in front of each key, if it has one (API v2). Region bounds from PD and TiKV are stored
//! keys: with the prefix, and memcomparable-encoded, except for raw keys without a keyspace.
//! (client-go: `internal/apicodec` and `internal/locate/pd_codec.go`)

use std::fmt;
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::codec;
use super::key::{Key, KeyRange};

/// A keyspace: an isolated set of keys in a cluster that several applications share.
///
/// TiKV has keyspaces with API version 2 (`storage.api-version = 2`, with `storage.enable-ttl`).
///
/// ```
/// use tikv_core::{KeyMode, Keyspace};
///
/// assert_eq!(Keyspace::from("shop"), Keyspace::Name("shop".into()));
/// // For tools that see keys as they are stored.
/// assert_eq!(Keyspace::of_key(b"x\0\0\x07apple"), Some((Keyspace::Id(7), KeyMode::Txn)));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[cfg_attr(
    feature = "serde",
    derive(serde::Deserialize),
    serde(from = "KeyspaceSetting")
)]
pub enum Keyspace {
    /// A keyspace name.
    Name(Arc<str>),
    /// A keyspace id, which has 24 bits.
    Id(u32),
}

/// A keyspace in a configuration file: a text or a number.
#[cfg(feature = "serde")]
#[derive(serde::Deserialize)]
#[serde(untagged)]
enum KeyspaceSetting {
    Name(String),
    Id(u32),
}

#[cfg(feature = "serde")]
impl From<KeyspaceSetting> for Keyspace {
    fn from(written: KeyspaceSetting) -> Self {
        match written {
            KeyspaceSetting::Name(name) => Keyspace::Name(name.into()),
            KeyspaceSetting::Id(id) => Keyspace::Id(id),
        }
    }
}

/// The TiKV API that a key belongs to: transactional or raw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum KeyMode {
    /// Transactions.
    Txn,
    /// Raw key-value.
    Raw,
}

impl Keyspace {
    /// The keyspace that every cluster with API version 2 has; PD calls it `DEFAULT`.
    pub const DEFAULT: Self = Keyspace::Id(0);

    /// Returns the keyspace of a prefixed key, as found in storage, backups and TiKV's logs. The
    /// key itself begins after the first four bytes. `None` if it has no prefix. (client-go:
    /// `DecodeKey`)
    pub fn of_key(stored: &[u8]) -> Option<(Keyspace, KeyMode)> {
        let (prefix, _) = stored.split_first_chunk::<PREFIX_LEN>()?;
        let mode = match prefix[0] {
            TXN_PREFIX => KeyMode::Txn,
            RAW_PREFIX => KeyMode::Raw,
            _ => return None,
        };
        Some((Keyspace::Id(id_of(*prefix)), mode))
    }

    /// The keys of this keyspace with their prefix. `None` if only its name is known, or if the id
    /// has more than 24 bits. (client-go: `CodecV2Prefixes`)
    pub fn range(&self, mode: KeyMode) -> Option<KeyRange> {
        match self {
            Keyspace::Id(id) if *id <= ID_MAX => {
                let prefix = prefix_of(mode, *id);
                Some(KeyRange::new(prefix, Some(prefix_end(prefix).into())))
            }
            Keyspace::Id(_) | Keyspace::Name(_) => None,
        }
    }
}

impl From<u32> for Keyspace {
    fn from(id: u32) -> Self {
        Keyspace::Id(id)
    }
}

impl From<&str> for Keyspace {
    fn from(name: &str) -> Self {
        Keyspace::Name(name.into())
    }
}

impl From<String> for Keyspace {
    fn from(name: String) -> Self {
        Keyspace::Name(name.into())
    }
}

impl fmt::Display for Keyspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Keyspace::Name(name) => f.write_str(name),
            Keyspace::Id(id) => write!(f, "{id}"),
        }
    }
}

/// The largest id of a keyspace.
pub(crate) const ID_MAX: u32 = 0xFF_FFFF;

/// The length of a keyspace prefix.
pub(crate) const PREFIX_LEN: usize = 4;
const TXN_PREFIX: u8 = b'x';
const RAW_PREFIX: u8 = b'r';

/// The prefix of a keyspace, whose id has at most 24 bits.
fn prefix_of(mode: KeyMode, id: u32) -> [u8; PREFIX_LEN] {
    let mode_byte = match mode {
        KeyMode::Txn => TXN_PREFIX,
        KeyMode::Raw => RAW_PREFIX,
    };
    ((u32::from(mode_byte) << 24) | id).to_be_bytes()
}

fn id_of(prefix: [u8; PREFIX_LEN]) -> u32 {
    u32::from_be_bytes(prefix) & ID_MAX
}

/// The first key after all that begin with this prefix.
fn prefix_end(prefix: [u8; PREFIX_LEN]) -> [u8; PREFIX_LEN] {
    (u32::from_be_bytes(prefix) + 1).to_be_bytes()
}

/// Converts between a client's keys and stored keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyCodec {
    mode: KeyMode,
    /// `None` without a keyspace.
    prefix: Option<[u8; PREFIX_LEN]>,
}

impl KeyCodec {
    /// For a client in a keyspace, whose id has no more than 24 bits, or in none.
    pub(crate) fn new(mode: KeyMode, keyspace: Option<u32>) -> Self {
        KeyCodec {
            mode,
            prefix: keyspace.map(|id| prefix_of(mode, id)),
        }
    }

    pub(crate) fn mode(self) -> KeyMode {
        self.mode
    }

    /// The id of the keyspace.
    pub(crate) fn keyspace(self) -> Option<u32> {
        self.prefix.map(id_of)
    }

    /// The prefix of each key in requests to TiKV.
    pub(crate) fn prefix(self) -> Option<[u8; PREFIX_LEN]> {
        self.prefix
    }

    /// The first key after the keyspace, as requests to TiKV have it.
    pub(crate) fn end(self) -> Option<[u8; PREFIX_LEN]> {
        self.prefix.map(prefix_end)
    }

    /// Whether the bounds of regions are the caller's keys.
    pub(crate) fn has_plain_bounds(self) -> bool {
        self.mode == KeyMode::Raw && self.prefix.is_none()
    }

    /// The maximum length of a caller's key, if TiKV accepts stored keys of `limit` bytes.
    pub(crate) fn key_len_max(self, limit: usize) -> usize {
        let prefixed_len_max = match self.mode {
            KeyMode::Txn => codec::decoded_len_max(limit),
            KeyMode::Raw => limit,
        };
        prefixed_len_max.saturating_sub(self.prefix.map_or(0, |prefix| prefix.len()))
    }

    /// Encodes a key for a region lookup in PD.
    pub(crate) fn encode_key(self, key: &Key) -> Bytes {
        match self.prefix {
            Some(prefix) => codec::encode(&[&prefix, &**key].concat()),
            None if self.has_plain_bounds() => key.as_bytes().clone(),
            None => codec::encode(key),
        }
    }

    /// Encodes the end of a range for PD; `None` is the end of all keys. Empty means no bound.
    pub(crate) fn encode_end(self, end: Option<&Key>) -> Bytes {
        match end {
            Some(end) => self.encode_key(end),
            None => self
                .end()
                .map(|end| codec::encode(&end))
                .unwrap_or_default(),
        }
    }

    /// Encodes the bounds of a range for PD.
    pub(crate) fn encode_range(self, range: &KeyRange) -> (Bytes, Bytes) {
        let start = match self.prefix {
            // PD's first region begins at the empty key, which is not encoded.
            None if range.start().is_empty() => Bytes::new(),
            _ => self.encode_key(range.start()),
        };
        (start, self.encode_end(range.end()))
    }

    /// The first of the caller's keys that is not below a bound from PD. `None` if all of the
    /// caller's keys are below the bound.
    ///
    /// In a cluster that also has raw data, a bound may not be a valid encoding. It is rounded up
    /// to the next key, which keeps the order: every key is still in the region that holds it.
    pub(crate) fn decode_bound(self, bound: &Bytes) -> Option<Key> {
        if self.has_plain_bounds() {
            return Some(bound.clone().into());
        }
        let mut key = codec::decode_up(bound);
        if let Some(prefix) = self.prefix {
            if !key.starts_with(&prefix) {
                // A bound before the keyspace is below all of its keys; one after it is above them.
                return (*key < prefix[..]).then_some(Key::EMPTY);
            }
            key.advance(PREFIX_LEN);
        }
        Some(key.into())
    }

    /// The range of a region as the caller sees it. It may be empty where the region holds raw data
    /// only. `None` if the region lies outside of the keyspace.
    pub(crate) fn decode_range(self, start: &Bytes, end: &Bytes) -> Option<KeyRange> {
        let start = self.decode_bound(start)?;
        if end.is_empty() {
            return Some(KeyRange::new(start, None));
        }
        let end = self.decode_bound(end);
        let ends_before_keyspace = self.prefix.is_some() && end == Some(Key::EMPTY);
        (!ends_before_keyspace).then(|| KeyRange::new(start, end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CODECS: [(KeyMode, Option<u32>); 6] = [
        (KeyMode::Txn, None),
        (KeyMode::Raw, None),
        (KeyMode::Txn, Some(0)),
        (KeyMode::Raw, Some(0)),
        (KeyMode::Txn, Some(4242)),
        (KeyMode::Raw, Some(ID_MAX)),
    ];

    #[test]
    fn parse_keyspace_id() {
        let id = 0x01_02_03;
        for (stored, found) in [
            (&b"x\x01\x02\x03abc"[..], Some((id, KeyMode::Txn))),
            (b"r\x01\x02\x03", Some((id, KeyMode::Raw))),
            (b"t\0\0", None),
            (b"t\0\0\x01abc", None),
            (b"x\0\0", None),
            (b"", None),
        ] {
            let found = found.map(|(id, mode)| (Keyspace::Id(id), mode));
            assert_eq!(Keyspace::of_key(stored), found, "{stored:?}");
        }
    }

    /// (client-go: `TestDecodeKey`)
    #[test]
    fn decode_key() {
        let decode = |codec: KeyCodec, stored: &[u8]| codec.decode_bound(&codec::encode(stored));
        for (first, mode) in [(b'r', KeyMode::Raw), (b'x', KeyMode::Txn)] {
            let stored = [first, 1, 2, 3, 1, 2, 3, 4];
            assert_eq!(
                Keyspace::of_key(&stored),
                Some((Keyspace::Id(0x01_02_03), mode))
            );
            let codec = KeyCodec::new(mode, Some(0x01_02_03));
            assert_eq!(codec.prefix(), Some([first, 1, 2, 3]));
            assert_eq!(decode(codec, &stored), Some([1, 2, 3, 4].into()));
            let public = crate::KeyspaceCodec::new(mode, Some(0x01_02_03)).unwrap();
            assert_eq!(public.decode_key(&stored), Ok([1, 2, 3, 4].into()));
            assert!(public.decode_key(&[b't', 1, 2, 3, 1, 2, 3, 4]).is_err());
        }
        // A key without a prefix belongs to no keyspace, and API v1 leaves it as it is.
        let stored = [b't', 1, 2, 3, 1, 2, 3, 4];
        let v1 = KeyCodec::new(KeyMode::Txn, None);
        assert_eq!(Keyspace::of_key(&stored), None);
        assert_eq!(
            (v1.prefix(), decode(v1, &stored)),
            (None, Some(stored.into()))
        );
    }

    #[test]
    fn codec_list_utility_functions() {
        let range = |id, mode| Keyspace::Id(id).range(mode).unwrap();
        let mut ranges = Vec::new();
        for mode in [KeyMode::Raw, KeyMode::Txn] {
            ranges.extend([0, 1, 255, 256, ID_MAX].map(|id| range(id, mode)));
        }
        let in_order = ranges
            .windows(2)
            .all(|pair| pair[0].end() <= Some(pair[1].start()));
        assert!(in_order, "{ranges:?}");
        assert!(range(7, KeyMode::Txn).contains(b"x\0\0\x07\xFF\xFF"));
        assert_eq!(Keyspace::Id(ID_MAX + 1).range(KeyMode::Txn), None);
        assert_eq!(Keyspace::from("shop").range(KeyMode::Txn), None);
    }

    /// The same table as client-go's.
    #[test]
    fn new_codec_v2() {
        for (mode, id, prefix, end) in [
            (
                KeyMode::Raw,
                (1 << 24) - 2,
                b"r\xFF\xFF\xFE",
                b"r\xFF\xFF\xFF",
            ),
            (KeyMode::Txn, (1 << 8) - 1, b"x\0\0\xFF", b"x\0\x01\0"),
            (KeyMode::Txn, (1 << 16) - 1, b"x\0\xFF\xFF", b"x\x01\0\0"),
            (KeyMode::Raw, (1 << 24) - 1, b"r\xFF\xFF\xFF", b"s\0\0\0"),
        ] {
            let codec = KeyCodec::new(mode, Some(id));
            assert_eq!(codec.prefix(), Some(*prefix));
            assert_eq!(codec.end(), Some(*end));
            assert_eq!(codec.keyspace(), Some(id));
            let public = crate::KeyspaceCodec::new(mode, Some(id)).unwrap();
            assert_eq!(public.keyspace_id(), Some(id));
        }
        assert!(crate::KeyspaceCodec::new(KeyMode::Raw, Some(u32::MAX)).is_err());
        assert_eq!(Keyspace::Id(u32::MAX).range(KeyMode::Raw), None);
    }

    #[test]
    fn region_bounds_round_trip_through_the_encoding_of_pd() {
        for (mode, keyspace) in CODECS {
            let codec = KeyCodec::new(mode, keyspace);
            for (start, end) in [("", ""), ("", "b"), ("a", ""), ("a", "b")] {
                let range = KeyRange::from_wire(start.into(), end.into());
                let (start, end) = codec.encode_range(&range);
                assert_eq!(codec.decode_range(&start, &end), Some(range), "{codec:?}");
            }
        }
    }

    #[test]
    fn regions_are_clamped_to_the_keyspace() {
        let codec = KeyCodec::new(KeyMode::Raw, Some(4242));
        let bound = |key: &[u8]| match key {
            [] => Bytes::new(),
            key => codec::encode(key),
        };
        let before = b"r\0\0\x01";
        let start = b"r\0\x10\x92";
        let inside = b"r\0\x10\x92k";
        let end = b"r\0\x10\x93";
        let after = b"r\x01\0\0";
        for (from, to, range) in [
            (&start[..], &end[..], Some(KeyRange::all())),
            (b"", b"", Some(KeyRange::all())),
            (before, after, Some(KeyRange::all())),
            (before, inside, Some((.."k").into())),
            (inside, after, Some(("k"..).into())),
            (before, start, None),
            (b"", before, None),
            (end, after, None),
            (end, b"", None),
        ] {
            let found = codec.decode_range(&bound(from), &bound(to));
            assert_eq!(found, range, "{from:?} {to:?}");
        }
    }

    #[test]
    fn regions_of_raw_data_leave_no_key_without_a_region() {
        let codec = KeyCodec::new(KeyMode::Txn, None);
        let bounds: [&'static [u8]; 5] = [b"", b"b", b"raw", b"raw\x01", b""];
        let ranges: Vec<KeyRange> = bounds
            .windows(2)
            .map(|pair| {
                let [start, end] = [pair[0], pair[1]].map(Bytes::from_static);
                codec.decode_range(&start, &end).unwrap()
            })
            .collect();
        for key in ["", "a", "b", "c", "ra", "raw", "raw\0", "raw\x01", "s"] {
            let key = Key::from(key);
            let holding = ranges.iter().filter(|range| range.contains(&key)).count();
            assert_eq!(holding, 1, "{key} {ranges:?}");
        }
    }

    #[test]
    fn the_longest_key_is_stored_within_the_limit() {
        for (mode, keyspace) in CODECS {
            let codec = KeyCodec::new(mode, keyspace);
            let stored_len = |len: usize| match mode {
                KeyMode::Txn => codec.encode_key(&vec![1; len].into()).len(),
                KeyMode::Raw => len + codec.prefix().map_or(0, |prefix| prefix.len()),
            };
            let longest = codec.key_len_max(8192);
            assert!(stored_len(longest) <= 8192, "{codec:?}");
            assert!(stored_len(longest + 1) > 8192, "{codec:?}");
        }
    }
}
