//! What runs a simulation: tasks, virtual time, the state that they share, and the client's driver.

pub(crate) mod driver;
pub(crate) mod event_queue;
pub(crate) mod executor;
mod host;
pub(crate) mod operations;
#[cfg_attr(
    not(all(feature = "serve", feature = "workloads")),
    allow(dead_code, unreachable_pub)
)]
pub(crate) mod real_driver;
pub(crate) mod state;
