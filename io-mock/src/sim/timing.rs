//! The timing and the limits of real servers, which the seeds of the built-in workloads draw. In
//! all other runs, servers execute each request at once.

use std::fmt;
use std::time::Duration;

/// The timing and the limits of a run's servers. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Timing {
    /// The interval at which the physical part of timestamps advances.
    pub(crate) tick: Duration,
    /// The mean time that a write spends in Raft and on disk. Each takes half to 1.5 times that.
    pub(crate) write: Duration,
    /// The time that a scan needs for a row.
    pub(crate) scan_row: Duration,
    /// The most calls of change feeds that a client can have open at a store.
    pub(crate) streams_max: Option<usize>,
    /// Whether half of the events of `Fault::SlowStore` stall the store.
    pub(crate) stalls: bool,
    /// Whether half of the events of `Fault::EtcdFailure` make etcd slow.
    pub(crate) slow_etcd: bool,
    /// The time for which a restarted member of PD accepts requests that it can't serve yet.
    pub(crate) pd_start: Duration,
}

#[cfg(any(test, feature = "workloads"))]
impl Timing {
    /// PD's `tso-update-physical-interval`.
    const TICK: Duration = Duration::from_millis(50);
    /// TiKV's `server.grpc-concurrent-stream`.
    const STREAMS_MAX: usize = 1_024;
    /// The distance of a client does not make disks slower.
    const WRITE_MAX: Duration = Duration::from_millis(50);

    /// All properties at once, with the values that the seed draws.
    pub(crate) fn full(config: &super::config::SimConfig) -> Self {
        let rng = &mut super::rng::SimRng::stream(config.seed, "timing");
        let round_trip = config.latency.min + config.latency.typical;
        Timing {
            tick: Self::TICK,
            // With its own round trip, a write takes as long as ten reads.
            write: (round_trip * 9).min(Self::WRITE_MAX),
            // From 300,000 rows a second down to rows that each need the disk.
            scan_row: Duration::from_micros(rng.log_uniform(3..=300)),
            streams_max: Some(Self::STREAMS_MAX),
            stalls: true,
            slow_etcd: true,
            pd_start: Duration::from_millis(rng.log_uniform(20..=2_000)),
        }
    }

    /// Each property in two of three seeds, since fast servers cause other races than slow ones.
    pub(crate) fn draw(config: &super::config::SimConfig) -> Self {
        let rng = &mut super::rng::SimRng::stream(config.seed, "parts of timing");
        let full = Timing::full(config);
        let mut pick = || [full, full, Timing::default()][rng.index(3)];
        Timing {
            tick: pick().tick,
            write: pick().write,
            scan_row: pick().scan_row,
            streams_max: full.streams_max,
            stalls: pick().stalls,
            slow_etcd: pick().slow_etcd,
            pd_start: pick().pd_start,
        }
    }

    /// The same with writes of a few milliseconds at most. TiKV counts waits in whole milliseconds,
    /// so timeouts near the time of such a write leave waits that it rounds to zero.
    pub(crate) fn with_fast_disks(self) -> Self {
        Timing {
            write: self.write / 10,
            ..self
        }
    }
}

impl Timing {
    /// The longest time of one write.
    pub(crate) fn write_max(&self) -> Duration {
        self.write * 3 / 2
    }
}

impl fmt::Display for Timing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "tick of {:?} · writes take {:?}, rows of scans {:?}, PD's start {:?}",
            self.tick, self.write, self.scan_row, self.pd_start
        )?;
        if self.stalls {
            f.write_str(" · stores may stall")?;
        }
        if self.slow_etcd {
            f.write_str(" · etcd may be slow")?;
        }
        Ok(())
    }
}
