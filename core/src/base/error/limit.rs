//! The limits of a whole client, as [`Error::TooManyRequests`] represents them: by ids that no
//! store has.

use super::Error;

/// The store id that stands for `txn.max_background_tasks`.
const TASKS: u64 = 0;
/// The store id that stands for `requests.max_queued_bytes`.
const BYTES: u64 = u64::MAX;

pub(crate) fn too_many_tasks(limit: usize) -> Error {
    reached(TASKS, limit)
}

pub(crate) fn too_many_bytes(limit: usize) -> Error {
    reached(BYTES, limit)
}

fn reached(store: u64, limit: usize) -> Error {
    let limit = u32::try_from(limit).unwrap_or(u32::MAX);
    Error::TooManyRequests { store, limit }
}

/// The limit that has refused a call with this error, for metrics.
pub(crate) fn name(error: &Error) -> Option<&'static str> {
    Some(match error {
        Error::TooManyRequests { store: TASKS, .. } => "max_background_tasks",
        Error::TooManyRequests { store: BYTES, .. } => "max_queued_bytes",
        Error::TooManyRequests { .. } => "max_in_flight",
        Error::Throttled { .. } => "resource_group",
        _ => return None,
    })
}

pub(super) fn message(store: u64, limit: u32) -> String {
    match store {
        TASKS => format!(
            "{limit} background tasks are running, which is the limit (Config::txn.max_background_tasks)"
        ),
        BYTES => format!(
            "at least {limit} bytes of requests are queued or in flight, so the limit is reached \
             (Config::requests.max_queued_bytes)"
        ),
        _ => format!(
            "{limit} requests to store {store} are in flight, which is the limit (Config::stores.max_in_flight)"
        ),
    }
}
