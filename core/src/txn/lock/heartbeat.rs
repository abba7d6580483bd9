//! Keeps the primary lock of a transaction alive. (client-go: `ttlManager`)

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{AbortHandle, Abortable, select};
use tikv_proto::kvrpcpb;

use super::broadcast::broadcast;
use super::ttl::millis;
use crate::backoff::budget;
use crate::base::{Error, Instant, Key, Result, Timestamp, Why, boxed};
use crate::call::{Call, CallOptions, with_expiry};
use crate::cluster::{Cluster, LookupKey};
use crate::dispatch::{RequestKind, SendOptions, send_to};
use crate::driver::Io;
use crate::plant;
use crate::routing::CachedRegion;
use crate::telemetry::metrics::TxnMeasure;

/// The delay before the next attempt, after a heartbeat that has extended no lock or was postponed.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A primary lock that is to be kept alive.
#[derive(Clone, Debug)]
pub(crate) struct PrimaryLock {
    pub(crate) key: Key,
    pub(crate) start_ts: Timestamp,
    /// Whether the lock is known to exist. If not, it may still be written.
    pub(crate) is_locked: bool,
    /// Whether heartbeats raise the lowest commit timestamp to PD's time, so that reads and change
    /// data capture do not wait for a transaction that takes hours. Not while it commits: a
    /// heartbeat could raise it above the timestamp that is being fetched.
    pub(crate) raises_min_commit_ts: bool,
    /// The maximum age of the transaction: `txn.max_lock_ttl`, or `txn.max_pipelined_lock_ttl`.
    pub(crate) max_life: Duration,
    /// The lock's remaining lifetime when its first heartbeat is due.
    pub(crate) margin: Duration,
}

/// The result of a heartbeat that has not failed.
enum HeartbeatOutcome {
    /// The lock has its full TTL again.
    Extended,
    /// There is no lock to extend, or it has reached its maximum TTL.
    NotExtended,
}

/// Extends a primary lock from `due` on, until it is lost or the deadline of the call has passed.
/// Others may end the transaction once the lock has expired. A heartbeat is postponed as long as
/// `may_send` returns `false`. `on_extended` gets each new expiry of the lock.
///
/// `due` is when half of the lock TTL is over, so that a short commit of any size sends none.
/// (client-go: only for large transactions, as soon as the primary is locked)
pub(crate) async fn keep_alive(
    call: &Call<'_>,
    cluster: &Arc<Cluster>,
    mut lock: PrimaryLock,
    due: Instant,
    may_send: impl Fn() -> bool,
    on_extended: impl Fn(Instant),
) {
    if !call.options().heartbeats {
        // A return would mean that the lock is lost.
        return pending().await;
    }
    let io = call.io();
    let ttl = call.config().txn.lock_ttl;
    let mut next = due;
    let mut expires = due + lock.margin;
    // The metric records how long the heartbeats have run. For a lock that may not exist yet, it
    // starts when the first heartbeat is due: most commits end before that, and are not recorded.
    let start_metric = || io.note_on_drop(|time| TxnMeasure::HeartbeatsEnded(time).into());
    let mut lifetime_metric = lock.is_locked.then(start_metric);

    loop {
        io.sleep_until(next, Why::Heartbeat).await;
        let began = io.now();
        if call.deadline().is_some_and(|deadline| began >= deadline) {
            return;
        }
        lifetime_metric.get_or_insert_with(start_metric);
        next = began + RETRY_INTERVAL;
        if !may_send() {
            continue;
        }
        // Boxed, since it is rare and large, and a part of the future of each commit.
        match boxed(extend_before(call, cluster, &lock, expires)).await {
            Ok(HeartbeatOutcome::Extended) => {
                lock.is_locked = true;
                next = began + ttl / 2;
                expires = began + ttl;
                on_extended(expires);
            }
            // The lock has existed, so it is lost now, or has reached its maximum TTL.
            Ok(HeartbeatOutcome::NotExtended) if lock.is_locked => return,
            // The lock may still be written, or the request has failed.
            Ok(HeartbeatOutcome::NotExtended) | Err(_) => {}
        }
    }
}

/// Sends a heartbeat, and more if it gets no response in time for the lock's expiry. The first
/// stays in flight: the network may only be slow.
async fn extend_before(
    call: &Call<'_>,
    cluster: &Arc<Cluster>,
    lock: &PrimaryLock,
    expires: Instant,
) -> Result<HeartbeatOutcome> {
    let resends = async {
        let interval = || resend_after(expires.since(call.now()));
        let mut next = call.now() + interval();
        while next < expires {
            call.io().sleep_until(next, Why::Heartbeat).await;
            match extend(call, cluster, lock, Some(interval())).await {
                Err(error) if error.is_temporary() => {
                    // A heartbeat that fails quickly must not be repeated at once.
                    next = call.now().max(next + RETRY_INTERVAL);
                }
                ended => return ended,
            }
        }
        // After the expiry, more heartbeats would only add to the load of an outage.
        pending().await
    };
    let first = extend(call, cluster, lock, None);
    let (extended, _) = select(pin!(first), pin!(resends)).await.factor_first();
    extended
}

/// The time to wait for the response to a heartbeat before the next one, if the lock expires in
/// `time_left`.
fn resend_after(time_left: Duration) -> Duration {
    (time_left / 2).max(RETRY_INTERVAL)
}

/// Sends one heartbeat in the background.
async fn extend(
    call: &Call<'_>,
    cluster: &Arc<Cluster>,
    lock: &PrimaryLock,
    timeout: Option<Duration>,
) -> Result<HeartbeatOutcome> {
    let step = || {
        let step = call.step(budget::HEARTBEAT_MS).in_background();
        step.with_deadline(timeout.map(|timeout| call.now() + timeout))
    };
    match send_one(call, step, cluster, lock).await? {
        Some(_) => Ok(HeartbeatOutcome::Extended),
        None => Ok(HeartbeatOutcome::NotExtended),
    }
}

/// Sends one heartbeat, with a new `step` of the call for each request. Returns the TTL of the
/// lock, or `None` if there is no lock to extend, or it has reached its maximum TTL.
pub(crate) async fn send_one<'a>(
    call: &Call<'a>,
    step: impl Fn() -> Call<'a>,
    cluster: &Arc<Cluster>,
    lock: &PrimaryLock,
) -> Result<Option<Duration>> {
    let ttl = call.config().txn.lock_ttl;
    let now = cluster.oracle.timestamp(&mut step()).await?;
    let age_ms = now
        .physical_ms()
        .saturating_sub(lock.start_ts.physical_ms());
    let age = Duration::from_millis(age_ms);
    if age > lock.max_life {
        call.note(TxnMeasure::LifetimeReached);
        return Ok(None);
    }

    let min_commit_ts = if lock.raises_min_commit_ts {
        now
    } else {
        Timestamp::ZERO
    };
    let request = |_: &CachedRegion| kvrpcpb::TxnHeartBeatRequest {
        primary_lock: lock.key.as_bytes().clone(),
        start_version: lock.start_ts.as_u64(),
        advise_lock_ttl: millis(age + ttl),
        min_commit_ts: min_commit_ts.as_u64(),
        ..Default::default()
    };
    let options = SendOptions::new(RequestKind::Write);
    let key = LookupKey::At(&lock.key);
    let timer = call.timer();
    let sent = send_to(cluster, &mut step(), key, &options, request).await;
    let is_ok = sent.as_ref().is_ok_and(|(_, reply)| reply.error.is_none());
    timer.stop(call, |time| TxnMeasure::Heartbeat { time, is_ok }.into());

    let (_, reply) = sent?;
    let is_locked = reply.error.is_none();
    if is_locked && lock.raises_min_commit_ts {
        let status = kvrpcpb::TxnStatus {
            start_ts: lock.start_ts.as_u64(),
            min_commit_ts: min_commit_ts.as_u64(),
            ..Default::default()
        };
        broadcast(call.io(), cluster, Duration::ZERO, status);
    }
    Ok(is_locked.then(|| Duration::from_millis(reply.lock_ttl)))
}

/// Heartbeats that are sent in the background until this is dropped, or until the client is closed:
/// the transaction can't commit any more then, and its locks would only block others.
pub(crate) struct Heartbeats {
    task: AbortHandle,
    state: Arc<LockState>,
}

/// The state of a primary lock, as far as its heartbeats know it.
struct LockState {
    is_lost: AtomicBool,
    /// Whether the commit has begun. It continues when the client is closed.
    is_committing: AtomicBool,
    /// An [`Instant`], in nanoseconds.
    expires: AtomicU64,
}

impl LockState {
    /// Whether the transaction can still commit.
    fn is_needed(&self, cluster: &Cluster) -> bool {
        plant!(HeartbeatsAfterClose => true);
        !cluster.background.is_closed() || self.is_committing.load(Ordering::Relaxed)
    }

    fn extend_to(&self, until: Instant) {
        self.expires.fetch_max(until.as_nanos(), Ordering::Relaxed);
    }
}

impl Heartbeats {
    /// Starts the task. It sends the first heartbeat at `due`, as [`keep_alive`] does.
    pub(crate) fn start(
        io: &Io<'_>,
        call_options: Arc<CallOptions>,
        cluster: Arc<Cluster>,
        lock: PrimaryLock,
        due: Instant,
    ) -> Self {
        let (task, registration) = AbortHandle::new_pair();
        // A lock that was just granted after a long wait does not count as expired before its first
        // heartbeat has had time to extend it.
        let expires = due.max(io.now()) + lock.margin;
        let state = Arc::new(LockState {
            is_lost: AtomicBool::new(false),
            is_committing: AtomicBool::new(false),
            expires: AtomicU64::new(expires.as_nanos()),
        });

        let task_state = state.clone();
        let own_task = task.clone();
        io.spawn("heartbeat", move |io| async move {
            let call = Call::new(&io, &call_options, budget::UNLIMITED).in_background();
            let on_extended = |until| task_state.extend_to(until);
            let abort_unless_needed = || {
                let is_needed = task_state.is_needed(&cluster);
                if !is_needed {
                    // No later heartbeat is needed either. The abort ends this task without marking
                    // the lock as lost.
                    own_task.abort();
                }
                is_needed
            };
            let beats = keep_alive(&call, &cluster, lock, due, abort_unless_needed, on_extended);
            let beats = pin!(beats);
            let work = with_expiry(&io, call_options.transact.as_deref(), beats);
            if Abortable::new(work, registration).await.is_ok() {
                task_state.is_lost.store(true, Ordering::Relaxed);
            }
        });
        Heartbeats { task, state }
    }

    /// Continues the heartbeats for a commit that has begun, even if the client is closed.
    pub(crate) fn keep_for_commit(&self) {
        self.state.is_committing.store(true, Ordering::Relaxed);
    }

    /// Records the result of another heartbeat: the new expiry, or `None` if the lock is lost.
    pub(crate) fn record(&self, extended_until: Option<Instant>) {
        match extended_until {
            Some(until) => self.state.extend_to(until),
            None => self.state.is_lost.store(true, Ordering::Relaxed),
        }
    }

    /// Whether the lock is gone, or has reached its maximum TTL.
    pub(crate) fn are_lost(&self) -> bool {
        self.state.is_lost.load(Ordering::Relaxed)
    }

    /// Whether the lock is lost, or its TTL has passed since the last successful heartbeat. A later
    /// heartbeat may still extend it.
    pub(crate) fn have_expired(&self, now: Instant) -> bool {
        self.are_lost() || now.as_nanos() >= self.state.expires.load(Ordering::Relaxed)
    }
}

/// The error of a transaction whose heartbeats [are lost](Heartbeats::are_lost).
pub(crate) fn lost_locks() -> Error {
    Error::Restart {
        message: "the transaction has lost its locks, which had expired".into(),
    }
}

impl Drop for Heartbeats {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heartbeat_is_sent_again_before_its_lock_expires() {
        let ms = Duration::from_millis;
        for (left, expected) in [(10_000, 5_000), (1_500, 750), (100, 500)] {
            assert_eq!(resend_after(ms(left)), ms(expected));
        }
    }
}
