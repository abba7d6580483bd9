//! The write buffer of a transaction.

mod unions;
