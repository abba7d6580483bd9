//! Reads of snapshots and transactions: single keys, batches and scans.

pub(crate) mod key_list;
mod options;
pub(crate) mod point;
pub(crate) mod scan;
pub(crate) mod snapshot;
