//! Byte streams to servers: addresses, TCP, TLS, and the errors of the transport.
//!
//! Tests: `cargo test --workspace --lib --test over_grpc -- net:: certificates:: endpoints::`

pub(crate) mod address;
pub mod connector;
mod lookup;
pub(crate) mod path;
pub(crate) mod status;
pub(crate) mod tcp;
pub(crate) mod tls;
