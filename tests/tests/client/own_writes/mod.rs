//! The writes of a transaction before its commit: how it reads them, and when it flushes them.

mod flushes;
mod unions;
