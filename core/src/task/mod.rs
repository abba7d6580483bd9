//! Coordination of concurrent calls: shared work, queues and deadlines.
//!
//! | file | holds |
//! |---|---|
//! | `singleflight` | shared work that runs to its end, even without waiters |
//! | `shared_load` | shared loads that end with their last waiter, after a grace period |
//! | `key_queue` | a FIFO queue for each key |
//! | `byte_limit` | a limit on the bytes in use |
//! | `concurrent` | many futures at once within one task |
//! | `wait` | `until`, `sleep`, `detached`, `attached` and `AbortOnDrop` |
//!
//! Tests: `cargo test --workspace --lib task::`

mod byte_limit;
mod concurrent;
pub(crate) mod key_queue;
pub(crate) mod shared_load;
pub(crate) mod singleflight;
pub(crate) mod wait;

pub(crate) use byte_limit::{ByteLimit, BytePermit};
pub(crate) use concurrent::{Unordered, join_all, try_join_all, unordered};
pub(crate) use key_queue::{KeyQueues, QueuePermit};
pub(crate) use shared_load::{Loads, grace_period};
pub(crate) use singleflight::{CompletionGuard, Dropped, Flight, Flights};
pub(crate) use wait::{AbortOnDrop, attached, detached, sleep, until, yield_now};
