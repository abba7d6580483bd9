//! The order of the calls of `transact`, `update` and `put` that write the same key.
//!
//! The calls of one client take turns on a key, and try without locks. A call takes fair locks
//! once it is a second old or has used a quarter of its timeout, or after one loss if its keys span
//! regions. Locks are the last resort, because they starve the writers that take none.
//!
//! Blind writes within a region rarely conflict. So they share a turn, and lock only if they keep
//! losing. A call that is close to its deadline goes last, and takes no locks.
//!
//! | term | meaning |
//! |---|---|
//! | attempt | one transaction of a call; it is *lost* if it does not commit and the call retries |
//! | turn | the right of a call to use some keys before the other calls of its client |
//! | lane | one of a client's independent sets of queues for turns |
//! | hold | the longest time for which a call's turn or its locks make others wait |
//! | stall | a turn or a lock that has exceeded its hold; the waiting calls then go ahead |
//! | blind | writing without reading, as `put` does |
//! | old | having waited long enough to take locks |
//! | late | so close to the deadline that other calls go first |
//!
//! | file | holds |
//! |---|---|
//! | `machine` | the state machine of a call's attempts. Begin here |
//! | `retry` | the rule: whether the next attempt locks, and the backoff before it |
//! | `keys` | the keys for which a call competes |
//! | `schedule` | the times at which a call is old, late, and too late |
//! | `tuning` | the constants, with their reasons |
//! | `queue` | the queues of keys: which calls have the turn, and which get it next |
//! | `waiting` | the decisions of a call that is in a queue |
//! | `turns` | the lanes of a client, and the wait for a turn |
//! | `lock_plan` | the order in which an attempt locks its keys, and the holders that it waits for |
//!
//! A call that is not polled loses its turn and its locks long before the end of its hold: see
//! [`PollCheck`](crate::task::PollCheck). It waits again if it is polled later.
//!
//! Only `turns` waits or reads the clock. `api::transact::attempts` carries out the machine's
//! steps, and `api::transaction::reservation` holds the locks.
//!
//! Tests: `cargo test --workspace --lib --test client txn::contention::`

mod keys;
mod lock_plan;
mod machine;
mod queue;
mod retry;
mod schedule;
pub(crate) mod tuning;
mod turns;
mod waiting;

pub(crate) use keys::BusyClaim;
pub(crate) use lock_plan::{AwaitedHolders, LockPlan, key_of_range, stuck_lock_age};
pub(crate) use machine::{
    AttemptEvent, AttemptLoss, AttemptMachine, AttemptStart, AttemptStep, AttemptWrites,
    CommitLocks, GrantedLocks, LostAttempt, PreparedAttempt, Retry, TurnAction, TurnClaim,
};
pub(crate) use queue::{Claim, Position, TurnKeys};
pub(crate) use retry::{LossReason, Retries};
pub(crate) use schedule::Schedule;
pub(crate) use turns::{CallKind, KeyTurn, KeyTurns, Lane};
pub(crate) use waiting::{HeldPosition, Rejoin};
