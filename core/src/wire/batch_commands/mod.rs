//! The BatchCommands stream to a store: [`frame`] knows its bytes, [`mux`] decides which request goes
//! into which frame of which connection. For drivers, which own the streams.

pub mod frame;
pub mod mux;
