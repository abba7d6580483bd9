//! Serves the simulated cluster over gRPC on loopback in real time, or on a [simulated
//! network](crate::network).
//!
//! One lock protects the [`ClusterState`](crate::cluster::ClusterState). Each store and each member
//! of PD has a listener. Requests are decoded, executed by `request`, and the responses encoded.
//! The requests of a batch are executed under one lock. A request that waits for a lock of the data
//! gets its response in a separate batch.
//!
//! A test can stop, pause and delay the servers, drop their responses, and change regions.
//!
//! # Services
//!
//! A store serves:
//!
//! - `tikvpb.Tikv`: the commands that the client has, as unary calls and in BatchCommands streams,
//!   and `GetStoreSafeTS`, `CheckLeader` and the header `tikv-forwarded-host`. A stream has its
//!   responses in any order, and health feedback once a second. An unknown command gets no response
//!   in a stream, and `UNIMPLEMENTED` as a unary call. Coprocessor requests get a response, but
//!   their plans are not executed.
//! - `cdcpb.ChangeData`: `EventFeedV2` for transactional data; see
//!   [`ChangeDataControl`](crate::ChangeDataControl).
//! - `grpc.health.v1.Health`: `Check` and `Watch`.
//! - HTTP: `/status`, `/ready`, `/config`, `/engine_type`, `/metrics` and `/region/ID`.
//!
//! A member of PD serves:
//!
//! - `pdpb.PD`: members, timestamps, region lookups with their buckets, stores, split and scatter
//!   with operators, safe points and barriers, global configuration, external timestamps, and the
//!   header `pd-forwarded-host`. Followers serve lookups if the request allows it.
//! - `tsopb.TSO`: timestamps, groups of keyspaces and the minimum timestamp, after
//!   [`SetTsoMicroservice`](admin::AdminCommand::SetTsoMicroservice).
//! - `keyspacepb.Keyspace`: load, look up, list, change of state, and watch.
//! - `resource_manager.ResourceManager`: groups and token buckets.
//! - `meta_storagepb.MetaStorage`: get, put, delete and watch.
//! - `routerpb.Router`: lookups, one by one and in a stream.
//! - `etcdserverpb`: reading, writing and watching the key of the transaction safe point, and the
//!   list of members.
//! - `grpc.health.v1.Health`: `Check`, `Watch` and `List`.
//! - HTTP under `/pd/api/v1`: `stores`, `store/ID`, `regions`, `regions/key`, `regions/count`,
//!   `regions/store/ID`, `region/id/ID`, `region/key/KEY`, `stats/region`, `members`, `leader` with
//!   `transfer` and `resign`, `health`, `ping`, `version`, `status`, `cluster`, `cluster/status`,
//!   `config`, `config/cluster-version`, `config/replicate`, `gc/safepoint` and `min-resolved-ts`.
//! - HTTP under `/pd/api/v2/keyspaces`: create, list, look up by name or id, and change the
//!   configuration or the state.
//!
//! PD's HTTP API and its `…SafePointV2` calls behave as on `master`, whatever the
//! [version](crate::ServerVersion) of the servers.
//!
//! Deliberately absent: compressed responses, automatic moves of regions, Raft, disks, ingestion of
//! SST files, PD's schedulers and placement rules, and the leases and transactions of etcd.
//!
//! # Modules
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
