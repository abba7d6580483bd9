//! Requests that wait in their client, for a connection or behind others. The core can withdraw
//! them.

use std::time::Duration;

use crate::sim::operations::StreamSlot;
use crate::sim::state::SimState;

/// A connection that takes at least this long to open is reported to the core. For a quicker one,
/// the core would only start a timer.
pub(super) const SLOW_CONNECT: Duration = Duration::from_millis(200);

impl SimState {
    /// Whether the request of an action has not left its client. If so, the caller must cancel the
    /// action, and the request never arrives.
    pub(crate) fn withdraw(&mut self, action: u64) -> bool {
        match self.operations.seat_of(action) {
            Some(StreamSlot::Request(place)) => self.is_queued(place),
            Some(StreamSlot::Timestamp(place)) => self.is_timestamp_unconnected(place),
            None => self.withdraw_call(action),
        }
    }
}
