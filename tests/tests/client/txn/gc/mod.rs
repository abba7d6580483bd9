//! Garbage collection, and its effect on old transactions.

mod rounds_and_barriers;
pub(crate) mod safe_point;
mod workers;
