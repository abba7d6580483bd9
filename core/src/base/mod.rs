//! Types that every other module uses: keys, time, errors and configuration.

pub(crate) mod boxed;
pub mod codec;
pub(crate) mod committed;
pub mod config;
pub mod error;
pub(crate) mod key;
pub(crate) mod keyspace;
pub(crate) mod per_thread;
#[doc(hidden)] // For the tests of this workspace.
pub mod planted_bug;
pub(crate) mod random;
pub(crate) mod sync;
pub(crate) mod time;
pub(crate) mod wait_reason;
