use std::future::pending;

use futures_util::FutureExt;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::base::invariants::seeded_cases;
use crate::task::poll_checked;

const fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

/// The claim of a call with one key for each letter.
fn claim(keys: &str, rank: Rank) -> Claim {
    let keys = keys.bytes().map(|byte| Key::from([byte])).collect();
    Claim {
        keys,
        rank,
        hold: Duration::from_secs(1),
        polls: Arc::default(),
    }
}

/// Calls that have entered at time zero. The first has the id 1.
struct Calls {
    queues: TurnQueues,
    claims: Vec<Claim>,
}

impl Calls {
    fn new(width: usize, claims: Vec<Claim>) -> Self {
        let mut queues = TurnQueues::new(width);
        for claim in &claims {
            queues.enter(claim, at(0));
        }
        Calls { queues, claims }
    }

    fn of_keys(width: usize, keys: &str) -> Self {
        Calls::new(
            width,
            keys.split_whitespace()
                .map(|keys| claim(keys, Rank::InTime(at(0))))
                .collect(),
        )
    }

    fn at(&mut self, position: Position) -> Vec<u64> {
        let all = (1..).zip(&self.claims);
        let found = all.filter(|(id, claim)| {
            self.queues.poll_position(*id, &claim.keys, Waker::noop()) == position
        });
        found.map(|(id, _)| id).collect()
    }

    fn leave(&mut self, id: u64, now: u64) {
        let keys = &self.claims[id as usize - 1].keys;
        let timeout = Duration::from_millis(1_600);
        self.queues.leave(id, keys, true, timeout, at(now));
    }

    /// The calls that run together, in order.
    fn order(mut self) -> Vec<Vec<u64>> {
        let mut turns = Vec::new();
        while !self.queues.is_empty() {
            let ids = self.at(Position::InTurn);
            assert!(!ids.is_empty(), "all calls are waiting");
            ids.iter().for_each(|id| self.leave(*id, 0));
            turns.push(ids);
        }
        turns
    }
}

#[test]
fn calls_that_are_not_polled_lose_their_turns_within_three_checks() {
    // For each call in the queue, whether it is polled; and the call in turn after each check.
    for (polled, expected) in [
        (&[true, false][..], [1, 1, 1]),
        (&[false, true], [1, 2, 2]),
        (&[false, false, false, false, true], [1, 2, 5]),
        // No call waits for the last one.
        (&[false], [1, 1, 1]),
    ] {
        let mut calls = Calls::of_keys(1, &"k ".repeat(polled.len()));
        let poll = |claim: &Claim| poll_checked(Some(&claim.polls), pending::<()>()).now_or_never();
        calls.claims.iter().for_each(|claim| _ = poll(claim));
        for (now, expected) in [0, 25, 50].into_iter().zip(expected) {
            calls.queues.check_polls(at(now));
            calls.queues.check_invariants();
            assert_eq!(calls.at(Position::InTurn), [expected], "{polled:?}, {now}");
            let claims = calls.claims.iter().zip(polled);
            claims
                .filter(|(_, it)| **it)
                .for_each(|(claim, _)| _ = poll(claim));
        }
    }
}

#[test]
fn a_call_that_has_missed_its_turn_gets_it_at_once_only_if_it_is_the_oldest() {
    let since = |keys, millis| claim(keys, Rank::InTime(at(millis)));
    for (keys, millis, expected) in [
        ("a", 2, Position::InTurn),
        ("a", 3, Position::Waiting),
        ("ab", 2, Position::Waiting),
        ("ab", 1, Position::InTurn),
        ("c", 9, Position::InTurn),
    ] {
        let mut queues = Calls::new(1, vec![since("a", 5), since("a", 3), since("b", 2)]).queues;
        let claim = since(keys, millis);
        let is_oldest = queues.resume(9, &claim, at(0));
        queues.check_invariants();
        let position = queues.poll_position(9, &claim.keys, Waker::noop());
        assert_eq!(position, expected, "{keys}, {millis}");
        assert_eq!(is_oldest, position == Position::InTurn);
    }
}

#[test]
fn the_oldest_call_is_next_and_late_ones_go_last() {
    let since = |millis| Rank::InTime(at(millis));
    let late = |millis| Rank::Late(Reverse(at(millis)));
    let ranks = [since(9), late(1), late(2), since(4), since(3)];
    let calls = Calls::new(1, ranks.map(|rank| claim("k", rank)).into());
    assert_eq!(calls.order().concat(), [1, 5, 4, 3, 2]);
}

#[test]
fn a_blocked_call_is_overtaken_unless_it_is_first_for_all_its_keys() {
    for (keys, expected) in [
        ("a ab b", &[&[1][..], &[2], &[3]][..]),
        ("a a ab b", &[&[1, 4], &[2], &[3]]),
        ("ab cd bc", &[&[1, 2], &[3]]),
    ] {
        assert_eq!(Calls::of_keys(1, keys).order(), expected, "{keys}");
    }
}

#[test]
fn a_slow_blind_write_reduces_the_number_of_calls_that_share_the_turn() {
    let mut calls = Calls::of_keys(16, &"k ".repeat(40));
    for (id, now, sharing) in [
        (1, 10, 16),
        (2, 210, 16),
        (3, 211, 15),
        (4, 212, 14),
        (18, 220, 15),
    ] {
        calls.leave(id, now);
        assert_eq!(calls.at(Position::InTurn).len(), sharing, "{now} ms");
    }
}

#[test]
fn a_write_near_its_deadline_does_not_join_a_shared_turn() {
    let ranks = [
        Rank::InTime(at(0)),
        Rank::Late(Reverse(at(9))),
        Rank::InTime(at(0)),
    ];
    let calls = Calls::new(16, ranks.map(|rank| claim("k", rank)).into());
    assert_eq!(calls.order(), [&[1, 3][..], &[2]]);
}

#[test]
fn a_slow_lock_request_gives_later_requests_priority_for_a_limited_time() {
    for (waited, now, expected) in [(99, 0, false), (100, 99, true), (9_000, 100, false)] {
        let mut calls = Calls::of_keys(1, "k k");
        let key = [Key::from("k")];
        calls
            .queues
            .note_lock_wait(&key, Duration::from_millis(waited), at(0));
        assert_eq!(calls.queues.has_priority(&key, at(now)), expected);
    }
}

#[test]
fn a_turn_over_its_limit_ends_all_waits_for_its_key() {
    let mut calls = Calls::of_keys(1, "k kl k l");
    let key = [Key::from("k")];
    assert!(calls.queues.renew(1, &key[0], at(2_000)));
    assert!(!calls.queues.renew(2, &key[0], at(9_000)));
    calls.queues.expire(&key, at(1_999));
    assert_eq!(calls.at(Position::Waiting), [2, 3, 4]);
    calls.queues.expire(&key, at(2_000));
    assert_eq!(calls.queues.woken.len(), 3);
    assert_eq!(calls.at(Position::Released), [1, 2, 3]);
}

#[derive(Clone, Debug)]
enum Operation {
    /// A call with these keys, which began at this time.
    Enter(String, u64),
    /// A call waits again, as if it began at this time.
    Requeue(Index, u64),
    Leave(Index),
    /// The waits for the first key of a call are ended.
    Release(Index),
    /// So many milliseconds pass, and the waiters check the limits of the turns.
    Advance(u64),
}

fn operations(keys: &'static str) -> impl Strategy<Value = Vec<Operation>> {
    let operation = prop_oneof![
        8 => (keys, 0..9_u64).prop_map(|(keys, since)| Operation::Enter(keys, since)),
        2 => (any::<Index>(), 0..9_u64).prop_map(|(call, since)| Operation::Requeue(call, since)),
        5 => any::<Index>().prop_map(Operation::Leave),
        1 => any::<Index>().prop_map(Operation::Release),
        1 => (0..700_u64).prop_map(Operation::Advance),
    ];
    prop::collection::vec(operation, 1..80)
}

/// A call of the model.
struct Call {
    id: u64,
    claim: Claim,
    position: Position,
    /// The limit of its turn.
    limit: Instant,
}

/// The queues beside their model, which is a list of calls. It predicts the positions of calls that
/// have one key each.
struct ModelledQueues {
    queues: TurnQueues,
    calls: Vec<Call>,
    now: Instant,
}

impl ModelledQueues {
    fn new() -> Self {
        ModelledQueues {
            queues: TurnQueues::new(1),
            calls: Vec::new(),
            now: at(0),
        }
    }

    fn apply(&mut self, operation: Operation) {
        let now = self.now;
        match operation {
            Operation::Enter(keys, since) => {
                let claim = claim(&keys, Rank::InTime(at(since)));
                let id = self.queues.enter(&claim, now).id;
                self.calls.push(Call {
                    id,
                    claim,
                    position: Position::Waiting,
                    limit: now,
                });
            }
            _ if self.calls.is_empty() => {}
            Operation::Requeue(index, since) => {
                let call = index.get_mut(&mut self.calls);
                call.claim.rank = Rank::InTime(at(since));
                call.position = Position::Waiting;
                self.queues.requeue(call.id, &call.claim, now);
            }
            Operation::Leave(index) => self.leave(index.index(self.calls.len())),
            Operation::Release(index) => {
                let key = index.get(&self.calls).claim.keys[0].clone();
                self.queues.release(&key, now);
                self.release_in_model(&key);
            }
            Operation::Advance(millis) => {
                self.now = now + Duration::from_millis(millis);
                for index in 0..self.calls.len() {
                    let call = &self.calls[index];
                    self.queues.expire(&call.claim.keys, self.now);
                    if call.position == Position::InTurn && self.now >= call.limit {
                        self.release_in_model(&call.claim.keys[0].clone());
                    }
                }
            }
        }
        self.queues.check_invariants();
        self.advance_in_model();
    }

    fn leave(&mut self, index: usize) {
        let call = self.calls.remove(index);
        self.queues
            .leave(call.id, &call.claim.keys, true, Duration::MAX, self.now);
    }

    fn release_in_model(&mut self, key: &Key) {
        for call in &mut self.calls {
            if call.claim.keys.contains(key) {
                call.position = Position::Released;
            }
        }
    }

    /// Gives each free key to its first waiter.
    fn advance_in_model(&mut self) {
        self.calls.sort_by_key(|call| (call.claim.rank, call.id));
        for index in 0..self.calls.len() {
            let call = &self.calls[index];
            let has_key = |other: &Call| {
                other.position == Position::InTurn && other.claim.keys == call.claim.keys
            };
            if call.position == Position::Waiting && !self.calls.iter().any(has_key) {
                let call = &mut self.calls[index];
                call.position = Position::InTurn;
                call.limit = self.now + call.claim.hold;
            }
        }
    }

    /// The positions of the calls in the queues, in the order of the model's list.
    fn positions(&mut self) -> Vec<Position> {
        let position = |call: &Call| {
            self.queues
                .poll_position(call.id, &call.claim.keys, Waker::noop())
        };
        self.calls.iter().map(position).collect()
    }
}

proptest! {
    #![proptest_config(seeded_cases())]

    #[test]
    fn calls_with_one_key_have_the_positions_of_the_model(operations in operations("a|b")) {
        let mut model = ModelledQueues::new();
        for operation in operations {
            model.apply(operation);
            let expected = Vec::from_iter(model.calls.iter().map(|call| call.position));
            prop_assert_eq!(model.positions(), expected);
        }
    }

    #[test]
    fn turns_on_overlapping_keys_are_exclusive_and_never_deadlock(
        operations in operations("ab?c?|bc?d?|cd?|d"),
    ) {
        let mut model = ModelledQueues::new();
        for operation in operations {
            model.apply(operation);
            prop_assert!(model.queues.queues.values().all(|queue| queue.holders.len() <= 1));
        }
        while !model.calls.is_empty() {
            let positions = model.positions();
            let running = positions.iter().position(|position| *position != Position::Waiting);
            model.leave(running.expect("not all calls are waiting"));
        }
        prop_assert!(model.queues.is_empty());
    }
}
