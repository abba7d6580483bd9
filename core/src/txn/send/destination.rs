//! The destinations of a request, and the messages that each supports.

use tikv_proto::metapb;

use super::ranges::{ranges_max, would_widen};
use crate::base::{Error, Key, KeyRange, Result};
use crate::dispatch::CheckedStore;
use crate::routing::RegionVerId;
use crate::wire::Command;

/// The destination of a request.
#[derive(Clone, Debug)]
pub(crate) enum Destination {
    Missing,
    Key(Key),
    /// One version of a region, and its start key.
    Region(RegionVerId, Key),
    Store(u64),
    /// One version of a region, and its replicas on TiFlash in the order in which to try them.
    Tiflash(RegionVerId, Vec<metapb::Peer>),
    Ranges(Vec<KeyRange>),
}

impl Destination {
    /// A store that the request reaches, `None` if it reaches none.
    pub(super) fn probe(&self) -> Option<CheckedStore<'_>> {
        match self {
            Destination::Missing | Destination::Tiflash(..) => None,
            Destination::Key(key) => Some(CheckedStore::LeaderOf(key)),
            Destination::Region(_, start) => Some(CheckedStore::LeaderOf(start)),
            Destination::Store(store) => Some(CheckedStore::Store(*store)),
            Destination::Ranges(ranges) => Some(CheckedStore::LeaderOf(ranges.first()?.start())),
        }
    }
}

/// Checks that the command supports the destination, and a single or a streamed response.
pub(super) fn check(command: &Command, to: &Destination, as_stream: bool) -> Result<()> {
    let is_over_ranges = matches!(to, Destination::Ranges(_));
    let is_to_store = matches!(to, Destination::Store(_));
    let is_to_region = matches!(to, Destination::Key(_) | Destination::Region(..));
    let is_plan_stream = matches!(command, Command::CoprocessorStream(_));
    let refuse = |problem: &str| Err(invalid(command, problem));

    if matches!(command, Command::ChangeData(_)) {
        return refuse("can crash TiKV, and is not sent: use `TransactionClient::watch`");
    }
    if matches!(to, Destination::Missing) {
        return refuse("has no destination: call `to_key`, `to_region`, `to_store` or `over`");
    }
    if is_over_ranges && is_plan_stream {
        return refuse("can't go over ranges: send it to each region, or use a `paged` request");
    }
    if command.is_streamed() && !is_plan_stream && !is_to_store {
        return refuse("can only go to a store");
    }
    if command.is_streamed() && !as_stream {
        return refuse("has many responses: read them by `stream`");
    }
    if is_to_region && !command.has_context() {
        return refuse("can only go to a store");
    }

    let Destination::Ranges(ranges) = to else {
        return Ok(());
    };
    if ranges_max(command) == 0 {
        return refuse("has no ranges");
    }
    if !as_stream {
        return refuse("returns one response per region: read them by `stream`");
    }
    if would_widen(command, ranges) {
        return refuse(
            "has bounds of its own, which `over` would widen: remove them, or pass them to `over`",
        );
    }
    Ok(())
}

/// Checks that no keys of the ranges are skipped because a store stops early.
pub(super) fn check_paging(command: &Command, to: &Destination, follows_pages: bool) -> Result<()> {
    let is_over_ranges = matches!(to, Destination::Ranges(_));
    let refuse = |problem: &str| Err(invalid(command, problem));

    if matches!(command, Command::CoprocessorStream(request) if !request.tasks.is_empty()) {
        return refuse("can't have `tasks`, which TiKV would ignore");
    }
    if follows_pages && !is_over_ranges {
        return refuse("is `paged`, which needs `over`");
    }
    let limits_keys = matches!(command, Command::Coprocessor(it) if it.max_keys_read != 0);
    if is_over_ranges && limits_keys {
        return refuse("can't have `max_keys_read` over ranges");
    }
    if is_over_ranges && is_paged(command) && !follows_pages {
        return refuse(
            "can't have `paging_size` or `paging_size_bytes` over ranges, unless it is `paged`",
        );
    }
    Ok(())
}

/// Whether a store may stop before the end of the request's ranges.
fn is_paged(command: &Command) -> bool {
    let Command::Coprocessor(request) = command else {
        return false;
    };
    request.paging_size != 0 || request.paging_size_bytes != 0 || request.max_keys_read != 0
}

/// The error for a command that has this problem.
fn invalid(command: &Command, problem: &str) -> Error {
    Error::invalid_argument(format!("{} {problem}", command.label()))
}

#[cfg(test)]
mod tests {
    use tikv_proto::{coprocessor, kvrpcpb};

    use super::*;

    #[test]
    fn a_request_with_an_unsupported_destination_is_refused() {
        let store = || Destination::Store(1);
        let key = || Destination::Key("k".into());
        let over = || Destination::Ranges(vec![("a".."c").into()]);
        let get = || Command::from(kvrpcpb::GetRequest::default());
        let plan = || Command::from(coprocessor::Request::default());
        let paged = Command::from(coprocessor::Request {
            paging_size: 7,
            ..Default::default()
        });
        let mpp = || Command::from(tikv_proto::mpp::EstablishMppConnectionRequest::default());
        let cancel = || Command::from(tikv_proto::mpp::CancelTaskRequest::default());
        let stream = || Command::CoprocessorStream(coprocessor::Request::default());
        let with_tasks = Command::CoprocessorStream(coprocessor::Request {
            tasks: vec![Default::default()],
            ..Default::default()
        });
        for (command, to, as_stream, problem) in [
            (get(), key(), false, ""),
            (get(), key(), true, ""),
            (get(), store(), false, ""),
            (get(), Destination::Missing, false, "has no destination"),
            (get(), over(), true, "has no ranges"),
            (plan(), over(), true, ""),
            (plan(), over(), false, "one response per region"),
            (paged.clone(), over(), true, "can't have `paging_size`"),
            (paged, key(), false, ""),
            (mpp(), store(), true, ""),
            (mpp(), store(), false, "has many responses"),
            (mpp(), key(), true, "can only go to a store"),
            (cancel(), store(), false, ""),
            (cancel(), key(), false, "can only go to a store"),
            (stream(), store(), true, ""),
            (stream(), key(), true, ""),
            (stream(), key(), false, "has many responses"),
            (stream(), over(), true, "can't go over ranges"),
            (with_tasks, key(), true, "can't have `tasks`"),
        ] {
            let checked = check(&command, &to, as_stream);
            let refused = checked.and(check_paging(&command, &to, false)).err();
            let refused = refused.map(|error| error.to_string()).unwrap_or_default();
            let what = format!("{} {to:?} {as_stream}: {refused:?}", command.label());
            assert_eq!(refused.is_empty(), problem.is_empty(), "{what}");
            assert!(refused.contains(problem), "{what}");
        }
    }
}
