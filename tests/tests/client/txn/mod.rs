//! The transactional protocol except for the commit.

mod buffer;
mod contention;
pub(crate) mod gc;
mod lock;
mod lock_scans;
mod pessimistic;
pub(crate) mod resolver;
pub(crate) mod send;
mod snapshot;
