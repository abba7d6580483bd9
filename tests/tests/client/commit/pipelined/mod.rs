//! Pipelined transactions and their flushes.

mod flush_conditions;
mod flushed_writes;
mod flushes;
mod transactions;
