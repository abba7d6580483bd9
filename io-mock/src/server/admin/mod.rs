//! Commands that change a cluster while clients use it: split and merge regions, stop and pause
//! stores, drop responses, advance GC, and more.
//!
//! An [`AdminCommand`] is a value. [`GrpcCluster::execute`](crate::server::GrpcCluster::execute)
//! executes it and returns an [`AdminResponse`] or an [`AdminError`]. The same commands are served
//! over HTTP, as JSON, at the address that [`serve_admin`](crate::server::GrpcCluster::serve_admin)
//! opens:
//!
//! ```text
//! curl ADDRESS                                         # the status of the cluster
//! curl ADDRESS/split -d '{"keys": ["g", "p"]}'
//! curl ADDRESS/pause -d '{"store": 1}'
//! ```
//!
//! Deliberately absent: authentication.

mod command;
mod execute;
mod http;
mod json_key;
mod region_error;
mod status;

pub use self::command::{AdminCommand, AdminError, AdminResponse};
pub use self::json_key::JsonKey;
pub use self::region_error::RegionError;
pub use self::status::{
    ClusterStatus, KeyspaceStatus, MemberStatus, PdStatus, RegionStatus, StoreStatus,
};
