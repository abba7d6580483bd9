//! Splits regions: at keys that are given, and where a transaction is about to write very much.

use std::convert::Infallible;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use super::batch::cut;
use super::fan_out::{Batch, BatchOutcome, BatchWork, Policy, fan_out};
use super::to_region::{Kind, SendOptions};
use crate::base::boxed::boxed;
use crate::base::error::refusal::summary;
use crate::base::error::{Error, Result};
use crate::base::key::Key;
use crate::base::keyspace::KeyMode;
use crate::base::sync::Mutex;
use crate::base::wait_reason::BackoffKind;
use crate::call::Call;
use crate::cluster::Cluster;
use crate::driver::io::Io;
use crate::routing::{CachedRegion, InvalidReason};

/// How many keys one request splits at (client-go: `splitBatchRegionLimit`).
const KEYS_PER_REQUEST: usize = 2048;
/// How many regions are split at once.
const CONCURRENCY: usize = 128;
/// The budget of pauses for all splits before a write, and for PD to scatter the new regions.
const PRESPLIT_MS: u32 = 20_000;

/// Splits regions at sorted, distinct keys. The regions that are new, also if not all could be split.
pub(crate) async fn split(
    cluster: &Arc<Cluster>,
    call: &mut Call<'_>,
    keys: &[Key],
) -> (Vec<u64>, Result<()>) {
    for key in keys {
        // Such a key would be skipped, although its region may have been merged since it was cached.
        cluster.regions.invalidate_if_starts_at(key, call.now());
    }
    let work = SplitWork {
        io: call.io(),
        keys,
        is_raw: cluster.regions.codec().mode() == KeyMode::Raw,
        new: Mutex::new(Vec::new()),
    };
    let policy = Policy {
        batch_limit: KEYS_PER_REQUEST,
        concurrency: CONCURRENCY,
        first: None,
        // What is split although something fails has to be scattered.
        continue_on_error: true,
    };
    let items = (0..keys.len()).collect();
    let ended = fan_out(cluster, call, &work, items, policy).await;
    (work.new.into_inner(), ended.map_err(Error::from))
}

/// Waits until PD has scattered a region.
pub(crate) async fn until_scattered(
    cluster: &Arc<Cluster>,
    call: &mut Call<'_>,
    region: u64,
) -> Result<()> {
    while cluster.pd.is_scattering(call, region).await? {
        let cause = Error::Pd {
            call: "GetOperator",
            message: format!("region {region} is still being scattered").into(),
        };
        call.back_off(BackoffKind::RegionMiss, cause).await?;
    }
    Ok(())
}

/// To be called before many keys are written or locked. Splits the regions that would get very many of them, and
/// has PD scatter the new ones, so that the load is not on one store. Items are sorted. What fails is left as it
/// is: the split only helps. (client-go: `preSplitRegion`)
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
    let half = call.deadline().map(|end| now + end.since(now) / 2);
    let mut call = call.step(PRESPLIT_MS).with_deadline(half);
    let _ = boxed(presplit_all(cluster, &mut call, items, key, weight)).await;
}

async fn presplit_all<K>(
    cluster: &Arc<Cluster>,
    call: &mut Call<'_>,
    items: &[K],
    key: fn(&K) -> &[u8],
    weight: fn(&K) -> usize,
) -> Result<()> {
    let (keys, config) = (
        items.iter().map(key).collect::<Vec<_>>(),
        &call.config().txn,
    );
    let mut split_keys = Vec::new();
    for (_, places) in cluster.regions.group(call, &keys).await? {
        if places.len() < config.presplit_keys {
            continue;
        }
        let places: Vec<usize> = places.collect();
        let parts = cut(&places, config.presplit_bytes, |item| weight(&items[item]));
        let starts = parts.skip(1).filter_map(|part| part.first());
        split_keys.extend(starts.map(|item| Key::from(keys[*item].to_vec())));
    }
    if split_keys.is_empty() {
        return Ok(());
    }
    let (new, split) = split(cluster, call, &split_keys).await;
    // Those that were split although another one failed, too.
    for region in &new {
        cluster.pd.scatter(call, *region, "").await?;
    }
    split?;
    for region in new {
        until_scattered(cluster, call, region).await?;
    }
    Ok(())
}

struct SplitWork<'a> {
    io: &'a Io<'a>,
    keys: &'a [Key],
    is_raw: bool,
    /// The new regions.
    new: Mutex<Vec<u64>>,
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
        SendOptions::new(Kind::Write)
    }

    fn on_answer(
        &self,
        batch: &mut Batch<()>,
        answer: kvrpcpb::SplitRegionResponse,
    ) -> Result<BatchOutcome<Infallible>> {
        if let Some(error) = answer.errors.first() {
            let reason = summary(match error.abort.is_empty() {
                true => &error.retryable,
                false => &error.abort,
            });
            let region = batch.region.id();
            let message =
                format!("region {region} was not split: {reason}; TiKV's log has the details");
            return Err(Error::Aborted {
                message: message.into(),
            });
        }
        let parts = answer.regions.iter().map(|region| region.id);
        let new = parts.filter(|id| *id != batch.region.id());
        self.new.lock().extend(new);
        batch
            .region
            .invalidate(InvalidReason::EpochNotMatch, self.io.now());
        Ok(BatchOutcome::Done)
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
