//! The steps that every transactional read shares: the timestamp check before it, the handling of
//! the locks that it meets, and the safe point check after it.

use std::sync::Arc;
use std::time::Duration;

use crate::base::{BackoffKind, Error, Instant, Result, Timestamp, boxed};
use crate::call::Call;
use crate::cluster::Cluster;
use crate::driver::Io;
use crate::txn::lock::ttl::millis;
use crate::txn::lock::verdict::LockCaller;
use crate::txn::lock::{TxnLock, locked};
use crate::txn::resolver::{LockResolver, Resolved};
use crate::txn::safe_point::{CheckFor, SafePoint};
use crate::txn::timestamps::before;

/// The time that a locking scan waits for an async commit, counted from its prewrite. Such a commit
/// may have returned to its caller already, and a healthy one removes its locks within this time.
const FRESH_COMMIT: Duration = Duration::from_millis(250);
/// The longest backoff during that wait.
pub(crate) const FRESH_COMMIT_BACKOFF: Duration = Duration::from_millis(50);
/// The lag at which the newest timestamp is refreshed for stale reads. A read of one second ago
/// then finds that PD has reached its timestamp, even if PD is far away.
const STALE_READ_LAG: Duration = Duration::from_millis(500);

/// The services that the reads of a client share.
pub(crate) struct ReadServices {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) resolver: Arc<LockResolver>,
    pub(crate) safe_point: Arc<SafePoint>,
}

impl ReadServices {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        ReadServices {
            resolver: Arc::new(LockResolver::new(cluster.clone())),
            safe_point: Arc::default(),
            cluster,
        }
    }

    /// Whether a call of a locking scan waits for the lock of an async commit.
    pub(crate) fn awaits(&self, io: &Io<'_>, min_commit_ts: Timestamp) -> bool {
        let now = io.now();
        let commit_age = self.cluster.oracle.age_of(min_commit_ts, now);
        now.since(io.began()).max(commit_age) < FRESH_COMMIT
    }

    /// Checks that PD has reached a commit timestamp that a store has calculated. Until then other
    /// transactions can still commit below it.
    pub(crate) async fn reach_calculated(&self, call: &mut Call<'_>, ts: Timestamp) -> Result<()> {
        let oracle = &self.cluster.oracle;
        if oracle.has_reached(ts) || oracle.timestamp(call).await? >= ts {
            return Ok(());
        }
        Err(Error::Restart {
            message: "a key has a commit that is ahead of PD's time".into(),
        })
    }

    /// Checks, before a request is sent, that `ts` is not in the future.
    pub(crate) async fn check_reached(&self, call: &mut Call<'_>, ts: Timestamp) -> Result<()> {
        let oracle = &self.cluster.oracle;
        if oracle.has_reached(ts) {
            return Ok(());
        }
        boxed(oracle.check_reached(call, ts)).await
    }

    /// The timestamp of `age` ago by PD's clock. It is estimated if PD has certainly reached it.
    pub(crate) async fn stale_timestamp(
        &self,
        call: &mut Call<'_>,
        age: Duration,
    ) -> Result<Timestamp> {
        let oracle = &self.cluster.oracle;
        self.on_stale_read(call);
        if let Some(pd_time) = oracle.min_age_of(Timestamp::ZERO, call.now()) {
            let now = Timestamp::new(millis(pd_time), 0);
            let estimate = before(now, age)?;
            // After a leader change, PD's clock may stand still for seconds.
            if oracle.has_reached(estimate) {
                // The estimate uses the driver's clock, which drifts from PD's clock. So the
                // timestamp on which it is based is refreshed in the background.
                oracle.refresh_at_lag(call.io(), call.config().oracle.low_resolution_interval);
                return Ok(estimate);
            }
        }
        if SafePoint::applies_at(age) {
            self.safe_point.refresh_if_due(call.io(), &self.cluster);
        }
        before(oracle.timestamp(call).await?, age)
    }

    /// Keeps the timestamp and the safe point current while stale reads are in use. The replica
    /// that serves such a read is usually nearer than PD. So a request to PD that is sent together
    /// with the read would end later than the read, and delay it.
    fn on_stale_read(&self, call: &Call<'_>) {
        if self.cluster.stale_reads.on_use(call.ended_at()) {
            let safe_point = self.safe_point.clone();
            let refresh_if_due = move |io: &Io<'_>, cluster: &Arc<Cluster>| {
                let timestamp_at = cluster.oracle.refresh_at_lag(io, STALE_READ_LAG);
                timestamp_at.min(safe_point.refresh_if_due(io, cluster))
            };
            self.cluster
                .stale_reads
                .start(call.io(), "stale_reads", &self.cluster, refresh_if_due);
        }
    }

    /// Requests the safe point beside a read of `version`, if the check after that read needs it.
    pub(crate) fn prepare_safe_point(&self, call: &Call<'_>, version: Timestamp) {
        let age = self.cluster.oracle.age_of(version, call.ended_at());
        let is_checked = SafePoint::applies_at(age) && version != Timestamp::MAX;
        // Like a stale read, a read with labels usually goes to a replica that is nearer than PD.
        let reads = &call.options().reads;
        if reads.stale_read || (is_checked && !reads.labels.is_empty()) {
            self.on_stale_read(call);
        }
        if is_checked {
            self.safe_point.refresh_if_due(call.io(), &self.cluster);
        }
    }

    /// Checks, after a read, that GC has not passed `version`: TiKV does not. Returns the time
    /// until which the result is valid.
    pub(crate) fn check_safe_point(
        &self,
        call: &Call<'_>,
        version: Timestamp,
    ) -> impl Future<Output = Result<Instant>> {
        self.safe_point
            .check(call, &self.cluster, version, CheckFor::Read)
    }

    /// Resolves the locks that blocked a read, and backs off unless a retry can succeed at once.
    ///
    /// `record` stores the result for the retry. It returns whether the retry can bypass more locks
    /// than the last request.
    pub(crate) async fn resolve_locks_or_back_off(
        &self,
        call: &mut Call<'_>,
        caller: LockCaller,
        locks: Vec<TxnLock>,
        record: impl FnOnce(Resolved) -> bool,
    ) -> Result<()> {
        self.resolve_locks(call, caller, locks, |resolved| {
            let cap = resolved.wait_ms.map(Duration::from_millis);
            let can_bypass_more = record(resolved);
            if can_bypass_more && cap.is_none() {
                LockRetry::Now
            } else {
                // Without a cap, the last request already carried this result. The lock is about
                // to be cleaned up, and immediate retries do not speed that up.
                LockRetry::AfterBackoff { cap }
            }
        })
        .await
    }

    /// Resolves the locks that a read has met, and waits as `decide` says.
    pub(super) async fn resolve_locks(
        &self,
        call: &mut Call<'_>,
        caller: LockCaller,
        locks: Vec<TxnLock>,
        decide: impl FnOnce(Resolved) -> LockRetry,
    ) -> Result<()> {
        let cause = locked(&locks);
        match decide(self.resolver.resolve(call, caller, locks).await?) {
            LockRetry::Now => Ok(()),
            LockRetry::AfterBackoff { cap } => {
                call.back_off_at_most(cap, BackoffKind::TxnLockFast, cause)
                    .await
            }
        }
    }
}

/// The time at which a read continues after its locks were resolved.
pub(super) enum LockRetry {
    Now,
    AfterBackoff { cap: Option<Duration> },
}
