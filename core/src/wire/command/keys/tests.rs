use bytes::Bytes;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value,
};

use super::*;
use crate::base::keyspace::ID_MAX;
use crate::base::{Key, KeyCodec, KeyMode, KeyRange, TransportError, codec};
use crate::routing::Buckets;
use crate::wire::command;

const PREFIX: &[u8] = b"x\0\0\x07";

fn in_keyspace() -> KeyCodec {
    KeyCodec::new(KeyMode::Txn, Some(7))
}

/// Fields of bytes that are no keys.
const NO_KEYS: [&str; 15] = [
    "chunks",
    "data",
    "encoded_plan",
    "previous_value",
    "resource_group_tag",
    "short_value",
    "value",
    "values",
    // Those of TiFlash's indexes, which are not divided like regions. client-go does not change
    // them either.
    "shard_infos.ranges.start",
    "shard_infos.ranges.end",
    "retry_shards.ranges.start",
    "retry_shards.ranges.end",
    "Compact.start_key",
    "compacted_start_key",
    "compacted_end_key",
];

/// A message that has `bytes` in every field of bytes, and one message in every field of messages.
fn filled(of: &MessageDescriptor, bytes: &Bytes, depth: usize) -> DynamicMessage {
    let mut message = DynamicMessage::new(of.clone());
    for field in of.fields() {
        let value = match field.kind() {
            Kind::Bytes => Value::Bytes(bytes.clone()),
            // The context is written per attempt.
            Kind::Message(_) if field.name() == "context" || field.is_map() || depth == 0 => {
                continue;
            }
            Kind::Message(inner) => Value::Message(filled(&inner, bytes, depth - 1)),
            _ => continue,
        };
        let value = if field.is_list() {
            Value::List(vec![value])
        } else {
            value
        };
        message.set_field(&field, value);
    }
    message
}

/// The fields of bytes that `is_wrong`.
fn wrong_fields(message: &DynamicMessage, path: &str, is_wrong: fn(&[u8]) -> bool) -> Vec<String> {
    let of_value = |field: &FieldDescriptor, value: &Value| {
        let path = format!("{path}.{}", field.name());
        let is_key = !NO_KEYS
            .iter()
            .any(|name| path == *name || path.ends_with(&format!(".{name}")));
        match value {
            Value::Bytes(bytes) if is_key && is_wrong(bytes) => vec![path],
            Value::Message(inner) => wrong_fields(inner, &path, is_wrong),
            _ => Vec::new(),
        }
    };
    let mut wrong = Vec::new();
    for (field, value) in message.fields() {
        match value {
            Value::List(list) => {
                wrong.extend(list.iter().flat_map(|value| of_value(&field, value)));
            }
            value => wrong.extend(of_value(&field, value)),
        }
    }
    wrong
}

#[test]
fn every_field_of_bytes_is_a_key_or_known_to_be_none() {
    let pool = DescriptorPool::decode(tikv_proto::FILE_DESCRIPTOR_SET).unwrap();
    let service = pool.get_service_by_name("tikvpb.Tikv").unwrap();
    let mut checked = 0;
    for method in service.methods() {
        let name = method.name();
        let request = method.input();
        let response = method.output();
        let path = format!("/tikvpb.Tikv/{name}");
        let filled_request = filled(&request, &"k".into(), 8).encode_to_vec();
        let Some(command) = Command::decode_request(&path, filled_request.into()) else {
            continue;
        };
        checked += 1;
        let mut command = command.unwrap();
        command.add_prefixes(in_keyspace());
        let sent =
            DynamicMessage::decode(request, command::encode_request(None, &command)).unwrap();
        let mut wrong = wrong_fields(&sent, name, |bytes| !bytes.starts_with(PREFIX));
        // Pairs that are written have no errors.
        wrong.retain(|path| !path.starts_with("RawBatchPut.pairs.error."));
        assert_eq!(wrong, [""; 0], "without a prefix");

        // Begins with the prefix both as a key and as a bound of a region.
        let stored = codec::encode(&[PREFIX, b"k"].concat());
        let filled_response = filled(&response, &stored, 8).encode_to_vec();
        let mut decoded = command.decode_response(filled_response.into()).unwrap();
        decoded
            .remove_prefixes(in_keyspace(), &"tikv".into())
            .unwrap();
        let seen = DynamicMessage::decode(response, decoded.encode()).unwrap();
        let wrong = wrong_fields(&seen, name, |bytes| bytes.starts_with(PREFIX));
        assert_eq!(wrong, [""; 0], "with a prefix");
    }
    assert!(checked > 40, "{checked}");
}

/// In keyspace 7, as the prefix says.
fn stored(key: &str) -> Bytes {
    [PREFIX, key.as_bytes()].concat().into()
}

fn sent(request: impl Into<Command>) -> Command {
    let mut command = request.into();
    command.add_prefixes(in_keyspace());
    command
}

#[test]
fn encode_request() {
    let keys = || vec!["key1".into(), "key2".into()];
    let stored_keys = || vec![stored("key1"), stored("key2")];
    let commit = |keys, primary_key| kvrpcpb::CommitRequest {
        keys,
        primary_key,
        ..Default::default()
    };
    // An empty primary key says that there is none.
    assert_eq!(
        sent(commit(keys(), "".into())),
        commit(stored_keys(), "".into()).into()
    );
    assert_eq!(
        sent(commit(keys(), "key1".into())),
        commit(stored_keys(), stored("key1")).into()
    );
    let mutation = |(key, op): (Bytes, kvrpcpb::Op)| kvrpcpb::Mutation {
        op: op.into(),
        key,
        value: "value".into(),
        ..Default::default()
    };
    let ops = [kvrpcpb::Op::Put, kvrpcpb::Op::Del];
    let flush = |keys: Vec<Bytes>, primary_key| kvrpcpb::FlushRequest {
        mutations: keys.into_iter().zip(ops).map(mutation).collect(),
        primary_key,
        ..Default::default()
    };
    assert_eq!(
        sent(flush(keys(), "primary".into())),
        flush(stored_keys(), stored("primary")).into()
    );
    let flashback = |start_key, end_key| kvrpcpb::FlashbackToVersionRequest {
        start_key,
        end_key,
        ..Default::default()
    };
    assert_eq!(
        sent(flashback("start".into(), "".into())),
        flashback(stored("start"), "x\0\0\x08".into()).into()
    );
    let prepare = |start_key, end_key| kvrpcpb::PrepareFlashbackToVersionRequest {
        start_key,
        end_key,
        ..Default::default()
    };
    assert_eq!(
        sent(prepare("start".into(), "".into())),
        prepare(stored("start"), "x\0\0\x08".into()).into()
    );

    let get = |key| kvrpcpb::RawGetRequest {
        key,
        ..Default::default()
    };
    assert_eq!(sent(get("key".into())), get(stored("key")).into());
    let get = |keys| kvrpcpb::BufferBatchGetRequest {
        keys,
        ..Default::default()
    };
    assert_eq!(sent(get(keys())), get(stored_keys()).into());

    // The start of a compaction is a cursor of TiFlash, not a key. The keyspace has its own field.
    let compact = kvrpcpb::CompactRequest {
        start_key: "start".into(),
        ..Default::default()
    };
    let expected = kvrpcpb::CompactRequest {
        api_version: kvrpcpb::ApiVersion::V2.into(),
        keyspace: Some(kvrpcpb::compact_request::Keyspace::KeyspaceId(7)),
        ..compact.clone()
    };
    assert_eq!(sent(compact), expected.into());
}

#[test]
fn encode_v2_key_ranges() {
    let end = || Bytes::from_static(b"x\0\0\x08");
    let scan = |start_key, end_key, reverse| kvrpcpb::ScanRequest {
        start_key,
        end_key,
        reverse,
        ..Default::default()
    };
    for (start, stored_start) in [("", stored("")), ("a", stored("a"))] {
        for (bound, stored_end) in [("", end()), ("z", stored("z"))] {
            let start = Bytes::from(start);
            let bound = Bytes::from(bound);
            assert_eq!(
                sent(scan(start.clone(), bound.clone(), false)),
                scan(stored_start.clone(), stored_end.clone(), false).into()
            );
            assert_eq!(
                sent(scan(bound, start, true)),
                scan(stored_end, stored_start.clone(), true).into()
            );
        }
    }
    // The end of the last keyspace does not begin as its keys do.
    for reverse in [false, true] {
        let mut command = Command::from(scan("".into(), "".into(), reverse));
        command.add_prefixes(KeyCodec::new(KeyMode::Txn, Some(ID_MAX)));
        let Command::Scan(sent) = command else {
            panic!("{command:?}");
        };
        let mut start = sent.start_key;
        let mut end = sent.end_key;
        if reverse {
            std::mem::swap(&mut start, &mut end);
        }
        assert_eq!(start, b"x\xFF\xFF\xFF"[..]);
        assert!(end.starts_with(b"x\xFF\xFF\xFF\xFF") && end.len() > 7000);
    }
    // A range without an end goes on to the next one.
    let scans = |ranges: &[(&Bytes, &Bytes)], reverse| kvrpcpb::RawBatchScanRequest {
        ranges: ranges
            .iter()
            .map(|(start, end)| kvrpcpb::KeyRange {
                start_key: (*start).clone(),
                end_key: (*end).clone(),
            })
            .collect(),
        reverse,
        ..Default::default()
    };
    let [none, a, c, e] = ["", "a", "c", "e"].map(Bytes::from);
    let [first, stored_a, stored_c, stored_e] = ["", "a", "c", "e"].map(stored);
    let z = Bytes::from("z");
    let stored_z = stored("z");
    for (start, stored_start) in [(&none, &first), (&a, &stored_a)] {
        for (bound, stored_end) in [(&none, &end()), (&z, &stored_z)] {
            assert_eq!(
                sent(scans(&[(start, bound)], false)),
                scans(&[(stored_start, stored_end)], false).into()
            );
        }
    }
    let joined = [
        (&stored_a, &stored_c),
        (&stored_c, &stored_e),
        (&stored_e, &end()),
    ];
    assert_eq!(
        sent(scans(&[(&a, &none), (&c, &e), (&e, &none)], false)),
        scans(&joined, false).into()
    );
    assert_eq!(
        sent(scans(&[(&e, &none), (&c, &none)], true)),
        scans(&[(&stored_e, &stored_c), (&stored_c, &first)], true).into()
    );
    // What this client sends if a reverse scan has no end.
    let (from, to) = KeyRange::all().wire_bounds(true);
    assert_eq!(
        sent(scan(from, to, true)),
        scan(end(), stored(""), true).into()
    );
}

#[test]
fn encode_unknown_request() {
    let request = kvrpcpb::StoreSafeTsRequest::default();
    let mut command = Command::from(request.clone());
    command.add_prefixes(KeyCodec::new(KeyMode::Txn, None));
    assert_eq!(command, request.into());
    // TiKV compares the bounds with those of regions.
    let range = kvrpcpb::KeyRange {
        start_key: codec::encode(PREFIX),
        end_key: codec::encode(b"x\0\0\x08"),
    };
    let key_range = Some(range);
    assert_eq!(
        sent(kvrpcpb::StoreSafeTsRequest::default()),
        kvrpcpb::StoreSafeTsRequest { key_range }.into()
    );
}

#[test]
fn encode_mpp_request() {
    let task = |range: coprocessor::KeyRange| mpp::DispatchTaskRequest {
        regions: vec![coprocessor::RegionInfo {
            ranges: vec![range],
            ..Default::default()
        }],
        ..Default::default()
    };
    let range = |start, end| coprocessor::KeyRange { start, end };
    let meta = mpp::TaskMeta {
        api_version: kvrpcpb::ApiVersion::V2.into(),
        keyspace: Some(mpp::task_meta::Keyspace::KeyspaceId(7)),
        ..Default::default()
    };
    let expected = mpp::DispatchTaskRequest {
        meta: Some(meta.into()),
        ..task(range(stored("a"), stored("b")))
    };
    assert_eq!(sent(task(range("a".into(), "b".into()))), expected.into());
}

fn received(response: Response) -> Response {
    received_by(in_keyspace(), response).unwrap()
}

fn received_by(codec: KeyCodec, mut response: Response) -> Result<Response, TransportError> {
    response.remove_prefixes(codec, &"tikv".into())?;
    Ok(response)
}

/// A lock whose keys are made by `key`, with a shared one inside.
fn lock(key: fn(&str) -> Bytes) -> kvrpcpb::LockInfo {
    let lock = |name: &str| kvrpcpb::LockInfo {
        key: key(name),
        primary_lock: key("primary"),
        secondaries: vec![key("secondary")],
        ..Default::default()
    };
    kvrpcpb::LockInfo {
        shared_lock_infos: vec![lock("inner")],
        ..lock("outer")
    }
}

/// What TiKV says of versions; it leaves out keys that do not matter.
fn mvcc(key: fn(&str) -> Bytes) -> kvrpcpb::MvccInfo {
    let lock = kvrpcpb::MvccLock {
        primary: key("primary"),
        secondaries: vec![Bytes::new(), key("secondary")],
        ..Default::default()
    };
    kvrpcpb::MvccInfo {
        lock: Some(lock),
        ..Default::default()
    }
}

fn key_error(key: fn(&str) -> Bytes) -> kvrpcpb::KeyError {
    let wait = |key| tikv_proto::deadlock::WaitForEntry {
        key,
        ..Default::default()
    };
    kvrpcpb::KeyError {
        locked: Some(lock(key).into()),
        txn_lock_not_found: Some(kvrpcpb::TxnLockNotFound { key: key("k") }),
        primary_mismatch: Some(kvrpcpb::PrimaryMismatch {
            lock_info: Some(lock(key).into()),
        }),
        deadlock: Some(kvrpcpb::Deadlock {
            lock_key: key("k"),
            deadlock_key: key("d"),
            wait_chain: vec![wait(key("w"))],
            ..Default::default()
        }),
        debug_info: Some(kvrpcpb::DebugInfo {
            mvcc_info: vec![kvrpcpb::MvccDebugInfo {
                key: key("k"),
                mvcc: Some(mvcc(key).into()),
            }],
        }),
        ..Default::default()
    }
}

fn plain(key: &str) -> Bytes {
    key.to_owned().into()
}

#[test]
fn decode_key_error() {
    let response = |key| {
        Response::Get(kvrpcpb::GetResponse {
            error: Some(key_error(key).into()),
            ..Default::default()
        })
    };
    assert_eq!(received(response(stored)), response(plain));
    // Without a keyspace nothing is changed.
    let without = KeyCodec::new(KeyMode::Txn, None);
    assert_eq!(received_by(without, response(stored)), Ok(response(stored)));
}

#[test]
fn decode_mvcc_info_preserves_empty_lock_keys() {
    let response = |key| {
        let mut info = mvcc(key);
        info.lock.as_mut().unwrap().primary = Bytes::new();
        Response::MvccGetByKey(kvrpcpb::MvccGetByKeyResponse {
            info: Some(info.into()),
            ..Default::default()
        })
    };
    assert_eq!(received(response(stored)), response(plain));
}

/// A region error with the bounds of a region.
fn not_in_region(key: fn(&str) -> Bytes) -> Option<Box<errorpb::Error>> {
    let error = errorpb::KeyNotInRegion {
        key: key("k"),
        start_key: key("a"),
        end_key: key("z"),
        ..Default::default()
    };
    Some(Box::new(errorpb::Error {
        key_not_in_region: Some(error),
        ..Default::default()
    }))
}

fn bound(key: &str) -> Bytes {
    codec::encode(&stored(key))
}

#[test]
fn decode_response_hot_path_commands() {
    let flush = |error, key| {
        Response::Flush(kvrpcpb::FlushResponse {
            region_error: not_in_region(error),
            errors: vec![key_error(key)],
            ..Default::default()
        })
    };
    assert_eq!(received(flush(bound, stored)), flush(plain, plain));
    let get = |error, key: fn(&str) -> Bytes| {
        Response::BufferBatchGet(kvrpcpb::BufferBatchGetResponse {
            region_error: not_in_region(error),
            error: Some(key_error(key).into()),
            pairs: vec![kvrpcpb::KvPair {
                key: key("pair"),
                error: Some(key_error(key).into()),
                ..Default::default()
            }],
            ..Default::default()
        })
    };
    assert_eq!(received(get(bound, stored)), get(plain, plain));
}

#[test]
fn decode_response_second_wave_commands() {
    let wait = |key| tikv_proto::deadlock::WaitForEntry {
        key,
        ..Default::default()
    };
    let waits = |entries| {
        Response::GetLockWaitInfo(kvrpcpb::GetLockWaitInfoResponse {
            entries,
            ..Default::default()
        })
    };
    // Waits in other keyspaces are left out.
    let all = vec![wait("x\0\0\x08other".into()), wait(stored("own"))];
    assert_eq!(received(waits(all)), waits(vec![wait("own".into())]));
    let mvcc = |error, key: fn(&str) -> Bytes| {
        Response::MvccGetByStartTs(kvrpcpb::MvccGetByStartTsResponse {
            region_error: not_in_region(error),
            key: key("k"),
            info: Some(mvcc(key).into()),
            ..Default::default()
        })
    };
    assert_eq!(received(mvcc(bound, stored)), mvcc(plain, plain));

    // client-go also decodes `CheckLockObserver`, which TiKV does not serve any more.
    let others = |error: fn(&str) -> Bytes, key: fn(&str) -> Bytes| {
        [
            Response::GetLockWaitInfo(kvrpcpb::GetLockWaitInfoResponse {
                region_error: not_in_region(error),
                ..Default::default()
            }),
            Response::MvccGetByKey(kvrpcpb::MvccGetByKeyResponse {
                region_error: not_in_region(error),
                info: Some(self::mvcc(key).into()),
                ..Default::default()
            }),
            Response::FlashbackToVersion(kvrpcpb::FlashbackToVersionResponse {
                region_error: not_in_region(error),
                ..Default::default()
            }),
            Response::PrepareFlashbackToVersion(kvrpcpb::PrepareFlashbackToVersionResponse {
                region_error: not_in_region(error),
                ..Default::default()
            }),
            Response::Compact(kvrpcpb::CompactResponse {
                compacted_start_key: "start".into(),
                compacted_end_key: "end".into(),
                ..Default::default()
            }),
        ]
    };
    assert_eq!(others(bound, stored).map(received), others(plain, plain));
}

#[test]
fn a_key_of_another_keyspace_is_an_error() {
    let response = Response::ScanLock(kvrpcpb::ScanLockResponse {
        locks: vec![lock(|key| format!("x\0\0\x08{key}").into())],
        ..Default::default()
    });
    let error = received_by(in_keyspace(), response).unwrap_err();
    assert!(error.may_have_been_sent(), "{error}");
    assert!(!error.to_string().contains("outer"), "{error}");
}

fn refused(error: errorpb::Error) -> Response {
    Response::Get(kvrpcpb::GetResponse {
        region_error: Some(error.into()),
        ..Default::default()
    })
}

#[test]
fn decode_epoch_not_match() {
    let response = |regions: &[(u64, &str, &str)], key: fn(&str) -> Bytes| {
        let region = |(id, start, end): &(u64, &str, &str)| metapb::Region {
            id: *id,
            start_key: key(start),
            end_key: key(end),
            ..Default::default()
        };
        refused(errorpb::Error {
            epoch_not_match: Some(errorpb::EpochNotMatch {
                current_regions: regions.iter().map(region).collect(),
            }),
            ..Default::default()
        })
    };
    let before = "x\0\0\x01";
    let start = "x\0\0\x07";
    let inside = "x\0\0\x07a";
    let more = "x\0\0\x07b";
    let end = "x\0\0\x08";
    let after = "x\x01\0\0";
    let current = [
        (1, start, end),
        (2, before, after),
        (3, before, inside),
        (4, inside, more),
        // Outside of the keyspace.
        (5, before, start),
        (6, end, after),
    ];
    let own = [(1, "", ""), (2, "", ""), (3, "", "a"), (4, "a", "b")];
    let encoded = |key: &str| codec::encode(key.as_bytes());
    assert_eq!(received(response(&current, encoded)), response(&own, plain));
    // Without a keyspace the bounds are decoded, too.
    let without = KeyCodec::new(KeyMode::Txn, None);
    assert_eq!(
        received_by(without, response(&current, encoded)),
        Ok(response(&current, plain))
    );
}

#[test]
fn decode_bucket_keys() {
    let before = ["x\0\0\x06a", "x\0\0\x06b"];
    let own = ["x\0\0\x07", "x\0\0\x07a", "x\0\0\x07b", "x\0\0\x07c"];
    let after = ["x\0\0\x08", "x\0\0\x08a"];
    for keys in [
        [&before[..], &own[1..], &after].concat(),
        [&before[..], &own, &[""]].concat(),
        [&[""], &before[..], &own, &[""]].concat(),
    ] {
        let keys = keys.iter().map(|key| {
            if key.is_empty() {
                Bytes::new()
            } else {
                codec::encode(key.as_bytes())
            }
        });
        let error = errorpb::BucketVersionNotMatch {
            version: 1,
            keys: keys.collect(),
        };
        let mut response = received(refused(errorpb::Error {
            bucket_version_not_match: Some(error),
            ..Default::default()
        }));
        let error = response.take_region_error().unwrap();
        let keys = error.bucket_version_not_match.unwrap().keys;
        let buckets = Buckets::new(1, keys.into_iter().map(Key::from).collect());
        let expected: [KeyRange; 4] = [
            (.."a").into(),
            ("a".."b").into(),
            ("b".."c").into(),
            ("c"..).into(),
        ];
        assert_eq!(buckets.cut(&KeyRange::all()), expected);
    }
}
