//! The resolution of the locks of other transactions.

pub(crate) mod abandoned_locks;
mod abandoned_pessimistic_locks;
mod collapsed_requests;
pub(crate) mod ended_programs;
mod given_locks;
mod lock_admin;
mod lock_waits;
mod statuses;
