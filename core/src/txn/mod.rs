//! Transactions: what they keep in memory, and the protocols by which they read, lock and commit.

pub(crate) mod broadcast;
pub mod buffer;
pub(crate) mod commit;
pub(crate) mod flushed;
pub(crate) mod hooks;
pub(crate) mod key_error;
pub(crate) mod latch;
pub(crate) mod lock;
pub(crate) mod pessimistic;
pub(crate) mod pipelined;
pub(crate) mod resolver;
pub(crate) mod safe_point;
pub(crate) mod snapshot;
pub(crate) mod unattended;
