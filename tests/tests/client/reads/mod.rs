//! Reads: which replica answers, and what it may answer.

mod empty_values;
mod forwarding;
mod in_transactions;
mod latest_reads;
mod outdated_copies;
mod point_reads;
mod preferred_replicas;
pub(crate) mod replica_reads;
mod replicas_agree;
mod rows;
mod safe_timestamps;
mod scans;
mod slow_stores;
mod snapshots;
mod stale_reads;
