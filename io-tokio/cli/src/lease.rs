//! A GC barrier that only progress renews.
//!
//! The library renews a barrier while its process lives, and each start sets it again. So a command
//! that hangs, or that fails and is restarted, would hold back GC for ever. Here the barrier's
//! remaining time in PD is the only clock, and all runs of a command share it.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use tikv::gc::{Barrier, BarrierInfo, GcStatus};
use tikv::{Timestamp, TransactionClient};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::background::warn;
use crate::gc::{age, drop_barrier, find_barrier};

/// The time between two renewals, unless the time to live is short.
const INTERVAL: Duration = Duration::from_secs(10);
/// The longest wait for PD after the work has ended.
const LAST_REQUEST_TIME: Duration = Duration::from_secs(2);
/// Less than the restart of a cluster takes.
const PROGRESS_AGE_MAX: Duration = Duration::from_secs(3);

pub(crate) struct Lease {
    client: TransactionClient,
    name: String,
    ttl: Duration,
    /// The timestamp that PD is known to have.
    stored: Cell<Option<Timestamp>>,
    /// The timestamp and the time of the last progress, unless a renewal has followed it.
    pending: Cell<Option<(Timestamp, Instant)>>,
    is_due: Notify,
    next_renewal: Cell<Instant>,
}

impl Lease {
    /// Sends no request.
    pub(crate) fn new(client: &TransactionClient, name: String, ttl: Duration) -> Self {
        Lease {
            client: client.clone(),
            name,
            ttl,
            stored: Cell::new(None),
            pending: Cell::new(None),
            is_due: Notify::new(),
            next_renewal: Cell::new(Instant::now()),
        }
    }

    /// The time between two renewals. PD keeps the barrier for a third longer than its time to
    /// live, which covers this.
    pub(crate) fn interval(&self) -> Duration {
        INTERVAL.min(self.ttl / 4)
    }

    /// Sets the barrier for work that no earlier run has begun.
    pub(crate) async fn set(&self, at: Timestamp) -> tikv::Result<()> {
        self.next_renewal.set(Instant::now() + self.interval());
        let (gc, name, ttl) = (self.client.gc(), self.name.clone(), self.ttl);
        // It takes several requests, and `watch` blocks its own task while it prints.
        let set = tokio::spawn(async move { gc.barrier(&name, at, ttl).await.map(Barrier::leave) });
        set.await.unwrap_or(Err(tikv::Error::Closed))?;
        self.stored.set(Some(at));
        Ok(())
    }

    /// Takes over the barrier of an earlier run, if any, to continue from `at`.
    pub(crate) async fn resume(&self, at: Timestamp) -> tikv::Result<()> {
        let status = self.client.gc().status().await?;
        let live = self.live_in(&status);
        self.stored.set(live);
        if is_set_at_start(live, at, age(at, status.now) < self.ttl) {
            self.set(at).await?;
        } else if live.is_none() {
            warn(
                "the start is older than `--barrier-ttl`, so GC is held back only after the first progress",
            );
        }
        Ok(())
    }

    /// The timestamp of the barrier, unless it has expired.
    pub(crate) fn live_in(&self, status: &GcStatus) -> Option<Timestamp> {
        let is_live = |it: &&BarrierInfo| it.ttl != Some(Duration::ZERO);
        let found = find_barrier(&self.client, status, &self.name);
        found.filter(is_live).map(|barrier| barrier.at)
    }

    pub(crate) fn stored(&self) -> Option<Timestamp> {
        self.stored.get()
    }

    /// Records progress, after which the versions from `at` on are needed.
    pub(crate) fn on_progress(&self, at: Timestamp) {
        self.pending.set(Some((at, Instant::now())));
        if Instant::now() >= self.next_renewal.get() {
            self.is_due.notify_one();
        }
    }

    /// Runs `work`, and meanwhile renews the barrier after progress. A slow PD does not delay it.
    pub(crate) async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let result = loop {
            tokio::select! {
                biased;
                () = self.is_due.notified() => {}
                result = &mut work => break result,
            }
            let mut renewal = pin!(self.renew());
            tokio::select! {
                biased;
                () = &mut renewal => {}
                result = &mut work => {
                    // A request that is dropped could arrive after the barrier's removal.
                    let _ = timeout(LAST_REQUEST_TIME, renewal).await;
                    break result;
                }
            }
        };
        if self.pending.get().map(|(at, _)| at) != self.stored()
            || self.next_renewal.get() <= Instant::now()
        {
            let _ = timeout(LAST_REQUEST_TIME, self.renew()).await;
        }
        result
    }

    /// Renews only right after progress. A later request could reach a PD that was restored
    /// meanwhile, and hide that it has lost the barrier.
    async fn renew(&self) {
        if let Some((at, progressed)) = self.pending.take()
            && progressed.elapsed() < PROGRESS_AGE_MAX
            && let Err(error) = self.set(at).await
        {
            warn(format_args!(
                "can't renew the barrier {:?}: {error}",
                self.name
            ));
        }
    }

    /// Removes the barrier, which closing the client waits for. If that fails, it expires.
    pub(crate) async fn remove(&self) {
        let client = self.client.with_timeout(LAST_REQUEST_TIME);
        if let Err(error) = drop_barrier(&client, &self.name).await {
            warn(format_args!(
                "the barrier {:?} stays until it expires: {error}",
                self.name
            ));
        }
    }
}

/// Whether a run that continues from `at` sets the barrier before it has made progress.
fn is_set_at_start(live: Option<Timestamp>, at: Timestamp, is_recent: bool) -> bool {
    match live {
        // PD 8.5 has a barrier just below its timestamp.
        Some(live) => live != at && live.next() != at,
        // Otherwise it may have expired for lack of progress.
        None => is_recent,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_at_the_same_timestamp_renews_nothing() {
        for (live, is_recent, expected) in [
            (Some(50), true, false),
            (Some(49), true, false),
            (Some(40), false, true),
            (Some(51), false, true),
            (None, true, true),
            (None, false, false),
        ] {
            let found = is_set_at_start(live.map(Timestamp::from_u64), 50.into(), is_recent);
            assert_eq!(found, expected, "{live:?}, {is_recent}");
        }
    }
}
