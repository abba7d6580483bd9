//! HTTP/2 connections, and the gRPC calls on them other than BatchCommands; PD's HTTP API.
//!
//! Tests: `cargo test --workspace --lib --test over_grpc -- grpc:: network:: timestamps::`

mod borrowing;
pub(crate) mod connect;
mod connect_error;
pub(crate) mod connection;
pub(crate) mod duplex;
pub(crate) mod pd_http;
pub(crate) mod raw_codec;
pub(crate) mod read_limit;
pub(crate) mod tso;
pub(crate) mod unary;
pub(crate) mod unbatched;
