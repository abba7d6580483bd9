//! [`ChangeDataControl`]: the faults, settings and counters of the service behind change feeds.

use std::time::Duration;

use tikv_core::Key;
use tikv_proto::cdcpb::ChangeDataEvent;

use crate::cluster::change_data::{
    ChangeData, ChangeDataStats, RegistrationError, RegistrationInfo, ScanPace,
};
use crate::cluster::types::StoreId;
use crate::handle::Cluster;

/// Controls the change data service of stores, from which change feeds read.
///
/// Faults and counters apply to all stores, or to [one](Self::on_store). Settings (`set_…`) always
/// apply to all. A simulation [clears](Self::clear_faults) the faults when its own faults end.
///
/// Registrations do not reach the [hook](Cluster::on_request) of the cluster, and
/// [`Cluster::requests`] does not count them.
///
/// ```
/// use tikv_mock::{Cluster, RegistrationError};
///
/// let tikv = Cluster::start();
/// let service = tikv.change_data();
/// service.refuse_registrations(2, RegistrationError::ServerIsBusy);
/// service.on_store(1).hold_scans(true);
/// assert_eq!(service.stats().open_calls, 0);
/// ```
///
/// # Differences from TiKV
///
/// Stores serve change feeds as TiKV 8.5.7 does: over gRPC, in process and in simulations. Live
/// rows come from the writes that a leader applies, and the first scan from a snapshot. The
/// differences are:
///
/// - An input that stops a real store, such as reversed bounds, only ends the store's calls. A
///   simulation fails.
/// - GC also removes the newest deletion of a key at once.
/// - Raw scans with API v1 return the long values of transactions only
///   [on request](Self::set_raw_scans_see_transactions).
/// - Raw feeds with API v2 get resolved timestamps, but no rows.
/// - Ingested files, the watchdog for idle calls, and `EventFeed` are not simulated.
#[derive(Clone, Debug)]
pub struct ChangeDataControl {
    cluster: Cluster,
    store: Option<StoreId>,
}

impl Cluster {
    /// Returns the controls of the service from which change feeds read.
    pub fn change_data(&self) -> ChangeDataControl {
        ChangeDataControl {
            cluster: self.clone(),
            store: None,
        }
    }
}

impl ChangeDataControl {
    /// Returns the controls of one store.
    pub fn on_store(&self, store: StoreId) -> ChangeDataControl {
        ChangeDataControl {
            cluster: self.cluster.clone(),
            store: Some(store),
        }
    }

    /// Returns the counters.
    pub fn stats(&self) -> ChangeDataStats {
        self.with(|service| service.stats(self.store))
    }

    /// Returns the registrations that exist now, the oldest first.
    pub fn registrations(&self) -> Vec<RegistrationInfo> {
        self.with(|service| service.list(self.store))
    }

    /// Ends all registrations with an error, and returns their number. The calls stay open.
    pub fn end_registrations(&self, error: RegistrationError) -> usize {
        self.with(|service| service.end_registrations(self.store, error))
    }

    /// Ends the registrations of the region of a key, on any store, and returns their number.
    pub fn end_registrations_of(&self, key: impl Into<Key>, error: RegistrationError) -> usize {
        let key = self.cluster.stored(key);
        self.cluster
            .with(|cluster, _| cluster.end_registrations_at(&key, error))
    }

    /// Refuses the next `count` registrations with an error, after those that are refused already.
    pub fn refuse_registrations(&self, count: u64, error: RegistrationError) {
        self.with(|service| service.refuse(self.store, count, error));
    }

    /// Ends the open calls with the status Unavailable, and returns their number. The messages that
    /// they have not sent are lost.
    pub fn break_calls(&self) -> usize {
        self.cluster
            .with(|cluster, _| cluster.break_feed_calls(self.store, "connection reset"))
    }

    /// Makes the open calls send nothing until [`clear_faults`](Self::clear_faults), and returns
    /// their number. They still execute requests. New calls are not affected.
    pub fn silence_calls(&self) -> usize {
        self.with(|service| service.set_silent(self.store, true))
    }

    /// Sets whether scans are held back. Such a scan has its snapshot, and its registration gets
    /// live rows. A store runs six scans at a time; further registrations wait without a snapshot.
    pub fn hold_scans(&self, hold: bool) {
        self.cluster.with(|cluster, _| {
            cluster.set_feed_faults(self.store, |faults| faults.holds_scans = hold);
        });
    }

    /// Sets whether resolved timestamps are left out, as by a leader without a quorum.
    pub fn withhold_resolved_ts(&self, withhold: bool) {
        self.cluster.with(|cluster, _| {
            cluster.set_feed_faults(self.store, |faults| faults.withholds_resolved_ts = withhold);
        });
    }

    /// Sets whether new calls end with the status Unimplemented.
    pub fn serve_unimplemented(&self, refuse: bool) {
        self.cluster.with(|cluster, _| {
            cluster.set_feed_faults(self.store, |faults| faults.is_unimplemented = refuse);
        });
    }

    /// Sends a message on the open calls, after those that wait, and returns their number. The
    /// registrations do not change, even if the message has an error.
    pub fn send(&self, message: &ChangeDataEvent) -> usize {
        self.with(|service| service.send(self.store, message))
    }

    /// Makes the leader of a key remember a lock that does not exist, as after a rollback that
    /// writes no record. It holds back the resolved timestamp until the key is locked again, or
    /// until the region has no registration left.
    ///
    /// Returns `false` if the region has no registration, or if the key is locked.
    pub fn remember_missing_lock(&self, key: impl Into<Key>) -> bool {
        let key = self.cluster.stored(key);
        self.cluster
            .with(|cluster, now_ms| cluster.remember_missing_lock(now_ms, &key))
    }

    /// Removes the remembered locks that do not exist.
    pub fn clear_missing_locks(&self) {
        self.cluster
            .with(|cluster, _| cluster.clear_missing_locks(self.store));
    }

    /// Ends refusals, the silence of calls, held scans, withheld resolved timestamps, and the
    /// status Unimplemented. Settings and remembered locks stay.
    pub fn clear_faults(&self) {
        self.with(|service| service.clear_faults(self.store));
    }

    /// Sets the most rows in a message of a scan, and the time before each message.
    ///
    /// The default is 1,024 rows without a delay. A simulation draws both for each call.
    pub fn set_scan_pace(&self, rows: usize, interval: Duration) {
        let pace = ScanPace {
            rows,
            first_ms: millis(interval),
            interval_ms: millis(interval),
        };
        self.with(|service| service.settings.scan_pace = Some(pace));
    }

    /// Sets the interval of resolved timestamps, after the next ones that are due.
    ///
    /// The default is 1 s (TiKV: `cdc.min-ts-interval`).
    pub fn set_resolved_ts_interval(&self, interval: Duration) {
        self.with(|service| service.settings.resolved_ts_interval_ms = millis(interval));
    }

    /// Sets the age of resolved timestamps with API v2, where stores take them from a cache.
    ///
    /// The default is 3 s.
    pub fn set_api_v2_lag(&self, lag: Duration) {
        self.with(|service| service.settings.cached_ts_age_ms = millis(lag));
    }

    /// Sets the size of unread messages in a store above which a write ends the registrations of
    /// its region with `congested`.
    ///
    /// The default is 512 MiB (TiKV: `cdc.sink-memory-quota`).
    pub fn set_memory_quota(&self, bytes: usize) {
        self.with(|service| service.settings.memory_quota = bytes);
    }

    /// Sets the number of pending scans at which a store refuses registrations with
    /// `server_is_busy`.
    ///
    /// The default is 10,000 (TiKV: `cdc.incremental-scan-concurrency-limit`).
    pub fn set_pending_scans_limit(&self, scans: usize) {
        self.with(|service| service.settings.pending_scans_max = scans);
    }

    /// Sets whether raw scans with API v1 also return the values of transactions that are longer
    /// than 255 bytes, as in TiKV. Their keys are encoded, and end with a timestamp. A change feed
    /// must distinguish them from raw data.
    ///
    /// The default is `false`, so that a test can use both APIs on one cluster.
    pub fn set_raw_scans_see_transactions(&self, see: bool) {
        self.cluster
            .with(|cluster, _| cluster.set_raw_scans_see_transactions(see));
    }

    /// Sets the size that the file of a feed's [backlog](tikv_core::WatchRange::spill_to) can
    /// reach, and the time of each read and write. In process and in simulations, these files are
    /// in memory.
    ///
    /// The default is no limit and no delay.
    pub fn set_disk(&self, capacity: u64, delay: Duration) {
        self.with(|service| {
            let disk = &mut service.settings.disk;
            (disk.capacity, disk.delay) = (capacity, delay);
        });
    }

    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn set_disk_damaged(&self, is_damaged: bool) {
        self.with(|service| service.settings.disk.is_damaged = is_damaged);
    }

    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn set_link_speed(&self, bytes_per_second: Option<u64>) {
        self.with(|service| service.settings.bytes_per_second = bytes_per_second);
    }

    fn with<T>(&self, act: impl FnOnce(&mut ChangeData) -> T) -> T {
        self.cluster.with(|cluster, _| act(cluster.change_data()))
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
