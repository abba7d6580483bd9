//! Scans of several raw ranges, with a limit for each.
//!
//! Each range is a scan of its own. TiKV's `RawBatchScan` is not used: it applies the limit within
//! one region, and returns the rows of all ranges in one list, which is ambiguous if they overlap.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};

use super::raw_client::RawClient;
use crate::base::{Key, KeyRange, KvPair, Result, boxed};
use crate::call::counted;
use crate::dispatch::run_parts;
use crate::raw::RawWork;

impl RawClient {
    /// Reads the first `each_limit` rows of each range, however many regions it spans. Returns one
    /// list for each range, in the order of `ranges`, which may overlap.
    ///
    /// Up to 16 ranges ([`raw_concurrency`](crate::config::RequestConfig::raw_concurrency)) are
    /// read concurrently; they share no snapshot. The client's timeout covers all of them.
    ///
    /// ```
    /// # async fn example(client: tikv_core::RawClient) -> tikv_core::Result<()> {
    /// # use tikv_core::KeyRange;
    /// let inboxes = ["inbox/ada/", "inbox/bob/"].map(KeyRange::prefix);
    /// for messages in client.batch_scan(inboxes, 10).await? {
    ///     assert!(messages.len() <= 10);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get); if one range fails, the whole call fails.
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn batch_scan<R: Into<KeyRange>>(
        &self,
        ranges: impl IntoIterator<Item = R>,
        each_limit: usize,
    ) -> Result<Vec<Vec<KvPair>>> {
        let ranges = ranges.into_iter().map(Into::into).collect();
        self.scan_each(ranges, each_limit, false).await
    }

    /// Reads like [`batch_scan`](Self::batch_scan), but fetches only the keys.
    ///
    /// # Errors
    ///
    /// As [`batch_scan`](Self::batch_scan).
    ///
    /// # Dropping the future
    ///
    /// Safe at any time: the call changes no data.
    pub async fn batch_scan_keys<R: Into<KeyRange>>(
        &self,
        ranges: impl IntoIterator<Item = R>,
        each_limit: usize,
    ) -> Result<Vec<Vec<Key>>> {
        let ranges = ranges.into_iter().map(Into::into).collect();
        let rows_by_range = self.scan_each(ranges, each_limit, true).await?;
        let keys = |rows: Vec<KvPair>| rows.into_iter().map(|row| row.into_parts().0).collect();
        Ok(rows_by_range.into_iter().map(keys).collect())
    }

    fn scan_each(
        &self,
        ranges: Vec<KeyRange>,
        limit: usize,
        keys_only: bool,
    ) -> BoxFuture<'_, Result<Vec<Vec<KvPair>>>> {
        boxed(counted!(self.handle, "raw_batch_scan", UNLIMITED, |_| {
            let client = self.for_steps();
            let config = &self.handle.call_options.config;
            let mut rows_by_range = vec![Vec::new(); ranges.len()];

            // The unfinished scans share the concurrency, so that it bounds all their requests.
            let concurrency = RawWork::Scans.concurrency(config);
            let mut unfinished = ranges.len();
            let share_of = |scan_count: usize| {
                u32::try_from(concurrency / scan_count.max(1)).unwrap_or(u32::MAX)
            };
            let share = Arc::new(AtomicU32::new(share_of(unfinished)));
            let scan_share = share.clone();
            let start_scan = move |(index, range): (usize, KeyRange)| {
                let scan = client.scan(range).limit(limit).sharing(scan_share.clone());
                let scan = if keys_only { scan.keys_only() } else { scan };
                scan.into_vec().map_ok(move |rows| (index, rows))
            };

            let ranges = stream::iter(ranges.into_iter().enumerate().map(Ok));
            let mut scans = run_parts(config, concurrency, ranges, start_scan).boxed();
            while let Some((index, rows)) = scans.try_next().await? {
                rows_by_range[index] = rows;
                unfinished -= 1;
                share.store(share_of(unfinished), Relaxed);
            }
            Ok(rows_by_range)
        }))
    }
}
