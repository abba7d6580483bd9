//! The effects of faults that outlast them: lost and late messages, and abandoned locks.

use tikv_core::Timestamp;
use tikv_core::driver::Instant;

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
            | Event::Wake(_)
            | Event::Fault(_)
            | Event::EndFaults => false,
            Event::Arrive(_)
            | Event::Answer(_)
            | Event::Http(_)
            | Event::Stream(_)
            | Event::Tso(_)
            | Event::FaultEffect(_) => true,
        });
        last.unwrap_or(self.now)
    }

    /// Whether a transaction that began before `before_ms` on the cluster's clock has a lock that
    /// has not expired.
    pub(crate) fn has_live_lock(&self, before_ms: u64) -> bool {
        let began = |start_ts: Timestamp| start_ts.physical_ms();
        GroundTruth::locks_of(&self.cluster).iter().any(|lock| {
            let expires_ms = began(lock.start_ts).saturating_add(lock.ttl_ms);
            began(lock.start_ts) <= before_ms && expires_ms >= self.now_ms()
        })
    }
}
