//! Barriers: names in PD for versions that are still needed.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, Abortable};

use super::Gc;
use crate::backoff::budget;
use crate::base::error::{Error, Result};
use crate::base::sync::Mutex;
use crate::base::time::Timestamp;
use crate::base::wait_reason::Why;
use crate::call::Call;
use crate::driver::io::Io;
use crate::pd::GcState;
use crate::task::key_queue::{KeyQueues, Turn};
use crate::telemetry::event::Event;

/// The shortest time to live that PD knows.
const TTL_MIN: Duration = Duration::from_secs(1);
/// The pause after a renewal that failed.
const RETRY: Duration = Duration::from_secs(1);

/// Keeps the versions that a snapshot needs, such as one that a backup reads for hours, from
/// [`Gc::barrier`]. (client-go: `SetGCBarrier`)
///
/// A transaction that has to stay open for longer than the GC retention time needs a barrier at its
/// [start](crate::Transaction::start_timestamp): without one, it is rolled back.
///
/// It is renewed in the background, and removed when it is dropped. If this process ends otherwise, PD keeps it for
/// its time to live, and up to a third longer: each renewal also covers the time until the next one.
///
/// To continue in another process, [`leave`](Self::leave) it, and set one
/// with the same name there. If two processes hold the same name, dropping either barrier removes it for both until
/// the next renewal. An early return with `?` drops it, too.
///
/// A barrier replaces an earlier one with its name. To move a barrier, assign the new one to the same variable.
/// Until a move has succeeded, PD has a second barrier at the old timestamp, named `NAME (moving from TS)`.
/// PD removes a barrier by its name alone. If you drop one and set the same name again, a removal that timed out and
/// arrives late can remove the new one until its next renewal. Give each use its own name to rule that out.
/// If the first call for a name fails or is dropped, PD may keep the barrier until its time to live is over.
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
#[must_use = "dropped, it keeps nothing"]
pub struct Barrier {
    gc: Gc,
    name: String,
    at: Timestamp,
    /// Aborted once another barrier has replaced this one.
    renewals: AbortHandle,
    /// Aborted once it is left, which stops the renewals too.
    held: AbortHandle,
}

/// The barriers of one client. PD knows a barrier by its name only, so the requests for a name are sent one after
/// the other, and one that was replaced is neither renewed nor removed.
#[derive(Default)]
pub(crate) struct Barriers {
    key_queues: Arc<KeyQueues>,
    /// The renewals of the last barrier of each name.
    renewals: Mutex<BTreeMap<String, Renewal>>,
}

#[derive(Clone)]
struct Renewal {
    task: AbortHandle,
    at: Timestamp,
    ttl: Duration,
    /// Whether PD may have a [guard](guard_name) at `at`.
    has_guard: bool,
}

/// The name of a second barrier that stays at `at` while the first one is moved forward. A move that fails may be
/// executed all the same, even after the request that undoes it; and PD 8.5 may refuse to undo it.
fn guard_name(name: &str, at: Timestamp) -> String {
    format!("{name} (moving from {at})")
}

fn renewal_interval(ttl: Duration) -> Duration {
    ttl.max(TTL_MIN) / 3
}

/// The time to live that PD gets. It includes the time until the next renewal, so a barrier can be left at any moment
/// without a request. PD has no conditional write, so such a request could replace the barrier of a successor.
fn stored_ttl(ttl: Duration) -> Duration {
    match ttl.is_zero() {
        // Invalid, and has to stay so.
        true => ttl,
        false => ttl.saturating_add(renewal_interval(ttl)),
    }
}

impl Barriers {
    /// Records that a barrier is about to be set at the end of `unprotected`. If it is in that range now, returns the
    /// timestamp and time to live of its guard.
    fn begin_move(
        &self,
        name: &str,
        unprotected: Range<Timestamp>,
    ) -> Option<(Timestamp, Duration)> {
        let mut renewals = self.renewals.lock();
        let earlier = renewals
            .get_mut(name)
            .filter(|it| unprotected.contains(&it.at))?;
        earlier.has_guard = true;
        Some((earlier.at, earlier.ttl))
    }

    /// Whether the barrier of this name had a guard, which the caller has to remove.
    fn take_guard(&self, name: &str) -> bool {
        let mut renewals = self.renewals.lock();
        renewals
            .get_mut(name)
            .is_some_and(|it| std::mem::take(&mut it.has_guard))
    }
}

/// Unless the request has succeeded, dropping this restores the barrier that the request may have replaced.
struct Replacing<'a> {
    gc: &'a Gc,
    name: &'a str,
    has_succeeded: bool,
}

impl Drop for Replacing<'_> {
    fn drop(&mut self) {
        if self.has_succeeded {
            return;
        }
        let (gc, name) = (self.gc.clone().without_deadline(), self.name.to_owned());
        // If it fails, the next renewal does it.
        self.gc
            .client
            .runtime()
            .spawn(async move { gc.restore_barrier(&name).await });
    }
}

impl Barrier {
    pub(super) async fn set(gc: Gc, name: &str, at: Timestamp, ttl: Duration) -> Result<Self> {
        let mut replacing = Replacing {
            gc: &gc,
            name,
            has_succeeded: false,
        };
        let turn = gc.set_barrier(name, at, ttl).await?;
        replacing.has_succeeded = true;
        drop(replacing);
        let (renewals, registration) = AbortHandle::new_pair();
        let renewal = Renewal {
            task: renewals.clone(),
            at,
            ttl,
            has_guard: false,
        };
        let mut known = gc.client.shared().barriers.renewals.lock();
        let replaced = known.insert(name.to_owned(), renewal);
        drop(known);
        replaced.iter().for_each(|replaced| replaced.task.abort());

        let gc = gc.without_deadline();
        if let Some(replaced) = replaced.filter(|replaced| replaced.has_guard) {
            let (gc, guard) = (gc.clone(), guard_name(name, replaced.at));
            let running = gc.client.shared().cluster.background.enter();
            gc.client.runtime().spawn(async move {
                let _held = (turn, running);
                // If it fails, the guard expires.
                let _ = gc.delete_barrier(&guard).await;
            });
        }
        let (held, until_left) = AbortHandle::new_pair();
        let renew = Abortable::new(renew(gc.clone(), name.to_owned(), at, ttl), until_left);
        gc.client
            .runtime()
            .spawn(Abortable::new(renew, registration));
        Ok(Barrier {
            gc,
            name: name.to_owned(),
            at,
            renewals,
            held,
        })
    }

    /// The timestamp whose versions it keeps.
    pub fn timestamp(&self) -> Timestamp {
        self.at
    }

    /// Stops the renewals, and leaves the barrier in PD for its time to live from now, and up to a third longer. If
    /// renewals have been failing, the time counts from the first one that failed.
    ///
    /// It sends no request, so it does not change a barrier that another process has set under the same name.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let (at, ttl) = (client.current_timestamp().await?, Duration::from_secs(3600));
    /// // Another process has an hour to set a barrier with this name and continue.
    /// client.gc().barrier("export/7", at, ttl).await?.leave();
    /// # Ok(())
    /// # }
    /// ```
    pub fn leave(self) {
        self.held.abort();
    }
}

impl Drop for Barrier {
    fn drop(&mut self) {
        let (gc, name) = (self.gc.clone(), std::mem::take(&mut self.name));
        let (renewals, is_left) = (self.renewals.clone(), self.held.is_aborted());
        // Closing the client waits for this.
        let running = gc.client.shared().cluster.background.enter();
        self.gc.client.runtime().spawn(async move {
            let _running = running;
            // If it fails, the barrier expires.
            let _ = gc.end_barrier(&name, &renewals, is_left).await;
        });
    }
}

/// Renews a barrier until this is aborted, the barrier lost, or the client closed.
async fn renew(mut gc: Gc, name: String, at: Timestamp, ttl: Duration) {
    let interval = renewal_interval(ttl);
    // A lost request must leave time for another one.
    let config = &mut Arc::make_mut(&mut gc.client.call_options).config;
    Arc::make_mut(config).pd.timeout = config.pd.timeout.min(interval);
    let mut pause = interval;
    loop {
        gc.client.runtime().sleep(pause).await;
        pause = match gc.renew_barrier(&name, at, ttl).await {
            Ok(()) => interval,
            Err(Error::Closed) => return,
            Err(cause) => {
                let is_lost = |state: GcState| state.txn_safe_point > at;
                // A round may have passed the barrier before the safe point shows it.
                let is_passed = matches!(cause, Error::SnapshotTooOld { .. });
                if is_passed || gc.state().await.is_ok_and(is_lost) {
                    let event = Event::BarrierLost { name, cause };
                    return gc.client.driver().report(&event);
                }
                interval.min(RETRY)
            }
        };
    }
}

impl Gc {
    /// Sets a barrier in PD. No other request for its name is sent before the returned turn is dropped.
    async fn set_barrier(&self, name: &str, at: Timestamp, ttl: Duration) -> Result<Turn> {
        let regions = self.client.regions();
        let io = regions.io("set_gc_barrier")?;
        let mut call = Call::new(&io, &regions.call_options, budget::TSO_MS);
        let turn = self.client.shared().barriers.key_queues.enter(name.into());
        call.wait(Why::Response, turn.wait()).await?;
        let pd = &regions.cluster.pd;
        // No version of PD compares a barrier with the GC safe point, which another collector may have advanced alone.
        let safe_point = pd.gc_state(&mut call).await?.txn_safe_point;
        if safe_point > at {
            return Err(Error::SnapshotTooOld {
                start_ts: at,
                safe_point,
            });
        }
        if let Some((from, ttl)) = self
            .client
            .shared()
            .barriers
            .begin_move(name, safe_point..at)
        {
            match pd
                .set_gc_barrier(&mut call, &guard_name(name, from), from, stored_ttl(ttl))
                .await
            {
                // The earlier barrier is lost already.
                Err(Error::SnapshotTooOld { .. }) => {}
                set => set?,
            }
        }
        pd.set_gc_barrier(&mut call, name, at, stored_ttl(ttl))
            .await?;
        Ok(turn)
    }

    /// Renews a barrier. After that, it needs no guard.
    async fn renew_barrier(&self, name: &str, at: Timestamp, ttl: Duration) -> Result<()> {
        let barriers = &self.client.shared().barriers;
        let turn = barriers.key_queues.enter(name.into());
        turn.wait().await;
        self.store_barrier(name, at, ttl).await?;
        if barriers.take_guard(name) {
            // If it fails, the guard expires.
            let _ = self.delete_barrier(&guard_name(name, at)).await;
        }
        Ok(())
    }

    /// Sets a barrier again as this client last set it with success, if it has.
    async fn restore_barrier(&self, name: &str) -> Result<()> {
        let barriers = &self.client.shared().barriers;
        let turn = barriers.key_queues.enter(name.into());
        turn.wait().await;
        // Only now: a request before this one may have replaced it.
        let Some(Renewal { at, ttl, .. }) = barriers.renewals.lock().get(name).cloned() else {
            return Ok(());
        };
        self.store_barrier(name, at, ttl).await
    }

    async fn store_barrier(&self, name: &str, at: Timestamp, ttl: Duration) -> Result<()> {
        let regions = self.client.regions();
        let io = regions.io("set_gc_barrier")?;
        let mut call = Call::new(&io, &regions.call_options, budget::TSO_MS);
        let pd = &regions.cluster.pd;
        pd.set_gc_barrier(&mut call, name, at, stored_ttl(ttl))
            .await
    }

    /// Ends the renewals of a barrier, and removes it unless it is left. Does nothing if another one has replaced it.
    async fn end_barrier(&self, name: &str, renewals: &AbortHandle, is_left: bool) -> Result<()> {
        let barriers = &self.client.shared().barriers;
        let turn = barriers.key_queues.enter(name.into());
        turn.wait().await;
        if renewals.is_aborted() {
            return Ok(());
        }
        renewals.abort();
        let ended = barriers.renewals.lock().remove(name);
        if is_left {
            return Ok(());
        }
        self.delete_barrier(name).await?;
        match ended.filter(|ended| ended.has_guard) {
            Some(ended) => self.delete_barrier(&guard_name(name, ended.at)).await,
            None => Ok(()),
        }
    }

    async fn delete_barrier(&self, name: &str) -> Result<()> {
        let regions = self.client.regions();
        // The client may be closed by now.
        let io = Io::new(&regions.driver, "delete_gc_barrier");
        let mut call = Call::new(&io, &regions.call_options, budget::TSO_MS);
        regions.cluster.pd.delete_gc_barrier(&mut call, name).await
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
