//! The random cases: a cluster, its first rows, and the steps of up to three transactions.

use std::mem::discriminant;

use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::strategy::Union;

use super::calls::*;

#[derive(Clone, Debug)]
pub(crate) struct Case {
    pub(crate) steps: Vec<Step>,
    pub(crate) setup: Setup,
    pub(crate) rows: Vec<Key>,
    /// The transaction that each slot begins when a step needs one.
    pub(crate) begins: [Begin; SLOTS],
}

#[derive(Clone, Debug)]
pub(crate) struct Step {
    pub(crate) slot: usize,
    pub(crate) action: Action,
    /// The number of message delays after which the future is dropped.
    pub(crate) drop_after: Option<u32>,
    /// Whether the step begins while the background work of the previous step is running.
    pub(crate) is_at_once: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum Action {
    Call(Call),
    /// Consecutive calls with no wait for background work. Only the first may be dropped.
    Burst(Vec<Call>),
    Transact(Transact),
}

#[derive(Clone, Debug)]
pub(crate) struct Transact {
    pub(crate) begin: Begin,
    /// The calls of the closure, which returns the first error.
    pub(crate) body: Vec<Call>,
    /// Whether the closure returns an error of its own.
    pub(crate) fails: bool,
    pub(crate) keeps_clone: bool,
}

/// The subject of a case, whose calls are drawn more often. With all calls equally likely, few
/// cases would have the five or six related calls that most faults need.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Focus {
    Nothing,
    Locks,
    Statements,
    Scans,
    LockingScans,
    Limits,
    Pipelines,
    Ends,
    Transact,
    Expiry,
    Snapshots,
    /// Reads and locks at timestamps between the commits of other transactions.
    Timestamps,
    Validation,
    Tokens,
}

impl Focus {
    /// Returns the weight `more` if the focus is one of `subjects`, and `usual` otherwise.
    fn weight(self, usual: u32, more: u32, subjects: &[Focus]) -> u32 {
        if subjects.contains(&self) {
            more
        } else {
            usual
        }
    }
}

pub(crate) fn cases() -> impl Strategy<Value = Case> {
    use Focus::*;
    let all = [
        Nothing,
        Locks,
        Statements,
        Scans,
        LockingScans,
        Limits,
        Pipelines,
        Ends,
        Transact,
        Expiry,
        Snapshots,
        Timestamps,
        Validation,
        Tokens,
    ];
    Union::new(all.map(case))
}

/// Cases in which pessimistic transactions lock keys and delete ranges, while others write.
pub(crate) fn range_deletions() -> impl Strategy<Value = Case> {
    let key = || select(&KEYS[..4]);
    let calls = prop_oneof![
        4 => key().prop_map(|key| Call::OtherPut(key, Val { byte: b'o', len: 1 })),
        3 => key().prop_map(Call::GetForUpdate),
        2 => key().prop_map(|key| Call::DeleteRange(vec![ScanOpt::From(key)])),
        1 => Just(Call::Commit { keeps_clone: false }),
        3 => call(Focus::LockingScans, false),
    ];
    let step = (step(Focus::Timestamps), calls).prop_map(|(step, call)| Step {
        action: Action::Call(call),
        ..step
    });
    (vec(step, 0..30), case(Focus::Locks)).prop_map(|(steps, case)| Case { steps, ..case })
}

/// Cases with sequential and concurrent writes of clients with and without group commit.
pub(crate) fn group_commits() -> impl Strategy<Value = Case> {
    let write = || {
        let key = one_of(&[(10, 'a'), (5, 'b'), (3, 'c'), (2, 'f'), (1, 'g')]);
        let value = (b'A'..=b'Z', one_of(&[(8, 1), (2, 9), (1, 31), (1, 32)]));
        (key, value, 0..10, sometimes(0.85)).prop_map(
            |(key, (byte, len), kind, has_group_commit)| {
                let call = match kind {
                    0..3 => Call::ClientWrite(Write::Put(key, Val { byte, len })),
                    3..6 => Call::Update(key, Decision::Put(Val { byte, len })),
                    6 => Call::ClientWrite(Write::Delete(key)),
                    7 => Call::Update(key, Decision::Delete),
                    8 => Call::Update(key, Decision::Keep),
                    _ => Call::Update(key, Decision::Fail),
                };
                Concurrent {
                    key,
                    call,
                    has_group_commit,
                }
            },
        )
    };
    let calls = prop_oneof![
        write().prop_map(|it| it.call),
        vec(write(), 2..9).prop_map(Call::Concurrent),
    ];
    let step = (step(Focus::Snapshots), weighted(0.5, calls)).prop_map(|(mut step, call)| {
        step.drop_after
            .take_if(|_| matches!(call, Some(Call::Concurrent(_))));
        step.action = call.map_or(step.action, Action::Call);
        step
    });
    (vec(step, 0..30), case(Focus::Limits)).prop_map(|(steps, mut case)| {
        // With `max_queued_bytes` at 1, the client could refuse any of the concurrent calls.
        (case.setup.has_group_commit, case.setup.has_short_queue) = (true, false);
        Case { steps, ..case }
    })
}

pub(super) fn case(focus: Focus) -> BoxedStrategy<Case> {
    let rows = subsequence(&KEYS[..6], 0..=6);
    let begins = [begin(focus), begin(focus), begin(focus)];
    let case = |(steps, setup, rows, begins)| Case {
        steps,
        setup,
        rows,
        begins,
    };
    (vec(step(focus), 0..40), setup(focus), rows, begins)
        .prop_map(case)
        .boxed()
}

pub(super) fn sometimes(probability: f64) -> impl Strategy<Value = bool> {
    proptest::bool::weighted(probability)
}

/// Draws one of the values by weight. Shrinks towards the first.
pub(super) fn one_of<T: Clone + std::fmt::Debug + 'static>(
    values: &[(u32, T)],
) -> BoxedStrategy<T> {
    let repeated = values
        .iter()
        .flat_map(|(weight, value)| vec![value.clone(); *weight as usize]);
    select(Vec::from_iter(repeated)).boxed()
}

fn setup(focus: Focus) -> impl Strategy<Value = Setup> {
    let oldest = focus.weight(3, 1, &[Focus::Pipelines]);
    let version = one_of(&[
        (3, Version::Master),
        (3, Version::V8_5_7),
        (oldest, Version::V8_5_0),
    ]);
    let small = focus.weight(1, 10, &[Focus::Limits]);
    let max_bytes = one_of(&[(10, 1 << 20), (small, 64), (small, 36)]);
    let pages = (one_of(&[(2, 256), (1, 2), (1, 1)]), 0..4_usize);
    let switches = [sometimes(0.1), sometimes(0.4), sometimes(0.2)];
    let parts = (
        version,
        subsequence(&KEYS[1..6], 0..=3),
        pages,
        max_bytes,
        switches,
    );
    parts.prop_map(
        |(version, borders, (page_size, page_sizing), max_bytes, switches)| {
            let [has_short_queue, flushes_early, sends_single_keys] = switches;
            Setup {
                version,
                borders,
                page_size,
                page_sizing,
                max_bytes,
                has_short_queue,
                flushes_early,
                sends_single_keys,
                has_group_commit: false,
            }
        },
    )
}

/// Draws up to `most` options of distinct kinds.
fn options<T: Copy + std::fmt::Debug + 'static>(
    all: &[(u32, T)],
    most: usize,
) -> BoxedStrategy<Vec<T>> {
    let distinct = |drawn: Vec<T>| {
        let mut options = Vec::new();
        for option in drawn {
            if options
                .iter()
                .all(|it| discriminant(it) != discriminant(&option))
            {
                options.push(option);
            }
        }
        options
    };
    vec(one_of(all), 0..=most).prop_map(distinct).boxed()
}

/// The options that also have a setter.
const COMMIT_OPTIONS: [(u32, Opt); 19] = [
    (8, Opt::OnePc(false)),
    (8, Opt::AsyncCommit(false)),
    (1, Opt::OnePc(true)),
    (1, Opt::AsyncCommit(true)),
    (3, Opt::CausalConsistency(true)),
    (1, Opt::CausalConsistency(false)),
    (2, Opt::ResolveLocks(false)),
    (1, Opt::ResolveLocks(true)),
    (1, Opt::Assertions { level: 0 }),
    (1, Opt::Assertions { level: 1 }),
    (1, Opt::Assertions { level: 2 }),
    (1, Opt::DiskFull),
    (1, Opt::TxnSource),
    (1, Opt::CommitCheck { accepts: true }),
    (1, Opt::CommitCheck { accepts: false }),
    (
        1,
        Opt::Filter {
            sees_deletions: true,
        },
    ),
    (
        1,
        Opt::Filter {
            sees_deletions: false,
        },
    ),
    (1, Opt::MemoryHook { accepts: true }),
    (1, Opt::MemoryHook { accepts: false }),
];

/// The options of both transactions and snapshots.
const READ_OPTIONS: [(u32, Opt); 20] = [
    (1, Opt::Hints),
    (1, Opt::Timeout),
    (2, Opt::Retries(false)),
    (1, Opt::Retries(true)),
    (1, Opt::Replicas(Replicas::Leader)),
    (1, Opt::Replicas(Replicas::Follower)),
    (1, Opt::Replicas(Replicas::Mixed)),
    (1, Opt::Replicas(Replicas::Learner)),
    (1, Opt::Replicas(Replicas::PreferLeader)),
    (1, Opt::Replicas(Replicas::ByKeys)),
    (1, Opt::Labels),
    (2, Opt::StaleRead(true)),
    (1, Opt::StaleRead(false)),
    (1, Opt::BusyThreshold),
    (1, Opt::AttemptTimeout(true)),
    (1, Opt::AttemptTimeout(false)),
    (1, Opt::Stores),
    (1, Opt::Isolation(Isolation::Snapshot)),
    (2, Opt::Isolation(Isolation::ReadCommitted)),
    (2, Opt::Isolation(Isolation::ReadCommittedCheck)),
];

pub(super) fn begin(focus: Focus) -> BoxedStrategy<Begin> {
    use Focus::*;
    let of_mode = |mode| {
        // The options of another mode are refused, which ends the step.
        let only = |wanted, weight| if mode == wanted { weight } else { 0 };
        let own = [
            (4, Opt::FailOnLocks(true)),
            (1, Opt::FailOnLocks(false)),
            (4, Opt::CommitLockTimeout),
            (
                1 + only(Mode::Pessimistic, focus.weight(4, 100, &[Expiry])),
                Opt::Heartbeats(false),
            ),
            (1, Opt::Heartbeats(true)),
            (
                1 + only(Mode::Pessimistic, focus.weight(1, 30, &[Expiry])),
                Opt::FailOnExpiredLocks(true),
            ),
            (1, Opt::FailOnExpiredLocks(false)),
            (1 + only(Mode::Pessimistic, 3), Opt::LockTimeout(Wait::Zero)),
            (only(Mode::Pessimistic, 1), Opt::LockTimeout(Wait::Short)),
            (only(Mode::Pessimistic, 2), Opt::LockTimeout(Wait::Long)),
            (1 + only(Mode::Pipelined, 3), Opt::FlushConcurrency(1)),
            (only(Mode::Pipelined, 3), Opt::ResolveConcurrency(1)),
            (only(Mode::Pipelined, 3), Opt::WriteThrottle { percent: 10 }),
            (only(Mode::Pipelined, 1), Opt::FlushConcurrency(0)),
            (only(Mode::Pipelined, 1), Opt::ResolveConcurrency(0)),
            (
                only(Mode::Pipelined, 1),
                Opt::WriteThrottle { percent: 100 },
            ),
            (2, Opt::StartTs(At::Now)),
            (only(Mode::Optimistic, 1), Opt::StartTs(At::Zero)),
            (1, Opt::StartTs(At::Future)),
        ];
        let begin = move |mut opts: Vec<Opt>| {
            // Without a limit, a flush would wait for a lock in the background for many steps.
            if mode == Mode::Pipelined && !opts.contains(&Opt::CommitLockTimeout) {
                opts.push(Opt::CommitLockTimeout);
            }
            Begin(mode, opts)
        };
        options(&[&COMMIT_OPTIONS[..], &own].concat(), 3).prop_map(begin)
    };
    prop_oneof![
        4 => of_mode(Mode::Optimistic),
        focus.weight(5, 40, &[Locks, Statements, Expiry]) => of_mode(Mode::Pessimistic),
        focus.weight(1, 16, &[Pipelines]) => of_mode(Mode::Pipelined),
        focus.weight(2, 60, &[Validation]) => of_mode(Mode::Serializable),
    ]
    .boxed()
}

fn step(focus: Focus) -> impl Strategy<Value = Step> {
    let transact = (
        begin(focus),
        vec(call(focus, true), 0..5),
        sometimes(0.25),
        sometimes(0.7),
    );
    let transact = transact.prop_map(|(begin, body, fails, keeps_clone)| {
        Action::Transact(Transact {
            begin,
            body,
            fails,
            keeps_clone,
        })
    });
    let action = prop_oneof![
            60 => call(focus, false).prop_map(Action::Call),
            focus.weight(1, 12, &[Focus::Transact]) => transact,
    focus.weight(1, 5, &[Focus::Ends, Focus::Pipelines]) => after_end().prop_map(Action::Burst),
        ];
    let slot = one_of(&[
        (
            focus.weight(
                6,
                20,
                &[
                    Focus::Timestamps,
                    Focus::Pipelines,
                    Focus::Validation,
                    Focus::Tokens,
                ],
            ),
            0,
        ),
        (3, 1),
        (1, 2),
    ]);
    let drops = focus.weight(6, 20, &[Focus::Ends, Focus::Transact]);
    let drop_after = weighted(f64::from(drops) / 100.0, 0..10_u32);
    let parts = (slot, action, drop_after, sometimes(0.5));
    parts.prop_map(|(slot, action, drop_after, is_at_once)| Step {
        slot,
        action,
        drop_after,
        is_at_once,
    })
}

/// The end of a transaction, and calls that race with its background work.
fn after_end() -> impl Strategy<Value = Vec<Call>> {
    let ends = one_of(&[
        (4, Call::Commit { keeps_clone: true }),
        (1, Call::Rollback { keeps_clone: true }),
    ]);
    let all = || Read::BatchGet(KEYS.to_vec());
    let calls = vec![
        Call::SetReadTimestamp(At::Now),
        Call::TxnSnapshot,
        Call::Read(Source::Snapshot, all()),
        Call::Read(Source::Txn, all()),
        Call::Take(Take::TryNext),
        Call::TakeLocked(Take::TryNext),
        Call::AwaitLockKeys,
    ];
    (ends, subsequence(calls, 0..=7)).prop_map(|(end, calls)| [vec![end], calls].concat())
}

/// Draws a call. With `is_managed`, the call is for the closure of `transact`.
pub(super) fn call(focus: Focus, is_managed: bool) -> BoxedStrategy<Call> {
    use Focus::*;
    let large = focus.weight(1, 6, &[Limits]);
    let valid_keys = [
        (16, 'a'),
        (14, 'b'),
        (10, 'c'),
        (4, 'd'),
        (2, 'e'),
        (2 * large, 'f'),
    ];
    let (valid_key, key) = (
        one_of(&valid_keys),
        one_of(&[&valid_keys[..], &[(large, 'g')]].concat()),
    );
    let (key, valid_key) = (|| key.clone(), || valid_key.clone());
    let count = || {
        one_of(&[
            (20, 1),
            (2, 0),
            (large, 9),
            (large, 10),
            (large, 31),
            (large, 32),
        ])
    };
    let value = || {
        (b'A'..=b'Z', count()).prop_map(|(byte, len)| {
            if len == 0 {
                Val::EMPTY
            } else {
                Val { byte, len }
            }
        })
    };
    let keys = || prop_oneof![12 => vec(key(), 1..4), 1 => Just(Vec::new())];
    let single_write = || {
        prop_oneof![
            4 => (key(), value()).prop_map(|(key, value)| Write::Put(key, value)),
            2 => (key(), value()).prop_map(|(key, value)| Write::Insert(key, value)),
            2 => key().prop_map(Write::Delete),
            2 => vec((key(), value()), 0..4).prop_map(Write::BatchPut),
        ]
    };
    let decision = prop_oneof![
        4 => value().prop_map(Decision::Put),
        1 => Just(Decision::Delete),
        1 => Just(Decision::Keep),
        1 => Just(Decision::Fail),
    ];
    let update = (key(), decision);
    let write = prop_oneof![5 => single_write(), 1 => keys().prop_map(Write::BatchDelete)];
    let get = || prop_oneof![3 => key().prop_map(Read::Get), 1 => key().prop_map(Read::KeyExists)];
    let read = |source| {
        let read = prop_oneof![
            4 => get(),
            1 => key().prop_map(Read::GetWithCommitTs),
            4 => keys().prop_map(Read::BatchGet),
            1 => keys().prop_map(Read::BatchGetWithCommitTs),
        ];
        read.prop_map(move |read| Call::Read(source, read))
    };
    let lock_options = options(
        &[
            (4, LockOpt::ReturnValues),
            (focus.weight(4, 12, &[Timestamps]), LockOpt::OnlyIfExists),
            (3, LockOpt::Shared),
            (2, LockOpt::Wait(Wait::Zero)),
            (1, LockOpt::Wait(Wait::Short)),
            (1, LockOpt::Wait(Wait::Long)),
            (
                focus.weight(4, 12, &[Timestamps]),
                LockOpt::ForUpdateTs(At::Start),
            ),
            (
                focus.weight(1, 6, &[Timestamps]),
                LockOpt::ForUpdateTs(At::Now),
            ),
            (1, LockOpt::ForUpdateTs(At::Future)),
        ],
        focus.weight(2, 4, &[Timestamps]) as usize,
    );
    let lock = || (keys(), lock_options.clone());
    let of_all_scans = [
        (4, ScanOpt::Reverse),
        (2, ScanOpt::Limit(1)),
        (2, ScanOpt::Limit(2)),
        (1, ScanOpt::Limit(3)),
        (1, ScanOpt::Limit(0)),
        (1, ScanOpt::From('b')),
        (1, ScanOpt::From('c')),
        (1, ScanOpt::Before('c')),
        (1, ScanOpt::Before('e')),
    ];
    let of_plain_scans = [
        (2, ScanOpt::KeysOnly),
        (3, ScanOpt::PageSize(1)),
        (2, ScanOpt::PageSize(2)),
        (1, ScanOpt::Prefetch(0)),
        (3, ScanOpt::Prefetch(2)),
        (1, ScanOpt::Sample),
    ];
    let scan = |source| {
        options(&[&of_all_scans[..], &of_plain_scans].concat(), 3)
            .prop_map(move |opts| Call::Scan(source, opts))
    };
    let locking_scan = options(
        &[&of_all_scans[..], &[(7, ScanOpt::SkipLocked)]].concat(),
        3,
    );
    let takes = [
        (6, Take::TryNext),
        (3, Take::IntoVec),
        (2, Take::Stream),
        (2, Take::NextPage),
        (1, Take::Count),
    ];
    let bounds = [
        (1, Opt::CommitAfter(At::Now)),
        (3, Opt::CommitAfter(At::Future)),
    ];
    let setter = one_of(&[&READ_OPTIONS[..], &COMMIT_OPTIONS, &bounds].concat());
    let snapshot_option = one_of(&[&READ_OPTIONS[..], &[(4, Opt::FailOnLocks(true))]].concat());
    let at = || {
        one_of(&[
            (8, At::Now),
            (2, At::Start),
            (2, At::Past),
            (1, At::Future),
            (2, At::Max),
        ])
    };
    let handles = [
        (3, Handle::Txn),
        (1, Handle::LockKeys),
        (1, Handle::ScanForUpdate),
        (1, Handle::Scan),
        (1, Handle::All),
    ];
    let (weight, just) = (
        |usual, more, subjects: &[Focus]| focus.weight(usual, more, subjects),
        |call| Just(call).boxed(),
    );
    let range = || options(&of_all_scans[5..], 2);
    let mut all = vec![
        (
            weight(2, 6, &[Limits, Validation]),
            range().prop_map(Call::DeleteRange).boxed(),
        ),
        (weight(1, 20, &[Tokens]), just(Call::CommitToken)),
        (
            weight(6, 12, &[Ends, Pipelines, Validation]),
            read(Source::Txn).boxed(),
        ),
        (
            weight(16, 40, &[Limits, Pipelines, Tokens]),
            write.prop_map(Call::Write).boxed(),
        ),
        (
            weight(
                5,
                20,
                &[
                    LockingScans,
                    Transact,
                    Timestamps,
                    Locks,
                    Validation,
                    Pipelines,
                ],
            ),
            (valid_key(), value())
                .prop_map(|(key, value)| Call::OtherPut(key, value))
                .boxed(),
        ),
        (
            2,
            (key(), value())
                .prop_map(|(key, value)| Call::Buffer(BufferCall::Put(key, value)))
                .boxed(),
        ),
        (
            weight(3, 8, &[Locks, Expiry]),
            key().prop_map(Call::GetForUpdate).boxed(),
        ),
        (
            weight(2, 6, &[Locks, Limits]),
            keys().prop_map(Call::BatchGetForUpdate).boxed(),
        ),
        (
            weight(5, 50, &[Locks, Statements, Timestamps]),
            lock()
                .prop_map(|(keys, opts)| Call::LockKeys(keys, opts))
                .boxed(),
        ),
        (
            weight(1, 4, &[Ends]),
            lock()
                .prop_map(|(keys, opts)| Call::PrepareLockKeys(keys, opts))
                .boxed(),
        ),
        (weight(1, 4, &[Ends]), just(Call::AwaitLockKeys)),
        (
            weight(2, 6, &[Scans, LockingScans, Pipelines]),
            just(Call::Savepoint),
        ),
        (
            weight(2, 6, &[Scans, LockingScans, Pipelines]),
            select(&[0, 0, 1, 2][..]).prop_map(Call::RollbackTo).boxed(),
        ),
        (weight(1, 16, &[Pipelines]), just(Call::Flush)),
        (weight(1, 6, &[Expiry]), just(Call::SendHeartbeat)),
        (weight(1, 6, &[Expiry]), just(Call::LocksExpired)),
        (weight(2, 10, &[Limits, Pipelines]), just(Call::Totals)),
        (1, just(Call::Getters)),
        (
            weight(4, 12, &[Snapshots]),
            setter.prop_map(Call::Set).boxed(),
        ),
        (
            weight(2, 16, &[Snapshots, LockingScans, Ends, Timestamps]),
            at().prop_map(Call::SetReadTimestamp).boxed(),
        ),
        (weight(1, 18, &[Statements]), just(Call::FairLocking)),
        (weight(1, 12, &[Statements]), just(Call::Retry)),
        (weight(1, 6, &[Statements]), just(Call::Finish)),
        (
            weight(1, 8, &[Statements]),
            just(Call::Drop(Handle::Statement)),
        ),
        (
            weight(1, 5, &[Statements]),
            key().prop_map(Call::HasLocked).boxed(),
        ),
        (
            weight(1, 10, &[Snapshots, Ends, Transact]),
            just(Call::TxnSnapshot),
        ),
        (
            weight(2, 12, &[Scans, Ends, Timestamps, Validation]),
            scan(Source::Txn).boxed(),
        ),
        (
            weight(3, 30, &[Scans, Ends, Snapshots, Validation]),
            one_of(&takes).prop_map(Call::Take).boxed(),
        ),
        (weight(1, 4, &[Scans]), just(Call::Remaining)),
        (
            weight(2, 16, &[LockingScans, Timestamps]),
            locking_scan.prop_map(Call::ScanForUpdate).boxed(),
        ),
        (
            weight(4, 30, &[LockingScans]),
            one_of(&takes[..2]).prop_map(Call::TakeLocked).boxed(),
        ),
    ];
    if is_managed {
        all.push((1, just(Call::Commit { keeps_clone: true })));
        all.push((1, just(Call::Rollback { keeps_clone: true })));
        return Union::new_weighted(all).boxed();
    }
    // After a call that keeps a clone, the slot's steps use an ended transaction until the slot
    // begins a new one.
    let keeps_clone = || sometimes(if focus == Ends { 0.7 } else { 0.25 });
    all.extend([
        (1, range().prop_map(Call::DeleteInBatches).boxed()),
        (weight(1, 24, &[Tokens]), just(Call::Settle)),
        (
            weight(9, 20, &[Ends, Pipelines, Validation, Tokens]),
            keeps_clone()
                .prop_map(|keeps_clone| Call::Commit { keeps_clone })
                .boxed(),
        ),
        (
            weight(1, 6, &[Ends]),
            keeps_clone()
                .prop_map(|keeps_clone| Call::Rollback { keeps_clone })
                .boxed(),
        ),
        (
            weight(2, 10, &[Ends]),
            one_of(&handles).prop_map(Call::Drop).boxed(),
        ),
        (
            weight(4, 10, &[Ends]),
            begin(focus).prop_map(Call::Begin).boxed(),
        ),
        (
            1,
            get()
                .prop_map(|read| Call::Read(Source::Client, read))
                .boxed(),
        ),
        (
            weight(3, 8, &[Expiry]),
            single_write().prop_map(Call::ClientWrite).boxed(),
        ),
        (
            weight(2, 5, &[Expiry]),
            update
                .prop_map(|(key, decision)| Call::Update(key, decision))
                .boxed(),
        ),
        (
            weight(1, 16, &[Snapshots, Ends, Transact]),
            read(Source::Snapshot).boxed(),
        ),
        (weight(1, 10, &[Snapshots]), scan(Source::Snapshot).boxed()),
        (
            weight(1, 16, &[Snapshots]),
            snapshot_option.prop_map(Call::SnapshotWith).boxed(),
        ),
        (
            weight(1, 4, &[Snapshots]),
            at().prop_map(Call::SnapshotAt).boxed(),
        ),
        (
            weight(1, 4, &[Snapshots]),
            select(
                &[
                    Call::ClientSnapshot,
                    Call::StaleSnapshot,
                    Call::CurrentTimestamp,
                ][..],
            )
            .boxed(),
        ),
        (
            weight(1, 4, &[Snapshots, Expiry, Validation]),
            valid_key().prop_map(Call::OtherCrash).boxed(),
        ),
        (weight(1, 6, &[Transact]), just(Call::Pause)),
        (weight(1, 10, &[Expiry]), just(Call::Expire)),
    ]);
    Union::new_weighted(all).boxed()
}
