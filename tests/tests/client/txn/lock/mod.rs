//! The lifetime of a transaction's own locks.

mod heartbeats;
mod ttls;
