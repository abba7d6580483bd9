//! The commit: a lock on every key, then the primary, then the others. Small transactions are committed by
//! their locks, or by the only request that they need.
//!
//! | file | holds |
//! |---|---|
//! | `phase` | what follows from what |
//! | `mode` | when locks alone commit |
//! | `prewrite` | what the errors of a prewrite mean |
//! | `lock_wait` | what a commit does with its own locks while it waits for another |
//! | `mutation` `ttl` `commit_after` | what goes into the requests |
//! | `committer` | sends them |
//! | `cleanup` | commits or rolls back the locks that are left |
//! | `heartbeat` | keeps the primary lock alive |
//!
//! (client-go: `twoPhaseCommitter`)

mod cleanup;
mod commit_after;
mod committer;
pub(crate) mod flushed;
pub(crate) mod hooks;
pub(crate) mod latch;
mod lock_wait;
mod mode;
mod mutation;
mod phase;
pub(crate) mod pipelined;
mod point;
mod prewrite;
mod safe_point_check;

pub(crate) use commit_after::CommitAfter;
pub(crate) use committer::{CommitInput, Purpose, commit};
pub(crate) use mode::AllowedModes;

pub(crate) use mutation::{Mutations, no_upgrade};
pub(crate) use prewrite::{LockConflicts, judge as judge_prewrite};
