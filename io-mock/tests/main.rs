//! The tests of the simulated cluster over gRPC, as one program.
#![cfg(feature = "serve")]

mod admin;
mod change_data;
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
