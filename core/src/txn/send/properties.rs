//! The properties of a message: its timestamps, and whether it may be retried.

use tikv_proto::kvrpcpb;

use crate::base::Timestamp;
use crate::dispatch::RequestKind;
use crate::wire::Command;

/// Whether a store may stop before the end of the request's ranges.
pub(super) fn is_paged(command: &Command) -> bool {
    let Command::Coprocessor(request) = command else {
        return false;
    };
    request.paging_size != 0 || request.paging_size_bytes != 0 || request.max_keys_read != 0
}

/// The version that a request reads, unless it is the latest.
pub(super) fn version_of(command: &Command) -> Option<Timestamp> {
    let version = Timestamp::from_u64(command.read_version());
    (!version.is_zero() && version != Timestamp::MAX).then_some(version)
}

/// The newest timestamp in a request that TiKV compares with PD's time: it crashes if PD has not
/// granted it yet. Zero if there is none.
pub(super) fn newest_of(command: &Command) -> Timestamp {
    let newest = match command {
        Command::Prewrite(request) => request.start_version,
        Command::PessimisticLock(request) => request.for_update_ts,
        Command::Flush(request) => request.start_ts,
        Command::BufferBatchGet(request) => request.version,
        Command::DispatchMppTask(request) => request.meta.as_ref().map_or(0, |task| task.start_ts),
        other => {
            let newest = other.exactly_checked_timestamp().or(version_of(other));
            return newest.unwrap_or_default();
        }
    };
    match newest {
        // The highest number stands for the latest version.
        u64::MAX => Timestamp::ZERO,
        newest => newest.into(),
    }
}

/// The kind of a request, which determines its timeout and whether it may be retried.
pub(super) fn kind_of(command: &Command) -> RequestKind {
    match command {
        Command::Get(_)
        | Command::RawGet(_)
        | Command::RawGetKeyTtl(_)
        | Command::MvccGetByKey(_)
        | Command::MvccGetByStartTs(_) => RequestKind::Get,
        _ if command.is_read() => RequestKind::Scan,
        // A plugin may do anything.
        Command::RawCompareAndSwap(_) | Command::RawCoprocessor(_) => RequestKind::WriteOnce,
        // Repeated after a lost response, these could overwrite what a compare-and-swap has written
        // since.
        Command::RawPut(kvrpcpb::RawPutRequest { for_cas: true, .. })
        | Command::RawBatchPut(kvrpcpb::RawBatchPutRequest { for_cas: true, .. })
        | Command::RawDelete(kvrpcpb::RawDeleteRequest { for_cas: true, .. })
        | Command::RawBatchDelete(kvrpcpb::RawBatchDeleteRequest { for_cas: true, .. }) => {
            RequestKind::WriteOnce
        }
        _ => RequestKind::Write,
    }
}

/// The start and commit timestamps to report if the request may have been executed without a
/// response. `None` if the request is neither a commit point nor a send-once write.
pub(super) fn undetermined_of(command: &Command) -> Option<(Timestamp, Timestamp)> {
    let (start_ts, commit_ts) = match command {
        Command::Commit(request) => (request.start_version, request.commit_version),
        Command::Prewrite(request) if request.try_one_pc || request.use_async_commit => {
            (request.start_version, 0)
        }
        _ if kind_of(command) == RequestKind::WriteOnce => (0, 0),
        _ => return None,
    };
    Some((start_ts.into(), commit_ts.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raw_write_is_sent_once_if_it_is_atomic() {
        for for_cas in [false, true] {
            let commands = [
                Command::RawPut(kvrpcpb::RawPutRequest {
                    for_cas,
                    ..Default::default()
                }),
                Command::RawBatchPut(kvrpcpb::RawBatchPutRequest {
                    for_cas,
                    ..Default::default()
                }),
                Command::RawDelete(kvrpcpb::RawDeleteRequest {
                    for_cas,
                    ..Default::default()
                }),
                Command::RawBatchDelete(kvrpcpb::RawBatchDeleteRequest {
                    for_cas,
                    ..Default::default()
                }),
            ];
            for command in &commands {
                let is_once = kind_of(command) == RequestKind::WriteOnce;
                assert_eq!(is_once, for_cas, "{}", command.label());
            }
        }
    }
}
