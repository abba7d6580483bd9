//! The rules that depend on the kind of request: how a driver sends it, which limits apply to it,
//! and whether it only reads.

use tikv_proto::kvrpcpb;

use super::Command;
use crate::base::Timestamp;

impl Command {
    /// The `limit` that marks a `BatchScanRegions` for a follower; PD reads it as no limit. The
    /// mark is in the message, so that a driver that copies only the message keeps the mark.
    pub(crate) const FOLLOWER_SCAN_LIMIT: i32 = i32::MIN;

    /// Whether the request has a stream of responses.
    pub const fn is_streamed(&self) -> bool {
        matches!(
            self,
            Command::CoprocessorStream(_)
                | Command::BatchCoprocessor(_)
                | Command::EstablishMppConnection(_)
                | Command::WatchMetadata(_)
                | Command::WatchKeyspaces(_)
                | Command::WatchGcSafePointV2(_)
                | Command::ChangeData(_)
        )
    }

    /// The gRPC metadata that this request needs, as names and values.
    pub const fn metadata(&self) -> &'static [(&'static str, &'static str)] {
        match self {
            Command::ChangeData(_) => &[("features", "stream-multiplexing")],
            Command::BatchScanRegions(scan) if scan.limit == Self::FOLLOWER_SCAN_LIMIT => {
                &[("pd-allow-follower-handle", "true")]
            }
            _ => &[],
        }
    }

    /// Whether a driver may keep the gRPC stream of this method open for the next request. The
    /// client sends no such request.
    pub const fn keeps_stream(&self) -> bool {
        matches!(self, Command::QueryRegion(_))
    }

    /// Whether the request is exempt from limits of requests in flight: it waits for a lock, or
    /// extends or removes locks that others wait for. Under a limit, waiters would block lock
    /// holders, and deadlocks would go undetected.
    pub(crate) const fn ignores_limit(&self) -> bool {
        self.maintains_locks() || matches!(self, Command::PessimisticLock(_))
    }

    /// Whether the request keeps alive, checks or removes locks that exist.
    pub(crate) const fn maintains_locks(&self) -> bool {
        matches!(
            self,
            Command::Commit(_)
                | Command::BatchRollback(_)
                | Command::PessimisticRollback(_)
                | Command::ResolveLock(_)
                | Command::TxnHeartBeat(_)
                | Command::CheckTxnStatus(_)
                | Command::CheckSecondaryLocks(_)
        )
    }

    /// The newest timestamp of a request for which TiKV allows no margin: it must not be above the
    /// store's own next timestamp from PD. `None` for other requests.
    pub(crate) fn exactly_checked_timestamp(&self) -> Option<Timestamp> {
        let timestamps: &[u64] = match self {
            Command::ScanLock(request) => &[request.max_version],
            Command::CheckTxnStatus(request) => {
                &[request.lock_ts, request.caller_start_ts, request.current_ts]
            }
            Command::CheckSecondaryLocks(request) => &[request.start_version],
            Command::Cleanup(request) => &[request.start_version],
            _ => return None,
        };
        // `u64::MAX` stands for the latest version.
        let real_timestamps = timestamps.iter().filter(|ts| **ts != u64::MAX);
        real_timestamps.max().map(|ts| Timestamp::from_u64(*ts))
    }

    /// The version that a request reads; zero if it names none.
    pub(crate) fn read_version(&self) -> u64 {
        match self {
            Command::Coprocessor(request) | Command::CoprocessorStream(request) => request.start_ts,
            Command::BatchCoprocessor(request) => request.start_ts,
            Command::EstablishMppConnection(request) => {
                request.sender_meta.as_ref().map_or(0, |task| task.start_ts)
            }
            Command::Get(request) => request.version,
            Command::BatchGet(request) => request.version,
            Command::Scan(request) => request.version,
            _ => 0,
        }
    }

    /// Whether this is a scan or a batch get of more than one row.
    ///
    /// A transport that limits the size of responses does so only for these, since the caller could
    /// not make another response smaller. It replies with
    /// [`TransportError::Refused`](crate::driver::TransportError::Refused), which is not retried.
    pub fn reads_several_rows(&self) -> bool {
        match self {
            Command::Scan(scan) => scan.limit > 1,
            Command::RawScan(scan) => scan.limit > 1,
            Command::BatchGet(get) => get.keys.len() > 1,
            Command::RawBatchGet(get) => get.keys.len() > 1,
            _ => false,
        }
    }

    /// Lowers the row limit of a scan to `max_rows`, or truncates the keys of a batch get. Returns
    /// the number of rows that the request may then read; `u32::MAX` for other requests.
    pub(crate) fn limit_rows(&mut self, max_rows: u32) -> u32 {
        match self {
            Command::Scan(kvrpcpb::ScanRequest { limit, .. })
            | Command::RawScan(kvrpcpb::RawScanRequest { limit, .. }) => {
                *limit = max_rows.min(*limit);
                *limit
            }
            Command::BatchGet(kvrpcpb::BatchGetRequest { keys, .. })
            | Command::RawBatchGet(kvrpcpb::RawBatchGetRequest { keys, .. }) => {
                keys.truncate(max_rows as usize);
                keys.len() as u32
            }
            _ => u32::MAX,
        }
    }

    /// Whether the request is read-only.
    pub(crate) const fn is_read(&self) -> bool {
        matches!(
            self,
            Command::Get(_)
                | Command::BatchGet(_)
                | Command::BufferBatchGet(_)
                | Command::Scan(_)
                | Command::ScanLock(_)
                | Command::Coprocessor(_)
                | Command::RawGet(_)
                | Command::RawBatchGet(_)
                | Command::RawScan(_)
                | Command::RawBatchScan(_)
                | Command::RawGetKeyTtl(_)
                | Command::RawChecksum(_)
                | Command::MvccGetByKey(_)
                | Command::MvccGetByStartTs(_)
                | Command::CoprocessorStream(_)
                | Command::BatchCoprocessor(_)
                | Command::GetLockWaitInfo(_)
                | Command::GetStoreSafeTs(_)
                | Command::GetRegionProperties(_)
                | Command::GetTiFlashSystemTable(_)
                | Command::GetHealthFeedback(_)
                | Command::MppIsAlive(_)
        )
    }
}
