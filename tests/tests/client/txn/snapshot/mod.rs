//! Gets, batch gets and scans.

mod empty_values;
mod in_transactions;
mod latest_reads;
mod locks_in_pages;
mod outdated_copies;
mod point_reads;
mod rows;
mod scans;
mod snapshots;
