//! The division of a feed's range into pieces without gaps, each with its resolved timestamp.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::base::{Key, KeyRange, Timestamp};
use crate::plant;

/// A part of the range.
#[derive(Debug)]
pub(super) struct Piece<S> {
    range: KeyRange,
    /// All changes of the piece up to this timestamp have arrived.
    resolved: Timestamp,
    pub(super) state: S,
}

impl<S> Piece<S> {
    pub(super) fn range(&self) -> &KeyRange {
        &self.range
    }

    pub(super) fn resolved(&self) -> Timestamp {
        self.resolved
    }
}

/// The pieces of a range, by their start keys. There are none between two passes.
#[derive(Debug)]
pub(super) struct Pieces<S> {
    /// Boxed, since a node of the map has room for eleven pieces, and many feeds have only one
    /// piece.
    by_start: BTreeMap<Key, Box<Piece<S>>>,
    /// The number of pieces with each resolved timestamp.
    counts: BTreeMap<Timestamp, usize>,
}

impl<S> Pieces<S> {
    pub(super) fn none() -> Self {
        Pieces {
            by_start: BTreeMap::new(),
            counts: BTreeMap::new(),
        }
    }

    pub(super) fn whole(range: KeyRange, resolved: Timestamp, state: S) -> Self {
        let mut pieces = Pieces::none();
        pieces.insert(range, resolved, state);
        pieces
    }

    /// The timestamp up to which the whole range is resolved.
    pub(super) fn least_resolved(&self) -> Option<Timestamp> {
        self.counts.keys().next().copied()
    }

    pub(super) fn get_mut(&mut self, start: &Key) -> Option<&mut Piece<S>> {
        self.by_start.get_mut(start).map(Box::as_mut)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Piece<S>> {
        self.by_start.values().map(Box::as_ref)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Piece<S>> {
        self.by_start.values_mut().map(Box::as_mut)
    }

    /// The pieces with keys of a range that is not empty, from the last to the first.
    pub(super) fn overlapping(&self, range: &KeyRange) -> impl Iterator<Item = &Piece<S>> {
        let end = range.end().map_or(Bound::Unbounded, Bound::Excluded);
        let before_end = self.by_start.range::<Key, _>((Bound::Unbounded, end));
        let reaches = |piece: &&Piece<S>| piece.range.end().is_none_or(|end| end > range.start());
        before_end
            .rev()
            .map(|(_, piece)| &**piece)
            .take_while(reaches)
    }

    /// Raises the resolved timestamp of a piece. A store can send one below the timestamp from
    /// which the piece was registered.
    pub(super) fn raise(&mut self, start: &Key, resolved: Timestamp) {
        if let Some(piece) = self.by_start.get_mut(start) {
            let before = piece.resolved;
            piece.resolved = raised(before, resolved);
            *self.counts.entry(piece.resolved).or_default() += 1;
            self.decrement_count(before);
        }
    }

    /// Makes `range` one piece, with the least resolved timestamp of those that it overlaps. Their
    /// remaining parts get a `copy` of their state, which must exist.
    pub(super) fn cut_out(&mut self, range: &KeyRange, copy: impl Fn(&S) -> Option<S>) {
        let starts = self.overlapping(range).map(|it| it.range.start().clone());
        let mut least: Option<Box<Piece<S>>> = None;
        for start in Vec::from_iter(starts) {
            let Some(old) = self.by_start.remove(&start) else {
                continue;
            };
            self.decrement_count(old.resolved);
            let before = KeyRange::new(Key::EMPTY, Some(range.start().clone()));
            let after = range.end().map(|end| KeyRange::new(end.clone(), None));
            for outside in [before].into_iter().chain(after) {
                let state = copy(&old.state);
                debug_assert!(state.is_some());
                if let Some(state) = state {
                    self.insert(old.range.intersect(&outside), old.resolved, state);
                }
            }
            if least.as_ref().is_none_or(|it| old.resolved <= it.resolved) {
                least = Some(old);
            }
        }
        if let Some(least) = least {
            self.insert(range.clone(), least.resolved, least.state);
        }
    }

    fn insert(&mut self, range: KeyRange, resolved: Timestamp, state: S) {
        if !range.is_empty() {
            *self.counts.entry(resolved).or_default() += 1;
            let piece = Piece {
                range,
                resolved,
                state,
            };
            self.by_start
                .insert(piece.range.start().clone(), Box::new(piece));
        }
    }

    fn decrement_count(&mut self, resolved: Timestamp) {
        match self.counts.get_mut(&resolved) {
            Some(count @ 2..) => *count -= 1,
            _ => {
                self.counts.remove(&resolved);
            }
        }
    }
}

fn raised(before: Timestamp, resolved: Timestamp) -> Timestamp {
    plant!(FeedResolvedFalls => resolved);
    before.max(resolved)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::proptest;

    use super::*;

    const KEYS: u8 = 8;

    proptest! {
        /// The model has a resolved timestamp for each key.
        #[test]
        fn pieces_cover_the_range_with_the_timestamps_of_their_keys(
            steps in vec((0..KEYS, 1..=KEYS, 0..50_u64), 1..30),
        ) {
            let range = |start: u8, end: u8| {
                KeyRange::new([start], (end < KEYS).then(|| [end].into()))
            };
            let mut pieces = Pieces::whole(range(0, KEYS), 5.into(), ());
            let mut model = [5; KEYS as usize];
            for (start, len, resolved) in steps {
                let end = (start + len).min(KEYS);
                pieces.cut_out(&range(start, end), |()| Some(()));
                pieces.raise(&[start].into(), resolved.into());
                let keys = &mut model[start.into()..end.into()];
                let least = *keys.iter().min().unwrap();
                keys.fill(least.max(resolved));
                for key in 0..KEYS {
                    let one = range(key, key + 1);
                    let found = pieces.overlapping(&one).map(|it| it.resolved.as_u64());
                    assert_eq!(Vec::from_iter(found), [model[usize::from(key)]]);
                }
                assert_eq!(pieces.least_resolved(), model.iter().min().map(|ts| (*ts).into()));
            }
        }
    }
}
