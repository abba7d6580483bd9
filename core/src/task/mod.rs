//! Coordination of concurrent calls: shared work, queues and deadlines.
//!
//! | file | holds |
//! |---|---|
//! | `singleflight` | shared work that runs to its end, even without waiters |
//! | `shared_load` | shared loads that end with their last waiter, after a grace period |
//! | `key_queue` | a FIFO queue for each key |
//! | `byte_limit` | a limit on the bytes in use |
//! | `concurrent` | many futures at once within one task |
//! | `wait` | `until`, `sleep`, `detached` and `AbortOnDrop` |
//! | `attached` | work of a call that goes on while the call is not polled |
//! | `polls` | the detection of a call that is not polled |
//! | `until_woken` | a share of a limit that a call has only while it waits |
//!
//! An application can keep a future and stop polling it at any await. So no future of a call may
//! hold anything across an await for which other calls wait, unless a task or a timer takes it
//! away. Use [`attached`] if the work allows it. `docs/decisions.md` lists each such resource.
//!
//! Tests: `cargo test --workspace --lib task::`

mod attached;
mod byte_limit;
mod concurrent;
pub(crate) mod key_queue;
mod polls;
pub(crate) mod shared_load;
pub(crate) mod singleflight;
mod until_woken;
pub(crate) mod wait;

pub(crate) use attached::{OnClose, attached};
pub(crate) use byte_limit::{ByteLimit, BytePermit};
pub(crate) use concurrent::{Unordered, join_all, try_join_all, unordered};
pub(crate) use key_queue::{KeyQueues, QueuePermit};
pub(crate) use polls::{POLL_WAIT, PollCheck, poll_checked};
pub(crate) use shared_load::{Loads, grace_period};
pub(crate) use singleflight::{CompletionGuard, Dropped, Flight, Flights};
pub(crate) use until_woken::counted_until_woken;
pub(crate) use wait::{AbortOnDrop, Detached, detached, sleep, until, yield_now};
