//! The transactional protocol except for the commit: buffer, reads, locks and GC.
//!
//! Only [`buffer`] is public.
//!
//! | module | holds |
//! |---|---|
//! | `buffer` | the write buffer |
//! | `snapshot` | reads at a timestamp |
//! | `read_set` | the reads that a serializable commit validates |
//! | `pessimistic` | pessimistic locking |
//! | `contention` | the order of retried transactions on a busy key |
//! | `lock` | lock types, decisions about locks, TTLs and heartbeats |
//! | `resolver` | resolution of other transactions' locks |
//! | `key_error` | classification of TiKV's key errors |
//! | `debug_info` | the report of the MVCC records in a rejected commit |
//! | `safe_point` | the check of reads against the GC safe point |
//! | `lock_scan` | scanning and resolving the locks of a range |
//! | `gc` | garbage collection |
//! | `send` | requests that the application has built |
//! | `timestamps` | the start timestamps of transactions, snapshots and GC rounds |
//! | `removals` | the removal of the locks that a transaction has given up |
//! | `rollback_records` | the rollback records that change feeds need |
//! | `unattended` | limits for work without a caller |

// Tests: `cargo test --workspace --lib --test client txn::`

pub mod buffer;
pub(crate) mod contention;
pub(crate) mod debug_info;
pub(crate) mod gc;
pub(crate) mod key_error;
pub(crate) mod lock;
pub(crate) mod lock_scan;
pub(crate) mod pessimistic;
pub(crate) mod read_set;
pub(crate) mod removals;
pub(crate) mod resolver;
pub(crate) mod rollback_records;
pub(crate) mod safe_point;
pub(crate) mod send;
pub(crate) mod snapshot;
pub(crate) mod timestamps;
pub(crate) mod unattended;
