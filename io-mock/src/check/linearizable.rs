//! Checks whether the calls on a register are linearizable, by the algorithm of Wing and Gong with
//! memoization.
//!
//! A call without a response may take effect at any later time, or never.

use std::collections::BTreeSet;

use tikv_core::Value;
use tikv_core::driver::Instant;

/// A call.
#[derive(Clone, Debug, PartialEq)]
pub struct Call {
    /// The start time.
    pub invoked: Instant,
    /// The end time; `None` if there was no response.
    pub answered: Option<Instant>,
    /// The operation.
    pub what: RegisterOp,
}

/// An operation on a register.
#[derive(Clone, Debug, PartialEq)]
pub enum RegisterOp {
    /// It returned this value.
    Read(Option<Value>),
    /// It wrote this value.
    Write(Option<Value>),
    /// It replaced `from` by `to`, if the register held `from`.
    Swap {
        /// The expected value.
        from: Option<Value>,
        /// The new value.
        to: Option<Value>,
        /// Whether the value was replaced.
        swapped: bool,
    },
}

/// The result of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchResult {
    /// There is a valid order.
    Linearizable,
    /// There is no valid order.
    NotLinearizable,
    /// The search took too many steps.
    GaveUp,
}

impl RegisterOp {
    /// The value after the operation; `None` if it can't happen now.
    fn on(&self, held: &Option<Value>) -> Option<Option<Value>> {
        match self {
            RegisterOp::Read(value) => (value == held).then(|| held.clone()),
            RegisterOp::Write(value) => Some(value.clone()),
            RegisterOp::Swap { from, to, swapped } if *swapped => {
                (from == held).then(|| to.clone())
            }
            RegisterOp::Swap { from, .. } => (from != held).then(|| held.clone()),
        }
    }
}

/// Searches for a valid order of the calls on a register that is empty at first.
pub fn search(calls: &[Call], steps: usize) -> SearchResult {
    // Such a call would have to come before itself, and `next_calls` relies on there being none.
    let ends_before_start = |call: &Call| call.answered.is_some_and(|end| end < call.invoked);
    if calls.iter().any(ends_before_start) {
        return SearchResult::NotLinearizable;
    }
    let mut calls: Vec<&Call> = calls.iter().collect();
    calls.sort_by_key(|call| call.invoked);
    let answered = calls.iter().filter(|call| call.answered.is_some()).count();
    let mut tried = BTreeSet::new();
    // The calls so far, the value after them, and the number of returned calls that are left.
    let mut waiting = vec![(Done::of(calls.len()), None, answered)];
    let mut left = steps;
    while let Some((done, held, missing)) = waiting.pop() {
        if missing == 0 {
            return SearchResult::Linearizable;
        }
        if left == 0 {
            return SearchResult::GaveUp;
        }
        left -= 1;
        for n in next_calls(&calls, &done) {
            if let Some(next) = calls[n].what.on(&held) {
                let after = done.with(n);
                if tried.insert((after.clone(), next.clone())) {
                    let missing = missing - usize::from(calls[n].answered.is_some());
                    waiting.push((after, next, missing));
                }
            }
        }
    }
    SearchResult::NotLinearizable
}

/// The indexes of the calls that may come next. `calls` are sorted by their start.
fn next_calls(calls: &[&Call], done: &Done) -> Vec<usize> {
    let mut next = Vec::new();
    let mut first_end = Instant::FAR_FUTURE;
    for (n, call) in calls.iter().enumerate().skip(done.prefix_len()) {
        if done.has(n) {
            continue;
        }
        // A call can't come before one that had returned when it started. The remaining calls
        // start no sooner, so their ends can't exclude a call that has been chosen.
        if call.invoked > first_end {
            break;
        }
        if let Some(answered) = call.answered {
            first_end = first_end.min(answered);
        }
        next.push(n);
    }
    next
}

/// A set of calls, by index. Bytes are compared at once, while larger integers need a loop.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Done(Vec<u8>);

impl Done {
    fn of(calls: usize) -> Done {
        Done(vec![0; calls.div_ceil(8)])
    }

    fn has(&self, n: usize) -> bool {
        self.0[n / 8] & 1 << (n % 8) != 0
    }

    /// A number of calls from the first one on that are all in the set, rounded down to bytes.
    fn prefix_len(&self) -> usize {
        8 * self.0.iter().take_while(|&&byte| byte == u8::MAX).count()
    }

    fn with(&self, n: usize) -> Done {
        let mut more = self.clone();
        more.0[n / 8] |= 1 << (n % 8);
        more
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(from: u64, to: u64, what: RegisterOp) -> Call {
        Call {
            invoked: Instant::from_millis(from),
            answered: (to > 0).then(|| Instant::from_millis(to)),
            what,
        }
    }

    fn write(from: u64, to: u64, value: &str) -> Call {
        call(from, to, RegisterOp::Write(Some(value.into())))
    }

    fn read(from: u64, to: u64, value: &str) -> Call {
        let value = (!value.is_empty()).then(|| value.into());
        call(from, to, RegisterOp::Read(value))
    }

    fn swap(from: u64, to: u64, values: (&str, &str), swapped: bool) -> Call {
        let what = RegisterOp::Swap {
            from: Some(values.0.into()),
            to: Some(values.1.into()),
            swapped,
        };
        call(from, to, what)
    }

    #[test]
    fn the_search_accepts_only_linearizable_histories() {
        for (calls, order) in [
            (
                vec![write(1, 2, "a"), read(3, 4, "a")],
                SearchResult::Linearizable,
            ),
            (
                vec![write(1, 2, "a"), read(3, 4, "")],
                SearchResult::NotLinearizable,
            ),
            (
                vec![write(1, 5, "a"), read(2, 4, "")],
                SearchResult::Linearizable,
            ),
            // A call ends before it starts.
            (vec![write(2, 1, "a")], SearchResult::NotLinearizable),
            // The old value returns.
            (
                vec![
                    write(1, 2, "a"),
                    write(3, 9, "b"),
                    read(4, 5, "b"),
                    read(6, 7, "a"),
                ],
                SearchResult::NotLinearizable,
            ),
            // A call without a response may take effect late or never.
            (
                vec![write(1, 0, "a"), read(2, 3, ""), read(8, 9, "a")],
                SearchResult::Linearizable,
            ),
            (
                vec![write(1, 0, "a"), read(8, 9, "")],
                SearchResult::Linearizable,
            ),
            (
                vec![write(1, 0, "a"), read(2, 3, "a"), read(8, 9, "")],
                SearchResult::NotLinearizable,
            ),
            (
                vec![
                    write(1, 2, "a"),
                    swap(3, 6, ("a", "b"), true),
                    swap(3, 6, ("a", "c"), false),
                    read(7, 8, "b"),
                ],
                SearchResult::Linearizable,
            ),
            (
                vec![
                    write(1, 2, "a"),
                    swap(3, 6, ("a", "b"), true),
                    swap(3, 6, ("a", "c"), true),
                ],
                SearchResult::NotLinearizable,
            ),
        ] {
            assert_eq!(search(&calls, 1_000), order, "{calls:?}");
        }
    }

    #[test]
    fn a_search_gives_up_at_its_step_limit() {
        let calls: Vec<Call> = (0..40).map(|n| write(1, 100, &n.to_string())).collect();
        assert_eq!(search(&calls, 1_000), SearchResult::Linearizable);
        let mut impossible = calls;
        impossible.push(read(1, 100, "never"));
        assert_eq!(search(&impossible, 100), SearchResult::GaveUp);
    }
}
