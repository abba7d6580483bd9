//! The destinations of a request, and the messages that each supports.

use tikv_proto::metapb;

use super::properties::is_paged;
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
    let needs_a_region = matches!(to, Destination::Key(_) | Destination::Region(..));
    let is_plan_stream = matches!(command, Command::CoprocessorStream(_));
    let problem = match to {
        _ if matches!(command, Command::ChangeData(_)) => {
            "can crash TiKV, and is not sent: use `TransactionClient::watch`"
        }
        Destination::Missing => {
            "has no destination: call `to_key`, `to_region`, `to_store` or `over`"
        }
        Destination::Ranges(_) if is_plan_stream => {
            "can't go over ranges: send it to each region, or use a `paged` request"
        }
        _ if command.is_streamed() && !is_plan_stream && !matches!(to, Destination::Store(_)) => {
            "can only go to a store"
        }
        _ if command.is_streamed() && !as_stream => "has many responses: read them by `stream`",
        _ if needs_a_region && !command.has_context() => "can only go to a store",
        Destination::Ranges(_) if ranges_max(command) == 0 => "has no ranges",
        Destination::Ranges(_) if !as_stream => {
            "returns one response per region: read them by `stream`"
        }
        Destination::Ranges(ranges) if would_widen(command, ranges) => {
            "has bounds of its own, which `over` would widen: remove them, or pass them to `over`"
        }
        _ => return Ok(()),
    };
    let message = format!("{} {problem}", command.label());
    Err(Error::invalid_argument(message))
}

/// Checks that no keys of the ranges are skipped because a store stops early.
pub(super) fn check_paging(command: &Command, to: &Destination, follows_pages: bool) -> Result<()> {
    let is_over_ranges = matches!(to, Destination::Ranges(_));
    let problem = match command {
        Command::CoprocessorStream(request) if !request.tasks.is_empty() => {
            "can't have `tasks`, which TiKV would ignore"
        }
        _ if follows_pages && !is_over_ranges => "is `paged`, which needs `over`",
        Command::Coprocessor(request) if is_over_ranges && request.max_keys_read != 0 => {
            "can't have `max_keys_read` over ranges"
        }
        _ if is_over_ranges && is_paged(command) && !follows_pages => {
            "can't have `paging_size` or `paging_size_bytes` over ranges, unless it is `paged`"
        }
        _ => return Ok(()),
    };
    let message = format!("{} {problem}", command.label());
    Err(Error::invalid_argument(message))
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
