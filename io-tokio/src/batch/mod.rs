//! The BatchCommands streams to stores.

mod messages;
pub(crate) mod pool;
