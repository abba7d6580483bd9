//! Locks: those of pessimistic transactions, and those that others left.

pub(crate) mod abandoned_locks;
mod abandoned_pessimistic_locks;
mod collapsed_requests;
mod dropped_statements;
mod ended_programs;
mod expired_locks;
mod fair_locking;
mod given_locks;
mod joined_calls;
mod late_requests;
mod lock_keys;
mod lock_ttls;
mod lock_waits;
mod locks;
mod lost_locks;
mod pessimistic;
mod scans_for_update;
mod scans_past_locks;
mod shared_locks;
mod statuses;
mod wait_queues;
