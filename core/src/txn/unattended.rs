//! Limits work that no caller waits for: abandoned commits, lock calls and flushes, and the removal
//! of locks.
//!
//! Such work is stopped by dropping it. To the cluster that is the same as a client that has
//! crashed, so it is safe at any point: other transactions resolve the locks by their primary.
//! (client-go: none; only backoff is limited)
//!
//! Work continues as long as it makes progress, which means that it completes a batch of keys or a
//! region. So a large clean-up finishes if each of its steps does. Without progress, the *progress
//! limit* applies. Its times, like those below, are details that may change:
//!
//! - After 2 s, the task is stalled if it has had a request in flight for 1 s to a store that has
//!   responded to no such work for 2 s. A backoff is no stall. A stalled task stops if
//!   `txn.max_stalled_tasks` others are stalled.
//! - After `txn.lock_ttl`, but at least 3 s, the task stops. A rollback whose caller still waits is
//!   never stalled, so only this second limit applies to it.
//!
//! | work | keeps | bound |
//! |---|---|---|
//! | an abandoned commit | its writes | the progress limit; half of it for a lock wait |
//! | the commit of secondary keys; a rollback | keys | the progress limit |
//! | a dropped lock call | keys | the next response, or the progress limit |
//! | a lock request that timed out or was stopped | keys | the limits in `call::late` |
//! | the flush of an abandoned transaction | its writes | the progress limit |
//! | the removal of flushed locks | a range | the progress limit, at least 2 s + request timeout |
//! | the removal of locks that reads have met | keys | the progress limit; 10,000 keys or regions |
//! | a shared request that resolves a region | a key | its last waiter, but see below |
//! | the check of an expired async commit | keys | 10 s, and then the progress limit |
//! | heartbeats | the primary key | the end of the commit, or the start of the rollback |
//! | the last broadcast of a pipelined transaction | timestamps | 10 s |
//!
//! Up to `txn.max_stalled_tasks` requests that resolve a region may run without a waiter, until
//! they are five times `pd.timeout` old. A commit that stops is rolled back, unless it may be
//! committed. So one step can follow another: a dropped commit may take one TTL, and its rollback a
//! second one.

use std::future::{pending, poll_fn, ready};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::task::AtomicWaker;

use crate::base::{DeadlineExceeded, Error, Instant, Key, ProtocolConfig, Result, Why, boxed};
use crate::cluster::Cluster;
use crate::driver::Io;
use crate::driver::task_progress::TaskProgress;
use crate::plant;
use crate::task::until;

/// Runs work for which no caller waits, in a background task, as long as it makes progress.
///
/// # Errors
///
/// [`Error::DeadlineExceeded`]: the work was stopped. Its requests may still be executed.
pub(crate) fn limit<F: Future>(
    io: &Io<'_>,
    cluster: &Cluster,
    work: F,
) -> impl Future<Output = Result<F::Output>> {
    limit_after(io, cluster, ready(()), work)
}

/// As [`limit`], from the moment at which `abandoned` is ready.
///
/// # Errors
///
/// As [`limit`].
pub(crate) async fn limit_after<F: Future>(
    io: &Io<'_>,
    cluster: &Cluster,
    abandoned: impl Future<Output = ()>,
    work: F,
) -> Result<F::Output> {
    let progress = watched_progress(io);
    // Tracking starts now, because a request that hangs was usually sent before the caller left.
    if let Some(progress) = progress {
        progress.start();
    }
    let stopped = async {
        abandoned.await;
        match progress {
            Some(progress) => boxed(watch(io, cluster, progress)).await,
            None => pending().await,
        }
    };
    match select(pin!(stopped), pin!(work)).await {
        Either::Left((error, _)) => Err(error),
        Either::Right((output, _)) => Ok(output),
    }
}

/// The progress by which the work is limited; `None` if it has no limit.
fn watched_progress<'a>(io: &'a Io<'_>) -> Option<&'a TaskProgress> {
    plant!(UnboundedBackground => None);
    io.task_progress()
}

/// Returns when the work has to stop.
async fn watch(io: &Io<'_>, cluster: &Cluster, progress: &TaskProgress) -> Error {
    let config = &cluster.call_options.config;
    progress.advance(io.now());
    let mut next_check = io.now() + STALL;
    // Set while this task counts towards `txn.max_stalled_tasks`.
    let mut stall_permit = None;
    loop {
        let slept = until(io, Some(next_check), Why::Response, pending::<()>()).await;
        if matches!(slept, Err(Error::Closed)) {
            // The requests of the work fail, too.
            return pending().await;
        }

        let now = io.now();
        let state = progress.state();
        let timeout = if state.has_slow_requests {
            progress_timeout(config).max(config.requests.timeout.saturating_add(STALL))
        } else {
            progress_timeout(config)
        };
        // A request that was just sent, as after a backoff, says nothing about its store.
        let overdue = state
            .requests
            .iter()
            .filter(|(_, sent_at)| now.since(*sent_at) >= STALL / 2);
        let stores = overdue.filter_map(|(id, _)| cluster.stores.table.get(*id));
        let quietest = stores.min_by_key(|store| store.health().last_unattended_response());
        let silence = quietest
            .as_ref()
            .map(|store| now.since(store.health().last_unattended_response()));

        let idle = now.since(state.advanced_at);
        let has_caller = state.caller.strong_count() > 0;
        let may_continue = match judge(idle, silence, has_caller, timeout) {
            StallVerdict::Running => {
                stall_permit = None;
                true
            }
            StallVerdict::Stalled => {
                if stall_permit.is_none() {
                    stall_permit = cluster.background.stall();
                }
                stall_permit.is_some()
            }
            StallVerdict::Expired => false,
        };

        if !may_continue {
            cluster.background.on_stopped();
            let store_timeout = quietest.map(|store| store.timeout_error());
            let cause = store_timeout.or(state.last_cause.map(|cause| *cause));
            let exceeded = DeadlineExceeded::new(Why::Response, 0, cause);
            return Error::DeadlineExceeded(Box::new(exceeded));
        }
        next_check = Instant::min(now + STALL, state.advanced_at + timeout);
    }
}

/// The time without progress after which work stops.
pub(crate) fn progress_timeout(config: &ProtocolConfig) -> Duration {
    config.txn.lock_ttl.max(PROGRESS_TIMEOUT_MIN)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StallVerdict {
    /// It makes progress, backs off, is queued at stores that respond, or has a caller.
    Running,
    /// It continues only within `txn.max_stalled_tasks`.
    Stalled,
    /// It stops. Its locks have expired, so other transactions no longer wait for it.
    Expired,
}

/// Judges work that has made no progress for `idle`. `silence` is the longest time for which a
/// store that it waits for has not responded to any unattended work; `None` if none of its requests
/// is overdue.
fn judge(
    idle: Duration,
    silence: Option<Duration>,
    has_caller: bool,
    progress_timeout: Duration,
) -> StallVerdict {
    if idle >= progress_timeout {
        StallVerdict::Expired
    } else if has_caller || idle < STALL || silence.is_none_or(|silence| silence < STALL) {
        StallVerdict::Running
    } else {
        StallVerdict::Stalled
    }
}

/// Signals to one task that its caller has stopped waiting.
#[derive(Default)]
pub(crate) struct Abandoned {
    is_set: AtomicBool,
    waker: AtomicWaker,
}

impl Abandoned {
    pub(crate) fn set(&self) {
        self.is_set.store(true, Ordering::Release);
        self.waker.wake();
    }

    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    pub(crate) fn wait(&self) -> impl Future<Output = ()> {
        poll_fn(|cx| {
            self.waker.register(cx.waker());
            if self.is_set() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
    }
}

/// A copy of a key for unattended work. The key itself may be a slice of a response frame, and keep
/// all of it.
pub(crate) fn copy_key(key: &Key) -> Key {
    key.to_vec().into()
}

/// The time without progress after which work may be stalled.
const STALL: Duration = Duration::from_secs(2);
/// The shortest TTL that a prewrite has, whatever `txn.lock_ttl` is.
const PROGRESS_TIMEOUT_MIN: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::StallVerdict::{Expired, Running, Stalled};
    use super::*;

    #[test]
    fn work_without_progress_stalls_at_a_silent_store_and_expires_at_the_timeout() {
        for (idle, silence, expected) in [
            (0, None, Running),
            (1, Some(60), Running),
            (2, Some(1), Running),
            (19, Some(0), Running),
            (2, Some(2), Stalled),
            (19, None, Running),
            (19, Some(60), Stalled),
            (20, Some(0), Expired),
            (20, None, Expired),
        ] {
            let secs = Duration::from_secs;
            let verdict = judge(secs(idle), silence.map(secs), false, secs(20));
            assert_eq!(verdict, expected, "{idle} {silence:?}");
            let awaited = judge(secs(idle), silence.map(secs), true, secs(20));
            assert_eq!(awaited, if idle < 20 { Running } else { Expired });
        }
    }
}
