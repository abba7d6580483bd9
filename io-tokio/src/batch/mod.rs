//! The BatchCommands streams to stores.
//!
//! Tests: `cargo test --workspace --lib --test over_grpc -- batch:: requests:: connections::`

mod messages;
pub(crate) mod pool;
