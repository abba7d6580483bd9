//! Pessimistic locks: taken while a transaction runs, kept alive, and removed if it does not
//! commit.
//!
//! | file | holds |
//! |---|---|
//! | `table` | the lock state of a transaction, and the events that change it |
//! | `locks` | `TxnLocks`, which holds the table: timestamps, heartbeats, removal |
//! | `start` | the entry of a lock call, `TxnLocks::lock` |
//! | `call_order` | the order of calls, and which of them run together |
//! | `queue` | the wait of a call for its permit, and for the removal of locks on its keys |
//! | `releasing` | the keys whose locks are being removed |
//! | `plan` | the options of a call, and the keys that need a request |
//! | `call` | the keys of a call, and the progress of its requests |
//! | `run` | its background task, with the rollback after a failure |
//! | `batch` | the requests of one batch, and its retries |
//! | `response` | the meaning of a response |
//! | `wait` | the lock wait timeout |
//! | `conflicts` | the waits and commits that the compatibility layer checks |
//! | `held` | the locks of other transactions that a scan skips |
//! | `statement`, `fair` | the locks of a statement, and the calls that end it |
//!
//! (client-go: `actionPessimisticLock`, `actionPessimisticRollback`, `KVTxn.lockKeys`)
//!
//! Tests: `cargo test --workspace --lib --test client txn::pessimistic::`

mod batch;
mod call;
mod call_order;
mod conflicts;
mod fair;
mod held;
mod locks;
mod plan;
mod queue;
mod releasing;
mod response;
mod run;
mod start;
mod statement;
mod table;
mod wait;

pub(crate) use conflicts::{ConflictCheck, EarlierCommits};
pub(crate) use locks::TxnLocks;
pub(crate) use plan::LockOptions;
pub use plan::LockedKey;
pub(crate) use table::HandedOver;
pub(crate) use wait::LockWait;
pub(crate) use wait::StuckLocks;
