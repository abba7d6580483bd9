//! Pessimistic locks: taken while a transaction runs, kept alive, and removed if it does not
//! commit.
//!
//! | file | holds |
//! |---|---|
//! | `start` | the entry of a lock call, `TxnLocks::lock` |
//! | `turn` | the order of calls, and which of them run together |
//! | `plan` | the options of a call, and the keys that need a request |
//! | `call` | the state and the results of a call |
//! | `run` | its background task, with the rollback after a failure |
//! | `batch` | the attempts of one batch |
//! | `request`, `response` | the request, and the meaning of its response |
//! | `wait` | the lock wait timeout |
//! | `locks` | the locks of a transaction: primary, `for_update_ts`, heartbeats, removal |
//! | `held` | the locks of other transactions that a scan skips |
//! | `statement` | the locks of a statement that may be retried (fair locking) |
//!
//! (client-go: `actionPessimisticLock`, `actionPessimisticRollback`, `KVTxn.lockKeys`)

mod batch;
mod call;
mod held;
mod locks;
mod plan;
mod request;
mod response;
mod run;
mod start;
mod statement;
mod turn;
mod wait;

pub(crate) use locks::{HandedOver, TxnLocks};
pub(crate) use plan::LockOptions;
pub use plan::LockedKey;
