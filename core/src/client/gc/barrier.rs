//! Barriers: names in PD for versions that are still needed.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, Abortable, BoxFuture};

use super::Gc;
use crate::backoff::budget;
use crate::boxed::boxed;
use crate::call::Call;
use crate::error::{Error, Result};
use crate::event::Event;
use crate::io::Io;
use crate::pd::{BarrierKind, GcState};
use crate::sync::Mutex;
use crate::time::Timestamp;
use crate::turns::{Turn, Turns};
use crate::why::Why;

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
/// It is renewed in the background, and removed when it is dropped; if this process ends otherwise, PD removes
/// it when its time to live is over. To continue in another process, [`leave`](Self::leave) it, and set one
/// with the same name there. If two processes hold the same name, dropping either barrier removes it for both until
/// the next renewal. An early return with `?` drops it, too.
///
/// A barrier replaces an earlier one with its name. To move a barrier, assign the new one to the same variable.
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
    is_left: bool,
}

/// The barriers of one client. PD knows a barrier by its name only, so the requests for a name are sent one after
/// the other, and one that was replaced is neither renewed nor removed.
#[derive(Default)]
pub(in crate::client) struct Barriers {
    turns: Arc<Turns>,
    /// The renewals of the last barrier of each name.
    renewals: Mutex<BTreeMap<String, Renewal>>,
}

#[derive(Clone)]
struct Renewal {
    task: AbortHandle,
    at: Timestamp,
    ttl: Duration,
    kind: BarrierKind,
}

/// Unless the request has succeeded, dropping this restores the barrier that the request may have replaced.
struct Replacing<'a> {
    gc: &'a Gc,
    name: &'a str,
    has_succeeded: bool,
    /// Keeps the earlier barrier's timestamp available until it is restored.
    guard: Option<Barrier>,
}

impl Drop for Replacing<'_> {
    fn drop(&mut self) {
        if self.has_succeeded {
            return;
        }
        let (gc, name) = (self.gc.clone().without_deadline(), self.name.to_owned());
        let guard = self.guard.take();
        self.gc.client.runtime().spawn(async move {
            // If it fails, the next renewal does it.
            let _ = gc.restore_barrier(&name).await;
            drop(guard);
        });
    }
}

impl Barrier {
    pub(super) async fn set(gc: Gc, name: &str, at: Timestamp, ttl: Duration) -> Result<Self> {
        let mut replacing = Replacing {
            gc: &gc,
            name,
            has_succeeded: false,
            guard: gc.guard_move(name, at).await?,
        };
        let (_turn, kind) = gc.set_barrier(name, at, ttl).await?;
        replacing.has_succeeded = true;
        drop(replacing);
        let (renewals, registration) = AbortHandle::new_pair();
        let renewal = Renewal {
            task: renewals.clone(),
            at,
            ttl,
            kind,
        };
        let mut known = gc.client.shared().barriers.renewals.lock();
        let replaced = known.insert(name.to_owned(), renewal);
        drop(known);
        replaced.iter().for_each(|replaced| replaced.task.abort());

        let gc = gc.without_deadline();
        let renew = renew(gc.clone(), name.to_owned(), at, ttl);
        gc.client
            .runtime()
            .spawn(Abortable::new(renew, registration));
        Ok(Barrier {
            gc,
            name: name.to_owned(),
            at,
            renewals,
            is_left: false,
        })
    }

    /// The timestamp whose versions it keeps.
    pub fn timestamp(&self) -> Timestamp {
        self.at
    }

    /// Leaves the barrier in PD until its time to live is over.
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
    pub fn leave(mut self) {
        self.is_left = true;
    }
}

impl Drop for Barrier {
    fn drop(&mut self) {
        let (gc, name) = (self.gc.clone(), std::mem::take(&mut self.name));
        let (renewals, is_left) = (self.renewals.clone(), self.is_left);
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
async fn renew(gc: Gc, name: String, at: Timestamp, ttl: Duration) {
    let interval = ttl.max(TTL_MIN) / 3;
    let mut pause = interval;
    loop {
        gc.client.runtime().sleep(pause).await;
        pause = match gc.set_barrier(&name, at, ttl).await {
            Ok(_) => interval,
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
    /// Sets a second barrier where one is about to be moved from, if PD could not move it back: PD stores no service
    /// safe point below the lowest one.
    fn guard_move<'a>(
        &'a self,
        name: &'a str,
        to: Timestamp,
    ) -> BoxFuture<'a, Result<Option<Barrier>>> {
        boxed(async move {
            let earlier = self
                .client
                .shared()
                .barriers
                .renewals
                .lock()
                .get(name)
                .cloned();
            let is_final = |it: &Renewal| it.kind == BarrierKind::ServiceSafePoint && it.at < to;
            let Some(Renewal { at, ttl, .. }) = earlier.filter(is_final) else {
                return Ok(None);
            };
            let name = format!("{name} (moving from {at})");
            match Barrier::set(self.clone(), &name, at, ttl).await {
                // It is lost already.
                Err(Error::SnapshotTooOld { .. }) => Ok(None),
                set => set.map(Some),
            }
        })
    }

    /// Sets a barrier in PD. No other request for its name is sent before the returned turn is dropped.
    async fn set_barrier(
        &self,
        name: &str,
        at: Timestamp,
        ttl: Duration,
    ) -> Result<(Turn, BarrierKind)> {
        let regions = self.client.regions();
        let io = regions.io("set_gc_barrier")?;
        let mut call = Call::new(&io, &regions.profile, budget::TSO_MS);
        let turn = self.client.shared().barriers.turns.enter(name.into());
        call.wait(Why::Response, turn.wait()).await?;
        let pd = &regions.cluster.pd;
        Ok((turn, pd.set_gc_barrier(&mut call, name, at, ttl).await?))
    }

    /// Sets a barrier again as this client last set it with success, if it has.
    async fn restore_barrier(&self, name: &str) -> Result<()> {
        let barriers = &self.client.shared().barriers;
        let turn = barriers.turns.enter(name.into());
        turn.wait().await;
        // Only now: a request before this one may have replaced it.
        let Some(Renewal { at, ttl, .. }) = barriers.renewals.lock().get(name).cloned() else {
            return Ok(());
        };
        let regions = self.client.regions();
        let io = regions.io("set_gc_barrier")?;
        let mut call = Call::new(&io, &regions.profile, budget::TSO_MS);
        regions
            .cluster
            .pd
            .set_gc_barrier(&mut call, name, at, ttl)
            .await
            .map(drop)
    }

    /// Renews a barrier no longer, and removes it unless it is left. Does nothing if another one has replaced it.
    async fn end_barrier(&self, name: &str, renewals: &AbortHandle, is_left: bool) -> Result<()> {
        let barriers = &self.client.shared().barriers;
        let turn = barriers.turns.enter(name.into());
        turn.wait().await;
        if renewals.is_aborted() {
            return Ok(());
        }
        renewals.abort();
        barriers.renewals.lock().remove(name);
        if is_left {
            return Ok(());
        }
        let regions = self.client.regions();
        // The client may be closed by now.
        let io = Io::new(&regions.driver, "delete_gc_barrier");
        let mut call = Call::new(&io, &regions.profile, budget::TSO_MS);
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
