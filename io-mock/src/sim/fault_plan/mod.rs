//! The faults of a run as data: which kinds are enabled, and when each one happens.
//!
//! [`state::faults`](super::state::faults) injects them.

pub(crate) mod aims;
pub(crate) mod events;
pub(crate) mod list;
