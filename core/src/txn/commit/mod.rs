//! The commit: a lock on every key, then the primary, then the others. Small transactions are committed by
//! their locks, or by the only request that they need.
//!
//! | file | holds |
//! |---|---|
//! | `phase` | what follows from what |
//! | `mode` | when locks alone commit |
//! | `prewrite` | what the errors of a prewrite mean |
//! | `mutation` `ttl` | what goes into the requests |
//! | `committer` | sends them |
//! | `heartbeat` | keeps the primary lock alive |
//!
//! (client-go: `twoPhaseCommitter`)

mod committer;
mod heartbeat;
mod mode;
mod mutation;
mod phase;
mod prewrite;
mod ttl;

pub(crate) use committer::{CommitAfter, CommitInput, commit};
pub(crate) use heartbeat::{Heartbeats, MAX_LIFE_PIPELINED, PrimaryLock, keep_alive};
pub(crate) use mode::AllowedModes;

pub(crate) use mutation::{Mutations, no_upgrade};
pub(crate) use prewrite::{LockConflicts, judge as judge_prewrite};
pub(crate) use ttl::millis;
