//! The table of transitions, and its comparison with the diagram.

use std::collections::BTreeSet;
use std::fmt::Debug;

use tikv_proto::kvrpcpb::LockInfo;

use super::AttemptEvent::*;
use super::*;
use crate::base::{ConflictReason, WriteConflict};
use crate::txn::lock::locked;

/// The events up to the backoff after a first conflict.
const CONFLICT: &str = "prepared taken conflict";
/// The events up to the wait for the turn of a young call.
const WAITING: &str = "prepared yielded backed-off queued";
/// The events up to the request for the locks of an old call.
const LOCKING: &str = "prepared taken conflict 1000 backed-off joined";
/// The same for a serializable call whose range has changed.
const LOCKING_RANGE: &str = "prepared taken range-changed backed-off joined";

/// A call, the events before, an event, and the state and the step after it. Numbers among the
/// events set the time in milliseconds. A call with a `limit` has a timeout of 400 ms.
#[rustfmt::skip]
const TABLE: &[(&str, &[&str], &str, &str, &str)] = &[
    // Without contention.
    ("transact", &[], "prepared", "Claiming", "TryTurn(OnlyKey(Exclusive))"),
    ("put", &[], "prepared", "Claiming", "TryTurn(OnlyKey(Shared))"),
    ("put", &[], "several-keys", "Claiming", "TryTurn(BusyKeys)"),
    ("transact", &[], "in-range", "Claiming", "TryTurn(Range)"),
    ("transact", &["prepared"], "taken", "Committing", "Commit(FailIfBusy)"),
    ("transact", &["own-limits"], "taken", "Committing", "Commit(Wait)"),
    ("transact", &["prepared taken"], "committed", "Ended", "Return"),
    ("transact", &["prepared taken"], "nothing", "Ended", "Return"),
    ("transact", &[], "nothing", "Ended", "Return"),
    ("transact", &[], "read-only", "Committing", "Commit(FailIfBusy)"),
    ("pessimistic", &[], "prepared", "Committing", "Commit(Wait)"),
    // Losses.
    ("transact", &["prepared"], "yielded", "BackingOff", "BackOff(Keep, at once)"),
    ("transact", &["prepared taken"], "conflict", "BackingOff", "BackOff(Keep)"),
    ("transact", &[], "deadlock", "BackingOff", "BackOff(Leave)"),
    ("transact", &["deadlock"], "backed-off", "Running", "Run(Plain)"),
    ("transact", &[CONFLICT], "backed-off", "Joining", "Join(Exclusive)"),
    ("put", &[CONFLICT], "backed-off", "Joining", "Join(Shared)"),
    ("exhausted put", &["prepared taken"], "conflict", "Ended", "Fail"),
    // Turns.
    ("transact", &[CONFLICT, "backed-off"], "joined", "Running", "Run(Plain)"),
    ("transact", &[CONFLICT, "backed-off joined"], "prepared", "Committing", "Commit(FailIfBusy)"),
    ("transact", &[CONFLICT, "backed-off"], "queued", "Waiting", "Wait(Exclusive)"),
    ("transact", &[WAITING], "in-turn", "Running", "Run(Plain)"),
    ("transact", &[WAITING, "1000"], "waiting", "Joining", "Join(LockRequest(Optimistic))"),
    ("transact", &[WAITING, "1000 waiting queued"], "in-turn", "Locking", "Lock"),
    // Locks.
    ("transact", &[CONFLICT, "1000 backed-off"], "joined", "Locking", "Lock"),
    ("transact", &["prepared taken wide-conflict backed-off"], "joined", "Locking", "Lock"),
    ("transact", &["prepared taken lock-timeout backed-off"], "joined", "Locking", "Lock"),
    ("transact", &[LOCKING], "locked", "Running", "Run(UnderLocks)"),
    ("transact", &[LOCKING], "locks-lost", "BackingOff", "BackOff(Keep, at once)"),
    ("transact", &[LOCKING], "closed", "Ended", "Fail"),
    ("transact", &[LOCKING, "locked"], "prepared", "Committing", "Commit(Own)"),
    ("transact", &[LOCKING, "locked prepared"], "committed", "Ended", "ReturnAfter(0ns)"),
    // The closure runs again before a lock delays the call for long, or fails it.
    ("transact", &[LOCKING], "lock-stalled", "BackingOff", "BackOff(Keep, at once)"),
    ("transact", &[LOCKING, "lock-stalled"], "backed-off", "Running", "Run(Plain)"),
    ("transact", &[LOCKING, "lock-stalled backed-off"], "same-key", "Committing", "Discard"),
    ("transact", &[LOCKING, "lock-stalled backed-off"], "prepared", "Committing", "Commit(Wait)"),
    ("transact", &[LOCKING, "lock-stalled backed-off prepared"], "committed", "Ended", "ReleaseAndReturn"),
    ("transact", &[LOCKING], "lock-wait-ended", "BackingOff", "BackOff(Keep, at once)"),
    ("transact", &[LOCKING, "lock-wait-ended backed-off"], "same-key", "Ended", "ReleaseAndFail"),
    ("transact", &[LOCKING, "lock-wait-ended backed-off"], "prepared", "Committing", "Commit(Wait)"),
    ("put", &["prepared taken wide-conflict backed-off joined"], "lock-wait-ended", "Ended", "ReleaseAndFail"),
    // A closure that reads its start timestamp.
    ("transact", &[LOCKING], "locked-newer", "Running", "Run(UnderLocks)"),
    ("transact", &[LOCKING, "locked-newer"], "wrong-start-ts", "Committing", "Discard"),
    ("transact", &["prepared taken start-ts-conflict 1000 backed-off joined"], "locked-newer", "BackingOff", "BackOff(Keep)"),
    // Stalls. The stall of another call keeps a call from its locks only once.
    ("transact", &[WAITING], "released", "Leaving", "Leave"),
    ("transact", &[WAITING, "released"], "left", "Running", "Run(Plain)"),
    ("transact", &[WAITING, "released left"], "prepared", "Committing", "Commit(Wait)"),
    ("transact", &[WAITING, "1000 waiting queued released"], "left", "Running", "Run(Plain)"),
    ("transact", &[LOCKING], "locked-idle", "BackingOff", "BackOff(ReleaseAll, at once)"),
    ("transact", &[LOCKING, "locked-idle"], "backed-off", "Running", "Run(Plain)"),
    ("transact", &[LOCKING, "locked-idle backed-off conflict backed-off joined"], "locked-idle", "Running", "Run(UnderLocks)"),
    ("transact", &[LOCKING, "locked-idle backed-off conflict backed-off queued released"], "left", "Locking", "Lock"),
    ("put", &["prepared taken wide-conflict backed-off joined"], "locked-idle", "Running", "Run(UnderLocks)"),
    ("transact", &[LOCKING, "locked prepared"], "expired", "BackingOff", "BackOff(Leave, at once)"),
    // Ranges. A call runs beside the others at most three times.
    ("transact", &[LOCKING_RANGE], "locked", "Running", "Run(UnderRangeLock)"),
    ("transact", &[LOCKING_RANGE], "lock-wait-ended", "BackingOff", "BackOff(ReleaseAll, at once)"),
    ("transact", &[LOCKING_RANGE, "locked"], "prepared", "Committing", "Commit(FailIfBusy)"),
    ("transact", &[LOCKING_RANGE, "locked prepared"], "nothing", "Ended", "ReleaseAndReturn"),
    ("transact", &[RELEASED_FROM_RANGE], "left", "Running", "Run(Plain)"),
    ("transact", &[RELEASED_FROM_RANGE, "left", RELEASED_FROM_RANGE, "left", RELEASED_FROM_RANGE, "left", RELEASED_FROM_RANGE], "left", "Joining", "Join(Exclusive)"),
    // The last tenth of the timeout. Only a call that has queued and has keys gives up.
    ("transact with a limit", &["399 prepared"], "taken", "Committing", "Commit(FailIfBusy)"),
    ("transact with a limit", &[WAITING, "360"], "in-turn", "Ended", "TimeOut"),
    ("transact with a limit", &[WAITING, "in-turn 360"], "prepared", "Ended", "TimeOut"),
    ("transact with a limit", &[WAITING, "in-turn 360"], "read-only", "Committing", "Commit(FailIfBusy)"),
    ("transact with a limit", &[WAITING, "in-turn conflict 360 backed-off"], "joined", "Ended", "TimeOut"),
    ("transact with a limit", &[RELEASED_FROM_RANGE, "left 360 prepared"], "taken", "Ended", "TimeOut"),
];

/// The events up to the release from the queue of a range.
const RELEASED_FROM_RANGE: &str = "prepared range-yielded backed-off queued released";

fn machine_of(call: &str) -> AttemptMachine {
    let kind = match call {
        "put" | "exhausted put" => CallKind::Blind,
        "pessimistic" => CallKind::SelfLocking,
        _ => CallKind::Optimistic,
    };
    let now = Instant::ZERO;
    let deadline = call.contains("limit").then(|| Instant::from_millis(400));
    let mut machine = AttemptMachine::new(kind, Schedule::new(now, deadline), now);
    if call == "exhausted put" {
        for _ in 0..99 {
            let retries = &mut machine.retries;
            retries.note_loss(Approach::First, LossReason::Conflict, Duration::ZERO, now);
        }
    }
    machine
}

/// The event of a name in the table.
fn event_of(name: &str) -> AttemptEvent {
    let prepared = PreparedAttempt {
        locked_at: None,
        writes: match name {
            "read-only" => AttemptWrites::None,
            "several-keys" => AttemptWrites::SeveralKeys,
            "in-range" => AttemptWrites::InRange,
            _ => AttemptWrites::OneKey,
        },
        has_wrong_start_ts: name == "wrong-start-ts",
        has_own_limits: name == "own-limits",
        has_doubted_key: name == "same-key",
    };
    let locks = GrantedLocks {
        was_released: false,
        idle: Duration::from_millis(if name == "locked-idle" { 400 } else { 399 }),
        has_newer_commit: name == "locked-newer",
        last_conflict: None,
    };
    match name {
        "prepared" | "read-only" | "several-keys" | "in-range" | "wrong-start-ts"
        | "own-limits" | "same-key" => Prepared(prepared),
        "taken" => TurnTaken { busy: None },
        "yielded" | "range-yielded" => Yielded {
            busy: None,
            loss: loss_of(name),
        },
        "committed" => Committed,
        "nothing" => NothingWritten,
        "backed-off" => BackedOff,
        "joined" => Joined { has_turn: true },
        "queued" => Joined { has_turn: false },
        "in-turn" => Waited(Position::InTurn),
        "waiting" => Waited(Position::Waiting),
        "released" => Waited(Position::Released),
        "left" => Left,
        "locked" | "locked-idle" | "locked-newer" => LocksGranted(Box::new(locks)),
        "lock-stalled" | "lock-wait-ended" => match locked(&[LockInfo::default().into()]) {
            Error::Locked(lock) if name == "lock-stalled" => LocksStalled(lock),
            error => LocksFailed(error.into()),
        },
        "closed" => LocksFailed(Error::Closed.into()),
        _ => Lost(loss_of(name)),
    }
}

fn loss_of(name: &str) -> Box<AttemptLoss> {
    let mut conflict = WriteConflict::new("k".into(), 1.into(), 2.into());
    let mut loss = match name {
        "yielded" | "range-yielded" => AttemptLoss::new(LossReason::Yielded),
        "deadlock" => AttemptLoss::new(LossReason::Other),
        "lock-timeout" | "locks-lost" => {
            AttemptLoss::of_error(Error::WriteConflict(conflict.into()))
        }
        "range-changed" => {
            conflict.reason = ConflictReason::ReadChanged;
            AttemptLoss::of_error(Error::WriteConflict(conflict.into()))
        }
        "conflict" | "wide-conflict" | "start-ts-conflict" | "expired" => {
            conflict.conflict_commit_ts = 3.into();
            AttemptLoss::of_error(Error::WriteConflict(conflict.into()))
        }
        _ => panic!("there is no event {name}"),
    };
    loss.have_locks_expired = name == "expired";
    loss.attempt = (name != "locks-lost").then(|| LostAttempt {
        keys: vec!["k".into()],
        spans_regions: name == "wide-conflict",
        range_key: name.starts_with("range").then(|| "r".into()),
        uses_start_ts: name == "start-ts-conflict",
        has_lock_timeout: name == "lock-timeout",
    });
    loss
}

fn describe(step: &AttemptStep) -> String {
    match step {
        AttemptStep::BackOff(retry) if retry.backoff == Default::default() => {
            format!("BackOff({:?}, at once)", retry.turns)
        }
        AttemptStep::BackOff(retry) => format!("BackOff({:?})", retry.turns),
        AttemptStep::Fail(_) | AttemptStep::ReleaseAndFail(_) => variant_of(step),
        step => format!("{step:?}"),
    }
}

/// The words that start with a capital letter.
fn names(text: &str) -> impl Iterator<Item = String> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric());
    let names = words.filter(|word| word.starts_with(char::is_uppercase));
    names.map(str::to_owned)
}

fn variant_of(value: &impl Debug) -> String {
    names(&format!("{value:?}")).next().unwrap()
}

/// Checks each row of the table. Returns its state before, its event, and its state after.
fn transitions() -> BTreeSet<[String; 3]> {
    let mut transitions = BTreeSet::new();
    for (call, before, event, state, step) in TABLE {
        let row = format!("{call}: {before:?}, {event}");
        let mut machine = machine_of(call);
        let mut now = Instant::ZERO;
        for name in before.iter().flat_map(|events| events.split(' ')) {
            match name.parse() {
                Ok(millis) => now = Instant::from_millis(millis),
                Err(_) => _ = machine.on(event_of(name), now).expect(&row),
            }
        }
        let from = variant_of(&machine.state);
        let found = machine.on(event_of(event), now).expect(&row);
        assert_eq!(variant_of(&machine.state), *state, "{row}");
        assert_eq!(describe(&found), *step, "{row}");
        transitions.insert([from, variant_of(&event_of(event)), state.to_string()]);
    }
    transitions
}

#[test]
fn each_row_of_the_table_holds_and_the_diagram_has_exactly_its_transitions() {
    let diagram = include_str!("mod.rs").split("```").nth(1).unwrap();
    let mut drawn = BTreeSet::new();
    let mut from = String::new();
    for (left, right) in diagram.lines().filter_map(|line| line.split_once('►')) {
        let mut left = Vec::from_iter(names(left));
        let event = left.pop().unwrap();
        from = left.pop().unwrap_or(from);
        drawn.extend(names(right).map(|to| [from.clone(), event.clone(), to]));
    }
    assert_eq!(drawn, transitions());
}

#[test]
fn the_table_has_every_state_and_event() {
    let mut defined = BTreeSet::new();
    for name in ["AttemptState", "AttemptEvent"] {
        let start = format!("enum {name} {{");
        let (_, body) = include_str!("states.rs").split_once(&start).unwrap();
        let lines = body.lines().take_while(|line| *line != "}");
        let variants = lines.filter(|line| line.trim_start().starts_with(char::is_uppercase));
        defined.extend(variants.filter_map(|line| names(line).next()));
    }
    assert_eq!(
        BTreeSet::from_iter(transitions().into_iter().flatten()),
        defined
    );
}

#[test]
fn an_event_that_cannot_happen_is_refused_and_changes_nothing() {
    for (before, event) in [
        ("prepared", "committed"),
        (CONFLICT, "prepared"),
        (WAITING, "locked"),
        ("nothing", "conflict"),
    ] {
        let mut machine = machine_of("transact");
        for name in before.split(' ') {
            machine.on(event_of(name), Instant::ZERO).unwrap();
        }
        let unchanged = format!("{machine:?}");
        assert_eq!(
            machine.on(event_of(event), Instant::ZERO),
            Err(UnexpectedEvent)
        );
        assert_eq!(format!("{machine:?}"), unchanged);
    }
}
