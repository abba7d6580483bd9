//! The change data service on each host. `tikv-tests` compares it with recordings of a real store.

mod call;
mod grpc;
#[cfg(feature = "tokio")]
mod in_process;
#[cfg(feature = "sim")]
mod simulated;
