//! Clients and transactions as objects, and the calls that are built from other calls.

mod closing;
mod closures;
mod ended_transactions;
mod late_options;
mod one_call;
mod range_deletions;
mod range_tasks;
mod several_keys;
mod splits;
mod update;
