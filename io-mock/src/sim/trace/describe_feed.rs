//! Describes the messages of the change data service for the event log.

use tikv_core::Key;
use tikv_proto::cdcpb::change_data_request::Request;
use tikv_proto::cdcpb::event::{self, LogType, Row};
use tikv_proto::cdcpb::{self, ChangeDataEvent, ChangeDataRequest};

use crate::cluster::change_data::CallEnd;

pub(crate) fn request(request: &ChangeDataRequest) -> String {
    let pair = format!("r{}#{}", request.region_id, request.request_id);
    match request.request {
        Some(Request::Deregister(_)) => format!("deregister {pair}"),
        Some(Request::Register(_)) | None => {
            format!("register {pair} after {}", request.checkpoint_ts)
        }
    }
}

pub(crate) fn response(next: &Result<ChangeDataEvent, CallEnd>) -> String {
    let message = match next {
        Ok(message) => message,
        Err(CallEnd::Cancelled) => return "the status Cancelled".to_owned(),
        Err(CallEnd::Failed(error)) => return format!("{:?}: {}", error.code, error.message),
    };
    let resolved = (message.resolved_ts.iter())
        .map(|it| format!("r{:?}#{} resolved {}", it.regions, it.request_id, it.ts));
    let parts: Vec<String> = message.events.iter().map(event).chain(resolved).collect();
    parts.join("; ")
}

fn event(event: &cdcpb::Event) -> String {
    let content = match &event.event {
        Some(event::Event::Entries(rows)) => {
            let rows: Vec<String> = rows.entries.iter().map(row).collect();
            rows.join(", ")
        }
        Some(event::Event::Error(it)) => error(it).to_owned(),
        None => "nothing".to_owned(),
    };
    format!("r{}#{} {content}", event.region_id, event.request_id)
}

fn row(row: &Row) -> String {
    let (kind, key) = (row.r#type(), Key::from(row.key.clone()));
    match kind {
        LogType::Unknown | LogType::Initialized => format!("{kind:?}"),
        LogType::Prewrite | LogType::Rollback => format!("{kind:?} {key:?} {}", row.start_ts),
        LogType::Commit | LogType::Committed => {
            format!("{kind:?} {key:?} {} at {}", row.start_ts, row.commit_ts)
        }
    }
}

fn error(error: &cdcpb::Error) -> &'static str {
    let fields = [
        (error.not_leader.is_some(), "not_leader"),
        (error.region_not_found.is_some(), "region_not_found"),
        (error.epoch_not_match.is_some(), "epoch_not_match"),
        (error.duplicate_request.is_some(), "duplicate_request"),
        (error.compatibility.is_some(), "compatibility"),
        (error.cluster_id_mismatch.is_some(), "cluster_id_mismatch"),
        (error.server_is_busy.is_some(), "server_is_busy"),
        (error.congested.is_some(), "congested"),
    ];
    let set = fields.into_iter().find(|(is_set, _)| *is_set);
    set.map_or("an unknown error", |(_, name)| name)
}
