//! The error for a feature that a server lacks.

use std::fmt;
use std::sync::Arc;

use super::Escaped;

/// A feature that a server lacks. The call has changed no data.
///
/// During a rolling upgrade, a feature of TiKV is refused until the last store has it. The client
/// need not be restarted.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// # use tikv_core::{Error, TransactionOptions, error::Feature};
/// let txn = match client.begin_with(TransactionOptions::pipelined()).await {
///     Err(Error::Unsupported(error)) if error.feature == Feature::PipelinedTransactions => {
///         client.begin().await?
///     }
///     begun => begun?,
/// };
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unsupported {
    /// The feature.
    pub feature: Feature,
    /// The server, such as `store 4 at tikv-2:20160` or `PD at http://pd-0:2379`.
    pub server: Arc<str>,
    /// The version that the server reports. `None` for PD, which reports none over gRPC.
    pub version: Option<Arc<str>>,
    /// The servers that have the feature, such as `TiKV 8.5.2 or later`.
    pub needed: &'static str,
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Escaped::part(&self.server))?;
        match self.version.as_deref() {
            None => {}
            Some("") => f.write_str(" (version unknown)")?,
            Some(version) => write!(f, " (version {})", Escaped::part(version))?,
        }
        write!(
            f,
            " does not support {}; required: {}",
            self.feature, self.needed
        )
    }
}

/// A feature that depends on the version of TiKV or PD.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Feature {
    /// Any use of this client: the store is older than the oldest supported release.
    MinimumVersion,
    /// [Shared locks](crate::LockKeys::shared).
    SharedLocks,
    /// Reads that return [commit timestamps](crate::Snapshot::get_with_commit_ts).
    ReadCommitTimestamps,
    /// [Pipelined transactions](crate::TransactionOptions::pipelined).
    PipelinedTransactions,
    /// Raw [compare-and-delete](crate::RawClient::compare_and_delete).
    CompareAndDelete,
    /// `max_keys_read` and `paging_size_bytes` in a coprocessor request.
    CoprocessorLimits,
    /// The method of PD's gRPC services with this name, such as `GetGCState`.
    PdRequest(&'static str),
    /// More than one id from one `AllocID` request.
    IdRanges,
    /// Changes of resource groups that belong to one keyspace.
    KeyspaceResourceGroups,
    /// A GC safe point for one keyspace.
    KeyspaceGc,
    /// [Barrier](crate::Barrier) names with an empty, `.` or `..` part between slashes.
    UnrestrictedBarrierNames,
    /// [PD's HTTP API](crate::Pd::http), which needs support by the client's driver.
    PdHttp,
    /// [Change feeds](crate::ChangeFeed).
    ChangeFeed,
    /// An application's own keys in PD's metadata storage. Since November 2026, PD `master` allows
    /// writes only under `/tidb/br-stream`. It allows reads and watches also under `/ms/` and
    /// `resource_group/`, and of its region labels.
    MetadataKeys,
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Feature::MinimumVersion => "this client",
            Feature::SharedLocks => "shared locks",
            Feature::ReadCommitTimestamps => "reads of commit timestamps",
            Feature::PipelinedTransactions => "pipelined transactions",
            Feature::CompareAndDelete => "compare-and-delete",
            Feature::CoprocessorLimits => {
                "`max_keys_read` and `paging_size_bytes` in coprocessor requests"
            }
            Feature::PdRequest(name) => return write!(f, "the method {name}"),
            Feature::IdRanges => "more than one id per AllocID request",
            Feature::KeyspaceResourceGroups => {
                "resource groups of a keyspace (all keyspaces share the groups of the cluster)"
            }
            Feature::PdHttp => "PD's HTTP API",
            Feature::ChangeFeed => "change feeds",
            Feature::MetadataKeys => "this access to its metadata storage",
            Feature::KeyspaceGc => "garbage collection by keyspace",
            Feature::UnrestrictedBarrierNames => {
                "barrier names with an empty, `.` or `..` part between slashes"
            }
        })
    }
}
