//! A simulated TiKV + PD cluster and the drivers that run the client against it.
//!
//! | entry point | use | feature |
//! |---|---|---|
//! | [`Cluster`] | unit tests with injected failures | |
//! | `simulate` | deterministic runs with virtual time and random faults | `sim` (default) |
//! | `server::GrpcCluster` | the same cluster over gRPC | `serve` |
//!
//! With the feature `tokio`, `Cluster` follows tokio's paused clock, and `simulate` runs code that
//! uses tokio's tasks and timers.
//!
//! [`cluster`] is the state machine behind all three. Its models of MVCC, PD and regions, the
//! single checkers and the built-in workloads are public too, but only the feature `internal-docs`
//! shows their documentation.
//!
//! ```
//! use tikv_mock::{Cluster, Result};
//!
//! async fn a_value_is_read_back() -> Result<()> {
//!     let client = Cluster::start().raw_client().await?;
//!     client.put("k", "v").await?;
//!     assert_eq!(client.get("k").await?.as_deref(), Some(&b"v"[..]));
//!     Ok(())
//! }
//! # pollster::block_on(a_value_is_read_back()).unwrap();
//! ```

mod address_book;
mod by_key;
mod change_data_control;
#[cfg(feature = "sim")]
pub mod check;
pub mod cluster;
mod handle;
#[cfg(feature = "sim")]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod history;
mod in_process;
#[cfg(feature = "serve")]
pub mod network;
#[doc(hidden)] // For the tests of this workspace.
pub mod planted_bug;
#[cfg(all(feature = "serve", feature = "workloads"))]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod real_driver;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod request;
#[cfg(feature = "serve")]
pub mod server;
#[cfg(feature = "sim")]
pub mod sim;
#[cfg(feature = "sim")]
mod simulate;
mod start_versions;
#[cfg(feature = "serve")]
mod tokio_time;
#[cfg(any(feature = "workloads", all(test, feature = "sim")))]
pub mod workload;

pub use change_data_control::ChangeDataControl;
#[doc(inline)]
pub use cluster::change_data::{ChangeDataStats, RegistrationError, RegistrationInfo};
pub use cluster::request_hook::{Failure, RequestInfo};
pub use cluster::version::{ParseVersionError, ServerVersion};
pub use handle::{Cluster, Outage};
pub use in_process::ClusterBuilder;
#[cfg(feature = "sim")]
pub use sim::{Fault, Faults, Sim, Simulation};
#[cfg(feature = "sim")]
pub use simulate::{simulate, simulate_with_error};

/// The client types that tests need.
pub use tikv_core::{
    Error, Key, KeyRange, ProtocolConfig, RawClient, Result, Runtime, Timestamp, Transaction,
    TransactionClient, Value,
};
