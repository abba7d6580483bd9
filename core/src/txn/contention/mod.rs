//! The order of the calls of `transact`, `update` and `put` that write the same key.
//!
//! The calls of one client take turns on a key, and try without locks. A call takes fair locks
//! once it is a second old or has used a quarter of its timeout, or after one loss if its keys span
//! regions. Locks are the last resort, because they starve the writers that take none.
//!
//! | file | holds |
//! |---|---|
//! | `retry` | the rule: whether the next attempt locks, and the backoff before it |
//! | `schedule` | the times at which a call is old, late, and too late |
//! | `queue` | the queues of keys: which calls have the turn, and which get it next |
//! | `turns` | the lanes of a client, and the wait for a turn |
//! | `lock_plan` | the order in which an attempt locks several keys |
//!
//! `api::transact` runs the attempts, and `api::transaction::reservation` holds their locks.

mod lock_plan;
mod queue;
mod retry;
mod schedule;
mod turns;

pub(crate) use lock_plan::{LockPlan, key_of_range};
pub(crate) use queue::{Claim, HOLD_MIN, Position, TURN_KEYS_MAX, TurnKeys};
pub(crate) use retry::{Approach, LossReason, Retries};
pub(crate) use schedule::Schedule;
pub(crate) use turns::{CallKind, KeyTurn, KeyTurns, Lane};
