//! Keys, values and key ranges, and conversions into them.
//!
//! These are the caller's keys. Keyspace prefixes and PD's encoding are added by `keyspace`.

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::ops::{
    Bound, Deref, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo,
    RangeToInclusive,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

/// A bound above every key: by default, TiKV accepts keys of at most 8 KiB.
static ABOVE_ALL: [u8; 8 * 1024 + 1] = [0xFF; 8 * 1024 + 1];

/// The largest key of the maximum length that TiKV accepts as an argument: 7279 bytes are the most
/// whose memcomparable encoding fits into 8 KiB.
pub(crate) static LAST: [u8; 7279] = [0xFF; 7279];

/// Whether this bound is the client's substitute for "no end". It compares addresses: a caller's
/// bound with the same bytes is an ordinary key.
pub(crate) fn is_end_of_all(bound: &[u8]) -> bool {
    std::ptr::eq(bound, &LAST[..]) || std::ptr::eq(bound, &ABOVE_ALL[..])
}

pub(crate) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    // The usual case: `a` is the prefix that the keys of a node share, and `b` has it, too.
    if b.starts_with(a) {
        return a.len();
    }
    // Compares 16 bytes at a time: keys of one table can share a prefix of hundreds of bytes.
    let blocks = a.chunks_exact(16).zip(b.chunks_exact(16));
    let at = 16 * blocks.take_while(|(a, b)| a == b).count();
    let rest = a[at..].iter().zip(&b[at..]);
    at + rest.take_while(|(a, b)| a == b).count()
}

/// Implements `From<&$source>` for the newtype `$name`. `$copy` copies a slice into `Bytes`.
macro_rules! from_borrowed {
    ($name:ident, $copy:path: $($source:ty),*) => {$(
        impl From<&$source> for $name {
            fn from(bytes: &$source) -> Self {
                $name($copy(bytes.as_ref()))
            }
        }
    )*};
}

/// Writes the conversions of smart pointers to text or bytes, owned and borrowed. They copy.
macro_rules! from_pointers {
    ($name:ident: $($source:ty),*) => {$(
        impl From<$source> for $name {
            fn from(bytes: $source) -> Self {
                Self::from(&*bytes)
            }
        }

        impl From<&$source> for $name {
            fn from(bytes: &$source) -> Self {
                Self::from(&**bytes)
            }
        }
    )*};
}

/// Writes the methods, the access to the bytes and the `Debug` output that keys and values share.
/// `$name` is a newtype of `Bytes`.
macro_rules! bytes_newtype {
    ($name:ident) => {
        impl $name {
            /// Wraps static bytes without copying them.
            pub const fn from_static(bytes: &'static [u8]) -> Self {
                $name(Bytes::from_static(bytes))
            }

            /// Converts into `Bytes` without a copy.
            pub fn into_bytes(self) -> Bytes {
                self.0
            }

            /// The bytes as a shared buffer.
            pub fn as_bytes(&self) -> &Bytes {
                &self.0
            }
        }

        impl Deref for $name {
            type Target = [u8];
            fn deref(&self) -> &[u8] {
                &self.0
            }
        }

        impl AsRef<[u8]> for $name {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                if are_redacted() {
                    return f.write_str(REDACTED);
                }
                write!(f, "\"{}\"", self.0.escape_ascii())
            }
        }
    };
}

/// Writes the conversions into the newtype `$name` that take over or share a buffer.
macro_rules! from_buffers {
    ($name:ident) => {
        impl From<Bytes> for $name {
            fn from(bytes: Bytes) -> Self {
                $name(bytes)
            }
        }

        impl From<BytesMut> for $name {
            fn from(bytes: BytesMut) -> Self {
                $name(bytes.freeze())
            }
        }

        impl From<Vec<u8>> for $name {
            fn from(bytes: Vec<u8>) -> Self {
                $name(bytes.into())
            }
        }

        impl From<String> for $name {
            fn from(text: String) -> Self {
                $name(text.into())
            }
        }

        impl From<&Bytes> for $name {
            fn from(bytes: &Bytes) -> Self {
                $name(bytes.clone())
            }
        }

        impl From<&$name> for $name {
            fn from(same: &$name) -> Self {
                same.clone()
            }
        }
    };
}

/// Writes the conversions into the newtype `$name` that copy. `$copy` copies a slice into `Bytes`.
macro_rules! from_slices {
    ($name:ident, $copy:path) => {
        from_borrowed!($name, $copy: str, String, [u8], Vec<u8>, BytesMut);
        // The items of a borrowed list of references, such as `&[&str]`.
        from_borrowed!($name, $copy: &str, &String, &[u8], &Vec<u8>, &Bytes, &$name);
        from_pointers!($name: Box<str>, Box<[u8]>, Arc<str>, Arc<[u8]>, Cow<'_, str>, Cow<'_, [u8]>);
        from_pointers!($name: Arc<String>, Arc<Vec<u8>>);

        impl<const N: usize> From<&&[u8; N]> for $name {
            fn from(bytes: &&[u8; N]) -> Self {
                Self::from(*bytes)
            }
        }

        impl<const N: usize> From<[u8; N]> for $name {
            fn from(bytes: [u8; N]) -> Self {
                $name($copy(&bytes))
            }
        }

        impl<const N: usize> From<&[u8; N]> for $name {
            fn from(bytes: &[u8; N]) -> Self {
                $name($copy(bytes))
            }
        }
    };
}

/// Writes the conversions of the newtype `$name` into `Vec<u8>` and `Bytes`.
macro_rules! into_buffers {
    ($name:ident) => {
        impl From<&$name> for Vec<u8> {
            fn from(value: &$name) -> Self {
                value.to_vec()
            }
        }

        impl From<$name> for Vec<u8> {
            fn from(value: $name) -> Self {
                value.to_vec()
            }
        }

        impl From<$name> for Bytes {
            fn from(value: $name) -> Bytes {
                value.0
            }
        }
    };
}

/// Redacts keys and values: errors, logs and debug output of this process print them as `?`.
/// Default off. It is the one setting that all clients share, since an error does not know its
/// client (client-go: `redact.NeedRedact`). Values that calls return as plain `Bytes` and wire
/// messages are not redacted. The paths and responses of PD's HTTP API are.
///
/// TiKV's own error texts contain keys as they are stored. If the client recognizes a refusal, it
/// always leaves these keys out. With redaction, it also hides the text of any other refusal.
///
/// ```
/// use tikv_core::{Key, redact_keys};
///
/// redact_keys(true);
/// assert_eq!(format!("{:?}", tikv_core::KvPair::new("card", "4111")), "(?, ?)");
/// assert_eq!(Key::from("name/Miller").to_string(), "?");
/// ```
pub fn redact_keys(on: bool) {
    IS_REDACTED.store(on, Ordering::Relaxed);
}

static IS_REDACTED: AtomicBool = AtomicBool::new(false);
const REDACTED: &str = "?";

pub(crate) fn are_redacted() -> bool {
    IS_REDACTED.load(Ordering::Relaxed)
}

/// A key, without keyspace prefix or encoding.
///
/// Cheap to clone: clones share one buffer.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Bytes);

bytes_newtype!(Key);
from_buffers!(Key);
from_slices!(Key, copy_key);
into_buffers!(Key);

/// The longest key that needs only one allocation.
const INLINE_KEY_LEN: usize = 48;

/// Copies a key, with one allocation for a short key and all its clones. A `Bytes` of a vector
/// allocates again when it is first cloned, and each request has a clone of its key.
fn copy_key(bytes: &[u8]) -> Bytes {
    Bytes::from_owner(SmallVec::<[u8; INLINE_KEY_LEN]>::from_slice(bytes))
}

impl Key {
    /// The smallest key. As the end of a region it means "no end".
    pub const EMPTY: Key = Key(Bytes::new());

    /// The smallest key after this one: itself and a zero byte.
    pub fn next(&self) -> Key {
        let mut next = BytesMut::with_capacity(self.len() + 1);
        next.put_slice(self);
        next.put_u8(0);
        Key(next.freeze())
    }

    /// The smallest key after all keys that begin with this one, `None` if there is none (the
    /// key is empty or all `0xFF`).
    pub fn prefix_end(&self) -> Option<Key> {
        let last_index = self.iter().rposition(|byte| *byte != 0xFF)?;
        let mut end = self[..=last_index].to_vec();
        end[last_index] += 1;
        Some(end.into())
    }
}

/// Prints UTF-8 text, and escapes control characters, backslashes and invalid bytes, so that a log
/// line stays one line.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if are_redacted() {
            return f.write_str(REDACTED);
        }
        for chunk in self.0.utf8_chunks() {
            for char in chunk.valid().chars() {
                match char {
                    '\\' => f.write_str("\\\\")?,
                    _ if char.is_ascii_control() => write!(f, "{}", [char as u8].escape_ascii())?,
                    _ if char.is_control() => write!(f, "{}", char.escape_unicode())?,
                    _ => f.write_char(char)?,
                }
            }
            write!(f, "{}", chunk.invalid().escape_ascii())?;
        }
        Ok(())
    }
}

/// The bytes of a value for a write, converted from a string, slice or vector.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Value(Bytes);

bytes_newtype!(Value);
from_buffers!(Value);
from_slices!(Value, Bytes::copy_from_slice);
into_buffers!(Value);

/// For an index, whose values are the keys of other rows.
impl From<Key> for Value {
    fn from(key: Key) -> Self {
        Value(key.0)
    }
}

impl From<&Key> for Value {
    fn from(key: &Key) -> Self {
        Value(key.0.clone())
    }
}

/// A key and its value, as a read returns them.
///
/// The key and the value are slices of the response, and keep the whole response in memory. If the
/// response is large, they also keep the other responses that arrived with it. Use
/// [`copied`](Self::copied) for rows that you keep for long.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct KvPair {
    key: Key,
    value: Bytes,
}

impl KvPair {
    /// Pairs a key with its value.
    pub fn new(key: impl Into<Key>, value: impl Into<Value>) -> Self {
        KvPair {
            key: key.into(),
            value: value.into().into(),
        }
    }

    /// The key.
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// The value; empty in a read of keys only.
    pub fn value(&self) -> &Bytes {
        &self.value
    }

    /// Returns the key and the value.
    pub fn into_parts(self) -> (Key, Bytes) {
        (self.key, self.value)
    }

    /// Copies the key and the value. Unlike a `clone`, the copy does not keep the response in
    /// memory.
    ///
    /// The rows of a scan are slices of their response. If the response is large, a row also keeps
    /// in memory the other responses that arrived with it.
    ///
    /// ```
    /// # async fn example(snapshot: tikv_core::Snapshot) -> tikv_core::Result<()> {
    /// let mut rows = snapshot.scan("order/".."order0");
    /// let mut unpaid = Vec::new();
    /// while let Some(row) = rows.try_next().await? {
    ///     if row.value() == "unpaid" {
    ///         unpaid.push(row.copied());
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn copied(&self) -> Self {
        KvPair::new(&self.key[..], &self.value[..])
    }
}

impl fmt::Debug for KvPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({:?}, {:?})", self.key, Value::from(self.value.clone()))
    }
}

/// A half-open range of keys, `[start, end)`. An end of `None` means that it has no upper bound.
///
/// Any Rust range of values that convert to keys converts to it. See also [`KeyRange::prefix`].
///
/// Take care with calls that delete. `KeyRange::default()` and the prefix `""` are **all keys**. An
/// empty end, as in `"a"..""`, gives **no keys**; in client-go and `tikv-client` it means "no end",
/// which is `"a"..` here.
///
/// ```
/// use tikv_core::{Key, KeyRange};
///
/// assert!(KeyRange::from("a".."c").contains(&Key::from("b")));
/// assert!(KeyRange::from("a"..="c").contains(&Key::from("c")));
/// assert!(KeyRange::prefix("user/").contains(&Key::from("user/7")));
/// assert!(!KeyRange::prefix("user/").contains(&Key::from("user0")));
/// assert!(KeyRange::from("c".."a").is_empty());
/// assert!(KeyRange::from("a".."").is_empty());
/// assert_eq!(KeyRange::prefix(""), KeyRange::all());
/// assert_eq!(KeyRange::default(), KeyRange::all());
/// ```
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct KeyRange {
    start: Key,
    end: Option<Key>,
}

impl KeyRange {
    /// The keys from `start` up to but without `end`, `None` for no end.
    pub fn new(start: impl Into<Key>, end: Option<Key>) -> Self {
        KeyRange {
            start: start.into(),
            end,
        }
    }

    /// Every key.
    pub fn all() -> Self {
        KeyRange::default()
    }

    /// No key. Neither bound is the empty key, so the range stays empty in formats where an empty
    /// end means "no end".
    ///
    /// ```
    /// let nothing = tikv_core::KeyRange::empty();
    /// assert!(nothing.is_empty() && !nothing.wire_end().is_empty());
    /// ```
    pub const fn empty() -> Self {
        KeyRange {
            start: Key::from_static(b"\0"),
            end: Some(Key::from_static(b"\0")),
        }
    }

    /// Every key that begins with `prefix`. **All keys** begin with the empty prefix.
    pub fn prefix(prefix: impl Into<Key>) -> Self {
        let start = prefix.into();
        let end = start.prefix_end();
        KeyRange { start, end }
    }

    /// The first key of the range.
    pub fn start(&self) -> &Key {
        &self.start
    }

    /// The first key after the range, `None` if the range has no end.
    pub fn end(&self) -> Option<&Key> {
        self.end.as_ref()
    }

    /// The end in the wire format, where an empty key means "no end".
    ///
    /// Only valid for ranges that are not [empty](KeyRange::is_empty).
    pub fn wire_end(&self) -> Key {
        self.end.clone().unwrap_or_default()
    }

    /// The bounds for a scan request, in scan order.
    ///
    /// TiKV treats the empty start of a reverse scan as the lowest key, and finds nothing. So a
    /// reverse scan without an upper bound starts at a key above all others.
    pub(crate) fn wire_bounds(&self, reverse: bool) -> (Bytes, Bytes) {
        let lower = self.start.as_bytes().clone();
        let upper = self.end.as_ref().map(|end| end.as_bytes().clone());
        if reverse {
            let above_all = || Bytes::from_static(&ABOVE_ALL);
            (upper.unwrap_or_else(above_all), lower)
        } else {
            (lower, upper.unwrap_or_default())
        }
    }

    /// The range that has these bounds on the wire, where an empty end means "no end".
    pub(crate) fn from_wire(start: Bytes, end: Bytes) -> Self {
        KeyRange {
            start: start.into(),
            end: (!end.is_empty()).then(|| end.into()),
        }
    }

    /// The bounds for a request whose end must be a key.
    pub(crate) fn wire_bounds_with_end(&self) -> (Bytes, Bytes) {
        let end = self.end.as_ref().map(|end| end.as_bytes().clone());
        let last = || Bytes::from_static(&LAST);
        (self.start.as_bytes().clone(), end.unwrap_or_else(last))
    }

    /// Whether no key can be in the range.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.starts_at_or_before(key) && self.end.as_ref().is_none_or(|end| key < &**end)
    }

    /// Whether the range starts at or before `key`.
    pub(crate) fn starts_at_or_before(&self, key: &[u8]) -> bool {
        // An empty slice may point to unmapped memory, which makes a vectorized `memcmp` many times
        // slower.
        self.start.is_empty() || key >= &*self.start
    }

    /// Returns the intersection of two ranges.
    pub fn intersect(&self, other: &KeyRange) -> KeyRange {
        let start = self.start.clone().max(other.start.clone());
        let end = match (&self.end, &other.end) {
            (Some(a), Some(b)) => Some(a.clone().min(b.clone())),
            (Some(end), None) | (None, Some(end)) => Some(end.clone()),
            (None, None) => None,
        };
        KeyRange { start, end }
    }

    /// The range from two bounds.
    pub fn from_bounds<K: Into<Key>>(start: Bound<K>, end: Bound<K>) -> Self {
        let start = match start {
            Bound::Included(key) => key.into(),
            Bound::Excluded(key) => key.into().next(),
            Bound::Unbounded => Key::EMPTY,
        };
        let end = match end {
            Bound::Included(key) => Some(key.into().next()),
            Bound::Excluded(key) => Some(key.into()),
            Bound::Unbounded => None,
        };
        KeyRange { start, end }
    }
}

impl fmt::Debug for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.end {
            Some(end) => write!(f, "[{:?}, {end:?})", self.start),
            None => write!(f, "[{:?}, +inf)", self.start),
        }
    }
}

impl<K: Into<Key>> From<Range<K>> for KeyRange {
    fn from(range: Range<K>) -> Self {
        KeyRange::from_bounds(Bound::Included(range.start), Bound::Excluded(range.end))
    }
}

impl<K: Into<Key>> From<RangeInclusive<K>> for KeyRange {
    fn from(range: RangeInclusive<K>) -> Self {
        let (start, end) = range.into_inner();
        KeyRange::from_bounds(Bound::Included(start), Bound::Included(end))
    }
}

impl<K: Into<Key>> From<RangeFrom<K>> for KeyRange {
    fn from(range: RangeFrom<K>) -> Self {
        KeyRange::from_bounds(Bound::Included(range.start), Bound::Unbounded)
    }
}

impl<K: Into<Key>> From<RangeTo<K>> for KeyRange {
    fn from(range: RangeTo<K>) -> Self {
        KeyRange::from_bounds(Bound::Unbounded, Bound::Excluded(range.end))
    }
}

impl<K: Into<Key>> From<RangeToInclusive<K>> for KeyRange {
    fn from(range: RangeToInclusive<K>) -> Self {
        KeyRange::from_bounds(Bound::Unbounded, Bound::Included(range.end))
    }
}

impl From<&KeyRange> for KeyRange {
    fn from(same: &KeyRange) -> Self {
        same.clone()
    }
}

macro_rules! from_borrowed_ranges {
    ($($Range:ident),*) => {$(
        impl<K: Clone + Into<Key>> From<&$Range<K>> for KeyRange {
            fn from(range: &$Range<K>) -> Self {
                range.clone().into()
            }
        }
    )*};
}

from_borrowed_ranges!(Range, RangeInclusive, RangeFrom, RangeTo, RangeToInclusive);

impl From<RangeFull> for KeyRange {
    fn from(_: RangeFull) -> Self {
        KeyRange::all()
    }
}

impl<K: Into<Key>> From<(Bound<K>, Bound<K>)> for KeyRange {
    fn from((start, end): (Bound<K>, Bound<K>)) -> Self {
        KeyRange::from_bounds(start, end)
    }
}

/// Makes a [`KeyRange`] usable as a range of a `BTreeMap` keyed by [`Key`].
impl RangeBounds<Key> for KeyRange {
    fn start_bound(&self) -> Bound<&Key> {
        Bound::Included(&self.start)
    }

    fn end_bound(&self) -> Bound<&Key> {
        match &self.end {
            // A range that ends before it starts would make the map panic.
            Some(end) if *end < self.start => Bound::Excluded(&self.start),
            Some(end) => Bound::Excluded(end),
            None => Bound::Unbounded,
        }
    }
}

/// The keys in order, each once.
pub(crate) fn sorted_keys(mut keys: Vec<Key>) -> Vec<Key> {
    keys.sort();
    keys.dedup();
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use quickcheck::quickcheck;

    #[test]
    fn a_reverse_scan_swaps_its_bounds_and_never_starts_at_the_empty_key() {
        let bounds = |range: KeyRange, reverse| {
            let (first, second) = range.wire_bounds(reverse);
            (first.len(), second.len())
        };
        assert_eq!(bounds(("a".."bb").into(), false), (1, 2));
        assert_eq!(bounds(("a".."bb").into(), true), (2, 1));
        assert_eq!(bounds(("a"..).into(), false), (1, 0));
        assert_eq!(bounds(("a"..).into(), true), (ABOVE_ALL.len(), 1));
    }

    #[test]
    fn every_range_syntax_names_the_same_keys_as_rust() {
        let keys = ["", "a", "b", "b\0", "c"].map(Key::from);
        let b = || Key::from("b");
        let table: [(KeyRange, [bool; 5]); 8] = [
            (("a".."b").into(), [false, true, false, false, false]),
            (("a"..="b").into(), [false, true, true, false, false]),
            (("b"..).into(), [false, false, true, true, true]),
            ((.."b").into(), [true, true, false, false, false]),
            ((..="b").into(), [true, true, true, false, false]),
            ((..).into(), [true; 5]),
            (
                (Bound::Excluded(b()), Bound::Unbounded).into(),
                [false, false, false, true, true],
            ),
            ((.."").into(), [false; 5]),
        ];
        for (range, expected) in table {
            let got: Vec<bool> = keys.iter().map(|key| range.contains(key)).collect();
            assert_eq!(got, expected, "{range:?}");
        }
    }

    #[test]
    fn prefix_ends_after_the_last_key_with_it() {
        assert_eq!(Key::from("ab").prefix_end(), Some(Key::from("ac")));
        assert_eq!(
            Key::from([1, 0xFF, 0xFF]).prefix_end(),
            Some(Key::from([2]))
        );
        assert_eq!(Key::from([0xFF, 0xFF]).prefix_end(), None);
        assert_eq!(Key::EMPTY.prefix_end(), None);
        assert_eq!(Key::from([0xFF]).prefix_end(), None);
        assert_eq!(Key::from([0xFF; 4]).prefix_end(), None);
    }

    #[test]
    fn an_inverted_range_is_empty_and_does_not_panic_in_a_map() {
        let map: std::collections::BTreeMap<Key, ()> = [("b".into(), ())].into();
        let range = KeyRange::from("c".."a");
        assert!(range.is_empty());
        assert_eq!(map.range(range).count(), 0);
    }

    quickcheck! {
        fn prefix_holds_exactly_the_keys_that_begin_with_it(prefix: Vec<u8>, key: Vec<u8>) -> bool {
            KeyRange::prefix(&prefix).contains(&key) == key.starts_with(&prefix)
        }

        fn nothing_lies_between_a_key_and_its_next(key: Vec<u8>, other: Vec<u8>) -> bool {
            let next = Key::from(&key).next();
            !(other > key && *other < *next)
        }

        fn intersection_is_conjunction(a: Vec<u8>, b: Vec<u8>, c: Vec<u8>, d: Vec<u8>, k: Vec<u8>) -> bool {
            let x = KeyRange::from(a..b);
            let y = KeyRange::from(c..d);
            x.intersect(&y).contains(&k) == (x.contains(&k) && y.contains(&k))
        }
    }

    #[test]
    fn a_common_prefix_is_counted_to_the_byte() {
        for len in 0..40 {
            let key = vec![7; len];
            for differs in 0..len {
                let mut other = key.clone();
                other[differs] = 8;
                assert_eq!(common_prefix_len(&key, &other), differs);
                assert_eq!(common_prefix_len(&key, &key[..differs]), differs);
            }
        }
    }
}
