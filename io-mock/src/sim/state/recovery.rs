//! The effects of faults that outlast them: lost and late messages, and abandoned locks.

use std::ops::RangeInclusive;

use tikv_core::Timestamp;
use tikv_core::driver::Instant;

use super::faults::effect::FaultEffect;
use super::transport::batch_stream::StreamEvent;
use super::transport::tso_stream::TsoEvent;
use super::{Event, SimState};
use crate::check::GroundTruth;

impl SimState {
    /// Resets the connections that have lost a message or still delay one, so that their requests
    /// fail now and not at their deadlines.
    pub(crate) fn reset_stalled_links(&mut self) {
        for (client, node) in self.network.stalled_links(self.now) {
            self.reset_link(client, node);
        }
    }

    /// The time by which the messages in flight have arrived, and the scheduled effects of faults
    /// have happened.
    pub(crate) fn in_flight_until(&self) -> Instant {
        let last = self.queue.last_time(|event| match event {
            Event::Stream(StreamEvent::Tick { .. } | StreamEvent::Expire { .. })
            | Event::Tso(TsoEvent::Check { .. } | TsoEvent::Expire { .. })
            | Event::Expire(_)
            | Event::EndWaits
            | Event::Sweep
            // An open change feed always has messages to come.
            | Event::Feed(_)
            | Event::Wake(_)
            | Event::Fault(_)
            // The end of the faults has done these.
            | Event::FaultEffect(FaultEffect::EndPartition(_) | FaultEffect::ResumeClient(_))
            | Event::EndFaults => false,
            Event::Arrive(_)
            | Event::Answer(_)
            | Event::Http(_)
            | Event::Service(_)
            | Event::Stream(_)
            | Event::Tso(_)
            | Event::FaultEffect(_) => true,
        });
        last.unwrap_or(self.now)
    }

    /// Whether a transaction that began before `before_ms` on the cluster's clock has a lock that
    /// has not expired.
    pub(crate) fn has_live_lock(&self, before_ms: u64) -> bool {
        let mut locks = self.lock_lifetimes();
        locks.any(|ms| *ms.start() <= before_ms && *ms.end() >= self.now_ms())
    }

    pub(crate) fn has_expired_lock(&self) -> bool {
        self.lock_lifetimes().any(|ms| *ms.end() < self.now_ms())
    }

    /// The start and the expiry of each lock, stored or in the memory of a leader, in milliseconds.
    fn lock_lifetimes(&self) -> impl Iterator<Item = RangeInclusive<u64>> {
        let stored = GroundTruth::locks_of(&self.cluster).into_iter();
        let stored = stored.map(|lock| (lock.start_ts, lock.ttl_ms));
        let regions = self.cluster.regions().iter();
        let in_memory = regions.flat_map(|region| region.memory_locks.iter());
        let in_memory = in_memory.map(|(_, lock)| (Timestamp::from(lock.start_ts), lock.ttl));
        stored.chain(in_memory).map(|(start_ts, ttl_ms)| {
            start_ts.physical_ms()..=start_ts.physical_ms().saturating_add(ttl_ms)
        })
    }
}
