//! The order of the calls of `transact`, `update` and `put` that write the same key.
//!
//! Such calls take turns, oldest first, and those too close to their deadline go last. A call that
//! has a write conflict in its turn locks its keys before its next attempt.
//!
//! | file | holds |
//! |---|---|
//! | `queue` | the queue of one key: which calls have the turn, and which get it next |
//! | `turns` | the queues of a client, and the wait for a turn |
//! | `retry` | the next attempt after a conflict, and the time for which it may block others |
//! | `gap` | the time in which a busy key is left to writers that do not lock |
//! | `lock_plan` | the order in which an attempt locks several keys |
//! | `commit_times` | whether a commit can end before the deadline |
//! | `overloaded` | the wait of a pessimistic call in TiKV's queue of an overloaded key |
//!
//! `api::transact` runs the attempts, and `api::transaction::reservation` holds their locks.

mod commit_times;
mod gap;
mod lock_plan;
mod overloaded;
mod queue;
mod retry;
mod turns;

pub(crate) use commit_times::CommitTimes;
pub(crate) use gap::{GAP_PERIOD, GapStep};
pub(crate) use lock_plan::LockPlan;
pub(crate) use overloaded::OverloadedKeys;
pub(crate) use queue::{Claim, Position};
pub(crate) use retry::{Approach, LossReason, Retries};
pub(crate) use turns::{KeyTurn, KeyTurns};
