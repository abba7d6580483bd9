//! Ids and other basic types of the cluster.

use tikv_proto::errorpb;

/// Id of a store.
pub type StoreId = u64;
/// Id of a region.
pub type RegionId = u64;
/// Id of a peer.
pub type PeerId = u64;

/// A region error, boxed because it is large.
pub type RegionError = Box<errorpb::Error>;

/// The kind of a request's access to a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub enum Access {
    /// Reads at a version. `None` if the data has no versions.
    Read(Option<u64>),
    /// Reads on the leader only, whatever the context allows.
    ReadLeader,
    /// Writes.
    Write,
    /// Changes the region. The request must know its present peers.
    Admin,
}

/// Identifies a request that waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub struct WaiterId(pub(crate) u64);

/// The disk usage level of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serve", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serve", serde(rename_all = "snake_case"))]
pub enum DiskUsage {
    /// There is space.
    #[default]
    Normal,
    /// Only commits, rollbacks and deletions are accepted.
    AlmostFull,
    /// No writes are accepted.
    AlreadyFull,
}
