//! The parts of TLS that `tikv` and `tikv-mock` share. Applications use `tikv::Tls` instead.

#![cfg_attr(
    not(test),
    warn(clippy::unwrap_used, clippy::expect_used, clippy::panic)
)]

// From the bottom up: a module imports only those above it in this list.
mod der;

pub mod pem;

#[cfg(feature = "ring")]
pub mod provider;
