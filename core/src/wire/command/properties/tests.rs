//! Compares the properties of every request with `recorded.txt`, so that a review sees each change
//! of a rule. The requests and responses are filled by reflection: a key has the name of its field,
//! and a number is the field's number.

use std::fmt::Write;

use bytes::Bytes;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, Value};
use tikv_proto::kvrpcpb::Op;

use super::*;
use crate::base::Feature;
use crate::wire::command::PATHS;

/// Has the texts with which TiKV reports a timeout, in a key error and in a raw request.
const TIMEOUT: &str = "timeout after 20s, Error(Kv(Error(Timeout(20s))))";
const FEATURES: [Feature; 5] = [
    Feature::PipelinedTransactions,
    Feature::SharedLocks,
    Feature::ReadCommitTimestamps,
    Feature::CompareAndDelete,
    Feature::CoprocessorLimits,
];
const HAZARDS: [Hazard; 8] = [
    Hazard::EmptyBound,
    Hazard::NoWrite,
    Hazard::NoLock,
    Hazard::NoTransaction,
    Hazard::NoPlan,
    Hazard::NeedsTtl,
    Hazard::NeedsApiVersion,
    Hazard::NeedsTiflash,
];

/// A message with a value in every field. With `has_flags`, each flag is set, and each mutation is
/// a shared lock.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "no rule reads fields of other kinds"
)]
fn filled(of: &MessageDescriptor, has_flags: bool, depth: u64) -> DynamicMessage {
    let mut message = DynamicMessage::new(of.clone());
    for field in of.fields() {
        let value = match field.kind() {
            Kind::Bytes => Value::Bytes(field.name().to_owned().into()),
            Kind::String => Value::String(TIMEOUT.into()),
            Kind::Uint64 => Value::U64(100 * depth + u64::from(field.number())),
            Kind::Uint32 => Value::U32(field.number()),
            Kind::Bool => Value::Bool(has_flags),
            Kind::Enum(_) if has_flags && field.name() == "op" => {
                Value::EnumNumber(Op::SharedLock.into())
            }
            Kind::Message(inner) if !field.is_map() && depth < 2 => {
                Value::Message(filled(&inner, has_flags, depth + 1))
            }
            _ => continue,
        };
        if field.is_list() {
            message.set_field(&field, Value::List(vec![value]));
        } else {
            message.set_field(&field, value);
        }
    }
    message
}

/// The properties that a request has, as a line of `recorded.txt` without the request's name.
fn describe(path: &str, pool: &DescriptorPool, has_flags: bool) -> (&'static str, String) {
    let (service, method) = path[1..].split_once('/').unwrap();
    let service = pool.get_service_by_name(service);
    let method = service.and_then(|it| it.methods().find(|it| it.name() == method));
    let bytes = |of: Option<MessageDescriptor>| {
        let message = of.map(|it| filled(&it, has_flags, 0).encode_to_vec());
        Bytes::from(message.unwrap_or_default())
    };
    let input = method.as_ref().map(|it| it.input());
    let command = Command::decode_request(path, bytes(input.clone()));
    let command = command.unwrap().unwrap();
    let response = command.decode_response(bytes(method.map(|it| it.output())));
    let response = response.unwrap();

    let field_name = |number: u64| {
        let field = input.as_ref().and_then(|it| it.get_field(number as u32));
        field.map_or(format!("#{number}"), |it| it.name().to_owned())
    };
    let names = |keys: Vec<&Bytes>| {
        let names = keys.into_iter().map(|key| String::from_utf8_lossy(key));
        names.collect::<Vec<_>>().join("+")
    };
    let mut facts = vec![format!("{:?}", command.kind())];
    let mut state = |name: &str, value: String| {
        if value == "true" {
            facts.push(name.to_owned());
        } else if !["", "false", "0", "#0"].contains(&value.as_str()) {
            facts.push(format!("{name}={value}"));
        }
    };
    state("read", command.is_read().to_string());
    state("streamed", command.is_streamed().to_string());
    state("takes_locks", command.takes_locks().to_string());
    state("maintains_locks", command.maintains_locks().to_string());
    state("ignores_limit", command.ignores_limit().to_string());
    state("overdue", format!("{:?}", command.when_overdue()));
    state("keys", names(command.keys().collect()));
    state("movable_keys", names(command.movable_keys()));
    state("start_ts", field_name(command.start_ts().unwrap_or(0)));
    state("reads_at", field_name(command.read_version()));
    state("newest", field_name(command.newest_timestamp().as_u64()));
    let exact = command.exactly_checked_timestamp().unwrap_or_default();
    state("exact", field_name(exact.as_u64()));
    if let Some((start_ts, commit_ts)) = command.undetermined_timestamps() {
        let timestamps = [start_ts, commit_ts].map(|ts| field_name(ts.as_u64()));
        state("undetermined", timestamps.join("+"));
    }
    for feature in FEATURES {
        state(&format!("{feature:?}"), command.uses(feature).to_string());
    }
    for hazard in HAZARDS {
        state(&format!("{hazard:?}"), command.has(hazard).to_string());
    }
    state("written", command.written_bytes().to_string());
    state("several_rows", command.reads_several_rows().to_string());
    state("refusal", response.refusal_text().is_some().to_string());
    state(
        "snapshot_timeout",
        response.is_snapshot_timeout().to_string(),
    );
    state("details", response.exec_details().is_some().to_string());
    state("forwarded", command.is_forwarded().to_string());
    state("any_member", command.is_served_by_any_member().to_string());
    state("any_cluster", command.lacks_cluster_check().to_string());
    state("reads_etcd", command.reads_etcd().to_string());
    (command.label(), facts.join(" "))
}

#[test]
fn every_request_has_its_recorded_properties() {
    let pool = DescriptorPool::decode(tikv_proto::FILE_DESCRIPTOR_SET).unwrap();
    let mut found = String::new();
    for path in PATHS {
        let (label, plain) = describe(path, &pool, false);
        writeln!(found, "{label}: {plain}").unwrap();
        let (_, with_flags) = describe(path, &pool, true);
        if with_flags != plain {
            writeln!(found, "{label} with all flags: {with_flags}").unwrap();
        }
    }
    let recorded = include_str!("recorded.txt");
    let is_new = |line: &&str| !recorded.lines().any(|old| old == *line);
    let new_lines = Vec::from_iter(found.lines().filter(is_new)).join("\n");
    assert!(
        new_lines.is_empty(),
        "if these lines are right, write them into recorded.txt:\n{new_lines}"
    );
    assert_eq!(found.lines().count(), recorded.lines().count());
}
