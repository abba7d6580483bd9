//! The alternatives that the documentation leaves open. The reference runs each call once for every
//! combination of the choices that it makes here.

use std::cell::{Cell, RefCell};

use super::calls::{Event, Kind, Outcome, Records};

/// One run of a call in the reference.
pub(crate) struct Choices<'a> {
    /// See [`Event::ts`].
    pub(crate) ts: u64,
    pub(crate) is_dropped: bool,
    pub(crate) records: &'a Records,
    observed: &'a Outcome,
    /// The index and the number of alternatives of each choice.
    path: RefCell<Vec<(usize, usize)>>,
    depth: Cell<usize>,
    /// The possible errors of the call, each with whether it is certain.
    reasons: RefCell<Vec<(Kind, bool)>>,
}

impl<'a> Choices<'a> {
    /// Calls `run` for each combination of choices.
    pub(crate) fn explore(event: &'a Event, records: &'a Records, mut run: impl FnMut(&Self)) {
        let choices = Choices {
            ts: event.ts,
            is_dropped: event.outcome == Err(Kind::Dropped),
            records,
            observed: &event.outcome,
            path: RefCell::default(),
            depth: Cell::new(0),
            reasons: RefCell::default(),
        };
        loop {
            run(&choices);
            choices.depth.set(0);
            choices.reasons.take();
            let mut path = choices.path.borrow_mut();
            while path.pop_if(|(index, count)| *index + 1 == *count).is_some() {}
            match path.last_mut() {
                Some((index, _)) => *index += 1,
                None => return,
            }
        }
    }

    /// Chooses a number below `count`.
    pub(crate) fn below(&self, count: usize) -> usize {
        let (mut path, depth) = (self.path.borrow_mut(), self.depth.get());
        self.depth.set(depth + 1);
        if depth == path.len() {
            path.push((0, count));
        }
        path[depth].0
    }

    pub(crate) fn either(&self) -> bool {
        self.below(2) == 1
    }

    /// Returns `true` if `is_certain`. Otherwise chooses either value if `is_possible`.
    pub(crate) fn between(&self, is_certain: bool, is_possible: bool) -> bool {
        is_certain || is_possible && self.either()
    }

    pub(crate) fn pick<T: PartialEq>(&self, all: impl IntoIterator<Item = T>) -> T {
        let mut distinct = Vec::new();
        for item in all {
            if !distinct.contains(&item) {
                distinct.push(item);
            }
        }
        distinct.swap_remove(self.below(distinct.len()))
    }

    /// Records a certain or possible error of the call, if `applies`.
    pub(crate) fn refuse(&self, applies: bool, is_certain: bool, kind: Kind) {
        if applies {
            self.reasons.borrow_mut().push((kind, is_certain));
        }
    }

    pub(crate) fn must(&self, applies: bool, kind: Kind) {
        self.refuse(applies, true, kind);
    }

    pub(crate) fn may(&self, applies: bool, kind: Kind) {
        self.refuse(applies, false, kind);
    }

    /// Chooses one of the recorded errors. May also succeed if none of them is certain.
    pub(crate) fn decide(&self) -> Result<(), Kind> {
        let reasons = self.reasons.take();
        let success = reasons.iter().all(|it| !it.1).then_some(Ok(()));
        self.pick(
            success
                .into_iter()
                .chain(reasons.iter().map(|it| Err(it.0))),
        )
    }

    /// As [`decide`](Self::decide), for a call that ends here if its future was dropped.
    pub(crate) fn wait(&self) -> Result<(), Kind> {
        match self.is_dropped {
            true => Err(Kind::Dropped),
            false => self.decide(),
        }
    }

    /// The client's outcome, for numbers of which only the bounds are documented.
    pub(crate) fn observed(&self) -> &Outcome {
        self.observed
    }
}
