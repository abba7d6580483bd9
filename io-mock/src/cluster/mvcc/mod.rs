//! Versions, locks, and the rules of Percolator as TiKV implements them, for one key at a time.
//!
//! This module knows no leaders, requests or clock. A command passes a
//! [`TxnContext`](write_batch::TxnContext) and gets the changes back. The caller applies them.

pub mod check_txn_status;
pub mod commit_rollback;
pub mod engine;
pub mod error;
pub mod lock;
pub mod max_ts;
pub mod mvcc_info;
pub mod pessimistic;
mod planted;
pub mod prewrite;
pub mod read;
pub mod reader;
pub mod shared_order;
pub mod write_batch;
pub mod write_record;
