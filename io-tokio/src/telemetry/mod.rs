//! Logs, metrics and statistics of the driver.

pub(crate) mod log;
#[cfg(feature = "metrics")]
pub(crate) mod metrics;
pub mod stats;
#[cfg(feature = "tracing")]
pub(crate) mod trace;
