//! The keys that a request names.

use bytes::Bytes;

use super::Command;

impl Command {
    /// The stored keys of a request. A range is represented by its lower bound, which is the end key of
    /// a reverse scan.
    pub(crate) fn keys(&self) -> Box<dyn Iterator<Item = &Bytes> + Send + '_> {
        let key = match self {
            Command::Get(it) => &it.key,
            Command::Cleanup(it) => &it.key,
            Command::MvccGetByKey(it) => &it.key,
            Command::CheckTxnStatus(it) => &it.primary_key,
            Command::TxnHeartBeat(it) => &it.primary_lock,
            Command::RawGet(it) => &it.key,
            Command::RawGetKeyTtl(it) => &it.key,
            Command::RawPut(it) => &it.key,
            Command::RawDelete(it) => &it.key,
            Command::RawCompareAndSwap(it) => &it.key,
            Command::Scan(it) if it.reverse => &it.end_key,
            Command::Scan(it) => &it.start_key,
            Command::RawScan(it) if it.reverse => &it.end_key,
            Command::RawScan(it) => &it.start_key,
            Command::ScanLock(it) => &it.start_key,
            Command::DeleteRange(it) => &it.start_key,
            Command::RawDeleteRange(it) => &it.start_key,
            Command::UnsafeDestroyRange(it) => &it.start_key,
            Command::PrepareFlashbackToVersion(it) => &it.start_key,
            Command::FlashbackToVersion(it) => &it.start_key,
            Command::BatchGet(it) => return Box::new(it.keys.iter()),
            Command::BufferBatchGet(it) => return Box::new(it.keys.iter()),
            Command::Commit(it) => return Box::new(it.keys.iter()),
            Command::BatchRollback(it) => return Box::new(it.keys.iter()),
            Command::PessimisticRollback(it) => return Box::new(it.keys.iter()),
            Command::CheckSecondaryLocks(it) => return Box::new(it.keys.iter()),
            Command::ResolveLock(it) => return Box::new(it.keys.iter()),
            Command::RawBatchGet(it) => return Box::new(it.keys.iter()),
            Command::RawBatchDelete(it) => return Box::new(it.keys.iter()),
            Command::SplitRegion(it) => return Box::new(it.split_keys.iter()),
            Command::Prewrite(it) => {
                return Box::new(it.mutations.iter().map(|mutation| &mutation.key));
            }
            Command::PessimisticLock(it) => {
                return Box::new(it.mutations.iter().map(|mutation| &mutation.key));
            }
            Command::Flush(it) => {
                return Box::new(it.mutations.iter().map(|mutation| &mutation.key));
            }
            Command::RawBatchPut(it) => return Box::new(it.pairs.iter().map(|pair| &pair.key)),
            Command::RawBatchScan(it) if it.reverse => {
                return Box::new(it.ranges.iter().map(|range| &range.end_key));
            }
            Command::RawBatchScan(it) => {
                return Box::new(it.ranges.iter().map(|range| &range.start_key));
            }
            Command::RawChecksum(it) => {
                return Box::new(it.ranges.iter().map(|range| &range.start_key));
            }
            Command::RawCoprocessor(it) => {
                return Box::new(it.ranges.iter().map(|range| &range.start_key));
            }
            Command::Coprocessor(it) | Command::CoprocessorStream(it) => {
                return Box::new(it.ranges.iter().map(|range| &range.start));
            }
            _ => return Box::new(std::iter::empty()),
        };
        Box::new(std::iter::once(key))
    }
}
