//! The random cases of `MemBuffer`. Most steps are calls of one transaction on three keys, since a
//! fault needs several related calls, and often a write of another client between them.

use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::strategy::Union;

use super::calls::*;
use super::cases::{Action, Case, Focus, Step, Transact, begin, call, case, one_of, sometimes};

/// The calls that a case draws more often.
#[derive(Clone, Copy, PartialEq)]
enum Subject {
    Flags,
    /// The checks that a pessimistic transaction makes without locks.
    Checks,
    /// The same for conflicts alone. These cases have few other calls.
    Conflicts,
    Undos,
    Resets,
    Limits,
    Statements,
    Flushes,
}

impl Subject {
    fn weight(self, usual: u32, more: u32, subjects: &[Subject]) -> u32 {
        if subjects.contains(&self) {
            more
        } else {
            usual
        }
    }

    /// The focus of the case's other calls, and of its modes.
    fn focus(self) -> Focus {
        match self {
            Subject::Flags | Subject::Undos => Focus::Nothing,
            Subject::Checks | Subject::Conflicts | Subject::Resets => Focus::Locks,
            Subject::Limits => Focus::Limits,
            Subject::Statements => Focus::Statements,
            Subject::Flushes => Focus::Pipelines,
        }
    }
}

pub(crate) fn cases() -> impl Strategy<Value = Case> {
    use Subject::*;
    let all = [
        Flags, Checks, Conflicts, Undos, Resets, Resets, Limits, Statements, Flushes,
    ];
    Union::new(all.map(|subject| {
        (vec(step(subject), 0..50), case(subject.focus()))
            .prop_map(|(steps, case)| Case { steps, ..case })
            .boxed()
    }))
}

fn step(subject: Subject) -> impl Strategy<Value = Step> {
    let in_closure = prop_oneof![buffer_call(subject).prop_map(Call::Buffer), lock_call()];
    let transact = (
        begin(subject.focus()),
        vec(in_closure, 0..6),
        sometimes(0.25),
    );
    let transact = transact.prop_map(|(begin, body, fails)| Transact {
        begin,
        body,
        fails,
        keeps_clone: false,
    });
    let action = prop_oneof![
        45 => buffer_call(subject).prop_map(|call| Action::Call(Call::Buffer(call))),
        45 => related_call(subject).prop_map(Action::Call),
        8 => call(subject.focus(), false).prop_map(Action::Call),
        subject.weight(1, 600, &[Subject::Conflicts]) => conflict_call().prop_map(Action::Call),
        subject.weight(1, 12, &[Subject::Statements]) => statement().prop_map(Action::Burst),
        2 => end(subject).prop_map(Action::Burst),
        1 => transact.prop_map(Action::Transact),
    ];
    let parts = (
        one_of(&[(20, 0), (1, 1)]),
        action,
        weighted(0.05, 0..10_u32),
        sometimes(0.7),
    );
    parts.prop_map(|(slot, action, drop_after, is_at_once)| Step {
        slot,
        action,
        drop_after,
        is_at_once,
    })
}

fn key(subject: Subject) -> BoxedStrategy<Key> {
    let large = subject.weight(1, 8, &[Subject::Limits]);
    one_of(&[(24, 'a'), (14, 'b'), (8, 'c'), (large, 'f'), (1, 'g')])
}

fn value(subject: Subject) -> impl Strategy<Value = Val> {
    let large = subject.weight(1, 8, &[Subject::Limits]);
    let len = one_of(&[(30, 1), (2, 0), (large, 9), (large, 32)]);
    (b'A'..=b'Z', len).prop_map(|(byte, len)| match len {
        0 => Val::EMPTY,
        len => Val { byte, len },
    })
}

fn flag_ops(subject: Subject) -> impl Strategy<Value = Vec<FlagOp>> {
    use FlagOp::*;
    let checks = subject.weight(6, 60, &[Subject::Checks, Subject::Undos]);
    let ops = one_of(&[
        (checks, SetNeedConstraintCheckInPrewrite),
        (2, DelNeedConstraintCheckInPrewrite),
        (5, SetPresumeKeyNotExists),
        (2, DelPresumeKeyNotExists),
        (2, SetPreviousPresumeKeyNotExists),
        (4, SetNewlyInserted),
        (3, SetAssertExist),
        (3, SetAssertNotExist),
        (1, SetAssertUnknown),
        (1, SetAssertNone),
        (3, SetKeyLocked),
        (2, DelKeyLocked),
        (1, SetKeyLockedValueExists),
        (1, SetKeyLockedValueNotExists),
        (1, SetKeyLockedInShareMode),
        (1, SetKeyLockedInExclusiveMode),
        (1, SetNeedLocked),
        (1, DelNeedLocked),
        (1, DelNeedCheckExists),
        (1, SetPrewriteOnly),
        (1, SetIgnoredIn2PC),
        (1, SetReadable),
    ]);
    vec(ops, 1..3)
}

fn buffer_call(subject: Subject) -> BoxedStrategy<BufferCall> {
    use BufferCall::*;
    let (key, ops) = (|| key(subject), || flag_ops(subject));
    let pair = || (key(), value(subject));
    let flagged = subject.weight(3, 10, &[Subject::Flags, Subject::Checks, Subject::Undos]);
    let checked = subject.weight(4, 10, &[Subject::Checks]);
    let undos = subject.weight(1, 6, &[Subject::Undos]);
    let limits = subject.weight(1, 6, &[Subject::Limits]);
    let resets = subject.weight(2, 12, &[Subject::Resets, Subject::Flushes]);
    let depth = || one_of(&[(6, 1), (2, 2), (1, 0)]);
    let sizes = (
        select(&[0, 8, ENTRY_BYTES_MAX][..]),
        select(&[0, 4, 36][..]),
    );
    prop_oneof![
        6 => pair().prop_map(|(key, value)| Put(key, value)),
        flagged => (pair(), ops()).prop_map(|((key, value), ops)| PutWithFlags(key, value, ops)),
        2 => (pair(), ops()).prop_map(|((key, value), ops)| PutShared(key, value, ops)),
        limits => pair().prop_map(|(key, value)| TryPut(key, value)),
        checked => pair().prop_map(|(key, value)| Insert(key, value)),
        checked => key().prop_map(Delete),
        3 => (key(), ops()).prop_map(|(key, ops)| DeleteWithFlags(key, ops)),
        limits => key().prop_map(TryDelete),
        flagged / 2 => (key(), ops()).prop_map(|(key, ops)| UpdateFlags(key, ops)),
        2 * undos => select(vec![Staging, Checkpoint]),
        undos => Just(RevertTo),
        undos => depth().prop_map(Cleanup),
        1 => depth().prop_map(Release),
        resets => Just(Reset),
        1 => select(vec![Seal, SetKeyLimit(1), SetKeyLimit(KEY_BYTES_MAX)]),
        limits => sizes.prop_map(|(entry, total)| SetLimits { entry, total }),
    ]
    .boxed()
}

fn lock_call() -> BoxedStrategy<Call> {
    let key = || select(&KEYS[..4]);
    let opts = one_of(&[
        (6, vec![]),
        (1, vec![LockOpt::ReturnValues]),
        (1, vec![LockOpt::Shared]),
        (1, vec![LockOpt::OnlyIfExists]),
        (1, vec![LockOpt::ForUpdateTs(At::Start)]),
    ]);
    prop_oneof![
        key().prop_map(Call::GetForUpdate),
        key().prop_map(|key| Call::Write(Write::Put(key, Val { byte: b'p', len: 1 }))),
        (vec(key(), 1..3), opts).prop_map(|(keys, opts)| Call::LockKeys(keys, opts)),
    ]
    .boxed()
}

fn read_all() -> Call {
    Call::Read(Source::Txn, Read::BatchGet(KEYS[..6].to_vec()))
}

/// Draws a call that reads the buffer or its flags, or changes what their checks find.
fn related_call(subject: Subject) -> BoxedStrategy<Call> {
    let key = || select(&KEYS[..3]);
    let statements = subject.weight(1, 14, &[Subject::Statements]);
    let of_statements = one_of(&[
        (4, Call::FairLocking),
        (4, Call::Drop(Handle::Statement)),
        (1, Call::Retry),
        (1, Call::Finish),
    ]);
    let observers = vec![
        read_all(),
        Call::Totals,
        Call::Take(Take::TryNext),
        Call::Evict('a'),
    ];
    prop_oneof![
        18 => lock_call(),
        10 => key().prop_map(|key| Call::OtherPut(key, Val { byte: b'o', len: 1 })),
        6 => Just(Call::Commit { keeps_clone: false }),
        4 => select(observers),
        2 => select(vec![Call::Savepoint, Call::RollbackTo(0)]),
        subject.weight(1, 4, &[Subject::Resets]) => key().prop_map(Call::RestartLeader),
        subject.weight(1, 6, &[Subject::Flushes]) => Just(Call::Flush),
        2 * statements => of_statements,
        statements.div_ceil(2) => Just(Call::CommitToken),
    ]
    .boxed()
}

/// Draws a call that sets, clears, restores or tests the check of a key for conflicts.
fn conflict_call() -> impl Strategy<Value = Call> {
    let value = Val { byte: b'C', len: 1 };
    let check = || vec![FlagOp::SetNeedConstraintCheckInPrewrite];
    one_of(&[
        (
            5,
            Call::Buffer(BufferCall::PutWithFlags('a', value, check())),
        ),
        (1, Call::Buffer(BufferCall::UpdateFlags('a', check()))),
        (2, Call::Buffer(BufferCall::Delete('a'))),
        (3, Call::Savepoint),
        (3, Call::RollbackTo(0)),
        (4, Call::OtherPut('a', Val { byte: b'o', len: 1 })),
        (1, Call::GetForUpdate('a')),
        (1, Call::LockKeys(vec!['a', 'c'], Vec::new())),
        (3, Call::GetForUpdate('b')),
        (3, Call::Commit { keeps_clone: false }),
    ])
}

/// Draws a statement, and a call that races with the background work of its end.
fn statement() -> impl Strategy<Value = Vec<Call>> {
    let end = select(vec![
        Call::Drop(Handle::Statement),
        Call::Finish,
        Call::Retry,
    ]);
    let next = prop_oneof![
        Just(Call::CommitToken),
        Just(Call::Buffer(BufferCall::Reset)),
        lock_call(),
        Just(Call::Commit { keeps_clone: false }),
    ];
    (lock_call(), end, next).prop_map(|(lock, end, next)| vec![Call::FairLocking, lock, end, next])
}

/// Draws calls after which the transaction has ended.
fn end(subject: Subject) -> impl Strategy<Value = Vec<Call>> {
    let calls = move || vec(buffer_call(subject).prop_map(Call::Buffer), 0..3);
    let ends = || {
        select(vec![
            Call::Commit { keeps_clone: true },
            Call::Rollback { keeps_clone: true },
        ])
    };
    let after_end = (ends(), calls(), sometimes(0.5)).prop_map(|(end, mut calls, resets)| {
        calls.extend(resets.then_some(Call::Buffer(BufferCall::Reset)));
        [vec![end], calls, vec![read_all()]].concat()
    });
    // The reference has rules for only these calls on a buffer without values.
    let write = Call::Write(Write::Delete('a'));
    let users = subsequence(vec![read_all(), write, Call::GetForUpdate('b')], 0..=3);
    let after_discard = (users, calls(), ends()).prop_map(|(users, calls, end)| {
        let discard = vec![Call::Buffer(BufferCall::DiscardValues)];
        [discard, users, calls, vec![end]].concat()
    });
    prop_oneof![2 => after_end, 1 => after_discard].prop_map(|mut calls| {
        calls.push(Call::Drop(Handle::All));
        calls
    })
}
