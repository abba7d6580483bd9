//! The write buffer of a transaction.

mod checkpoints;
mod conflict_checks;
mod deleted_inserts;
mod erased_locks;
mod erased_writes;
mod unions;
