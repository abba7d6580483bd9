//! The time that large frames take on the links of clients, if those are slow.
//!
//! All streams of a client share its link, so a response that nobody waits for any more still
//! delays the next one. Small frames pass at once, as the packets of their connections would.

use std::collections::BTreeMap;
use std::time::Duration;

use tikv_core::driver::Instant;

use crate::sim::client_id::ClientId;

/// The size of the largest frame that takes no time.
const PACKET_BYTES: usize = 512;

/// The direction of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    /// From the client.
    ToServer,
    /// To the client.
    ToClient,
}

#[derive(Default)]
pub(crate) struct Bandwidth {
    /// The bytes per second of each client, in each direction; `None` for no limit.
    pub(crate) rate: Option<u64>,
    /// The time at which the last frame of a link has passed it.
    busy_until: BTreeMap<(ClientId, Direction), Instant>,
}

impl Bandwidth {
    /// The time at which a frame that is sent now has passed the client's link.
    pub(crate) fn pass(
        &mut self,
        now: Instant,
        client: ClientId,
        way: Direction,
        bytes: usize,
    ) -> Instant {
        let Some(rate) = self.rate.filter(|_| bytes > PACKET_BYTES) else {
            return now;
        };
        let busy_until = self.busy_until.entry((client, way)).or_default();
        *busy_until = now.max(*busy_until) + Duration::from_secs_f64(bytes as f64 / rate as f64);
        *busy_until
    }

    /// Frees the links, whose frames are lost with their streams.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn clear(&mut self) {
        self.busy_until.clear();
    }
}
