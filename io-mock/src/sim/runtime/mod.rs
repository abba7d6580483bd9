//! Runs a simulation: the executor of its tasks, and the driver of its clients.

pub(crate) mod driver;
pub(crate) mod executor;
mod host;
