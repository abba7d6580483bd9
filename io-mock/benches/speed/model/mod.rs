//! A cluster in virtual time: the mock's state, with the timing of TiKV's scheduler.
//!
//! The simulator is not used, because its timing is not public and differs between releases. There
//! are no faults, and neither the clients nor the servers take CPU time.

mod latches;
mod random;
mod servers;
mod state;
mod world;

pub(crate) use random::Random;
pub(crate) use servers::Timing;
pub(crate) use world::{Requests, TIMESTAMP, World};
