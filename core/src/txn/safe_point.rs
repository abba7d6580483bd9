//! Rejects reads of versions that GC may have removed.
//!
//! Below the cluster's safe point a read may miss values without an error. TiKV does not check
//! that, so its clients must. (client-go: `KVStore.CheckVisibility`, `runSafePointUpdater`)

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Instant, Mutex, Result, Timestamp, Why, boxed};
use crate::call::{Call, CallOptions};
use crate::cluster::Cluster;
use crate::driver::Io;
use crate::pd::{BRIEF_PD_TIMEOUT, is_lasting_refusal};
use crate::plant;
use crate::task::{Flights, until};
use crate::telemetry::metrics::AdminMeasure;

/// A snapshot of this age may be below the safe point.
const OLD: Duration = Duration::from_secs(1);
/// The maximum age of the cached safe point for reads of an old snapshot.
const FRESH: Duration = Duration::from_secs(1);
/// The age at which a safe point that is in use is requested again. A check waits for a request
/// only until the request is `BRIEF_PD_TIMEOUT` old. So no check has to wait when the cached value
/// expires.
const REFRESH_AGE: Duration = FRESH.saturating_sub(BRIEF_PD_TIMEOUT);
/// The maximum age while PD is slow or does not respond. GC waits longer than that
/// (client-go: `gcSafePointCacheInterval`, less a margin for clocks).
const FRESH_WITHOUT_PD: Duration = Duration::from_secs(90);
/// A younger version needs no response from PD. A safe point is never in the future, and GC waits
/// 100 s after advancing it, so nothing that a version needs is removed in its first 100 s. The
/// rest of that time is a margin for clocks, and for a prewrite to reach TiKV.
pub(crate) const AGE_WITHOUT_PD_MAX: Duration = Duration::from_secs(60);
/// The time after a failed or slow request to PD in which the check of a version that is younger
/// than [`AGE_WITHOUT_PD_MAX`] may skip the wait for PD.
const FAILURE_MAX_AGE: Duration = Duration::from_secs(5);
/// The factor for `pd.timeout` after a request has lasted that long. Otherwise an etcd that is
/// slightly slower would block all reads of old snapshots.
const OVERDUE_FACTOR: u32 = 4;
const WAITING_FOR_PD: Why = Why::Backoff(BackoffKind::PdRpc);

/// The work that relies on a check.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum CheckFor {
    /// A read that has its response.
    Read,
    /// Requests that are yet to be sent, and may be delayed for any time.
    Commit,
}

/// The safe point of one client's cluster.
#[derive(Default)]
pub(crate) struct SafePoint {
    cached: Mutex<CachedSafePoint>,
    /// A copy of the cached safe point, which reads check without the mutex.
    safe_point_copy: AtomicU64,
    /// The time until which `safe_point_copy` is fresh, in nanoseconds.
    fresh_until: AtomicU64,
    /// The time at which the next request is due if the safe point is in use, in nanoseconds.
    refresh_at: AtomicU64,
    loads: Arc<Flights<(), Result<()>>>,
}

#[derive(Clone, Copy, Default)]
struct CachedSafePoint {
    safe_point: Timestamp,
    /// The start of the request to PD that has returned `safe_point`.
    at: Option<Instant>,
    /// The end of the last request to PD, if it has failed or was slow.
    failed_or_slow_at: Option<Instant>,
    /// Whether a check has waited for PD since the recent failures began. Otherwise only requests
    /// in the background have failed, which are not retried, and whose errors no caller gets.
    has_waited: bool,
    /// Whether the last request has lasted for `pd.timeout` or longer.
    was_overdue: bool,
    /// The start of the request that is in flight.
    requested_at: Option<Instant>,
}

impl CachedSafePoint {
    fn is_fresh(self, now: Instant, max_age: Duration) -> bool {
        self.at.is_some_and(|at| now.since(at) <= max_age)
    }

    /// Whether a check does not wait for PD, because the last request has failed or was slow.
    fn skips_pd(self, now: Instant, is_young: bool) -> bool {
        let is_safe = self.is_fresh(now, FRESH_WITHOUT_PD);
        if is_young {
            return self.has_recent_failure(now) && (is_safe || self.has_waited);
        }
        self.failed_or_slow_at.is_some() && is_safe
    }

    fn has_recent_failure(self, now: Instant) -> bool {
        self.failed_or_slow_at
            .is_some_and(|at| now.since(at) <= FAILURE_MAX_AGE)
    }

    fn on_request(&mut self, now: Instant) {
        self.requested_at = Some(now);
        self.has_waited &= self.has_recent_failure(now);
    }
}

impl SafePoint {
    /// Whether a check of a version of this age needs the safe point.
    pub(crate) fn applies_at(age: Duration) -> bool {
        age > OLD
    }

    /// Requests the safe point in the background if it has expired or is about to, so that a later
    /// check need not wait. Returns the time at which the next request may be due.
    pub(crate) fn refresh_if_due(self: &Arc<Self>, io: &Io<'_>, cluster: &Arc<Cluster>) -> Instant {
        let due = Instant::from_nanos(self.refresh_at.load(Ordering::Relaxed));
        if io.now() >= due {
            // The request runs in a task, and continues without the future.
            drop(self.load(io, cluster));
        }
        due
    }

    /// Checks, after a read, that everything visible to `version` was still there. Returns the time
    /// until which the result is valid for further reads.
    ///
    /// # Errors
    ///
    /// [`Error::SnapshotTooOld`]; or an old version was read and PD has not responded for too long.
    pub(crate) async fn check(
        self: &Arc<Self>,
        call: &Call<'_>,
        cluster: &Arc<Cluster>,
        version: Timestamp,
        purpose: CheckFor,
    ) -> Result<Instant> {
        let now = call.now();
        let age = cluster.oracle.age_of(version, now);
        if !Self::applies_at(age) {
            return Ok(now + (OLD - age));
        }
        let fresh_until = Instant::from_nanos(self.fresh_until.load(Ordering::Acquire));
        if now < fresh_until && version.as_u64() >= self.safe_point_copy.load(Ordering::Relaxed) {
            return Ok(fresh_until);
        }

        let mut cached = *self.cached.lock();
        if !cached.is_fresh(now, FRESH) {
            let is_young = purpose == CheckFor::Read && age <= AGE_WITHOUT_PD_MAX;
            cached = boxed(self.refresh(call, cluster, is_young)).await?;
        }
        if is_too_old(version, cached.safe_point) {
            return Err(Error::SnapshotTooOld {
                start_ts: version,
                safe_point: cached.safe_point,
            });
        }
        Ok(cached.at.map_or(now, |at| at + FRESH))
    }

    /// Loads the safe point. If PD fails or is slow, returns the cached one where that is safe.
    ///
    /// That holds for a read whose version `is_young` after its response has arrived, since GC has
    /// removed nothing that it needed: see [`AGE_WITHOUT_PD_MAX`]. PD is still asked briefly, which
    /// also detects a collector that does not wait.
    async fn refresh(
        self: &Arc<Self>,
        call: &Call<'_>,
        cluster: &Arc<Cluster>,
        is_young: bool,
    ) -> Result<CachedSafePoint> {
        let now = call.now();
        let cached = *self.cached.lock();
        let is_safe = || self.cached.lock().is_fresh(call.now(), FRESH_WITHOUT_PD);
        // Callers share one brief wait for a request, and keep half of their time for other steps.
        let shared_end = cached.requested_at.unwrap_or(now) + BRIEF_PD_TIMEOUT;
        let brief_end = call
            .deadline()
            .map_or(shared_end, |end| shared_end.min(now + end.since(now) / 2));
        let is_optional = is_young || is_safe();
        if cached.skips_pd(now, is_young) || (is_optional && brief_end <= now) {
            self.refresh_if_due(call.io(), cluster);
            return Ok(cached);
        }

        let load = self.load(call.io(), cluster);
        let end_of_wait = |is_brief| {
            if is_brief {
                Some(brief_end)
            } else {
                call.deadline()
            }
        };
        let waited = until(call.io(), end_of_wait(is_optional), WAITING_FOR_PD, load).await;
        self.cached.lock().has_waited = true;
        let is_loaded = matches!(waited, Ok(Ok(())));
        if !is_loaded && !is_safe() {
            // Another caller may have sent the failed request long ago, so this one tries again.
            let call = call.split().with_deadline(end_of_wait(is_young));
            match self.load_with_retries(&call, cluster).await {
                Err(error) if is_young && error.is_temporary() => {}
                result => result.map_err(|error| error.or_last(|| cluster.pd.outage_cause()))?,
            }
        }
        Ok(*self.cached.lock())
    }

    /// Loads the safe point, and retries long enough to cover a PD leader election.
    async fn load_with_retries(
        self: &Arc<Self>,
        call: &Call<'_>,
        cluster: &Arc<Cluster>,
    ) -> Result<()> {
        let mut call = call.step(budget::TSO_MS);
        let began = call.now();
        loop {
            let load = self.load(call.io(), cluster);
            let Err(error) = call.wait(WAITING_FOR_PD, load).await? else {
                return Ok(());
            };
            if is_lasting_refusal(&error, call.now().since(began)) {
                return Err(error);
            }
            call.back_off(BackoffKind::PdRpc, error).await?;
        }
    }

    /// Starts a request unless one is in flight. It continues if the future is dropped.
    fn load(
        self: &Arc<Self>,
        io: &Io<'_>,
        cluster: &Arc<Cluster>,
    ) -> impl Future<Output = Result<()>> + use<> {
        let this = self.clone();
        let cluster = cluster.clone();
        let work = move |io: Io<'static>| async move { this.request(&io, &cluster).await };
        let load = self.loads.join(io, "load_safe_point", (), work);
        async { load.await? }
    }

    /// Requests the safe point from PD once, and caches the result.
    async fn request(&self, io: &Io<'_>, cluster: &Cluster) -> Result<()> {
        let at = io.now();
        self.cached.lock().on_request(at);
        self.refresh_at
            .store((at + REFRESH_AGE).as_nanos(), Ordering::Relaxed);

        let mut options = CallOptions::clone(&cluster.call_options);
        let timeout = options.config.pd.timeout;
        if self.cached.lock().was_overdue && !cluster.pd.is_lost() {
            Arc::make_mut(&mut options.config).pd.timeout = timeout.saturating_mul(OVERDUE_FACTOR);
        }
        let mut call = Call::new(io, &options, budget::UNLIMITED);
        let gc_state = cluster.pd.gc_state_once(&mut call).await;
        call.note(AdminMeasure::SafePointLoad {
            is_ok: gc_state.is_ok(),
            is_compatible: cluster.pd.lacks_gc_state(),
        });

        let mut cached = self.cached.lock();
        let is_slow = io.now().since(at) > BRIEF_PD_TIMEOUT;
        cached.failed_or_slow_at = (gc_state.is_err() || is_slow).then(|| io.now());
        cached.was_overdue = io.now().since(at) >= timeout;
        cached.requested_at = None;
        let loaded = gc_state?.txn_safe_point;

        // On PD 8.5 a collector can overwrite a higher safe point for a moment, so the higher one
        // is kept. But a safe point in the future was a mistake, and PD's correction replaces it.
        let is_in_future = cluster.oracle.age_of(cached.safe_point, at).is_zero();
        cached.safe_point = if is_in_future {
            loaded
        } else {
            loaded.max(cached.safe_point)
        };
        cached.at = Some(at);

        // The copy is stored first: a check that sees the new `fresh_until` must see it too.
        self.safe_point_copy
            .store(cached.safe_point.as_u64(), Ordering::Relaxed);
        self.fresh_until
            .store((at + FRESH).as_nanos(), Ordering::Release);
        Ok(())
    }
}

/// Whether GC may have removed versions that a read at `version` needs.
fn is_too_old(version: Timestamp, safe_point: Timestamp) -> bool {
    plant!(IgnoreSafePoint => false);
    version < safe_point
}
