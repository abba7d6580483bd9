//! The write buffer of a transaction.

mod checkpoints;
mod unions;
