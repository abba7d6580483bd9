//! A request that a server has received, and the names of commands.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use prost_types::FileDescriptorSet;
use tikv_core::Key;
use tikv_core::wire::Command;
use tikv_mock::RequestInfo;

/// A request that has arrived at a store or at PD.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    /// The store that has received it; `None` for PD.
    pub store: Option<u64>,
    /// The whole request, with its context.
    pub message: Command,
    /// Its keys, without the keyspace prefix. For a scan, the start key.
    pub keys: Vec<Key>,
}

impl Request {
    pub(super) fn new(request: &RequestInfo<'_>) -> Self {
        Request {
            store: request.store,
            message: request.message.clone(),
            keys: request.keys(),
        }
    }

    /// Whether this is a get with which the client checks a route.
    pub fn is_test_read(&self) -> bool {
        let context = match &self.message {
            Command::Get(get) => get.context.as_ref(),
            Command::RawGet(get) => get.context.as_ref(),
            _ => None,
        };
        context.is_some_and(|it| it.request_source == "route_check")
    }

    /// Whether this is a command of that [name](command_name).
    #[track_caller]
    pub fn is(&self, name: &str) -> bool {
        self.message.label() == command_name(name)
    }

    /// Whether this is a command of one of these [names](command_name).
    #[track_caller]
    pub fn is_any(&self, names: &[&str]) -> bool {
        check_names(names);
        names.contains(&self.message.label())
    }
}

/// Returns `name`, which is a variant of [`Command`].
///
/// # Panics
///
/// If no such request can reach a record or a rule: the name is unknown, or that of a stream.
#[track_caller]
pub fn command_name(name: &str) -> &str {
    assert!(
        NAMES.contains(name),
        "{name:?} is not the name of a unary command"
    );
    name
}

#[track_caller]
pub(super) fn check_names(names: &[&str]) {
    for name in names {
        command_name(name);
    }
}

/// The core has no list of its commands, but it decodes a request for the path of each.
static NAMES: LazyLock<BTreeSet<&str>> = LazyLock::new(|| {
    let descriptors = FileDescriptorSet::decode(tikv_proto::FILE_DESCRIPTOR_SET);
    let mut paths = Vec::new();
    for file in descriptors.expect("the build has encoded them").file {
        for service in &file.service {
            let prefix = format!("/{}.{}", file.package(), service.name());
            let methods = service.method.iter();
            paths.extend(methods.map(|method| format!("{prefix}/{}", method.name())));
        }
    }
    let decode = |path: &String| Command::decode_request(path, Bytes::new())?.ok();
    let without_descriptor = [
        Command::HealthCheck(Default::default()),
        Command::EtcdRange(Default::default()),
    ];
    let commands = paths.iter().filter_map(decode).chain(without_descriptor);
    // Except over gRPC, the coprocessor's stream is served like a unary call.
    let is_served = |it: &Command| matches!(it, Command::CoprocessorStream(_));
    let unary = commands.filter(|command| !command.is_streamed() || is_served(command));
    unary.map(|command| command.label()).collect()
});
