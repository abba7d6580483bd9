//! Splitting regions at given keys, and having PD spread the new ones over the stores.

use std::fmt;
use std::future::IntoFuture;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::regions::Regions;
use crate::base::boxed::boxed;
use crate::base::error::{Error, Result};
use crate::base::key::Key;
use crate::base::keyspace::KeyMode;
use crate::call::Call;
use crate::dispatch::{split, until_scattered};

/// The budget of pauses for each key (client-go: `splitRegionBackoff`).
const BUDGET_PER_KEY_MS: u32 = 20_000;
/// The budget of pauses in all (client-go: `maxSplitRegionsBackoff`).
const BUDGET_MAX_MS: u32 = 120_000;

/// A split of regions, from [`Regions::split_at`]. It begins when it is awaited, and returns the ids of
/// the regions that are new, in no order. (client-go: `SplitRegions`)
///
/// Keys that begin a region already are skipped, so a split can be repeated. If a response was lost, the
/// regions that it would have named are missing, and are not scattered. PD merges small regions again an
/// hour later (`split-merge-interval`), unless its `max-merge-region-size` is 0.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// // Spreads a table over the stores before a bulk load.
/// let keys = (1..10).map(|shard| format!("order/{shard}"));
/// let new_regions = client.regions().split_at(keys).wait(std::time::Duration::from_secs(60)).await?;
/// println!("{} regions are new", new_regions.len());
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// A region was not available within the budget, or PD did not answer. Some of the regions may be split
/// then, and stay so. The client's timeout covers everything that was asked for. It is no error if PD declines to
/// scatter a region, such as a hot one. [`Error::KeyTooLarge`]: a key exceeds the limit; no region was split.
///
/// # Dropping the future
///
/// Regions may be split, and scattered, or not.
#[must_use = "nothing is split until this is awaited"]
pub struct Split {
    regions: Regions,
    keys: Vec<Key>,
    scatter: bool,
    group: String,
    wait: Option<Duration>,
}

impl Split {
    pub(crate) fn new(regions: Regions, keys: Vec<Key>) -> Self {
        Split {
            regions,
            keys,
            scatter: false,
            group: String::new(),
            wait: None,
        }
    }

    /// Asks PD to spread the new regions over the stores. Without this they stay where the old ones are, until
    /// PD balances the cluster.
    pub fn scatter(mut self) -> Self {
        self.scatter = true;
        self
    }

    /// As [`scatter`](Self::scatter); PD spreads the regions of each group by themselves. A group is
    /// usually a table.
    pub fn group(mut self, name: impl Into<String>) -> Self {
        self.group = name.into();
        self.scatter()
    }

    /// As [`scatter`](Self::scatter), and waits until PD has moved the new regions. If that takes longer
    /// than `timeout` the call fails with [`Error::DeadlineExceeded`], and PD goes on.
    /// (client-go: `WaitScatterRegionFinish`)
    pub fn wait(mut self, timeout: Duration) -> Self {
        self.wait = Some(timeout);
        self.scatter()
    }

    async fn run(mut self) -> Result<Vec<u64>> {
        self.keys.sort_unstable();
        self.keys.dedup();
        // The first region begins at the smallest key.
        self.keys.retain(|key| !key.is_empty());
        if self.keys.is_empty() {
            return Ok(Vec::new());
        }
        let Regions {
            cluster,
            call_options,
            ..
        } = &self.regions;
        // A split key becomes a region boundary, which range requests send as a key, so it must fit the size limit.
        // A raw client's limit excludes the prefix already.
        let (codec, limit) = (
            cluster.regions.codec(),
            call_options.config.requests.max_key_bytes,
        );
        let limit = match codec.mode() {
            KeyMode::Raw => limit,
            KeyMode::Txn => codec.key_len_max(limit),
        };
        if let Some(size) = self
            .keys
            .iter()
            .map(|key| key.len())
            .find(|size| *size > limit)
        {
            return Err(Error::KeyTooLarge { size, limit });
        }
        let io = self.regions.io("split")?;
        let keys = u32::try_from(self.keys.len()).unwrap_or(u32::MAX);
        let budget_ms = keys.saturating_mul(BUDGET_PER_KEY_MS).min(BUDGET_MAX_MS);
        let mut call = Call::new(&io, call_options, budget_ms);
        let (new, split) = split(cluster, &mut call, &self.keys).await;
        if self.scatter {
            // Those that were split before something failed, too: nobody would do it later.
            let (mut spent_ms, mut failed) = (0, None);
            for region in &new {
                let mut call = call.step(BUDGET_PER_KEY_MS);
                let Err(error) = cluster.pd.scatter(&mut call, *region, &self.group).await else {
                    continue;
                };
                // One that has been merged away does not keep the others from being scattered.
                let is_refused =
                    matches!(&error, Error::Unavailable(it) if matches!(it.last, Error::Pd { .. }));
                failed.get_or_insert(error);
                spent_ms += BUDGET_PER_KEY_MS;
                if !is_refused || spent_ms >= BUDGET_MAX_MS {
                    break;
                }
            }
            split.clone()?;
            failed.map_or(Ok(()), Err)?;
        }
        split?;
        if let Some(timeout) = self.wait {
            let deadline = call
                .deadline()
                .into_iter()
                .chain([call.now() + timeout])
                .min();
            let mut call = call.step(0).with_deadline(deadline);
            for region in &new {
                until_scattered(cluster, &mut call, *region).await?;
            }
        }
        Ok(new)
    }
}

impl IntoFuture for Split {
    type Output = Result<Vec<u64>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        boxed(self.run())
    }
}

impl fmt::Debug for Split {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Split")
            .field("keys", &self.keys)
            .finish_non_exhaustive()
    }
}
