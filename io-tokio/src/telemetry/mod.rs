//! Logs, metrics and statistics of the driver.
//!
//! Tests: `cargo test --workspace --lib --test scenarios -- telemetry:: metrics::`

pub(crate) mod log;
#[cfg(feature = "metrics")]
pub(crate) mod metrics;
pub(crate) mod pool_event;
pub mod stats;
#[cfg(feature = "tracing")]
pub(crate) mod trace;
