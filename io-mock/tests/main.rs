//! The tests of the simulated cluster over gRPC, as one program.
#![cfg(feature = "serve")]

mod admin;
mod change_data;
#[cfg(unix)]
#[path = "../../tests/tests/process/guard.rs"]
mod guard;
#[cfg(unix)]
mod released;
mod served_lag;
mod served_pd;
mod served_ports;
mod served_store;
mod served_streams;
mod served_versions;
#[cfg(unix)]
mod tikv_mock;
#[path = "../../tests/src/kit/wrapper.rs"]
#[allow(dead_code, unreachable_pub)] // These tests use a part of it.
mod wrapper;
