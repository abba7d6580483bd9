//! The BatchCommands stream to a store, for drivers. [`frame`] encodes and decodes its frames, and
//! [`mux`] assigns requests to frames and connections.

pub mod frame;
pub mod mux;
mod status;

pub use self::status::status_error;
