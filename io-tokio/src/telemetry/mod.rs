//! Logs, metrics and statistics of the driver.

pub(crate) mod log;
#[cfg(feature = "metrics")]
pub(crate) mod metrics;
pub(crate) mod pool_event;
pub mod stats;
#[cfg(feature = "tracing")]
pub(crate) mod trace;
