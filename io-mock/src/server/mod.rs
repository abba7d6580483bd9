//! Serves the simulated cluster over gRPC on loopback in real time, or on a [simulated
//! network](crate::network).
//!
//! One lock protects the [`ClusterState`](crate::cluster::ClusterState). Each store and each member
//! of PD has a listener. Requests are decoded, executed by `request`, and the responses encoded.
//! The requests of a batch are executed under one lock. A request that waits for a lock of the data
//! gets its response in a separate batch.
//!
//! A test can stop, pause and delay the servers, drop their responses, and change regions.
//! Deliberately absent: compressed responses.
//!
//! | module | holds |
//! |---|---|
//! | `cluster` `builder` | [`GrpcCluster`]: addresses, and access to the cluster |
//! | [`admin`] | commands that change the cluster, also over HTTP |
//! | `state` | the cluster, and the requests that wait for a lock |
//! | `simulated` | serves the cluster of the simulator |
//! | `store` | the gRPC services of a store |
//! | `pd` | the gRPC services of a member of PD, its HTTP API, and its etcd |
//! | `status_http` | the HTTP status endpoints of a store |
//! | `health` | the gRPC health service |
//! | `faults` | pauses, latency and lost responses |
//! | `listener` `tls` `grpc` `codec` | connections, and gRPC over bytes |

pub mod admin;
mod builder;
mod cluster;
mod codec;
mod faults;
mod grpc;
mod health;
mod listener;
mod pd;
mod port;
#[cfg(feature = "workloads")]
mod simulated;
mod state;
mod status_http;
mod store;
#[cfg(test)]
mod test_client;
mod tls;

pub use builder::GrpcClusterBuilder;
pub use cluster::GrpcCluster;
pub use faults::ServerFaultStatus;
#[cfg(feature = "workloads")]
pub(crate) use {
    simulated::serve_simulated,
    state::{PendingReply, Simulator},
};
