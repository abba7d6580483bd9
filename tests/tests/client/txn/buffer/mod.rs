//! The write buffer of a transaction.

mod checkpoints;
mod erased_locks;
mod unions;
