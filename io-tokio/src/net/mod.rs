//! Byte streams to servers: addresses, TCP, TLS, and the errors of the transport.

pub(crate) mod address;
pub mod connector;
mod lookup;
pub(crate) mod path;
pub(crate) mod status;
pub(crate) mod tcp;
pub(crate) mod tls;
