//! The safe timestamp of each store, up to which its replicas are complete, and their minimum.
//! (client-go: `KVStore.updateSafeTS`)
//!
//! With `oracle.safe_timestamps_from_pd`, the first source that has a value is used: PD's minimum
//! of the cluster, PD's value for a store, the store itself.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, ready};
use tikv_proto::{kvrpcpb, metapb};

use super::{Cluster, Refresher, StoreMonitor};
use crate::backoff::budget;
use crate::base::{Advertiser, BackoffKind, Error, Instant, Mutex, OnDrop, Result, Timestamp, Why};
use crate::call::{Call, CallOptions};
use crate::driver::{Endpoint, Io};
use crate::pd::{MinResolved, PdClient};
use crate::routing::{Engine, StoreEntry};
use crate::task::{Dropped, Flights, Loads, join_all, until};
use crate::telemetry::metrics::{AdminMeasure, PD_STORE_ID};
use crate::wire::{Command, Response};

/// The time for which the stores' responses are cached (client-go: `safeTSUpdateInterval`).
const TTL: Duration = Duration::from_secs(2);
/// The time for which a refresh waits for a store, or for PD's list of them. A later response serves
/// the next refresh.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a request to PD's HTTP API. It is short, because the stores can be queried
/// instead.
const PD_TIMEOUT: Duration = Duration::from_secs(1);
/// The label with the zone of a store (client-go: `DCLabelKey`).
const ZONE: &str = "zone";

/// The cached safe timestamps of all stores.
pub(crate) struct SafeTimestamps {
    pd: Arc<PdClient>,
    stores: Arc<StoreMonitor>,
    call_options: Arc<CallOptions>,
    cache: Mutex<SafeTimestampCache>,
    /// The refresh of the stores' timestamps in flight.
    refreshes: Arc<Loads<(), Result<()>>>,
    /// The request for PD's minimum of the cluster in flight.
    cluster_refreshes: Arc<Loads<(), ()>>,
    /// Refreshes the stores' timestamps while stale reads are in use.
    refresher: Arc<Refresher>,
    /// Refreshes PD's minimum of the cluster while stale reads are in use.
    cluster_refresher: Arc<Refresher>,
    /// The request for PD's list of the stores in flight.
    lists: Arc<Flights<(), ()>>,
    /// The requests with a long timeout, by the id of their store.
    long_queries: Arc<Flights<u64, ()>>,
}

#[derive(Default)]
struct SafeTimestampCache {
    /// The time of the last refresh of `stores`.
    refreshed_at: Option<Instant>,
    stores: BTreeMap<u64, StoreSafeTs>,
    /// The stores to query while PD is down.
    listed: Vec<metapb::Store>,
    /// The stores that have a request in flight.
    in_flight: Vec<Arc<StoreEntry>>,
    last_cluster_query: Option<ClusterMinimumQuery>,
    /// The highest minimum of the cluster that PD has returned, or that a caller has got.
    cluster_minimum: Option<Timestamp>,
    /// The highest result that a caller has got while no stale reads were in use.
    returned: Timestamp,
}

/// A finished request for PD's minimum of the cluster.
#[derive(Clone, Copy)]
struct ClusterMinimumQuery {
    ended_at: Instant,
    has_minimum: bool,
}

/// The safe timestamp of one store.
#[derive(Clone, Debug, PartialEq)]
struct StoreSafeTs {
    zone: Option<String>,
    /// Zero if no replica on the store has a safe timestamp. An error if the store has never
    /// responded.
    safe_ts: Result<Timestamp>,
}

impl SafeTimestamps {
    pub(crate) fn new(
        pd: Arc<PdClient>,
        stores: Arc<StoreMonitor>,
        call_options: Arc<CallOptions>,
    ) -> Self {
        SafeTimestamps {
            cache: Mutex::default(),
            refreshes: Loads::new(&call_options.config, 1),
            cluster_refreshes: Loads::new(&call_options.config, 1),
            refresher: Arc::default(),
            cluster_refresher: Arc::default(),
            lists: Arc::default(),
            long_queries: Arc::default(),
            pd,
            stores,
            call_options,
        }
    }

    /// The minimum of the stores in a zone, or of all stores.
    ///
    /// # Errors
    ///
    /// One of these stores has never responded, or there is no such store.
    async fn minimum(self: &Arc<Self>, call: &Call<'_>, zone: Option<&str>) -> Result<Timestamp> {
        let mut call = call.step(budget::READ_MS);
        loop {
            match self.minimum_once(&call, zone).await {
                Err(cause @ Error::Transport(_))
                    if cause.is_temporary() && call.tries_until_deadline() =>
                {
                    call.back_off(BackoffKind::TikvRpc, cause).await?;
                }
                ended => return ended,
            }
        }
    }

    async fn minimum_once(
        self: &Arc<Self>,
        call: &Call<'_>,
        zone: Option<&str>,
    ) -> Result<Timestamp> {
        if zone.is_some() || !self.call_options.config.oracle.safe_timestamps_from_pd {
            return self.minimum_of_stores(call, zone).await;
        }
        self.refresh_cluster(call).await;
        let stores_minimum = if self.has_minimum_from_pd() {
            // The stores are not queried. With zero, PD's minimum is the result below.
            Ok(Timestamp::ZERO)
        } else {
            self.minimum_of_stores(call, None).await
        };
        // A change of the source must not lower the result.
        let mut cache = self.cache.lock();
        let minimum = newest(cache.cluster_minimum.map(Ok), stores_minimum)?;
        cache.cluster_minimum = Some(minimum);
        Ok(minimum)
    }

    /// Requests PD's minimum of the cluster, unless that was done recently.
    async fn refresh_cluster(self: &Arc<Self>, call: &Call<'_>) {
        let last_query = self.cache.lock().last_cluster_query;
        let is_old = |at| call.now().since(at) >= TTL && !self.cluster_refresher.is_running();
        if last_query.is_none_or(|query| is_old(query.ended_at)) {
            // At the caller's deadline, the cached timestamps are used; the refresh goes on.
            let _ = call
                .wait(Why::Response, self.start_cluster_refresh(call.io()))
                .await;
        }
    }

    fn has_minimum_from_pd(&self) -> bool {
        let last_query = self.cache.lock().last_cluster_query;
        last_query.is_some_and(|query| query.has_minimum)
    }

    fn start_cluster_refresh(
        self: &Arc<Self>,
        io: &Io<'_>,
    ) -> impl Future<Output = Result<(), Dropped>> + use<> {
        let this = self.clone();
        let work = move |io: Arc<Io<'static>>| async move {
            let found = this.query_pd(&io, &[]).await.timestamp;
            let mut cache = this.cache.lock();
            io.note(AdminMeasure::SafeTimestamp {
                store: PD_STORE_ID,
                known: cache.cluster_minimum,
                reported: found,
            });
            cache.cluster_minimum = cache.cluster_minimum.max(found);
            cache.last_cluster_query = Some(ClusterMinimumQuery {
                ended_at: io.now(),
                has_minimum: found.is_some(),
            });
        };
        self.cluster_refreshes.join(io, "safe_timestamps", (), work)
    }

    /// PD's timestamps of these stores or of the cluster; none after any failure.
    async fn query_pd(&self, io: &Io<'_>, stores: &[u64]) -> MinResolved {
        let call = Call::new(io, &self.call_options, budget::UNLIMITED);
        let mut call = call.with_deadline(Some(io.now() + PD_TIMEOUT));
        let found = self.pd.min_resolved_once(&mut call, stores).await;
        found.unwrap_or_default()
    }

    async fn minimum_of_stores(
        self: &Arc<Self>,
        call: &Call<'_>,
        zone: Option<&str>,
    ) -> Result<Timestamp> {
        let refreshed_at = self.cache.lock().refreshed_at;
        let is_old = |at| call.now().since(at) >= TTL && !self.refresher.is_running();
        if refreshed_at.is_none_or(is_old) {
            let cause = || {
                let store = self.cache.lock().in_flight.first().cloned();
                store.map_or_else(|| self.pd.outage_cause(), |store| store.timeout_error())
            };
            let join = || {
                let refresh = self.start_refresh(call.io());
                (async { refresh.await? }, cause)
            };
            let refreshed = call.wait_for_lookup(Why::Response, join).await;
            // A safe timestamp stays safe: if the refresh fails, the cached ones are used.
            if refreshed_at.is_none() {
                refreshed?;
            }
        }
        minimum_in_zone(self.cache.lock().stores.values(), zone)
    }

    fn start_refresh(
        self: &Arc<Self>,
        io: &Io<'_>,
    ) -> impl Future<Output = Result<Result<()>, Dropped>> + use<> {
        let this = self.clone();
        let work = move |io: Arc<Io<'static>>| async move { this.refresh(&io).await };
        self.refreshes.join(io, "safe_timestamps", (), work)
    }

    /// PD's list of the stores, or the last one if PD does not respond soon.
    async fn list_stores(self: &Arc<Self>, io: &Io<'_>) -> Result<Vec<metapb::Store>> {
        if self.cache.lock().refreshed_at.is_none() {
            self.load_list(io, None).await?;
        } else {
            let this = self.clone();
            let list = self.lists.join(io, "list_stores", (), async move |io| {
                let limit = this.call_options.config.pd.timeout.max(TIMEOUT);
                let _ = this.load_list(&io, Some(io.now() + limit)).await;
            });
            let _ = until(io, Some(io.now() + TIMEOUT), Why::Response, list).await;
        }
        Ok(self.cache.lock().listed.clone())
    }

    async fn load_list(&self, io: &Io<'_>, deadline: Option<Instant>) -> Result<()> {
        let call = Call::new(io, &self.call_options, budget::LOCATE_MS);
        let listed = self.stores.list(&mut call.with_deadline(deadline)).await?;
        self.cache.lock().listed = listed;
        Ok(())
    }

    /// Queries all stores.
    async fn refresh(self: &Arc<Self>, io: &Io<'_>) -> Result<()> {
        let mut listed = self.list_stores(io).await?;
        // TiFlash's compute nodes have no data.
        listed.retain(|store| self.store(store).engine() != Engine::TiflashCompute);
        let mut from_pd = BTreeMap::new();
        if self.call_options.config.oracle.safe_timestamps_from_pd {
            let ids: Vec<u64> = listed.iter().map(|store| store.id).collect();
            from_pd = self.query_pd(io, &ids).await.stores;
        }
        let queries = listed.iter().map(|store| match from_pd.get(&store.id) {
            Some(safe_ts) => Either::Left(ready(Ok(*safe_ts))),
            None => Either::Right(self.query_briefly(io, store)),
        });
        let responses = join_all(queries).await;
        self.cache_responses(io, &listed, responses);
        Ok(())
    }

    /// Caches the response of each listed store, and removes the stores that are not listed.
    fn cache_responses(
        &self,
        io: &Io<'_>,
        listed: &[metapb::Store],
        responses: Vec<Result<Timestamp>>,
    ) {
        let mut cache = self.cache.lock();
        let mut before = std::mem::take(&mut cache.stores);
        for (store, response) in listed.iter().zip(responses) {
            let zone = store.labels.iter().find(|label| label.key == ZONE);
            let previous_ts = before.remove(&store.id).map(|cached| cached.safe_ts);
            io.note(AdminMeasure::SafeTimestamp {
                store: store.id,
                known: previous_ts.clone().and_then(Result::ok),
                reported: response.clone().ok(),
            });
            let updated = StoreSafeTs {
                zone: zone.map(|label| label.value.clone()),
                safe_ts: newest(previous_ts, response),
            };
            cache.stores.insert(store.id, updated);
        }
        cache.refreshed_at = Some(io.now());
    }

    fn store(&self, listed: &metapb::Store) -> Arc<StoreEntry> {
        self.stores.table.get_or_add(listed.id)
    }

    /// Queries a store. If the request times out, a second request with a longer timeout is sent in
    /// the background.
    async fn query_briefly(
        self: &Arc<Self>,
        io: &Io<'_>,
        store: &metapb::Store,
    ) -> Result<Timestamp> {
        let entry = self.store(store);
        self.cache.lock().in_flight.push(entry);
        let _ended = OnDrop(|| self.cache.lock().in_flight.retain(|it| it.id() != store.id));
        let response = self.query_store(io, store, TIMEOUT).await;
        if response.as_ref().is_err_and(Error::is_response_timeout) {
            let this = self.clone();
            let id = store.id;
            let store = store.clone();
            let query = async move |io: Io<'static>| {
                let timeout = this.call_options.config.requests.timeout;
                let response = this.query_store(&io, &store, timeout).await;
                if let Some(cached) = this.cache.lock().stores.get_mut(&id) {
                    cached.safe_ts = newest(Some(cached.safe_ts.clone()), response);
                }
            };
            drop(self.long_queries.join(io, "safe_timestamps", id, query));
        }
        response
    }

    async fn query_store(
        &self,
        io: &Io<'_>,
        store: &metapb::Store,
        timeout: Duration,
    ) -> Result<Timestamp> {
        let entry = self.store(store);
        let endpoint = match entry.endpoint() {
            Some(endpoint) if entry.engine() == Engine::Tikv => endpoint,
            // TiFlash serves this request at its Raft address.
            _ => Endpoint::store(store.id, store.peer_address.as_str()),
        };
        // Without bounds: all replicas of the store that have keys of the client's keyspace.
        let command = Command::GetStoreSafeTs(kvrpcpb::StoreSafeTsRequest {
            key_range: Some(kvrpcpb::KeyRange::default()),
        });
        let mut call = Call::new(io, &self.call_options, budget::UNLIMITED);
        let deadline = io.now() + timeout;
        let response = self.stores.send(&mut call, &endpoint, command, deadline);
        match response.await {
            Ok(Response::GetStoreSafeTs(reply)) if reply.safe_ts == u64::MAX => Ok(Timestamp::ZERO),
            Ok(Response::GetStoreSafeTs(reply)) => Ok(reply.safe_ts.into()),
            Ok(other) => Err(Error::protocol(format!(
                "store {} answered GetStoreSafeTS with {}",
                store.id,
                other.label()
            ))),
            Err(error) if entry.engine() == Engine::Tikv => Err(entry.failure(error)),
            Err(error) => {
                let error = error.at(Some(store.id));
                Err(error.advertised_by(|| Some(Advertiser::TiflashProxy)))
            }
        }
    }
}

impl Cluster {
    /// The safe timestamp of a zone, or of all stores.
    ///
    /// While stale reads are in use, the safe timestamp is refreshed in the background, and calls
    /// do not wait for the refresh. Without stale reads, a call waits for the refresh of an expired
    /// value, and so gets a newer one.
    pub(crate) async fn safe_timestamp(
        self: &Arc<Self>,
        call: &Call<'_>,
        zone: Option<&str>,
    ) -> Result<Timestamp> {
        let minimum = self.safe_timestamps.minimum(call, zone).await?;
        let has_stale_reads = self.stale_reads.is_running();
        if has_stale_reads {
            self.keep_safe_timestamps_current(call.io(), zone);
        }
        let mut cache = self.safe_timestamps.cache.lock();
        if !has_stale_reads {
            cache.returned = cache.returned.max(minimum);
        }
        // A read above the newest timestamp from PD would have to wait for a new one, so the result
        // is capped. The cap is never below a result that was returned without stale reads.
        Ok(minimum.min(self.oracle.newest().max(cache.returned)))
    }

    fn keep_safe_timestamps_current(self: &Arc<Self>, io: &Io<'_>, zone: Option<&str>) {
        let timestamps = &self.safe_timestamps;
        let queries_pd = zone.is_none() && self.call_options.config.oracle.safe_timestamps_from_pd;
        if queries_pd && timestamps.cluster_refresher.on_repeated_use(io.now()) {
            timestamps
                .cluster_refresher
                .start(io, "safe_timestamps", self, refresh_cluster_if_due);
        }
        let needs_stores = !queries_pd || !timestamps.has_minimum_from_pd();
        if needs_stores && timestamps.refresher.on_repeated_use(io.now()) {
            timestamps
                .refresher
                .start(io, "safe_timestamps", self, refresh_stores_if_due);
        }
    }
}

fn refresh_cluster_if_due(io: &Io<'_>, cluster: &Arc<Cluster>) -> Instant {
    let timestamps = &cluster.safe_timestamps;
    let last_query = timestamps.cache.lock().last_cluster_query;
    let refreshed_at = last_query.map(|query| query.ended_at);
    refresh_if_old(refreshed_at, io.now(), || {
        drop(timestamps.start_cluster_refresh(io))
    })
}

fn refresh_stores_if_due(io: &Io<'_>, cluster: &Arc<Cluster>) -> Instant {
    let timestamps = &cluster.safe_timestamps;
    let refreshed_at = timestamps.cache.lock().refreshed_at;
    refresh_if_old(refreshed_at, io.now(), || {
        drop(timestamps.start_refresh(io))
    })
}

/// Calls `refresh` if the cached value has expired. Returns the time of its next expiry.
fn refresh_if_old(refreshed_at: Option<Instant>, now: Instant, refresh: impl FnOnce()) -> Instant {
    match refreshed_at {
        Some(at) if now < at + TTL => at + TTL,
        _ => {
            refresh();
            now + TTL
        }
    }
}

/// The safe timestamp of a store after a response. It never decreases.
fn newest(previous: Option<Result<Timestamp>>, response: Result<Timestamp>) -> Result<Timestamp> {
    match (previous, response) {
        (Some(Ok(previous)), Ok(response)) => Ok(previous.max(response)),
        (Some(Ok(previous)), Err(_)) => Ok(previous),
        (Some(Err(_)) | None, response) => response,
    }
}

/// The minimum of the stores in a zone, or of all. Stores that report zero are ignored; if all do,
/// the result is zero.
fn minimum_in_zone<'a>(
    stores: impl Iterator<Item = &'a StoreSafeTs>,
    zone: Option<&str>,
) -> Result<Timestamp> {
    let mut stores = stores
        .filter(|store| zone.is_none() || store.zone.as_deref() == zone)
        .peekable();
    if stores.peek().is_none() {
        return Err(Error::invalid_argument(match zone {
            Some(zone) => format!("no store has the label {ZONE}={zone}"),
            None => "the cluster has no store".into(),
        }));
    }
    let mut minimum = None;
    for store in stores {
        let safe_ts = store.safe_ts.clone()?;
        if !safe_ts.is_zero() {
            minimum = Some(minimum.map_or(safe_ts, |minimum: Timestamp| minimum.min(safe_ts)));
        }
    }
    Ok(minimum.unwrap_or(Timestamp::ZERO))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store_in(zone: &str, safe_ts: Result<Timestamp>) -> StoreSafeTs {
        StoreSafeTs {
            zone: Some(zone.to_owned()),
            safe_ts,
        }
    }

    /// The minimum of two stores, in zones of their own.
    fn of_two(first: u64, second: u64, zone: Option<&str>) -> Result<u64> {
        let stores = [("z1", first), ("z2", second)];
        let stores = stores.map(|(zone, safe_ts)| store_in(zone, Ok(safe_ts.into())));
        minimum_in_zone(stores.iter(), zone).map(Timestamp::as_u64)
    }

    #[test]
    fn the_least_timestamp_above_zero_in_the_zone_is_safe() {
        assert_eq!(of_two(100, 80, None), Ok(80));
        assert_eq!(of_two(100, 80, Some("z1")), Ok(100));
        assert_eq!(of_two(0, 0, None), Ok(0));
        assert_eq!(of_two(100, 0, None), Ok(100));
        assert_eq!(of_two(100, 0, Some("z2")), Ok(0));
        let error = of_two(100, 80, Some("z3")).unwrap_err();
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    }

    #[test]
    fn a_store_that_never_responded_does_not_fail_other_zones() {
        let stores = [
            store_in("z1", Ok(7.into())),
            store_in("z2", Err(Error::Closed)),
        ];
        assert_eq!(minimum_in_zone(stores.iter(), Some("z1")), Ok(7.into()));
        assert_eq!(minimum_in_zone(stores.iter(), None), Err(Error::Closed));
    }

    #[test]
    fn the_safe_timestamp_of_a_store_never_decreases() {
        let ok = |ts: u64| Ok(Timestamp::from(ts));
        assert_eq!(newest(None, ok(5)), ok(5));
        assert_eq!(newest(Some(ok(5)), ok(4)), ok(5));
        assert_eq!(newest(Some(ok(5)), Err(Error::Closed)), ok(5));
        assert_eq!(newest(Some(Err(Error::Closed)), ok(1)), ok(1));
    }
}
