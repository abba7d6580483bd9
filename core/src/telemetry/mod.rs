//! Log events, metrics, and the statistics of calls. No clock and no output: only data.
//!
//! | file | content |
//! |---|---|
//! | `event` | log events |
//! | `metrics/` | metric events; start here to add a metric |
//! | `stats/` | the totals of a caller's calls, and their text form |
//! | `trace` | trace events and their categories |
//!
//! Tests: `cargo test --workspace --lib --test client telemetry::`

pub(crate) mod event;
pub(crate) mod metrics;
pub mod stats;
pub(crate) mod trace;
