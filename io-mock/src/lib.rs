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
//! # A unit test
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
//!
//! # A simulation test
//!
//! Call `simulate` in a plain `#[test]`, with the name of that test. It runs the closure with 200
//! seeds, while it injects faults such as lost messages and crashed stores. If an assertion fails,
//! it prints the command that repeats that run.
//!
//! ```
//! # #[cfg(feature = "sim")]
//! tikv_mock::simulate("a_name_has_one_owner", async |sim| {
//!     let client = sim.client().await?;
//!     // A call may fail under faults, even after its write has been committed.
//!     let claim = async |user| client.insert("name/ann", format!("{user}")).await.is_ok();
//!     let succeeded = sim.race(3, claim).await;
//!
//!     sim.stop_faults().await;
//!     let owner = client.get("name/ann").await?;
//!     for user in (0..3).filter(|user| succeeded[*user]) {
//!         assert_eq!(owner, Some(format!("{user}").into()));
//!     }
//!     Ok(())
//! });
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
