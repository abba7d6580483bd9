//! The periodic requests of a client to PD, which become rare while it is idle: the list of stores,
//! and the state of its keyspace. (client-go: `checkAndUpdateStoreHealthStatus`,
//! `refreshStoreList`, and a call for each store every 15 s)

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Cluster;
use crate::backoff::budget;
use crate::base::{Instant, Why};
use crate::call::Call;
use crate::driver::Io;
use crate::telemetry::metrics::{ClusterState, Measure};

/// The time without a request to a store after which a client is idle.
const IDLE_AFTER: Duration = Duration::from_secs(120);
/// The least interval between the store lists of an idle client.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The interval between the checks of the keyspace.
const KEYSPACE_INTERVAL: Duration = Duration::from_secs(60);
/// The delay before the one retry of such a check, which may have failed in an election of PD.
const KEYSPACE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Whether the client has sent a request to a store since the last round.
#[derive(Default)]
pub(super) struct Activity(AtomicBool);

impl Activity {
    pub(super) fn note(&self) {
        // A write by each request would move the cache line between the cores.
        if !self.0.load(Ordering::Relaxed) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// The way in which a round lists the stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StoreListing {
    WithRetries,
    Once,
    Skipped,
}

/// Decides which rounds list the stores.
struct ListSchedule {
    used_at: Instant,
    listed_at: Instant,
}

impl ListSchedule {
    fn next(&mut self, now: Instant, was_used: bool) -> StoreListing {
        if was_used {
            self.used_at = now;
        }
        let listing = if now.since(self.used_at) <= IDLE_AFTER {
            StoreListing::WithRetries
        } else if now.since(self.listed_at) >= IDLE_INTERVAL {
            StoreListing::Once
        } else {
            return StoreListing::Skipped;
        };
        self.listed_at = now;
        listing
    }
}

impl Cluster {
    /// Starts the periodic work. It ends when the client is closed or dropped.
    pub(crate) fn keep_current(self: &Arc<Self>, io: &Io<'_>) {
        self.keep_stores_current(io);
        if self.pd.codec().keyspace().is_some() {
            self.keep_keyspace_current(io);
        }
    }

    /// Compares the health of the stores and lists them, so that new addresses and labels are known
    /// before a request fails.
    fn keep_stores_current(self: &Arc<Self>, io: &Io<'_>) {
        self.stores.measure(io, &self.background);
        let interval = self.call_options.config.stores.refresh_interval;
        let cluster = Arc::downgrade(self);
        let pd = Arc::downgrade(&self.pd);
        let client = self.pd.client_id();
        io.spawn("list_stores", move |io| async move {
            // Keeps the client id from being reused before the last reading.
            let _pd = pd;
            let mut schedule = ListSchedule {
                used_at: io.now(),
                listed_at: io.now(),
            };
            loop {
                io.sleep_until(io.now() + interval, Why::StoreList).await;
                let Some(cluster) = if_open(&cluster) else {
                    return io.measure(&Measure::Cluster(&ClusterState {
                        client,
                        is_closed: true,
                        ..Default::default()
                    }));
                };
                let now = io.now();
                let was_used = cluster.activity.take();
                let listing = schedule.next(now, was_used);
                // A short interval must not keep a slow PD from ever responding.
                let limit = interval.max(cluster.call_options.config.pd.timeout);
                cluster.run_round(&io, listing, io.now() + limit).await;
                cluster.stores.measure(&io, &cluster.background);
            }
        });
    }

    async fn run_round(&self, io: &Io<'_>, listing: StoreListing, deadline: Instant) {
        let stores = &self.stores;
        stores.compare_health(io);
        self.regions.sweep_many(io.now());
        let once = self.call_options.for_one_attempt();
        let options = match listing {
            StoreListing::WithRetries => &*self.call_options,
            StoreListing::Once => &once,
            // The next request that needs a feature of the stores lists them first.
            StoreListing::Skipped => return stores.table.mark_outdated(),
        };
        stores.probe_unhealthy(io);
        let mut call = Call::new(io, options, budget::UNLIMITED).with_deadline(Some(deadline));
        // After a failure the next round tries again.
        if let Ok(listed) = stores.list(&mut call).await {
            self.resource_groups.report_if_used(io);
            if io.measures() {
                stores.probe_disconnected(io, &listed).await;
            }
        }
    }

    fn keep_keyspace_current(self: &Arc<Self>, io: &Io<'_>) {
        let cluster = Arc::downgrade(self);
        io.spawn("check_keyspace", move |io| async move {
            let mut delay = KEYSPACE_INTERVAL;
            let mut had_response = true;
            loop {
                let due_at = io.now() + delay;
                io.sleep_until(due_at, Why::StoreList).await;
                let pd = match if_open(&cluster) {
                    // A timer that ends early means that the driver is closed.
                    Some(cluster) if io.now() >= due_at => cluster.pd.clone(),
                    _ => return,
                };
                let has_response = pd.reload_keyspace(&io).await;
                delay = if had_response && !has_response {
                    KEYSPACE_RETRY_DELAY
                } else {
                    KEYSPACE_INTERVAL
                };
                had_response = has_response;
            }
        });
    }
}

/// Returns the cluster, unless its client is closed or dropped.
pub(super) fn if_open(cluster: &Weak<Cluster>) -> Option<Arc<Cluster>> {
    cluster.upgrade().filter(|it| !it.background.is_closed())
}

#[cfg(test)]
mod tests {
    use super::StoreListing::{Once, Skipped, WithRetries};
    use super::*;

    #[test]
    fn an_idle_client_lists_the_stores_once_a_minute() {
        let mut schedule = ListSchedule {
            used_at: Instant::ZERO,
            listed_at: Instant::ZERO,
        };
        for (seconds, was_used, expected) in [
            (10, false, WithRetries),
            (120, false, WithRetries),
            (130, false, Skipped),
            (170, false, Skipped),
            (180, false, Once),
            (190, false, Skipped),
            (200, true, WithRetries),
            (320, false, WithRetries),
            (3_600, false, Once),
        ] {
            let now = Instant::ZERO + Duration::from_secs(seconds);
            assert_eq!(schedule.next(now, was_used), expected, "at {seconds} s");
        }
    }
}
