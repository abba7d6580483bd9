//! What a client reports: log events, metrics, and the statistics of calls.

pub(crate) mod event;
pub(crate) mod metrics;
pub mod stats;
