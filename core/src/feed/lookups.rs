//! The ordinary requests of a feed: those that find leaders and raw data, and those to PD.

use std::sync::Arc;

use futures_util::TryStreamExt;
use tikv_proto::kvrpcpb::{GetRequest, RawScanRequest};

use super::client_feeds::ClientFeeds;
use super::machine::Preparation;
use super::planted;
use super::scope::{FeedScope, RAW_BOUNDS, RegionLeader, is_transactional};
use crate::backoff::budget;
use crate::base::error::refusal::Refusal;
use crate::base::{
    BackoffKind, Error, Feature, Key, KeyRange, Result, Timestamp, Unsupported, Why, boxed,
};
use crate::call::Call;
use crate::cluster::LookupKey;
use crate::dispatch::{
    ClientHandle, RequestKind, SendOptions, concurrency, send_to, split_and_scatter,
};
use crate::plant;
use crate::routing::CachedRegion;
use crate::task::{ByteLimit, unordered, until};
use crate::telemetry::event::Event;
use crate::txn::key_error::KeyFailure;
use crate::txn::snapshot::ReadServices;

/// The most regions that a feed looks up at once. Each takes up to three small reads.
const CONCURRENCY: usize = 128;
/// The number of keys of a region that are checked for raw data.
const RAW_SAMPLE: u32 = 16;

/// The side of a region's cached start on which keys are checked for raw data.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SampleSide {
    FromStart,
    BelowStart,
}

/// The access of one feed to its cluster.
pub(crate) struct FeedLookups {
    /// A handle with the options of background work, not those of the caller.
    pub(super) handle: ClientHandle,
    pub(super) services: Arc<ReadServices>,
    pub(super) feeds: Arc<ClientFeeds>,
    pub(super) scope: FeedScope,
    /// Limits the concurrent leader lookups. It counts regions, not bytes.
    in_flight: ByteLimit,
}

impl FeedLookups {
    pub(crate) fn new(
        client: &ClientHandle,
        services: Arc<ReadServices>,
        scope: FeedScope,
        feeds: Arc<ClientFeeds>,
    ) -> Self {
        let mut handle = client.clone();
        handle.call_options = client.cluster.call_options.clone();
        handle.options_mut().is_of_feed = true;
        let at_once = concurrency(&handle.call_options.config, CONCURRENCY);
        FeedLookups {
            handle: handle.for_steps(),
            services,
            scope,
            feeds,
            in_flight: ByteLimit::new(at_once),
        }
    }

    /// Checks that a feed can start after a timestamp, by default a new one. Returns the timestamp,
    /// and the leaders of the range: all, or as many as it finds in half of the caller's time.
    pub(crate) async fn start(
        &self,
        call: &Call<'_>,
        after: Option<Timestamp>,
    ) -> Result<(Timestamp, Vec<RegionLeader>)> {
        let cluster = &self.handle.cluster;
        let options = &self.handle.call_options;
        let now = self.check_keyspace(&mut call.step(budget::TSO_MS)).await?;
        let start = after.unwrap_or(now);
        let mut check = call.step(budget::TSO_MS);
        self.services.check_reached(&mut check, start).await?;
        cluster.stores.require(call, Feature::ChangeFeed).await?;
        self.services.check_safe_point(call, start).await?;

        let lookup = call.step_with(options, budget::READ_MS);
        let mut leaders = Vec::new();
        let stop_at = call
            .deadline()
            .map(|end| call.now() + end.since(call.now()) / 2);
        let locating = self.locate(&lookup, &self.scope.range, &mut leaders);
        match until(call.io(), stop_at, Why::ChangeFeed, boxed(locating)).await {
            // The feed itself looks up the other regions.
            Err(Error::DeadlineExceeded(_)) => {}
            ended => ended??,
        }
        Ok((start, leaders))
    }

    /// Checks that the client may use the stores, and returns a new timestamp. Fails if the
    /// timestamp is not from the clock that the stores resolve by, because commits could fall below
    /// a resolved timestamp.
    pub(super) async fn check_keyspace(&self, call: &mut Call<'_>) -> Result<Timestamp> {
        let cluster = &self.handle.cluster;
        cluster.pd.check_access(call).await?;
        let now = cluster.oracle.timestamp(call).await?;
        self.check_clock().map(|()| now)
    }

    /// As [`check_keyspace`](Self::check_keyspace), but relies on the requests of another feed if
    /// that feed has just made the check.
    pub(super) async fn recheck_keyspace(&self, call: &mut Call<'_>) -> Result<()> {
        let is_due = self.feeds.keyspace_checks.insert((), call.now());
        if is_due {
            return self.check_keyspace(call).await.map(drop);
        }
        self.handle.cluster.pd.check_access(call).await?;
        self.check_clock()
    }

    fn check_clock(&self) -> Result<()> {
        let Some(group) = self.handle.cluster.pd.other_keyspace_group() else {
            return Ok(());
        };
        Err(Error::Unsupported(Box::new(Unsupported {
            feature: Feature::ChangeFeed,
            server: format!("keyspace group {group} of the timestamp service").into(),
            version: None,
            needed: "a keyspace in the default group",
        })))
    }

    pub(super) async fn check_safe_point(&self, call: &Call<'_>, from: Timestamp) -> Result<()> {
        plant!(FeedSkipsSafePoint => Ok(()));
        self.services.check_safe_point(call, from).await.map(drop)
    }

    pub(super) async fn prepare(&self, call: &Call<'_>, preparation: Preparation) -> Result<()> {
        let cluster = &self.handle.cluster;
        match preparation {
            Preparation::ProbeStore(id) => {
                let store = cluster.stores.table.get_or_add(id);
                cluster.stores.probe(call.io(), &store).await;
            }
            Preparation::Split(region) => {
                let mut call = call.split();
                while let Err(error) =
                    split_and_scatter(cluster, &call, &RAW_BOUNDS, None, None).await
                {
                    back_off_if_refused(&mut call, error).await?;
                }
                call.io().report(&Event::FeedSplitRegion { region });
            }
            Preparation::SplitForLock {
                region,
                store,
                key,
                resolved,
            } => {
                let is_due = self.feeds.splits.insert((store, resolved), call.now());
                if !is_due {
                    return Ok(());
                }
                // After a failure the feed goes on, and tries again later.
                let split = split_and_scatter(cluster, call, &[key], None, None).await;
                if split.is_ok() {
                    call.io().report(&Event::FeedSplitForLock { region });
                }
            }
        }
        Ok(())
    }

    /// Looks up keys concurrently, so that they share their requests to PD. It ends at the first
    /// error, which [`locate`](Self::locate) will report.
    pub(super) async fn load_regions(&self, call: Call<'_>, keys: Vec<Key>) {
        let regions = &self.handle.cluster.regions;
        let call = &call;
        let load =
            |key: Key| async move { regions.locate(&mut call.split(), LookupKey::At(&key)).await };
        let mut loads = unordered(keys.into_iter().map(load), CONCURRENCY);
        while let Ok(Some(_)) = loads.try_next().await {}
    }

    /// Finds the regions of a range, and adds their leaders to `leaders`, until the first error.
    pub(super) async fn locate(
        &self,
        call: &Call<'_>,
        range: &KeyRange,
        leaders: &mut Vec<RegionLeader>,
    ) -> Result<()> {
        let cluster = &self.handle.cluster;
        let range = lookup_range(range);
        // The first region is looked up by key: feeds that start together share such a lookup,
        // unlike that of a range.
        cluster
            .regions
            .locate(&mut call.split(), LookupKey::At(range.start()))
            .await?;
        let regions = cluster
            .regions
            .locate_ranges(&mut call.split(), std::slice::from_ref(&range))
            .await?;

        let parts = regions.iter().map(|it| it.range().intersect(&range));
        let parts = Vec::from_iter(parts).into_iter();
        let lookups = parts.map(|part| self.leaders_of(call.split(), part));
        let mut results = unordered(lookups, CONCURRENCY);
        while let Some(leaders_of_part) = results.try_next().await? {
            leaders.extend(leaders_of_part);
        }
        Ok(())
    }

    /// The leaders of a range that was in one region.
    async fn leaders_of(
        &self,
        mut call: Call<'_>,
        mut rest: KeyRange,
    ) -> Result<Vec<RegionLeader>> {
        let permit = self.in_flight.enter(1);
        permit.wait().await;
        let mut leaders = Vec::new();
        while !rest.is_empty() {
            let result = match self.check_raw_data(&mut call, rest.start()).await {
                Ok(()) => self.leader_of(&mut call, rest.start()).await,
                Err(error) => Err(error),
            };
            let leader = match result {
                Ok(leader) => leader,
                Err(error) => {
                    back_off_if_refused(&mut call, error).await?;
                    continue;
                }
            };
            // The leader's store may have joined since the feed began.
            let stores = &self.handle.cluster.stores;
            stores.require(&call, Feature::ChangeFeed).await?;
            rest = match leader.range.end() {
                Some(end) => KeyRange::new(end.clone(), rest.end().cloned()),
                None => KeyRange::empty(),
            };
            leaders.push(leader);
        }
        Ok(leaders)
    }

    /// Finds a leader by reading from it. So the region cache and the store monitor learn of every
    /// change as they do from other requests, also while PD is down.
    async fn leader_of(&self, call: &mut Call<'_>, key: &Key) -> Result<RegionLeader> {
        let cluster = &self.handle.cluster;
        // Version 1 is below every commit and every lock.
        let request = |_: &CachedRegion| GetRequest {
            key: key.as_bytes().clone(),
            version: 1,
            ..Default::default()
        };
        loop {
            let options = to_leader();
            let sent = send_to(cluster, call, LookupKey::At(key), &options, request);
            let (region, response) = sent.await?;
            if let Some(error) = response.error {
                return Err(KeyFailure::from(*error).into_error());
            }
            let store = call
                .last_store()
                .and_then(|id| cluster.stores.table.get(id));
            if let Some(store) = store
                && let Some(endpoint) = store.endpoint()
            {
                return Ok(RegionLeader {
                    region: region.ver_id(),
                    range: region.range().clone(),
                    store: store.id(),
                    endpoint,
                });
            }
            let removed = Error::NoReplica {
                region: region.id(),
            };
            call.back_off(BackoffKind::RegionMiss, removed).await?;
        }
    }

    /// Refuses a region whose first keys include raw data of API v1. A raw put can crash a store
    /// while any part of its region is watched. The check is repeated for each registration, so
    /// that the next leader does not crash, too.
    async fn check_raw_data(&self, call: &mut Call<'_>, key: &Key) -> Result<()> {
        if !self.scope.has_keyspace() {
            self.check_raw_keys(call, key, SampleSide::FromStart)
                .await?;
            // The cache has rounded the region's start up to a valid encoding. If raw data has
            // split the region, its first keys are below that.
            self.check_raw_keys(call, key, SampleSide::BelowStart)
                .await?;
        }
        Ok(())
    }

    async fn check_raw_keys(&self, call: &mut Call<'_>, key: &Key, side: SampleSide) -> Result<()> {
        let cluster = &self.handle.cluster;
        let request = |region: &CachedRegion| RawScanRequest {
            // Also an empty start is encoded: the region may begin at that encoding.
            start_key: cluster.regions.codec().encode_key(region.start()),
            limit: RAW_SAMPLE,
            key_only: true,
            reverse: side == SampleSide::BelowStart,
            ..Default::default()
        };
        let options = to_leader();
        let sent = send_to(cluster, call, LookupKey::At(key), &options, request);
        let (region, response) = sent.await?;
        for pair in response.kvs {
            match pair.error {
                // API v2 keeps raw data apart.
                Some(error) if Refusal::of(&error.abort) == Refusal::KeyspaceMissing => {}
                Some(error) => return Err(KeyFailure::from(*error).into_error()),
                None if is_transactional(&pair.key) => {}
                None => {
                    return Err(Error::invalid_argument(format!(
                        "region {} has raw data, such as the key {}, and a raw write can crash a \
                         store while its region is watched; use API v2 with a keyspace, or a \
                         cluster without raw data",
                        region.id(),
                        Key::from(pair.key),
                    )));
                }
            }
        }
        Ok(())
    }
}

/// Backs off before a request is repeated, or returns its error. Other calls fail at once during a
/// flashback, and at `stores.max_in_flight`. A feed waits for the end of both.
async fn back_off_if_refused(call: &mut Call<'_>, error: Error) -> Result<()> {
    match error {
        Error::Region(_) | Error::TooManyRequests { .. } => {
            call.back_off(BackoffKind::RegionScheduling, error).await
        }
        _ => Err(error),
    }
}

/// The options for a read that only the leader may serve. The read is declared as a write, because
/// a write is never sent to a follower as a replica read.
fn to_leader() -> SendOptions {
    SendOptions::new(RequestKind::Write)
}

fn lookup_range(range: &KeyRange) -> KeyRange {
    plant!(planted::with_end(range));
    range.clone()
}
