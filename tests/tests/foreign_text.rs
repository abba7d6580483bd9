//! No text of a server or of the application reaches a message, the log or a label as it is.
//!
//! The responses are made from the protocol's descriptors, so a new field is tried, too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, Value};
use tikv::error::needs_escape;
use tikv::request::Command;
use tikv::{Error, KeyRange, RequestSource, ResourceGroup};
use tikv_mock::server::GrpcCluster;
use tikv_tests::kit::{Record, Requests, two_phase};

use crate::logs::logged_by;
use crate::metrics::scene::{Scene, reply, run, writing};

const TEXT: &str = "ü\r\n\x1b[2J\u{9b}\u{2028}\u{202e}";
const ESCAPED: &str = r"ü\r\n\x1b[2J\u{9b}\u{2028}\u{202e}";

fn long_text() -> String {
    format!("{TEXT}{}{TEXT}", "x".repeat(5000))
}

/// Asserts that all texts are escaped and short, and that some have quoted [`TEXT`].
#[track_caller]
fn assert_escaped(texts: &[String]) {
    for text in texts {
        assert!(
            !text.contains(needs_escape) && text.len() <= 4096,
            "{text:?}"
        );
    }
    assert!(texts.iter().any(|text| text.contains(ESCAPED)), "{texts:?}");
}

#[derive(Clone, Copy, PartialEq)]
enum Client {
    Raw,
    Transactional,
}

/// Makes calls of each kind with these clients, and returns their errors.
async fn application(scene: &Scene, clients: &[Client]) -> Vec<Error> {
    let mut config = scene.config.clone();
    (config.timeout, config.grpc.connections) = (Some(Duration::from_millis(300)), 1);
    config.connect_timeout = Duration::from_millis(300);
    let pd = || scene.served.pd_endpoints();
    let mut errors = Vec::new();
    let calls = async {
        if clients.contains(&Client::Raw) {
            let raw = config.clone().connect_raw(pd()).await?.with_atomic();
            errors.extend(raw.put("r", "1").await.err());
            errors.extend(raw.batch_get(["r", "s"]).await.err());
            errors.extend(raw.compare_and_swap("r", None, "2").await.err());
            errors.extend(raw.scan("r"..).into_vec().await.err());
        }
        if !clients.contains(&Client::Transactional) {
            return Ok(());
        }
        let client = config.clone().connect(pd()).await?;
        let group = ResourceGroup::new("group", 1);
        errors.extend(client.pd().put_resource_group(group).await.err());
        errors.extend(client.gc().status().await.err());
        errors.extend(client.regions().check_stores().await.err());
        errors.extend(client.get("a").await.err());
        let snapshot = client.snapshot().await?;
        errors.extend(
            snapshot
                .scan(KeyRange::from("a".."c"))
                .into_vec()
                .await
                .err(),
        );
        errors.extend(
            writing(&client, two_phase(), &["a"])
                .await
                .commit()
                .await
                .err(),
        );
        let txn = client.begin_pessimistic().await?;
        errors.extend(txn.put("b", "1").await.err());
        txn.rollback().await
    };
    let last = calls.await.err();
    errors.extend(last);
    errors
}

/// A value with the text in all strings and bytes down to this depth, if it has any.
fn filled(field: &FieldDescriptor, depth: u32) -> Option<Value> {
    let value = match field.kind() {
        Kind::String => Value::String(long_text()),
        Kind::Bytes => Value::Bytes(TEXT.into()),
        Kind::Message(kind) if depth > 0 && !field.is_map() => {
            let mut message = DynamicMessage::new(kind.clone());
            for inner in kind.fields() {
                if let Some(value) = filled(&inner, depth - 1) {
                    message.set_field(&inner, value);
                }
            }
            Value::Message(message)
        }
        _ => return None,
    };
    Some(in_field(field, value))
}

fn in_field(field: &FieldDescriptor, value: Value) -> Value {
    match field.is_list() {
        true => Value::List(vec![value]),
        false => value,
    }
}

/// The values to try in a field of a response. Each sets one part of it, since a client reads only
/// the first error that it finds. Parts that are in `tried` are left out.
fn values(field: &FieldDescriptor, tried: &mut BTreeSet<String>) -> Vec<Value> {
    let Kind::Message(kind) = field.kind() else {
        return Vec::from_iter(filled(field, 0));
    };
    let mut values = Vec::new();
    for part in kind.fields().filter(|_| !field.is_map()) {
        let Some(value) = filled(&part, 2).filter(|_| tried.insert(part.full_name().into())) else {
            continue;
        };
        let mut message = DynamicMessage::new(kind.clone());
        if kind.full_name() == "errorpb.Error" {
            message.set_field_by_name("message", Value::String(long_text()));
        }
        message.set_field(&part, value);
        values.push(in_field(field, Value::Message(message)));
    }
    values
}

#[test]
fn every_text_in_a_response_is_escaped() {
    let pool = DescriptorPool::decode(tikv_proto::FILE_DESCRIPTOR_SET).unwrap();
    let commands = Record::<(Client, Command)>::default();
    for client in [Client::Raw, Client::Transactional] {
        run(async |_| {
            let scene = Scene::small().await;
            let requests = Requests::record(&scene.cluster);
            assert_eq!(application(&scene, &[client]).await, []);
            for request in requests.take() {
                commands.push((client, request.message));
            }
        });
    }
    // A client that does not send a command never sees its response.
    let mut senders: BTreeMap<&str, Vec<Client>> = BTreeMap::new();
    let mut by_name = BTreeMap::new();
    for (client, command) in commands.take() {
        senders.entry(command.label()).or_default().push(client);
        by_name.insert(command.label(), command);
    }
    let (mut responses, mut tried) = (Vec::new(), BTreeSet::new());
    for (name, command) in by_name {
        let (service, method) = command.path()[1..].split_once('/').unwrap();
        let service = pool.get_service_by_name(service).expect(service);
        let kind = service
            .methods()
            .find(|it| it.name() == method)
            .unwrap()
            .output();
        // Each command reads key errors and headers in its own way.
        tried.retain(|it: &String| !it.contains(".KeyError.") && !it.contains(".ResponseHeader."));
        for field in kind.fields() {
            for value in values(&field, &mut tried) {
                let mut response = DynamicMessage::new(kind.clone());
                response.set_field(&field, value);
                let response = command.decode_response(response.encode_to_vec().into());
                responses.push((name, response.unwrap()));
            }
        }
    }
    assert!(responses.len() > 100, "{}", responses.len());

    let (mut messages, mut labels) = (Vec::new(), Vec::new());
    let log = logged_by(|| {
        let scrape = run(async |_| {
            for (name, response) in responses {
                let scene = Scene::start(GrpcCluster::builder().stores(1)).await;
                scene.fail_all(name, reply(response));
                for error in application(&scene, &senders[name]).await {
                    messages.push(error.to_string());
                    let of_layer = tikv_client::Error::from(error).to_string();
                    assert!(!of_layer.contains(needs_escape), "{name}: {of_layer:?}");
                }
                scene.served.stop().await;
            }
        });
        let series = scrape.samples.into_iter();
        labels.extend(series.flat_map(|(it, _)| it.labels.into_values().flatten()));
    });
    assert_escaped(&messages);
    assert_escaped(&log);
    assert!(!labels.iter().any(|label| label.contains(needs_escape)));
}

#[test]
fn names_are_escaped_in_messages_and_exact_in_fields() {
    run(async |_| {
        let scene = Scene::small().await;
        let mut config = scene.config.clone();
        config.keyspace = Some(TEXT.into());
        let error = config
            .connect(scene.served.pd_endpoints())
            .await
            .unwrap_err();
        assert_escaped(&[error.to_string()]);
    });
    let error = Error::KeyspaceNotFound {
        name: long_text().into(),
    };
    assert_escaped(&[error.to_string()]);
    assert!(error.to_string().ends_with("storage.api-version = 2"));
    let of_layer = tikv_client::Error::from(Error::KeyspaceNotFound { name: TEXT.into() });
    assert_escaped(&[of_layer.to_string()]);
    assert!(matches!(of_layer, tikv_client::Error::KeyspaceNotFound(name) if name == TEXT));
    let error = tikv_client::ColumnFamily::try_from(TEXT).unwrap_err();
    assert_escaped(&[error.to_string()]);
}

#[test]
fn a_barrier_is_escaped_in_the_log_and_a_source_in_labels() {
    let log = logged_by(|| {
        run(async |exporter| {
            let scene = Scene::small().await;
            let client = scene.client().await;
            let named = client.with_request_source(RequestSource::external(TEXT));
            named.get("a").await.unwrap();
            let text = exporter.0.render();
            assert!(text.contains("u{202e}") && !text.contains('\u{202e}'));

            let (gc, now) = (client.gc(), client.current_timestamp().await.unwrap());
            let _barrier = gc
                .barrier(TEXT, now, Duration::from_secs(3600))
                .await
                .unwrap();
            tokio::time::sleep(Duration::from_secs(2)).await;
            gc.run(Duration::from_secs(1)).await.unwrap();
        });
    });
    assert!(log.iter().any(|field| field.contains(r"ü\r\n")), "{log:?}");
    assert!(
        !log.iter().any(|field| field.contains(needs_escape)),
        "{log:?}"
    );
}
