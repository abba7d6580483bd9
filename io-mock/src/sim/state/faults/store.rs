//! Stores that stop, shut down, are slow, overloaded or full, or crash during a write.

use std::ops::RangeInclusive;
use std::time::Duration;

use tikv_core::wire::Command;

use crate::address_book::Node;
use crate::cluster::region::StoreId;
use crate::cluster::store::CrashPoint;
use crate::cluster::store::DiskUsage;
use crate::cluster::store::StoreLoad;
use crate::request;
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::transport::network::Outage;
use crate::sim::state::{Event, SimState};
use crate::sim::trace::coverage::CoveragePoint;

const STORE_DOWN: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(8);
const SLOW: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(5);
/// The most that a slow store adds to each response.
const SLOWER_MS: RangeInclusive<u64> = 1..=800;
const BUSY: RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_secs(2);
/// The backoff that a busy store suggests.
const BACKOFF_MS: RangeInclusive<u64> = 1..=500;
/// How long requests wait in a busy store's queues: longer than some of them may take.
const WAIT_MS: RangeInclusive<u64> = 1_000..=60_000;
const FULL: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3);
/// Between a store's last response and its crash.
const ANSWERED: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_millis(50);
const CLOSING: RangeInclusive<Duration> = Duration::from_millis(5)..=Duration::from_secs(1);

impl SimState {
    pub(crate) fn inject_store_fault(&mut self, fault: Fault) {
        let Some(store) = self.pick_running_store(fault) else {
            return;
        };
        match fault {
            Fault::StoreRestart if self.keeps_quorum_without(store) => self.stop_store(store),
            Fault::GracefulShutdown if self.keeps_quorum_without(store) => {
                self.start_shutdown(store);
            }
            Fault::SlowStore => self.slow_down(store),
            Fault::BusyStore => self.overload(store),
            Fault::DiskFull => self.fill_disk(store),
            _ => {}
        }
    }

    fn slow_down(&mut self, store: StoreId) {
        if self.maybe_stall(store) {
            return;
        }
        let rng = self.fault_events.rng(Fault::SlowStore);
        let (until, more) = (self.now + rng.duration(SLOW), rng.log_uniform(SLOWER_MS));
        self.log(|| {
            let until = until.as_millis();
            format!("s{store} is slower by up to {more} ms until {until} ms")
        });
        let more = Duration::from_millis(more);
        self.network.slow_down(Node::Store(store), until, more);
    }

    /// Whether a majority of stores is left without this one, or it is the only one.
    pub(crate) fn keeps_quorum_without(&self, store: StoreId) -> bool {
        let alive = self.live_stores();
        let stores = alive.len();
        let is_out = |store: &&StoreId| !self.cluster.is_up(**store) || self.is_isolated(**store);
        let down = alive.iter().filter(is_out).count();
        self.cluster.is_up(store) && (stores == 1 || (down + 1) * 2 <= stores)
    }

    /// Stops a store and schedules its start.
    pub(crate) fn stop_store(&mut self, store: StoreId) {
        let how = self.draw_outage();
        self.log(|| format!("s{store} stops, {how:?}"));
        let led = self.cluster.regions().led_by(store);
        self.cluster.stop_store(store);
        self.take_down(Node::Store(store), how);
        let after = self.rng.duration(STORE_DOWN);
        self.schedule(after, Event::FaultEffect(FaultEffect::StartStore(store)));
        for region in led {
            self.elect_later(region);
        }
    }

    pub(crate) fn start_store(&mut self, store: StoreId) {
        if self.cluster.is_up(store) || !self.live_stores().contains(&store) {
            return;
        }
        self.log(|| format!("s{store} starts"));
        self.recorder.hit(CoveragePoint::StoreRestarted);
        let now_ms = self.now_ms();
        self.cluster.start_store(now_ms, store);
        self.bring_up(Node::Store(store));
        let led = self.cluster.regions().led_by(store);
        self.after_region_change(&led);
    }

    /// Draws how an unreachable node looks to clients.
    pub(crate) fn draw_outage(&mut self) -> Outage {
        match self.rng.bool() {
            true => Outage::ConnectionRefused,
            false => Outage::Blackhole,
        }
    }

    /// Overloads a store.
    fn overload(&mut self, store: StoreId) {
        let rng = self.fault_events.rng(Fault::BusyStore);
        let until = self.now + rng.duration(BUSY);
        let wait_ms = rng.log_uniform(WAIT_MS) as u32;
        let load = match rng.below(4) {
            0 => StoreLoad {
                scheduler_full: true,
                ..StoreLoad::default()
            },
            1 => StoreLoad {
                raftstore_full: true,
                ..StoreLoad::default()
            },
            2 => StoreLoad {
                observer_delay_ms: rng.log_uniform(BACKOFF_MS),
                ..StoreLoad::default()
            },
            _ => StoreLoad {
                read_wait_ms: wait_ms,
                write_wait_ms: wait_ms,
                ..StoreLoad::default()
            },
        };
        self.recorder.log(self.now, || {
            format!("s{store} is overloaded until {} ms", until.as_millis())
        });
        self.faults.busy_until.insert(store, until);
        if let Some(busy) = self.cluster.store_mut(store) {
            let closing = busy.load.closing;
            busy.load = StoreLoad { closing, ..load };
        }
        let end = Event::FaultEffect(FaultEffect::ClearBusy(store));
        self.queue.push(until, end);
    }

    pub(crate) fn clear_busy(&mut self, store: StoreId) {
        let until = self.faults.busy_until.get(&store);
        if until.is_some_and(|&until| until <= self.now)
            && let Some(busy) = self.cluster.store_mut(store)
        {
            let closing = busy.load.closing;
            busy.load = StoreLoad {
                closing,
                ..StoreLoad::default()
            };
        }
    }

    /// Fills a store's disk, entirely or almost.
    fn fill_disk(&mut self, store: StoreId) {
        let rng = self.fault_events.rng(Fault::DiskFull);
        let until = self.now + rng.duration(FULL);
        let disk = match rng.bool() {
            true => DiskUsage::AlmostFull,
            false => DiskUsage::AlreadyFull,
        };
        self.recorder.log(self.now, || {
            format!(
                "the disk of s{store} is {disk:?} until {} ms",
                until.as_millis()
            )
        });
        self.faults.disk_full_until.insert(store, until);
        if let Some(full) = self.cluster.store_mut(store) {
            full.disk = disk;
        }
        let end = Event::FaultEffect(FaultEffect::ClearDiskFull(store));
        self.queue.push(until, end);
    }

    pub(crate) fn clear_disk_full(&mut self, store: StoreId) {
        let until = self.faults.disk_full_until.get(&store);
        if until.is_some_and(|&until| until <= self.now)
            && let Some(full) = self.cluster.store_mut(store)
        {
            full.disk = DiskUsage::Normal;
        }
    }

    /// Clears the faults of all stores.
    pub(crate) fn clear_store_faults(&mut self) {
        self.cluster.change_data().clear_faults(None);
        self.faults.busy_until.clear();
        self.faults.disk_full_until.clear();
        let stores: Vec<StoreId> = self.cluster.store_ids().collect();
        for store in stores {
            self.end_stall(store);
            if let Some(store) = self.cluster.store_mut(store) {
                store.load = StoreLoad::default();
                store.disk = DiskUsage::Normal;
                store.crash_next_write = None;
            }
        }
    }

    /// Draws whether a store crashes during this request, and when.
    pub(crate) fn draw_crash_point(&mut self, node: Node, command: &Command) -> Option<CrashPoint> {
        let Node::Store(store) = node else {
            return None;
        };
        if !request::is_write(command) || !self.keeps_quorum_without(store) {
            return None;
        }
        let points = [
            CrashPoint::BeforePropose,
            CrashPoint::Applied,
            CrashPoint::Answered,
        ];
        let point = self
            .fault_events
            .draw(self.now, Fault::StoreCrashInWrite, |rng| {
                points[rng.index(points.len())]
            })?;
        self.recorder.hit(CoveragePoint::StoreCrashedInWrite);
        Some(point)
    }

    /// Schedules the crash of a store that has responded.
    pub(crate) fn schedule_crash(&mut self, store: StoreId) {
        let after = self.rng.duration(ANSWERED);
        self.schedule(after, Event::FaultEffect(FaultEffect::StopStore(store)));
    }

    fn start_shutdown(&mut self, store: StoreId) {
        let after = self
            .fault_events
            .rng(Fault::GracefulShutdown)
            .duration(CLOSING);
        if let Some(closing) = self.cluster.store_mut(store) {
            closing.load.closing = true;
        }
        self.recorder
            .log(self.now, || format!("s{store} shuts down"));
        self.recorder.hit(CoveragePoint::StoreClosing);
        let end = FaultEffect::CloseStore(store);
        self.schedule(after, Event::FaultEffect(end));
    }

    pub(crate) fn finish_shutdown(&mut self, store: StoreId) {
        let closes = self
            .cluster
            .store(store)
            .is_some_and(|store| store.load.closing);
        if closes && self.keeps_quorum_without(store) {
            self.stop_store(store);
        } else if let Some(closing) = self.cluster.store_mut(store) {
            closing.load.closing = false;
        }
    }
}
