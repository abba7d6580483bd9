//! The backoff budget of each operation: the most time that it may spend in backoff, in
//! milliseconds, before it is multiplied by `Config::backoff_weight`. `call::limits` decides
//! whether it applies.

/// No limit: only the deadline of the call ends its retries.
pub(crate) const UNLIMITED: u32 = 0;
/// The prewrite of all regions.
pub(crate) const PREWRITE_MS: u32 = 40_000;
/// The commit of the primary.
pub(crate) const COMMIT_PRIMARY_MS: u32 = 40_000;
/// The commit of the secondaries, in the background.
pub(crate) const COMMIT_SECONDARIES_MS: u32 = 41_000;
pub(crate) const CLEANUP_MS: u32 = 20_000;
/// One call that locks keys. TiKV's waits for locks do not count.
pub(crate) const PESSIMISTIC_LOCK_MS: u32 = 20_000;
pub(crate) const HEARTBEAT_MS: u32 = 20_000;
/// A get, a batch get, one step of a scan.
pub(crate) const READ_MS: u32 = 20_000;
pub(crate) const TSO_MS: u32 = 15_000;
pub(crate) const ASYNC_RESOLVE_MS: u32 = 40_000;
/// For one page of locks.
pub(crate) const GC_RESOLVE_MS: u32 = 100_000;
/// One region lookup.
pub(crate) const LOCATE_MS: u32 = 20_000;
pub(crate) const RAW_MS: u32 = 20_000;
