//! The state that all connections to one `host:port` share, so that a retry avoids what has failed.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::lookup::NameLookup;
use crate::runtime::sync::lock;

/// The network path to a server.
#[derive(Debug, Default)]
pub(crate) struct NetworkPath {
    rotation: Mutex<AddressRotation>,
    /// The start of the last wait that has ended in a timeout.
    silent_since: watch::Sender<Option<Instant>>,
    /// The name lookup that attempts to connect wait for, while it is running.
    lookup: Mutex<Weak<NameLookup>>,
}

#[derive(Debug, Default)]
struct AddressRotation {
    /// The index of the host's IP address to try first, modulo the number of addresses.
    first: usize,
    /// Whether an attempt has begun since `first` last changed.
    is_tried: bool,
}

impl NetworkPath {
    /// Begins an attempt to connect. Returns the index of the host's IP address to try first,
    /// modulo their number.
    pub(crate) fn begin_attempt(&self) -> usize {
        let mut rotation = lock(&self.rotation);
        rotation.is_tried = true;
        rotation.first
    }

    /// Records that an attempt to connect waits for a name lookup.
    pub(super) fn on_wait_for(&self, lookup: Arc<NameLookup>) {
        *lock(&self.lookup) = Arc::downgrade(&lookup);
    }

    /// The text of an error for the awaited lookup, if it has been running for `threshold`.
    pub(crate) fn slow_lookup_message(&self, threshold: Duration) -> Option<String> {
        let lookup = lock(&self.lookup).upgrade()?;
        let name = &lookup.name;
        let time = lookup.began.elapsed();
        if time < threshold {
            return None;
        }
        Some(format!(
            "the DNS lookup of {name} has had no result for {time:.1?}; check the name servers, \
             or raise the timeout"
        ))
    }

    /// Lets the next attempts begin at another IP address. Connections that fail together count
    /// once, or they could rotate back to the same address.
    pub(crate) fn skip_address(&self) {
        let mut rotation = lock(&self.rotation);
        if rotation.is_tried {
            rotation.is_tried = false;
            rotation.first = rotation.first.wrapping_add(1);
        }
    }

    /// Records that a connection has had no response for `waited`. If a firewall or a NAT has
    /// dropped this connection's state, it has probably dropped the state of the other connections
    /// too.
    pub(crate) fn on_timeout(&self, waited: Duration) {
        let since = Instant::now().checked_sub(waited);
        self.silent_since.send_modify(|it| *it = since.max(*it));
    }

    /// Whether a connection that last received data at this time has been silent for as long as one
    /// that has timed out.
    pub(crate) fn may_have_lost(&self, received_at: Instant) -> bool {
        Some(received_at) <= *self.silent_since.borrow()
    }

    /// Waits for the next timeout of any connection.
    pub(crate) async fn next_timeout(&self) {
        // `self` owns the sender, so the channel stays open.
        _ = self.silent_since.subscribe().changed().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_without_an_attempt_between_them_skip_one_address() {
        let path = NetworkPath::default();
        for (failures, first) in [(1, 0), (0, 0), (4, 1), (0, 1), (1, 2)] {
            (0..failures).for_each(|_| path.skip_address());
            assert_eq!(path.begin_attempt(), first);
        }
    }
}
