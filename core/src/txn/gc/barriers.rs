//! The GC barriers of one client, and the requests that set, move, renew and remove them in PD.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::AbortHandle;

use super::Collector;
use crate::backoff::budget;
use crate::base::{Error, Mutex, Result, Timestamp, Why};
use crate::call::{Call, counted};
use crate::driver::Io;
use crate::task::{KeyQueues, QueuePermit};

/// The shortest time to live that PD supports.
const TTL_MIN: Duration = Duration::from_secs(1);

/// The barriers of one client. PD knows a barrier by its name only. So the requests for a name are
/// sent one after the other, and a barrier that was replaced is neither renewed nor removed.
#[derive(Default)]
pub(crate) struct Barriers {
    key_queues: Arc<KeyQueues>,
    /// The renewals of the last barrier of each name.
    renewals: Mutex<BTreeMap<String, Renewal>>,
}

/// The user of a barrier, which decides the requests for it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BarrierOwner {
    /// A second barrier keeps the old timestamp until a move has succeeded.
    Application,
    /// A change feed never needs the timestamp that it moves from. A second barrier there would
    /// outlast a program that stops during a move, and hold back GC for its whole time to live.
    NewFeed,
    /// A running feed also compares each scan with the safe point, so a move need not load it.
    RunningFeed,
}

#[derive(Clone)]
struct Renewal {
    task: AbortHandle,
    at: Timestamp,
    ttl: Duration,
    /// Whether PD may have a [guard](guard_name) at `at`.
    has_guard: bool,
}

/// The timestamp and the time to live of a [guard](guard_name).
struct Guard {
    at: Timestamp,
    ttl: Duration,
}

/// The name of a guard: a second barrier that stays at `at` while the first one is moved forward.
///
/// The guard is needed because a failed move cannot be undone reliably. PD may execute the move
/// anyway, even after the request that undoes it, and PD 8.5 may refuse that request.
fn guard_name(name: &str, at: Timestamp) -> String {
    format!("{name} (moving from {at})")
}

pub(crate) fn renewal_interval(ttl: Duration) -> Duration {
    ttl.max(TTL_MIN) / 3
}

/// The time to live that PD gets. It includes the time until the next renewal, so a barrier can be
/// left at any moment without a request. PD has no conditional write, so such a request could
/// replace the barrier of a successor.
fn stored_ttl(ttl: Duration) -> Duration {
    if ttl.is_zero() {
        // Zero is invalid, and must not become valid by the addition.
        return ttl;
    }
    ttl.saturating_add(renewal_interval(ttl))
}

impl Barriers {
    /// The number of barriers that the client renews.
    pub(crate) fn count(&self) -> usize {
        self.renewals.lock().len()
    }

    /// Records a barrier that was set, and aborts the renewals of the one that it replaces. Returns
    /// the name of that one's guard, if any, which the caller has to remove.
    pub(crate) fn register(
        &self,
        name: &str,
        task: AbortHandle,
        at: Timestamp,
        ttl: Duration,
    ) -> Option<String> {
        let renewal = Renewal {
            task,
            at,
            ttl,
            has_guard: false,
        };
        let replaced = self.renewals.lock().insert(name.to_owned(), renewal)?;
        replaced.task.abort();
        replaced.has_guard.then(|| guard_name(name, replaced.at))
    }

    /// Records that a barrier is about to be set at the end of `unprotected`. If the current
    /// barrier of this name is in that range, returns a guard for it, which the caller has to set.
    fn begin_move(&self, name: &str, unprotected: Range<Timestamp>) -> Option<Guard> {
        let mut renewals = self.renewals.lock();
        let earlier = renewals
            .get_mut(name)
            .filter(|it| unprotected.contains(&it.at))?;
        earlier.has_guard = true;
        Some(Guard {
            at: earlier.at,
            ttl: earlier.ttl,
        })
    }

    /// Clears the record of a barrier's guard. Returns whether it had one, which the caller has to
    /// remove from PD.
    fn take_guard(&self, name: &str) -> bool {
        let mut renewals = self.renewals.lock();
        match renewals.get_mut(name) {
            Some(renewal) => std::mem::take(&mut renewal.has_guard),
            None => false,
        }
    }
}

impl Collector {
    /// Sets a barrier in PD. No other request for its name is sent before the returned permit is
    /// dropped.
    pub(crate) async fn set_barrier(
        &self,
        name: &str,
        at: Timestamp,
        ttl: Duration,
    ) -> Result<QueuePermit> {
        let io = self.handle.begin_step("set_gc_barrier")?;
        let mut call = Call::new(&io, &self.handle.call_options, budget::TSO_MS);
        let permit = self.barriers.key_queues.enter(name.into());
        let pd = &self.handle.cluster.pd;
        let waited = call.wait(Why::Response, permit.wait()).await;
        waited.map_err(|error| error.or_last(|| pd.outage_cause()))?;

        if self.owner == BarrierOwner::RunningFeed {
            return self.store_barrier(name, at, ttl).await.map(|()| permit);
        }

        // No version of PD compares a barrier with the GC safe point, which another collector
        // may have advanced alone.
        let safe_point = pd.gc_state(&mut call).await?.txn_safe_point;
        if safe_point > at {
            return Err(Error::SnapshotTooOld {
                start_ts: at,
                safe_point,
            });
        }

        let guard = match self.owner {
            BarrierOwner::Application => self.barriers.begin_move(name, safe_point..at),
            BarrierOwner::NewFeed | BarrierOwner::RunningFeed => None,
        };
        if let Some(guard) = guard {
            let name_of_guard = guard_name(name, guard.at);
            match pd
                .set_gc_barrier(&mut call, &name_of_guard, guard.at, stored_ttl(guard.ttl))
                .await
            {
                // The earlier barrier is lost already.
                Err(Error::SnapshotTooOld { .. }) => {}
                result => result?,
            }
        }
        pd.set_gc_barrier(&mut call, name, at, stored_ttl(ttl))
            .await?;
        Ok(permit)
    }

    /// Renews a barrier. After that, it needs no guard.
    pub(crate) async fn renew_barrier(
        &self,
        name: &str,
        at: Timestamp,
        ttl: Duration,
    ) -> Result<()> {
        let permit = self.barriers.key_queues.enter(name.into());
        permit.wait().await;
        self.store_barrier(name, at, ttl).await?;
        let had_guard = self.barriers.take_guard(name);
        if had_guard {
            // If it fails, the guard expires.
            let _ = self.delete_barrier(&guard_name(name, at)).await;
        }
        Ok(())
    }

    /// Sets a barrier again with the timestamp and the time to live that this client has recorded
    /// for `name`. Does nothing if there is no such record.
    pub(crate) async fn restore_barrier(&self, name: &str) -> Result<()> {
        let permit = self.barriers.key_queues.enter(name.into());
        permit.wait().await;
        // Read with the permit, since an earlier request may have replaced the barrier.
        let Some(Renewal { at, ttl, .. }) = self.barriers.renewals.lock().get(name).cloned() else {
            return Ok(());
        };
        self.store_barrier(name, at, ttl).await
    }

    async fn store_barrier(&self, name: &str, at: Timestamp, ttl: Duration) -> Result<()> {
        let io = self.handle.begin_step("set_gc_barrier")?;
        let mut call = Call::new(&io, &self.handle.call_options, budget::TSO_MS);
        let pd = &self.handle.cluster.pd;
        let ttl = stored_ttl(ttl);
        match self.owner {
            BarrierOwner::Application => pd.set_gc_barrier(&mut call, name, at, ttl).await,
            BarrierOwner::NewFeed | BarrierOwner::RunningFeed => {
                pd.update_gc_barrier(&mut call, name, at, ttl).await
            }
        }
    }

    /// Ends the renewals of a barrier, and removes it from PD unless it `stays_in_pd` until it
    /// expires. Does nothing if another barrier has replaced it.
    pub(crate) async fn end_barrier(
        &self,
        name: &str,
        renewal_task: &AbortHandle,
        stays_in_pd: bool,
    ) -> Result<()> {
        let permit = self.barriers.key_queues.enter(name.into());
        permit.wait().await;
        if renewal_task.is_aborted() {
            return Ok(());
        }
        renewal_task.abort();
        let ended = self.barriers.renewals.lock().remove(name);
        if stays_in_pd {
            return Ok(());
        }
        let removal = counted!(self.handle.driver, "delete_gc_barrier", |io| {
            self.handle.call_options.mark_internal(io);
            self.delete_barrier(name).await?;
            match ended.filter(|ended| ended.has_guard) {
                Some(ended) => self.delete_barrier(&guard_name(name, ended.at)).await,
                None => Ok(()),
            }
        });
        removal.await
    }

    pub(crate) async fn delete_barrier(&self, name: &str) -> Result<()> {
        // The client may be closed by now.
        let io = Io::unmeasured(&self.handle.driver, "delete_gc_barrier");
        let mut call = Call::new(&io, &self.handle.call_options, budget::TSO_MS);
        let pd = &self.handle.cluster.pd;
        pd.delete_gc_barrier(&mut call, name).await
    }
}
