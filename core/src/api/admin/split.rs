//! The builder of region splits. `dispatch::split` runs them.

use std::fmt;
use std::future::IntoFuture;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::regions::Regions;
use crate::base::{Error, Key, KeyMode, Result, boxed, sorted_keys};
use crate::call::{Call, counted};
use crate::dispatch::{ClientHandle, split_and_scatter};

/// A split of regions, from [`Regions::split_at`]. It begins when it is awaited, and returns the
/// ids of the new regions, in any order. (client-go: `SplitRegions`)
///
/// Keys that are already the start of a region are skipped, so a split can be repeated. If a
/// response was lost, the regions that it would have named are missing, and are not scattered. PD
/// merges small regions again an hour later (`split-merge-interval`), unless its
/// `max-merge-region-size` is 0.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// // Spreads a table over the stores before a bulk load.
/// let keys = (1..10).map(|shard| format!("order/{shard}"));
/// let split = client.regions().split_at(keys);
/// let new_regions = split.wait(std::time::Duration::from_secs(60)).await?;
/// println!("{} regions are new", new_regions.len());
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// A region was not available in time, or PD did not respond. Some of the regions may be
/// split then, and stay so. The client's timeout covers the split, the scattering and the wait. It
/// is not an error if PD declines to scatter a region, such as a hot one. [`Error::KeyTooLarge`]: a
/// key exceeds the limit; no region was split.
///
/// # Dropping the future
///
/// Regions may or may not be split and scattered.
#[must_use = "nothing is split until this is awaited"]
pub struct Split {
    handle: ClientHandle,
    keys: Vec<Key>,
    scatter: bool,
    group: String,
    wait: Option<Duration>,
}

impl Regions {
    /// Splits regions so that each of these keys is the start of a region. See [`Split`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let split = client.regions().split_at(["t7/", "t8/"]).group("t7");
    /// let new_regions = split.wait(Duration::from_secs(60)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn split_at<K: Into<Key>>(&self, keys: impl IntoIterator<Item = K>) -> Split {
        Split {
            handle: self.handle.clone(),
            keys: keys.into_iter().map(Into::into).collect(),
            scatter: false,
            group: String::new(),
            wait: None,
        }
    }
}

impl Split {
    /// Makes PD scatter the new regions over the stores. Without this they stay on the stores of
    /// the old regions, until PD balances the cluster.
    pub fn scatter(mut self) -> Self {
        self.scatter = true;
        self
    }

    /// As [`scatter`](Self::scatter); PD scatters the regions of each group independently. A group
    /// is usually a table.
    pub fn group(mut self, name: impl Into<String>) -> Self {
        self.group = name.into();
        self.scatter()
    }

    /// As [`scatter`](Self::scatter), and waits until PD has moved the new regions. If that takes
    /// longer than `timeout` the call fails with [`Error::DeadlineExceeded`], and PD continues.
    /// (client-go: `WaitScatterRegionFinish`)
    ///
    /// This hides the `wait()` of blocking programs. They pass the call to `blocking::block_on`.
    pub fn wait(mut self, timeout: Duration) -> Self {
        self.wait = Some(timeout);
        self.scatter()
    }

    async fn run(mut self, call: &Call<'_>) -> Result<Vec<u64>> {
        self.keys = sorted_keys(self.keys);
        // The empty key is already the start of the first region.
        self.keys.retain(|key| !key.is_empty());
        if self.keys.is_empty() {
            return Ok(Vec::new());
        }

        // A split key becomes a region boundary, which range requests send as a key, so it must fit
        // the size limit. A raw client's limit excludes the prefix already.
        let codec = self.handle.cluster.regions.codec();
        let limit = self.handle.call_options.config.requests.max_key_bytes;
        let limit = match codec.mode() {
            KeyMode::Raw => limit,
            KeyMode::Txn => codec.key_len_max(limit),
        };
        if let Some(key) = self.keys.iter().find(|key| key.len() > limit) {
            let size = key.len();
            return Err(Error::KeyTooLarge { size, limit });
        }

        let group = self.scatter.then_some(&*self.group);
        split_and_scatter(&self.handle.cluster, call, &self.keys, group, self.wait).await
    }
}

impl IntoFuture for Split {
    type Output = Result<Vec<u64>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let handle = self.handle.clone();
        boxed(counted!(handle, "split", UNLIMITED, |call| {
            self.run(call).await
        }))
    }
}

impl fmt::Debug for Split {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Split")
            .field("keys", &self.keys)
            .finish_non_exhaustive()
    }
}
