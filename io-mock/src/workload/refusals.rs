//! The calls that a client may refuse as unsupported, and the servers on which it may. No I/O.
//!
//! The table is that of "Features by server version" in the book. The cluster checks the opposite:
//! a request that a store can't execute safely is a protocol violation.

use tikv_core::error::Feature;

use super::errors::{Called, Given};
use crate::ServerVersion;

/// The servers of a cluster when a call begins. Their versions never fall.
#[derive(Clone, Copy, Debug)]
pub(super) struct Servers {
    pub(super) oldest_store: ServerVersion,
    /// Whether all members of PD are `master`.
    pub(super) is_pd_master: bool,
    /// Whether any member of PD restricts its metadata storage, or may be upgraded to do so.
    pub(super) may_restrict_metadata: bool,
}

/// A feature that some servers lack.
struct Row {
    /// The text in the book, which only its test reads.
    #[cfg_attr(not(test), allow(dead_code))]
    name: &'static str,
    needs: Needs,
    /// The feature that the error names.
    feature: Feature,
    /// The calls that use it, as `Type::method`. Empty if no workload may be refused.
    calls: &'static [&'static str],
    /// The option with which these calls use it; `None` if they always do.
    given: Option<Given>,
}

/// The servers that have a feature.
#[derive(Clone, Copy)]
enum Needs {
    Tikv(ServerVersion),
    PdMaster,
    PdBeforeMaster,
    UnrestrictedMetadata,
    /// No simulated cluster is one.
    NextGeneration,
}

const FEATURES: [Row; 11] = [
    Row {
        name: "pipelined transactions",
        needs: Needs::Tikv(ServerVersion::release(8, 5, 2)),
        feature: Feature::PipelinedTransactions,
        calls: &[
            "TransactionClient::begin_with",
            "TransactionClient::transact_with",
        ],
        given: Some(Given::Pipelined),
    },
    Row {
        name: "the [change feed](change-feed.md)",
        needs: Needs::Tikv(ServerVersion::release(8, 5, 4)),
        feature: Feature::ChangeFeed,
        calls: &["WatchRange::into_future"],
        given: None,
    },
    Row {
        name: "shared locks",
        needs: Needs::Tikv(ServerVersion::release(8, 5, 6)),
        feature: Feature::SharedLocks,
        calls: &["LockKeys::into_future"],
        given: Some(Given::SharedLocks),
    },
    Row {
        name: "`get_with_commit_ts` and `batch_get_with_commit_ts`",
        needs: Needs::Tikv(ServerVersion::release(8, 5, 6)),
        feature: Feature::ReadCommitTimestamps,
        calls: &[
            "Snapshot::get_with_commit_ts",
            "Snapshot::batch_get_with_commit_ts",
            "Transaction::get_with_commit_ts",
            "Transaction::batch_get_with_commit_ts",
        ],
        given: None,
    },
    Row {
        name: "`compare_and_delete`",
        needs: Needs::Tikv(ServerVersion::MASTER),
        feature: Feature::CompareAndDelete,
        calls: &["RawClient::compare_and_delete"],
        given: None,
    },
    Row {
        name: "`max_keys_read` and `paging_size_bytes` in coprocessor requests",
        needs: Needs::Tikv(ServerVersion::MASTER),
        feature: Feature::CoprocessorLimits,
        calls: &[],
        given: None,
    },
    Row {
        name: "changing resource groups in a keyspace",
        needs: Needs::PdMaster,
        feature: Feature::KeyspaceResourceGroups,
        calls: &[],
        given: None,
    },
    Row {
        name: "PD's GC state calls and `AllocID` for several ids, through `pd().send`",
        needs: Needs::PdMaster,
        feature: Feature::IdRanges,
        calls: &[],
        given: None,
    },
    Row {
        name: "`pd().watch_gc_safe_points`",
        needs: Needs::PdBeforeMaster,
        feature: Feature::PdRequest("WatchGCSafePointV2"),
        calls: &["Pd::watch_gc_safe_points", "Watch::try_next"],
        given: Some(Given::SafePointWatch),
    },
    Row {
        name: "an application's own keys in PD's metadata storage, through `pd().send` and `watch_metadata`",
        needs: Needs::UnrestrictedMetadata,
        feature: Feature::MetadataKeys,
        calls: &["Pd::watch_metadata", "Watch::try_next"],
        given: Some(Given::MetadataWatch),
    },
    Row {
        name: "GC rounds while a keyspace has [`keyspace_level` GC](gc.md#keyspaces)",
        needs: Needs::NextGeneration,
        feature: Feature::KeyspaceGc,
        calls: &["Gc::run"],
        given: Some(Given::KeyspaceGc),
    },
];

/// Whether some servers lack a feature that the call uses.
pub(super) fn may_be_refused(call: Called) -> bool {
    FEATURES.iter().any(|row| row.is_used_by(call))
}

/// Whether the call uses the feature, and these servers lack it.
pub(super) fn is_documented(call: Called, feature: Feature, servers: Servers) -> bool {
    let mut used = FEATURES.iter().filter(|row| row.is_used_by(call));
    used.any(|row| row.feature == feature && !row.needs.is_met_by(servers))
}

impl Row {
    fn is_used_by(&self, call: Called) -> bool {
        let is_named = |name: &&str| name.split_once("::") == Some((call.receiver, call.name));
        self.given.is_none_or(|given| given == call.given) && self.calls.iter().any(is_named)
    }
}

impl Needs {
    fn is_met_by(self, servers: Servers) -> bool {
        match self {
            Needs::Tikv(version) => servers.oldest_store >= version,
            Needs::PdMaster => servers.is_pd_master,
            Needs::PdBeforeMaster => !servers.is_pd_master,
            Needs::UnrestrictedMetadata => !servers.may_restrict_metadata,
            Needs::NextGeneration => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_needs_a_call_with_the_feature_and_a_server_without() {
        use Feature::{
            CompareAndDelete, KeyspaceGc, MetadataKeys, PipelinedTransactions as Pipelining,
            ReadCommitTimestamps as CommitTs, SharedLocks as Sharing,
        };
        use Given::{MetadataWatch, Nothing, Pipelined, SafePointWatch, SharedLocks};
        let watch = Feature::PdRequest("WatchGCSafePointV2");
        #[rustfmt::skip]
        let table = [
            ("TransactionClient", "begin_with", Pipelined, Pipelining, "8.5.1", true),
            ("TransactionClient", "begin_with", Pipelined, Pipelining, "8.5.2", false),
            ("TransactionClient", "begin_with", Nothing, Pipelining, "8.5.1", false),
            ("TransactionClient", "begin_with", Pipelined, Sharing, "8.5.1", false),
            ("Transaction", "commit", Pipelined, Pipelining, "8.5.1", false),
            ("LockKeys", "into_future", SharedLocks, Sharing, "8.5.5", true),
            ("LockKeys", "into_future", SharedLocks, Sharing, "8.5.6", false),
            ("LockKeys", "into_future", Nothing, Sharing, "8.5.5", false),
            ("LockKeys", "into_future", Nothing, CommitTs, "8.5.0", false),
            ("ScanForUpdate", "into_vec", Nothing, CommitTs, "8.5.0", false),
            ("Snapshot", "get", Nothing, CommitTs, "8.5.0", false),
            ("Snapshot", "get_with_commit_ts", Nothing, CommitTs, "8.5.5", true),
            ("Snapshot", "get_with_commit_ts", Nothing, CommitTs, "8.5.6", false),
            ("RawClient", "compare_and_delete", Nothing, CompareAndDelete, "8.5.7", true),
            ("RawClient", "compare_and_delete", Nothing, CompareAndDelete, "master", false),
            ("RawClient", "compare_and_swap", Nothing, CompareAndDelete, "8.5.7", false),
            ("Watch", "try_next", SafePointWatch, watch, "master", true),
            ("Watch", "try_next", SafePointWatch, watch, "8.5.7", false),
            ("Watch", "try_next", Nothing, watch, "master", false),
            ("Pd", "watch_metadata", MetadataWatch, MetadataKeys, "master-2026-12", true),
            ("Pd", "watch_metadata", MetadataWatch, MetadataKeys, "master", false),
            ("Watch", "try_next", Nothing, MetadataKeys, "master-2026-12", false),
            ("Gc", "run", Given::KeyspaceGc, KeyspaceGc, "master", true),
            ("Gc", "run", Nothing, KeyspaceGc, "master", false),
        ];
        for (receiver, name, given, feature, version, expected) in table {
            let call = Called::new((receiver, name), given);
            let servers = Servers {
                oldest_store: version.parse().unwrap(),
                is_pd_master: version.starts_with("master"),
                may_restrict_metadata: version == "master-2026-12",
            };
            let found = is_documented(call, feature, servers);
            assert_eq!(found, expected, "{call:?}, {feature:?}, {version}");
        }
    }

    #[test]
    fn the_table_is_that_of_the_book() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/src/compatibility.md");
        let page = std::fs::read_to_string(path).unwrap();
        let (_, section) = page.split_once("## Features by server version").unwrap();
        let lines = section.trim_start().lines().skip(2);
        let rows = lines.map_while(|line| line.strip_prefix("| ")?.strip_suffix(" |"));
        let rows = rows.map(|row| row.split_once(" | ").unwrap());
        let in_book: Vec<_> = rows
            // All supported servers have these.
            .filter(|(_, needs)| *needs != "8.5.0")
            .flat_map(|(names, needs)| names.split("; ").map(|name| (name, needs.to_owned())))
            .collect();
        let text = |needs| match needs {
            Needs::Tikv(ServerVersion::MASTER) => "TiKV `master`".to_owned(),
            Needs::Tikv(version) => format!("TiKV {version}"),
            Needs::PdMaster => "PD `master`".to_owned(),
            Needs::PdBeforeMaster => "PD 8.5, not `master`".to_owned(),
            Needs::UnrestrictedMetadata => "PD 8.5, or `master` before November 2026".to_owned(),
            Needs::NextGeneration => "a next-generation cluster".to_owned(),
        };
        assert_eq!(in_book, FEATURES.map(|row| (row.name, text(row.needs))));
    }
}
