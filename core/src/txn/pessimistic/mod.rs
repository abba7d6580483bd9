//! Pessimistic locks: taken while a transaction runs, kept alive, and removed if it does not commit.
//!
//! | file | holds |
//! |---|---|
//! | `plan` | which keys a call has to ask for |
//! | `wait` | how long it waits for the locks of others |
//! | `request` | what is sent |
//! | `answer` | what an answer means |
//! | `call` | sends it: one call for any number of keys |
//! | `locks` | what a transaction knows of its locks, and how they end |
//! | `statement` | the locks of a statement that may be run again: fair locking |
//!
//! (client-go: `actionPessimisticLock`, `actionPessimisticRollback`, `KVTxn.lockKeys`)

mod call;
mod locks;
mod plan;
mod request;
mod response;
mod statement;
mod wait;

pub(crate) use locks::{HandedOver, TxnLocks};
pub(crate) use plan::LockOptions;
pub use plan::LockedKey;
