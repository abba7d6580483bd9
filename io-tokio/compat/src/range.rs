//! Ranges of keys, in which an empty end means "no end".

use std::borrow::Borrow;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::{
    Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive,
};

use crate::kv::Key;

/// A range of keys. **An empty end means "no end"**, whether it is included or not.
///
/// Rust's ranges convert to it, and so do `(start, end)` and `(start, Option<end>)`, whose end is
/// excluded. A range whose start is above its end has no keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BoundRange {
    /// The lower bound.
    pub from: Bound<Key>,
    /// The upper bound.
    pub to: Bound<Key>,
}

impl BoundRange {
    /// Creates the range between two bounds.
    pub fn new(from: Bound<Key>, to: Bound<Key>) -> BoundRange {
        Self { from, to }
    }

    /// Creates the range of `from` and all later keys.
    pub fn range_from(from: Key) -> BoundRange {
        (from..).into()
    }

    /// Returns the first key of the range and, if it has an upper bound, the first key after it.
    pub fn into_keys(self) -> (Key, Option<Key>) {
        let successor = |Key(bytes)| Key([bytes, vec![0]].concat());
        let end = match self.to {
            Included(last) => Some(successor(last)),
            Excluded(end) => Some(end),
            Unbounded => None,
        };
        match self.from {
            Included(first) => (first, end),
            Excluded(before) => (successor(before), end),
            Unbounded => (Key::EMPTY, end),
        }
    }
}

impl RangeBounds<Key> for BoundRange {
    fn start_bound(&self) -> Bound<&Key> {
        self.from.as_ref()
    }

    fn end_bound(&self) -> Bound<&Key> {
        match self.to.as_ref() {
            Included(end) | Excluded(end) if end.is_empty() => Unbounded,
            end => end,
        }
    }
}

impl From<BoundRange> for tikv::KeyRange {
    /// Keeps the meaning: an empty end becomes no end.
    fn from(range: BoundRange) -> Self {
        match range.end_bound() {
            Unbounded => Self::from_bounds(range.from, Unbounded),
            _ => Self::from_bounds(range.from, range.to),
        }
    }
}

pub(crate) fn native_range(range: impl Into<BoundRange>) -> tikv::KeyRange {
    BoundRange::into(range.into())
}

impl<T: Into<Key> + Clone> PartialEq<(Bound<T>, Bound<T>)> for BoundRange {
    fn eq(&self, (from, to): &(Bound<T>, Bound<T>)) -> bool {
        *self == between(from.clone(), to.clone())
    }
}

fn between<T: Into<Key>>(from: Bound<T>, to: Bound<T>) -> BoundRange {
    BoundRange::new(from.map(Into::into), to.map(Into::into))
}

/// The inverse of [`BoundRange::into_keys`].
fn from_keys(start: Key, end: Option<Key>) -> BoundRange {
    let from = match start.0.strip_suffix(&[0]) {
        Some(before) => Excluded(Key(before.to_vec())),
        None => Included(start),
    };
    let to = end.map_or(Unbounded, |end| match end.0.strip_suffix(&[0]) {
        // The end "\0" must not become the empty end, which would include all keys.
        Some(last) if !last.is_empty() => Included(Key(last.to_vec())),
        _ => Excluded(end),
    });
    BoundRange { from, to }
}

impl From<RangeFull> for BoundRange {
    fn from(_: RangeFull) -> Self {
        Self::new(Unbounded, Unbounded)
    }
}

impl<T: Into<Key> + Eq> From<(Bound<T>, Bound<T>)> for BoundRange {
    fn from((from, to): (Bound<T>, Bound<T>)) -> Self {
        between(from, to)
    }
}

/// A range of borrowed keys, such as `"a".."b"`, which is copied into a [`BoundRange`].
pub trait IntoOwnedRange {
    /// Copies the keys.
    fn into_owned(self) -> BoundRange;
}

impl IntoOwnedRange for RangeFull {
    fn into_owned(self) -> BoundRange {
        self.into()
    }
}

/// Writes both conversions of each form of range. `$key` converts one of its keys.
macro_rules! conversions {
    ($($owned:ty, $borrowed:ty: |$range:ident, $key:ident| $convert:expr;)*) => {$(
        impl<T: Into<Key>> From<$owned> for BoundRange {
            fn from($range: $owned) -> Self {
                let $key = |key: T| -> Key { key.into() };
                $convert
            }
        }

        impl<T, U> IntoOwnedRange for $borrowed
        where
            T: Into<Key> + Borrow<U>,
            U: ToOwned<Owned = T> + ?Sized,
        {
            fn into_owned(self) -> BoundRange {
                let ($range, $key) = (self, |key: &U| -> Key { key.to_owned().into() });
                $convert
            }
        }
    )*};
}

conversions! {
    Range<T>, Range<&U>: |it, key| between(Included(key(it.start)), Excluded(key(it.end)));
    RangeFrom<T>, RangeFrom<&U>: |it, key| between(Included(key(it.start)), Unbounded);
    RangeTo<T>, RangeTo<&U>: |it, key| between(Unbounded, Excluded(key(it.end)));
    RangeToInclusive<T>, RangeToInclusive<&U>: |it, key| between(Unbounded, Included(key(it.end)));
    RangeInclusive<T>, RangeInclusive<&U>: |it, key| {
        let (first, last) = it.into_inner();
        between(Included(key(first)), Included(key(last)))
    };
    (T, T), (&U, &U): |it, key| from_keys(key(it.0), Some(key(it.1)));
    (T, Option<T>), (&U, Option<&U>): |it, key| from_keys(key(it.0), it.1.map(key));
}
