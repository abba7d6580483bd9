//! Records requests to stores, in the form of the data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, ReflectMessage, Value as Field,
};
use serde_json::{Value, json};
use tikv_core::wire::{Command, encode_request};

use crate::ClientRecord;

/// Fields of the context that the data does not have. client-go also sends a keyspace that stands for none, an
/// empty context of resource control, and flags for a trace although there is none.
const NOT_COMPARED: [&str; 4] = ["cluster_id", "peer", "region_epoch", "region_id"];

/// The requests to stores since the last call.
pub(super) fn take_requests(record: &ClientRecord) -> Vec<Value> {
    record.requests.take_selected(|sent| {
        // The number of test reads during a backoff depends on its jitter.
        if sent.context.request_source == "route_check" {
            return None;
        }
        let mut command = sent.command.clone();
        command.set_context(Box::new(sent.context.clone()));
        Some(request(sent.store?, &command))
    })
}

static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(tikv_proto::FILE_DESCRIPTOR_SET).expect("descriptors"));

fn request(store: u64, command: &Command) -> Value {
    let name = command.path().rsplit('/').next().expect("a method");
    let service = DESCRIPTORS
        .get_service_by_name("tikvpb.Tikv")
        .expect("the service");
    let method = service
        .methods()
        .find(|method| method.name() == name)
        .expect("a method");
    let decoded = DynamicMessage::decode(method.input(), encode_request(None, command));
    json!({"store": store, "method": name, "request": message(&decoded.expect("a request"))})
}

fn message(message: &DynamicMessage) -> Value {
    let is_context = message.descriptor().name() == "Context";
    let fields = message
        .fields()
        .filter(|(field, _)| !is_context || !NOT_COMPARED.contains(&field.name()));
    Value::Object(
        fields
            .map(|(field, it)| (field.name().to_owned(), value(&field, it)))
            .collect(),
    )
}

fn value(field: &FieldDescriptor, content: &Field) -> Value {
    match (content, field.name()) {
        (Field::U64(u64::MAX), _) => json!("MAX"),
        // These depend on the clock.
        (Field::U64(_), "max_commit_ts" | "current_ts") | (Field::I64(1..), "wait_timeout") => {
            json!("~")
        }
        (Field::U64(ms), "lock_ttl" | "advise_lock_ttl") => json!(format!("~{}", ms / 1000 * 1000)),
        (Field::Bool(is), _) => json!(is),
        (Field::U32(number), _) => json!(number),
        (Field::U64(number), _) => json!(number),
        (Field::I64(number), _) => json!(number),
        (Field::String(text), _) => json!(text),
        (Field::Bytes(bytes), _) if bytes.len() > 100 => json!(format!("{} bytes", bytes.len())),
        (Field::Bytes(bytes), _) => json!(bytes.escape_ascii().to_string()),
        (Field::EnumNumber(number), _) => match field.kind() {
            Kind::Enum(kind) => json!(kind.get_value(*number).expect("it is known").name()),
            other => panic!("{other:?} is no enum"),
        },
        (Field::List(items), _) if items.len() > 100 => json!(format!("{} in all", items.len())),
        (Field::List(items), _) => items.iter().map(|item| value(field, item)).collect(),
        (Field::Message(inner), _) => message(inner),
        (other, name) => panic!("{name}: {other:?}"),
    }
}

/// Replaces timestamps by `ts1`, `ts2` and so on, in the order in which they appear. The successor of another one
/// is `ts1+1`.
pub(super) fn name_timestamps(requests: &mut [Value]) {
    let mut places = Vec::new();
    requests
        .iter_mut()
        .for_each(|request| find_timestamps(request, &mut places));
    let all: BTreeSet<u64> = places.iter().map(|(ts, _)| *ts).collect();
    let mut numbers = BTreeMap::new();
    for (ts, place) in places {
        let (base, suffix) = if all.contains(&(ts - 1)) {
            (ts - 1, "+1")
        } else {
            (ts, "")
        };
        let next = numbers.len() + 1;
        *place = json!(format!("ts{}{suffix}", numbers.entry(base).or_insert(next)));
    }
}

fn find_timestamps<'a>(value: &'a mut Value, found: &mut Vec<(u64, &'a mut Value)>) {
    if let Some(ts) = value.as_u64().filter(|number| *number > 1 << 50) {
        return found.push((ts, value));
    }
    match value {
        Value::Array(items) => items.iter_mut().for_each(|it| find_timestamps(it, found)),
        Value::Object(fields) => fields
            .values_mut()
            .for_each(|it| find_timestamps(it, found)),
        _ => {}
    }
}
