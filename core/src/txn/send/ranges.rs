//! Reads and replaces the key ranges in a message.

use std::collections::VecDeque;

use bytes::Bytes;
use tikv_proto::{coprocessor, kvrpcpb};

use crate::base::KeyRange;
use crate::wire::Command;

/// The maximum number of ranges in one request.
pub(super) fn ranges_max(command: &Command) -> usize {
    match command {
        Command::Coprocessor(_) | Command::RawCoprocessor(_) | Command::RawChecksum(_) => {
            usize::MAX
        }
        Command::DeleteRange(_)
        | Command::RawDeleteRange(_)
        | Command::PrepareFlashbackToVersion(_)
        | Command::FlashbackToVersion(_) => 1,
        _ => 0,
    }
}

/// The request for these ranges, of which there are no more than [`ranges_max`].
pub(super) fn with_ranges(mut command: Command, ranges: &VecDeque<KeyRange>) -> Command {
    let bounds = |range: &KeyRange| (range.start().clone().into(), range.wire_end().into());
    let first = ranges.front().map(bounds).unwrap_or_default();
    let raw = || {
        ranges
            .iter()
            .map(bounds)
            .map(|(start_key, end_key)| kvrpcpb::KeyRange { start_key, end_key })
    };
    match &mut command {
        Command::Coprocessor(request) => {
            // To the coprocessor, an empty end is the first of all keys.
            let ranges = ranges.iter().map(KeyRange::wire_bounds_with_end);
            request.ranges = ranges
                .map(|(start, end)| coprocessor::KeyRange { start, end })
                .collect();
        }
        Command::RawCoprocessor(request) => request.ranges = raw().collect(),
        Command::RawChecksum(request) => request.ranges = raw().collect(),
        Command::DeleteRange(request) => {
            // As for the coprocessor.
            let bounds = ranges.front().map(KeyRange::wire_bounds_with_end);
            (request.start_key, request.end_key) = bounds.unwrap_or_default();
        }
        Command::RawDeleteRange(request) => (request.start_key, request.end_key) = first,
        Command::PrepareFlashbackToVersion(request) => (request.start_key, request.end_key) = first,
        Command::FlashbackToVersion(request) => (request.start_key, request.end_key) = first,
        _ => {}
    }
    command
}

/// The ranges that the caller has written into a message. An empty end counts as no end.
pub(super) fn ranges_in(command: &Command) -> Vec<KeyRange> {
    let range = |start: &Bytes, end: &Bytes| KeyRange::from_wire(start.clone(), end.clone());
    let raw = |ranges: &[kvrpcpb::KeyRange]| {
        let ranges = ranges.iter();
        ranges.map(|it| range(&it.start_key, &it.end_key)).collect()
    };
    match command {
        Command::Coprocessor(request) => {
            let ranges = request.ranges.iter();
            ranges.map(|it| range(&it.start, &it.end)).collect()
        }
        Command::RawCoprocessor(request) => raw(&request.ranges),
        Command::RawChecksum(request) => raw(&request.ranges),
        Command::DeleteRange(it) => vec![range(&it.start_key, &it.end_key)],
        Command::RawDeleteRange(it) => vec![range(&it.start_key, &it.end_key)],
        Command::UnsafeDestroyRange(it) => vec![range(&it.start_key, &it.end_key)],
        Command::PrepareFlashbackToVersion(it) => vec![range(&it.start_key, &it.end_key)],
        Command::FlashbackToVersion(it) => vec![range(&it.start_key, &it.end_key)],
        _ => Vec::new(),
    }
}

/// Whether [`with_ranges`] would make a message apply to keys outside the ranges that it has.
pub(super) fn would_widen(command: &Command, ranges: &[KeyRange]) -> bool {
    let mut own = ranges_in(command);
    own.sort_by(|a, b| a.start().cmp(b.start()));
    let is_covered = |range: &KeyRange| {
        let mut rest = range.clone();
        for part in &own {
            if part.contains(rest.start()) {
                let Some(end) = part.end() else { return true };
                rest = KeyRange::new(end, rest.end().cloned());
            }
        }
        rest.is_empty()
    };
    !own.is_empty() && !ranges.iter().all(is_covered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::Key;
    use crate::routing::in_order;

    fn ranges(text: &str) -> Vec<KeyRange> {
        let range = |word: &str| {
            let (start, end) = word.split_once('-').unwrap();
            KeyRange::new(start, Some(Key::from(end)).filter(|end| !end.is_empty()))
        };
        text.split_whitespace().map(range).collect()
    }

    #[test]
    fn ranges_are_put_in_order_and_must_not_overlap() {
        for (given, expected) in [
            ("e-g a-c", Some("a-c e-g")),
            ("c-e a-c", Some("a-c c-e")),
            ("a-c b-b", Some("a-c")),
            ("a-c b-d", None),
            ("a- b-d", None),
            ("", Some("")),
        ] {
            let ordered = in_order(ranges(given)).ok();
            assert_eq!(ordered, expected.map(ranges), "{given}");
        }
    }

    #[test]
    fn the_ranges_of_a_message_may_only_be_narrowed() {
        for (own, over, is_wider) in [
            ("", "-", false),
            ("b-d", "-", true),
            ("b-d", "a-c", true),
            ("b-d", "c-", true),
            ("b-", "c-", false),
            ("d-f b-d", "c-e", false),
            ("b-c d-f", "b-f", true),
            ("b-c d-f", "b-c e-f x-x", false),
        ] {
            let message = kvrpcpb::RawChecksumRequest::default().into();
            let message = with_ranges(message, &ranges(own).into());
            let found = would_widen(&message, &ranges(over));
            assert_eq!(found, is_wider, "{own} over {over}");
        }
    }

    #[test]
    fn with_ranges_changes_only_messages_that_have_ranges() {
        let given = VecDeque::from(ranges("a-c e-"));
        for command in [
            Command::from(coprocessor::Request::default()),
            kvrpcpb::RawCoprocessorRequest::default().into(),
            kvrpcpb::RawChecksumRequest::default().into(),
            kvrpcpb::DeleteRangeRequest::default().into(),
            kvrpcpb::RawDeleteRangeRequest::default().into(),
            kvrpcpb::PrepareFlashbackToVersionRequest::default().into(),
            kvrpcpb::FlashbackToVersionRequest::default().into(),
        ] {
            assert!(ranges_max(&command) > 0);
            assert_ne!(with_ranges(command.clone(), &given), command);
            assert!(!would_widen(&command, &ranges("-")));
            let bounded = with_ranges(command, &ranges("b-d").into());
            assert!(!would_widen(&bounded, &ranges("b-c c-d")));
            assert!(would_widen(&bounded, &ranges("b-e")));
        }
        let get = Command::from(kvrpcpb::GetRequest::default());
        assert_eq!(
            (ranges_max(&get), with_ranges(get.clone(), &given)),
            (0, get)
        );
    }
}
