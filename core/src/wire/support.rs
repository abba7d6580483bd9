//! The features that each server version supports. No other module has version numbers.
//!
//! A store's features follow from the version that PD lists for it. Trying a request is not safe:
//! an old store ignores unknown fields, takes an unknown operation for a put, or exits. PD reports
//! no version, but rejects a method that it lacks without executing anything, so its features are
//! found by trying.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use semver::Version;

use super::command::Command;
use crate::base::{Error, Feature, Unsupported};

/// The versions of TiKV that have a feature.
struct Requirement {
    feature: Feature,
    /// The version from which all versions have the feature.
    since: &'static str,
    /// The first release of an older line that has the feature.
    backported_to: Option<&'static str>,
    /// The requirement as an error states it.
    needed: &'static str,
}

const STORE_FEATURES: [Requirement; 7] = [
    Requirement {
        feature: Feature::MinimumVersion,
        // Includes builds of 8.5.0 with any suffix.
        since: "8.5.0-0",
        backported_to: None,
        needed: "TiKV and PD 8.5.0 or later",
    },
    Requirement {
        // In older versions, the store's cache of transaction states can deadlock.
        feature: Feature::PipelinedTransactions,
        since: "9.0.0-beta.2",
        backported_to: Some("8.5.2"),
        needed: "TiKV 8.5.2 or a later 8.5, or 9.0.0-beta.2 or later, on all stores",
    },
    Requirement {
        // In older versions, assertions on the locks of a watched region can crash the store.
        feature: Feature::ChangeFeed,
        since: "9.0.0-beta.2",
        backported_to: Some("8.5.4"),
        needed: "TiKV 8.5.4 or a later 8.5, or 9.0.0-beta.2 or later, on all stores",
    },
    Requirement {
        feature: Feature::SharedLocks,
        since: "9.0.0-beta.2",
        backported_to: Some("8.5.6"),
        needed: "TiKV 8.5.6 or a later 8.5, or 9.0.0-beta.2 or later, on all stores",
    },
    Requirement {
        feature: Feature::ReadCommitTimestamps,
        since: "9.0.0-beta.2",
        backported_to: Some("8.5.6"),
        needed: "TiKV 8.5.6 or a later 8.5, or 9.0.0-beta.2 or later, on all stores",
    },
    Requirement {
        feature: Feature::CompareAndDelete,
        since: "9.0.0-beta.2",
        backported_to: None,
        needed: "TiKV 9.0.0-beta.2 (master) or later on all stores",
    },
    Requirement {
        feature: Feature::CoprocessorLimits,
        since: "9.0.0-beta.2",
        backported_to: None,
        needed: "TiKV 9.0.0-beta.2 (master) or later on all stores",
    },
];

impl Requirement {
    fn is_met_by(&self, version: &Version) -> bool {
        has_change(version, self.since, self.backported_to)
    }
}

/// Whether `version` is at least `since`, or is at least `backported_to` in that release line.
fn has_change(version: &Version, since: &str, backported_to: Option<&str>) -> bool {
    let has_backport = |first: Version| {
        (version.major, version.minor) == (first.major, first.minor) && *version >= first
    };
    parse(since).is_some_and(|since| *version >= since)
        || backported_to.and_then(parse).is_some_and(has_backport)
}

fn parse(version: &str) -> Option<Version> {
    Version::parse(version.trim().trim_start_matches('v')).ok()
}

/// Whether a store of this version blocks a read at the maximum timestamp while it applies a
/// one-phase commit of the key. Older ones return the value from before a commit that may have been
/// acknowledged (tikv/tikv#18117). It is not a [`Feature`], since no call requires it.
pub(crate) fn has_safe_latest_reads(version: &str) -> bool {
    parse(version).is_some_and(|version| has_change(&version, "9.0.0-beta.2", Some("8.5.2")))
}

/// The features that one or more stores lack: a bit for each row of [`STORE_FEATURES`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Missing(u8);

impl Missing {
    /// The features that a store of this version lacks.
    pub(crate) fn in_version(version: &str) -> Self {
        match parse(version) {
            Some(version) => Missing::matching(|row| !row.is_met_by(&version)),
            None => Missing::in_unknown_version(),
        }
    }

    /// The features that a store of an unknown version is assumed to lack: all but the minimum
    /// version.
    pub(crate) fn in_unknown_version() -> Self {
        Missing::matching(|row| row.feature != Feature::MinimumVersion)
    }

    fn matching(is_missing: impl Fn(&Requirement) -> bool) -> Self {
        let rows = STORE_FEATURES.iter().enumerate();
        let bits = rows.map(|(index, row)| u8::from(is_missing(row)) << index);
        Missing(bits.sum())
    }

    fn features(self) -> impl Iterator<Item = Feature> {
        let rows = STORE_FEATURES.iter().enumerate();
        rows.filter_map(move |(index, row)| ((self.0 >> index) & 1 == 1).then_some(row.feature))
    }

    pub(crate) fn contains(self, feature: Feature) -> bool {
        self.features().any(|missing| missing == feature)
    }

    /// One of these features that the request uses.
    pub(crate) fn used_by(self, command: &Command) -> Option<Feature> {
        if self == Missing::default() {
            return None;
        }
        self.features().find(|feature| command.uses(*feature))
    }
}

impl FromIterator<Missing> for Missing {
    /// The features that any of the stores lacks.
    fn from_iter<I: IntoIterator<Item = Missing>>(stores: I) -> Self {
        Missing(stores.into_iter().fold(0, |all, one| all | one.0))
    }
}

/// A [`Missing`] that requests read without a lock.
#[derive(Debug)]
pub(crate) struct AtomicMissing(AtomicU8);

impl AtomicMissing {
    pub(crate) fn new(missing: Missing) -> Self {
        AtomicMissing(AtomicU8::new(missing.0))
    }

    pub(crate) fn load(&self) -> Missing {
        Missing(self.0.load(Ordering::Acquire))
    }

    pub(crate) fn store(&self, missing: Missing) {
        self.0.store(missing.0, Ordering::Release);
    }

    pub(crate) fn add(&self, missing: Missing) {
        self.0.fetch_or(missing.0, Ordering::AcqRel);
    }
}

/// The methods that PD's leader has rejected as unimplemented. Only reads and the barriers of
/// change feeds rely on this. Newer members still serve the older methods, so an outdated entry is
/// harmless.
#[derive(Debug, Default)]
pub(crate) struct PdSupport {
    lacks_gc_state: AtomicBool,
}

impl PdSupport {
    /// Records that the leader has rejected a request as unimplemented.
    pub(crate) fn on_unimplemented(&self, method: &str) {
        if matches!(method, "GetGCState" | "SetGCBarrier") {
            self.lacks_gc_state.store(true, Ordering::Relaxed);
        }
    }

    /// Assumes all methods again: the leader may have changed, or been upgraded.
    pub(crate) fn reset(&self) {
        crate::plant!(KeepOldPdMethods => return);
        self.lacks_gc_state.store(false, Ordering::Relaxed);
    }

    pub(crate) fn lacks_gc_state(&self) -> bool {
        self.lacks_gc_state.load(Ordering::Relaxed)
    }
}

/// Whether the client tries this request on every PD, and has a fallback if PD rejects it.
pub(crate) fn is_missing_in_8_5(command: &Command) -> bool {
    matches!(
        command,
        Command::GetGcState(_)
            | Command::AdvanceTxnSafePoint(_)
            | Command::AdvanceGcSafePoint(_)
            | Command::SetGcBarrier(_)
            | Command::DeleteGcBarrier(_)
    )
}

/// The error for a feature that a server lacks.
pub(crate) fn unsupported(feature: Feature, server: String, version: Option<Arc<str>>) -> Error {
    let store_requirement = STORE_FEATURES.iter().find(|row| row.feature == feature);
    let needed = match (store_requirement, feature) {
        (Some(row), _) => row.needed,
        (None, Feature::KeyspaceGc) => {
            "a next-generation cluster (Config::next_gen). On others, run GC from a client without a keyspace, and \
             archive keyspaces that have gc_management_type=keyspace_level"
        }
        (None, Feature::PdRequest("WatchGCSafePointV2")) => {
            "PD 8.5; later versions have removed it"
        }
        (None, Feature::MetadataKeys) => {
            "PD 8.5; later versions allow only a few prefixes, for their own use and for log backups"
        }
        (None, _) => "a PD newer than 8.5 (master)",
    };
    Error::Unsupported(Box::new(Unsupported {
        feature,
        server: server.into(),
        version,
        needed,
    }))
}

/// The error for a feature that the PD member at `url` lacks.
pub(crate) fn unsupported_by_pd(feature: Feature, url: &str) -> Error {
    unsupported(feature, format!("PD at {url}"), None)
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb::{Mutation, Op};
    use tikv_proto::{coprocessor, kvrpcpb};

    use super::Feature::{
        ChangeFeed, CompareAndDelete, CoprocessorLimits, MinimumVersion, PipelinedTransactions,
        ReadCommitTimestamps, SharedLocks,
    };
    use super::*;

    const ALL: [Feature; 7] = [
        MinimumVersion,
        PipelinedTransactions,
        ChangeFeed,
        SharedLocks,
        ReadCommitTimestamps,
        CompareAndDelete,
        CoprocessorLimits,
    ];

    #[test]
    fn the_version_of_a_store_decides_its_features() {
        for (version, first_missing) in [
            ("7.5.7", 0),
            ("8.4.0", 0),
            ("8.5.0-20250124", 1),
            ("8.5.0", 1),
            ("8.5.1", 1),
            ("8.5.2", 2),
            ("8.5.3", 2),
            ("8.5.4", 3),
            ("8.5.6-alpha", 3),
            ("8.5.6", 5),
            ("v8.5.7", 5),
            ("8.5.10+build", 5),
            ("8.6.0", 1),
            ("9.0.0-alpha", 1),
            ("9.0.0-beta.1", 1),
            ("9.0.0-beta.2", 7),
            ("9.0.0-beta.10", 7),
            ("9.0.0", 7),
            ("26.3.1", 7),
            ("", 1),
            ("9", 1),
            ("nightly", 1),
        ] {
            let missing: Vec<_> = Missing::in_version(version).features().collect();
            assert_eq!(missing, ALL[first_missing..], "{version}");
        }
    }

    #[test]
    fn only_versions_with_the_fix_serve_reads_at_the_maximum_timestamp() {
        for version in ["8.5.2", "v8.5.7", "9.0.0-beta.2", "9.0.0"] {
            assert!(has_safe_latest_reads(version), "{version}");
        }
        for version in ["8.5.0", "8.5.1", "8.5.2-pre", "9.0.0-alpha", "nightly", ""] {
            assert!(!has_safe_latest_reads(version), "{version}");
        }
    }

    #[test]
    fn the_content_of_a_request_decides_the_feature_that_it_needs() {
        macro_rules! request {
            ($message:path { $($field:ident: $value:expr),* }) => {
                Command::from({
                    use $message as Message;
                    Message { $($field: $value,)* ..Default::default() }
                })
            };
        }
        let ops = |op: Op| {
            let mutation = |op: Op| Mutation {
                op: op.into(),
                ..Default::default()
            };
            vec![mutation(Op::Put), mutation(op)]
        };
        #[rustfmt::skip]
        let table = [
            (request!(kvrpcpb::PessimisticLockRequest { mutations: ops(Op::SharedPessimisticLock) }), Some(SharedLocks)),
            (request!(kvrpcpb::PessimisticLockRequest { mutations: ops(Op::PessimisticLock) }), None),
            (request!(kvrpcpb::PrewriteRequest { mutations: ops(Op::SharedLock) }), Some(SharedLocks)),
            (request!(kvrpcpb::PrewriteRequest { mutations: ops(Op::Lock) }), None),
            (request!(kvrpcpb::FlushRequest {}), Some(PipelinedTransactions)),
            (request!(kvrpcpb::BroadcastTxnStatusRequest {}), Some(PipelinedTransactions)),
            (request!(kvrpcpb::GetRequest { need_commit_ts: true }), Some(ReadCommitTimestamps)),
            (request!(kvrpcpb::BatchGetRequest { need_commit_ts: true }), Some(ReadCommitTimestamps)),
            (request!(kvrpcpb::GetRequest {}), None),
            (request!(kvrpcpb::RawCasRequest { delete: true }), Some(CompareAndDelete)),
            (request!(kvrpcpb::RawCasRequest {}), None),
            (request!(coprocessor::Request { max_keys_read: 1 }), Some(CoprocessorLimits)),
            (request!(coprocessor::Request { paging_size_bytes: 1 }), Some(CoprocessorLimits)),
            (request!(coprocessor::Request { paging_size: 1 }), None),
        ];
        for (command, expected) in table {
            let used = |version| Missing::in_version(version).used_by(&command);
            assert_eq!(used("8.5.0"), expected, "{command:?}");
            assert_eq!(used("8.1.0"), Some(MinimumVersion), "{command:?}");
            assert_eq!(used("9.0.0"), None, "{command:?}");
        }
        let flush = request!(kvrpcpb::FlushRequest {
            mutations: ops(Op::SharedLock)
        });
        assert_eq!(
            Missing::in_version("8.5.5").used_by(&flush),
            Some(SharedLocks)
        );
    }
}
