//! Runs a simulation: the executor of its tasks, tokio's tasks beside them, and the driver of its
//! clients.

mod call_span;
pub(crate) mod driver;
pub(crate) mod executor;
mod feed_call;
mod host;
pub(crate) mod panics;
#[cfg(feature = "tokio")]
mod paused_tokio;
pub(crate) mod runner;
#[cfg(feature = "tokio")]
mod watchdog;
