//! Splits regions: at given keys, and before a transaction writes many keys to one region.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use super::batch::BatchLimit;
use super::batch_work::{Batch, BatchOutcome, BatchWork};
use super::fan_out::{FanOutPolicy, fan_out};
use super::request::SendOptions;
use crate::backoff::budget;
use crate::base::error::refusal::summary;
use crate::base::{BackoffKind, Error, Key, KeyMode, Mutex, Result, boxed};
use crate::call::Call;
use crate::cluster::Cluster;
use crate::driver::Io;
use crate::routing::{CachedRegion, InvalidReason};
use crate::wire::command::RequestKind;

/// The maximum number of split keys per request (client-go: `splitBatchRegionLimit`).
const KEYS_PER_REQUEST: usize = 2048;
/// The maximum number of regions that are split at once.
const CONCURRENCY: usize = 128;
/// The backoff budget for all splits before a write, and for PD to scatter the new regions.
const PRESPLIT_MS: u32 = 20_000;
/// The backoff budget for each key (client-go: `splitRegionBackoff`).
const BUDGET_PER_KEY_MS: u32 = 20_000;
/// The maximum backoff budget of a split (client-go: `maxSplitRegionsBackoff`).
const BUDGET_MAX_MS: u32 = 120_000;

/// Splits regions at sorted, distinct keys, and returns the new regions. Scatters them if there is
/// a `group`, and waits for that if there is a `wait` timeout. (client-go: `SplitRegions`)
pub(crate) async fn split_and_scatter(
    cluster: &Arc<Cluster>,
    call: &Call<'_>,
    keys: &[Key],
    group: Option<&str>,
    wait: Option<Duration>,
) -> Result<Vec<u64>> {
    let count = u32::try_from(keys.len()).unwrap_or(u32::MAX);
    let mut call = call.step(count.saturating_mul(BUDGET_PER_KEY_MS).min(BUDGET_MAX_MS));
    let outcome = split(cluster, &mut call, keys).await;
    // Also after a failed split: a retry would not report these regions as new.
    let scattered = match group {
        Some(group) => scatter_all(cluster, &call, &outcome.new_regions, group).await,
        None => Ok(()),
    };
    outcome.result.and(scattered)?;
    if let Some(timeout) = wait {
        let end = call.now() + timeout;
        let deadline = call.deadline().map_or(end, |deadline| deadline.min(end));
        let mut call = call.step(budget::UNLIMITED).with_deadline(Some(deadline));
        for region in &outcome.new_regions {
            until_scattered(cluster, &mut call, *region).await?;
        }
    }
    Ok(outcome.new_regions)
}

/// Requests the scattering of each region. Returns the first error.
///
/// PD refuses a region that has been merged away, so the other regions are still scattered after a
/// refusal. Each refusal counts as [`BUDGET_PER_KEY_MS`], up to a total of [`BUDGET_MAX_MS`]. Any
/// other failure stops the scattering.
async fn scatter_all(
    cluster: &Arc<Cluster>,
    call: &Call<'_>,
    regions: &[u64],
    group: &str,
) -> Result<()> {
    let mut spent_ms = 0;
    let mut first_error = None;
    for region in regions {
        let mut step = call.step(BUDGET_PER_KEY_MS).keeping_budget();
        let mut scattered = cluster.pd.scatter(&mut step, *region, group).await;
        let last_cause = match &scattered {
            Err(Error::Unavailable(unavailable)) => Some(&unavailable.last),
            _ => None,
        };
        let is_refused = matches!(last_cause, Some(Error::Pd { .. })) && !cluster.pd.is_lost();
        let is_outage = last_cause.is_some() && !is_refused;
        // The step's budget only bounds the retries of a refusal. During an outage, a call that
        // retries until its deadline continues with its own limits.
        if is_outage && call.tries_until_deadline() && !call.uses_default_limits(BackoffKind::PdRpc)
        {
            scattered = cluster.pd.scatter(&mut call.split(), *region, group).await;
        }
        let Err(error) = scattered else {
            continue;
        };
        first_error.get_or_insert(error);
        spent_ms += BUDGET_PER_KEY_MS;
        if !is_refused || spent_ms >= BUDGET_MAX_MS {
            break;
        }
    }
    first_error.map_or(Ok(()), Err)
}

/// The outcome of [`split()`].
struct SplitOutcome {
    /// The ids of the regions that were created, even if other splits have failed.
    new_regions: Vec<u64>,
    result: Result<()>,
}

/// Splits regions at sorted, distinct keys.
async fn split(cluster: &Arc<Cluster>, call: &mut Call<'_>, keys: &[Key]) -> SplitOutcome {
    for key in keys {
        // A key at the start of a cached region would be skipped, although that region may have
        // been merged since.
        cluster.regions.invalidate_if_starts_at(key, call.now());
    }
    let work = SplitWork {
        io: call.io(),
        keys,
        is_raw: cluster.regions.codec().mode() == KeyMode::Raw,
        new_regions: Mutex::new(Vec::new()),
        request_timeout: call.config().requests.timeout,
    };
    let policy = FanOutPolicy::new(KEYS_PER_REQUEST, CONCURRENCY);
    let items = (0..keys.len()).collect();
    let ended = fan_out(cluster, call, &work, items, policy).await;
    SplitOutcome {
        new_regions: work.new_regions.into_inner(),
        result: ended.map_err(Error::from),
    }
}

/// Waits until PD has scattered a region.
async fn until_scattered(cluster: &Arc<Cluster>, call: &mut Call<'_>, region: u64) -> Result<()> {
    while cluster.pd.is_scattering(call, region).await? {
        let cause = Error::Pd {
            call: "GetOperator",
            message: format!("region {region} is still being scattered").into(),
        };
        call.back_off(BackoffKind::RegionMiss, cause).await?;
    }
    Ok(())
}

/// Splits the regions that are about to get many writes or locks, and scatters the new regions to
/// spread the load. Items are sorted. Errors are ignored, since the split is only an optimization.
/// (client-go: `preSplitRegion`)
pub(crate) async fn presplit<K: Sync>(
    cluster: &Arc<Cluster>,
    call: &Call<'_>,
    items: &[K],
    key: fn(&K) -> &[u8],
    weight: fn(&K) -> usize,
) {
    if items.len() < call.config().txn.presplit_keys {
        return;
    }
    // The writes themselves need the rest of the time.
    let now = call.now();
    let halfway = call.deadline().map(|end| now + end.since(now) / 2);
    let mut call = call
        .step(PRESPLIT_MS)
        .with_deadline(halfway)
        .keeping_budget();
    let _ = boxed(presplit_all(cluster, &mut call, items, key, weight)).await;
}

async fn presplit_all<K>(
    cluster: &Arc<Cluster>,
    call: &mut Call<'_>,
    items: &[K],
    key: fn(&K) -> &[u8],
    weight: fn(&K) -> usize,
) -> Result<()> {
    let keys: Vec<&[u8]> = items.iter().map(key).collect();
    let config = &call.config().txn;
    let mut split_keys = Vec::new();
    for (_, indexes) in cluster.regions.group(call, &keys).await? {
        if indexes.len() < config.presplit_keys {
            continue;
        }
        let indexes: Vec<usize> = indexes.collect();
        let parts =
            BatchLimit::of_weight(config.presplit_bytes).cut(&indexes, |item| weight(&items[item]));
        let starts = parts.skip(1).filter_map(|part| part.first());
        split_keys.extend(starts.map(|item| Key::from(keys[*item].to_vec())));
    }
    if split_keys.is_empty() {
        return Ok(());
    }
    let outcome = split(cluster, call, &split_keys).await;
    // The regions that were created are scattered even if other splits have failed.
    for region in &outcome.new_regions {
        cluster.pd.scatter(call, *region, "").await?;
    }
    outcome.result?;
    for region in outcome.new_regions {
        until_scattered(cluster, call, region).await?;
    }
    Ok(())
}

struct SplitWork<'a> {
    io: &'a Io<'a>,
    keys: &'a [Key],
    is_raw: bool,
    request_timeout: Duration,
    /// The ids of the regions that the splits have created so far.
    new_regions: Mutex<Vec<u64>>,
}

impl BatchWork for SplitWork<'_> {
    type Request = kvrpcpb::SplitRegionRequest;
    type Blocker = Infallible;
    type State = ();

    fn key(&self, item: usize) -> &[u8] {
        &self.keys[item]
    }

    fn weight(&self, _: usize) -> usize {
        1
    }

    /// TiKV refuses to split a region where it begins.
    fn is_done(&self, item: usize, region: &CachedRegion) -> bool {
        self.keys[item] == *region.start()
    }

    fn request(&self, batch: &Batch<()>) -> kvrpcpb::SplitRegionRequest {
        let keys = batch.items.iter().map(|item| self.keys[*item].as_bytes());
        kvrpcpb::SplitRegionRequest {
            split_keys: keys.cloned().collect(),
            is_raw_kv: self.is_raw,
            ..Default::default()
        }
    }

    fn options(&self, _: &mut Batch<()>) -> SendOptions {
        SendOptions::new(RequestKind::Write)
    }

    fn on_response(
        &self,
        batch: &mut Batch<()>,
        response: kvrpcpb::SplitRegionResponse,
    ) -> Result<BatchOutcome<Infallible>> {
        if let Some(error) = response.errors.first() {
            let reason = summary(if error.abort.is_empty() {
                &error.retryable
            } else {
                &error.abort
            });
            let region = batch.region.id();
            let message =
                format!("region {region} was not split: {reason}; TiKV's log has the details");
            return Err(Error::Aborted {
                message: message.into(),
            });
        }
        let parts = response.regions.iter().map(|region| region.id);
        let created = parts.filter(|id| *id != batch.region.id());
        self.new_regions.lock().extend(created);
        let now = self.io.now();
        batch.region.invalidate(InvalidReason::EpochNotMatch, now);
        Ok(BatchOutcome::Done)
    }

    /// The regions that are split despite a failure have to be scattered.
    fn on_failure(&self, _: &Error) -> Option<Duration> {
        Some(self.request_timeout)
    }

    fn wait_for_blocker<'a>(
        &'a self,
        _: &'a mut Call<'_>,
        (): &'a mut (),
        blocker: Infallible,
    ) -> BoxFuture<'a, Result<()>> {
        match blocker {}
    }
}
