//! GC barriers: named timestamps in PD that the safe point must not pass.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, Abortable};

use crate::api::runtime::Runtime;
use crate::base::{Error, Instant, Mutex, OnDrop, Result, Timestamp, Why};
use crate::driver::Io;
use crate::pd::GcState;
use crate::task::{OnClose, QueuePermit, attached, sleep};
use crate::telemetry::event::Event;
use crate::txn::gc::Collector;
use crate::txn::gc::barriers::renewal_interval;

/// The delay after a failed renewal.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time for which other requests of its name wait for the caller of a new barrier. It
/// is below the shortest interval of renewals.
const OFFER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A GC barrier, which protects the versions that a long-lived snapshot needs, such as that of a
/// backup. From [`Gc::barrier`](super::Gc::barrier). (client-go: `SetGCBarrier`)
///
/// A transaction that has to stay open for longer than the GC retention time needs a barrier at its
/// [start](crate::Transaction::start_timestamp): without one, it is rolled back.
///
/// The barrier is renewed in the background. When it is dropped, a background task removes it, and
/// closing the client waits for that task. If this process ends first, PD keeps the barrier for its
/// time to live, and up to a third longer: each renewal also covers the time until the next one.
///
/// To continue in another process, [`leave`](Self::leave) the barrier, and set a barrier with the
/// same name in that process. If two processes hold the same name, dropping either barrier removes
/// it for both until the next renewal. An early return with `?` drops it, too.
///
/// So a read can resume after a restart. Choose a time to live that is longer than the restart, and
/// save the timestamp and [`Scan::remaining`](crate::Scan::remaining) with each batch of output.
/// Leave the barrier before you return an error. After the restart, set it again, and read
/// `client.snapshot_at(timestamp).scan(remaining)`; after `SnapshotTooOld`, start over.
///
/// To remove a barrier that another process has left, set one with its name at the current time,
/// and drop that. On PD 8.5, a barrier is a service safe point, which `pd-ctl service-gc-safepoint`
/// lists.
///
/// A barrier replaces an earlier one with its name. To move a barrier, assign the new one to the
/// same variable. Until a move has succeeded, PD has a second barrier at the old timestamp, named
/// `NAME (moving from TS)`. PD removes a barrier by its name alone. If you drop one and set the
/// same name again, a removal that timed out and arrives late can remove the new one until its next
/// renewal. Give each use its own name to rule that out. If the first call for a name fails or is
/// dropped, PD may keep the barrier until its time to live is over.
///
/// ```
/// # use std::time::Duration;
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// let snapshot = client.snapshot().await?;
/// let ttl = Duration::from_secs(600);
/// let name = format!("backup at {}", snapshot.timestamp());
/// let barrier = client.gc().barrier(&name, snapshot.timestamp(), ttl).await?;
/// let mut rows = snapshot.scan("a".."z");
/// while let Some(row) = rows.try_next().await? {
///     // Store it.
/// }
/// drop(barrier);
/// # Ok(())
/// # }
/// ```
#[must_use = "dropping the barrier removes it"]
pub struct Barrier {
    gc: Collector,
    name: String,
    at: Timestamp,
    /// Aborted once another barrier has replaced this one.
    renewals: AbortHandle,
    /// Aborted by [`leave`](Self::leave), which stops the renewals too.
    leave_signal: AbortHandle,
}

impl Barrier {
    pub(super) async fn set(
        io: &Io<'_>,
        gc: Collector,
        name: &str,
        at: Timestamp,
        ttl: Duration,
    ) -> Result<Self> {
        let (permit, renewal_at) = loop {
            let pending = PendingBarrier::set(gc.clone(), name.to_owned(), at, ttl);
            let offer = attached(io, OnClose::Drop, async move |io| {
                pending.await.map(|it| it.offer(&io))
            })
            .await?;
            // The offer has expired if this future was not polled for a while.
            let pending = offer.lock().take();
            if let Some(pending) = pending {
                break pending.keep();
            }
        };

        let (renewals, registration) = AbortHandle::new_pair();
        let old_guard_name = gc.barriers.register(name, renewals.clone(), at, ttl);
        let gc = gc.without_deadline();
        let runtime = Runtime::new(gc.handle.driver.clone());
        // During a move, a second barrier has guarded the old timestamp. It is not needed any more.
        if let Some(guard_name) = old_guard_name {
            let gc = gc.clone();
            let running = gc.handle.cluster.background.enter();
            runtime.spawn(async move {
                // The permit delays other requests for this name, and closing waits for `running`.
                let _held = (permit, running);
                // If the removal fails, the barrier at the old timestamp expires.
                let _ = gc.delete_barrier(&guard_name).await;
            });
        }

        let (leave_signal, leave_registration) = AbortHandle::new_pair();
        let renewal_loop = renew(gc.clone(), name.to_owned(), at, ttl, renewal_at);
        let until_left = Abortable::new(renewal_loop, leave_registration);
        runtime.spawn(Abortable::new(until_left, registration));
        Ok(Barrier {
            gc,
            name: name.to_owned(),
            at,
            renewals,
            leave_signal,
        })
    }

    /// The timestamp that the barrier protects.
    pub fn timestamp(&self) -> Timestamp {
        self.at
    }

    /// Stops the renewals, and leaves the barrier in PD for its time to live from now, and up to a
    /// third longer. If renewals have been failing, the time counts from the first one that failed.
    ///
    /// It sends no request, so it does not change a barrier that another process has set under the
    /// same name.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let at = client.current_timestamp().await?;
    /// let ttl = Duration::from_secs(3600);
    /// // Another process has an hour to set a barrier with this name and continue.
    /// client.gc().barrier("export/7", at, ttl).await?.leave();
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "detach")]
    pub fn leave(self) {
        self.leave_signal.abort();
    }
}

impl Drop for Barrier {
    fn drop(&mut self) {
        let gc = self.gc.clone();
        let name = std::mem::take(&mut self.name);
        let renewals = self.renewals.clone();
        let is_left = self.leave_signal.is_aborted();
        // Closing the client waits for this.
        let running = gc.handle.cluster.background.enter();
        Runtime::new(self.gc.handle.driver.clone()).spawn(async move {
            let _running = running;
            // If the removal fails, the barrier expires.
            let _ = gc.end_barrier(&name, &renewals, is_left).await;
        });
    }
}

/// A barrier that PD has, and that its caller has not received yet. Until then, the caller relies
/// on the earlier barrier of its name. Dropping it restores that one.
struct PendingBarrier {
    restore: RestoreOnDrop,
    permit: QueuePermit,
    /// The time of its first renewal, which does not depend on when the caller is polled.
    renewal_at: Instant,
}

impl PendingBarrier {
    async fn set(gc: Collector, name: String, at: Timestamp, ttl: Duration) -> Result<Self> {
        let restore = RestoreOnDrop {
            gc: gc.clone(),
            name: Some(name.clone()),
        };
        let permit = gc.set_barrier(&name, at, ttl).await?;
        Ok(PendingBarrier {
            restore,
            permit,
            renewal_at: gc.handle.driver.now() + renewal_interval(ttl),
        })
    }

    /// Returns a slot from which the caller can take the barrier. The offer expires once another
    /// request for the name waits, the barrier is due for a renewal, or the driver is closed.
    fn offer(self, io: &Io<'_>) -> Arc<Mutex<Option<Self>>> {
        let renewal_at = self.renewal_at;
        let offer = Arc::new(Mutex::new(Some(self)));
        let of_task = Arc::downgrade(&offer);
        let of_guard = of_task.clone();
        // A guard, so that the offer also expires if a closed driver drops the task.
        let expire = OnDrop(move || {
            let expired = of_guard.upgrade().and_then(|offer| offer.lock().take());
            drop(expired);
        });
        io.spawn("set_gc_barrier", move |io| async move {
            let _expire = expire;
            while sleep(&io, OFFER_CHECK_INTERVAL, Why::Application)
                .await
                .is_ok()
                && let Some(offer) = of_task.upgrade()
            {
                let has_waiters = |it: &Self| it.permit.has_waiters();
                if io.now() >= renewal_at || offer.lock().as_ref().is_some_and(has_waiters) {
                    return;
                }
            }
        });
        offer
    }

    /// Keeps the barrier, and returns the time of its first renewal. No other request for its name
    /// is sent before the permit is dropped.
    fn keep(mut self) -> (QueuePermit, Instant) {
        self.restore.name = None;
        (self.permit, self.renewal_at)
    }
}

/// Restores the barrier that a failed or dropped call may have replaced.
struct RestoreOnDrop {
    gc: Collector,
    /// `None` once the call has succeeded.
    name: Option<String>,
}

impl Drop for RestoreOnDrop {
    fn drop(&mut self) {
        let Some(name) = self.name.take() else {
            return;
        };
        let gc = self.gc.clone().without_deadline();
        // If this request fails, the next renewal restores the barrier.
        Runtime::new(gc.handle.driver.clone())
            .spawn(async move { gc.restore_barrier(&name).await });
    }
}

/// Renews a barrier until this is aborted, the barrier lost, or the client closed.
async fn renew(mut gc: Collector, name: String, at: Timestamp, ttl: Duration, first_at: Instant) {
    let interval = renewal_interval(ttl);
    // A lost request must leave time for another one.
    let config = &mut gc.handle.options_mut().config;
    Arc::make_mut(config).pd.timeout = config.pd.timeout.min(interval);
    let mut delay = first_at.since(gc.handle.driver.now());
    loop {
        gc.handle.sleep(delay).await;
        delay = match gc.renew_barrier(&name, at, ttl).await {
            Ok(()) => interval,
            Err(Error::Closed) => return,
            Err(cause) => {
                let is_lost = |state: GcState| state.txn_safe_point > at;
                // A round may have passed the barrier before the safe point shows it.
                let is_passed = matches!(cause, Error::SnapshotTooOld { .. });
                if is_passed || gc.state().await.is_ok_and(is_lost) {
                    let event = Event::BarrierLost { name, cause };
                    return gc.handle.driver.report(&event);
                }
                interval.min(RETRY_INTERVAL)
            }
        };
    }
}

impl fmt::Debug for Barrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Barrier")
            .field("name", &self.name)
            .field("at", &self.at)
            .finish_non_exhaustive()
    }
}
