//! The locks of pessimistic transactions.

mod blocked_scans;
mod dropped_statements;
mod fair_locking;
mod fixed_timestamps;
mod in_flight;
mod joined_calls;
mod late_requests;
mod late_rollbacks;
pub(crate) mod lock_keys;
mod lost_locks;
mod newer_versions;
mod provisional_primaries;
mod removals;
mod scans_for_update;
mod scans_past_locks;
mod shared_locks;
pub(crate) mod transactions;
mod wait_queues;
