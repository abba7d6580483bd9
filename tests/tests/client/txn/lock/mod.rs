//! The lifetime of a transaction's own locks.

pub(crate) mod heartbeats;
mod ttls;
