//! The versions of TiKV and PD that can be simulated, and the first version of each feature.
//!
//! This is the only place with version numbers: the rest of the cluster asks
//! [`ServerVersion::has`]. The table is independent of the client's, so that each checks the other.

use std::error::Error;
use std::fmt;
use std::str::FromStr;

/// A version of TiKV or PD: a release up to the 8.5 line, or `master`. The default is `master`.
///
/// A release before 8.5 only exists to test that clients refuse it. It behaves like 8.5.0, except
/// that PD has no `BatchScanRegions` before 8.2.0. A release after 8.5.7 behaves like 8.5.7.
///
/// `"master"` is the development branch as of August 2026. `"master-2026-12"` adds two later changes
/// of PD: its metadata storage allows only a few prefixes, and a keyspace with
/// `safe_point_version=v2` has its own GC state.
///
/// ```
/// use tikv_mock::ServerVersion;
///
/// let release: ServerVersion = "v8.5.7".parse().unwrap();
/// assert_eq!(release.to_string(), "8.5.7");
/// assert!(release < ServerVersion::MASTER);
/// assert!("8.5".parse::<ServerVersion>().is_err());
/// ```
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServerVersion(Source);

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Source {
    Release([u32; 3]),
    #[default]
    Master,
    LaterMaster,
}

impl ServerVersion {
    /// The development branch, as of August 2026.
    pub const MASTER: Self = ServerVersion(Source::Master);

    /// The development branch, as of December 2026. It refuses requests that `MASTER` accepts, so
    /// it is a version of its own.
    pub(crate) const LATER_MASTER: Self = ServerVersion(Source::LaterMaster);

    pub(crate) const fn release(major: u32, minor: u32, patch: u32) -> Self {
        ServerVersion(Source::Release([major, minor, patch]))
    }

    /// The version text that a server reports: `8.5.7`, or `9.0.0-beta.2` for `master`.
    pub fn reported(self) -> String {
        match self.0 {
            Source::Release(_) => self.to_string(),
            Source::Master | Source::LaterMaster => MASTER_REPORTS.to_owned(),
        }
    }

    /// Whether a server of this version has a feature.
    pub(crate) fn has(self, feature: Feature) -> bool {
        self >= feature.first_version()
    }

    /// Converts the argument of a builder. Panics if it is not a version.
    #[track_caller]
    pub(crate) fn of(version: impl TryInto<Self, Error: fmt::Display>) -> Self {
        match version.try_into() {
            Ok(version) => version,
            Err(error) => panic!("{error}"),
        }
    }
}

impl FromStr for ServerVersion {
    type Err = ParseVersionError;

    fn from_str(text: &str) -> Result<Self, ParseVersionError> {
        match text {
            "master" => return Ok(Self::MASTER),
            LATER_MASTER_NAME => return Ok(Self::LATER_MASTER),
            _ => {}
        }
        let number = |part: &str| {
            let is_plain = part.bytes().all(|byte| byte.is_ascii_digit());
            part.parse().ok().filter(|_| is_plain)
        };
        let parts = text.strip_prefix('v').unwrap_or(text).split('.');
        match parts.map(number).collect::<Vec<_>>()[..] {
            [Some(major), Some(minor), Some(patch)] if (major, minor) <= NEWEST_LINE => {
                Ok(Self::release(major, minor, patch))
            }
            _ => Err(ParseVersionError(text.to_owned())),
        }
    }
}

impl TryFrom<&str> for ServerVersion {
    type Error = ParseVersionError;

    fn try_from(text: &str) -> Result<Self, ParseVersionError> {
        text.parse()
    }
}

impl fmt::Display for ServerVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Source::Release([major, minor, patch]) => write!(f, "{major}.{minor}.{patch}"),
            Source::Master => f.write_str("master"),
            Source::LaterMaster => f.write_str(LATER_MASTER_NAME),
        }
    }
}

impl fmt::Debug for ServerVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error for a text that is not a [`ServerVersion`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseVersionError(String);

impl fmt::Display for ParseVersionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (text, (major, minor)) = (&self.0, NEWEST_LINE);
        write!(
            f,
            "{text:?} is not a server version that can be simulated; use \"master\" or a release \
             up to {major}.{minor}, such as \"{major}.{minor}.7\""
        )
    }
}

impl Error for ParseVersionError {}

/// Behaviour that only some versions have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Feature {
    /// PD: `BatchScanRegions`.
    BatchScanRegions,
    /// PD: `ScatterRegionResponse.failed_regions_id`.
    FailedScatterIds,
    /// PD: `QueryRegion`.
    QueryRegion,
    /// PD: the requests about GC states and barriers. The older requests use the same rules then.
    GcStates,
    /// PD: the router service, and keyspace lookups other than by name.
    NewLookUps,
    /// PD: `AllocIDRequest.count`.
    IdRanges,
    /// PD: each keyspace has its own resource groups.
    KeyspaceResourceGroups,
    /// PD: deleting a resource group that does not exist is an error.
    StrictGroupDeletion,
    /// PD: a rate limit is reported as the status `RESOURCE_EXHAUSTED`.
    RateLimitStatus,
    /// PD: `mod_revision` in `FindGroupByKeyspaceID`.
    KeyspaceGroupRevision,
    /// PD: `LoadKeyspace` hides a keyspace until its regions have been split.
    HiddenNewKeyspaces,
    /// PD: the id of a keyspace is in a `oneof`, so the id 0 is encoded too.
    ExplicitKeyspaceId,
    /// PD: the metadata storage allows only a few prefixes.
    RestrictedMetadata,
    /// PD: `safe_point_version=v2` gives a keyspace its own GC state.
    SafePointVersionV2,

    /// TiKV: pipelined transactions can't deadlock the cache of transaction states.
    SafePipelining,
    /// TiKV: a read at the maximum timestamp waits for a one-phase commit of its key.
    LatestReadWaitsForOnePhase,
    /// TiKV: `ScanLock` lists a key once, also if its lock is both in memory and stored.
    UniqueScannedLocks,
    /// TiKV: the operations `SharedLock` and `SharedPessimisticLock`.
    SharedLocks,
    /// TiKV: `need_commit_ts` in `Get` and `BatchGet`.
    CommitTsOfReads,
    /// TiKV: a timestamp that PD has not allocated is refused.
    MaxTsCheck,
    /// TiKV: waits for shared locks take part in deadlock detection.
    SharedLockDeadlocks,
    /// TiKV: a follower needs no read index for a version up to which it has all data.
    #[cfg(feature = "sim")]
    LocalFollowerReads,
    /// TiKV: `RawCASRequest.delete`.
    CompareAndDelete,
    /// TiKV: `max_keys_read` and `paging_size_bytes` of the coprocessor.
    CoprocessorLimits,
    /// TiKV: `KeyError.txn_lock_not_found` and `KeyError.debug_info`.
    CommitErrorDetails,
    /// TiKV: overlapped rollbacks and GC fences in `MvccWrite`.
    MvccWriteDetails,
}

impl Feature {
    fn first_version(self) -> ServerVersion {
        let patch = |patch| ServerVersion::release(8, 5, patch);
        match self {
            Feature::BatchScanRegions => ServerVersion::release(8, 2, 0),
            Feature::SafePipelining | Feature::LatestReadWaitsForOnePhase => patch(2),
            Feature::UniqueScannedLocks => patch(3),
            Feature::FailedScatterIds => patch(5),
            Feature::SharedLocks | Feature::CommitTsOfReads => patch(6),
            Feature::QueryRegion | Feature::MaxTsCheck => patch(7),
            #[cfg(feature = "sim")]
            Feature::LocalFollowerReads => ServerVersion::MASTER,
            Feature::GcStates
            | Feature::NewLookUps
            | Feature::IdRanges
            | Feature::KeyspaceResourceGroups
            | Feature::StrictGroupDeletion
            | Feature::RateLimitStatus
            | Feature::KeyspaceGroupRevision
            | Feature::HiddenNewKeyspaces
            | Feature::ExplicitKeyspaceId
            | Feature::SharedLockDeadlocks
            | Feature::CompareAndDelete
            | Feature::CoprocessorLimits
            | Feature::CommitErrorDetails
            | Feature::MvccWriteDetails => ServerVersion::MASTER,
            Feature::RestrictedMetadata | Feature::SafePointVersionV2 => {
                ServerVersion::LATER_MASTER
            }
        }
    }

    /// The feature that a gRPC method of PD belongs to; `None` if all versions have the method.
    pub(crate) fn of_pd_method(path: &str) -> Option<Feature> {
        match path.strip_prefix('/')?.split_once('/')? {
            ("pdpb.PD", "BatchScanRegions") => Some(Feature::BatchScanRegions),
            ("pdpb.PD", "QueryRegion") => Some(Feature::QueryRegion),
            (
                "pdpb.PD",
                "GetGCState"
                | "GetAllKeyspacesGCStates"
                | "AdvanceTxnSafePoint"
                | "AdvanceGCSafePoint"
                | "SetGCBarrier"
                | "DeleteGCBarrier"
                | "SetGlobalGCBarrier"
                | "DeleteGlobalGCBarrier",
            ) => Some(Feature::GcStates),
            ("routerpb.Router", _)
            | ("keyspacepb.Keyspace", "LookupKeyspace" | "LoadKeyspaceByID") => {
                Some(Feature::NewLookUps)
            }
            _ => None,
        }
    }
}

/// The major and minor version of the newest release.
const NEWEST_LINE: (u32, u32) = (8, 5);
const LATER_MASTER_NAME: &str = "master-2026-12";
/// The version that `master` reports.
pub(crate) const MASTER_REPORTS: &str = "9.0.0-beta.2";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_parsed_printed_and_reported() {
        for (text, printed, reported) in [
            ("8.5.7", "8.5.7", "8.5.7"),
            ("v8.5.0", "8.5.0", "8.5.0"),
            ("7.6.12", "7.6.12", "7.6.12"),
            ("master", "master", "9.0.0-beta.2"),
            ("master-2026-12", "master-2026-12", "9.0.0-beta.2"),
        ] {
            let version = ServerVersion::of(text);
            assert_eq!(version.to_string(), printed);
            assert_eq!(version.reported(), reported);
        }
        for text in [
            "",
            "8.5",
            "8.5.7.1",
            "8.5.x",
            "8.5.+7",
            " 8.5.7",
            "8.6.0",
            "26.3.0",
            "9.0.0-beta.1",
            "nightly",
        ] {
            let error = text.parse::<ServerVersion>().unwrap_err().to_string();
            assert!(error.starts_with(&format!("{text:?} is not")), "{error}");
        }
    }

    #[test]
    fn each_feature_begins_with_its_version() {
        use Feature::*;
        let table: [(&str, &str, &[Feature]); 8] = [
            ("8.1.2", "8.2.0", &[BatchScanRegions]),
            (
                "8.5.1",
                "8.5.2",
                &[SafePipelining, LatestReadWaitsForOnePhase],
            ),
            ("8.5.2", "8.5.3", &[UniqueScannedLocks]),
            ("8.5.4", "8.5.5", &[FailedScatterIds]),
            ("8.5.5", "8.5.6", &[SharedLocks, CommitTsOfReads]),
            ("8.5.6", "8.5.7", &[QueryRegion, MaxTsCheck]),
            (
                "8.5.10",
                "master",
                &[
                    GcStates,
                    NewLookUps,
                    IdRanges,
                    KeyspaceResourceGroups,
                    StrictGroupDeletion,
                    RateLimitStatus,
                    KeyspaceGroupRevision,
                    HiddenNewKeyspaces,
                    ExplicitKeyspaceId,
                    SharedLockDeadlocks,
                    CompareAndDelete,
                    CoprocessorLimits,
                    CommitErrorDetails,
                    MvccWriteDetails,
                ],
            ),
            (
                "master",
                "master-2026-12",
                &[RestrictedMetadata, SafePointVersionV2],
            ),
        ];
        for (without, with, features) in table {
            for &feature in features {
                assert!(!ServerVersion::of(without).has(feature), "{feature:?}");
                assert!(ServerVersion::of(with).has(feature), "{feature:?}");
                assert!(ServerVersion::LATER_MASTER.has(feature), "{feature:?}");
            }
        }
    }
}
