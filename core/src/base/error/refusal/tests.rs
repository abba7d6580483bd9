//! The texts are as TiKV 8.5 prints them. The key in them is `6B6579`, or `[107, 101, 121]`.

use super::*;

fn mvcc(inner: &str) -> String {
    format!("Error(Txn(Error(Mvcc(Error({inner})))))")
}

#[track_caller]
fn assert_has_no_key(text: &str) {
    assert!(!text.contains("6B65") && !text.contains("107"), "{text}");
}

#[test]
#[rustfmt::skip]
fn each_refusal_names_the_problem_and_the_next_step_but_no_key() {
    let versions = |storage, request| format!("Api version in request does not match with TiKV storage, cmd: raw_put, storage: {storage}, request: {request}");
    let debug_versions = |storage, request| format!("Error(ApiVersionNotMatched {{ cmd: get, storage_api_version: {storage}, req_api_version: {request} }})");
    let table: [(&str, Refusal, &str); 31] = [
        (&versions("V2", "V1"), Refusal::KeyspaceMissing, "; set `Config::keyspace`"),
        (&versions("V1", "V2"), Refusal::KeyspaceUnexpected, "; leave `Config::keyspace` unset"),
        (&versions("V1ttl", "V1"), Refusal::RawOnly, "; use a raw client"),
        (&debug_versions("V2", "V1"), Refusal::KeyspaceMissing, "; set `Config::keyspace`"),
        (&debug_versions("V1ttl", "V2"), Refusal::KeyspaceUnexpected, "; leave"),
        (&debug_versions("V1ttl", "V1"), Refusal::RawOnly, "; use a raw client"),
        ("Key mode mismatched with the request mode, cmd: raw_get, storage: V2, key: 6B6579", Refusal::KeyMode, "; set `Config::keyspace`"),
        ("Key mode mismatched with the request mode, cmd: delete_range, storage: V2, range: (Some(\"6B6579\"), None)", Refusal::KeyMode, "; set"),
        ("Error(InvalidKeyMode { cmd: get, storage_api_version: V2, key: \"6B6579\" })", Refusal::KeyMode, "; set"),
        ("Error(InvalidKeyRangeMode { cmd: scan, storage_api_version: V2, range: (Some(\"6B6579\"), None) })", Refusal::KeyMode, "; set"),
        ("ttl is not enabled, but get put request with ttl", Refusal::TtlNotEnabled, "storage.enable-ttl"),
        ("The length of ttls does not equal to the length of pairs", Refusal::TtlCount, "; give one TTL"),
        ("invalid cf name: raft", Refusal::UnknownColumnFamily, "; use `default`"),
        ("Error(InvalidCf(\"raft\"))", Refusal::UnknownColumnFamily, "; use `default`"),
        ("cf is deprecated in API V2, cf name: write", Refusal::ColumnFamilyInKeyspace, "; remove"),
        ("Error(CfDeprecated(\"write\"))", Refusal::ColumnFamilyInKeyspace, "; remove"),
        ("max key size exceeded, size: 9000, limit: 8192", Refusal::KeyTooLarge, "(KeyTooLarge, size: 9000, limit: 8192); use"),
        ("Error(KeyTooLarge { size: 9000, limit: 8192 })", Refusal::KeyTooLarge, "(KeyTooLarge, size: 9000, limit: 8192); use"),
        ("an empty request", Refusal::EmptyRequest, "; send"),
        ("Error(Txn(Error(InvalidReqRange { start: Some([107, 101, 121]), end: None, lower_bound: None, upper_bound: None })))", Refusal::RangeBeyondRegion, "raw data"),
        ("Error(Txn(Error(InvalidTxnTso { start_ts: TimeStamp(5), commit_ts: TimeStamp(5) })))", Refusal::CommitBeforeStart, "; get a new"),
        (&mvcc("Committed { start_ts: TimeStamp(5), commit_ts: TimeStamp(6), key: [107, 101, 121] }"), Refusal::Committed, "committed already (Committed); do not"),
        (&mvcc("LockTypeNotMatch { start_ts: TimeStamp(5), key: [107, 101, 121], pessimistic: true }"), Refusal::LockTypeMismatch, "; use each"),
        (&mvcc("LockIfExistsFailed { start_ts: TimeStamp(5), key: [107, 101, 121] }"), Refusal::LockIfExistsWithoutValues, "; set"),
        (&mvcc("GenerationOutOfOrder(1, 6B6579, Lock { primary_key: 6B6579 })"), Refusal::FlushOutOfOrder, "; begin"),
        (&mvcc("BadFormat(Error(BadFormatWrite))"), Refusal::InvalidData, "; check that no raw client"),
        (&mvcc("Codec(KeyPadding)"), Refusal::InvalidData, "; check"),
        (&mvcc("DefaultNotFound { key: [107, 101, 121] }"), Refusal::InvalidData, "; check"),
        ("Error(Engine(Engine(Status { code: IoError, state: \"No space\" })))", Refusal::StorageFailure, "; check the disk"),
        (&mvcc("Newer(6B6579, [107, 101, 121])"), Refusal::Unknown, "Newer; TiKV's log"),
        (&mvcc("Newer { key: [107, 101, 121] }"), Refusal::Unknown, "Newer; TiKV's log"),
    ];
    for (text, refusal, words) in table {
        assert_eq!(Refusal::of(text), refusal, "{text}");
        let error = rejection(text);
        assert!(matches!(error, Error::Aborted { .. }), "{error}");
        assert!(error.to_string().contains(words), "{error}");
        assert_has_no_key(&format!("{error} {error:?}"));
    }
}

#[test]
fn a_transaction_that_has_lost_its_locks_can_begin_again() {
    for name in ["PessimisticLockNotFound", "PessimisticLockRolledBack"] {
        let plain = mvcc(&format!("{name} {{ key: [107, 101, 121] }}"));
        let quoted = format!("Error(Other(\"failed: {plain}\"))");
        for text in [plain, quoted] {
            let message = format!("its locks expired or were lost ({name})").into();
            assert_eq!(rejection(&text), Error::Restart { message });
        }
    }
}

#[test]
fn free_text_is_repeated_unless_keys_are_redacted() {
    for (text, shown) in [
        ("no such key 6B6579 (é)", "no such key 6B6579 (é)"),
        (&mvcc("Other(\"bad key 6B6579\")"), "bad key 6B6579"),
        ("bad lock Lock { key: 6B6579 }", "bad lock Lock"),
        ("6B6579", "6B6579"),
    ] {
        assert_eq!(summary_with(text, false), shown);
        assert_has_no_key(summary_with(text, true));
    }
    assert_eq!(summary_with("", true), "");
    assert_eq!(refused(""), Ok(()));
}
