//! The mapping of native errors.

use std::time::Duration;

use tikv::Error as Native;
use tikv::error::{BackoffKind, DeadlineExceeded, Deadlock, RegionRefusal};
use tikv::error::{Unavailable, Undetermined, Why, WriteConflict};
use tikv::request::proto::errorpb;
use tikv::request::proto::kvrpcpb::{KeyError, LockInfo};
use tikv_client::{Error, ProtoKeyError, ProtoRegionError, TransactionOptions};
use tikv_mock::cluster::inject::InjectedError;

use super::{key, start};

/// The variants of an error, and the fields that are set.
fn shape(error: &Error) -> String {
    let set = |fields: &[(&str, bool)]| {
        let names = fields
            .iter()
            .filter(|(_, is_set)| *is_set)
            .map(|(name, _)| *name);
        names.collect::<Vec<_>>().join("+")
    };
    match error {
        Error::MultipleKeyErrors(all) => format!("[{}]", all.iter().map(shape).collect::<String>()),
        Error::KeyError(it) => set(&[
            (
                "conflict",
                it.conflict.as_ref().is_some_and(|it| it.key == b"k"),
            ),
            (
                "already_exist",
                it.already_exist.as_ref().is_some_and(|it| it.key == b"k"),
            ),
            (
                "deadlock",
                it.deadlock.as_ref().is_some_and(|it| it.lock_ts == 7),
            ),
            ("retryable", !it.retryable.is_empty()),
            ("abort", !it.abort.is_empty()),
            ("KeyTooLarge", it.abort.contains("KeyTooLarge")),
        ]),
        Error::RegionError(it) => set(&[
            ("region", true),
            ("not_leader", it.not_leader.is_some()),
            ("busy", it.server_is_busy.is_some()),
            ("too_large", it.raft_entry_too_large.is_some()),
        ]),
        Error::ResolveLockError(locks) => format!("locked by {}", locks[0].lock_version),
        Error::GrpcAPI(status) => format!("{:?}", status.code()),
        other => format!("{other:?}")
            .split(['(', ' '])
            .next()
            .unwrap()
            .into(),
    }
}

#[test]
fn each_native_error_has_its_variant_and_keeps_its_text() {
    let region = |name| Native::Region(RegionRefusal::new(1, 2, name, "").into());
    let gave_up = |last| {
        let gave_up = Unavailable::new(BackoffKind::RegionMiss, 3, Duration::ZERO, last, vec![]);
        Native::Unavailable(gave_up.into())
    };
    let late =
        |last| Native::DeadlineExceeded(DeadlineExceeded::new(Why::Response, 1, last).into());
    let unknown = |cause| Native::Undetermined(Undetermined::new(5.into(), 0.into(), cause).into());
    let conflict = Native::WriteConflict(WriteConflict::new("k".into(), 5.into(), 7.into()).into());
    let deadlock = Native::Deadlock(Deadlock::new("k".into(), 7.into(), vec![]).into());
    let lock = LockInfo {
        lock_version: 7,
        ..Default::default()
    };
    let locked = Native::from_key_error(KeyError {
        locked: Some(lock.into()),
        ..Default::default()
    });
    let (message, size, limit) = ("text", 9, 8);
    // The last column: whether the variant has a place for the text.
    for (native, expected, has_text) in [
        (conflict.clone(), "[conflict+retryable]", true),
        (deadlock, "[deadlock]", false),
        (
            Native::KeyExists { key: "k".into() },
            "[already_exist]",
            false,
        ),
        (
            Native::Restart {
                message: message.into(),
            },
            "[retryable]",
            true,
        ),
        (
            Native::Aborted {
                message: message.into(),
            },
            "[abort]",
            true,
        ),
        (
            Native::KeyTooLarge { size, limit },
            "[abort+KeyTooLarge]",
            true,
        ),
        (
            Native::TransactionTooLarge { size, limit },
            "region+too_large",
            true,
        ),
        (region("raft_entry_too_large"), "region+too_large", true),
        (gave_up(region("not_leader")), "region+not_leader", true),
        (
            late(Some(gave_up(region("server_is_busy")))),
            "region+busy",
            true,
        ),
        (
            Native::TooManyRequests { store: 1, limit: 1 },
            "region+busy",
            true,
        ),
        (Native::NoReplica { region: 1 }, "region", true),
        (late(None), "DeadlineExceeded", true),
        (unknown(conflict), "UndeterminedError", true),
        (unknown(late(None)), "UndeterminedError", true),
        (
            gave_up(unknown(region("not_leader"))),
            "UndeterminedError",
            true,
        ),
        (Native::invalid_argument(message), "StringError", true),
        (Native::protocol(message), "InternalError", true),
        (Native::Closed, "InternalError", true),
        (locked.clone(), "locked by 7", false),
        (late(Some(locked)), "locked by 7", false),
        (Native::TransactionEnded, "OperationAfterCommitError", false),
        (
            Native::KeyspaceNotFound {
                name: "shop".into(),
            },
            "KeyspaceNotFound",
            false,
        ),
    ] {
        let (text, error) = (native.to_string(), Error::from(native));
        assert_eq!(shape(&error), expected, "{text}");
        assert_eq!(
            error.to_string().contains(&text),
            has_text,
            "{error} / {text}"
        );
    }
}

#[test]
fn texts_have_the_words_of_tikv_client_and_of_the_servers() {
    let region = |name| Native::Region(RegionRefusal::new(1, 2, name, "").into());
    let aborted = |text: &str| {
        Native::from_key_error(KeyError {
            abort: text.into(),
            ..Default::default()
        })
    };
    let late = Native::DeadlineExceeded(DeadlineExceeded::new(Why::Response, 1, None).into());
    let unknown = Undetermined::new(5.into(), 0.into(), late.clone());
    let no_keyspace = Native::KeyspaceNotFound { name: "a".into() };
    for (native, all_words) in [
        (
            region("not_leader"),
            "Region error|NotLeader|peer is not leader",
        ),
        (
            region("deadline_exceeded"),
            "server_is_busy: Some(ServerIsBusy",
        ),
        (region("stale_command"), "StaleCommand|stale command"),
        (
            Native::NoReplica { region: 1 },
            "Leader of region 1 is not found",
        ),
        (
            aborted("Error(PessimisticLockNotFound)"),
            "Multiple key errors|abort: \"t",
        ),
        (aborted("Key mode mismatched"), "Key mode mismatched"),
        (
            late,
            "gRPC api error: status: DeadlineExceeded|Timeout expired",
        ),
        (
            Native::Undetermined(unknown.into()),
            "committed or not is undetermined|gRPC api error",
        ),
        (no_keyspace, "Keyspace not found: a|keyspace does not exist"),
    ] {
        let text = Error::from(native).to_string();
        for words in all_words.split('|') {
            assert!(text.contains(words), "{words}: {text}");
        }
    }
}

/// The error of a read for which TiKV keeps reporting `error`.
async fn read_error(error: errorpb::Error) -> Error {
    let (tikv, client) = start().await;
    let mut injected = InjectedError::once(error);
    injected.times = u32::MAX;
    tikv.with(|cluster, _| cluster.inject_region_error(injected));
    let now = client.current_timestamp().await.unwrap();
    let mut snapshot = client.snapshot(now, TransactionOptions::default().no_resolve_regions());
    snapshot.get(key("a")).await.unwrap_err()
}

#[tokio::test(start_paused = true)]
async fn each_region_error_of_tikv_sets_its_field() {
    let mut missing = Vec::new();
    macro_rules! check {
        ($($field:ident)*) => {$(
            let $field = Some(Default::default());
            let error = read_error(errorpb::Error { $field, ..Default::default() }).await;
            if !matches!(&error, Error::RegionError(it) if it.$field.is_some()) {
                missing.push((stringify!($field), error.to_string()));
            }
        )*};
    }
    check!(not_leader region_not_found key_not_in_region epoch_not_match server_is_busy
        stale_command store_not_match raft_entry_too_large max_timestamp_not_synced disk_full
        read_index_not_ready data_is_not_ready proposal_in_merging_mode is_witness
        region_not_initialized recovery_in_progress mismatch_peer_id flashback_in_progress
        flashback_not_prepared bucket_version_not_match);
    assert_eq!(missing, []);
}

#[test]
fn the_keys_in_errors_are_vectors() {
    let (mut region, mut key) = (ProtoRegionError::default(), ProtoKeyError::default());
    let keys: [Vec<u8>; 2] = [
        region.key_not_in_region.take().unwrap_or_default().key,
        key.commit_ts_expired.take().unwrap_or_default().key,
    ];
    assert_eq!(keys.concat(), b"");
}
