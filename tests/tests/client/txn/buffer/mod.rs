//! The write buffer of a transaction.

mod checkpoints;
mod erased_locks;
mod erased_writes;
mod unions;
