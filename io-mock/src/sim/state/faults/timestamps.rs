//! Faults of streams of timestamps: a response that is too low, and a stream that the rate limit
//! refuses.
//!
//! No client can defend itself against a low timestamp that is above all that it has seen. So a
//! low response is at or below a *floor*: a timestamp that the client had before its request.

use std::sync::Arc;

use tikv_core::Timestamp;
use tikv_core::driver::TransportError;

use crate::address_book::Node;
use crate::request;
use crate::sim::client_id::ClientId;
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::SimState;
use crate::sim::trace::coverage::CoveragePoint;

/// The largest distance of a low response from the floor.
const BEHIND_MAX_MS: u64 = 50;

/// The last timestamp of a batch of `count` that has none above `floor`.
fn below(floor: Timestamp, behind_ms: u64, count: u32) -> Timestamp {
    // All timestamps of a batch have the same physical part.
    let logical = floor.logical().max(u64::from(count) - 1);
    let behind_ms = behind_ms.max(u64::from(logical > floor.logical()));
    Timestamp::new(floor.physical_ms() - behind_ms, logical)
}

impl SimState {
    /// The newest timestamp that a workload has got from this client; zero if there is none.
    pub(crate) fn seen_timestamp(&self, client: ClientId) -> Timestamp {
        let seen = self.faults.seen_timestamps.get(&client);
        seen.map_or(Timestamp::ZERO, |seen| *seen.end())
    }

    /// The last timestamp of a batch that is too low, if the fault hits this response.
    pub(crate) fn low_timestamp(&mut self, floor: Timestamp, count: u32) -> Option<Timestamp> {
        if floor.is_zero() {
            return None;
        }
        let events = &mut self.fault_events;
        let behind_ms = events.draw(self.now, Fault::TsoRegression, |rng| {
            rng.log_uniform(1..=BEHIND_MAX_MS) - 1
        })?;
        self.recorder.hit(CoveragePoint::TsoRegressed);
        self.log(|| format!("PD grants a timestamp that is not above {floor}"));
        Some(below(floor, behind_ms, count))
    }

    /// The error of a member whose rate limit refuses a new stream, if the fault hits it.
    pub(crate) fn tso_stream_refusal(
        &mut self,
        node: Node,
        url: &Arc<str>,
    ) -> Option<TransportError> {
        let Node::Pd(member) = node else {
            return None;
        };
        if !self.fault_events.hits(self.now, Fault::TsoRateLimit) {
            return None;
        }
        self.recorder.hit(CoveragePoint::TsoRateLimited);
        let refusal = self.cluster.pd().rate_limit_refusal(member, "/pdpb.PD/Tso");
        Some(request::to_transport_error(url, refusal.err()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_timestamp_of_a_low_batch_is_above_the_floor() {
        for (behind_ms, count, expected) in [
            (0, 1, (100, 3)),
            (0, 4, (100, 3)),
            (0, 5, (99, 4)),
            (14, 5, (86, 4)),
        ] {
            let last = below(Timestamp::new(100, 3), behind_ms, count);
            assert_eq!((last.physical_ms(), last.logical()), expected);
        }
    }
}
