//! Brief failures of the etcd in which PD keeps its data. Each handler of PD reports them in its
//! own way, and a write that has failed may have been applied.
//!
//! Deliberately absent: failures of watches. A slow etcd is in `service_times`.

use std::sync::Arc;

use prost::Message;
use serde_json::json;
use tikv_core::HttpRequest;
use tikv_core::driver::TransportError;
use tikv_core::wire::{Command, Response};
use tikv_proto::meta_storagepb;
use tikv_proto::pdpb::{self, ErrorType};

use crate::address_book::Node;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::request::{self, pd_http};
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::SimState;
use crate::sim::trace::coverage::CoveragePoint;

const TIMED_OUT: &str = "etcdserver: request timed out";
/// The errors of etcd's client.
pub(crate) const CAUSES: [&str; 3] = [
    TIMED_OUT,
    "etcdserver: leader changed",
    "context deadline exceeded",
];

/// The place of the error in the response of a handler.
#[derive(Clone, Copy)]
enum Place {
    Header(ErrorType),
    MetadataHeader,
    /// Each item of the global configuration has an error.
    Items,
    Status(GrpcCode),
}

/// The operation of PD's storage that fails, which determines the text.
#[derive(Clone, Copy)]
enum Operation {
    Get,
    Put,
    Delete,
    MemberList,
    IdRange,
    /// PD passes etcd's error on as it is.
    Direct,
}

/// Whether a request takes effect although it fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Never,
    Maybe,
    /// PD changes its memory before it writes to etcd.
    Always,
}

impl Operation {
    fn message(self, cause: &str) -> String {
        let code = match self {
            Operation::Get => "ErrEtcdKVGet",
            Operation::Put => "ErrEtcdKVPut",
            Operation::Delete => "ErrEtcdKVDelete",
            Operation::MemberList => "ErrEtcdMemberList",
            Operation::IdRange => {
                let text = "internal etcd transaction error occurred";
                return format!("[PD:etcd:ErrEtcdTxnInternal]{text}: {cause}");
            }
            Operation::Direct => return cause.to_owned(),
        };
        // PD's `GenWithStackByCause` has the cause twice.
        format!("[PD:etcd:{code}]{cause}: {cause}")
    }
}

/// The failure of the handler of a request; `None` if it needs no etcd. (PD: `grpc_service.go` of
/// the server, `metastorage` and `resourcemanager`; `keyspace_service.go`; `gc_service.go`)
fn failure_of(command: &Command) -> Option<(Place, Operation, Effect)> {
    use self::Effect::{Always, Maybe, Never};
    use self::Operation::{Delete, Direct, Get, IdRange, MemberList, Put};
    const HEADER: Place = Place::Header(ErrorType::Unknown);
    const STATUS: Place = Place::Status(GrpcCode::Unknown);
    Some(match command {
        Command::GetMembers(_) => (HEADER, MemberList, Never),
        Command::AllocId(_) => (HEADER, IdRange, Never),
        Command::SetExternalTimestamp(_) => (Place::Header(ErrorType::InvalidValue), Put, Always),
        Command::GetGcSafePoint(_) => (STATUS, Get, Never),
        Command::UpdateGcSafePoint(_) | Command::UpdateServiceGcSafePoint(_) => {
            (STATUS, Put, Maybe)
        }
        Command::LoadKeyspace(_)
        | Command::GetAllKeyspaces(_)
        | Command::GetGcState(_)
        | Command::GetAllKeyspacesGcStates(_) => (HEADER, Get, Never),
        Command::UpdateKeyspaceState(_)
        | Command::AdvanceTxnSafePoint(_)
        | Command::AdvanceGcSafePoint(_)
        | Command::SetGcBarrier(_)
        | Command::DeleteGcBarrier(_)
        | Command::SetGlobalGcBarrier(_)
        | Command::DeleteGlobalGcBarrier(_) => (HEADER, Direct, Maybe),
        Command::LoadGlobalConfig(load) if !load.names.is_empty() => (Place::Items, Direct, Never),
        Command::LoadGlobalConfig(_) => (STATUS, Direct, Never),
        Command::StoreGlobalConfig(_) => (STATUS, Direct, Maybe),
        Command::GetMetadata(_) => (Place::MetadataHeader, Direct, Never),
        Command::PutMetadata(_) | Command::DeleteMetadata(_) => {
            (Place::MetadataHeader, Direct, Maybe)
        }
        Command::AddResourceGroup(_) => (STATUS, Put, Maybe),
        Command::ModifyResourceGroup(_) => (STATUS, Put, Always),
        Command::DeleteResourceGroup(_) => (STATUS, Delete, Maybe),
        Command::EtcdRange(_) => (Place::Status(GrpcCode::Unavailable), Direct, Never),
        _ => return None,
    })
}

/// Whether the handler of a request waits for etcd.
pub(crate) fn needs_etcd(command: &Command) -> bool {
    failure_of(command).is_some()
}

/// Whether a member executes a request although it is not the leader.
fn is_served_by_followers(command: &Command) -> bool {
    matches!(
        command,
        Command::GetMembers(_)
            | Command::EtcdRange(_)
            | Command::LoadGlobalConfig(_)
            | Command::StoreGlobalConfig(_)
    )
}

/// The response of a handler that has failed with this message.
fn report(
    command: &Command,
    place: Place,
    cluster_id: u64,
    message: String,
) -> Result<Response, GrpcError> {
    let error = |kind: ErrorType| pdpb::Error {
        r#type: kind.into(),
        message: message.clone(),
    };
    // The header is the first field of all responses that have one.
    let encoded = match place {
        Place::Status(code) => return Err(GrpcError::new(code, message)),
        Place::Header(kind) => pdpb::GetMembersResponse {
            header: Some(pdpb::ResponseHeader {
                cluster_id,
                error: Some(error(kind)),
            }),
            ..Default::default()
        }
        .encode_to_vec(),
        Place::MetadataHeader => meta_storagepb::GetResponse {
            header: Some(meta_storagepb::ResponseHeader {
                cluster_id,
                error: Some(meta_storagepb::Error {
                    r#type: meta_storagepb::ErrorType::Unknown.into(),
                    message,
                }),
                ..Default::default()
            }),
            ..Default::default()
        }
        .encode_to_vec(),
        Place::Items => {
            let names = match command {
                Command::LoadGlobalConfig(load) => &load.names[..],
                _ => &[],
            };
            let item = |name: &String| pdpb::GlobalConfigItem {
                name: name.clone(),
                error: Some(error(ErrorType::Unknown)),
                ..Default::default()
            };
            let items = names.iter().map(item).collect();
            pdpb::LoadGlobalConfigResponse { items, revision: 0 }.encode_to_vec()
        }
    };
    let decoded = command.decode_response(encoded.into());
    decoded.map_err(|error| GrpcError::new(GrpcCode::Unknown, error.to_string()))
}

/// As [`failure_of`], for the HTTP API, whose handlers all return the status 500.
fn http_failure_of(request: &HttpRequest) -> Option<(Operation, Effect)> {
    let path = request.path.strip_prefix("/pd/api/")?.split('?').next()?;
    let path: Vec<&str> = path.split('/').collect();
    Some(match (&*request.method, &path[..]) {
        ("GET", ["v1", "gc", "safepoint"] | ["v2", "keyspaces", ..]) => {
            (Operation::Get, Effect::Never)
        }
        ("GET", ["v1", "health"]) => (Operation::MemberList, Effect::Never),
        ("DELETE", ["v1", "gc", "safepoint", _]) => (Operation::Delete, Effect::Maybe),
        _ => return None,
    })
}

impl SimState {
    /// Draws whether etcd fails now. Returns its error, and whether the request is applied.
    fn draw_etcd_failure(&mut self, effect: Effect) -> Option<(&'static str, bool)> {
        let rng = self.fault_events.rng(Fault::EtcdFailure);
        if self.now >= self.faults.pd.etcd_failing_until || rng.below(4) == 0 {
            return None;
        }
        self.recorder.hit(CoveragePoint::EtcdFailed);
        let is_applied = effect == Effect::Always || (effect == Effect::Maybe && rng.bool());
        Some((CAUSES[rng.index(CAUSES.len())], is_applied))
    }

    /// The response of a member of PD whose etcd fails during a request, if it does.
    pub(crate) fn etcd_error_for(
        &mut self,
        node: Node,
        command: &Command,
        address: &Arc<str>,
    ) -> Option<Result<Response, TransportError>> {
        let Node::Pd(member) = node else {
            return None;
        };
        let (place, operation, effect) = failure_of(command)?;
        let pd = self.cluster.pd();
        pd.check_method(member, command.path()).ok()?;
        if pd.leader() != Some(member) && !is_served_by_followers(command) {
            return None;
        }
        let (cause, is_applied) = self.draw_etcd_failure(effect)?;
        if is_applied {
            let now_ms = self.now_ms();
            // The client gets the failure instead.
            let _ = request::handle_pd_request(&mut self.cluster, now_ms, member, command.clone());
        }
        let message = match command {
            // The request is etcd's own, so no client of etcd is involved.
            Command::EtcdRange(_) => TIMED_OUT.to_owned(),
            _ => operation.message(cause),
        };
        let response = report(command, place, self.cluster.config().cluster_id, message);
        Some(response.map_err(|error| request::to_transport_error(address, error)))
    }

    /// The JSON body of the status 500, if etcd fails during a request to the HTTP API.
    pub(super) fn etcd_http_error_for(&mut self, request: &HttpRequest) -> Option<String> {
        let (operation, effect) = http_failure_of(request)?;
        let (cause, is_applied) = self.draw_etcd_failure(effect)?;
        if is_applied {
            let now_ms = self.now_ms();
            pd_http::call(&mut self.cluster, now_ms, request);
        }
        Some(json!(operation.message(cause)).to_string())
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::keyspacepb::LoadKeyspaceRequest;

    use super::*;

    #[test]
    fn each_handler_reports_a_failure_in_its_own_way() {
        let by_names = pdpb::LoadGlobalConfigRequest {
            names: vec!["a".into()],
            ..Default::default()
        };
        let (twice, once) = ("[PD:etcd:ErrEtcdKVGet]late: late", "\"late\"");
        for (command, expected) in [
            (
                Command::LoadKeyspace(LoadKeyspaceRequest::default()),
                Some(("Ok(LoadKeyspace(", twice)),
            ),
            (
                Command::GetGcSafePoint(Default::default()),
                Some(("Err(", twice)),
            ),
            (
                Command::PutMetadata(Default::default()),
                Some(("Ok(PutMetadata(", once)),
            ),
            (
                Command::LoadGlobalConfig(by_names),
                Some(("Ok(LoadGlobalConfig(", once)),
            ),
            (Command::GetStore(Default::default()), None),
        ] {
            let found = failure_of(&command).map(|(place, operation, _)| {
                let response = report(&command, place, 1, operation.message("late"));
                format!("{response:?}")
            });
            assert_eq!(found.is_some(), expected.is_some(), "{found:?}");
            if let Some((found, (start, text))) = found.zip(expected) {
                assert!(found.starts_with(start) && found.contains(text), "{found}");
            }
        }
    }
}
